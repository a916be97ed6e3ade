"""Compare predicted masks with the annotation, a few frames at a time, so that memory does not grow with a window.

Inference yields a video's class probabilities in blocks of frames (`MaskBlock`). For each block, `FrameScorer`

1. reads the annotated masks of these frames;
2. brings prediction and annotation to one size (`match_resolution`);
3. passes both to each metric's ``per_frame``, and counts the pixels of a confusion matrix.

The result is a `MaskScores` for each chunk of frames. `medvid_core.evaluation.scoring` joins them, and reduces them to
the row of the case.

A *case* is one video, and *source* pixels are those of its file, before any crop or resize. In shapes, n is the frames,
and K the classes including the background.
"""

import functools
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core import limits
from medvid_core.arrays import Array, Floats, Integers
from medvid_core.box import Box
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.geometry import recover_crop_box, resample_to_source
from medvid_core.data.readers import read_case_masks
from medvid_core.inference.mask_block import MaskBlock
from medvid_core.metrics.base import Metric, compute_frame_values
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.runtime.transfers import send

_MAX_CHUNK_PIXELS = 2**24
"""The number of mask pixels that are read at once to find the annotated region."""


@dataclass(frozen=True)
class MaskScores:
    """The scores of some frames, from which the row of their case is computed.

    Attributes:
        frames: the number of frames that were scored.
        pixels: the confusion matrix of their pixels, [K,K], with the true class in the rows.
        frames_per_class: the number of annotated frames that contain each class, [K].
        columns: the values of the metrics for each frame, by name.
    """

    frames: int
    pixels: Integers
    frames_per_class: Integers
    columns: Mapping[str, Floats]

    @staticmethod
    def concatenate(num_classes: int, chunks: Sequence[MaskScores]) -> MaskScores:
        """Combine the scores of consecutive chunks of frames."""
        names = dict.fromkeys(name for chunk in chunks for name in chunk.columns)
        columns = {
            name: np.concatenate([chunk.columns[name] for chunk in chunks if name in chunk.columns]) for name in names
        }
        return MaskScores(
            frames=sum(chunk.frames for chunk in chunks),
            pixels=sum((chunk.pixels for chunk in chunks), np.zeros((num_classes, num_classes), np.int64)),
            frames_per_class=sum((chunk.frames_per_class for chunk in chunks), np.zeros(num_classes, np.int64)),
            columns=columns,
        )


class FrameScorer:
    """Scores the predicted masks of one case, block by block.

    Args:
        case: the video.
        metrics: the metrics to compute.
        num_classes: the number of classes in its masks, including the background.
        resolution: ``source`` resizes the prediction to the video, and ``model`` the annotation to the prediction.
        prompted_frames: frames whose masks served as prompts; they count as not annotated.
        max_chunk_pixels: the most pixels that a metric gets in one call; a larger frame is passed alone.
    """

    frames_class: type[ScoredFrames] = ScoredFrames  # what the metrics get; a subclass may compute on the GPU instead

    def __init__(
        self,
        case: Case,
        metrics: Sequence[Metric],
        num_classes: int,
        resolution: str,
        prompted_frames: Collection[int],
        max_chunk_pixels: int,
    ) -> None:
        self.case = case
        self.num_classes = num_classes
        self.resolution = resolution
        self.prompted_frames = prompted_frames
        self.annotated_frame_metrics = [metric for metric in metrics if not metric.every_frame]
        self.every_frame_metrics = [metric for metric in metrics if metric.every_frame]
        # Called with the size of the video. It is cached, because it may read all masks of the case.
        self._get_spacing = functools.cache(functools.partial(_find_annotated_spacing, case))
        self._max_chunk_pixels = max_chunk_pixels

    def score(self, block: MaskBlock) -> Iterator[MaskScores]:
        """Yield the scores of a block, chunk by chunk. Frames that no metric needs are not resized.

        Raises:
            DataError: a mask cannot be read.
        """
        scored_size = block.source_size if self.resolution == "source" else block.probabilities.shape[-2:]
        position_in_block = {frame: position for position, frame in enumerate(block.frames)}
        # Masks are read in large groups, and each group is scored in smaller chunks.
        for group in _split_by_pixels(self._list_needed_frames(block), block.source_size, limits.FRAME_PIXELS):
            masks, _ = read_case_masks(self.case, group, block.source_size)
            frame_chunks = _split_by_pixels(group, scored_size, self._max_chunk_pixels)
            mask_chunks = _split_by_pixels(masks, scored_size, self._max_chunk_pixels)
            for frames, annotation in zip(frame_chunks, mask_chunks, strict=True):
                probabilities = _select_frames(block.probabilities, [position_in_block[frame] for frame in frames])
                yield self._score_chunk(replace(block, frames=frames, probabilities=probabilities), annotation)

    def _list_needed_frames(self, block: MaskBlock) -> list[int]:
        """Return the annotated frames of a block, or all of them if a metric needs every frame."""
        if self.every_frame_metrics:
            return list(block.frames)
        return [frame for frame in block.frames if self.case.is_labelled(frame)]

    def _score_chunk(self, block: MaskBlock, annotation: Array) -> MaskScores:
        """Score a few frames, given their annotated masks at the size of the video, uint8 [n,H,W]."""
        probabilities, masks = match_resolution(block, annotation, self.resolution)
        probabilities = _merge_into_background(probabilities, list(self.case.unknown_classes))
        all_frames = self._make_scored_frames(block, probabilities, masks)
        annotated_frames = self._keep_annotated(all_frames, probabilities, masks)
        annotated_frames.detections = self._locate_detections(block)

        confusion_by_frame = np.zeros((0, self.num_classes, self.num_classes), np.int64)
        columns: dict[str, Tensor] = {}
        if annotated_frames.indices:
            confusion_by_frame = annotated_frames.pairs
            for metric in self.annotated_frame_metrics:
                columns |= compute_frame_values(metric, annotated_frames)
        for metric in self.every_frame_metrics:
            columns |= compute_frame_values(metric, all_frames)

        true_class_areas = confusion_by_frame.sum(2)  # in pixels, [n,K]
        return MaskScores(
            frames=len(confusion_by_frame),
            pixels=confusion_by_frame.sum(0),
            frames_per_class=np.count_nonzero(true_class_areas, axis=0),
            columns={name: column.double().numpy() for name, column in columns.items()},
        )

    def _make_scored_frames(self, block: MaskBlock, probabilities: Tensor, masks: Tensor) -> ScoredFrames:
        """Return the input of the metrics for all frames of a chunk."""
        is_annotated = [
            frame not in self.prompted_frames and int(mask.min()) != UNLABELLED
            for frame, mask in zip(block.frames, masks.numpy(), strict=True)
        ]
        box = get_visible_box(block) if self.resolution == "model" else Box(0, 0, *block.source_size)
        spacing = self._get_spacing(block.source_size)
        if spacing:  # convert it from source pixels to the pixels that are scored
            row_mm, column_mm = spacing
            height, width = masks.shape[1:]
            spacing = (row_mm * box.height / height, column_mm * box.width / width)
        labelled = torch.tensor(is_annotated)
        return self.frames_class(probabilities, masks, labelled, spacing, block.frames, self.case, box)

    def _keep_annotated(self, frames: ScoredFrames, probabilities: Tensor, masks: Tensor) -> ScoredFrames:
        """Return only the annotated frames. If all are, it is the same object, so that metrics share its caches.

        The tensors are those that ``frames`` was made from; reading them from it could copy them off the GPU.
        """
        if frames.labelled.all():
            return frames
        positions = frames.labelled.nonzero()[:, 0].tolist()
        probabilities = _select_frames(probabilities, positions)
        masks = masks[frames.labelled]
        labelled = torch.ones(len(positions), dtype=torch.bool)
        indices = [frames.indices[position] for position in positions]
        return self.frames_class(probabilities, masks, labelled, frames.spacing, indices, self.case, frames.window)

    def _locate_detections(self, block: MaskBlock) -> dict[int, tuple[Tensor, Array]]:
        """Return the block's confidence maps, with affines from the scored pixels instead of the video's pixels."""
        scored_to_source = block.affine.inverse().numpy() if self.resolution == "model" else np.eye(3)
        return {
            frame: (confidence, affine @ scored_to_source) for frame, (confidence, affine) in block.detections.items()
        }


def _merge_into_background(probabilities: Tensor, unannotated_classes: list[int]) -> Tensor:
    """Move the probability [n,K,H,W] of the classes that a case does not annotate to the background.

    Such classes appear as background in the case's masks, so predicting them must not count as an error.
    """
    if not unannotated_classes:
        return probabilities
    merged = probabilities.index_fill(1, send(unannotated_classes, probabilities.device), 0)
    merged[:, 0] += 1 - merged.sum(1)
    return merged


def _select_frames(maps: Tensor, positions: Sequence[int]) -> Tensor:
    """Return ``maps[positions]``, without waiting for a GPU."""
    return maps[send(positions, maps.device, torch.long)]


def _split_by_pixels[Frames: (list[int], Array)](
    frames: Frames, size: Sequence[int], max_pixels: int
) -> Iterator[Frames]:
    """Split frames of a given size into chunks of at most ``max_pixels``, but of at least one frame."""
    height, width = size
    chunk_size = max(1, max_pixels // (height * width))
    return (frames[first : first + chunk_size] for first in range(0, len(frames), chunk_size))


def match_resolution(block: MaskBlock, annotation: Array, resolution: str) -> tuple[Tensor, Tensor]:
    """Return probabilities [n,K,H,W] and uint8 masks [n,H,W] of one size; for ``resolution``, see `FrameScorer`."""
    masks = torch.from_numpy(annotation)
    if resolution == "source":
        return resample_to_source(block.probabilities, block.affine, block.source_size), masks
    cropped = get_visible_box(block).cut(masks)
    resized = F.interpolate(cropped[:, None], size=block.probabilities.shape[-2:], mode="nearest-exact")
    return block.probabilities, resized[:, 0]


def get_visible_box(block: MaskBlock) -> Box:
    """Return the rectangle of the source frames that the model saw."""
    size = block.probabilities.shape[-2:]
    return recover_crop_box(block.affine, size, block.source_size) or Box(0, 0, *block.source_size)


def _find_annotated_spacing(case: Case, size: tuple[int, int]) -> tuple[float, float] | None:
    """Return mm per source pixel where the masks of a case lie, the same for all its frames; None where unknown.

    An ultrasound frame may have several regions with different scales (`Case.regions`). The annotated pixels of all
    frames together then decide which scale applies.
    """
    if not case.regions:
        return case.spacing
    is_foreground = np.zeros(size, bool)
    frames = [frame for frame in range(case.frames) if case.is_labelled(frame)]
    for chunk in _split_by_pixels(frames, size, _MAX_CHUNK_PIXELS):
        masks, _ = read_case_masks(case, chunk, size)
        is_foreground |= ((masks > 0) & (masks != UNLABELLED)).any(0)
    return case.spacing_at(np.argwhere(is_foreground))
