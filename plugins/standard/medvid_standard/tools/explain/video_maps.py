"""Compute the attribution maps of a whole video: attribute each sliding window, and blend the windows in time.

A *stream* is one input of the model, such as the video or its optical flow; each gets its own maps, [T,h,w].
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.windows import Windows
from medvid.system.progress import Progress
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Case
from medvid_core.data.geometry import make_resize_affine
from medvid_core.inference.blending import WindowBlender
from medvid_standard.tools.explain.attribution import (
    AttributionMethod,
    enable_gradients,
)
from medvid_standard.tools.explain.explanation import (
    Explanation,
)
from medvid_standard.tools.explain.targets import (
    TargetScorer,
)

_MAX_MAP_VALUES = 2**25
"""For a model with a fixed frame rate, the maps of a long recording are downscaled to at most this many values."""


class _WindowSum(NamedTuple):
    """The sum of one window's maps, and what it should be: the window's score minus the baseline's (completeness)."""

    total: float
    expected: float


def explain_case(
    scorer: TargetScorer,
    method: AttributionMethod,
    case: Case,
    windows: Windows,
    predicted: Tensor,
    is_predicted_target: bool,
    progress: Progress,
) -> Explanation:
    """Attribute every window of a video, and blend them in time like predictions.

    Args:
        scorer: the model, in evaluation mode, and the target.
        method: how to attribute.
        case: the video; for a model with a rate, its analysed frames.
        windows: how it is cut and read.
        predicted: the model's prediction for it, [K].
        is_predicted_target: whether the target is the model's own prediction.
        progress: shows a bar.

    Raises:
        DataError: a frame cannot be read.
    """
    windows = replace(windows, is_video_level=True)
    starts = windows.starts(case.frames)
    blend_weights = windows.weights
    map_size = _choose_map_size(case, windows)
    blenders: dict[str, WindowBlender] = {}
    window_sums: list[_WindowSum] = []
    sample: dict[str, Any] = {}
    for start in progress.track(starts, f"windows of {case.case_id}"):
        sample = windows.read(case, start)
        with enable_gradients(scorer):
            attribution = method.attribute(to_device(collate([sample]), windows.device))
        for stream, maps in attribution.maps.items():
            if map_size != windows.clip.size:
                maps = _downscale_maps(maps, map_size, keeps_sum=attribution.attribution_sum is not None)
            blender = blenders.setdefault(stream, WindowBlender())
            blender.add_window(start, maps, blend_weights, case.frames, windows.clip.stride)
        if attribution.attribution_sum is not None and attribution.expected_sum is not None:
            window_sums.append(_WindowSum(total=attribution.attribution_sum, expected=attribution.expected_sum))
    # The last window's sample and attribution stand for all: sizes and affine are the same in each.
    height, width = sample["source_size"].tolist()
    video_maps = {
        stream: _collect_frame_maps(blender, case, windows.clip.stride) for stream, blender in blenders.items()
    }
    explanation = Explanation(
        target=scorer.target,
        prediction=scorer.target.select_prediction(predicted),
        is_predicted_target=is_predicted_target,
        maps=video_maps,
        affine=make_resize_affine(windows.clip.size, map_size) @ sample["affine"],
        source_size=(height, width),
        num_windows=len(starts),
        map_sizes=attribution.map_sizes,
        adaptation=windows.adaptation or Adaptation(),
    )
    return _add_completeness(explanation, window_sums) if window_sums else explanation


def _add_completeness(explanation: Explanation, window_sums: Sequence[_WindowSum]) -> Explanation:
    """Return the explanation with the statistics of its completeness check."""
    return replace(
        explanation,
        attribution_sum=fmean(window.total for window in window_sums),
        expected_sum=fmean(window.expected for window in window_sums),
        completeness_error=max(abs(window.total - window.expected) for window in window_sums),
        largest_expected_sum=max(abs(window.expected) for window in window_sums),
    )


def _choose_map_size(case: Case, windows: Windows) -> tuple[int, int]:
    """Return the height and width at which maps are kept: the clip's, or less; see `_MAX_MAP_VALUES`."""
    height, width = windows.clip.size
    scale = math.sqrt(_MAX_MAP_VALUES / (case.frames * height * width))
    has_fixed_frame_rate = bool(windows.clip.rate)
    if has_fixed_frame_rate and scale < 1:
        return max(1, int(scale * height)), max(1, int(scale * width))
    return windows.clip.size


def _downscale_maps(maps: Tensor, size: tuple[int, int], keeps_sum: bool) -> Tensor:
    """Reduce maps [T,H,W]. Each new pixel holds the sum of the pixels that fall into it, or else their mean."""
    if not keeps_sum:
        return F.adaptive_avg_pool2d(maps.cpu(), size)
    _, old_height, old_width = maps.shape
    new_height, new_width = size
    rows = _make_pooling_matrix(old_height, new_height).to(maps)
    columns = _make_pooling_matrix(old_width, new_width).to(maps)
    return rows.T @ maps @ columns


def _make_pooling_matrix(old_length: int, new_length: int) -> Tensor:
    """Return a one-hot matrix [old,new] that assigns each old pixel along an axis to the new pixel that covers it."""
    new_positions = torch.arange(old_length) * new_length // old_length
    return F.one_hot(new_positions)


def _collect_frame_maps(blender: WindowBlender, case: Case, stride: int) -> Tensor:
    """Return the blended maps of all frames, [T,h,w].

    With ``clip.windows``, a frame that the stride skips keeps the map before it, and frames between windows have none.
    """
    frames, maps = blender.pop_before(case.frames)
    assert maps is not None  # a case has at least one frame
    all_maps = maps.new_zeros(case.frames, *maps.shape[1:])
    for frame, frame_map in zip(frames, maps, strict=True):
        all_maps[frame : frame + stride] = frame_map
    return all_maps
