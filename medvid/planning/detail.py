"""Statistics of the training masks and landmarks, from which the planner chooses the frame size and the augmentation.

The main one is the *Dice ceiling*. A true mask is downscaled to the resolution of a network's output, upscaled again,
and compared with the original. A heart chamber hardly changes, whereas a thin vessel may vanish. The Dice that remains
shows, before any training, which resolution is worth paying for. Only a few masks of a few videos are read.
"""

import contextlib
import itertools
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from PIL import Image
from scipy import ndimage

from medvid.cohort.contents import CaseContent
from medvid.media.sizes import frame_size
from medvid_core.arrays import Array, Bools
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec

SCALES = (1 / 16, 1 / 8, 3 / 16, 1 / 4, 3 / 8, 1 / 2, 3 / 4, 1.0)
"""The scale factors at which masks are downscaled and upscaled again, to measure the loss of detail."""

MAX_VIDEOS = 16
MIN_VIDEOS = 4
MAX_PIXELS = 2**23
"""Two masks are measured in each of 4 to 16 videos. Large frames get fewer videos, to stay near this many pixels."""

SAMPLE_POSITIONS = (0.0, 0.23, 0.62, 1.0)
"""The relative times at which masks are compared. The gaps are uneven, so as not to hit one phase of a heartbeat."""

_MAX_POINT_FRAMES = 16
"""Landmarks are measured in at most this many frames of a video."""


@dataclass(frozen=True, kw_only=True)
class Detail:
    """Statistics of the training masks that determine the resolution and the context that a network needs.

    Attributes:
        ceilings: for each of `SCALES`, the Dice between masks that were downscaled and upscaled again and their
            originals: an upper bound on the score at that scale. It is the mean over the masks, for the worst class.
        thickness: the diameter of the largest disc that fits into a mask, as a fraction of the frame's side. It is the
            median over the masks, for the thickest class.
        stillness: the lowest Dice between the first mask of a video and later ones. It is the median over the videos,
            for the class that moves most; None if no video has two masks.
        extent: the fraction of the frame's height or width, whichever is more, that all structures span together. It
            is the median over the videos, for the mask in which they span most.
    """

    ceilings: Mapping[float, float]
    thickness: float
    stillness: float | None = None
    extent: float = 1.0

    def interpolate_ceiling(self, scale: float) -> float:
        """Return the Dice that masks keep at any scale. Networks rarely score higher at that resolution."""
        scales, ceilings = zip(*sorted(self.ceilings.items()), strict=True)
        return float(np.interp(scale, (0, *scales), (0, *ceilings)))


def measure_detail(cases: Sequence[Case], size: tuple[int, int]) -> Detail | None:
    """Measure masks of videos that are spread over ``cases``; None if none of these masks shows a structure.

    ``size`` is the usual height and width of their frames.
    """
    measurements_by_label = defaultdict[int, _ClassMeasurements](_ClassMeasurements)
    extents = []
    for masks in _read_masks(cases, size):
        foreground = (masks > 0) & (masks != UNLABELLED)
        if foreground.any():
            extents.append(max(_measure_extent(mask) for mask in foreground if mask.any()))
        for label in set(np.unique(masks).tolist()) - {0, UNLABELLED}:
            measurements_by_label[label].add_video(masks == label)
    if not measurements_by_label:
        return None

    classes = measurements_by_label.values()
    worst_ceilings = np.min([np.mean(measured.ceilings, axis=0) for measured in classes], axis=0)
    stillnesses = [float(np.median(measured.stillnesses)) for measured in classes if measured.stillnesses]
    return Detail(
        ceilings=dict(zip(SCALES, worst_ceilings.tolist(), strict=True)),
        thickness=max(float(np.median(measured.thicknesses)) for measured in classes),
        stillness=min(stillnesses, default=None),
        extent=float(np.median(extents)),
    )


class _ClassMeasurements:
    """The measurements of one class, which `Detail` summarises."""

    def __init__(self) -> None:
        self.ceilings: list[list[float]] = []  # [masks, scales]
        self.thicknesses: list[float] = []  # one for each mask
        self.stillnesses: list[float] = []  # one for each video that has several masks

    def add_video(self, masks: Bools) -> None:
        """Measure the class's masks in one video, [N,H,W]."""
        non_empty = [mask for mask in masks if mask.any()]
        first_and_last = non_empty if len(non_empty) <= 2 else [non_empty[0], non_empty[-1]]
        for mask in first_and_last:
            self.ceilings.append([_compute_dice(mask, _shrink_and_enlarge(mask, scale)) for scale in SCALES])
            self.thicknesses.append(_measure_thickness(mask))
        first, *later = masks
        if later:
            self.stillnesses.append(min(_compute_dice(first, mask) for mask in later))


def _read_masks(cases: Sequence[Case], size: tuple[int, int]) -> Iterator[Array]:
    """Yield the masks of some videos at the `SAMPLE_POSITIONS`, [N,H,W]. A video with few masks gives fewer."""
    labelled = [case for case in cases if case.mask_count]
    count = min(MAX_VIDEOS, max(MIN_VIDEOS, MAX_PIXELS // (2 * math.prod(size))))
    for case in labelled[:: max(1, math.ceil(len(labelled) / count))]:
        frames = sorted(case.labelled or range(case.frames))
        sampled_frames = sorted({frames[round(position * (len(frames) - 1))] for position in SAMPLE_POSITIONS})
        with contextlib.suppress(DataError):  # damaged files are reported during training
            yield np.stack(
                [_fill_scribbles(mask) for mask in read_case_masks(case, sampled_frames, frame_size(case))[0]]
            )


def _fill_scribbles(mask: Array) -> Array:
    """Give each pixel the class of the nearest scribble, because a thin stroke represents a wider structure."""
    if not CaseContent.is_scribbled(mask):
        return mask
    nearest = ndimage.distance_transform_edt(mask == UNLABELLED, return_distances=False, return_indices=True)
    return np.asarray(mask[tuple(nearest)])


def _shrink_and_enlarge(mask: Bools, scale: float) -> Bools:
    """Downscale a mask by area averaging, then upscale it bilinearly, as networks do with their logits."""
    image = Image.fromarray(mask.astype(np.uint8) * 255)
    small = image.resize(
        (max(1, round(scale * image.width)), max(1, round(scale * image.height))), Image.Resampling.BOX
    )
    return np.asarray(small.resize(image.size, Image.Resampling.BILINEAR)) > 127


def _measure_thickness(mask: Bools) -> float:
    (bounding_box,) = ndimage.find_objects(mask.astype(np.uint8))
    radius = ndimage.distance_transform_edt(np.pad(mask[bounding_box], 1)).max()
    return float(2 * radius / math.sqrt(mask.size))


def _measure_extent(mask: Bools) -> float:
    (bounding_box,) = ndimage.find_objects(mask.astype(np.uint8))
    return float(np.divide(mask[bounding_box].shape, mask.shape).max())


def _compute_dice(first: Bools, second: Bools) -> float:
    return 2 * np.count_nonzero(first & second) / max(1, int(np.count_nonzero(first) + np.count_nonzero(second)))


def measure_point_gap(cases: Sequence[Case], output: OutputSpec) -> float:
    """Return the usual distance in pixels between the two closest landmarks; infinite if there is no such pair.

    Pairs within one pixel of each other, such as the ends of adjoining lines, need not be told apart and are ignored.
    """
    gaps = map(_measure_median_length, _connect_points(cases, output))
    return min((gap for gap in gaps if gap > 1), default=math.inf)


def measure_turning(cases: Sequence[Case], output: OutputSpec) -> float:
    """Return by how many degrees the landmarks rotate: the range of orientations that covers 90 % of the frames.

    The orientation is that of the line between the two points that usually lie farthest apart.
    """
    axis = max(_connect_points(cases, output), key=_measure_median_length, default=None)
    if axis is None:
        return 0.0
    # The vectors are complex numbers, so this product gives each one's angle relative to their mean.
    angles = np.angle(axis * axis.mean().conjugate(), deg=True)
    return float(np.ptp(np.quantile(angles, (0.05, 0.95))))


def _measure_median_length(vectors: Array) -> float:
    return float(np.median(abs(vectors)))


def _connect_points(cases: Sequence[Case], output: OutputSpec) -> Iterator[Array]:
    """Yield for each pair of points the vectors between them, as complex numbers, in some frames that have both."""
    points_by_frame = []  # [frames, points, 2]
    for case in cases:
        labelled_frames = list(case.points.get(output.name, {}).values())
        points_by_frame += labelled_frames[:: 1 + len(labelled_frames) // _MAX_POINT_FRAMES]
    tracks = zip(*points_by_frame, strict=True)  # [points, frames, 2]
    for first_track, second_track in itertools.combinations(tracks, 2):
        vectors = np.subtract(first_track, second_track) @ np.array([1, 1j])  # (a, b) becomes a + bi
        known_vectors = vectors[~np.isnan(vectors)]
        if len(known_vectors):
            yield known_vectors
