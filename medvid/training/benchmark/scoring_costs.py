"""Time inference: the forward pass of a window and, on a GPU, validation and testing."""

import gc
import inspect
import itertools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from medvid.cohort.index import index_data
from medvid.cohort.preparation import Preparation
from medvid.cohort.split_data import SplitData
from medvid.evaluation.scorer import drop_extra_metrics
from medvid.fitting.session import Session
from medvid.own.loss_sum import copy_loss
from medvid.own.probing import copy_for_trial, preserve_random_state
from medvid.prediction.batching.sizes import choose_gpu_batch_size
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import RunConfig
from medvid.system import devices
from medvid.system.bfloat16 import has_bfloat16
from medvid.system.clocks import Clock, read_steady_clock
from medvid.system.devices import create_accelerator
from medvid.system.gpu_errors import is_out_of_memory
from medvid.system.memory import measure_peak_bytes
from medvid.system.private import open_private_folder
from medvid.system.progress import Progress, announce_compiling
from medvid.system.signals import StopRequest
from medvid.training.cohort import Cohort
from medvid.training.epoch import plan_batches
from medvid.training.feeding.cuda import build_feeder, prepare_feeder, time_loading, uses_cuda_feeder
from medvid.training.inputs import build_model_info, plan_reading
from medvid.training.replay import EAGER, STEPS_UNTIL_REPLAY, open_step_replay
from medvid.training.run_setup import RunSetup
from medvid.training.scaling.strategies import enable_checkpointing
from medvid.training.setup import assemble_session, build_learner
from medvid.training.trainer import build_single_process_trainer, cache_frames, choose_method
from medvid_core.cases import Batch, Case
from medvid_core.data.batches import collate, expand_batch, select_clips, to_device
from medvid_core.data.loader import ClipPlan
from medvid_core.data.training_clips import TrainingClips, start_loader
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import score_cases
from medvid_core.optional_methods import find_optional_methods
from medvid_core.runs.record import Run
from medvid_core.runtime.processes import Accelerator
from medvid_core.tasks import drop_unneeded_masks
from medvid_core.training.feeder import BatchFeeder
from medvid_core.training.method import TrainingMethod
from medvid_core.training.step import compute_gradients, train_step
from medvid_core.training.trainer import TrainingState
from medvid_core.training.values import StepValues
from medvid.training.benchmark.timing import ONCE
from medvid.training.benchmark.timing import TIMED_PIXELS
from medvid.training.benchmark.timing import time_workload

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
