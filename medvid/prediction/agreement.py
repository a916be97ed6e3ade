"""Bias of a model's measurements against those from manual masks, on held-out patients (Bland-Altman analysis).

A *check* is the result for one measurement: the number of ``patients``, the mean ``bias``, and the ``margin``, which is
half the width of the bias's 95 % confidence interval. For example, ``{"patients": 30, "bias": -7.0, "margin": 3.0}``
says that an ejection fraction was 4 to 10 points too low. That gives a warning, but the value is still reported.

Measurements have names such as ``ejection_fraction_percent``, ``area/lv``, or ``biplane/edv_ml`` (from two views).

`collect_agreement` runs when a model is loaded. It reads the result tables of the model's runs and evaluations, and
selects one check per measurement. Each prediction then uses these checks:

    the check has                                      the measurement gets          see
    fewer than 20 patients, or there is none           a warning                     warn_of_measurements
    |bias| above both its margin and 4                 a warning                     warn_of_measurements
    |bias| - margin above 5 (cardiac values only)      no value: it is withheld      find_biases

The module ``agreement_pairs`` reads the true and predicted values, and decides which evaluations count as checks.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path

import numpy as np
from scipy.special import stdtrit
from torch import nn

from medvid.prediction.agreement_pairs import CARDIAC_MEASUREMENTS, read_pairs
from medvid.runs.training_summary import MIN_SCORED_PATIENTS
from medvid.runs.weights import hash_weights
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


def find_biases(agreement: Agreement, *, biplane: bool = False) -> dict[str, str]:
    """Return, by column, why a measurement is withheld. Biplane values also inherit the biases of a single view."""
    reasons = {}
    for name in CARDIAC_MEASUREMENTS:
        if name.startswith("biplane/") and not biplane:
            continue
        check = agreement.get(name, {})
        smallest_plausible_bias = abs(check.get("bias", 0)) - check.get("margin", math.inf)
        if smallest_plausible_bias > WITHHOLDING_BIAS:
            reasons[name.removeprefix("biplane/")] = f"on {_describe_bias(name, check)}"
    ejection_fraction_reason = reasons.get("ejection_fraction_percent")
    if ejection_fraction_reason:
        return dict.fromkeys(_TIED_TO_EJECTION_FRACTION, ejection_fraction_reason) | reasons
    return reasons


def _describe_bias(name: str, check: Mapping[str, float]) -> str:
    """Return text such as "30 other patients, the ejection fraction was 7 points too low on average"."""
    bias = check["bias"]
    unit = "points" if _is_in_points(name) else "%"
    direction = "high" if bias > 0 else "low"
    amount = f"{abs(bias):.0f} {unit} too {direction}"
    return f"{check.get('patients', 0):.0f} other patients, the {_get_title(name)} was {amount} on average"


def _get_title(name: str) -> str:
    if name in CARDIAC_MEASUREMENTS:
        return CARDIAC_MEASUREMENTS[name].title
    return name.replace("/", " of ", 1)  # area/lv becomes "area of lv"


def warn_of_measurements(agreement: Agreement, names: Iterable[str]) -> list[str]:
    """Return warnings for the named measurements that are unchecked or clearly biased. Other names are ignored."""
    unchecked = []
    biased = []
    for name in names:
        if name not in CARDIAC_MEASUREMENTS and not name.startswith("area/"):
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
    """Return one check per measurement, from the model file, its runs and its evaluations; see `_select_checks`.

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
    get_weights_hash = cache(partial(hash_weights, model))  # computed only if needed, since it reads all weights
    dated_agreements = []
    for evaluation in _list_evaluations(home):
        agreement = measure_agreement([evaluation])
        if not agreement:
            continue
        record = evaluation.record
        has_normalisation = bool(info.form)  # the statistics that test-time normalisation needs
        turned_off_normalisation = has_normalisation and record.get("adapt") is False
        if turned_off_normalisation:
            continue
        has_same_weights = record.get("weights_hash") == get_weights_hash()
        has_same_blending = record.get("blend", info.blend) == info.blend
        if has_same_weights and has_same_blending:
            dated_agreements.append((str(record.get("finished")), agreement))
    return [agreement for _, agreement in sorted(dated_agreements, key=lambda dated: dated[0])]


def _list_evaluations(home: Path) -> list[StoredRun]:
    """Return the evaluations in a folder. One in ``stated`` compares with the values that the data set reports."""
    summaries = (*home.glob(f"*/{StoredRun.SUMMARY}"), *home.glob(f"*/stated/{StoredRun.SUMMARY}"))
    return [StoredRun(summary.parent) for summary in summaries]


def _select_checks(agreements: Sequence[Agreement]) -> Agreement:
    """Select one check per measurement, from agreements that are ordered from the oldest to the latest.

    A later check replaces the selected one in two cases:

    1. It has enough patients, or at least as many as the selected one.
    2. It is smaller, but finds a bias. Its entry ``most_patients`` then keeps the larger count.
    """
    selected: dict[str, Mapping[str, float]] = {}
    for agreement in agreements:
        for name, check in agreement.items():
            num_patients = check.get("patients", 0)
            num_selected_patients = _count_checked_patients(selected.get(name, {}))
            if num_patients >= MIN_CHECKED_PATIENTS or num_patients >= num_selected_patients:
                selected[name] = check
            elif _is_biased(check):
                selected[name] = {**check, "most_patients": num_selected_patients}
    return selected


def measure_agreement(folders: Sequence[StoredRun]) -> Agreement:
    """Compute the checks from the pooled tables of runs or evaluations. A damaged folder is skipped."""
    # Measurement → patient → its (true, predicted) pairs. These are averaged, so that each patient counts once.
    pairs: dict[str, dict[str, list[tuple[float, float]]]] = {}
    for folder in folders:
        # The errors of a missing or damaged record are ignored, since a model must load without any.
        with suppress(MedvidError, OSError, KeyError, TypeError, ValueError, AttributeError):
            folder_pairs = list(read_pairs(folder))  # all or none
            for name, patient, true, predicted in folder_pairs:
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
