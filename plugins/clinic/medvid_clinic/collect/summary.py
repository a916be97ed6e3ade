"""The summary that ``data collect`` prints: counts, label coverage, and suggested next commands.

The functions yield console lines, each beginning with a keyword such as ``used``, ``labels`` or ``next``. In them,
``rows`` are those of the manifest, one per cine (video), and ``columns`` are the labels from the user's table.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from medvid.formatting import counted
from medvid.settings.parsing import quote_setting
from medvid_clinic.collect.export_file import ExportFile
from medvid_clinic.collect.labels import Cells
from medvid_clinic.collect.mimic_tables import RECORDS, find_table
from medvid_clinic.collect.scan import has_dicom
from medvid_clinic.measurements import QUANTITIES, EchoQuantity
from medvid_core.errors import join_truncated, shell_quote
from medvid_core.plugins import registry
from medvid_standard.formats import parse_numbers

_CLASS_COLUMNS = ("label", "anomaly")
_MIN_PATIENTS_TO_TRAIN = 3


def hint(root: Path) -> str:
    """Return advice for a folder of DICOM files that no data set adapter reads; empty for any other folder."""
    command = f"medvid-run data collect {shell_quote(root)} --out manifest.csv"
    return (
        f"It holds DICOM files. If it is a hospital export, list its cines first: {command}" if has_dicom(root) else ""
    )


def describe_counts(files: Sequence[ExportFile], rows: Sequence[Cells]) -> Iterator[str]:
    """Yield the number of used cines, and a line for each reason why files or measurements were excluded."""
    num_studies = len({row["study_id"] for row in rows})
    num_patients = len({row["group_id"] for row in rows})
    cohort = f"{counted(num_studies, 'study')} and {counted(num_patients, 'patient')}"
    yield f"used     {counted(len(rows), 'cine')} of {cohort}"
    reasons = Counter(
        (file.record.kind, file.exclusion_reason, file.include_option)
        for file in files
        if file.exclusion_reason
        for _ in file.names
    )
    yield f"excluded {counted(reasons.total(), 'file')}"
    for (kind, reason, option), count in reasons.most_common():
        yield f"{count:8} {kind}: {reason}" + (f" (--include {option})" if option else "")
    unusable = Counter(
        measurement.unusable for file in files for measurement in file.record.measurements if measurement.unusable
    )
    for reason, count in unusable.items():
        yield f"note     The reports have {counted(count, 'measurement')} that cannot be used: {reason}."


def describe_label_coverage(rows: Sequence[Cells], columns: Sequence[str]) -> Iterator[str]:
    """Yield how many studies have each label, and warnings about its values."""
    num_studies = len({row["study_id"] for row in rows})
    quantities = {quantity.name: quantity for quantity in QUANTITIES}
    # Structured reports add columns such as ejection_fraction and ejection_fraction_method.
    report_columns = [name for row in rows for name in row if name.startswith(tuple(quantities))]
    for name in dict.fromkeys([*columns, *report_columns]):
        value_by_study = {row["study_id"]: row[name] for row in rows if row.get(name)}
        values = list(value_by_study.values())
        if name in columns:
            yield f"labels   {name}: {len(values)} of {num_studies} studies, from the table"
        elif name.endswith("_method"):
            yield from _warn_of_mixed_methods(name, values)
        else:
            yield f"labels   {name}: {len(values)} of {num_studies} studies, from reports"
        if name == "label":
            yield _describe_classes(rows)
        if values and name in quantities:
            yield from _warn_of_wrong_unit(quantities[name], values)


def _warn_of_mixed_methods(column: str, methods: Sequence[str]) -> Iterator[str]:
    counts = Counter(methods)
    if len(counts) > 1:
        listing = ", ".join(f"{count} {method}" for method, count in counts.most_common())
        yield f"note     The values of {column} vary: {listing}."


def _describe_classes(rows: Sequence[Cells]) -> str:
    """List the classes with the rarest first, so that a misspelt one is seen even if the list is cut off."""
    counts = Counter(row["label"] for row in rows if row.get("label"))
    descriptions = [f"{label} ({counted(count, 'cine')})" for label, count in reversed(counts.most_common())]
    return "classes  " + join_truncated(descriptions, 12)


def _warn_of_wrong_unit(quantity: EchoQuantity, values: Sequence[str]) -> Iterator[str]:
    median_value = median(map(float, values))
    low, high = quantity.typical_range
    if not low <= median_value <= high:
        yield f"note     The median {quantity.name} is {median_value:g}: is it in {quantity.unit}?"


def suggest_next_steps(root: Path, out: Path, rows: Sequence[Cells], columns: Sequence[str]) -> Iterator[str]:
    """Yield the commands to run next, with the class column or else the first numeric column as the target."""
    is_mimic_without_table = not columns and find_table(root, RECORDS)  # MIMIC-IV-ECHO brings its own labels
    if is_mimic_without_table:
        yield f"next     medvid-run data check {shell_quote(root)} dataset=mimic-iv-echo"
        return

    predict_instead = f"or       medvid-run predict RUN {shell_quote(out)} --out predictions"
    candidates = (*_CLASS_COLUMNS, *columns, *(quantity.name for quantity in QUANTITIES))
    target = next((name for name in candidates if _is_target(name, rows)), None)
    if target is None:
        yield "next     to train, repeat this with --labels TABLE --overwrite (classes: --columns label=COLUMN)"
        yield predict_instead
        return

    classes = {row["label"] for row in rows if row.get("label")}
    if len(classes) == 1:
        yield "next     all labels are the same: add studies of another class to train"
        return

    num_patients = len({row["group_id"] for row in rows if row.get(target)})
    if num_patients < _MIN_PATIENTS_TO_TRAIN:
        patients = counted(num_patients, "patient")
        yield f"next     {target} is known for {patients}: to train, add --labels TABLE --overwrite"
        yield predict_instead
        return

    setting = "" if target in _CLASS_COLUMNS else f" {quote_setting('dataset.targets', [target])}"
    yield f"next     medvid-run data check {shell_quote(out)}{setting}"
    if "cnn-mamba" in registry().names("model"):
        yield f"then     medvid-run --model cnn-mamba --data {shell_quote(out)}{setting} preset=small"


def _is_target(name: str, rows: Sequence[Cells]) -> bool:
    """Return whether a model could be trained on a column: it holds classes or numbers."""
    values = [row[name] for row in rows if row.get(name)]
    if name in _CLASS_COLUMNS:
        return bool(values)
    return name not in ("view", "stratum") and bool(parse_numbers(values))
