"""Find the anatomical context of the left ventricle: the direction of its base, its mitral plane, and the sector edge.

The method of discs needs to know which end of the ventricle is its *base* (at the mitral valve, opposite the apex). The
shape of the cavity alone can mislead, so the other classes of the mask and the ultrasound sector are used as well.

Several frames vote on the direction of the base, each with the cues of `medvid.measuring.base_direction`. The result is
a `Surroundings` for each frame. ``aspect`` is the width of a pixel over its height.
"""

import functools
import math
import threading
from collections.abc import Callable

import cv2
import numpy as np

from medvid.measuring.base_direction import (
    BaseEvidence,
    HeartLabels,
    ImagingSector,
    choose_base_direction,
    collect_evidence,
)
from medvid.measuring.sector import find_imaging_area
from medvid.measuring.shapes import dilate_mask
from medvid.measuring.ventricle import NO_SURROUNDINGS, Surroundings
from medvid.measuring.vocabulary import find_term
from medvid_core.arrays import Array, Floats
from medvid_core.data.cases import Case
from medvid_core.data.readers import iterate_images
from medvid_core.specs import OutputSpec

_SECTOR_SEARCH_FRAMES = 8
_SECTOR_SEARCH_SIDE = 192
"""The sector is sought in this many evenly spaced frames, which are scaled down to this longer side."""

_SECTOR_EDGE_WIDTH = 2
"""The width of the sector's edge, in pixels of those small frames."""

_MAX_VOTING_FRAMES = 15
"""At most this many evenly spaced frames vote on the direction of the base."""


def find_class(output: OutputSpec, name: str) -> int | None:
    """Return the mask value of a structure of the vocabulary; None unless exactly one class has a name for it."""
    values = [
        value
        for value, class_name in enumerate(output.mask_classes)
        if value and find_term(class_name) == find_term(name)
    ]
    return values[0] if len(values) == 1 else None


def find_sector(case: Case, shape: tuple[int, ...]) -> ImagingSector | None:
    """Return the sector of a video, for masks of this shape that cover its whole frames."""
    if "video" not in case.streams:
        return None
    zoom = min(1.0, _SECTOR_SEARCH_SIDE / max(shape))
    small_height = max(1, round(shape[0] * zoom))
    small_width = max(1, round(shape[1] * zoom))
    indices = np.unique(np.linspace(0, case.frames - 1, _SECTOR_SEARCH_FRAMES).round().astype(int)).tolist()
    small_frames = []
    for _, image in iterate_images(case.streams["video"], indices):
        brightest_channel = functools.reduce(cv2.max, cv2.split(image))
        small_frames.append(cv2.resize(brightest_channel, (small_width, small_height), interpolation=cv2.INTER_AREA))
    imaging_area = find_imaging_area(np.stack(small_frames))
    if imaging_area.direction_deg is None:
        return None
    outside = cv2.resize((~imaging_area.inside).view(np.uint8), shape[::-1], interpolation=cv2.INTER_NEAREST) > 0
    edge = dilate_mask(outside, math.ceil(_SECTOR_EDGE_WIDTH / zoom)) & ~outside
    angle = math.radians(imaging_area.direction_deg)
    direction = np.array([math.cos(angle), math.sin(angle)])
    return ImagingSector(area=int(np.count_nonzero(~outside)), edge=edge, direction=direction)


def find_frame_surroundings(
    classes: Array, output: OutputSpec, sector: ImagingSector | None, aspect: float = 1.0
) -> Surroundings:
    """Return the surroundings in the class map [H,W] of a single frame; see `make_surroundings_finder`."""
    return make_surroundings_finder(lambda frame: classes, range(1), output, sector, aspect)(0)


def make_surroundings_finder(
    read_mask: Callable[[int], Array], frames: range, output: OutputSpec, sector: ImagingSector | None, aspect: float
) -> Callable[[int], Surroundings]:
    """Return a function from a frame's index to the cavity's `Surroundings`, for frames that show the same view.

    The frames decide together in which direction the base lies. An opening in a single frame only sets the tilt of the
    mitral plane, and only if it faces that way. The function may be called from several threads.
    """
    labels = HeartLabels(
        cavity=find_class(output, "lv"), wall=find_class(output, "myo"), atrium=find_class(output, "la")
    )
    return _SurroundingsFinder(read_mask, frames, labels, sector, aspect).find


class _SurroundingsFinder:
    """The state of `make_surroundings_finder`. No mask is read before the first call of `find`."""

    def __init__(
        self,
        read_mask: Callable[[int], Array],
        frames: range,
        labels: HeartLabels,
        sector: ImagingSector | None,
        aspect: float,
    ) -> None:
        self._read_mask = read_mask
        self._frames = frames
        self._labels = labels
        self._sector = sector
        self._pixel = np.array([1.0, aspect])
        self._voting_lock = threading.Lock()  # so that the votes are collected only once

    def find(self, frame: int) -> Surroundings:
        """Return the surroundings of the cavity in a frame."""
        with self._voting_lock:
            votes = self._votes
        evidence = votes[frame] if frame in votes else self._collect_evidence(frame)
        if evidence is None:
            return NO_SURROUNDINGS
        towards_base = self._voted_direction if votes else choose_base_direction([evidence])
        along_base = evidence.fit_mitral_plane(towards_base)
        # Both directions are in square pixels. Dividing by the pixel's size gives rows and columns of the mask.
        return Surroundings(
            towards_base=towards_base / self._pixel,
            along_base=None if along_base is None else along_base / self._pixel,
            sector_edge=evidence.sector.edge if evidence.sector else None,
        )

    @functools.cached_property
    def _votes(self) -> dict[int, BaseEvidence]:
        """The evidence of each voting frame that shows a cavity."""
        step = math.ceil(len(self._frames) / _MAX_VOTING_FRAMES)
        evidence_by_frame = {frame: self._collect_evidence(frame) for frame in self._frames[::step]}
        return {frame: evidence for frame, evidence in evidence_by_frame.items() if evidence}

    @functools.cached_property
    def _voted_direction(self) -> Floats:
        return choose_base_direction(self._votes.values())

    def _collect_evidence(self, frame: int) -> BaseEvidence | None:
        return collect_evidence(self._read_mask(frame), self._labels, self._sector, self._pixel)
