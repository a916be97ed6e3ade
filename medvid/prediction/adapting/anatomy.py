"""Shape priors from annotated masks: which classes are always present or connected, and if left and right differ.

`measure_anatomy` examines a few masks of each training video. At inference, its results decide whether a missing or
fragmented class is a sign of failure, whether stray components are removed, and whether a video may be mirrored.
"""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import cv2
import numpy as np

from medvid.measuring.vocabulary import find_term
from medvid.media.sizes import frame_size
from medvid_core.arrays import Array, Bools
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec

_NEARLY_ALL_FRACTION = 0.95

_MAX_FRACTION_ACROSS_MIDLINE = 0.03
"""A class stays in one half of the frame if at most this fraction of it lies in the other."""

_MIN_SIDE_BY_SIDE_FRACTION = 0.8
"""Paired organs lie side by side, and in the same order, in at least this fraction of the frames."""


class AnatomyPrior(NamedTuple):
    """What the annotated frames have in common. Classes are named by their values in the masks.

    Attributes:
        always: the classes that are present in nearly all frames.
        in_one_piece: the classes of known anatomy that are present in most videos, nearly always as one connected
            component. Lesions are excluded, since a patient may have two even if no training patient had.
        is_sided: whether the masks look like those of paired organs, or of one such organ, so that mirroring is unsafe.
        areas: for each class, the fraction of each frame that it covers.
    """

    always: tuple[int, ...] = ()
    in_one_piece: tuple[int, ...] = ()
    is_sided: bool = False
    areas: Sequence[Sequence[float]] = ()


class _Region(NamedTuple):
    """What one class covers in one frame. All fields but the first are 0 if the class is absent.

    Attributes:
        video_index: the index of the frame's video.
        num_components: the number of connected components.
        area: as a fraction of the frame.
        centre_x: of the centroid, in pixels.
        centre_y: likewise.
        left_fraction: the fraction of the region that lies in the left half of the frame.
    """

    video_index: int
    num_components: int = 0
    area: float = 0.0
    centre_x: float = 0.0
    centre_y: float = 0.0
    left_fraction: float = 0.0


def measure_anatomy(videos: Sequence[Case], output: OutputSpec) -> AnatomyPrior:
    """Measure the first, middle and last mask of each video that has any."""
    regions: dict[int, list[_Region]] = {}
    for video, mask in _sample_masks(videos):
        for label in range(1, len(output.mask_classes)):
            regions.setdefault(label, []).append(_measure_region(video, mask == label))

    anatomical_labels = [label for label in regions if find_term(output.mask_classes[label], "structure")]
    # For classes that the vocabulary does not know, only their position can show that they have a side.
    other_regions = [regions[label] for label in regions if label not in anatomical_labels]
    has_pair = any(_are_paired(first, second) for first, second in itertools.combinations(other_regions, 2))
    return AnatomyPrior(
        always=tuple(label for label in regions if _measure_presence(regions[label]) >= _NEARLY_ALL_FRACTION),
        in_one_piece=tuple(label for label in anatomical_labels if _is_connected(regions[label])),
        is_sided=has_pair or any(map(_stays_in_one_half, other_regions)),
        areas=[[region.area for region in class_regions] for class_regions in regions.values()],
    )


def _sample_masks(videos: Sequence[Case]) -> Iterator[tuple[int, Array]]:
    """Yield a few masks [H,W] of each annotated video, with the index of that video."""
    annotated_videos = (video for video in videos if video.mask_count)
    for index, video in enumerate(annotated_videos):
        labelled = video.labelled or range(video.frames)
        frames = sorted({labelled[0], labelled[len(labelled) // 2], labelled[-1]})
        with suppress(DataError):  # training reports damaged videos
            masks, _ = read_case_masks(video, frames, frame_size(video))
            yield from ((index, mask) for mask in masks)


def _measure_region(video_index: int, mask: Bools) -> _Region:
    moments = cv2.moments(mask.view(np.uint8))
    pixels = moments["m00"]
    if not pixels:
        return _Region(video_index)
    components, _ = cv2.connectedComponents(mask.view(np.uint8))
    return _Region(
        video_index,
        num_components=components - 1,  # the background is one of them
        area=pixels / mask.size,
        centre_x=moments["m10"] / pixels,
        centre_y=moments["m01"] / pixels,
        left_fraction=np.count_nonzero(mask[:, : mask.shape[1] // 2]) / pixels,
    )


def _measure_presence(regions: Sequence[_Region]) -> float:
    """Return the fraction of the frames in which a class is present."""
    return float(np.mean([region.area > 0 for region in regions]))


def _is_connected(regions: Sequence[_Region]) -> bool:
    """Return whether a class is present in most videos, and nearly all its masks are connected."""
    present = [region for region in regions if region.area]
    is_in_most_videos = (
        len({region.video_index for region in present}) > len({region.video_index for region in regions}) / 2
    )
    return is_in_most_videos and bool(
        np.mean([region.num_components == 1 for region in present]) >= _NEARLY_ALL_FRACTION
    )


def _stays_in_one_half(regions: Sequence[_Region]) -> bool:
    """Return whether a class is present in most frames, and hardly any of it crosses the vertical midline."""
    if _measure_presence(regions) <= 0.5:
        return False
    left_fraction = np.mean([region.left_fraction for region in regions if region.area])
    return not _MAX_FRACTION_ACROSS_MIDLINE < left_fraction < 1 - _MAX_FRACTION_ACROSS_MIDLINE


def _are_paired(first: Sequence[_Region], second: Sequence[_Region]) -> bool:
    """Return whether two classes have about the same size, and lie side by side in a consistent order."""
    pairs = [(a, b) for a, b in zip(first, second, strict=True) if a.area and b.area]
    if not pairs:
        return False
    dx = np.array([a.centre_x - b.centre_x for a, b in pairs])
    dy = np.array([a.centre_y - b.centre_y for a, b in pairs])
    sides = np.where(abs(dx) > abs(dy), np.sign(dx), 0)  # 0 where one lies above the other
    size_ratio = np.median([a.area / b.area for a, b in pairs])
    return bool(abs(sides.mean()) >= _MIN_SIDE_BY_SIDE_FRACTION and 0.5 < size_ratio < 2)
