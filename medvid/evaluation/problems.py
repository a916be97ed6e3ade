"""Find the problems of an evaluation, and word them as notes: unusual images, and cases that were not scored."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple

from medvid.evaluation.class_coverage import list_absent_classes
from medvid.evaluation.plan import EvaluationPlan
from medvid.evaluation.scorer import Scorer
from medvid.formatting import counted
from medvid.prediction.cautions import (
    DistributionShift,
    describe_adaptation,
    detect_distribution_shift,
    group_remarks,
    warn_of_unused,
)
from medvid.prediction.predictor import Predictor
from medvid.prediction.studies import note_unreadable_clips
from medvid_core.data.cases import Case
from medvid_core.errors import DataError, join_truncated
from medvid_core.evaluation.scoring import CaseRow, list_unreadable_cases
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec


class InputCheck(NamedTuple):
    """How the images of one case compare with the model's training data.

    Attributes:
        shift: how they are out of distribution; false if they are not.
        normalisation_warnings: warnings about test-time normalisation that was not applied.
    """

    shift: DistributionShift
    normalisation_warnings: list[str]


def compare_with_training_data(
    plan: EvaluationPlan, cases: Sequence[Case], predictor: Predictor, scorer: Scorer
) -> dict[str, InputCheck]:
    """Check whether each case is out of distribution, and return the checks by case id. Each process takes a shard."""
    has_only_synthetic_data = plan.index.synthetic and (plan.info.synthetic or not plan.info.pictures)
    if has_only_synthetic_data:
        return {}
    accelerator = predictor.accelerator
    progress = predictor.progress
    checks = {}
    process_group = create_waiting_group(accelerator.num_processes)
    shard = cases[accelerator.process_index :: accelerator.num_processes]
    with progress:
        for case in progress.track(shard, "comparing"):
            with suppress(DataError):  # an unreadable case has been reported during scoring
                adaptations = predictor.choose_adaptations(case, scorer.windows)
                warnings = warn_of_unused(plan.info, case, scorer.windows.clip, adaptations)
                checks[case.case_id] = InputCheck(detect_distribution_shift(plan.info, case, adaptations), warnings)
    return gather_results(checks, accelerator.num_processes, process_group)


def describe_input_checks(checks: Mapping[str, InputCheck], rows: Sequence[CaseRow], scorer: Scorer) -> list[str]:
    """Return notes on the results of `compare_with_training_data`. Cases with the same problem get one joint note."""
    normalisation_notes = group_remarks({case_id: check.normalisation_warnings for case_id, check in checks.items()})
    # A shift is a plain note, not a warning, if the model predicts only masks and estimates their quality itself.
    estimates_quality = not scorer.non_mask_outputs and any("estimated_dice" in row for row in rows)
    shifts = {case_id: check.shift for case_id, check in checks.items() if check.shift}
    shift_notes = group_remarks(
        {case_id: [shift.note if estimates_quality else shift.caution] for case_id, shift in shifts.items()}
    )
    return [*normalisation_notes, *shift_notes]


def describe_scoring_problems(
    cases: Sequence[Case], rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]
) -> Iterator[str]:
    """Yield notes on normalised videos, on cases that were not scored, and on classes that occur in no case."""
    pairs = list(zip(cases, rows, strict=True))
    # The column "adapted" names the test-time normalisation that was applied to a case.
    yield from group_remarks({case.case_id: [describe_adaptation(case, row.get("adapted", ""))] for case, row in pairs})
    for case, row in pairs:
        yield from note_unreadable_clips(case, row.scored)
    yield from list_unreadable_cases(rows)
    if unlabelled_ids := _list_unlabelled_ids(rows):
        count = counted(len(unlabelled_ids), "case")
        yield f"The evaluation excludes {count} without a label or mask to score: {join_truncated(unlabelled_ids, 20)}."
    if absent_classes := list_absent_classes(rows, outputs):
        yield f"No scored case contains {join_truncated(absent_classes)}: the result says nothing about it."


def _list_unlabelled_ids(rows: Sequence[CaseRow]) -> list[str]:
    """Return the ids of the unscored cases, except those whose row gives a reason: a problem or a withheld value."""
    explained_ids = {row["case_id"] for row in rows if any(key.startswith(("problem", "withheld/")) for key in row)}
    unscored_ids = [row["case_id"] for row in rows if not row["scored_frames"]]
    return [case_id for case_id in unscored_ids if case_id not in explained_ids]
