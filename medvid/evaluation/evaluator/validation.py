"""Predict on a run's own validation cases, for the command ``calibrate``. Nothing is written."""

from collections.abc import Sequence
from pathlib import Path

from medvid.cohort.fingerprints import fingerprint
from medvid.cohort.index import check_processes_have_same_data
from medvid.evaluation.config import check_settings
from medvid.evaluation.evaluator.preparation import describe_preprocessing_failures, prepare_scoring
from medvid.evaluation.plan import EvaluationPlan, plan_evaluation
from medvid.prediction.loading import LoadedModel
from medvid.prediction.predictor import Predictor
from medvid.runs.flaws import Flaw, collect_flaws
from medvid_core.errors import ConfigError, DataError
from medvid_core.evaluation.scoring import list_unreadable_cases, score_cases
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks.scored_case import ScoredCase


def score_validation(loaded: LoadedModel, data: str | None, settings: Sequence[str]) -> tuple[list[ScoredCase], str]:
    """Return the predictions for a run's own validation cases, and the name of their data; nothing is written.

    The arguments and errors are those of `score_model`. DataError: also if the cases are not those of the run.
    """
    check_settings(settings)
    _require_unused_validation_cases(loaded.home)
    predictor = Predictor.load(loaded, progress=True)
    accelerator = predictor.accelerator
    progress = predictor.progress
    # The model has seen its validation patients, so they must be kept explicitly.
    plan = plan_evaluation(loaded, data, "val", [*settings, "split.keep_shared=true"], by=())
    check_processes_have_same_data(accelerator, plan.index.cases)
    _require_original_data(plan, loaded.home)

    scorer, videos, prepared = prepare_scoring(plan, predictor)
    with progress:
        rows = score_cases(
            loaded.model,
            plan.group_into_studies(videos),
            scorer,
            accelerator,
            lambda cases: progress.track(cases, "validation"),
        )

    preprocessing_notes = describe_preprocessing_failures(prepared)
    model_labelled_notes = collect_flaws(plan.notes).get(Flaw.MODEL_LABELLED, ())  # a model has made the ground truth
    predictor.say("note", [*model_labelled_notes, *list_unreadable_cases(rows), *preprocessing_notes])
    data_name = f"{plan.resolved.config.dataset.name} (fingerprint {fingerprint(plan.index)[:8]})"
    return [row.scored for row in rows if row.scored], data_name


def _require_unused_validation_cases(run_folder: Path) -> None:
    """Check that a run has validation cases, and that none of its layers was fitted to them."""
    if not StoredRun(run_folder).splits.get("val"):
        raise DataError(f"{run_folder} records no validation cases. Name a run that was trained with split.val > 0.")
    if StoredRun(run_folder).training_record.get("fitted_on_validation"):
        raise DataError(
            f"Some layers of {run_folder} were fitted to its validation cases, so these cannot validate it. Train "
            "again with train.refit_probe=false, and also with train.temporal_steps=0 if the model has a decoder."
        )


def _require_original_data(plan: EvaluationPlan, run_folder: Path) -> None:
    """Check that the planned cases are the run's validation cases, with the model's own classes."""
    if any(plan.split_by_case.get(case.case_id) != "val" for case in plan.cases):
        raise DataError(f"These are not the validation cases of {run_folder}. Use the data that it was trained with.")
    if plan.resolved.config.evaluate.map or plan.outputs != plan.info.outputs:
        raise ConfigError("Validation needs the model's own classes. Use its data as they were, without evaluate.map.")
