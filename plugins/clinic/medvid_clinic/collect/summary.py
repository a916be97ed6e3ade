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
from medvid_clinic.collect.labels import Cells
from medvid_clinic.collect.mimic_tables import RECORDS, find_table
from medvid_clinic.collect.scan import has_dicom
from medvid_clinic.collect.studies import ExportFile
from medvid_clinic.measurements import QUANTITIES
from medvid_core.errors import join_truncated, shell_quote
from medvid_core.plugins import registry
from medvid_standard.formats import parse_numbers

_CLASS_COLUMNS = ("label", "anomaly")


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
        measurement.unusable for file in files for measurement in file.record.measured if measurement.unusable
    )
    for reason, count in unusable.items():
        yield f"note     The reports have {counted(count, 'measurement')} that cannot be used: {reason}."


def describe_label_coverage(rows: Sequence[Cells], columns: Sequence[str]) -> Iterator[str]:
    """Yield how many studies have each label; ``columns`` are those from the user's table."""
    total = len({row["study_id"] for row in rows})
    quantities = {quantity.name: quantity for quantity in QUANTITIES}
    names = dict.fromkeys([*columns, *(name for row in rows for name in row)])
    # The user's labels, and the columns from structured reports: measurements, and their "..._method".
    label_names = [name for name in names if name in columns or name.startswith(tuple(quantities))]
    for name in label_names:
        values = list({row["study_id"]: row[name] for row in rows if row.get(name)}.values())
        if name in columns or not name.endswith("_method"):
            source = "the table" if name in columns else "reports"
            yield f"labels   {name}: {len(values)} of {total} studies, from {source}"
        elif len(methods := Counter(values)) > 1:
            method_counts = ", ".join(f"{count} {method}" for method, count in methods.most_common())
            yield f"note     The method of measuring {name} varies: {method_counts}."
        # Classes are listed with the rarest first, so that a misspelt one is seen even if the list is cut off.
        if name == "label":
            classes = Counter(row[name] for row in rows if row.get(name)).most_common()[::-1]
            yield "classes  " + join_truncated([f"{label} ({counted(count, 'cine')})" for label, count in classes], 12)
        if values and (quantity := quantities.get(name)):
            median_value = median(map(float, values))
            low, high = quantity.typical_range
            if not low <= median_value <= high:
                yield f"note     The median {name} is {median_value:g}: is it in {quantity.unit}?"


def suggest_next_steps(root: Path, out: Path, rows: Sequence[Cells], columns: Sequence[str]) -> Iterator[str]:
    """Yield the commands to run next, with the class column or else the first numeric column as the target."""
    if not columns and find_table(root, RECORDS):  # MIMIC-IV-ECHO includes labels
        yield f"next     medvid-run data check {shell_quote(root)} dataset=mimic-iv-echo"
        return
    targets = [
        name
        for name in (*_CLASS_COLUMNS, *columns, *(quantity.name for quantity in QUANTITIES))
        if _is_target(name, rows)
    ]
    if not targets:
        yield "next     to train, repeat this with --labels TABLE --overwrite (classes: --columns label=COLUMN)"
        yield f"or       medvid-run predict RUN {shell_quote(out)} --out predictions"
        return
    target = targets[0]
    if "label" in targets and len({row["label"] for row in rows if row.get("label")}) < 2:
        yield "next     all labels are the same: add studies of another class to train"
    elif (num_patients := len({row["group_id"] for row in rows if row.get(target)})) < 3:
        patients = counted(num_patients, "patient")
        yield f"next     {target} is known for {patients}: to train, add --labels TABLE --overwrite"
        yield f"or       medvid-run predict RUN {shell_quote(out)} --out predictions"
    else:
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
