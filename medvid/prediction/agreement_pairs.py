"""Read the true and predicted measurements of held-out patients from the result tables of a run or an evaluation.

``agreement`` computes a model's biases from these *pairs*. They come from three tables, in which ``group_id`` is the
patient:

    the truth is                       the table              its columns
    measured in manual masks           cases.csv              ejection-fraction/true, ejection-fraction/predicted
    the area of a manual mask          `StoredRun.PIXELS`     case_id, true, pixels/background, pixels/lv
    reported by the data set           cases.csv              true/EF, predicted/EF

In the last case, the entry ``stated`` of the folder's record maps ``EF`` to ``ejection_fraction_percent``.

An evaluation does not count if it used phantoms, prompts, mapped classes, model-labelled masks, scribbles or patients
who were trained on without labels, or if the folder or the pseudonym key of an earlier run is missing. An area is
checked as a mean over the annotated frames, which does not validate its change over time.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from medvid.runs.flaws import Flaw, read_flaws
from medvid.settings.config_file import read_config_file
from medvid_core.runs.stored import StoredRun

_TOLERATED_FLAWS = (Flaw.UNTESTED_CLASSES, Flaw.SKIPPED_CASES)
"""These only reduce a check's size. With any other, patients may not be held out, or masks not fully annotated."""


class CardiacMeasurement(NamedTuple):
    """The prefix of a measurement's columns in ``cases.csv``, and what messages call it."""

    column: str
    title: str


CARDIAC_MEASUREMENTS = {
    "ejection_fraction_percent": CardiacMeasurement("ejection-fraction", "ejection fraction"),
    "edv_ml": CardiacMeasurement("ejection-fraction/edv", "end-diastolic volume"),
    "esv_ml": CardiacMeasurement("ejection-fraction/esv", "end-systolic volume"),
    "longitudinal_strain_percent": CardiacMeasurement("longitudinal-strain", "longitudinal strain"),
    "la_volume_ml": CardiacMeasurement("atrial-volume", "volume of the left atrium"),
    "biplane/ejection_fraction_percent": CardiacMeasurement("ejection-fraction/biplane", "biplane ejection fraction"),
    "biplane/edv_ml": CardiacMeasurement("ejection-fraction/biplane/edv", "biplane end-diastolic volume"),
    "biplane/esv_ml": CardiacMeasurement("ejection-fraction/biplane/esv", "biplane end-systolic volume"),
}
"""The measurements that are checked, by name. The area of a class is checked too, under the name ``area/CLASS``."""


class Pair(NamedTuple):
    """The true and the predicted value of one measurement in one video of a patient."""

    measurement: str
    patient: str
    true: float
    predicted: float


def read_pairs(folder: StoredRun) -> Iterator[Pair]:
    """Yield the pairs of a run or an evaluation, if it counts as a check."""
    has_reported_values = bool(folder.record.get("stated"))
    has_reference = has_reported_values or (folder / StoredRun.PIXELS).is_file()
    if not has_reference or not _is_valid_check(folder):
        return
    training_case_ids = set(folder.record["dataset"].get("learnt_by_the_run", ()))
    rows_by_case = {row["case_id"]: row for row in folder.table() if row["case_id"] not in training_case_ids}
    if has_reported_values:
        yield from _read_reported_pairs(folder, list(rows_by_case.values()))
    else:
        yield from _read_cardiac_pairs(rows_by_case.values())
        yield from _read_area_pairs(folder, rows_by_case)


def _is_valid_check(folder: StoredRun) -> bool:
    """Return whether real, held-out patients were scored against manual masks, without prompts or a class mapping."""
    record = folder.record
    if folder.is_run:
        settings: Mapping[str, Any] = read_config_file(folder / StoredRun.CONFIG)
        is_held_out = record.get("split") == "test"
    else:
        settings = {f"evaluate.{key}": value for key, value in record["evaluate"].items()}
        is_held_out = "learnt_by_the_run" in record["dataset"]
    is_unaided = settings.get("evaluate.prompt", "none") == "none" and not settings.get("evaluate.map")
    is_disqualified = any(flaw not in _TOLERATED_FLAWS for flaw in read_flaws(record))
    return is_held_out and is_unaided and not is_disqualified and not record["dataset"].get("synthetic")


def _read_reported_pairs(folder: StoredRun, rows: Sequence[Mapping[str, str]]) -> Iterator[Pair]:
    """Yield the pairs from a comparison with reference values that the data set reports.

    Values from another method are skipped: CAMUS uses its own formula, and reported strain comes from speckle tracking.
    """
    if folder.record["dataset"]["name"] == "camus":
        return
    for column, name in folder.record["stated"].items():
        is_comparable = name in CARDIAC_MEASUREMENTS and name != "longitudinal_strain_percent"
        for row in rows:
            true = _read_number(row, f"true/{column}")
            predicted = _read_number(row, f"predicted/{column}")
            if is_comparable and math.isfinite(true + predicted):
                is_biplane = row.get("biplane") and f"biplane/{name}" in CARDIAC_MEASUREMENTS
                measurement = f"biplane/{name}" if is_biplane else name
                yield Pair(measurement, row["group_id"], true, predicted)


def _read_cardiac_pairs(rows: Iterable[Mapping[str, str]]) -> Iterator[Pair]:
    """Yield the cardiac values that were measured both in the manual and in the predicted masks."""
    for row in rows:
        for name, measurement in CARDIAC_MEASUREMENTS.items():
            true = _read_number(row, f"{measurement.column}/true")
            predicted = _read_number(row, f"{measurement.column}/predicted")
            if math.isfinite(true + predicted):
                yield Pair(name, row["group_id"], true, predicted)


def _read_area_pairs(folder: StoredRun, rows_by_case: Mapping[str, Mapping[str, str]]) -> Iterator[Pair]:
    """Yield the area of each foreground class in the given cases, from their pixel confusion matrices."""
    # A case's matrix has a line per true class, and a column per predicted one. The background comes first.
    lines_by_case: dict[str, list[dict[str, str]]] = {}
    for line in folder.table(StoredRun.PIXELS):
        lines_by_case.setdefault(line["case_id"], []).append(line)
    for case_id, lines in lines_by_case.items():
        if case_id not in rows_by_case:
            continue
        classes = [line["true"] for line in lines]
        confusion = np.array([[int(line[f"pixels/{label}"]) for label in classes] for line in lines])
        num_pixels = confusion.sum()
        true_areas = confusion.sum(axis=1)
        predicted_areas = confusion.sum(axis=0)
        for label, true_area, predicted_area in zip(classes[1:], true_areas[1:], predicted_areas[1:], strict=True):
            if true_area:  # as fractions of all pixels, so that long or large videos do not weigh more
                patient = rows_by_case[case_id]["group_id"]
                yield Pair(f"area/{label}", patient, true_area / num_pixels, predicted_area / num_pixels)


def _read_number(row: Mapping[str, str], column: str) -> float:
    """Return the number in a cell; NaN if it is empty or missing."""
    return float(row.get(column) or math.nan)
