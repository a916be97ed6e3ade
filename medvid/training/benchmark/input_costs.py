"""Time what precedes a training step: decoding a video, a frozen encoder, and loading a clip."""

import itertools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from medvid.system.bfloat16 import has_bfloat16
from medvid.training.benchmark.timing import TIMED_PIXELS, autocast_bfloat16, succeeds, time_interleaved, time_workload
from medvid.training.feeding.cuda import time_loading, uses_cuda_feeder
from medvid_core.cases import Batch, Case
from medvid_core.data.loader import ClipPlan
from medvid_core.data.training_clips import start_loader
from medvid_core.training.feeder import BatchFeeder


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
