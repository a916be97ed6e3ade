"""Time inference: the forward pass of a window and, on a GPU, validation and testing."""

import itertools
import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch

from medvid.evaluation.scorer import drop_extra_metrics
from medvid.fitting.session import Session
from medvid.prediction.batching.sizes import choose_gpu_batch_size
from medvid.training.benchmark.timing import ONCE, TIMED_PIXELS, time_workload
from medvid_core.cases import Case
from medvid_core.data.batches import collate, to_device
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import score_cases

# Scoring on a GPU is timed on about this many frames, from at most this many cases.
_SCORED_FRAMES = 64
_MAX_SCORED_CASES = 16


@torch.no_grad()
def time_forward(session: Session, clip_plan: ClipPlan, seconds: float) -> float:
    """Return the seconds that the network takes for a window, in a batch such as scoring makes."""
    case = session.training_cases[0]
    device = session.accelerator.device
    window_pixels = clip_plan.config.frames * math.prod(clip_plan.config.size)
    max_windows = math.ceil(TIMED_PIXELS["cpu" if device.type == "cpu" else "gpu"] / window_pixels)
    windows_per_case = len(session.scorer.windows.group_starts(case.frames)[0])
    scoring_batch_size = max(windows_per_case, choose_gpu_batch_size(clip_plan.config, device))
    batch_size = min(max_windows, scoring_batch_size)
    window = clip_plan.read(case, *session.scorer.clip_plan.window(case))
    batch = to_device(collate([window] * batch_size), device)
    session.network.eval()(batch)  # warm-up
    return time_workload(lambda: session.network(batch), seconds, device) / batch_size


def time_scoring(session: Session, clip_plan: ClipPlan) -> Iterator[tuple[str, float]]:
    """Yield the seconds per frame of validation and of testing, unless the cases' first frames have no masks."""
    short_cases = [_truncate_case(case) for case in session.training_cases]
    # An empty tuple means that no frame is annotated; None means that all are.
    short_cases = [case for case in short_cases if case.annotated != ()]
    if not short_cases:
        return
    num_cases = min(_MAX_SCORED_CASES, math.ceil(_SCORED_FRAMES / short_cases[0].frames))
    repeated_cases = itertools.islice(itertools.cycle(short_cases), num_cases)
    cases = [replace(case, case_id=f"{case.case_id}/{index}") for index, case in enumerate(repeated_cases)]
    test_scorer = replace(session.scorer, clip_plan=clip_plan)
    validation_scorer = drop_extra_metrics(test_scorer, session.config.metrics)
    with suppress(DataError):  # the run itself reports damaged cases
        score_cases(session.network, cases, test_scorer)  # loads the kernels and the libraries of the metrics
        for name, scorer in (("scoring_s", validation_scorer), ("testing_s", test_scorer)):
            score = partial(score_cases, session.network, cases, scorer)
            scoring_s = time_workload(score, ONCE, session.accelerator.device)
            yield name, scoring_s / sum(case.frames for case in cases)


def _truncate_case(case: Case) -> Case:
    """Return the first `_SCORED_FRAMES` frames of a case."""
    frames = min(case.frames, _SCORED_FRAMES)
    labelled = case.labelled and tuple(frame for frame in case.labelled if frame < frames)
    targets = {name: values[:frames] for name, values in case.frame_targets.items()}
    return replace(case, frames=frames, labelled=labelled, frame_targets=targets, times_s=case.times_s[:frames])
