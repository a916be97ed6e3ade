"""Decide whether an evaluation compares measurements with reference values, and run that comparison.

A *reference value* is a number that comes with the data, such as the ejection fraction of a clinical report. It is
compared with the same quantity measured on the predicted masks. There are two ways to get here:

- The model's outputs were scored. `add_reference_comparison` then runs a second evaluation, in a subfolder.
- The data have nothing else to score. `fall_back_to_reference_values` then makes the comparison the only evaluation.

In all functions, ``make_plan`` is `plan_evaluation` with the command's arguments. With ``only_measures=True``, it plans
for all videos that can be measured, with or without annotations. ``show`` writes the HTML report of a result.
"""

import dataclasses
from collections.abc import Callable
from pathlib import Path

from medvid.evaluation.evaluator.output import write_results
from medvid.evaluation.evaluator.preparation import Evaluation, describe_preprocessing_failures, prepare_scoring
from medvid.evaluation.evaluator.scoring import run_evaluation
from medvid.evaluation.plan import EvaluationPlan
from medvid.evaluation.reference_values.columns import read_reference_values
from medvid.evaluation.reference_values.comparison import (
    REFERENCE_FOLDER,
    measure_for_comparison,
)
from medvid.evaluation.scored import Scored
from medvid.prediction.predictor import Predictor
from medvid_core.errors import ConfigError, DataError
from medvid_core.tasks import find_mask_output


def fall_back_to_reference_values(make_plan: Callable[..., EvaluationPlan], predictor: Predictor) -> Evaluation | None:
    """Return the comparison with reference values for data without masks; None if there is none.

    Data with masks get None: the user probably wants the masks scored, and should see why that has failed.
    """
    try:
        plan = make_plan(only_measures=True)
    except ConfigError, DataError:
        return None
    if any(case.mask_count for case in plan.index.cases):
        return None
    return _prepare_reference_comparison(plan, predictor)


def add_reference_comparison(
    scored: Scored,
    plan: EvaluationPlan,
    make_plan: Callable[..., EvaluationPlan],
    predictor: Predictor,
    show: Callable[[Scored], None],
) -> None:
    """Run the comparison with reference values in a subfolder, and add its notes to the main result, ``scored``."""
    try:
        notes = _compare_with_reference_values(plan, make_plan, predictor, scored.folder / REFERENCE_FOLDER, show)
        scored.record["notes"].extend(notes)
    except Exception:  # save the main evaluation even if the comparison fails
        write_results(scored, predictor.accelerator, show)
        raise


def _compare_with_reference_values(
    plan: EvaluationPlan,
    make_plan: Callable[..., EvaluationPlan],
    predictor: Predictor,
    folder: Path,
    show: Callable[[Scored], None],
) -> list[str]:
    """Compare measurements with the data's reference values in a second evaluation, and return notes for the first."""
    has_unannotated_videos = bool(plan.index.skipped or plan.index.unlabelled)
    try:
        if plan.split == "all" and has_unannotated_videos and _can_measure(plan):
            plan = make_plan(only_measures=True)  # this plan includes the unannotated videos, which are in no split
        comparison = _prepare_reference_comparison(plan, predictor)
    except DataError as error:
        predictor.say("note", [str(error)])
        return [str(error)]
    if comparison is None:
        return []
    folder.mkdir(exist_ok=True)
    scored = run_evaluation(comparison, predictor, folder)
    write_results(scored, predictor.accelerator, show)
    columns = ", ".join(comparison.plan.reference_columns)
    return [f"The comparison with the reference values of {columns} is in {folder.name}/evaluation.html."]


def _prepare_reference_comparison(plan: EvaluationPlan, predictor: Predictor) -> Evaluation | None:
    """Measure the videos, and return their comparison with the reference values; None if nothing can be compared."""
    if not _can_measure(plan) or not any(map(read_reference_values, plan.cases)):
        return None
    scorer, videos, prepared = prepare_scoring(plan, predictor)
    plan = dataclasses.replace(plan, notes=[*plan.notes, *describe_preprocessing_failures(prepared)])
    plan_and_model = measure_for_comparison(plan, predictor, videos, scorer.windows)
    return Evaluation(*plan_and_model) if plan_and_model else None


def _can_measure(plan: EvaluationPlan) -> bool:
    """Return whether measurements can be compared: the model yields some, without prompts, and the data are real."""
    is_prompted = plan.resolved.config.evaluate.prompt != "none"
    yields_measurements = bool(plan.info.preprocess or find_mask_output(plan.info.outputs))
    return yields_measurements and not is_prompted and not plan.index.synthetic
