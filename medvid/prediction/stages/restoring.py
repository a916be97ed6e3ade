"""Pipeline steps that map results back: masks to the video's geometry, and predictions to all of its frames.

- Test-time normalisation may have cropped, flipped or rotated the frames. `SizeRestorer` resamples the masks to an
  upright rectangle of the original video, at about the network's resolution.
- Subsampling may have dropped frames. `RateRestorer` fills in their values. With a stride s, neighbouring frames come
  from s separate *passes* of the network (pass p has the frames p, p + s, …), so it also smooths their disagreements.
"""

import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageDraw
from torch import Tensor

from medvid.media.subsampling import FrameSubsampling
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.capabilities import LIVE_SUFFIX
from medvid.prediction.stages.base import PipelineItem, PipelineStep, RecordedVideo
from medvid_core.arrays import Array
from medvid_core.box import Box
from medvid_core.data.cases import Point
from medvid_core.data.geometry import make_crop_affine, make_grid
from medvid_core.models.info import ModelInfo
from medvid_core.runtime.transfers import send
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


class SizeRestorer(PipelineStep[PipelineItem]):
    """Undoes the normalisation's warp of masks. To save memory, they are upsampled only by `FrameBlock.masks`."""

    def push(self, frames: PipelineItem) -> Iterator[PipelineItem]:
        """Yield the masks of an axis-aligned rectangle of the video."""
        assert frames.masks is not None
        yield replace(frames, masks=restore_block(frames.masks, frames.adaptation))


def restore_block(block: FrameBlock, adaptation: Adaptation) -> FrameBlock:
    """Resample a block to an axis-aligned rectangle of the video. Pixels outside the network's input are background."""
    segment = adaptation.find_segment(block.frames[0])
    if not segment.matrix and not segment.outline:
        return replace(block, adaptation=adaptation)
    maps = block.probabilities
    detections = {
        frame: (confidence * _fill_outline(segment.outline, block.affine, maps.shape[-2:]), affine)
        for frame, (confidence, affine) in block.detections.items()
    }
    # `_plan_restoring` is cached by its arguments, so the matrix is passed as a tuple of its values.
    affine_rows = tuple(map(tuple, block.affine.tolist()))
    affine, grid, is_covered = _plan_restoring(
        affine_rows, maps.shape[-2:], block.source_size, segment.outline, maps.device
    )
    maps = F.grid_sample(maps, grid.expand(len(maps), -1, -1, -1), padding_mode="border", align_corners=False)
    maps = torch.where(is_covered, maps, _make_background(maps.shape[1], maps.device)).contiguous()
    return replace(block, probabilities=maps, affine=affine, adaptation=adaptation, detections=detections)


def _make_background(num_channels: int, device: torch.device) -> Tensor:
    """Return the probabilities [K,1,1] of a background pixel."""
    probabilities = [0.0] * num_channels
    if num_channels > 1:  # a single channel is the probability of the foreground
        probabilities[0] = 1.0
    return send(probabilities, device).view(-1, 1, 1)


@functools.lru_cache(1)  # all blocks of a segment have the same geometry
def _plan_restoring(
    affine_rows: tuple[tuple[float, ...], ...],
    size: torch.Size,
    source_size: tuple[int, int],
    outline: tuple[Point, ...],
    device: torch.device,
) -> tuple[Tensor, Tensor, Tensor]:
    """Plan the resampling of masks from the network's input, of ``size``, to its bounding box in the video.

    ``affine_rows`` maps a pixel (x, y, 1) of the video to the network's input. Sizes are (height, width).

    Returns:
        The affine map from the video to the restored masks, the grid for ``grid_sample``, and which of the restored
        pixels lie within both the network's input and the ``outline``.
    """
    to_network = np.array(affine_rows)
    box = _find_input_box(to_network, size, source_size)
    # Give the box as many pixels as keep the network's resolution.
    scale_x, scale_y = np.linalg.norm(to_network[:2, :2], axis=0)
    restored_size = np.rint([box.height * scale_y, box.width * scale_x]).clip(1).astype(int).tolist()
    affine = make_crop_affine(box, restored_size)
    grid = make_grid(torch.tensor(affine_rows) @ affine.inverse(), restored_size, size)
    # A grid coordinate beyond ±1 lies outside the network's input.
    is_covered = (grid.abs() <= 1).all(-1) & _fill_outline(outline, affine, restored_size)
    return affine, send(grid, device), send(is_covered, device)


def _find_input_box(to_network: Array, size: torch.Size, source_size: tuple[int, int]) -> Box:
    """Return the bounding box of the network's input within the video, at least one pixel high and wide."""
    height, width = size
    # Pixel centres have whole coordinates, so the corners of an image lie half a pixel off.
    corners = np.array([(x - 0.5, y - 0.5, 1) for x in (0, width) for y in (0, height)])
    xs, ys, _ = (corners @ np.linalg.inv(to_network).T).T
    source_height, source_width = source_size
    rows = np.rint(ys + 0.5).astype(int).clip(0, source_height).tolist()
    columns = np.rint(xs + 0.5).astype(int).clip(0, source_width).tolist()
    top = min(rows)
    left = min(columns)
    return Box(top, left, height=max(1, max(rows) - top), width=max(1, max(columns) - left))


def _fill_outline(outline: Sequence[Point], affine: Tensor, size: Sequence[int]) -> Tensor:
    """Rasterise a polygon, mapped by ``affine``, as a boolean mask. Without a polygon, all pixels are inside."""
    height, width = size
    inside = Image.new("L", (width, height), color=0 if outline else 1)
    if outline:
        corners = affine.new_tensor([(x, y, 1) for x, y in outline]) @ affine[:2].T
        ImageDraw.Draw(inside).polygon(corners.round().flatten().tolist(), fill=1)
    return torch.from_numpy(np.array(inside, bool))


@dataclass(frozen=True)
class RateRestorer(PipelineStep[RecordedVideo]):
    """Interpolates the values of the analysed frames to all frames of a recording."""

    info: ModelInfo | None
    outputs: Sequence[OutputSpec]

    def push(self, frames: RecordedVideo) -> Iterator[RecordedVideo]:
        """Yield the predictions, smoothed where the interleaved passes of a stride disagree."""
        assert frames.subsampling is not None
        info = self.info
        stride = frames.windows.clip.stride if frames.windows.clip.frames > 1 else 1
        # How many times the video's frame rate exceeds that of training. Test-time normalisation has raised the stride
        # by this factor.
        rate_factor = max(1, stride / info.stride) if info else 1
        values = dict(frames.predictions)
        for output in self.outputs:
            task = task_of(output)
            if task.belongs_to != "frame":
                continue
            if task.exclusive and info and info.blends_passes:  # ``exclusive``: each frame has exactly one class
                follows_stream = info.spec.streaming and rate_factor > 1
                values[output.name] = _blend_passes(values[output.name], stride, follows_stream)
            for name in frames.predictions:
                if _belongs_to_output(name, output):
                    # Causal (`LIVE_SUFFIX`) values must not be interpolated from later frames.
                    values[name] = frames.subsampling.restore(values[name], looks_ahead=not name.endswith(LIVE_SUFFIX))
            if task.is_instant:
                # Events on single frames. Each additional pass detects the whole event again, hence the division.
                values[output.name] = torch.from_numpy(task.conclude(values[output.name].numpy() / rate_factor))
        yield replace(frames, predictions=values)


def _belongs_to_output(prediction_name: str, output: OutputSpec) -> bool:
    """Whether a prediction is that of an output, or a variant of it, named ``<output>:<suffix>``."""
    without_suffix, _, _ = prediction_name.rpartition(":")
    return output.name in (prediction_name, without_suffix)


def _blend_passes(probabilities: Tensor, stride: int, follows_stream: bool = False) -> Tensor:
    """Smooth probabilities [T,K] by a moving average over one stride, where the predicted class flickers.

    Flicker arises when the interleaved passes change class at different times. A clean transition is not smoothed,
    since the mean would move it towards the less certain class. With ``follows_stream``, for a video that is faster
    than a streaming model's training videos, the first pass replaces the mean, since a stream runs only that pass.
    """
    if follows_stream:
        smoothed = _interpolate_first_pass(probabilities, stride)
    else:
        smoothed = _compute_moving_average(probabilities, stride)
    # A frame flickers if the class changes more than once within one stride of it.
    class_changes = F.pad(probabilities.argmax(1).diff() != 0, (stride, stride))
    is_flickering = class_changes.unfold(0, 2 * stride, 1).sum(1, keepdim=True) > 1
    return torch.where(is_flickering, smoothed, probabilities)


def _interpolate_first_pass(probabilities: Tensor, stride: int) -> Tensor:
    """Return probabilities [T,K] that are interpolated from those of the frames 0, stride, 2 * stride, …."""
    num_frames = len(probabilities)
    times = np.arange(float(num_frames))
    first_pass_frames = np.arange(0, num_frames, stride)
    return FrameSubsampling(times, first_pass_frames).restore(probabilities[::stride])


def _compute_moving_average(values: Tensor, width: int) -> Tensor:
    """Return the centred moving average of values [T,K] over time. The first and last frame are repeated as padding."""
    num_frames = len(values)
    margin = width // 2
    padded = values[torch.arange(-margin, num_frames + margin).clamp(0, num_frames - 1)]
    means = padded.unfold(0, width, 1).mean(-1)
    # An even width gives one mean too many, each centred between two frames. Averaging neighbours centres them.
    return means if width % 2 else (means[:-1] + means[1:]) / 2
