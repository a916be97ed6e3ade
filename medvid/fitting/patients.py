"""Shared helpers of post-hoc fitting: collect predictions, hold out patients, and test the gain of a component."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from torch import nn

from medvid.fitting.session import Session, score_and_summarise
from medvid.prediction.windows import Windows
from medvid_core.arrays import Array
from medvid_core.cases import Case
from medvid_core.errors import DataError
from medvid_core.metrics import ScoredCase
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec
from medvid_core.tasks import has_target

HeldOutPredictions = Mapping[str, Sequence[ScoredCase]]
"""By output, the predictions for videos whose patients were held out from fitting. Later steps are fitted to these."""


class HeldOutGain(NamedTuple):
    """The mean gain of a component over the simpler alternative on held-out patients, with its standard error."""

    mean: float
    standard_error: float

    @classmethod
    def measure(cls, gains: Array) -> HeldOutGain:
        """Summarise the gain of each patient."""
        return cls(gains.mean(), gains.std(ddof=1) / np.sqrt(len(gains)) if len(gains) > 1 else np.inf)

    def is_sufficient(self, standard_errors: float = 0.0, allowed_loss: float = 0.0) -> bool:
        """Return whether to keep the component. It wins a tie, unless ``standard_errors`` requires a margin."""
        margin = standard_errors * self.standard_error + 1e-9 if standard_errors else 0.0
        return bool(self.mean + allowed_loss >= margin)


def list_patient_ids(videos: Sequence[Case]) -> list[str]:
    """Return the patient of each video. If all are of one patient, each counts as a patient of its own."""
    patients = [video.group_id for video in videos]
    return patients if len(set(patients)) > 1 else [video.case_id for video in videos]


def split_patients_into_folds(
    patients: Iterable[str], num_folds: int, random: np.random.Generator | None = None
) -> list[set[str]]:
    """Return the held-out patients of each fold. There are fewer than ``num_folds`` folds if patients are too few."""
    order = sorted(set(patients))
    if random is not None:
        order = random.permutation(order).tolist()
    return [set(order[fold::num_folds]) for fold in range(min(num_folds, len(order)))]


def predict_validation(session: Session, model: nn.Module, title: str) -> list[ScoredCase]:
    """Return a model's predictions for the readable validation cases."""
    cases = [case for case in session.list_cases_to_score("val") if case.case_id not in session.run.damaged]
    try:
        rows = score_and_summarise(session, model, cases, title)[0] if cases else []
    except DataError as error:
        session.note(f"No validation case can be used for the {title}: {error}")
        return []
    return [row.scored for row in rows if row.scored]


def choose_windows(session: Session, split: str) -> Windows:
    """Return the window reader for a split. The training split uses the windows and feature precision of training."""
    windows = session.scorer.windows
    if split != "train":
        return windows
    config = replace(windows.clip, windows=session.clips.config.windows)
    clips = replace(windows.clips, config=config, feature_precision=session.clips.feature_precision)
    return replace(windows, clips=clips)


def collect_from_cases[Result](
    session: Session, videos: Sequence[Case], outputs: Sequence[OutputSpec], read: Callable[[Case], Result], title: str
) -> Iterator[tuple[Case, Result]]:
    """Yield each labelled video with the result of ``read``. The processes share the work, and each gets all results.

    A video that cannot be read is skipped, with a note.
    """
    accelerator = session.accelerator
    study = session.config.study
    unusable_ids = session.data.omitted.union(session.data.missing_clip_counts, session.state.damaged)
    cases = [
        case
        for case in videos
        if case.case_id not in unusable_ids and study.includes_view(case.view) and has_target(case, *outputs)
    ]
    results: dict[str, Result | str] = {}
    group = create_waiting_group(accelerator.num_processes)
    for case in session.progress.track(cases[accelerator.process_index :: accelerator.num_processes], title):
        try:
            results[case.case_id] = read(case)
        except DataError as error:
            results[case.case_id] = str(error)
    results = gather_results(results, accelerator.num_processes, group)
    for case in cases:
        if isinstance(result := results[case.case_id], str):
            session.note(f"The case {case.case_id} is excluded: {result}")
            session.run.add_damaged({case.case_id: result})
        else:
            yield case, result
