"""Compare predicted masks with the annotation, a few frames at a time, so that memory does not grow with a window."""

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
from medvid_core.data.geometry import crop_box, to_source
from medvid_core.data.readers import read_case_masks
from medvid_core.inference.mask_block import MaskBlock
from medvid_core.metrics.base import Metric, ScoredFrames, values_of_frames
from medvid_core.runtime.transfers import send

_PIXELS_AT_ONCE = 2**24
"""Pixels of the masks that are read together to find where they lie."""


@dataclass(frozen=True)
class Tally:
    """What some frames add to the row of their case.

    Attributes:
        frames: how many of them are scored.
        pixels: see `CaseRow`.
        holding: see `CaseRow`.
        columns: the values of the metrics for each frame, by name.
    """

    frames: int
    pixels: Integers
    holding: Integers
    columns: Mapping[str, Floats]

    @staticmethod
    def of(classes: int, parts: Sequence[Tally]) -> Tally:
        """Return the tally of all parts, whose frames follow one another."""
        names = dict.fromkeys(name for part in parts for name in part.columns)
        return Tally(
            sum(part.frames for part in parts),
            sum((part.pixels for part in parts), np.zeros((classes, classes), np.int64)),
            sum((part.holding for part in parts), np.zeros(classes, np.int64)),
            {name: np.concatenate([part.columns[name] for part in parts if name in part.columns]) for name in names},
        )


class FrameScorer:
    """Scores the blocks of one case.

    Args:
        case: the video.
        metrics: what is computed.
        classes: number of values in its masks.
        at: ``source`` brings the prediction to source pixels, ``model`` the annotation to model pixels.
        pointed_at: frames whose masks served as prompts; they count as not annotated.
        together: the pixels of the frames that a metric gets together; a larger frame comes alone.
    """

    frames_class: type[ScoredFrames] = ScoredFrames

    def __init__(
        self, case: Case, metrics: Sequence[Metric], classes: int, at: str, pointed_at: Collection[int], together: int
    ) -> None:
        self.case, self.classes, self.at, self.pointed_at = case, classes, at, pointed_at
        self.of_annotated = [metric for metric in metrics if not metric.every_frame]
        self.of_all = [metric for metric in metrics if metric.every_frame]
        self._scale = functools.cache(functools.partial(_annotated_spacing, case))
        self._together = together

    def score(self, block: MaskBlock) -> Iterator[Tally]:
        """Yield the tallies of the parts of a block. Frames that no metric asks for are not enlarged.

        Raises:
            DataError: a mask cannot be read.
        """
        wanted = [place for place, frame in enumerate(block.frames) if self.of_all or self.case.is_labelled(frame)]
        scored_size = block.source_size if self.at == "source" else block.probabilities.shape[-2:]
        for places in _groups(wanted, block.source_size, limits.FRAME_PIXELS):
            masks, _ = read_case_masks(self.case, [block.frames[place] for place in places], block.source_size)
            for few in _groups(range(len(places)), scored_size, self._together):
                chosen = [places[number] for number in few]
                frames = [block.frames[place] for place in chosen]
                part = replace(block, frames=frames, probabilities=_select(block.probabilities, chosen))
                yield self._score_part(part, masks[few[0] : few[-1] + 1])

    def _score_part(self, block: MaskBlock, annotation: Array) -> Tally:
        values, masks = bring_to_one_size(block, annotation, self.at)
        if unknown := list(self.case.unknown_classes):  # the masks show them as background
            values = values.index_fill(1, send(unknown, values.device), 0)
            values[:, 0] += 1 - values.sum(1)
        drawn = zip(block.frames, masks.numpy(), strict=True)
        labelled = torch.tensor(
            [frame not in self.pointed_at and int(mask.min()) != UNLABELLED for frame, mask in drawn]
        )
        whole = seen(block) if self.at == "model" else Box(0, 0, *block.source_size)
        mm = self._scale(block.source_size)
        spacing = mm and (mm[0] * whole.height / masks.shape[1], mm[1] * whole.width / masks.shape[2])
        every = annotated = self.frames_class(values, masks, labelled, spacing, block.frames, self.case, whole)
        if not labelled.all():
            indices = [frame for frame, kept in zip(block.frames, labelled.tolist(), strict=True) if kept]
            kept = _select(values, labelled.nonzero()[:, 0].tolist()), masks[labelled], labelled[labelled]
            annotated = self.frames_class(*kept, spacing, indices, self.case, whole)
        back = block.affine.inverse().numpy() if self.at == "model" else np.eye(3)
        annotated.detections = {frame: (own, affine @ back) for frame, (own, affine) in block.detections.items()}
        pairs = annotated.pairs if annotated.indices else np.zeros((0, self.classes, self.classes), np.int64)
        columns: dict[str, Tensor] = {}
        for metric in self.of_annotated if annotated.indices else ():
            columns |= values_of_frames(metric, annotated)
        for metric in self.of_all:
            columns |= values_of_frames(metric, every)
        arrays = {name: column.double().numpy() for name, column in columns.items()}
        return Tally(len(pairs), pairs.sum(0), np.count_nonzero(pairs.sum(2), axis=0), arrays)


def _select(maps: Tensor, indices: Sequence[int]) -> Tensor:
    return maps[send(indices, maps.device, torch.long)]


def _groups(frames: Sequence[int], size: Sequence[int], pixels: int) -> Iterator[Sequence[int]]:
    """Yield frames of a size in groups of at most so many pixels, or one by one."""
    count = max(1, pixels // (size[0] * size[1]))
    return (frames[first : first + count] for first in range(0, len(frames), count))


def bring_to_one_size(block: MaskBlock, annotation: Array, at: str) -> tuple[Tensor, Tensor]:
    """Return probabilities [n,K,H,W] and uint8 masks [n,H,W] of one size; ``at``: as for `FrameScorer`."""
    values, masks = block.probabilities, torch.from_numpy(annotation)
    if at == "source":
        return to_source(values, block.affine, block.source_size), masks
    return values, F.interpolate(seen(block).cut(masks)[:, None], size=values.shape[-2:], mode="nearest-exact")[:, 0]


def seen(block: MaskBlock) -> Box:
    """Return the part of the source that the model saw."""
    size = block.probabilities.shape[-2:]
    return crop_box(block.affine, size, block.source_size) or Box(0, 0, *block.source_size)


def _annotated_spacing(case: Case, size: tuple[int, int]) -> tuple[float, float] | None:
    """Return mm per source pixel where the masks of a case lie, the same for all its frames; None where unknown."""
    if not case.regions:
        return case.spacing
    drawn, frames = np.zeros(size, bool), [frame for frame in range(case.frames) if case.is_labelled(frame)]
    for some in _groups(frames, size, _PIXELS_AT_ONCE):
        masks, _ = read_case_masks(case, some, size)
        drawn |= ((masks > 0) & (masks != UNLABELLED)).any(0)
    return case.spacing_at(np.argwhere(drawn))
