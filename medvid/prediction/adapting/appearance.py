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
        return not self.moves and self.tone[1] - self.tone[0] < 1 / 255


def choose_spread_frames(video: Case, count: int, segment: range | None = None) -> list[int]:
    """Return up to ``count`` frames of a video or a segment. Uneven steps avoid hitting one phase of each heartbeat."""
    frames = segment or range(video.frames)
    return sorted({frames[int(len(frames) * ((index + 0.5) / count) ** 1.15)] for index in range(count)})


def measure_video(video: Case, frames: Sequence[int], clip: ClipConfig) -> Appearance:
    """Measure frames of a video, cropped and blacked out as in ``clip``. Raises `DataError` if they are unreadable."""
    source = video.streams["video"] if clip.black_out else replace(video.streams["video"], as_recorded=True)
    return measure_frames((image for _, image in iterate_images(source, frames)), find_crop(video, clip))


def measure_frames(frames: Iterable[Array], crop: Box | None = None) -> Appearance:
    """Measure frames of one video, each uint8 [H,W,3]."""
    thumbnails = []
    for image in frames:
        box = crop or Box(0, 0, *image.shape[:2])
        extent = np.array([box.width, box.height])
        reduced_extent = np.rint(extent * min(1, _THUMBNAIL_SIDE / extent.max())).clip(1).astype(int)
        method = cv2.INTER_AREA if extent.max() > 2 * _THUMBNAIL_SIDE else cv2.INTER_LINEAR
        thumbnails.append(cv2.resize(box.cut_image(image), reduced_extent.tolist(), interpolation=method))

    # Drop dark frames. During a fade-in, burnt-in text would seem to move; with a lifted probe, the area seems small.
    levels = [sum(cv2.mean(thumbnail)) for thumbnail in thumbnails]
    min_level = 0.6 * sorted(levels)[9 * len(levels) // 10]  # 60 % of the 90th percentile
    thumbnails = [thumbnail for thumbnail, level in zip(thumbnails, levels, strict=True) if level >= min_level]

    grey = np.stack([cv2.cvtColor(thumbnail, cv2.COLOR_RGB2GRAY) for thumbnail in thumbnails])
    image_area = find_imaging_area(grey)
    surroundings = grey[0][~image_area.inside]
    # The background is plain if the median absolute deviation of its grey values is below one level.
    has_plain_background = bool(surroundings.size and np.median(abs(surroundings - np.median(surroundings))) < 1)
    # Without a plain background, the detected area may be a lesion in dark tissue, so the whole frame is measured.
    measured_mask = (image_area.inside | (not has_plain_background)).view(np.uint8)
    channel_difference = max(
        sum(cv2.mean(cv2.absdiff(thumbnail, cv2.merge([plane] * 3)), measured_mask))
        for thumbnail, plane in zip(thumbnails, grey, strict=True)
    )
    histograms = [cv2.calcHist([plane], [0], measured_mask, [256], [0, 256]) for plane in grey]
    cumulative_counts = np.sum(histograms, axis=0).cumsum()
    median, bright = np.searchsorted(cumulative_counts, cumulative_counts[-1] * np.array([0.5, 0.99])) / 255
    outward = 0.5 * np.sign(image_area.outline - image_area.outline.mean(0))  # from pixel centres to pixel corners
    denoised = [cv2.blur(plane, (3, 3)) for plane in grey]  # so that noise does not count as movement
    moving_fraction = np.mean(np.ptp(denoised, axis=0)[image_area.inside] > _MAX_FROZEN_NOISE)
    return Appearance(
        size=(image.shape[0], image.shape[1]),
        frame=box,
        picture=image_area,
        outline=(image_area.outline + outward + 0.5) * extent / reduced_extent - 0.5 + (box.left, box.top),
        is_grey=channel_difference < _MAX_GREY_CHANNEL_DIFFERENCE,
        tone=(float(median), float(bright)),
        moves=bool(moving_fraction > 0.002),
        has_plain_background=has_plain_background,
    )
