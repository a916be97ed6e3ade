"""The pipeline steps ``poses`` and ``walk``: track everybody's pose, choose the patient, and measure the gait.

```
poses:  find_poses → describe_people → everybody's joints in each frame, which are stored
walk:   assess_walk → analyse_people → pick_patient → measurements, warnings and the overlay of the result page
```

A step gets its video and the results of earlier steps as a `Work`, and returns its own result as a `Made`, whose
``details`` are stored for later steps. A *walk* is the analysed movement of one person.

Poses are estimated only in some frames, the *analysed* frames. ``frames`` lists their numbers in the video, and a
*frame index* is a position in that list.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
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
from medvid_two_stream.preprocess.pose_tracking import PoseTrack, track_poses
from medvid_two_stream.preprocess.prefetching import PrefetchingReader
from medvid_two_stream.preprocess.reliable_joints import read_reliable_joints
from medvid_two_stream.preprocess.timing import read_times, subsample_frames
from medvid_two_stream.preprocess.tracks import PatientCandidate, pick_patient
from medvid_two_stream.walk.body import SIDES, measure_height
from medvid_two_stream.walk.kinematics import trace_angles
from medvid_two_stream.walk.measures import FrameTimes, explain_no_walk, measure_walk
from medvid_two_stream.walk.parameters import COLUMNS, MIN_WALK_STEPS
from medvid_two_stream.walk.steps import Activity, GaitAnalysis, find_steps

POSE_RATE = 30
"""The approximate rate of pose estimation, in frames per second, if the video has that many frames."""

_MAX_UNREPORTED_S = 0.2  # if the patient's track is shorter than the video by more, a finding says so
# Another person may be the real patient if their `walking_score` times height exceeds this fraction of the patient's.
_MIN_RIVAL_FRACTION = 0.3
_ACTIVITY_WEIGHTS = {Activity.WALKING: 1.0, Activity.TURNING: 0.2, Activity.OTHER: 0.2}
_REST_WEIGHT = 0.01  # of a frame with any other activity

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

    For example, with one person who has a pose in frames 2 and 4::

        {"frames": [0, 2, 4], "times_s": [0.0, 0.033, 0.067], "size": (640, 480),
         "people": [{"places": [1, 2], "joints": …, "visibility": …, "boxes": …, "outlines": …}]}

    ``places`` holds indices into ``frames``. A person's other lists have one entry for each of these indices.
    """
    with ThreadPoolExecutor(1, "medvid-poses") as executor:
        reader = PrefetchingReader(read, frames, executor)
        height, width = reader.read_frame(0).shape[:2]
        tracks = track_poses(landmarker.detect, reader.read_frame, times_s)
    people = [_serialise_track(track, times_s) for track in tracks]
    return {"frames": frames, "times_s": times_s, "size": (width, height), "people": people}


def _serialise_track(track: PoseTrack, times_s: list[float]) -> dict[str, Any]:
    """Return one entry of ``people``; see `describe_people`."""
    poses = track.poses.values()
    return {
        "places": np.searchsorted(times_s, list(track.poses)).tolist(),
        "joints": [pose.joints.round(2).tolist() for pose in poses],
        "visibility": [pose.visibility.round(2).tolist() for pose in poses],
        "boxes": [pose.box.round(2).tolist() for pose in poses],
        "outlines": [[outline.round(1).ravel().tolist() for outline in pose.outlines] for pose in poses],
    }


@dataclass(frozen=True)
class _Person:
    """One tracked person: the entry of ``people`` from `describe_people`, and the gait analysis of its joints."""

    record: Mapping[str, Any]
    walk: GaitAnalysis

    @property
    def frame_indices(self) -> list[int]:
        """The indices of the analysed frames in which the person has a pose."""
        indices: list[int] = self.record["places"]
        return indices

    @property
    def height(self) -> float:
        """The median body height in pixels."""
        return float(np.median(measure_height(np.array(self.record["joints"]))))

    @property
    def feet_y(self) -> float:
        """The median lower edge of the person's box, in pixels. It is larger for people nearer to the camera."""
        return float(np.median([bottom for *_, bottom in self.record["boxes"]]))

    @property
    def span_s(self) -> Array:
        """The times of the first and the last pose."""
        first_and_last = [self.frame_indices[0], self.frame_indices[-1]]
        return np.asarray(self.walk.times_s[first_and_last])

    @property
    def walking_score(self) -> float:
        """The amount of walking, in frames. A frame of other movement counts a fifth, and one at rest hardly at all."""
        return sum(_ACTIVITY_WEIGHTS.get(self.walk.activities[index], _REST_WEIGHT) for index in self.frame_indices)


def analyse_people(poses: Mapping[str, Any], aspect: float = 1.0) -> list[_Person]:
    """Detect everybody's steps in the result of `describe_people`. ``aspect`` is a pixel's width over its height."""
    times_s = np.array(poses["times_s"])
    width, height = poses["size"]
    people = []
    for record in poses["people"]:
        frame_indices = record["places"]
        joints = np.full((len(times_s), len(JOINTS), 2), np.nan)
        joints[frame_indices] = read_reliable_joints(record, width, height) * (aspect, 1)
        visibility = np.full(joints.shape[:2], np.nan)
        visibility[frame_indices] = record["visibility"]
        people.append(_Person(record, find_steps(times_s, joints, visibility)))
    return people


def assess_walk(config: GaitConfig, work: Work) -> Made:
    """Run the step ``walk``: choose the patient and measure the gait. Its stored details are the patient's poses."""
    poses = work.details["poses"]
    aspect = work.case.shown_aspect
    people = analyse_people(poses, aspect)
    if not people:
        return Made(measurements=dict.fromkeys(COLUMNS), refusal="No walk is shown: nobody is in view.")

    candidates = [PatientCandidate(person.walking_score, person.height, person.feet_y) for person in people]
    patient = people[pick_patient(candidates, config.who)]
    others = [person for person in people if person is not patient]

    frames = poses["frames"]
    gait_parameters = measure_walk(patient.walk, frames, work.case.is_timed)
    frame_times = FrameTimes(patient.walk.times_s, frames, work.case.is_timed)

    # A video without a walk is refused if a walk is needed; otherwise it gets a warning.
    no_walk_reason = explain_no_walk(patient.walk)  # empty if the patient walks
    refusal = no_walk_reason if config.needs_walk else ""
    warnings = list(_warn_of_others(patient, others, frame_times))
    if no_walk_reason and not refusal:
        warnings.insert(0, no_walk_reason)

    patient_frames = np.take(frames, patient.frame_indices).tolist()
    return Made(
        details={**patient.record, "frames": patient_frames},
        measurements=dict.fromkeys(COLUMNS),  # every column, still empty; the values are in ``measured``
        measured=gait_parameters,
        findings=[*_describe_tracking(patient, others, frame_times), *_describe_timing(work)],
        cautions=warnings,
        refusal=refusal,
        # What the result page shows: skeleton overlays, activities, heel strikes and angle curves.
        display={
            "frames": frames,
            "numbers": [],
            # Names get their colours in this order. Later ones are less distinct, so common activities come first.
            "colours": [*SIDES, _OTHERS_LABEL, Activity.WALKING, Activity.UNSEEN, Activity.STANDING, *Activity],
            "lines": _list_overlay_lines(patient, others, aspect),
            "classes": list(Activity),
            "activities": patient.walk.activities,
            "events": list(_list_strikes(patient.walk, frames)),
            "curves": {
                axis: {name: curve.round(1).tolist() for name, curve in curves.items()}
                for axis, curves in trace_angles(patient.walk).items()
            },
        },
    )


def _warn_of_others(patient: _Person, others: Sequence[_Person], frame_times: FrameTimes) -> Iterator[str]:
    """Yield a warning for each other person who may be the patient, such as one who has left and come back."""
    advice = "Check on the page that the skeleton lies on the patient."
    patient_start_s, patient_end_s = patient.span_s
    for other in others:
        start_s, end_s = other.span_s
        span_text = frame_times.describe(other.span_s)
        is_walking = other.walk.num_steps >= MIN_WALK_STEPS
        is_seen_with_patient = start_s < patient_end_s and patient_start_s < end_s
        if is_walking and is_seen_with_patient:
            yield f"Several people walk: another one {span_text}. {advice}"
        elif is_walking:
            yield f"The walk {span_text} may be another person's, and is excluded. {advice}"
        elif other.walking_score * other.height > _MIN_RIVAL_FRACTION * patient.walking_score * patient.height:
            yield f"Another person {span_text} may be the patient. {advice}"


def _describe_tracking(patient: _Person, others: Sequence[_Person], frame_times: FrameTimes) -> Iterator[str]:
    """Yield a sentence each on the time and on the people that are excluded from the measurement."""
    tracked_s = np.ptp(patient.span_s)
    video_s = np.ptp(frame_times.times_s)
    if tracked_s < video_s - _MAX_UNREPORTED_S:
        yield f"The person is followed {frame_times.describe(patient.span_s)}, and the rest of the video is excluded."
    if others:
        yield f"The measurement excludes {counted(len(others), 'sighting')} of other people."


def _describe_timing(work: Work) -> Iterator[str]:
    if any(isinstance(note, Remark) and note.code == "slow_motion" for note in work.case.notes):
        yield f"The file is tagged as slow motion or time lapse. Times count {work.case.fps:.4g} frames a second."


def _list_strikes(walk: GaitAnalysis, frames: Sequence[int]) -> Iterator[tuple[str, int, float]]:
    """Yield the label, the frame number in the video, and the time of each heel strike."""
    for bout in walk.bouts:
        for time_s, side in zip(bout.strikes_s, bout.sides, strict=True):
            label = f"{SIDES[side]} heel strike" if bout.has_known_sides else "heel strike"
            frame = round(float(np.interp(time_s, walk.times_s, frames)))
            yield label, frame, round(float(time_s), 2)


def _list_overlay_lines(patient: _Person, others: Sequence[_Person], aspect: float) -> list[list[tuple[str, Any]]]:
    """Return the labelled polylines of each frame: the patient's skeleton, and a box around everybody else."""
    lines: list[list[tuple[str, Any]]] = [[] for _ in patient.walk.times_s]
    for index, detected_joints in zip(patient.frame_indices, patient.record["joints"], strict=True):
        # Draw the joints that the analysis used, back in pixels of the video; where it has none, the detected ones.
        corrected_joints = patient.walk.joints[index] / (aspect, 1)
        joints = np.where(np.isnan(corrected_joints), detected_joints, corrected_joints).round(1)
        lines[index] += [(side, joints[limb].tolist()) for side, limb in zip(SIDES, _SKELETON_INDICES, strict=True)]
    for other in others:
        for index, (left, top, right, bottom) in zip(other.frame_indices, other.record["boxes"], strict=True):
            corners = [(left, top), (right, top), (right, bottom), (left, bottom), (left, top)]
            lines[index].append((_OTHERS_LABEL, corners))
    return lines
