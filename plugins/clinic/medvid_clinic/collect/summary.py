"""What ``data collect`` prints: counts, and what to type next."""

from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from medvid.formatting import counted
from medvid.settings.parsing import quoted_setting
from medvid_clinic.collect.labels import Cells
from medvid_clinic.collect.mimic_tables import RECORDS, find_table
from medvid_clinic.collect.scan import has_dicom
from medvid_clinic.collect.studies import File
from medvid_clinic.measurements import QUANTITIES
from medvid_core.errors import few, quoted
from medvid_core.plugins import registry
from medvid_standard.formats import numbers

_CLASSES = ("label", "anomaly")


def hint(root: Path) -> str:
    """Return how to use a folder of DICOM files that no data set reads; empty for anything else."""
    command = f"medvid-run data collect {quoted(root)} --out manifest.csv"
    return (
        f"It holds DICOM files. If it is a hospital export, list its cines first: {command}" if has_dicom(root) else ""
    )


def counts(files: Sequence[File], rows: Sequence[Cells]) -> Iterator[str]:
    """Yield what is used, and a line for each reason to leave files or measurements out."""
    studies, patients = (len({row[name] for row in rows}) for name in ("study_id", "group_id"))
    of = f"{counted(studies, 'study')} and {counted(patients, 'patient')}"
    yield f"used     {counted(len(rows), 'cine')} of {of}"
    reasons = Counter((file.record.kind, file.reason, file.option) for file in files if file.reason for _ in file.names)
    yield f"left out {counted(reasons.total(), 'file')}"
    for (kind, reason, option), count in reasons.most_common():
        yield f"{count:8} {kind}: {reason}" + (f" (--include {option})" if option else "")
    unusable = Counter(each.unusable for file in files for each in file.record.measured if each.unusable)
    for reason, count in unusable.items():
        yield f"note     left out {counted(count, 'measurement')} of reports: {reason}"


def coverage(rows: Sequence[Cells], columns: Sequence[str]) -> Iterator[str]:
    """Yield how many studies have each label; ``columns`` are those from the user's table."""
    total = len({row["study_id"] for row in rows})
    quantities = {quantity.name: quantity for quantity in QUANTITIES}
    names = dict.fromkeys([*columns, *(name for row in rows for name in row)])
    for name in (name for name in names if name in columns or name.startswith(tuple(quantities))):
        values = list({row["study_id"]: row[name] for row in rows if row.get(name)}.values())
        if name in columns or not name.endswith("_method"):
            source = "the table" if name in columns else "reports"
            yield f"labels   {name}: {len(values)} of {total} studies, from {source}"
        elif len(methods := Counter(values)) > 1:
            yield f"note     {name} varies: {', '.join(f'{count} {each}' for each, count in methods.most_common())}"
        if name == "label":  # the rarest first: misspellings are rare
            classes = Counter(row[name] for row in rows if row.get(name)).most_common()[::-1]
            yield "classes  " + few([f"{each} ({counted(count, 'cine')})" for each, count in classes], 12)
        if values and (quantity := quantities.get(name)):
            middle = median(map(float, values))
            if not quantity.typical[0] <= middle <= quantity.typical[1]:
                yield f"note     the median {name} is {middle:g}: is it in {quantity.unit}?"


def next_steps(root: Path, out: Path, rows: Sequence[Cells], columns: Sequence[str]) -> Iterator[str]:
    """Yield the commands that follow: for the classes, or else for the first column of numbers."""
    if not columns and find_table(root, RECORDS):  # MIMIC-IV-ECHO brings its own labels
        yield f"next     medvid-run data check {quoted(root)} dataset=mimic-iv-echo"
        return
    wanted = [name for name in (*_CLASSES, *columns, *(each.name for each in QUANTITIES)) if _is_target(name, rows)]
    if not wanted:
        yield "next     to train, repeat this with --labels TABLE --overwrite (classes: --columns label=COLUMN)"
        yield f"or       medvid-run predict RUN {quoted(out)} --out predictions"
        return
    name = wanted[0]
    if "label" in wanted and len({row["label"] for row in rows if row.get("label")}) < 2:
        yield "next     all labels are the same: add studies of another class to train"
    elif (patients := len({row["group_id"] for row in rows if row.get(name)})) < 3:
        yield f"next     {name} is known for {counted(patients, 'patient')}: to train, add --labels TABLE --overwrite"
        yield f"or       medvid-run predict RUN {quoted(out)} --out predictions"
    else:
        setting = "" if name in _CLASSES else f" {quoted_setting('dataset.targets', [name])}"
        yield f"next     medvid-run data check {quoted(out)}{setting}"
        if "cnn-mamba" in registry().names("model"):
            yield f"then     medvid-run --model cnn-mamba --data {quoted(out)}{setting} preset=small"


def _is_target(name: str, rows: Sequence[Cells]) -> bool:
    values = [row[name] for row in rows if row.get(name)]
    return bool(values if name in _CLASSES else name not in ("view", "stratum") and numbers(values))
