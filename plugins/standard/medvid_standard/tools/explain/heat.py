"""The evidence for a prediction, drawn over the video: a video and a sheet of stills.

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
from torchvision.transforms.v2 import functional as changes

from medvid.media.text import iterate_shown
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.blocks import FrameBlock
from medvid.prediction.drawing import Bytes, resize_image
from medvid.prediction.stages.restoring import restore_block
from medvid.reports.render.captionbox import Captions
from medvid.reports.render.captions import captions_for, stacked, with_words
from medvid.reports.render.draw import LARGEST, SHORTEST, STILL_LONGEST, STILL_SIDE, Still, fitted_size, strip
from medvid.reports.render.video import VideoWriter
from medvid_core.data.cases import Case
from medvid_core.data.geometry import to_source
from medvid_core.tasks import Track

Floats = npt.NDArray[np.float32]

FOR, AGAINST = (230, 120, 0), (30, 110, 255)
"""Orange and blue: distinguishable for colour-blind readers, and from grey."""

_OPACITY = 0.8  # opacity of the strongest places
_FAINTEST = 0.05  # fraction of full strength up to which the picture is left unchanged
_SMOOTHED = 0.015  # standard deviation as a fraction of the picture's longer side, for maps of single pixels
_STRONGEST = 99.5  # percentile of signed maps that is drawn at full strength: a few pixels have far larger values
_STILLS = 6


@dataclass(frozen=True)
class Heat:
    """How much each place of a video supports an answer.

    Attributes:
        values: float [T,h,w], in model pixels.
        signed: whether negative values, evidence against the answer, have a meaning.
        affine: [3,3], source → model pixel coordinates.
        source_size: height and width of the video in pixels.
        adaptation: what was done to the video for the network. Nothing is drawn where the network saw nothing.
    """

    values: Tensor
    signed: bool
    affine: Tensor
    source_size: tuple[int, int]
    adaptation: Adaptation = field(default_factory=Adaptation, kw_only=True)

    @functools.cached_property
    def smooth(self) -> Tensor:
        """The values as drawn: those of single pixels, which no eye could follow, are blurred a little."""
        if not self.signed:
            return self.values
        sigma = max(0.5, _SMOOTHED * max(self.values.shape[-2:]))
        reach = 2 * round(2 * sigma) + 1
        spread: Tensor = changes.gaussian_blur(self.values, [reach, reach], [sigma, sigma])
        return spread

    @functools.cached_property
    def full(self) -> float:
        """The value that is drawn at full strength; 0 if there is nothing to draw."""
        strengths = self.smooth.abs().numpy()
        return float(np.percentile(strengths, _STRONGEST) if self.signed else strengths.max())

    @property
    def frames(self) -> Floats:
        """One number per frame, [T]: the sum of signed values, the largest of others."""
        flat = self.values.flatten(1)
        found: Floats = (flat.sum(1) if self.signed else flat.amax(1)).numpy()
        return found

    def at(self, numbers: Sequence[int], size: tuple[int, int]) -> Floats:
        """Return the values to draw on some frames at a given height and width, [n,H,W], in [-1, 1]."""
        found = np.empty((len(numbers), *size), np.float32)
        for drawn, number in zip(found, numbers, strict=True):  # one at a time at the source's size
            seen = FrameBlock([number], self.smooth[number, None, None], self.affine, self.source_size)
            upright = restore_block(seen, self.adaptation)
            values = to_source(upright.probabilities, upright.affine, self.source_size)
            if size != self.source_size:
                values = F.interpolate(values, size=size, mode="bilinear", align_corners=False)
            drawn[:] = (values[0, 0] / (self.full or 1.0)).clamp_(-1, 1).numpy()
        return found


def draw_heat(image: Bytes, heat: Floats) -> Bytes:
    """Draw heat over a picture: orange where positive, blue where negative, more opaque where stronger.

    Args:
        image: uint8 [H,W,3].
        heat: [H,W], in [-1, 1].

    Returns:
        uint8 [H,W,3].
    """
    strength = np.abs(heat)
    opacity = _OPACITY * (np.maximum(0, strength - _FAINTEST) / (1 - _FAINTEST)) ** 0.7
    clear, positive, drawn = 1 - opacity, heat > 0, np.empty_like(image)
    for channel, colours in enumerate(np.array([FOR, AGAINST], np.float32).T):
        drawn[..., channel] = np.rint(clear * image[..., channel] + opacity * np.where(positive, *colours))
    return drawn


def stills_of(strengths: Floats) -> list[int]:
    """Return the frames of a sheet: equispaced, one of them moved to the strongest frame [T]."""
    picks = [round(frame) for frame in np.linspace(0, len(strengths) - 1, min(_STILLS, len(strengths)))]
    strongest = int(strengths.argmax())
    picks[min(range(len(picks)), key=lambda place: abs(picks[place] - strongest))] = strongest
    return sorted(set(picks))


def frame_label(case: Case, number: int) -> str:
    """Return the number of a frame in the recording, and its time if known."""
    index = case.source_frames[number] if case.source_frames else number
    time_s = float(case.times_of(np.array([number]))[0])
    return f"frame {index}" if math.isnan(time_s) else f"frame {index}, {time_s:.2f} s"


def write_heat(stem: Path, case: Case, heat: Heat, words: Sequence[str], curve: str) -> None:
    """Write ``<stem>.webm``, every frame with its heat, and ``<stem>.png``, some frames without and with it.

    Args:
        stem: path without an ending.
        case: the video.
        heat: the values to draw.
        words: text above the video and below the stills.
        curve: what the curve of `Heat.frames` shows.

    Raises:
        DataError: a frame cannot be read.
    """
    track = Track(
        curve, heat.frames.astype(np.float64), None, np.full(case.frames, np.nan), (curve,), colours=(FOR, AGAINST)
    )
    height, width = heat.source_size
    size = fitted_size(height, width, SHORTEST, LARGEST, case.shown_aspect)
    still_size = fitted_size(height, width, STILL_SIDE, STILL_LONGEST, case.shown_aspect)
    above: Captions = captions_for(words, [track], size)
    picks, stills = stills_of(heat.frames), []
    with VideoWriter(stem.with_name(f"{stem.name}.webm"), case.fps, times_s=case.times_s) as writer:
        for number, image in enumerate(iterate_shown(case, range(case.frames))):
            picture = draw_heat(resize_image(image, size), heat.at([number], size)[0])
            writer.append(np.asarray(stacked(above.at(number), Image.fromarray(picture))))
            if number in picks:
                small = resize_image(image, still_size)
                stills.append(Still(frame_label(case, number), small, resize_image(picture, still_size)))
    with_words(strip(stills), words, [track]).save(stem.with_name(f"{stem.name}.png"))
