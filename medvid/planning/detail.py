"""Measure, on training masks, how much detail a frame size loses and whether the structures stand still."""

import contextlib
import itertools
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from PIL import Image
from scipy import ndimage

from medvid.cohort.contents import Content
from medvid.media.sizes import frame_size
from medvid_core.arrays import Array, Bools
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec

SCALES = (1 / 16, 1 / 8, 3 / 16, 1 / 4, 3 / 8, 1 / 2, 3 / 4, 1.0)
"""The factors on the side of a frame at which masks are shrunk and enlarged again."""

MOST_VIDEOS, FEWEST_VIDEOS, MOST_PIXELS = 16, 4, 2**23
"""Two masks are measured in each of up to 16 videos. With large frames there are fewer, to stay near these pixels."""

MOMENTS = (0.0, 0.23, 0.62, 1.0)
"""Where in a video masks are compared. The gaps are uneven, so that a beating heart is not always met in one phase."""


@dataclass(frozen=True, kw_only=True)
class Detail:
    """What the training masks demand of a network.

    Attributes:
        ceilings: for each of `SCALES`, the Dice between masks that were shrunk and enlarged again and their originals.
            It is the mean over the masks, for the class that suffers most.
        thickness: the diameter of the largest disc that fits into a mask, as a share of the frame's side. It is the
            median over the masks, for the thickest class.
        stillness: the lowest Dice between the first mask of a video and later ones. It is the median over the videos,
            for the class that moves most; None if no video has two masks.
        extent: the share of the frame's height or width, whichever is more, that all structures span together. It is
            the median over the videos, for the mask in which they span most.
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
    ceilings, thickness, stillness = (defaultdict[int, list[Array]](list) for _ in range(3))
    extents = []
    for masks in _read_masks(cases, size):
        if (structures := (masks > 0) & (masks != UNLABELLED)).any():
            extents.append(max(_measure_extent(shape) for shape in structures if shape.any()))
        for label in set(np.unique(masks).tolist()) - {0, UNLABELLED}:
            first, *later = shapes = masks == label
            present = [shape for shape in shapes if shape.any()]
            first_and_last = present if len(present) <= 2 else [present[0], present[-1]]
            for shape in first_and_last:
                ceilings[label].append(np.array([_compute_dice(shape, _shrink_and_enlarge(shape, s)) for s in SCALES]))
                thickness[label].append(np.array(_measure_thickness(shape)))
            if later:
                stillness[label].append(np.min([_compute_dice(first, shape) for shape in later]))
    if not ceilings:
        return None
    worst = np.min([np.mean(values, axis=0) for values in ceilings.values()], axis=0)
    return Detail(
        ceilings=dict(zip(SCALES, worst.tolist(), strict=True)),
        thickness=max(float(np.median(values)) for values in thickness.values()),
        stillness=min((float(np.median(values)) for values in stillness.values()), default=None),
        extent=float(np.median(extents)),
    )


def _read_masks(cases: Sequence[Case], size: tuple[int, int]) -> Iterator[Array]:
    """Yield the masks of some videos at the `MOMENTS`, [N,H,W]. A video with few masks gives fewer."""
    labelled = [case for case in cases if case.mask_count]
    count = min(MOST_VIDEOS, max(FEWEST_VIDEOS, MOST_PIXELS // (2 * math.prod(size))))
    for case in labelled[:: max(1, math.ceil(len(labelled) / count))]:
        frames = sorted(case.labelled or range(case.frames))
        chosen = sorted({frames[round(moment * (len(frames) - 1))] for moment in MOMENTS})
        with contextlib.suppress(DataError):  # training names the damaged ones
            yield np.stack([_fill_scribbles(mask) for mask in read_case_masks(case, chosen, frame_size(case))[0]])


def _fill_scribbles(mask: Array) -> Array:
    """Give each pixel the class of the nearest scribble, because a thin stroke stands for a wider structure."""
    if not Content.is_scribbled(mask):
        return mask
    nearest = ndimage.distance_transform_edt(mask == UNLABELLED, return_distances=False, return_indices=True)
    return np.asarray(mask[tuple(nearest)])


def _shrink_and_enlarge(shape: Bools, scale: float) -> Bools:
    """Shrink a mask to the share of each pixel that it covers, and enlarge that bilinearly, as networks do logits."""
    image = Image.fromarray(shape.astype(np.uint8) * 255)
    small = image.resize(
        (max(1, round(scale * image.width)), max(1, round(scale * image.height))), Image.Resampling.BOX
    )
    return np.asarray(small.resize(image.size, Image.Resampling.BILINEAR)) > 127


def _measure_thickness(shape: Bools) -> float:
    (around,) = ndimage.find_objects(shape.astype(np.uint8))
    radius = ndimage.distance_transform_edt(np.pad(shape[around], 1)).max()
    return float(2 * radius / math.sqrt(shape.size))


def _measure_extent(shape: Bools) -> float:
    (around,) = ndimage.find_objects(shape.astype(np.uint8))
    return float(np.divide(shape[around].shape, shape.shape).max())


def _compute_dice(one: Bools, other: Bools) -> float:
    return 2 * np.count_nonzero(one & other) / max(1, int(np.count_nonzero(one) + np.count_nonzero(other)))


def measure_point_gap(cases: Sequence[Case], output: OutputSpec) -> float:
    """Return `Survey.point_gap`. Points that coincide, as the ends of adjoining lines do, need not be told apart."""
    gaps = (float(np.median(abs(each))) for each in _connect_points(cases, output))
    return min((gap for gap in gaps if gap > 1), default=math.inf)


def measure_turning(cases: Sequence[Case], output: OutputSpec) -> float:
    """Return `Survey.turning_deg`, from the line between the two points that usually lie farthest apart."""
    axis = max(_connect_points(cases, output), key=lambda each: float(np.median(abs(each))), default=np.ones(1))
    angles = np.angle(axis * axis.mean().conjugate(), deg=True)
    return float(np.ptp(np.quantile(angles, (0.05, 0.95))))


def _connect_points(cases: Sequence[Case], output: OutputSpec) -> Iterator[Array]:
    """Yield for each pair of points the vectors between them, as complex numbers, in some frames that have both."""
    videos = [list(case.points.get(output.name, {}).values()) for case in cases]
    frames = [points for video in videos for points in video[:: 1 + len(video) // 16]]
    for one, other in itertools.combinations(zip(*frames, strict=True), 2):
        vectors = np.subtract(one, other) @ np.array([1, 1j])
        if len(known := vectors[~np.isnan(vectors)]):
            yield known
