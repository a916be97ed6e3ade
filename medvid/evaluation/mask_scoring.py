"""Score the predicted masks of one video, while the network is still predicting them.

The masks arrive in *blocks* of consecutive frames. To bound the memory, a block is passed to the metrics in *chunks*
with a limited number of pixels.
"""

from collections.abc import Collection, Iterable, Sequence

import torch

from medvid.evaluation.on_device import DeviceFrameScorer
from medvid.prediction.batching.masks import MAX_UPSAMPLED_VALUES
from medvid.prediction.blocks import FrameBlock
from medvid.system.background.jobs import iterate_until_cancelled, map_in_background
from medvid.system.background.readers import has_safe_readers, thread_safe
from medvid_core import limits
from medvid_core.data.cases import Case
from medvid_core.evaluation.masks import FrameScorer, MaskScores
from medvid_core.metrics.base import Metric

PIXELS_PER_CHUNK = 2**20
"""Pixels per chunk of frames for thread-safe metrics. Others get longer chunks: they may compare adjacent frames."""

_CONCURRENT_GPU_CHUNKS = 4
"""The GPU memory for upsampled masks is divided by this number if several threads may score chunks at once."""


def score_mask_blocks(
    case: Case,
    blocks: Iterable[FrameBlock],
    metrics: Sequence[Metric],
    *,
    num_classes: int,
    resolution: str,
    prompted_frames: Collection[int],
    device: torch.device,
) -> MaskScores:
    """Return the scores of all frames. If metrics and file readers are thread-safe, background threads compute them.

    Args:
        case: the video, with its annotated masks.
        blocks: the predicted class probabilities.
        metrics: the metrics of masks.
        num_classes: the number of classes, including the background.
        resolution: ``source`` resizes the prediction to the video, and ``model`` the annotation to the prediction.
        prompted_frames: frames whose masks served as prompts; they count as not annotated.
        device: the device of the network.
    """
    are_metrics_thread_safe = all(map(thread_safe, metrics))
    chunk_pixels = _choose_chunk_pixels(device, num_classes, are_metrics_thread_safe)
    scorer_class = DeviceFrameScorer if device.type == "cuda" else FrameScorer
    frame_scorer = scorer_class(case, metrics, num_classes, resolution, prompted_frames, chunk_pixels)

    def score_block(block: FrameBlock) -> MaskScores:
        chunk_scores = list(iterate_until_cancelled(frame_scorer.score(block)))
        return MaskScores.concatenate(num_classes, chunk_scores)

    if are_metrics_thread_safe and has_safe_readers(case):
        return MaskScores.concatenate(num_classes, map_in_background(score_block, blocks))
    return MaskScores.concatenate(num_classes, list(map(score_block, blocks)))


def _choose_chunk_pixels(device: torch.device, num_classes: int, are_metrics_thread_safe: bool) -> int:
    """Return the most pixels that a metric gets in one call."""
    if device.type == "cuda":
        concurrent_chunks = _CONCURRENT_GPU_CHUNKS if are_metrics_thread_safe else 1
        return MAX_UPSAMPLED_VALUES // num_classes // concurrent_chunks
    return PIXELS_PER_CHUNK if are_metrics_thread_safe else limits.FRAME_PIXELS
