"""Find out whether videos show a walker, so that a plan can follow one."""

import importlib.util
import math
import statistics
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal

import numpy as np

from medvid_core import read_images
from medvid_core.data.cases import Case
from medvid_core.errors import CheckpointError, ConfigError, DataError
from medvid_core.plan import Choice
from medvid_core.specs import Settings, Weights
from medvid_core.weights import downloads
from medvid_two_stream.parts import POSE
from medvid_two_stream.preprocess.assessing import analyse_people, describe_people
from medvid_two_stream.preprocess.background import Scene
from medvid_two_stream.preprocess.boxes import Boxes, centres
from medvid_two_stream.preprocess.config import BACKGROUND, POSES, WHOLE, GaitConfig
from medvid_two_stream.preprocess.person import is_walk
from medvid_two_stream.preprocess.pose import Landmarker
from medvid_two_stream.preprocess.timing import USUAL_RATE
from medvid_two_stream.preprocess.tracks import GAP_S, choose, fill, link
from medvid_two_stream.walk.measures import FEWEST_STEPS

VIDEOS, FRAMES_PER_S, SECONDS = 12, 12, 10
"""So many videos are looked at, with about this rate and for at most this long."""

UPRIGHT = 1.2
"""A walker is so many times as tall as wide."""

_POSE_VIDEOS, _POSE_SECONDS = 6, 4
"""The pose network is slower, and looks at less."""

_LEAST_HEIGHT = 100
"""Pixels: for smaller people before a still camera, the differences from the empty scene are more reliable."""

_WALK_RATE = 15
"""The frames a second that a network needs of a walk."""

_SWING_S, _REVISITED = 1.0, 0.9
"""Legs that walk in place cover more than this share of their path again and again within this time."""


def choose_framing(
    cases: Sequence[Case],
    settings: Settings,
    lacking: Mapping[str, CheckpointError] | None = None,
    only_measures: bool = False,
) -> Choice | None:
    """Choose how the patient is followed, and at which rate; see `Candidate.inspect`."""
    given = settings.get("preprocess.person")
    if only_measures and given and given not in POSES:
        return None
    landmarker = Landmarker("person", given or POSE.name, "")
    obstacle = _find_obstacle(landmarker, (lacking or {}).get(landmarker.name)) if landmarker.name in POSES else ""
    if only_measures and not obstacle:
        return Choice("walker", "a pose network follows the patient", {"preprocess.person": landmarker.name})
    person, needs_walk, reasons = _choose_method(_spread(cases, VIDEOS), landmarker, bool(given), obstacle)
    needs_walk = bool(settings.get("preprocess.needs_walk", needs_walk))
    chosen: dict[str, Any] = {"preprocess.person": person} | ({"preprocess.needs_walk": True} if needs_walk else {})
    if person in (*POSES, BACKGROUND):
        chosen["preprocess.mask"] = person
    if person in POSES:
        chosen["preprocess.joints"] = person
    what = "the network sees whole frames" if person == WHOLE else "the network follows the walker"
    if "preprocess.stride" not in settings and (rate := _choose_rate(cases, person == WHOLE)):
        chosen["preprocess.rate"] = settings.get("preprocess.rate", rate)
        what += f", {chosen['preprocess.rate']:.3g} times a second"
    what += ". A video without a walk gets no class" * needs_walk
    return Choice("walker", ". ".join([what, *reasons]), chosen)


def _choose_method(
    sample: Sequence[Case], landmarker: Landmarker, is_given: bool, obstacle: str
) -> tuple[str, bool, list[str]]:
    """Return ``preprocess.person``, whether the videos show walks, and the evidence."""
    if is_given and (obstacle or landmarker.name not in POSES):
        return landmarker.name, False, []
    reason = f"No walk is measured: {obstacle}"
    by_pose = None
    if not obstacle:
        looked, heights, walks = _count_people(landmarker, sample)
        reason = f"A pose network finds people in {len(heights)} of {looked} videos, and a walk in {walks}"
        if is_given or 2 * len(heights) > looked:
            by_pose = landmarker.name, 3 * walks >= looked > 0, [reason]
            if is_given or statistics.median(heights) >= _LEAST_HEIGHT:
                return by_pose
            reason += f", but it often loses people of under {_LEAST_HEIGHT} pixels"
    motions = [_classify_motion(case) for case in sample]
    evidence = f"In {motions.count('crosses')} of {len(sample)} videos, an upright figure crosses a still scene"
    if 2 * motions.count("crosses") > len(sample):
        return BACKGROUND, True, [evidence, reason]
    if staying := motions.count("stays"):
        evidence += f", and in {staying}, what moves stays in place, as on a treadmill"
    return by_pose or (WHOLE, False, [evidence, reason])


def _spread(cases: Sequence[Case], most: int) -> list[Case]:
    """Return at most so many cases, from all parts of the list."""
    count = min(most, len(cases))
    return [cases[number * len(cases) // count] for number in range(count)]


def find_missing_network(settings: Settings) -> Weights | None:
    """Return the pose network if `choose_framing` could use it, but its file is missing."""
    is_wanted = (settings.get("preprocess.person") or POSE.name) == POSE.name
    is_missing = is_wanted and not (downloads() / POSE.file).is_file()
    return POSE if is_missing and importlib.util.find_spec("mediapipe") else None


def _find_obstacle(landmarker: Landmarker, failed: CheckpointError | None) -> str:
    """Return what the pose network lacks, and how to get it; ``failed`` is the error of its download."""
    failure = ""
    if failed:
        failure = f"its download has failed ({getattr(failed.__cause__, 'reason', failed.__cause__ or failed)}), and "
    try:
        landmarker.settings()
    except (ConfigError, CheckpointError) as error:
        return failure + str(error).rstrip(". ")
    return ""


def _count_people(landmarker: Landmarker, sample: Sequence[Case]) -> tuple[int, list[float], int]:
    """Return the number of videos seen, the tallest person's height in each that has any, and the number of walks."""
    looked, heights, walks = 0, [], 0
    for case in _spread(sample, _POSE_VIDEOS):
        fps = case.fps or USUAL_RATE
        first = max(0, math.floor(case.frames - _POSE_SECONDS * fps) // 2)
        frames = list(range(first, case.frames - first, max(1, round(fps / FRAMES_PER_S))))
        with suppress(DataError):  # preparing it says why it cannot be read
            read = partial(read_images, case.streams["video"])
            found = analyse_people(describe_people(landmarker, read, frames, [frame / fps for frame in frames]))
            looked += 1
            heights += sorted(person.height for person in found)[-1:]
            walks += any(person.walk.steps >= FEWEST_STEPS for person in found)
    return looked, heights, walks


def _choose_rate(cases: Sequence[Case], is_whole: bool) -> float:
    """Return a rate that takes every n-th frame of the usual video; 0 if rates are unknown, or frames are visits."""
    rates = [case.fps for case in cases if case.fps and case.fps >= 1]
    if 2 * len(rates) <= len(cases):
        return 0.0
    usual = statistics.median_low(rates)
    return round(usual / (GaitConfig.stride if is_whole else max(1, round(usual / _WALK_RATE))), 3)


def _classify_motion(case: Case) -> Literal["crosses", "stays", "other"]:
    """Tell an upright figure that crosses the scene from motion that stays in place, and from anything else."""
    fps, read = case.fps or USUAL_RATE, partial(read_images, case.streams["video"])
    stride = max(1, round(fps / FRAMES_PER_S))
    first = max(0, round(case.frames - SECONDS * fps) // 2)
    frames, most_missing = range(first, case.frames - first, stride), round(GAP_S * fps / stride)
    try:
        scene = Scene(read, case.frames)
        found = [scene.people(scene.small([frame])[0]) for frame in frames]
        track = choose(link(found, most_missing), "walker", len(frames), read([0]).shape[2])
    except DataError:  # the camera moves, nothing is tracked, or the file is damaged
        return "other"
    _, boxes = fill(track, most_missing)
    if _measure_revisits(found, boxes, round(_SWING_S * fps / stride)) > _REVISITED:
        return "stays"
    width, height = np.median(boxes[:, 2:] - boxes[:, :2], axis=0)
    crosses = height >= UPRIGHT * width and is_walk(track, stride / fps)
    return "crosses" if crosses else "other"


def _measure_revisits(found: Sequence[Boxes], track: Boxes, swing_frames: int) -> float:
    """Return the share of a track's path on which something moves during a typical swing of a leg.

    A body that stays in place becomes part of the empty scene, and each leg then looks like an upright figure. But
    legs keep coming back, whereas a walker who crosses leaves the path empty.
    """
    path = np.arange(track[:, 0].min(), track[:, 2].max())
    level = np.median(centres(track)[:, 1])
    is_covered = np.zeros((len(found), len(path)), bool)
    for frame, boxes in enumerate(found):
        for left, top, right, bottom in boxes:
            if top <= level <= bottom:
                is_covered[frame] |= (left <= path) & (path < right)
    window = max(1, min(swing_frames, len(found) // 2))
    swept = np.lib.stride_tricks.sliding_window_view(is_covered, window, axis=0).any(-1)
    return float(swept.sum(1).mean() / max(1, int(is_covered.any(0).sum())))
