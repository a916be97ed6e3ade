"""Build the temporary session on which a benchmark runs: a few real videos, and a network with random weights."""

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


_PREPROCESSING_TRIAL_S = 2
"""Preprocessing is timed until it has taken this long."""

def build_trial_session(resolved: ResolvedConfig, cases: Sequence[Case]) -> Session:
    """Return a single-process session on a few cases, with random weights. It prints and records nothing."""
    config = resolved.config
    accelerator = devices.create_accelerator(config.train.precision)
    index = index_data(resolved)
    info = build_model_info(resolved, index.outputs, index.cases)
    cases = [drop_unneeded_masks(case, info.outputs) for case in cases]
    clip_plan, preparation = plan_reading(resolved, info, SplitData(index, {}))
    preprocessing_speed: dict[str, float] = {}
    if preparation is not None:
        cases, preprocessing_speed = _prepare_for_trial(preparation, cases, config, accelerator.device)
    cases = [case for case in cases if _is_readable(case, clip_plan)]
    if not cases:
        raise DataError("none of the sampled videos can be read")
    setup = RunSetup(
        resolved=resolved, run=Run(Path(), main=False), accelerator=accelerator, progress=Progress(enabled=False)
    )
    data = SplitData(index, {"train": list(cases), "val": [], "test": []})
    cohort = Cohort(data, info, clip_plan, prepared=preprocessing_speed)
    learner = build_learner(setup, cohort, is_trial=True)
    learner.network.to(accelerator.device)
    session = assemble_session(setup, cohort, learner)
    enable_checkpointing(session)
    return session

def _prepare_for_trial(
    preparation: Preparation, cases: Sequence[Case], config: RunConfig, device: torch.device
) -> tuple[list[Case], dict[str, float]]:
    """Preprocess some cases; return those that succeed, and ``{"seconds_per_frame": …}`` if that could be measured.

    The first case is not timed, because its time includes loading the preprocessor.
    """
    local_accelerator = devices.create_local_accelerator(device)
    prepared_cases = list[Case]()
    seconds = 0.0
    frames = 0.0
    for case in cases:
        with suppress(DataError):
            clock = Clock()
            prepared = preparation.prepare([case], config.cache, local_accelerator, Progress(enabled=False))
            prepared_cases += prepared.select([case])
            if len(prepared_cases) > 1:
                seconds += clock.seconds()
                frames += case.frames / getattr(config.preprocess.config, "stride", 1)  # with a stride, few are kept
        if seconds > _PREPROCESSING_TRIAL_S:
            break
    speed = {"seconds_per_frame": seconds / frames} if frames else {}
    return prepared_cases, speed

def _is_readable(case: Case, clip_plan: ClipPlan) -> bool:
    with suppress(DataError):  # the run itself reports damaged cases
        return bool(clip_plan.read(case, *clip_plan.window(case)))
    return False
