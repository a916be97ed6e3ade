"""How the measurements in a model's masks agree with those in drawn masks, on patients whom it has not learnt from.

A test does not count as a check if it has phantoms, prompts, mapped classes, model-labelled masks, scribbles or
patients who were seen without labels, or if the folder or the pseudonym key of an earlier run is missing. An area is
checked as a mean over the drawn frames, which does not prove its change over time.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
from scipy.special import stdtrit
from torch import nn

from medvid.runs.flaws import Flaw, read_flaws
from medvid.runs.training_summary import FEWEST_PATIENTS
from medvid.runs.weights import weights_hash
from medvid.settings.parsing import read_config_file
from medvid_core.errors import MedvidError
from medvid_core.models.build import describe
from medvid_core.runs.stored import StoredRun

Agreement = Mapping[str, Mapping[str, float]]
"""See `ModelInfo.agreement`."""

ENOUGH_PATIENTS = 20
"""Errors of the ejection fraction scatter by about 8 points, so this many patients give its bias to within 4."""

TOLERATED_BIAS = 4.0
"""In points of an ejection fraction, and in percent of a volume or an area."""

GRAVE_BIAS = 5.0
"""In the same units. A value of the heart is withheld if the whole 95 % interval of its bias lies beyond this."""

_FROM_EJECTION_FRACTION = ("edv_ml", "esv_ml", "ejection_fraction_sd_percent", "ejection_fraction_spread")
"""These are withheld with a biased ejection fraction, which the two volumes would give again."""

_TOLERATED_FLAWS = (Flaw.UNTESTED_CLASSES, Flaw.SKIPPED_CASES)
"""These only make a check smaller. With any other flaw, patients may not be new, or masks are not fully drawn."""

_OF_VENTRICLE = {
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


def find_biases(agreement: Agreement, *, biplane: bool = False) -> dict[str, str]:
    """Return by column why a measurement is withheld. Two views share the biases of one, and may have their own."""
    reasons = {}
    for name in _OF_VENTRICLE:
        check = agreement.get(name, {})
        is_proven = abs(check.get("bias", 0)) - check.get("margin", math.inf) > GRAVE_BIAS
        if is_proven and (biplane or not name.startswith("biplane/")):
            reasons[name.removeprefix("biplane/")] = f"on {_describe_bias(name, check)}"
    if reason := reasons.get("ejection_fraction_percent"):
        return dict.fromkeys(_FROM_EJECTION_FRACTION, reason) | reasons
    return reasons


def _describe_bias(name: str, check: Mapping[str, float]) -> str:
    bias = check["bias"]
    amount = f"{abs(bias):.0f} {'points' if _is_in_points(name) else '%'} too {'high' if bias > 0 else 'low'}"
    return f"{check.get('patients', 0):.0f} other patients, the {_get_title(name)} was {amount} on average"


def _get_title(name: str) -> str:
    return _OF_VENTRICLE[name][1] if name in _OF_VENTRICLE else name.replace("/", " of ", 1)


def warn_of_measurements(agreement: Agreement, names: Iterable[str]) -> list[str]:
    """Say which of the named measurements are unchecked, and which are clearly biased. Other names are ignored."""
    unchecked, biased = [], []
    for name in (name for name in names if name in _OF_VENTRICLE or name.startswith("area/")):
        check = agreement.get(name, {})
        if _count_checked_patients(check) < ENOUGH_PATIENTS:
            unchecked.append(_get_title(name))
        if _is_biased(check):
            biased.append(f"On {_describe_bias(name, check)}.")
    if not unchecked:
        return biased
    reason = f"Not checked on enough other patients (a check needs {ENOUGH_PATIENTS})"
    return [*biased, f"{reason}, so possibly biased: {', '.join(unchecked)}."]


def recall_agreement(model: nn.Module, runs: Sequence[StoredRun], home: Path) -> Agreement:
    """Return for each measurement its latest check that has enough patients or finds a bias, or else its largest.

    Args:
        model: its file may hold a check.
        runs: those whose test cases speak for the model.
        home: the folder in which to look for evaluations of these very weights. One that blended its windows in
            another way does not count, nor does one that turned off the temporal stage or the adapting of videos.
    """
    info = describe(model)
    checks = [info.agreement, measure_agreement([run for run in runs if run.is_run])]
    evaluations, own_hash = [], ""
    summaries = (*home.glob(f"*/{StoredRun.SUMMARY}"), *home.glob(f"*/stated/{StoredRun.SUMMARY}"))
    for folder in (StoredRun(file.parent) for file in summaries):
        if (check := measure_agreement([folder])) and not (info.form and folder.record.get("adapt") is False):
            own_hash = own_hash or weights_hash(model)
            if folder.record.get("weights_hash") == own_hash and folder.record.get("blend", info.blend) == info.blend:
                evaluations.append((str(folder.record.get("finished")), check))
    checks += [check for _, check in sorted(evaluations, key=lambda each: each[0])]
    chosen: dict[str, Mapping[str, float]] = {}
    for name, own in (entry for check in checks for entry in check.items()):
        most_patients = _count_checked_patients(chosen.get(name, {}))
        if own.get("patients", 0) >= min(ENOUGH_PATIENTS, most_patients):
            chosen[name] = own
        elif _is_biased(own):
            chosen[name] = {**own, "most_patients": most_patients}
    return chosen


def measure_agreement(folders: Sequence[StoredRun]) -> Agreement:
    """Return the agreement in the tables of runs or evaluations, taken together. A damaged one counts as no check."""
    pairs: dict[str, dict[str, list[tuple[float, float]]]] = {}
    for folder in folders:
        with suppress(MedvidError, OSError, KeyError, TypeError, ValueError, AttributeError):  # a model needs no record
            for name, patient, true, predicted in list(_read_pairs(folder)):
                pairs.setdefault(name, {}).setdefault(patient, []).append((true, predicted))
    agreement = {}
    for name, by_patient in pairs.items():
        if (count := len(by_patient)) >= FEWEST_PATIENTS:
            truths, predictions = np.array([np.mean(own, axis=0) for own in by_patient.values()]).T
            errors = (predictions - truths) * (1 if _is_in_points(name) else 100 / truths.mean())
            bias, margin = errors.mean(), stdtrit(count - 1, 0.975) * errors.std(ddof=1) / math.sqrt(count)
            agreement[name] = {"patients": count, "bias": round(float(bias), 1), "margin": round(float(margin), 1)}
    return agreement


def _count_checked_patients(check: Mapping[str, float]) -> float:
    """Return the size of a check, or that of the larger one which it has replaced because it found a bias."""
    return check.get("most_patients", check.get("patients", 0))


def _is_biased(check: Mapping[str, float]) -> bool:
    return abs(check.get("bias", 0)) > max(check.get("margin", 0), TOLERATED_BIAS)


def _is_in_points(name: str) -> bool:
    return name.endswith("_percent")


def _read_pairs(folder: StoredRun) -> Iterator[tuple[str, str, float, float]]:
    """Yield the name, the patient, and the true and the predicted value of each measurement that counts as a check."""
    stated = folder.record.get("stated", {})
    if not (stated or (folder / StoredRun.PIXELS).is_file()) or not _is_fair_test(folder):
        return
    learnt = set(folder.record["dataset"].get("learnt_by_the_run", ()))
    rows = {row["case_id"]: row for row in folder.table() if row["case_id"] not in learnt}
    if stated:
        yield from _read_stated(folder, list(rows.values()))
        return
    for row in rows.values():
        for name, (column, _) in _OF_VENTRICLE.items():
            true, predicted = (float(row.get(f"{column}/{side}") or math.nan) for side in ("true", "predicted"))
            if math.isfinite(true + predicted):
                yield name, row["group_id"], true, predicted
    confusions: dict[str, list[dict[str, str]]] = {}
    for line in folder.table(StoredRun.PIXELS):
        confusions.setdefault(line["case_id"], []).append(line)
    for case_id in (case_id for case_id in confusions if case_id in rows):
        classes = [line["true"] for line in confusions[case_id]]
        pixels = np.array([[int(line[f"pixels/{label}"]) for label in classes] for line in confusions[case_id]])
        for label, drawn, found in zip(classes[1:], pixels.sum(1)[1:], pixels.sum(0)[1:], strict=True):
            if drawn:  # shares of the picture, so that neither long videos nor large ones weigh more
                yield f"area/{label}", rows[case_id]["group_id"], drawn / pixels.sum(), found / pixels.sum()


def _read_stated(folder: StoredRun, rows: Sequence[Mapping[str, str]]) -> Iterator[tuple[str, str, float, float]]:
    """Yield the pairs of a comparison with stated values.

    Those of another method prove nothing: CAMUS has its own formula, and a stated strain comes from speckle tracking.
    """
    for stated, name in folder.record["stated"].items() if folder.record["dataset"]["name"] != "camus" else ():
        for row in rows:
            true, predicted = (float(row.get(f"{side}/{stated}") or math.nan) for side in ("true", "predicted"))
            if name in _OF_VENTRICLE and name != "longitudinal_strain_percent" and math.isfinite(true + predicted):
                is_biplane = row.get("biplane") and f"biplane/{name}" in _OF_VENTRICLE
                yield f"biplane/{name}" if is_biplane else name, row["group_id"], true, predicted


def _is_fair_test(folder: StoredRun) -> bool:
    """Whether real patients were held out, and the model's own classes were scored, unprompted, against drawn masks."""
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
