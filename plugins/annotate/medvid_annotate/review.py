"""Choose the model-labelled frames that a person should look at."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

REASONS = {
    "disagree": "forwards and backwards disagree",
    "lost": "the object is lost or has left",
    "absent": "the object is absent from a drawn frame nearby",
    "unsure": "SAM 2 is unsure of the outline",
    "size": "its size differs from the drawn one",
    "jump": "the mask jumps",
    "far": "far from a drawn frame",
}

LEAST_DOUBT = 0.2
_ALIKE = 0.9
"""Neighbours with this share of a frame's doubt belong to its stretch."""


@dataclass(frozen=True)
class Doubt:
    """A frame to review.

    Attributes:
        video: the name of its video.
        frame: its number, from 0.
        doubt: from 0 to 1. It ranks frames, and is no probability.
        reason: what contributes most to it.
        first: the first of the neighbours that it stands for.
        last: the last of them.
    """

    video: str
    frame: int
    doubt: float
    reason: str
    first: int
    last: int


def combined(doubts: Mapping[str, float]) -> float:
    """Return the doubt from several reasons, which count alike and as if they were independent."""
    return 1 - math.prod(1 - min(max(doubt, 0.0), 0.95) for doubt in doubts.values())


def worst_frames(video: str, frames: int, doubts: Mapping[int, tuple[float, str]]) -> Iterator[Doubt]:
    """Yield the doubtful frames of a video, worst first, and one for each stretch.

    A correction mends its neighbours too. So a frame stands for a twentieth of the video on either side, and for all
    adjoining frames that are about as doubtful, but never for any beyond a drawn frame.
    """
    free, gap = set(doubts), max(3, frames // 20)
    for frame in sorted(doubts, key=lambda frame: (-doubts[frame][0], frame)):
        doubt, reason = doubts[frame]
        if doubt < LEAST_DOUBT:
            return
        if frame not in free:
            continue
        ends = []
        for step in (-1, 1):
            end = frame
            while end + step in free and (abs(end - frame) < gap or doubts[end + step][0] >= _ALIKE * doubt):
                end += step
            ends.append(end)
        free.difference_update(range(ends[0], ends[1] + 1))
        yield Doubt(video, frame, doubt, reason, ends[0], ends[1])
