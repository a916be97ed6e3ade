"""The entries of an evaluation's ``summary.json``, which is called its *record*. Each function returns some of them.

A *run* is the training run that has produced the model. It has a record of its own, with the results of its test.
"""

import dataclasses
import functools
from collections.abc import Sequence
from typing import Any

from accelerate import Accelerator
from torch import nn

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.preparation import PreparedCases
from medvid.cohort.pseudonyms import key_fingerprint
from medvid.evaluation.baselines import score_baselines
from medvid.evaluation.evaluator.preparation import Evaluation
from medvid.evaluation.internal_test import compare_with_internal_test
from medvid.evaluation.plan import EvaluationPlan
from medvid.evaluation.run_baselines import add_run_baselines, list_baseline_training_cases, matches_run_results
from medvid.evaluation.scorer import Scorer, drop_extra_metrics
from medvid.evaluation.subgroups import find_test_sets
from medvid.evaluation.unrevised_predictions import score_live, score_single_frames
from medvid.prediction.loading import LoadedModel, describe_for_record
from medvid.prediction.predictor import Predictor
from medvid.prediction.studies import count_studies
from medvid.runs.weights import hash_weights
from medvid.system.bfloat16 import uses_bfloat16
from medvid.system.progress import Progress
from medvid_core.data.cases import Case
from medvid_core.evaluation.scoring import CaseRow, score_cases
from medvid_core.runs.stored import StoredRun


def record_request(plan: EvaluationPlan, loaded: LoadedModel, scorer: Scorer) -> dict[str, Any]:
    """Return the entries of ``summary.json`` that are known before scoring: the model, the data and the settings."""
    config = plan.resolved.config
    clip = scorer.clip_plan.config
    return {
        "model": describe_for_record(plan.info, loaded),
        "weights_hash": hash_weights(loaded.model),
        **({"precision": "bf16"} if uses_bfloat16(loaded.model) else {}),
        **({"lesions": plan.info.lesions} if plan.info.lesions else {}),
        **({"stated": plan.reference_columns} if plan.reference_columns else {}),  # reference column → measured column
        "dataset": {
            "name": config.dataset.name,
            "root": config.data_root,
            "synthetic": plan.index.synthetic,
            "settings": dataclasses.asdict(config.dataset.config),
            "fingerprint": fingerprint(plan.index),
            "outputs": [output.to_dict() for output in plan.outputs],
            "split": plan.split,
            "cases": len(plan.group_into_studies(plan.cases)),
            "of_the_run": plan.is_training_data,
            "learnt_by_the_run": plan.seen_ids,  # scored although the model was trained on their patients
            "left_out_as_learnt": len(plan.excluded_ids),  # not scored for that reason
        },
        "evaluate": dataclasses.asdict(config.evaluate),
        "studies": count_studies(plan.cases, plan.info.pooling),
        "mapping": plan.class_mapping.record() if plan.class_mapping else {},
        "key_fingerprint": "" if plan.index.synthetic else key_fingerprint(),  # identifies the pseudonym key
        "overlap": clip.overlap,
        "blend": clip.blend,
        "adapt": clip.adapt,  # test-time normalisation
        "metrics": list(plan.metrics),
    }


def record_setup(plan: EvaluationPlan, predictor: Predictor, prepared: PreparedCases) -> dict[str, Any]:
    """Return the entries of ``summary.json`` on how the model was initialised and run."""
    return {
        "weights": predictor.stored.initial_weights,
        **({"variant": plan.info.variant} if plan.info.variant else {}),
        "scan": predictor.scan,  # the backend of Mamba's selective scan
        "preprocess": prepared.record,
    }


def record_scores(
    evaluation: Evaluation, loaded: LoadedModel, scorer: Scorer, rows: Sequence[CaseRow], results: dict[str, float]
) -> dict[str, Any]:
    """Return the entries of ``summary.json`` on the model's scores."""
    plan = evaluation.plan
    mapping_with_case_counts = plan.class_mapping.record(rows) if plan.class_mapping else {}
    entries = {
        "mapping": mapping_with_case_counts,
        "results": results,
        "test_sets": {
            column: find_test_sets(column, plan.cases, plan.index, plan.split_by_case) for column in plan.columns
        },
        **score_live(rows, scorer),
    }
    internal_test = {} if evaluation.is_reference_comparison else compare_with_internal_test(plan, loaded, results)
    return {**entries, "own_test": internal_test}


def record_baselines(
    evaluation: Evaluation,
    predictor: Predictor,
    scorer: Scorer,
    cases: Sequence[Case],
    rows: Sequence[CaseRow],
    results: dict[str, float],
) -> dict[str, Any]:
    """Return the entries of ``summary.json`` on trivial baselines, such as always predicting the same value.

    - If the evaluation repeats the run's test and gets the same results, the run's baselines are copied.
    - If it repeats that test with other results (other metrics, say), they are fitted to the training cases again.
    - Otherwise they are fitted to the scored cases, and the entry ``baselines_fitted_to`` records that.
    """
    plan = evaluation.plan
    run_record = StoredRun(predictor.stored.home).training_record
    repeats_run_test = plan.is_training_data and plan.split == run_record.get("split")
    run_results = (run_record.get("results") or {}) if repeats_run_test else {}
    reproduces_run_results = bool(run_results) and matches_run_results(results, run_results)
    if reproduces_run_results and run_record.get("baselines"):
        return {"baselines": run_record["baselines"]}

    scored_cases = [case for case, row in zip(cases, rows, strict=True) if row["scored_frames"]]
    can_fit_to_training_cases = repeats_run_test and not evaluation.is_reference_comparison
    training_cases = list_baseline_training_cases(plan, run_record) if can_fit_to_training_cases else []
    scores = _score_baselines(plan, training_cases, scored_cases, scorer, predictor.accelerator, predictor.progress)
    scores |= score_single_frames(rows, scorer)
    if training_cases:
        return {"baselines": add_run_baselines(scores, results, run_record)}
    return {"baselines": scores, "baselines_fitted_to": "scored"}


def _score_baselines(
    plan: EvaluationPlan,
    training_cases: Sequence[Case],
    cases: Sequence[Case],
    scorer: Scorer,
    accelerator: Accelerator,
    progress: Progress,
) -> dict[str, dict[str, float]]:
    """Score the trivial baselines. Without ``training_cases``, they are fitted to the scored cases."""
    scorer = dataclasses.replace(drop_extra_metrics(scorer, plan.resolved.config.metrics), class_mapping=None)

    def score(baseline: nn.Module, name: str) -> dict[str, float]:
        track = functools.partial(progress.track, title=f"{name} baseline")
        return scorer.summarise(score_cases(baseline, cases, scorer, accelerator, track))

    fitting_cases = training_cases or [video for case in cases for video in case.videos]
    data = (fitting_cases, cases, scorer.outputs, scorer.clip_plan.config)
    with progress:
        return score_baselines(accelerator, data, score, warn=progress.note)
