"""Robustness test: a model's score on some test cases under perturbations that imitate other scanners.

Only the main process runs this, while it writes the report, so a failure here cannot block the other processes.

The result is ``changed_cases`` in ``run.json``. For each perturbation in ``changes``, it holds the number of cases
without a prediction (``unanswered``), the first metric of the other cases with and without the perturbation
(``changed``, ``unchanged``), and a ``p_value`` if the drop is large.
"""

import math
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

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
from medvid_core.tasks import task_of

_LONG_CASE_FACTOR = 5
"""A case this many times longer than the mean is chosen last: one video among stills would take too much time."""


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
    candidates = {index: _list_classes(scored, rows[index]) for index in order if rows[index]["scored_frames"]}
    class_counts = Counter[str]()
    patient_counts = Counter[str]()
    chosen_indices = list[int]()
    mean_frames = np.mean([row["scored_frames"] for row in rows])

    def rank(index: int) -> tuple[int, bool, bool, int]:
        """Return the sort key of a candidate; the lowest is chosen next."""
        is_long = rows[index]["scored_frames"] > _LONG_CASE_FACTOR * mean_frames
        is_undefined = math.isnan(as_float(rows[index].get(metric)))
        rarest_class_count = min(class_counts[name] for name in candidates[index])
        return rarest_class_count, is_undefined, is_long, patient_counts[rows[index]["group_id"]]

    while candidates and len(chosen_indices) < max_cases:
        best_index = min(candidates, key=rank)
        chosen_indices.append(best_index)
        class_counts.update(candidates.pop(best_index))
        patient_counts[rows[best_index]["group_id"]] += 1
    return [scored.cases[index] for index in sorted(chosen_indices)]


def _list_classes(scored: Scored, row: CaseRow) -> list[str]:
    """Return the true classes of a case. An anomaly counts as a class, and so does having none."""
    true = {**row.scored.true_frames, **row.scored.true} if row.scored else {}
    anomaly_outputs = [output.name for output in scored.scorer.non_mask_outputs if task_of(output).alarms]
    present_anomalies = [name for name in anomaly_outputs if name in true and (true[name] > 0).any()]
    return [*row.classes, *present_anomalies] or [""]


def _compare_perturbations(scored: Scored) -> dict[str, Any]:
    """Score some cases unchanged and under each perturbation, and return the entry ``changed_cases``."""
    headline, *other_metrics = scored.scorer.metrics
    dice_metrics = [other for other in other_metrics if other.name == "dice"]  # needed to check the quality estimate
    scorer = replace(scored.scorer, metrics=(headline, *dice_metrics))
    scored = replace(scored, scorer=scorer)
    info = get_model_info(scored.model)
    cases = choose_cases(scored, scorer.settings.changed_cases)
    unchanged_rows = _score_by_id(scored, cases, scorer.clip_plan.cache)
    cases = [case for case in cases if case.case_id in unchanged_rows]
    results = scorer.summarise(list(unchanged_rows.values())) if unchanged_rows else {}
    metric = headline.name if headline.name in results else next(iter(results), headline.name)
    if not math.isfinite(results.get(metric, math.nan)):
        raise DataError(f"{metric} is undefined on the chosen cases. It may need a larger evaluate.changed_cases.")

    def summarise(rows: Sequence[CaseRow]) -> float:
        return scorer.summarise(rows).get(metric, math.nan) if rows else math.nan

    changes = {}
    all_rows = list[CaseRow]()
    depends_on_laterality = get_appearance_statistics(
        info
    ).is_sided  # if left and right matter to the model, mirroring is no fair test
    perturbations = [name for name in PERTURBATIONS if name != "mirrored" or not depends_on_laterality]
    for name in scored.progress.track(perturbations, "changes"):
        rows = _score_perturbed(scored, harmonise_all(info, cases), name)
        all_rows += rows.values()
        unchanged = [unchanged_rows[case_id] for case_id in rows]
        changes[name] = _compare_rows(unchanged, list(rows.values()), summarise, scored.metrics[headline.name])
        changes[name]["unanswered"] = len(cases) - len(rows)
    return {
        "metric": metric,
        "higher_is_better": scored.metrics[headline.name],
        "cases": len(cases),
        "patients": len({case.group_id for case in cases}),
        "unchanged": results[metric],
        "changes": changes,
        "after_preparation": bool(scored.record.get("preprocess")) and scored.prepare_again is None,
        "quality_estimate": evaluate_quality_estimate(all_rows),
    }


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
        changed = []
        scratch = str(folder)
        for seed, case in enumerate(cases):
            change = partial(perturb_case, name=name, seed=seed)
            with suppress(DataError):  # the case counts as unanswered
                changed.append(scored.prepare_again(case, change, scratch) if scored.prepare_again else change(case))
        return _score_by_id(scored, changed, scratch)


def _score_by_id(scored: Scored, cases: Sequence[Case], cache: str) -> dict[str, CaseRow]:
    """Return the rows of the cases that got a prediction, by case id."""
    scorer = replace(scored.scorer, clip_plan=replace(scored.scorer.clip_plan, cache=cache, frame_cache=None))
    rows = score_cases(scored.model, cases, scorer) if cases else []
    set_alarm_thresholds(rows, scored.record.get("alarm_thresholds") or {})
    return {row["case_id"]: row for row in rows if row["scored_frames"] and not has_failed(row, scorer.metrics[0].name)}
