"""Time what precedes a training step: decoding a video, a frozen encoder, and loading a clip."""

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
from medvid.training.benchmark.timing import TIMED_PIXELS
from medvid.training.benchmark.timing import autocast_bfloat16
from medvid.training.benchmark.timing import time_workload
from medvid.training.benchmark.timing import time_interleaved
from medvid.training.benchmark.timing import succeeds

def time_reading(clip_plan: ClipPlan, cases: Sequence[Case], seconds: float) -> float:
    """Return the seconds that reading one window of a video takes, without its masks."""
    case_cycle = itertools.cycle(cases)

    def read_next_case() -> object:
        case = next(case_cycle)
        return clip_plan.read(case, *clip_plan.window(case), masks=False)

    return time_workload(read_next_case, seconds)

@runtime_checkable
class FeatureCache(Protocol):
    """The cache of a frozen encoder's features, which a plugin may provide as `ClipPlan.features`.

    Attributes:
        encode: the encoder, from a video [B,T,C,H,W] to its features [B,T',...].
        window: the number of frames that the encoder takes together; 1 for an image encoder.
    """

    encode: Callable[[Tensor], Tensor]
    window: int

@torch.no_grad()
def time_encoder(video: Tensor, feature_caches: Sequence[object], seconds: float) -> Iterator[tuple[str, float]]:
    """Yield the seconds per frame of the caches' frozen encoder, and replace it by a stub that repeats its output.

    A real run encodes a frame once and then reads its features from a cache. The stub keeps the encoder's time out of
    the later timings in the same way. ``video`` is one clip, [1,T,C,H,W].
    """
    caches = [cache for cache in feature_caches if isinstance(cache, FeatureCache)]
    encode = caches[0].encode
    num_frames = caches[0].window
    if num_frames <= 1:  # an image encoder takes any number of frames at once
        num_frames = math.ceil(TIMED_PIXELS["cpu" if video.is_cpu else "gpu"] / math.prod(video.shape[-2:]))
    video = video[:, :num_frames]
    features = encode(video)
    for cache in caches:
        cache.encode = _make_encoder_stub(features, num_encoded_frames=video.shape[1])
    workloads = {"encoding_s": lambda: encode(video)}
    if has_bfloat16(video.device):
        encode_in_bfloat16 = autocast_bfloat16(video.device.type)(workloads["encoding_s"])
        if succeeds(encode_in_bfloat16):
            workloads["encoding_bf16_s"] = encode_in_bfloat16
    for name, clip_s in time_interleaved(workloads, seconds, video.device).items():
        yield name, clip_s / video.shape[1]

def _make_encoder_stub(features: Tensor, num_encoded_frames: int) -> Callable[[Tensor], Tensor]:
    """Return a stand-in for an encoder, which repeats ``features`` [B,T',...] to suit the length of any video."""

    def repeat_features(video: Tensor) -> Tensor:
        output_length = video.shape[1] * features.shape[1] // num_encoded_frames
        return features[:, torch.arange(output_length) % features.shape[1]]

    return repeat_features

def time_clip_loading(feeder: BatchFeeder, seconds: float) -> tuple[Batch, float]:
    """Return a micro-batch, and the seconds that one loader takes for a clip whose frames are in the cache."""
    dataset = feeder.trainer.dataset
    batches = feeder.trainer.batches
    is_cuda = feeder.device.type == "cuda"
    loaded = start_loader(feeder.build_loader(workers=0, pin=is_cuda))
    batch = next(loaded)
    if uses_cuda_feeder(feeder.device) and dataset.clip_plan.features is None:
        return batch, time_loading(dataset, batches, seconds / 10)
    return batch, time_workload(lambda: next(loaded), seconds / 10) / batches.micro_batch_size
