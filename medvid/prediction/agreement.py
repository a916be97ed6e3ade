"""Bias of a model's measurements against those from manual masks, on held-out patients (Bland-Altman analysis).

A *check* is the result for one measurement: the number of ``patients``, the mean ``bias``, and the ``margin``, which is
half the width of the bias's 95 % confidence interval. For example, ``{"patients": 30, "bias": -7.0, "margin": 3.0}``
says that an ejection fraction was 4 to 10 points too low. That gives a warning, but the value is still reported.

`collect_agreement` runs when a model is loaded. It reads the result tables of the model's runs and evaluations, and
selects one check per measurement. Each prediction then uses these checks:

    the check has                                      the measurement gets          see
    fewer than 20 patients, or there is none           a warning                     warn_of_measurements
    |bias| above both its margin and 4                 a warning                     warn_of_measurements
    |bias| - margin above 5 (cardiac values only)      no value: it is withheld      find_biases

An evaluation does not count as a check if it used phantoms, prompts, mapped classes, model-labelled masks, scribbles or
patients who were trained on without labels, or if the folder or the pseudonym key of an earlier run is missing. An area
is checked as a mean over the annotated frames, which does not validate its change over time.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from scipy.special import stdtrit
from torch import nn

from medvid.runs.flaws import Flaw, read_flaws
from medvid.runs.training_summary import MIN_SCORED_PATIENTS
from medvid.runs.weights import hash_weights
from medvid.settings.parsing import read_config_file
from medvid_core.errors import MedvidError
from medvid_core.models.build import get_model_info
from medvid_core.runs.stored import StoredRun

Agreement = Mapping[str, Mapping[str, float]]
"""The check of each measurement, by name. See `ModelInfo.agreement`."""

MIN_CHECKED_PATIENTS = 20
"""Errors of the ejection fraction scatter by about 8 points, so this many patients give its bias to within 4."""

TOLERATED_BIAS = 4.0
"""A larger bias gives a warning. In percentage points of an ejection fraction, and in percent of a volume or area."""

WITHHOLDING_BIAS = 5.0
"""A cardiac value is withheld if the whole 95 % interval of its bias lies beyond this. Units as `TOLERATED_BIAS`."""

_TIED_TO_EJECTION_FRACTION = ("edv_ml", "esv_ml", "ejection_fraction_sd_percent", "ejection_fraction_spread")
"""These are withheld together with a biased ejection fraction, which could be recomputed from the two volumes."""

_TOLERATED_FLAWS = (Flaw.UNTESTED_CLASSES, Flaw.SKIPPED_CASES)
"""These only reduce a check's size. With any other, patients may not be held out, or masks not fully annotated."""

_CARDIAC_MEASUREMENTS = {
    "ejection_fraction_percent": ("ejection-fraction", "ejection fraction"),
    "edv_ml": ("ejection-fraction/edv", "end-diastolic volume"),
    "esv_ml": ("ejection-fraction/esv", "end-systolic volume"),
    "longitudinal_strain_percent": ("longitudinal-strain", "longitudinal strain"),
    "la_volume_ml": ("atrial-volume", "volume of the left atrium"),
    "biplane/ejection_fraction_percent": ("ejection-fraction/biplane", "biplane ejection fraction"),
    "biplane/edv_ml": ("ejection-fraction/biplane/edv", "biplane end-diastolic volume"),
    "biplane/esv_ml": ("ejection-fraction/biplane/esv", "biplane end-systolic volume"),
}
"""For each measurement, its column in ``cases.csv`` and its title. The area of a class is named ``area/CLASS``."""


class _Pair(NamedTuple):
    """The true and the predicted value of one measurement in one video of a patient."""

    measurement: str
    patient: str
    true: float
    predicted: float


def find_biases(agreement: Agreement, *, biplane: bool = False) -> dict[str, str]:
    """Return, by column, why a measurement is withheld. Biplane values also inherit the biases of a single view."""
    reasons = {}
    for name in _CARDIAC_MEASUREMENTS:
        check = agreement.get(name, {})
        is_significant = abs(check.get("bias", 0)) - check.get("margin", math.inf) > WITHHOLDING_BIAS
        applies = biplane or not name.startswith("biplane/")
        if is_significant and applies:
            reasons[name.removeprefix("biplane/")] = f"on {_describe_bias(name, check)}"
    if reason := reasons.get("ejection_fraction_percent"):
        return dict.fromkeys(_TIED_TO_EJECTION_FRACTION, reason) | reasons
    return reasons


def _describe_bias(name: str, check: Mapping[str, float]) -> str:
    bias = check["bias"]
    unit = "points" if _is_in_points(name) else "%"
    direction = "high" if bias > 0 else "low"
    amount = f"{abs(bias):.0f} {unit} too {direction}"
    return f"{check.get('patients', 0):.0f} other patients, the {_get_title(name)} was {amount} on average"


def _get_title(name: str) -> str:
    return _CARDIAC_MEASUREMENTS[name][1] if name in _CARDIAC_MEASUREMENTS else name.replace("/", " of ", 1)


def warn_of_measurements(agreement: Agreement, names: Iterable[str]) -> list[str]:
    """Return warnings for the named measurements that are unchecked or clearly biased. Other names are ignored."""
    unchecked = []
    biased = []
    for name in names:
        if name not in _CARDIAC_MEASUREMENTS and not name.startswith("area/"):
            continue
        check = agreement.get(name, {})
        if _count_checked_patients(check) < MIN_CHECKED_PATIENTS:
            unchecked.append(_get_title(name))
        if _is_biased(check):
            biased.append(f"On {_describe_bias(name, check)}.")
    if not unchecked:
        return biased
    reason = f"Not checked on enough other patients (a check needs {MIN_CHECKED_PATIENTS})"
    return [*biased, f"{reason}, so possibly biased: {', '.join(unchecked)}."]


def collect_agreement(model: nn.Module, runs: Sequence[StoredRun], home: Path) -> Agreement:
    """Return for each measurement its latest check that has enough patients or finds a bias, or else its largest.

    Args:
        model: its file may contain checks.
        runs: the runs whose test cases count as checks of the model.
        home: the folder in which to look for evaluations of exactly these weights. An evaluation is ignored if it
            blended its windows differently, or turned off the temporal stage or test-time normalisation.
    """
    stored_agreement = get_model_info(model).agreement
    test_agreement = measure_agreement([run for run in runs if run.is_run])
    return _select_checks([stored_agreement, test_agreement, *_read_evaluations(model, home)])


def _read_evaluations(model: nn.Module, home: Path) -> list[Agreement]:
    """Return the checks from each evaluation of exactly this model in a folder, the oldest first."""
    info = get_model_info(model)
    dated_agreements = []
    model_hash = ""  # computed only if needed, since it reads all weights
    # Evaluations are subfolders of ``home``. One in ``stated`` compares with values that the data set reports.
    summaries = (*home.glob(f"*/{StoredRun.SUMMARY}"), *home.glob(f"*/stated/{StoredRun.SUMMARY}"))
    for summary in summaries:
        folder = StoredRun(summary.parent)
        agreement = measure_agreement([folder])
        if not agreement:
            continue
        skipped_normalisation = info.form and folder.record.get("adapt") is False
        if skipped_normalisation:
            continue
        model_hash = model_hash or hash_weights(model)
        has_same_weights = folder.record.get("weights_hash") == model_hash
        if has_same_weights and folder.record.get("blend", info.blend) == info.blend:
            dated_agreements.append((str(folder.record.get("finished")), agreement))
    return [agreement for _, agreement in sorted(dated_agreements, key=lambda dated: dated[0])]


def _select_checks(agreements: Sequence[Agreement]) -> Agreement:
    """Select one check per measurement, from agreements that are ordered from the oldest to the latest.

    A check replaces the selected one if it has enough patients, or at least as many. A smaller check replaces it only
    if it finds a bias, and ``most_patients`` then keeps the larger count.
    """
    selected: dict[str, Mapping[str, float]] = {}
    for agreement in agreements:
        for name, check in agreement.items():
            max_patients = _count_checked_patients(selected.get(name, {}))
            if check.get("patients", 0) >= min(MIN_CHECKED_PATIENTS, max_patients):
                selected[name] = check
            elif _is_biased(check):
                selected[name] = {**check, "most_patients": max_patients}
    return selected


def measure_agreement(folders: Sequence[StoredRun]) -> Agreement:
    """Compute the checks from the pooled tables of runs or evaluations. A damaged folder is skipped."""
    # Measurement → patient → its (true, predicted) pairs. These are averaged, so that each patient counts once.
    pairs: dict[str, dict[str, list[tuple[float, float]]]] = {}
    for folder in folders:
        # The errors of a missing or damaged record are ignored, since a model must load without any.
        with suppress(MedvidError, OSError, KeyError, TypeError, ValueError, AttributeError):
            for name, patient, true, predicted in list(_read_pairs(folder)):
                pairs.setdefault(name, {}).setdefault(patient, []).append((true, predicted))
    return {
        name: _compute_check(name, list(by_patient.values()))
        for name, by_patient in pairs.items()
        if len(by_patient) >= MIN_SCORED_PATIENTS
    }


def _compute_check(name: str, pairs_by_patient: Sequence[Sequence[tuple[float, float]]]) -> dict[str, float]:
    """Return the check of one measurement, given the (true, predicted) pairs of each patient."""
    num_patients = len(pairs_by_patient)
    truths, predictions = np.array([np.mean(pairs, axis=0) for pairs in pairs_by_patient]).T
    # The errors of a percentage are in points. All others are in percent of the mean true value.
    errors = (predictions - truths) * (1 if _is_in_points(name) else 100 / truths.mean())
    bias = errors.mean()
    t_quantile = stdtrit(num_patients - 1, 0.975)  # Student's t, 95 % two-sided
    margin = t_quantile * errors.std(ddof=1) / math.sqrt(num_patients)
    return {"patients": num_patients, "bias": round(float(bias), 1), "margin": round(float(margin), 1)}


def _count_checked_patients(check: Mapping[str, float]) -> float:
    """Return the number of patients in a check, or in the larger check that it replaced because it found a bias."""
    return check.get("most_patients", check.get("patients", 0))


def _is_biased(check: Mapping[str, float]) -> bool:
    return abs(check.get("bias", 0)) > max(check.get("margin", 0), TOLERATED_BIAS)


def _is_in_points(name: str) -> bool:
    return name.endswith("_percent")


def _read_pairs(folder: StoredRun) -> Iterator[_Pair]:
    """Yield the pairs of a run or an evaluation, if it counts as a check."""
    has_reported_values = bool(folder.record.get("stated"))  # such as the ejection fractions in a data set's table
    has_reference = has_reported_values or (folder / StoredRun.PIXELS).is_file()
    if not has_reference or not _is_valid_check(folder):
        return
    training_case_ids = set(folder.record["dataset"].get("learnt_by_the_run", ()))
    rows = {row["case_id"]: row for row in folder.table() if row["case_id"] not in training_case_ids}
    if has_reported_values:
        yield from _read_reported_pairs(folder, list(rows.values()))
        return
    for row in rows.values():
        for name, (column, _) in _CARDIAC_MEASUREMENTS.items():
            true, predicted = (float(row.get(f"{column}/{side}") or math.nan) for side in ("true", "predicted"))
            if math.isfinite(true + predicted):
                yield _Pair(name, row["group_id"], true, predicted)
    yield from _read_area_pairs(folder, rows)


def _read_area_pairs(folder: StoredRun, rows: Mapping[str, Mapping[str, str]]) -> Iterator[_Pair]:
    """Yield the area of each foreground class in the cases of ``rows``, from their pixel confusion matrices."""
    # A case's matrix has a line per true class, and a column per predicted one.
    confusions: dict[str, list[dict[str, str]]] = {}
    for line in folder.table(StoredRun.PIXELS):
        confusions.setdefault(line["case_id"], []).append(line)
    for case_id, lines in confusions.items():
        if case_id not in rows:
            continue
        classes = [line["true"] for line in lines]
        pixels = np.array([[int(line[f"pixels/{label}"]) for label in classes] for line in lines])
        num_pixels = pixels.sum()
        for label, true_area, predicted_area in zip(classes[1:], pixels.sum(1)[1:], pixels.sum(0)[1:], strict=True):
            if true_area:  # as fractions of all pixels, so that long or large videos do not weigh more
                patient = rows[case_id]["group_id"]
                yield _Pair(f"area/{label}", patient, true_area / num_pixels, predicted_area / num_pixels)


def _read_reported_pairs(folder: StoredRun, rows: Sequence[Mapping[str, str]]) -> Iterator[_Pair]:
    """Yield the pairs from a comparison with reference values that the data set reports (``stated``).

    Values from another method are skipped: CAMUS uses its own formula, and reported strain comes from speckle tracking.
    """
    if folder.record["dataset"]["name"] == "camus":
        return
    for column, name in folder.record["stated"].items():
        is_comparable = name in _CARDIAC_MEASUREMENTS and name != "longitudinal_strain_percent"
        for row in rows:
            true, predicted = (float(row.get(f"{side}/{column}") or math.nan) for side in ("true", "predicted"))
            if is_comparable and math.isfinite(true + predicted):
                is_biplane = row.get("biplane") and f"biplane/{name}" in _CARDIAC_MEASUREMENTS
                measurement = f"biplane/{name}" if is_biplane else name
                yield _Pair(measurement, row["group_id"], true, predicted)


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
