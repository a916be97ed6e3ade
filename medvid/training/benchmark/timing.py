"""Time workloads on a CPU or a GPU, and keep the processes of a distributed benchmark in lockstep."""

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


ONCE = 0.0
"""The time limit with which a workload is timed a single time."""

TIMED_PIXELS = {"cpu": 100_000, "gpu": 1_000_000}
"""A frozen encoder and the forward pass are timed on about this many pixels at once. Fewer are inefficient."""

autocast_bfloat16 = partial(torch.autocast, dtype=torch.bfloat16)
"""Given a device type, returns a context manager or decorator under which a workload computes in bfloat16."""

def time_workload(workload: Callable[[], object], seconds: float, device: torch.device | None = None) -> float:
    """Return the mean duration of a single workload; see `time_interleaved`."""
    return time_interleaved({"work": workload}, seconds, device)["work"]

def time_interleaved(
    workloads: Mapping[str, Callable[[], object]],
    seconds: float,
    device: torch.device | None,
    lockstep: Lockstep | None = None,
) -> dict[str, float]:
    """Repeat workloads for about ``seconds``, at least once, and return the mean duration of each.

    They are interleaved, so that other activity on the machine slows all alike. With ``lockstep``, all processes stop
    as soon as one has measured enough.
    """
    total_seconds = dict.fromkeys(workloads, 0.0)
    _wait_for_gpu(device)
    clock = Clock()
    repeats = 0
    is_done = False
    while not is_done:
        for name, workload in workloads.items():
            started_at = read_steady_clock()
            workload()
            if len(workloads) > 1:  # a single workload runs without waiting, as in a real run
                _wait_for_gpu(device)
            total_seconds[name] += read_steady_clock() - started_at
        repeats += 1
        is_done = clock.seconds() * (1 + 0.5 / repeats) >= seconds  # half of another repeat would exceed the time
        if lockstep is not None:
            is_done = lockstep.synchronise(is_done)
    # Work that is still queued on the GPU belongs to the repeats above, so wait for it and add its time.
    started_at = read_steady_clock()
    _wait_for_gpu(device)
    pending_s = read_steady_clock() - started_at
    return {name: (total + pending_s) / repeats for name, total in total_seconds.items()}

def _wait_for_gpu(device: torch.device | None) -> None:
    if device is not None and device.type != "cpu":
        torch.get_device_module(device).synchronize()

def succeeds(workload: Callable[[], object]) -> bool:
    """Return whether a workload runs without error. A network that fails in bfloat16 stays in float32."""
    with suppress(Exception):
        workload()
        return True
    return False

class Lockstep:
    """Makes all processes of a benchmark take equally many steps, since a network may communicate in its forward pass.

    Once one process has left, all others stop at their next synchronisation. For that, every method is the same
    collective call: a maximum over the two flags ``[is done, has left]``. A process that fails and calls `leave` thus
    completes whichever call the others are waiting in, and none of them hangs.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self._accelerator = accelerator
        self._is_over = False

    def synchronise(self, is_done: bool = False) -> bool:
        """Wait for the others, and return whether any is done. Raises InterruptedError if one has left."""
        any_done, any_left = self._accelerator.reduce_max([int(is_done), 0])
        self._is_over = bool(any_left)
        if self._is_over:
            raise InterruptedError
        return bool(any_done)

    def agree(self, is_willing: bool) -> bool:
        """Wait for the others, and return whether all are willing."""
        return not self.synchronise(not is_willing)

    def leave(self) -> None:
        """Signal to the others that this process has finished or failed, unless one of them has done so first."""
        if not self._is_over:
            self._accelerator.reduce_max([0, 1])
