"""End diastole and end systole in predicted masks of the left ventricle, where no annotation names them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from medvid_core.metrics.base import Floats
from medvid_standard.metrics.ejection_fraction import summed_discs
from medvid_standard.metrics.ventricle import DISCS, discs

_JUMP = 0.5
"""No heart changes by this share of its largest volume from one frame to the next."""
_IN_ONE_PIECE = 0.75
"""Only the largest piece of a mask is measured: it must hold this share of the area."""


@dataclass(frozen=True)
class Beat:
    """The largest and the smallest ventricle of a video.

    Attributes:
        frames: their frames, counted from 0; empty if they were not measured.
        discs: their discs [2,DISCS+1], see `medvid_standard.metrics.ventricle.discs`; empty likewise.
        obstacle: why they were not measured.
    """

    frames: tuple[int, ...]
    discs: Floats
    obstacle: str = ""


def find_beat(masks: Iterable[npt.NDArray[np.bool_]], pixel: tuple[float, float]) -> Beat:
    """Measure the cavity [H,W] in every frame, unless a mask has failed; ``pixel`` is a pixel's height and width."""
    measured, areas = map(np.array, zip(*((discs(mask, pixel), mask.sum()) for mask in masks), strict=True))
    volumes = np.array([summed_discs(each, each) for each in measured])
    pieces = measured[:, :DISCS].mean(1) * measured[:, DISCS] / np.prod(pixel)  # their areas in pixels
    if np.isnan(volumes).any():
        obstacle = "the ventricle was not found in every frame"
    elif (pieces < _IN_ONE_PIECE * areas).any():
        obstacle = "the ventricle falls into pieces"
    elif np.abs(np.diff(volumes)).max(initial=0) > _JUMP * volumes.max():
        obstacle = "the ventricle's size jumps between frames"
    elif volumes.min() == volumes.max():
        obstacle = "the mask does not move"
    else:
        ends = [int(volumes.argmax()), int(volumes.argmin())]
        return Beat(tuple(ends), measured[ends])
    return Beat((), measured[:0], obstacle)
