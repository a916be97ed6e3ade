"""What the annotated masks say about their classes: which are always there, and whether sides carry meaning."""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

import cv2
import numpy as np

from medvid.measuring.vocabulary import term
from medvid.media.sizes import frame_size
from medvid_core.arrays import Array, Bools
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_case_masks
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec

_NEARLY_ALL = 0.95

_MOST_ACROSS = 0.03
"""A class keeps to one half of the frame if no more than this share of it lies in the other."""

_LEAST_SIDE_BY_SIDE = 0.8
"""Paired organs lie side by side, and in the same order, in this share of the frames."""


class Anatomy(NamedTuple):
    """What the annotated frames have in common. Classes are named by their values in the masks.

    Attributes:
        always: the classes that nearly all frames show.
        in_one_piece: the classes of known anatomy that most videos show, nearly always in one piece. Lesions are left
            out, since a patient may have two even if no training patient had.
        is_sided: whether the masks look like those of paired organs, or of one such organ.
        areas: for each class, the share of each frame that it covers.
    """

    always: tuple[int, ...] = ()
    in_one_piece: tuple[int, ...] = ()
    is_sided: bool = False
    areas: Sequence[Sequence[float]] = ()


class _Region(NamedTuple):
    """What one class covers in one frame. All fields but the first are 0 if the class is absent.

    Attributes:
        video: the number of the frame's video.
        pieces: the number of connected components.
        area: as a share of the frame.
        centre_x: of the centroid, in pixels.
        centre_y: likewise.
        left_share: the share of the region that lies in the left half of the frame.
    """

    video: int
    pieces: int = 0
    area: float = 0.0
    centre_x: float = 0.0
    centre_y: float = 0.0
    left_share: float = 0.0


def survey_anatomy(videos: Sequence[Case], output: OutputSpec) -> Anatomy:
    """Measure the first, middle and last mask of each video that has any."""
    regions: dict[int, list[_Region]] = {}
    for video, mask in _sample_masks(videos):
        for label in range(1, len(output.mask_classes)):
            regions.setdefault(label, []).append(_measure_region(video, mask == label))

    known = [label for label in regions if term(output.mask_classes[label], "structure")]
    unknown = [regions[label] for label in regions if label not in known]  # only their place can tell their side
    has_pair = any(_are_paired(one, other) for one, other in itertools.combinations(unknown, 2))
    return Anatomy(
        always=tuple(label for label in regions if _measure_presence(regions[label]) >= _NEARLY_ALL),
        in_one_piece=tuple(label for label in known if _is_in_one_piece(regions[label])),
        is_sided=has_pair or any(map(_keeps_to_one_half, unknown)),
        areas=[[region.area for region in of_class] for of_class in regions.values()],
    )


def _sample_masks(videos: Sequence[Case]) -> Iterator[tuple[int, Array]]:
    """Yield a few masks [H,W] of each annotated video, with the number of that video."""
    for number, video in enumerate(each for each in videos if each.mask_count):
        labelled = video.labelled or range(video.frames)
        frames = sorted({labelled[0], labelled[len(labelled) // 2], labelled[-1]})
        with suppress(DataError):  # training names the damaged ones
            masks, _ = read_case_masks(video, frames, frame_size(video))
            yield from ((number, mask) for mask in masks)


def _measure_region(video: int, mask: Bools) -> _Region:
    moments = cv2.moments(mask.view(np.uint8))
    pixels = moments["m00"]
    if not pixels:
        return _Region(video)
    components, _ = cv2.connectedComponents(mask.view(np.uint8))
    return _Region(
        video,
        pieces=components - 1,  # the background is one of them
        area=pixels / mask.size,
        centre_x=moments["m10"] / pixels,
        centre_y=moments["m01"] / pixels,
        left_share=np.count_nonzero(mask[:, : mask.shape[1] // 2]) / pixels,
    )


def _measure_presence(regions: Sequence[_Region]) -> float:
    """Return the share of the frames that show a class."""
    return float(np.mean([region.area > 0 for region in regions]))


def _is_in_one_piece(regions: Sequence[_Region]) -> bool:
    """Whether most videos show a class, and nearly all its masks are connected."""
    present = [region for region in regions if region.area]
    is_in_most_videos = len({region.video for region in present}) > len({region.video for region in regions}) / 2
    return is_in_most_videos and bool(np.mean([region.pieces == 1 for region in present]) >= _NEARLY_ALL)


def _keeps_to_one_half(regions: Sequence[_Region]) -> bool:
    """Whether most frames show a class, and hardly any of it crosses the middle."""
    if _measure_presence(regions) <= 0.5:
        return False
    left_share = np.mean([region.left_share for region in regions if region.area])
    return not _MOST_ACROSS < left_share < 1 - _MOST_ACROSS


def _are_paired(one: Sequence[_Region], other: Sequence[_Region]) -> bool:
    """Whether two classes have about the same size, and lie side by side in the same order."""
    pairs = [(a, b) for a, b in zip(one, other, strict=True) if a.area and b.area]
    if not pairs:
        return False
    dx = np.array([a.centre_x - b.centre_x for a, b in pairs])
    dy = np.array([a.centre_y - b.centre_y for a, b in pairs])
    sides = np.where(abs(dx) > abs(dy), np.sign(dx), 0)  # 0 where one lies above the other
    size_ratio = np.median([a.area / b.area for a, b in pairs])
    return bool(abs(sides.mean()) >= _LEAST_SIDE_BY_SIDE and 0.5 < size_ratio < 2)
