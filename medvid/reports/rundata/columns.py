"""Find the class in the name of a result column, which has the form ``METRIC[/OUTPUT][/CLASS][/STATISTIC]``."""

from medvid.reports.rundata import RunData


def split_off_class(run: RunData, column: str) -> tuple[str, str]:
    """Split a column into the column over all classes, and the class: ``f1/lv`` → ``f1``, ``lv``.

    Other components stay: ``bland-altman/edv/bias`` → ``bland-altman/bias``, ``edv``. A column without a class is
    returned unchanged, with "".
    """
    metric, *components = column.split("/")
    output_names = [output.name for output in run.outputs] if len(run.outputs) > 1 else []
    kept_components = [metric]
    # With several outputs, the first component may name one. It is set aside, so that it is not taken for a class.
    if components and components[0] in output_names:
        kept_components.append(components.pop(0))
    remainder = "/".join(components)
    # A class name may itself contain a slash, so search the text for it, and try longer names first.
    for label in sorted(run.results.classes, key=len, reverse=True):
        before, separator, after = f"/{remainder}/".partition(f"/{label}/")
        if separator:
            kept_components += [text for text in (before.strip("/"), after.strip("/")) if text]
            return "/".join(kept_components), label
    return column, ""


def list_columns_without_class(run: RunData) -> list[str]:
    """Return the result columns that do not belong to a single class: ``f1``, but not ``f1/lv``."""
    label_by_column = {column: split_off_class(run, column)[1] for column in run.columns}
    return [column for column, label in label_by_column.items() if not label]
