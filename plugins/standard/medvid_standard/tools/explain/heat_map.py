"""Render attribution maps as heat maps over a video: an overlay video and a sheet of stills.

Maps are of two kinds. *Signed* maps (integrated gradients) have a value for each pixel, which is negative for evidence
against the explained class. *Unsigned* maps (Grad-CAM) are coarse and never negative. *Heat* is a map scaled to [-1, 1]
for drawing. The *source* is the original video; *model pixels* are those of the resized frames that the network saw.

If a model reads several inputs, such as images and optical flow, each gets its own video and sheet.
"""

import functools
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch.nn.functional as F
from PIL import Image
from torch import Tensor
from torchvision.transforms.v2.functional import gaussian_blur

from medvid.media.text import iterate_redacted_frames
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.drawing import Bytes, resize_image
from medvid.prediction.stages.restoring import restore_block
from medvid.reports.render.captionbox import Captions
from medvid.reports.render.captions import add_captions, make_captions, stack_images
from medvid.reports.render.draw import (
    MAX_STILL_SIDE,
    MAX_VIDEO_SIDE,
    MIN_STILL_SIDE,
    MIN_VIDEO_SIDE,
    Still,
    compute_display_size,
    draw_strip,
)
from medvid.reports.render.video import VideoWriter
from medvid_core.data.cases import Case
from medvid_core.data.geometry import resample_to_source
from medvid_core.tasks import Track

Floats = npt.NDArray[np.float32]

POSITIVE_COLOUR = (230, 120, 0)
NEGATIVE_COLOUR = (30, 110, 255)
"""Orange and blue: distinguishable for colour-blind readers, and from grey."""

_MAX_OPACITY = 0.8
_MIN_VISIBLE_STRENGTH = 0.05  # up to this fraction of full strength, the image is left unchanged
_OPACITY_EXPONENT = 0.7  # below 1, so that weak evidence is more visible than on a linear scale
_BLUR_SIGMA_FRACTION = 0.015  # of the image's longer side; for signed maps
_SATURATION_PERCENTILE = 99.5  # of signed maps, in which a few pixels have far larger values than all others
_NUM_STILLS = 6


@dataclass(frozen=True)
class HeatMap:
    """The attribution of each pixel of a video, with what is needed to draw it on the original frames.

    Attributes:
        values: float [T,h,w], in model pixels.
        signed: whether negative values, evidence against the target, have a meaning.
        affine: [3,3], source → model pixel coordinates.
        source_size: height and width of the video in pixels.
        adaptation: how the video was changed at test time to resemble the training videos, for example by rotating it.
            Drawing undoes this, and draws nothing outside the region that the network saw.
    """

    values: Tensor
    signed: bool
    affine: Tensor
    source_size: tuple[int, int]
    adaptation: Adaptation = field(default_factory=Adaptation, kw_only=True)

    @functools.cached_property
    def smoothed_values(self) -> Tensor:
        """The values to draw. Signed maps are too noisy to read, so they are blurred slightly."""
        if not self.signed:
            return self.values
        sigma = max(0.5, _BLUR_SIGMA_FRACTION * max(self.values.shape[-2:]))
        kernel_size = 2 * round(2 * sigma) + 1
        blurred: Tensor = gaussian_blur(self.values, [kernel_size, kernel_size], [sigma, sigma])
        return blurred

    @functools.cached_property
    def saturation_value(self) -> float:
        """The value that is drawn at full strength; 0 if there is nothing to draw."""
        strengths = self.smoothed_values.abs().numpy()
        if self.signed:
            return float(np.percentile(strengths, _SATURATION_PERCENTILE))
        return float(strengths.max())

    @property
    def frame_strengths(self) -> Floats:
        """One number per frame, [T]: the sum of a signed map, or the maximum of an unsigned one."""
        flat = self.values.flatten(1)
        strengths: Floats = (flat.sum(1) if self.signed else flat.amax(1)).numpy()
        return strengths

    def resample(self, frame_indices: Sequence[int], size: tuple[int, int]) -> Floats:
        """Return the values to draw on some frames at a given height and width, [n,H,W], in [-1, 1]."""
        heat_maps = np.empty((len(frame_indices), *size), np.float32)
        for position, frame_index in enumerate(frame_indices):  # only one frame at a time has the source's size
            values = self._map_to_source(frame_index)
            if size != self.source_size:
                values = F.interpolate(values, size=size, mode="bilinear", align_corners=False)
            heat = values[0, 0] / (self.saturation_value or 1.0)
            heat_maps[position] = heat.clamp_(-1, 1).numpy()
        return heat_maps

    def _map_to_source(self, frame_index: int) -> Tensor:
        """Return the smoothed values of one frame in pixels of the source, [1,1,H,W]."""
        # The values take the same way back as predicted masks do, so they pose as a block of mask probabilities.
        values = self.smoothed_values[frame_index, None, None]
        block = FrameBlock([frame_index], values, self.affine, self.source_size)
        restored = restore_block(block, self.adaptation)
        return resample_to_source(restored.probabilities, restored.affine, self.source_size)


def draw_heat(image: Bytes, heat: Floats) -> Bytes:
    """Blend a heat map over an image: orange where positive, blue where negative, more opaque where stronger.

    Args:
        image: uint8 [H,W,3].
        heat: [H,W], in [-1, 1].

    Returns:
        uint8 [H,W,3].
    """
    visible_strength = np.maximum(0, np.abs(heat) - _MIN_VISIBLE_STRENGTH) / (1 - _MIN_VISIBLE_STRENGTH)  # 0 to 1
    opacity = _MAX_OPACITY * visible_strength**_OPACITY_EXPONENT
    transparency = 1 - opacity
    is_positive = heat > 0
    blended = np.empty_like(image)
    for channel in range(3):
        colour = np.where(is_positive, np.float32(POSITIVE_COLOUR[channel]), np.float32(NEGATIVE_COLOUR[channel]))
        blended[..., channel] = np.rint(transparency * image[..., channel] + opacity * colour)
    return blended


def choose_stills(strengths: Floats) -> list[int]:
    """Return evenly spaced frames for a sheet. The strongest frame, by ``strengths`` [T], replaces the nearest one."""
    frame_indices = [round(frame) for frame in np.linspace(0, len(strengths) - 1, min(_NUM_STILLS, len(strengths)))]
    strongest = int(strengths.argmax())
    nearest = min(range(len(frame_indices)), key=lambda position: abs(frame_indices[position] - strongest))
    frame_indices[nearest] = strongest
    return sorted(set(frame_indices))


def format_frame_label(case: Case, number: int) -> str:
    """Return the number of a frame in the recording, and its time if known."""
    index = case.source_frames[number] if case.source_frames else number
    time_s = float(case.times_of(np.array([number]))[0])
    return f"frame {index}" if math.isnan(time_s) else f"frame {index}, {time_s:.2f} s"


def write_heat(stem: Path, case: Case, heat: HeatMap, caption_lines: Sequence[str], curve_label: str) -> None:
    """Write ``<stem>.webm``, every frame with its heat, and ``<stem>.png``, some frames without and with it.

    Args:
        stem: path without an ending.
        case: the video.
        heat: the values to draw.
        caption_lines: text above the video and below the stills.
        curve_label: what the curve of `HeatMap.frame_strengths` shows.

    Raises:
        DataError: a frame cannot be read.
    """
    strength_curve = Track(
        title=curve_label,
        curve=heat.frame_strengths.astype(np.float64),
        bands=None,
        truth=np.full(case.frames, np.nan),
        classes=(curve_label,),
        colours=(POSITIVE_COLOUR, NEGATIVE_COLOUR),
    )
    height, width = heat.source_size
    video_size = compute_display_size(height, width, MIN_VIDEO_SIDE, MAX_VIDEO_SIDE, case.shown_aspect)
    still_size = compute_display_size(height, width, MIN_STILL_SIDE, MAX_STILL_SIDE, case.shown_aspect)
    captions: Captions = make_captions(caption_lines, [strength_curve], video_size)
    still_indices = choose_stills(heat.frame_strengths)

    # One pass over the frames writes the video and collects the stills.
    stills = []
    with VideoWriter(stem.with_name(f"{stem.name}.webm"), case.fps, times_s=case.times_s) as writer:
        for frame_index, image in enumerate(iterate_redacted_frames(case, range(case.frames))):
            overlay = draw_heat(resize_image(image, video_size), heat.resample([frame_index], video_size)[0])
            captioned = stack_images(captions.render_at(frame_index), Image.fromarray(overlay))
            writer.append(np.asarray(captioned))
            if frame_index in still_indices:
                label = format_frame_label(case, frame_index)
                stills.append(Still(label, resize_image(image, still_size), resize_image(overlay, still_size)))

    sheet = add_captions(draw_strip(stills), caption_lines, [strength_curve])
    sheet.save(stem.with_name(f"{stem.name}.png"))
