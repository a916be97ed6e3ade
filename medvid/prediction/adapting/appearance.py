"""Appearance statistics of a video that depend on the scanner and its settings, measured on a few small frames.

The same `Appearance` is measured for the training videos, which ``form`` summarises, and for each new video, which
``matching`` compares with that summary to choose its test-time normalisation.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import cv2
import numpy as np

from medvid.measuring.sector import ImagingArea, find_imaging_area
from medvid.media.fan import find_crop
from medvid_core.arrays import Array, Floats
from medvid_core.box import Box
from medvid_core.cases import Case
from medvid_core.data.readers import iterate_images

if TYPE_CHECKING:
    from medvid_core.config.settings import ClipConfig

_THUMBNAIL_SIDE = 192
"""The longer side, in pixels, to which frames are reduced."""

_MAX_GREY_CHANNEL_DIFFERENCE = 3.0
"""A video is grey if its colour channels differ from its luma by less than this, in grey levels, summed over RGB."""

_MAX_FROZEN_NOISE = 4
"""A pixel moves if it varies by more than this many grey levels over time."""

_MAX_FROZEN_FRACTION = 0.002
"""A video moves if more than this fraction of its image area does."""


@dataclass(frozen=True, kw_only=True)
class Appearance:
    """The appearance statistics of one video. Its *image area* is the region of the screen that shows the patient.

    Attributes:
        size: the height and width of its frames.
        frame: the crop that the model would see without any normalisation.
        picture: the image area, at the reduced size.
        outline: the corners (x, y) of the image area in the video's pixels, [N,2].
        is_grey: whether the image area has no colour.
        tone: the median and the 99th percentile of its grey values, from 0 to 1.
        moves: whether it differs between the frames.
        has_plain_background: whether most of its surroundings have a single grey value, unlike dark tissue.
    """

    size: tuple[int, int]
    frame: Box
    picture: ImagingArea
    outline: Floats
    is_grey: bool
    tone: tuple[float, float]
    moves: bool
    has_plain_background: bool

    @property
    def edges(self) -> Floats:
        """The left, top, right and bottom edge of the image area, as fractions of the frame."""
        corners = (self.outline + 0.5 - (self.frame.left, self.frame.top)) / (self.frame.width, self.frame.height)
        return np.concatenate([corners.min(0), corners.max(0)])

    @property
    def is_blank(self) -> bool:
        """Whether the frames are of one brightness and show nothing."""
        median, bright = self.tone
        return not self.moves and bright - median < 1 / 255


def choose_spread_frames(video: Case, count: int, segment: range | None = None) -> list[int]:
    """Return up to ``count`` frames of a video or a segment. Uneven steps avoid hitting one phase of each heartbeat."""
    frames = segment or range(video.frames)
    return sorted({frames[int(len(frames) * ((index + 0.5) / count) ** 1.15)] for index in range(count)})


def measure_video(video: Case, frames: Sequence[int], clip: ClipConfig) -> Appearance:
    """Measure frames of a video, cropped and blacked out as in ``clip``. Raises `DataError` if they are unreadable."""
    source = video.streams["video"] if clip.black_out else replace(video.streams["video"], as_recorded=True)
    return measure_frames((image for _, image in iterate_images(source, frames)), find_crop(video, clip))


def measure_frames(frames: Iterable[Array], crop: Box | None = None) -> Appearance:
    """Measure at least one frame of a video, each uint8 [H,W,3], within a crop or else as a whole."""
    thumbnails = []
    for image in frames:
        size = (image.shape[0], image.shape[1])
        box = crop or Box(0, 0, *size)
        thumbnails.append(_make_thumbnail(image, box))
    thumbnails = _drop_dark_frames(thumbnails)
    grey = np.stack([cv2.cvtColor(thumbnail, cv2.COLOR_RGB2GRAY) for thumbnail in thumbnails])

    image_area = find_imaging_area(grey)
    has_plain_background = _is_plain(grey[0][~image_area.inside])
    # Without a plain background, the detected area may be a lesion in dark tissue, so the whole frame is measured.
    is_measured = image_area.inside if has_plain_background else np.ones_like(image_area.inside)
    measured_mask = is_measured.astype(np.uint8)
    return Appearance(
        size=size,
        frame=box,
        picture=image_area,
        outline=_to_video_pixels(image_area.outline, box),
        is_grey=_measure_colour(thumbnails, grey, measured_mask) < _MAX_GREY_CHANNEL_DIFFERENCE,
        tone=_measure_tone(grey, measured_mask),
        moves=_measure_moving_fraction(grey, image_area) > _MAX_FROZEN_FRACTION,
        has_plain_background=has_plain_background,
    )


def _compute_thumbnail_extent(box: Box) -> Array:
    """Return the (width, height) to which a crop is reduced."""
    extent = np.array([box.width, box.height])
    scale = min(1, _THUMBNAIL_SIDE / extent.max())
    return np.asarray(np.rint(extent * scale).clip(1), int)


def _make_thumbnail(image: Array, box: Box) -> Array:
    method = cv2.INTER_AREA if max(box.width, box.height) > 2 * _THUMBNAIL_SIDE else cv2.INTER_LINEAR
    return cv2.resize(box.cut_image(image), _compute_thumbnail_extent(box).tolist(), interpolation=method)


def _drop_dark_frames(thumbnails: Sequence[Array]) -> list[Array]:
    """Drop the frames whose brightness is below 60 % of the 90th percentile.

    During a fade-in, burnt-in text would seem to move; with a lifted probe, the image area would seem small.
    """
    levels = [sum(cv2.mean(thumbnail)) for thumbnail in thumbnails]
    min_level = 0.6 * sorted(levels)[9 * len(levels) // 10]
    return [thumbnail for thumbnail, level in zip(thumbnails, levels, strict=True) if level >= min_level]


def _is_plain(grey_values: Array) -> bool:
    """Return whether there are grey values, and their median absolute deviation is below one level."""
    return bool(grey_values.size and np.median(abs(grey_values - np.median(grey_values))) < 1)


def _to_video_pixels(outline: Floats, box: Box) -> Floats:
    """Return an outline [N,2] from the thumbnail of a crop in the pixels (x, y) of the whole frame."""
    outward = 0.5 * np.sign(outline - outline.mean(0))  # from the centres of the outermost pixels to their corners
    # Pixel centres have whole coordinates, so the origin of the scaling lies at (-0.5, -0.5).
    in_crop = (outline + outward + 0.5) * (box.width, box.height) / _compute_thumbnail_extent(box) - 0.5
    return np.asarray(np.add(in_crop, (box.left, box.top)))


def _measure_colour(thumbnails: Sequence[Array], grey: Array, mask: Array) -> float:
    """Return the mean difference between the channels and the luma, summed over RGB, in the most colourful frame."""
    return max(
        sum(cv2.mean(cv2.absdiff(thumbnail, cv2.merge([luma] * 3)), mask))
        for thumbnail, luma in zip(thumbnails, grey, strict=True)
    )


def _measure_tone(grey: Array, mask: Array) -> tuple[float, float]:
    """Return the median and the 99th percentile of grey frames [T,h,w] within a mask, from 0 to 1."""
    histograms = [cv2.calcHist([frame], [0], mask, [256], [0, 256]) for frame in grey]
    cumulative_counts = np.sum(histograms, axis=0).cumsum()
    median, bright = np.searchsorted(cumulative_counts, cumulative_counts[-1] * np.array([0.5, 0.99])) / 255
    return float(median), float(bright)


def _measure_moving_fraction(grey: Array, image_area: ImagingArea) -> float:
    """Return the fraction of the image area that changes over the grey frames [T,h,w]."""
    denoised = [cv2.blur(frame, (3, 3)) for frame in grey]  # so that noise does not count as movement
    return float(np.mean(np.ptp(denoised, axis=0)[image_area.inside] > _MAX_FROZEN_NOISE))
