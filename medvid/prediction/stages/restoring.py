"""Restore size and rate: bring masks back to the video's pixels, and answers to all its frames."""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageDraw
from torch import Tensor

from medvid.media.thinning import Thinning
from medvid.prediction.abilities import LIVE
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.stages.base import Part, Recording, Stage
from medvid_core.box import Box
from medvid_core.data.cases import Point
from medvid_core.data.geometry import crop_affine, make_grid
from medvid_core.models.info import ModelInfo
from medvid_core.runtime.transfers import send
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


class SizeRestorer(Stage[Part]):
    """Undoes the adaptation of masks. They are enlarged only when `FrameBlock.masks` takes them, to save memory."""

    def push(self, frames: Part) -> Iterator[Part]:
        """Yield the masks of an upright rectangle of the video."""
        assert frames.masks is not None
        yield replace(frames, masks=restore_block(frames.masks, frames.adaptation))


def restore_block(block: FrameBlock, adaptation: Adaptation) -> FrameBlock:
    """Return the block for an upright rectangle of the video, with background wherever the network saw nothing."""
    own = next((each for each in adaptation.stretches if block.frames[0] in each.frames), adaptation)
    if not own.matrix and not own.outline:
        return replace(block, adaptation=adaptation)
    maps = block.probabilities
    detections = {
        frame: (confidence * _fill_outline(own.outline, block.affine, maps.shape[-2:]), affine)
        for frame, (confidence, affine) in block.detections.items()
    }
    rows = tuple(map(tuple, block.affine.tolist()))
    affine, grid, seen = _plan_restoring(rows, maps.shape[-2:], block.source_size, own.outline, maps.device)
    maps = F.grid_sample(maps, grid.expand(len(maps), -1, -1, -1), padding_mode="border", align_corners=False)
    background = send([float(maps.shape[1] > 1)] + [0.0] * (maps.shape[1] - 1), maps.device).view(-1, 1, 1)
    maps = torch.where(seen, maps, background).contiguous()
    return replace(block, probabilities=maps, affine=affine, adaptation=adaptation, detections=detections)


@functools.lru_cache(1)  # the blocks of a stretch share it
def _plan_restoring(
    rows: tuple[tuple[float, ...], ...],
    size: torch.Size,
    source_size: tuple[int, int],
    outline: tuple[Point, ...],
    device: torch.device,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the affine map of the rectangle around what the network saw, its grid, and which pixels were seen."""
    height, width = size
    corners = [(x - 0.5, y - 0.5, 1) for x in (0, width) for y in (0, height)] @ np.linalg.inv(rows).T
    corners = np.rint(corners[:, 1::-1] + 0.5).astype(int).clip(0, source_size)
    extent = np.ptp(corners, axis=0).clip(1)
    restored_size = np.rint(extent * np.linalg.norm(np.array(rows)[:2, 1::-1], axis=0)).clip(1).astype(int).tolist()
    affine = crop_affine(Box(*corners.min(0).tolist(), *extent.tolist()), restored_size)
    grid = make_grid(torch.tensor(rows) @ affine.inverse(), restored_size, size)
    seen = (grid.abs() <= 1).all(-1) & _fill_outline(outline, affine, restored_size)
    return affine, send(grid, device), send(seen, device)


def _fill_outline(outline: Sequence[Point], affine: Tensor, size: Sequence[int]) -> Tensor:
    inside = Image.new("L", (size[1], size[0]), int(not outline))
    if outline:
        corners = affine.new_tensor([(x, y, 1) for x, y in outline]) @ affine[:2].T
        ImageDraw.Draw(inside).polygon(corners.round().flatten().tolist(), fill=1)
    return torch.from_numpy(np.array(inside, bool))


@dataclass(frozen=True)
class RateRestorer(Stage[Recording]):
    """Turns the values of the analysed frames into answers for all frames of a recording."""

    info: ModelInfo | None
    outputs: Sequence[OutputSpec]

    def push(self, frames: Recording) -> Iterator[Recording]:
        """Yield the answers, without the seams between the passes of a stride."""
        assert frames.thinning is not None
        info = self.info
        stride = frames.windows.clip.stride if frames.windows.clip.frames > 1 else 1
        speed = max(1, stride / info.stride) if info else 1  # of the video, compared with those of training
        found = dict(frames.answers)
        for output in (each for each in self.outputs if task_of(each).belongs_to == "frame"):
            task = task_of(output)
            if task.exclusive and info and info.blends_passes:
                found[output.name] = _blend_passes(found[output.name], stride, info.spec.streaming and speed > 1)
            for name in (each for each in frames.answers if output.name in (each, each.rpartition(":")[0])):
                found[name] = frames.thinning.restore(found[name], looks_ahead=not name.endswith(LIVE))
            if task.is_instant:  # each pass that a faster video adds finds the whole event again
                found[output.name] = torch.from_numpy(task.conclude(found[output.name].numpy() / speed))
        yield replace(frames, answers=found)


def _blend_passes(probabilities: Tensor, stride: int, follows_stream: bool = False) -> Tensor:
    """Average [T,K] over one stride where its passes change class at different times, which flickers.

    A clean border is left alone, since the mean would move it towards the class that is less certain. If a video is
    faster than a streaming model's, its first pass takes the place of the mean, since a stream makes only that one.
    """
    frames = len(probabilities)
    margin = stride // 2
    padded = probabilities[torch.arange(-margin, frames + margin).clamp(0, frames - 1)]
    means = padded.unfold(0, stride, 1).mean(-1)
    steady = means if stride % 2 else (means[:-1] + means[1:]) / 2
    if follows_stream:
        steady = Thinning(np.arange(float(frames)), np.arange(0, frames, stride)).restore(probabilities[::stride])
    changes = F.pad(probabilities.argmax(1).diff() != 0, (stride, stride))
    flickers = changes.unfold(0, 2 * stride, 1).sum(1, keepdim=True) > 1
    return torch.where(flickers, steady, probabilities)
