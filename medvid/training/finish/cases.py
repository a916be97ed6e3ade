"""Choose the cases on which a finished run is scored."""

import itertools
import math
from collections.abc import Iterable, Sequence

from medvid.fitting.session import Session
from medvid.settings.run import AUTO_PRESET
from medvid.training.epoch import have_targets
from medvid_core.cases import Case
from medvid_core.errors import shell_quote

# Limits on the sample of training cases that a planned run scores if it has neither test nor validation cases.
_MIN_TRAINING_CASES = 3
_MAX_TRAINING_CASES = 8
_MAX_TRAINING_FRAMES = 200


def choose_scored_cases(session: Session) -> list[Case]:
    """Return the cases on which the run's result is computed."""
    run = session.run
    split = session.reported_split
    cases = session.list_cases_to_score(split)
    if scores_training_sample(session):
        cases = _sample_training_cases(session, cases)
    if num_omitted := count_omitted(session, split):
        num_cases = len(session.data.splits[split])
        num_scored = num_cases - num_omitted
        sampling_detail = ", with some of each rare class" if session.scorer.non_mask_outputs else ""
        command = f"medvid-run evaluate {shell_quote(run.directory)} --split {split}"
        session.note(
            f"Only {num_scored} of {num_cases} {split} cases are scored{sampling_detail}. To score all, run: {command}"
        )
    return cases


def scores_training_sample(session: Session) -> bool:
    """Return whether only a sample of the training cases is scored, as in a planned run that has no other cases."""
    return session.reported_split == "train" and session.config.preset == AUTO_PRESET


def count_omitted(session: Session, split: str) -> int:
    """Return how many cases of a split the run does not use, to save time."""
    return len(session.data.splits[split]) - len(session.data.list_used(split))


def _sample_training_cases(session: Session, cases: list[Case]) -> list[Case]:
    """Return a few evenly spaced cases. Training scores mean little, so a planned run spends little time on them."""
    annotated = itertools.compress(cases, have_targets(cases, session.info.outputs))
    cases = drop_damaged(session, annotated) or cases
    mean_frames = sum(case.frames for case in cases) / len(cases)
    num_within_frame_limit = max(_MIN_TRAINING_CASES, math.ceil(_MAX_TRAINING_FRAMES / mean_frames))
    num_sampled = min(len(cases), _MAX_TRAINING_CASES, num_within_frame_limit)
    if num_sampled < len(cases):
        command = f"medvid-run evaluate {shell_quote(session.run.directory)} --split train"
        session.note(
            f"Only {num_sampled} of {len(cases)} training cases are scored. To score all, and baselines, run: {command}"
        )
    return select_evenly(cases, num_sampled)


def drop_damaged(session: Session, cases: Iterable[Case]) -> list[Case]:
    """Return the cases without those that training has found unreadable."""
    return [case for case in cases if case.case_id not in session.state.damaged]


def select_evenly(cases: Sequence[Case], count: int) -> list[Case]:
    """Return ``count`` evenly spaced cases."""
    return [cases[index * len(cases) // count] for index in range(count)]
