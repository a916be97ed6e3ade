"""The pipeline steps ``poses`` and ``walk``: track everybody's pose, choose the patient, and measure the gait.

A "walk" is the analysed movement of one person. Distances "in heights" are fractions of that person's body height.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np

from medvid.formatting import counted
from medvid_core import Remark
from medvid_core.arrays import Array
from medvid_standard.prepare import Made, Work
from medvid_two_stream.config import JOINTS
from medvid_two_stream.preprocess.config import GaitConfig
from medvid_two_stream.preprocess.landmarker import Landmarker
from medvid_two_stream.preprocess.pose_tracking import track_poses
from medvid_two_stream.preprocess.timing import read_times, subsample_frames
from medvid_two_stream.preprocess.tracks import pick_patient
from medvid_two_stream.walk.body import ANKLES, SIDES, measure_height
from medvid_two_stream.walk.measures import (
    COLUMNS,
    MIN_WALK_STEPS,
    FrameTimes,
    explain_no_walk,
    measure_walk,
    trace_angles,
)
from medvid_two_stream.walk.steps import Activity, GaitAnalysis, find_steps

POSE_RATE = 30
"""The approximate rate of pose estimation, in frames per second, if the video has that many frames."""

_CHUNK_FRAMES = 10  # frames that are read together
_EDGE_MARGIN = 0.15  # in heights: nearer to the side of the frame, a leg or the trunk may be cut off
_FOOT_LENGTH = 0.15  # in heights
_OTHERS_LABEL = "not measured"
_SKELETON_JOINTS = ("wrist", "elbow", "shoulder", "hip", "knee", "ankle", "heel", "toe")
_SKELETON_INDICES = [[JOINTS.index(f"{side} {name}") for name in _SKELETON_JOINTS] for side in SIDES]


def find_poses(landmarker: Landmarker, work: Work) -> Made:
    """Run the step ``poses``: track everybody. Its stored details are the result of `describe_people`."""
    times_s = read_times(work)
    frames = subsample_frames(times_s, POSE_RATE)
    return Made(details=describe_people(landmarker, work.read, frames, [times_s[frame] for frame in frames]))


def describe_people(
    landmarker: Landmarker, read: Callable[[Sequence[int]], Array], frames: list[int], times_s: list[float]
) -> dict[str, Any]:
    """Track everybody through the given frames, and return their poses as JSON-serialisable data.

    In each entry of ``people``, ``places`` holds the indices into ``frames`` at which that person has a pose.
    """
    with _read_ahead(read, frames) as read_frame:
        size = read_frame(0).shape[1::-1]
        trails = track_poses(landmarker.detect, read_frame, times_s)
    people = [
        {
            "places": np.searchsorted(times_s, list(trail.poses)).tolist(),
            "joints": [pose.joints.round(2).tolist() for pose in trail.poses.values()],
            "visibility": [pose.visibility.round(2).tolist() for pose in trail.poses.values()],
            "boxes": [pose.box.round(2).tolist() for pose in trail.poses.values()],
            "outlines": [
                [outline.round(1).ravel().tolist() for outline in pose.outlines] for pose in trail.poses.values()
            ],
        }
        for trail in trails
    ]
    return {"frames": frames, "times_s": times_s, "size": size, "people": people}


@contextmanager
def _read_ahead(read: Callable[[Sequence[int]], Array], frames: list[int]) -> Iterator[Callable[[int], Array]]:
    """Yield a function that returns a frame by its index into ``frames``. A thread prefetches the next chunk."""
    chunks: dict[int, Future[Array]] = {}
    previous_index = -1

    def submit_chunk(chunk_index: int) -> Future[Array]:
        return reader.submit(read, frames[chunk_index * _CHUNK_FRAMES : (chunk_index + 1) * _CHUNK_FRAMES])

    def read_frame(index: int) -> Array:
        nonlocal chunks, previous_index
        current_chunk = index // _CHUNK_FRAMES
        needed_chunks = [current_chunk]
        is_forward = index > previous_index
        if is_forward and (current_chunk + 1) * _CHUNK_FRAMES < len(frames):
            needed_chunks.append(current_chunk + 1)
        chunks = {chunk_index: chunks.get(chunk_index) or submit_chunk(chunk_index) for chunk_index in needed_chunks}
        previous_index = index
        return np.asarray(chunks[current_chunk].result()[index % _CHUNK_FRAMES])

    with ThreadPoolExecutor(1, "medvid-poses") as reader:
        yield read_frame


@dataclass(frozen=True)
class _Person:
    """One tracked person: the entry of ``people`` from `describe_people`, and the gait analysis of its joints."""

    record: Mapping[str, Any]
    walk: GaitAnalysis

    @property
    def height(self) -> float:
        """The median body height in pixels."""
        return float(np.median(measure_height(np.array(self.record["joints"]))))

    @property
    def feet_y(self) -> float:
        """The median lower edge of the person's box, in pixels. It is larger for people nearer to the camera."""
        return float(np.median([box[3] for box in self.record["boxes"]]))

    @property
    def span_s(self) -> Array:
        """The times of the first and the last pose."""
        return np.asarray(self.walk.times_s[np.take(self.record["places"], [0, -1])])

    @property
    def score(self) -> float:
        """The amount of walking, in frames. A frame of other movement counts a fifth, and one at rest hardly at all."""
        weights = {Activity.WALKING: 1.0, Activity.TURNING: 0.2, Activity.OTHER: 0.2}
        return sum(weights.get(self.walk.activities[index], 0.01) for index in self.record["places"])


def analyse_people(poses: Mapping[str, Any], aspect: float = 1.0) -> list[_Person]:
    """Detect everybody's steps in the result of `describe_people`. ``aspect`` is a pixel's width over its height."""
    times_s = np.array(poses["times_s"])
    width, height = poses["size"]
    people = []
    for record in poses["people"]:
        detected_joints = np.array(record["joints"])
        centres_x = np.median(detected_joints[..., 0], axis=1)
        margin = _EDGE_MARGIN * np.median(measure_height(detected_joints))
        # Discard unreliable poses and joints: merged legs, people at the frame's side, and joints below the frame.
        detected_joints[_find_merged_legs(detected_joints, record["outlines"])] = np.nan
        if width > 6 * margin:  # in a narrower frame, people are near its sides all the time
            detected_joints[np.minimum(centres_x, width - centres_x) < margin] = np.nan
        detected_joints[detected_joints[..., 1] > height] = np.nan
        joints = np.full((len(times_s), len(JOINTS), 2), np.nan)
        joints[record["places"]] = detected_joints * (aspect, 1)
        visibility = np.full(joints.shape[:2], np.nan)
        visibility[record["places"]] = record["visibility"]
        people.append(_Person(record, find_steps(times_s, joints, visibility)))
    return people


def _find_merged_legs(joints: Array, outlines: Sequence[Any]) -> Array:
    """Return a mask of the poses whose two legs both lie on one real leg, as happens when the network confuses sides.

    The person's mask then still shows both feet, and so exceeds the span of the foot joints by more than usual.
    """
    height = np.median(measure_height(joints))
    excess = []
    for foot_joints, polygons in zip(joints[:, ANKLES.start :], outlines, strict=True):
        x, y = np.concatenate(polygons).reshape(-1, 2).T
        is_low = abs(y - foot_joints[:, 1].mean()) < _FOOT_LENGTH * height
        excess.append(np.ptp([*x[is_low], *foot_joints[:, 0]]) - np.ptp(foot_joints[:, 0]))
    return np.asarray(excess > np.median(excess) + _FOOT_LENGTH * height)


def assess_walk(config: GaitConfig, work: Work) -> Made:
    """Run the step ``walk``: choose the patient and measure the gait. Its stored details are the patient's poses."""
    poses = work.details["poses"]
    aspect = work.case.shown_aspect
    people = analyse_people(poses, aspect)
    if not people:
        return Made(measurements=dict.fromkeys(COLUMNS), refusal="No walk is shown: nobody is in view.")
    patient_index = pick_patient([(person.score, person.height, person.feet_y) for person in people], config.who)
    patient = people[patient_index]
    others = [person for person in people if person is not patient]
    measured = measure_walk(patient.walk, poses["frames"], work.case.is_timed)
    clock = FrameTimes(patient.walk.times_s, poses["frames"], work.case.is_timed)
    no_walk_reason = explain_no_walk(patient.walk)
    cautions = list(_warn_of_others(patient, others, clock))
    if no_walk_reason and not config.needs_walk:
        cautions.insert(0, no_walk_reason)
    return Made(
        details={**patient.record, "frames": np.take(poses["frames"], patient.record["places"]).tolist()},
        measurements=dict.fromkeys(COLUMNS),
        measured=measured,
        findings=[*_describe_tracking(patient, others, clock), *_describe_timing(work)],
        cautions=cautions,
        refusal=no_walk_reason if config.needs_walk else "",
        display={
            "frames": poses["frames"],
            "numbers": [],
            # later colours are less distinct, so the common activities come first
            "colours": [*SIDES, _OTHERS_LABEL, Activity.WALKING, Activity.UNSEEN, Activity.STANDING, *Activity],
            "lines": _list_overlay_lines(patient, others, aspect),
            "classes": list(Activity),
            "activities": patient.walk.activities,
            "events": list(_list_strikes(patient.walk, poses["frames"])),
            "curves": {
                axis: {name: curve.round(1).tolist() for name, curve in curves.items()}
                for axis, curves in trace_angles(patient.walk).items()
            },
        },
    )


def _describe_tracking(patient: _Person, others: Sequence[_Person], clock: FrameTimes) -> Iterator[str]:
    if np.ptp(patient.span_s) < np.ptp(clock.times_s) - 0.2:
        yield f"The person is followed {clock.describe(patient.span_s)}, and the rest of the video is left out."
    if others:
        yield f"Left out: {counted(len(others), 'sighting')} of other people."


def _describe_timing(work: Work) -> Iterator[str]:
    if any(isinstance(note, Remark) and note.code == "slow_motion" for note in work.case.notes):
        yield f"The file is tagged as slow motion or time lapse. Times count {work.case.fps:.4g} frames a second."


def _warn_of_others(patient: _Person, others: Sequence[_Person], clock: FrameTimes) -> Iterator[str]:
    """Yield a warning for each other person who may be the patient, such as one who has left and come back."""
    advice = "Check on the page that the skeleton lies on the patient."
    for other in others:
        start_s, end_s = other.span_s
        span_text = clock.describe(other.span_s)
        if other.walk.steps >= MIN_WALK_STEPS and start_s < patient.span_s[1] and patient.span_s[0] < end_s:
            yield f"Several people walk: another one {span_text}. {advice}"
        elif other.walk.steps >= MIN_WALK_STEPS:
            yield f"The walk {span_text} may be another person's, and is left out. {advice}"
        elif other.score * other.height > 0.3 * patient.score * patient.height:
            yield f"Another person {span_text} may be the patient. {advice}"


def _list_strikes(walk: GaitAnalysis, frames: Sequence[int]) -> Iterator[tuple[str, int, float]]:
    """Yield the label, the frame index and the time of each heel strike."""
    for bout in walk.bouts:
        for time_s, side in zip(bout.strikes_s, bout.sides, strict=True):
            label = f"{SIDES[side]} heel strike" if bout.has_known_sides else "heel strike"
            yield label, round(float(np.interp(time_s, walk.times_s, frames))), round(float(time_s), 2)


def _list_overlay_lines(patient: _Person, others: Sequence[_Person], aspect: float) -> list[list[tuple[str, Any]]]:
    """Return the labelled polylines of each frame: the patient's skeleton, and a box around everybody else."""
    lines: list[list[tuple[str, Any]]] = [[] for _ in patient.walk.times_s]
    for index, detected_joints in zip(patient.record["places"], patient.record["joints"], strict=True):
        corrected_joints = patient.walk.joints[index] / (aspect, 1)
        joints = np.where(np.isnan(corrected_joints), detected_joints, corrected_joints).round(1)
        lines[index] += [(side, joints[limb].tolist()) for side, limb in zip(SIDES, _SKELETON_INDICES, strict=True)]
    for other in others:
        for index, (left, top, right, bottom) in zip(other.record["places"], other.record["boxes"], strict=True):
            corners = [(left, top), (right, top), (right, bottom), (left, bottom), (left, top)]
            lines[index].append((_OTHERS_LABEL, corners))
    return lines
