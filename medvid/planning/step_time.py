"""Estimate the seconds of one training step: computing a batch, and loading it.

Training clips come from a cache of decoded frames, if that can be filled in time, and are otherwise decoded from the
video files in every step. `medvid.planning.declared_costs` lists the keys of ``workload.costs``. ``workload.frozen``
says that training reads only the cached features of a frozen encoder. Names that end in ``_s`` are seconds.
"""

from medvid.planning.declared_costs import KEY_FRAME_INTERVAL, estimate_frame_decoding_s
from medvid.planning.workload import Workload

_BOOKKEEPING_S = 0.002
"""The seconds in which one core logs a step."""

_RUN_SLOWDOWN = 1.05
"""A step of a run takes about this many times as long as one of a benchmark, which neither logs nor loads."""

TEACHER_WARM_UP_FRACTION = 0.25
"""In self-training, for this fraction of the steps the network sees only labelled clips. Then half are unlabelled."""

UNLABELLED_CLIP_REPEATS = 4
"""An unlabelled clip is sampled about this often. The number of clips to decode thus depends only on the steps."""

_MAX_CACHE_FILLING_FRACTION = 0.25
"""The cache of frames counts only if filling it takes less than this fraction of the time budget."""


def estimate_step_s(workload: Workload) -> float:
    """Return the seconds of a training step."""
    machine = workload.machine
    batch_size = workload.batch_size
    clip_computing_s = workload.costs["training_s"] / workload.training_speedup / machine.processes
    clip_loading_s = _estimate_clip_loading_s(workload) / workload.num_loaders
    slowdown = _RUN_SLOWDOWN if machine.timings else 1
    logging_s = _BOOKKEEPING_S * machine.slowness
    if machine.device == "cpu":  # the same cores load and compute
        return batch_size * (clip_computing_s + clip_loading_s) * slowdown + logging_s

    # The cost of a clip includes a part of the GPU's overhead. Take that out, and add it once per micro-batch.
    overhead = workload.gpu_overhead
    gpu_s = batch_size * clip_computing_s * (1 - overhead.fraction) + workload.accumulate * overhead.seconds
    batch_loading_s = batch_size * clip_loading_s
    if workload.frozen:  # cached features are read without workers, so the GPU waits for them
        return (gpu_s + batch_loading_s) * slowdown + logging_s
    # The GPU computes while workers load the next clips, so the slowest part sets the pace.
    return max(gpu_s, batch_loading_s, logging_s) * slowdown


def _estimate_clip_loading_s(workload: Workload) -> float:
    """Return the seconds in which one loader provides a clip. It must decode those that the cache of frames lacks."""
    costs = workload.costs
    if not workload.needs_pixels:
        return costs["loading_s"]
    data = workload.data
    frames_decoded_to_seek = min(KEY_FRAME_INTERVAL, data.length // 2) if data.is_compressed else 0
    seeking_s = frames_decoded_to_seek * estimate_frame_decoding_s(workload) * workload.machine.slowness
    return costs["loading_s"] + _estimate_uncached_fraction(workload) * (costs["reading_s"] + seeking_s)


def _estimate_uncached_fraction(workload: Workload) -> float:
    """Return the fraction of the training clips that are missing from the cache of frames."""
    has_frame_cache = estimate_cache_filling_s(workload) != 0
    if not has_frame_cache:
        return 1
    # The labelled videos are cached, so only the first use of each unlabelled clip needs decoding.
    unlabelled_fraction = (1 - TEACHER_WARM_UP_FRACTION) / 2 if workload.has_teacher else 0.0
    return unlabelled_fraction / UNLABELLED_CLIP_REPEATS


def estimate_cache_filling_s(workload: Workload) -> float:
    """Return the seconds to decode all training videos once, into the cache of frames.

    It is 0 if training needs no frames, or if filling would take too long. Decoding then counts in each step instead.
    """
    data = workload.data
    frames_per_window = workload.frames * (workload.stride if data.is_compressed else 1)
    windows_per_video = min(data.mean_length / frames_per_window, 2 * data.labelled_frames)
    num_windows = workload.training_videos * windows_per_video
    filling_s = num_windows * workload.costs["reading_s"] / workload.num_loaders
    fills_cache = workload.needs_pixels and filling_s < _MAX_CACHE_FILLING_FRACTION * workload.budget_s
    return filling_s if fills_cache else 0.0
