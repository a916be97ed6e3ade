"""Robustness test: a model's score on some test cases under perturbations that imitate other scanners.

Only the main process runs this, while it writes the report, so a failure here cannot block the other processes.

The setting ``evaluate.changed_cases`` is the number of cases to test. The result is ``changed_cases`` in ``run.json``,
whose ``changes`` have an entry for each perturbation::

    "mirrored": {"changed": 0.62, "unchanged": 0.90, "p_value": 0.001, "unanswered": 1}

``unanswered`` counts the cases that got no prediction. ``changed`` and ``unchanged`` are the first metric of the other
cases, with and without the perturbation. Only a large drop gets a ``p_value``.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from medvid.evaluation.alarms import set_alarm_thresholds
from medvid.evaluation.analysis.quality_estimate import evaluate_quality_estimate
from medvid.evaluation.analysis.score_loss import is_large_loss
from medvid.evaluation.analysis.withheld import has_failed
from medvid.evaluation.scored import Scored
from medvid.formatting import as_float
from medvid.prediction.adapting.changes import PERTURBATIONS, perturb_case
from medvid.prediction.adapting.form import get_appearance_statistics
from medvid.prediction.adapting.reading import harmonise_all
from medvid.statistics.jackknife import compute_gain_p_value
from medvid.system.private import open_private_folder
from medvid_core.arrays import Integers
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import CaseRow, score_cases
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import task_of

_LONG_CASE_FACTOR = 5
"""A case this many times longer than the mean is chosen last: one video among stills would take too much time."""


class _Priority(NamedTuple):
    """The sort key of a case in `choose_cases`. The fields are compared in order, and the lowest key is chosen next."""

    times_rarest_class_chosen: int
    has_undefined_metric: bool
    is_long: bool
    times_patient_chosen: int


def score_perturbed_cases(scored: Scored) -> dict[str, Any]:
    """Return new entries for a run's record: ``changed_cases`` if the test is enabled, and a note if it fails."""
    if not scored.trained or not scored.scorer.settings.changed_cases or scored.record.get("split") == "train":
        return {}
    try:
        return {"changed_cases": _compare_perturbations(scored)}
    except Exception as error:  # it runs the code of any plugin on unusual videos, and must not cost the report
        note = f"The model could not be scored on perturbed videos: {str(error) or type(error).__name__}"
        scored.progress.note(str(note))
        return {"changed_cases": None, "notes": list(dict.fromkeys([*scored.record["notes"], note]))}


def choose_cases(scored: Scored, max_cases: int) -> list[Case]:
    """Choose a diverse subset of the scored cases, greedily preferring the rarest class and then the rarest patient."""
    metric = scored.scorer.metrics[0].name
    rows = scored.rows
    order = np.random.default_rng(0).permutation(len(rows)).tolist()
    classes_by_candidate = {
        index: _list_classes(scored, rows[index]) for index in order if rows[index]["scored_frames"]
    }
    max_frames = _LONG_CASE_FACTOR * np.mean([row["scored_frames"] for row in rows])
    chosen_indices = list[int]()
    chosen_classes = Counter[str]()
    chosen_patients = Counter[str]()

    def rank(index: int) -> _Priority:
        row = rows[index]
        return _Priority(
            times_rarest_class_chosen=min(chosen_classes[name] for name in classes_by_candidate[index]),
            has_undefined_metric=math.isnan(as_float(row.get(metric))),
            is_long=row["scored_frames"] > max_frames,
            times_patient_chosen=chosen_patients[row["group_id"]],
        )

    while classes_by_candidate and len(chosen_indices) < max_cases:
        best_index = min(classes_by_candidate, key=rank)
        chosen_indices.append(best_index)
        chosen_classes.update(classes_by_candidate.pop(best_index))
        chosen_patients[rows[best_index]["group_id"]] += 1
    return [scored.cases[index] for index in sorted(chosen_indices)]


def _list_classes(scored: Scored, row: CaseRow) -> list[str]:
    """Return the true classes of a case. An anomaly counts as a class; a case without any gets the class ""."""
    true = {**row.scored.true_frames, **row.scored.true} if row.scored else {}
    anomaly_outputs = [output.name for output in scored.scorer.non_mask_outputs if task_of(output).alarms]
    present_anomalies = [name for name in anomaly_outputs if name in true and (true[name] > 0).any()]
    return [*row.classes, *present_anomalies] or [""]


def _compare_perturbations(scored: Scored) -> dict[str, Any]:
    """Score some cases unchanged and under each perturbation, and return the entry ``changed_cases``."""
    scored = _keep_needed_metrics(scored)
    scorer = scored.scorer
    info = get_model_info(scored.model)

    # Score the cases unchanged. Those that get no prediction even so are dropped.
    chosen_cases = choose_cases(scored, max_cases=scorer.settings.changed_cases)
    unchanged_rows = _score_by_id(scored, chosen_cases, scorer.clip_plan.cache)
    cases = [case for case in chosen_cases if case.case_id in unchanged_rows]
    unchanged_results = scorer.summarise(list(unchanged_rows.values())) if unchanged_rows else {}
    first_metric = scorer.metrics[0].name
    value_name = _choose_value_name(first_metric, unchanged_results)
    is_higher_better = scored.metrics[first_metric]

    def summarise(rows: Sequence[CaseRow]) -> float:
        return scorer.summarise(rows).get(value_name, math.nan) if rows else math.nan

    changes = {}
    all_perturbed_rows = list[CaseRow]()
    for name in scored.progress.track(_list_perturbations(info), "changes"):
        perturbed_rows = _score_perturbed(scored, harmonise_all(info, cases), name)
        all_perturbed_rows += perturbed_rows.values()
        paired_rows = [unchanged_rows[case_id] for case_id in perturbed_rows]
        changes[name] = _compare_rows(paired_rows, list(perturbed_rows.values()), summarise, is_higher_better)
        changes[name]["unanswered"] = len(cases) - len(perturbed_rows)

    is_perturbed_after_preprocessing = bool(scored.record.get("preprocess")) and scored.prepare_again is None
    return {
        "metric": value_name,
        "higher_is_better": is_higher_better,
        "cases": len(cases),
        "patients": len({case.group_id for case in cases}),
        "unchanged": unchanged_results[value_name],
        "changes": changes,
        "after_preparation": is_perturbed_after_preprocessing,
        "quality_estimate": evaluate_quality_estimate(all_perturbed_rows),
    }


def _keep_needed_metrics(scored: Scored) -> Scored:
    """Keep only the first metric, and Dice, against which the model's estimate of its mask quality is checked."""
    first_metric, *other_metrics = scored.scorer.metrics
    dice_metrics = [metric for metric in other_metrics if metric.name == "dice"]
    return replace(scored, scorer=replace(scored.scorer, metrics=(first_metric, *dice_metrics)))


def _choose_value_name(metric: str, results: Mapping[str, float]) -> str:
    """Return the value to compare: the metric's own, or else the first there is, such as ``mae/ef`` for ``mae``.

    Raises:
        DataError: the value is undefined.
    """
    name = metric if metric in results else next(iter(results), metric)
    if not math.isfinite(results.get(name, math.nan)):
        raise DataError(f"{name} is undefined on the chosen cases. It may need a larger evaluate.changed_cases.")
    return name


def _list_perturbations(info: ModelInfo) -> list[str]:
    """Return the names of the perturbations. If left and right matter to the model, mirroring is no fair test."""
    if get_appearance_statistics(info).is_sided:
        return [name for name in PERTURBATIONS if name != "mirrored"]
    return list(PERTURBATIONS)


def _compare_rows(
    unchanged: Sequence[CaseRow],
    changed: Sequence[CaseRow],
    summarise: Callable[[Sequence[CaseRow]], float],
    is_higher_better: bool,
) -> dict[str, float]:
    """Return the metric of the same cases without and with a perturbation, and the p-value of a large drop."""

    def measure_drop(indices: Integers) -> float:
        before = summarise([unchanged[index] for index in indices])
        after = summarise([changed[index] for index in indices])
        return before - after if is_higher_better else after - before

    entry = {"changed": summarise(changed), "unchanged": summarise(unchanged)}
    if is_large_loss(entry["unchanged"], entry["changed"], is_higher_better):
        entry["p_value"] = compute_gain_p_value([row["group_id"] for row in changed], measure_drop)
    return entry


def _score_perturbed(scored: Scored, cases: Sequence[Case], name: str) -> dict[str, CaseRow]:
    """Score cases under one perturbation. Their cached frames are never reused, so they go to a scratch folder."""
    with open_private_folder(scored.scorer.clip_plan.cache) as folder:
        perturbed_cases = []
        scratch = str(folder)
        for seed, case in enumerate(cases):
            perturb = partial(perturb_case, name=name, seed=seed)
            with suppress(DataError):  # the case counts as unanswered
                if scored.prepare_again:  # perturb the raw videos, and preprocess them again
                    perturbed_cases.append(scored.prepare_again(case, perturb, scratch))
                else:
                    perturbed_cases.append(perturb(case))
        return _score_by_id(scored, perturbed_cases, scratch)


def _score_by_id(scored: Scored, cases: Sequence[Case], cache: str) -> dict[str, CaseRow]:
    """Return the rows of the cases that got a prediction, by case id."""
    scorer = replace(scored.scorer, clip_plan=replace(scored.scorer.clip_plan, cache=cache, frame_cache=None))
    rows = score_cases(scored.model, cases, scorer) if cases else []
    set_alarm_thresholds(rows, scored.record.get("alarm_thresholds") or {})
    return {row["case_id"]: row for row in rows if row["scored_frames"] and not has_failed(row, scorer.metrics[0].name)}
