"""Collect the masks of a whole video in memory, for `Predictor.predict`.

The pipeline yields masks in blocks of a few frames (`FrameBlock`), at the network's resolution. They are resampled to
the video's own size while the next block is predicted. Shapes use T frames, K classes, and that size H, W.
"""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import torch

from medvid.media.held import cache_frames
from medvid.prediction.blocks import FrameBlock, TrackedBlocks
from medvid.prediction.outcome import Prediction
from medvid.prediction.plotting.stills import draw_stills, read_stills
from medvid.prediction.prompts import Prompts
from medvid.prediction.windows import Windows
from medvid.system.background.jobs import Worker, iterate_until_cancelled, map_in_background
from medvid.system.background.readers import has_safe_readers
from medvid_core.data.cases import Array, Case
from medvid_core.data.geometry import resample_to_source
from medvid_core.metrics.base import Integers
from medvid_core.specs import OutputSpec

if TYPE_CHECKING:
    from medvid.prediction.predictor import Predictor


class CollectedMasks(NamedTuple):
    """All masks of a video, whether in memory or on disk.

    Attributes:
        blocks: the exhausted iterator, which still holds the normalisation, estimated quality and lesion tracks.
        pixel_counts: the number of pixels of each frame and class, [T,K].
        read: returns the label map [H,W] of a frame.
    """

    blocks: TrackedBlocks
    pixel_counts: Integers
    read: Callable[[int], Array]


def predict_with_masks(
    predictor: Predictor,
    output: OutputSpec,
    case: Case,
    windows: Windows,
    prompts: Prompts | None,
    *,
    keeps_probabilities: bool,
) -> Prediction:
    """Return the complete prediction for a video, with all masks of ``output`` and a few preview frames (stills)."""
    num_classes = len(output.classes)
    blocks = TrackedBlocks(predictor.masks(case, windows, prompts))
    with cache_frames(), Worker("medvid-stills") as worker:
        get_stills = _start_reading_stills(case, predictor.device, worker)
        masks, pixel_counts, probability_maps = _gather_masks(
            iter(blocks), case.frames, num_classes, keeps_probabilities
        )
        prediction = predictor.conclude(case, windows, CollectedMasks(blocks, pixel_counts, read=masks.__getitem__))
        stills = draw_stills(get_stills(), masks, num_classes)
        return replace(prediction, masks=masks, mask_probabilities=probability_maps, stills=stills)


def _start_reading_stills(case: Case, device: torch.device, worker: Worker) -> Callable[[], dict[int, Array]]:
    """Return a function that returns the preview frames. With a GPU, the worker begins to read them now.

    Finding the burnt-in text in them takes as long as predicting many frames.
    """
    read: Callable[[], dict[int, Array]] = partial(read_stills, case)
    if device.type == "cuda" and has_safe_readers(case):
        return worker.submit(read).result
    return read


def _gather_masks(
    blocks: Iterator[FrameBlock], num_frames: int, num_classes: int, keeps_probabilities: bool
) -> tuple[Array, Integers, Array | None]:
    """Return the label maps [T,H,W], the pixel counts [T,K] and, if requested, the probabilities [T,K,H,W]."""
    # The first block gives the frame size. The arrays are allocated once, and each block fills its frames in them.
    first_block = next(blocks)
    masks = np.empty((num_frames, *first_block.source_size), np.uint8)
    probability_maps = None
    if keeps_probabilities:
        num_channels = first_block.probabilities.shape[1]
        probability_maps = np.empty((num_frames, num_channels, *first_block.source_size), np.float32)
    num_columns = max(2, num_classes)  # a single foreground class also needs a column for the background
    pixel_counts = np.empty((num_frames, num_columns), np.int64)

    def fill(block: FrameBlock) -> None:
        for index, (frame, mask, counts) in enumerate(iterate_until_cancelled(block.count_masks())):
            masks[frame] = mask
            pixel_counts[frame] = counts
            if probability_maps is not None:
                maps = resample_to_source(block.probabilities[index, None], block.affine, block.source_size)
                torch.from_numpy(probability_maps[frame]).copy_(maps[0])

    map_in_background(fill, itertools.chain([first_block], blocks))
    return masks, pixel_counts, probability_maps
