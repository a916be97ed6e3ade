"""Find the settings in which the rows of a comparison differ."""

from collections.abc import Iterable, Mapping, Sequence

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.experiments.compare.grouping import NON_RECIPE_KEYS, hide_folders
from medvid.formatting import UNDEFINED, joined
from medvid.own.specs import is_custom_name
from medvid.reports.render.tables import Table
from medvid.settings.parsing import format_value

_NOT_LISTED = ("model.name", "split.file", "split.fold")
_MAX_KEYS_ON_CONSOLE = 8


def find_differing_settings(groups: Mapping[str, Sequence[FinishedRun]]) -> dict[str, dict[str, str]]:
    """Return each setting in which the rows differ, with its value in every row.

    A setting that only one kind of model or loss has is not compared with the rows that lack it: there, the name of
    the model or the loss is the difference.
    """
    rows = {name: _describe_row(group) for name, group in groups.items()}
    runs = [group[0] for group in groups.values()]
    for settings, run in zip(rows.values(), runs, strict=True):
        same_name_runs = [other for other in runs if other.model_name == run.model_name]
        if number := _find_code_version(run, same_name_runs, "network"):
            settings["model"] = f"{run.model_name} (code {number})"
        elif not is_custom_name(run.info.name) and len({other.info.name for other in same_name_runs}) > 1:
            settings["model"] = run.info.name
        loss = run.settings.get("loss.name")
        if number := _find_code_version(
            run, [other for other in runs if other.settings.get("loss.name") == loss], "loss"
        ):
            settings["loss.name"] = f"{loss} (code {number})"
    all_keys = dict.fromkeys(key for settings in rows.values() for key in settings)
    keys = sorted(all_keys, key=lambda key: key.startswith("evaluate."))  # these matter least
    differing = [key for key in keys if len({settings[key] for settings in rows.values() if key in settings}) > 1]
    return {key: {name: settings.get(key, UNDEFINED) for name, settings in rows.items()} for key in differing}


def _find_code_version(run: FinishedRun, same_name_runs: Sequence[FinishedRun], kind: str) -> int:
    """Return the 1-based version of a run's code among runs whose network or loss (``kind``) has the same name.

    Returns 0 if all of them have the same code.
    """
    distinct: list[FinishedRun] = []
    for other in same_name_runs:
        if not any(other.has_code_of(earlier, [kind]) for earlier in distinct):
            distinct.append(other)
    numbers = (number for number, other in enumerate(distinct, 1) if run.has_code_of(other, [kind]))
    return next(numbers) if len(distinct) > 1 else 0


def tabulate_settings(differing: Mapping[str, Mapping[str, str]]) -> Table:
    """Return a line for each of the settings from `find_differing_settings`, and a column for each row."""
    names = list(next(iter(differing.values())))
    lines = [[key, *map(hide_folders, values.values())] for key, values in differing.items()]
    lead = "All other settings are equal, or belong to a model or a loss that only some rows have."
    return Table("Settings that differ", ["setting", *names], lines, lead, label_columns=1 + len(names))


def summarise_settings(differing: Mapping[str, Mapping[str, str]]) -> str:
    """Return the names of the first few of these settings, for the console."""
    if len(differing) > _MAX_KEYS_ON_CONSOLE:
        return (
            f"in {', '.join(list(differing)[:_MAX_KEYS_ON_CONSOLE])} and {len(differing) - _MAX_KEYS_ON_CONSOLE} more"
        )
    return f"only in {joined(list(differing))}" if differing else "in no setting"


def _describe_row(group: Sequence[FinishedRun]) -> dict[str, str]:
    """Return the model, initial weights, steps and seeds of a row, and then its other settings."""
    first = group[0]
    initial_weights = first.record.get("begun_from")
    steps = [training.steps for run in group for training in run.trainings if training.steps is not None]
    main_settings = {
        "model": first.model_name,
        "initial weights": f"{initial_weights['file']} ({initial_weights['sha256'][:8]})"
        if initial_weights
        else "random",
        "steps": _format_range(steps),
        "seeds": ", ".join(map(str, sorted(run.seed for run in group))),
    }
    keys = sorted(first.settings.keys() - {*NON_RECIPE_KEYS, *_NOT_LISTED})
    return main_settings | {key: format_value(first.settings[key]) for key in keys}


def _format_range(numbers: Iterable[int]) -> str:
    """Return "MIN to MAX", a single number if all are equal, or the placeholder for an undefined value."""
    distinct = sorted(set(numbers))
    if not distinct:
        return UNDEFINED
    if len(distinct) == 1:
        return f"{distinct[0]:,}"
    return f"{distinct[0]:,} to {distinct[-1]:,}"
