"""Find out whether videos show a walker, so that a plan can follow one."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

import numpy as np

from medvid_core.data import Case, read_images
from medvid_core.errors import DataError
from medvid_core.plan import Choice
from medvid_core.specs import Settings
from medvid_two_stream.preprocess.background import Scene
from medvid_two_stream.preprocess.boxes import centres
from medvid_two_stream.preprocess.config import BACKGROUND, WHOLE
from medvid_two_stream.preprocess.person import USUAL_RATE
from medvid_two_stream.preprocess.tracks import GAP_S, choose, fill, link

VIDEOS, FRAMES_PER_S, SECONDS = 12, 12, 10
"""So many videos are looked at, with about this rate and for at most this long."""

UPRIGHT, WALKED, IN_VIEW_S = 1.2, 0.5, 1.0
"""A walker is so many times as tall as wide, moves sideways by this share of the height, and is seen for this long."""


def choose_framing(cases: Sequence[Case], settings: Settings) -> Choice | None:
    """Follow the walker if all sampled videos show one, and else keep whole frames; see `Candidate.inspect`."""
    if "preprocess.person" in settings:
        return None
    sample = cases[:: max(1, math.ceil(len(cases) / VIDEOS))]
    walkers = sum(map(shows_walker, sample))
    evidence = f"in {walkers} of {len(sample)} videos, an upright figure crosses a still scene"
    if sample and walkers == len(sample):
        reason = f"the network follows the walker: {evidence}. A video without a walker cannot be used"
        return Choice("walker", reason, {"preprocess.person": BACKGROUND})
    advice = "If people walk before a moving camera, choose a detector with preprocess.person"
    return Choice("walker", f"the network sees whole frames: {evidence}. {advice}", {"preprocess.person": WHOLE})


def shows_walker(case: Case) -> bool:
    """Whether the differences from the empty scene hold an upright figure that moves sideways."""
    fps, read = case.fps or USUAL_RATE, partial(read_images, case.streams["video"])
    stride = max(1, round(fps / FRAMES_PER_S))
    first = max(0, round(case.frames - SECONDS * fps) // 2)
    frames, most_missing = range(first, case.frames - first, stride), round(GAP_S * fps / stride)
    try:
        scene = Scene(read, case.frames)
        found = [scene.people(scene.small([frame])[0]) for frame in frames]
        track = choose(link(found, most_missing), "walker", len(frames), read([0]).shape[2])
    except DataError:  # the camera moves, nothing is tracked, or the file is damaged
        return False
    _, boxes = fill(track, most_missing)
    width, height = np.median(boxes[:, 2:] - boxes[:, :2], axis=0)
    walked = np.ptp(centres(boxes)[:, 0])
    return bool(height >= UPRIGHT * width and walked >= WALKED * height and len(boxes) * stride >= IN_VIEW_S * fps)
