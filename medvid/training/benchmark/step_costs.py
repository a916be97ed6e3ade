"""Measure the memory and the time of a training step."""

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
from medvid.training.benchmark.trial_step import LoadBatch
from medvid.training.benchmark.trial_step import TrialStep
from medvid.training.benchmark.timing import ONCE
from medvid.training.benchmark.timing import time_interleaved
from medvid.training.benchmark.timing import succeeds
from medvid.training.benchmark.timing import Lockstep

_SMALL_BATCH_DIVISOR = 4
"""A GPU's step is timed again with its batch size divided by this, which reveals the fixed overhead of a step."""

_LONG_STEP_S = 0.3
"""A micro-batch that takes longer keeps a GPU busy, so that it is not worth timing as a CUDA graph."""

def time_steps(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> Iterator[tuple[str, float]]:
    """Yield the memory of training, the seconds per clip of a step, and the one-off time for compiling."""
    session = step.session
    num_clips = len(load()["case_id"])
    step.enter_last_phase()
    gradient_bytes = sum(weight.nbytes for weight in session.network.train().parameters() if weight.requires_grad)
    lockstep.synchronise()
    with announce_compiling(Progress(enabled=session.accelerator.is_main_process)):
        clock = Clock()
        peak_bytes = step.measure_bytes(load)
        yield "weights_gb", (step.held_bytes + gradient_bytes) / 1e9
        activation_bytes = max(peak_bytes - gradient_bytes, peak_bytes / 2)  # the memory that grows with the batch
        yield "clip_gb", activation_bytes / num_clips / 1e9
        lockstep.synchronise()
        step.take(load())  # the optimiser makes its state, and cuDNN chooses its kernels
        lockstep.synchronise()
    first_steps_s = clock.seconds()
    if session.accelerator.device.type == "cpu":
        times = _time_cpu_steps(step, load, seconds, lockstep)
    else:
        times = _time_gpu_steps(step, load, seconds, lockstep)
    for name, step_s in times.items():
        divisor = 1 if name == "overhead_s" else num_clips  # the overhead is per micro-batch, the rest per clip
        yield name, step_s / (session.config.train.accumulate * divisor)
    # The first two passes above took this much longer than two ordinary steps.
    yield "compiling_s", max(0.0, first_steps_s - 2 * times["training_s"])

def _time_cpu_steps(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> dict[str, float]:
    """Return the seconds of a step, and of one in bfloat16 if that may be faster."""
    device = step.session.accelerator.device
    workloads = {"training_s": lambda: step.take(load())}
    may_be_faster = step.session.config.train.precision == "no" and has_bfloat16(device)
    if lockstep.agree(may_be_faster):
        works_in_bfloat16 = succeeds(lambda: step.take_in_bfloat16(load()))
        if lockstep.agree(works_in_bfloat16):
            workloads["training_bf16_s"] = lambda: step.take_in_bfloat16(load())
    return time_interleaved(workloads, seconds, device, lockstep)

def _time_gpu_steps(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> dict[str, float]:
    """Return the seconds of a step, and its fixed overhead.

    The model is ``step time = overhead + clips × time per clip``, solved from the times of two batch sizes.
    """
    train = step.session.config.train
    may_replay = not train.compile and _time_step(step, load, ONCE, lockstep) < _LONG_STEP_S * train.accumulate
    time_step = _time_replayed_step if may_replay else _time_step
    step_s = time_step(step, load, seconds, lockstep)

    num_clips = len(load()["case_id"])
    small_size = max(2, num_clips // _SMALL_BATCH_DIVISOR)
    if not lockstep.agree(small_size < num_clips):
        return {"training_s": step_s}
    small_batch = select_clips(load(), slice(small_size))
    step.take(small_batch)  # warm-up for the new shape
    small_step_s = time_step(step, lambda: small_batch, seconds / 3, lockstep)
    clip_s = max(0.0, step_s - small_step_s) / (num_clips - small_size)
    return {"training_s": step_s, "overhead_s": max(0.0, step_s - num_clips * clip_s)}

def _time_step(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> float:
    device = step.session.accelerator.device
    return time_interleaved({"step": lambda: step.take(load())}, seconds, device, lockstep)["step"]

def _time_replayed_step(step: TrialStep, load: LoadBatch, seconds: float, lockstep: Lockstep) -> float:
    with step.replaying(load):
        return _time_step(step, load, seconds, lockstep)
