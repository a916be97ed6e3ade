"""What a video looks like, as far as a scanner and its settings decide that. It is measured on a few small frames."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

import cv2
import numpy as np

from medvid.measuring.sector import Picture, find_picture
from medvid.media.fan import find_crop
from medvid_core.arrays import Array, Floats
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.readers import each_image

_SIDE = 192
"""The longer side, in pixels, to which frames are reduced."""

_GREY, _STILL = 3.0, 4
"""In grey values: the mean difference between the channels of a grey video, and the noise of a frozen one."""


@dataclass(frozen=True, kw_only=True)
class Appearance:
    """The measurements of one video.

    Attributes:
        size: the height and width of its frames.
        frame: the part of them that the model would see without any adaptation.
        picture: the part of the screen that shows the patient, at the reduced size.
        outline: the corners (x, y) of that part in the video's pixels, [N,2].
        is_grey: whether the picture has no colour.
        tone: the grey values, from 0 to 1, at the picture's median and near its brightest.
        moves: whether the picture differs between the frames.
        is_on_plain_ground: whether most of what surrounds the picture has one grey value, unlike dark tissue.
    """

    size: tuple[int, int]
    frame: Box
    picture: Picture
    outline: Floats
    is_grey: bool
    tone: tuple[float, float]
    moves: bool
    is_on_plain_ground: bool

    @property
    def edges(self) -> Floats:
        """The left, top, right and bottom edge of the picture, as shares of the frame."""
        corners = (self.outline + 0.5 - (self.frame.left, self.frame.top)) / (self.frame.width, self.frame.height)
        return np.concatenate([corners.min(0), corners.max(0)])

    @property
    def is_blank(self) -> bool:
        """Whether the frames are of one brightness and show nothing."""
        return not self.moves and self.tone[1] - self.tone[0] < 1 / 255


def spread_frames(video: Case, count: int, stretch: range | None = None) -> list[int]:
    """Return up to ``count`` frames of a video or a stretch, at uneven steps that meet several phases of a beat."""
    frames = stretch or range(video.frames)
    return sorted({frames[int(len(frames) * ((number + 0.5) / count) ** 1.15)] for number in range(count)})


def measure_video(video: Case, frames: Sequence[int], clip: ClipConfig) -> Appearance:
    """Measure some frames of a video, cropped and blacked out as the settings say. DataError: they cannot be read."""
    source = video.streams["video"] if clip.black_out else replace(video.streams["video"], as_recorded=True)
    return measure_frames((image for _, image in each_image(source, frames)), find_crop(video, clip))


def measure_frames(frames: Iterable[Array], crop: Box | None = None) -> Appearance:
    """Measure frames of one video, each uint8 [H,W,3]."""
    small = []
    for image in frames:
        box = crop or Box(0, 0, *image.shape[:2])
        extent = np.array([box.width, box.height])
        reduced = np.rint(extent * min(1, _SIDE / extent.max())).clip(1).astype(int)
        method = cv2.INTER_AREA if extent.max() > 2 * _SIDE else cv2.INTER_LINEAR
        small.append(cv2.resize(box.cut_image(image), reduced.tolist(), interpolation=method))
    levels = [sum(cv2.mean(each)) for each in small]
    # While a video fades in, its lettering would seem to move. While the probe is lifted, the picture seems small.
    least = 0.6 * sorted(levels)[9 * len(levels) // 10]
    small = [each for each, level in zip(small, levels, strict=True) if level >= least]
    grey = np.stack([cv2.cvtColor(each, cv2.COLOR_RGB2GRAY) for each in small])
    picture = find_picture(grey)
    around = grey[0][~picture.inside]
    is_on_plain_ground = bool(around.size and np.median(abs(around - np.median(around))) < 1)
    inside = (picture.inside | (not is_on_plain_ground)).view(np.uint8)  # it may be a lesion in dark tissue
    colour = max(
        sum(cv2.mean(cv2.absdiff(each, cv2.merge([plane] * 3)), inside))
        for each, plane in zip(small, grey, strict=True)
    )
    counts = np.sum([cv2.calcHist([plane], [0], inside, [256], [0, 256]) for plane in grey], axis=0).cumsum()
    median, bright = np.searchsorted(counts, counts[-1] * np.array([0.5, 0.99])) / 255
    outward = 0.5 * np.sign(picture.outline - picture.outline.mean(0))  # from the centres of pixels to their corners
    calm = [cv2.blur(plane, (3, 3)) for plane in grey]  # the noise of a recording is no movement
    return Appearance(
        size=(image.shape[0], image.shape[1]),
        frame=box,
        picture=picture,
        outline=(picture.outline + outward + 0.5) * extent / reduced - 0.5 + (box.left, box.top),
        is_grey=colour < _GREY,
        tone=(float(median), float(bright)),
        moves=bool(np.mean(np.ptp(calm, axis=0)[picture.inside] > _STILL) > 0.002),
        is_on_plain_ground=is_on_plain_ground,
    )
