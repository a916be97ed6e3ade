"""Tracking by detection: the boxes of successive frames are linked into tracks, and the patient's track is chosen.

```
boxes of each frame → link_detections → tracks → choose_patient_track → interpolate_track → one box per frame
```

A box is (left, top, right, bottom) in pixels. A "merged" box is one detection that contains two people.
"""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from medvid_core.errors import DataError
from medvid_two_stream.preprocess.boxes import Boxes, compute_centres, compute_iou
from medvid_two_stream.preprocess.matching import contains_two_people, match_boxes
from medvid_two_stream.preprocess.stationary import fit_stationary_box

MAX_GAP_S = 0.5
"""The longest gap, in seconds, that a track bridges with interpolated boxes. A longer gap ends a segment."""

MIN_TRACK_FRAMES = 4
"""Smallest number of frames in which a person must be tracked."""

_NUM_RECENT_BOXES = 15  # number of recent boxes that determine a person's size
_NUM_VELOCITY_BOXES = 6  # number of recent boxes from which the velocity is estimated
_DUPLICATE_IOU = 0.5  # intersection over union above which two boxes show the same person
_COMPANION_RATIO = 0.6  # people with this fraction of the best score and height walk about as far and as long
_FEET_TOLERANCE = 0.03  # fraction of the height: if feet differ by less, people are equally near to the camera


class PatientCandidate(NamedTuple):
    """A tracked person: a score for the amount of walking, and the body height and the y of the feet in pixels."""

    score: float
    height: float
    feet_y: float


@dataclass(eq=False)
class BoxTrack:
    """The bounding boxes of one person over time.

    Attributes:
        frames: the rising indices of the frames that have a box of this person alone.
        boxes: the box in each of these frames.
        merged_frames: the indices of the frames in which one box contains this person and another.
    """

    frames: list[int] = field(default_factory=list)
    boxes: list[Boxes] = field(default_factory=list)
    merged_frames: list[int] = field(default_factory=list)

    @property
    def last_frame(self) -> int:
        """The last frame that shows the person, alone or not."""
        return max(self.frames[-1:] + self.merged_frames[-1:])

    @property
    def heights(self) -> Boxes:
        """The height of every box."""
        return np.array([float(bottom - top) for _, top, _, bottom in self.boxes])

    @property
    def feet_y(self) -> float:
        """The median lower edge of the boxes. It is larger for people nearer to the camera."""
        return float(np.median([bottom for *_, bottom in self.boxes]))

    def estimate_size(self) -> tuple[float, float]:
        """Return the median width and height of the recent boxes."""
        recent_boxes = self.boxes[-_NUM_RECENT_BOXES:]  # for so few, NumPy's median takes many times as long
        width = statistics.median(right - left for left, _, right, _ in recent_boxes)
        height = statistics.median(bottom - top for _, top, _, bottom in recent_boxes)
        return float(width), float(height)

    def predict_box(self, frame: int) -> Boxes:
        """Predict the box in a frame, assuming that the velocity of the last few frames stays constant."""
        if len(self.frames) < 2:
            return self.boxes[-1]
        earlier = max(0, len(self.frames) - _NUM_VELOCITY_BOXES)
        num_frames = self.frames[-1] - self.frames[earlier]
        displacement = (compute_centres(self.boxes[-1][None]) - compute_centres(self.boxes[earlier][None]))[0]
        predicted_box: Boxes = self.boxes[-1] + np.tile(displacement / num_frames * (frame - self.frames[-1]), 2)
        return predicted_box


def link_detections(detections: Sequence[Boxes], max_missing: int) -> list[BoxTrack]:
    """Join the boxes of neighbouring frames into tracks.

    In each frame, the tracks that have ended are set aside, the others are extended (see `match_boxes`), and each
    remaining box starts a new track.

    People who pass one another or walk together are sometimes detected as one. A box that contains two tracked people
    and is too wide for either is given to neither: both tracks continue by prediction. A track that starts with such a
    box ends when the box splits in two, so that no track passes from one person to another.

    Args:
        detections: boxes [N,4] of each frame.
        max_missing: number of frames that a track may go without a box.
    """
    active_tracks: list[BoxTrack] = []
    ended_tracks: list[BoxTrack] = []
    for frame, boxes in enumerate(detections):
        has_ended = [_has_ended(track, boxes, frame, max_missing) for track in active_tracks]
        ended_tracks += [track for track, is_over in zip(active_tracks, has_ended, strict=True) if is_over]
        active_tracks = [track for track, is_over in zip(active_tracks, has_ended, strict=True) if not is_over]
        used_indices = _extend_tracks(active_tracks, boxes, frame)
        active_tracks += [BoxTrack([frame], [box]) for box in _select_new_people(boxes, used_indices)]
    return ended_tracks + active_tracks


def _has_ended(track: BoxTrack, boxes: Boxes, frame: int, max_missing: int) -> bool:
    """Return whether a track has been lost for too long, or turns out to have followed two people."""
    is_lost = frame - track.last_frame > max_missing + 1
    if is_lost:
        return True
    _, track_height = track.estimate_size()
    return contains_two_people(track.predict_box(frame), track_height, boxes)


def _extend_tracks(tracks: Sequence[BoxTrack], boxes: Boxes, frame: int) -> list[int]:
    """Add one frame's boxes to the tracks that they match, and return the indices of the boxes that were used."""
    if not len(boxes) or not tracks:
        return []
    predicted = np.array([track.predict_box(frame) for track in tracks])
    sizes = np.array([track.estimate_size() for track in tracks])
    matches = match_boxes(predicted, sizes, boxes)
    for track_index, track in enumerate(tracks):
        if track_index in matches.box_by_track:
            track.frames.append(frame)
            track.boxes.append(boxes[matches.box_by_track[track_index]])
        elif matches.is_in_merged_box[track_index]:
            track.merged_frames.append(frame)
    return [*matches.merged_boxes, *matches.box_by_track.values()]


def _select_new_people(boxes: Boxes, used_indices: list[int]) -> Boxes:
    """Return the boxes of untracked people. A second box of a tracked person, such as one without a foot, is none."""
    is_new_person = np.ones(len(boxes), bool)
    if used_indices:
        is_new_person = compute_iou(boxes, boxes[used_indices]).max(1) <= _DUPLICATE_IOU
    return boxes[is_new_person]


def choose_patient_track(tracks: Sequence[BoxTrack], who: str, num_frames: int, width: int) -> BoxTrack:
    """Return the track of the patient.

    1. Each track is scored by how long and how far the person walks.
    2. The best track has the largest product of score and height. The height counts because single limbs, and people
       who pass in the background, move just as far.
    3. Tracks with at least 60 % of the best one's score and height walk along with it. ``who`` decides which of them
       is the patient; the others are assistants.

    Args:
        tracks: all tracks.
        who: ``shorter`` chooses the shortest of them, as Walk_Video_PyTorch does. ``walker`` chooses the one nearest to
            the camera, whose feet are lowest in the frame; if several are equally near, the shortest of those.
        num_frames: length of the video.
        width: width of the frame in pixels.

    Raises:
        DataError: nobody is tracked through `MIN_TRACK_FRAMES` frames.
    """
    long_tracks = [track for track in tracks if len(track.frames) >= MIN_TRACK_FRAMES]
    if not long_tracks:
        raise DataError(
            "No walking person is found in it: nobody can be followed through "
            f"{MIN_TRACK_FRAMES} of the {num_frames} frames that are looked at."
        )
    people = [
        PatientCandidate(
            score=_score_track(track, num_frames, width), height=float(np.median(track.heights)), feet_y=track.feet_y
        )
        for track in long_tracks
    ]
    return long_tracks[pick_patient(people, who)]


def pick_patient(people: Sequence[PatientCandidate], who: str) -> int:
    """Return the index of the patient among the tracked people.

    `choose_patient_track` describes the rule.
    """
    scores, heights, feet = np.transpose(people)
    best = int(np.argmax(scores * heights))
    walks_as_much = scores >= _COMPANION_RATIO * scores[best]
    is_about_as_tall = heights >= _COMPANION_RATIO * heights[best]
    companions = np.flatnonzero(walks_as_much & is_about_as_tall)  # the best one is among them
    if who == "walker":
        lowest_feet = feet[companions].max()
        is_nearest_to_camera = feet[companions] >= lowest_feet - _FEET_TOLERANCE * heights[best]
        companions = companions[is_nearest_to_camera]
    return int(companions[np.argmin(heights[companions])])


def _score_track(track: BoxTrack, num_frames: int, width: int) -> float:
    """Return the fraction of the video in which a person is seen, times the distance that the person covers.

    The distance is the sideways travel as a fraction of the frame's width, or the change in size of somebody who comes
    nearer. A tenth is added, because nobody moves forward on a treadmill.
    """
    centres_x = compute_centres(np.array(track.boxes))[:, 0]
    travel = float(np.ptp(np.percentile(centres_x, [5, 95]))) / width
    visible_fraction = (len(track.frames) + len(track.merged_frames)) / num_frames
    return visible_fraction * (0.1 + max(travel, _measure_approach(track)))


def _measure_approach(track: BoxTrack) -> float:
    """Return how much a person comes nearer or moves away: the absolute log ratio of final to initial height."""
    first, _, last = (np.median(third) for third in np.array_split(track.heights, 3))
    log_ratio = abs(float(np.log(max(last, 1) / max(first, 1))))
    return 1.5 * log_ratio  # the middles of the first and the last third span only two thirds of the track


def measure_distance_walked(track: BoxTrack) -> float:
    """Return roughly how far a person moves, in body heights, if the camera is static and two heights away."""
    sideways = np.ptp(compute_centres(np.array(track.boxes))[:, 0]) / max(1.0, np.median(track.heights))
    return max(float(sideways), 2 * _measure_approach(track))


def stabilise_stationary_track(track: BoxTrack, detections: Sequence[Boxes]) -> BoxTrack:
    """Give a person who stays in one place a single box for all frames, which contains all motion there.

    The track of somebody who moves on, or is seen as a whole, is returned unchanged; see `fit_stationary_box`.

    Args:
        track: of the person, or of a part of the body.
        detections: all boxes [N,4] of each frame.
    """
    fixed_box = fit_stationary_box(track.boxes, [detections[frame] for frame in track.frames])
    if fixed_box is None:
        return track
    return BoxTrack(track.frames, [fixed_box] * len(track.frames))


def interpolate_track(track: BoxTrack, max_missing: int) -> tuple[list[int], Boxes]:
    """Return a track's longest segment without a long gap: all its frames, and boxes [N,4] with gaps interpolated.

    Frames that show the person in a merged box do not count as a gap; there the box is interpolated too.
    """
    visible_frames = np.array(sorted({*track.frames, *track.merged_frames}))
    segment_starts = np.flatnonzero(np.diff(visible_frames) > max_missing + 1) + 1
    segments = np.split(visible_frames, segment_starts)
    # Only the frames with a box of this person alone can be interpolated between.
    boxed_frames = [np.intersect1d(segment, track.frames) for segment in segments]
    longest_segment = max(filter(len, boxed_frames), key=np.ptp)
    boxes = np.array([box for frame, box in zip(track.frames, track.boxes, strict=True) if frame in longest_segment])
    frames = np.arange(longest_segment[0], longest_segment[-1] + 1)
    edges = [np.interp(frames, longest_segment, edge) for edge in boxes.T]
    return frames.tolist(), np.stack(edges, axis=1)
