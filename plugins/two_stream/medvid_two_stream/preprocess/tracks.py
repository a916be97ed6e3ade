"""Tracking by detection: the boxes of successive frames are linked into tracks, and the patient's track is chosen.

```
boxes of each frame → link_detections → tracks → choose_patient_track → interpolate_track → one box per frame
```

A box is (left, top, right, bottom) in pixels; the type `Boxes` is an array of one box [4] or of several [N,4].
A *merged* box is one detection that contains two people. A *companion* is somebody who walks along with the
best-scoring person, such as an assistant. ``max_missing`` is the number of frames that a track may go without a box.
"""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from medvid_core.arrays import Array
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
_COMPANION_RATIO = 0.6  # a companion has at least this fraction of the best person's score, and of their height
_FEET_TOLERANCE = 0.03  # fraction of the height: if feet differ by less, people are equally near to the camera
_TREADMILL_DISTANCE = 0.1  # added to every distance, because nobody moves forward on a treadmill
_CAMERA_DISTANCE_HEIGHTS = 2  # the assumed distance of the camera, in body heights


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
        velocity = displacement / num_frames  # x and y, in pixels per frame
        shift = velocity * (frame - self.frames[-1])
        predicted_box: Boxes = self.boxes[-1] + np.tile(shift, 2)  # both corners move alike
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
    num_missing = frame - track.last_frame - 1
    if num_missing > max_missing:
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
    """Return the boxes of untracked people: those that overlap no used box enough to show the same person."""
    is_new_person = np.ones(len(boxes), bool)
    if used_indices:
        is_new_person = compute_iou(boxes, boxes[used_indices]).max(1) <= _DUPLICATE_IOU
    return boxes[is_new_person]


def choose_patient_track(tracks: Sequence[BoxTrack], who: str, num_frames: int, width: int) -> BoxTrack:
    """Score each track by how long and how far the person walks, and return the track that `pick_patient` chooses.

    Args:
        tracks: all tracks.
        who: ``shorter`` or ``walker``; see `pick_patient`.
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

    1. The best person has the largest product of score and height. The height counts because single limbs, and people
       who pass in the background, move just as far.
    2. The patient is the best person or a companion.
    3. With ``who="walker"``, only those nearest to the camera remain: their feet are lowest in the frame.
       ``who="shorter"`` skips this step, as the published code (Walk_Video_PyTorch) does.
    4. The shortest of the remaining people is the patient; the others are assistants.
    """
    scores, heights, feet_y = np.transpose(people)
    best = int(np.argmax(scores * heights))

    walks_as_much = scores >= _COMPANION_RATIO * scores[best]
    is_about_as_tall = heights >= _COMPANION_RATIO * heights[best]
    remaining = np.flatnonzero(walks_as_much & is_about_as_tall)

    if who == "walker":
        lowest_feet_y = feet_y[remaining].max()  # y grows downwards
        is_nearest_to_camera = feet_y[remaining] >= lowest_feet_y - _FEET_TOLERANCE * heights[best]
        remaining = remaining[is_nearest_to_camera]

    return int(remaining[np.argmin(heights[remaining])])


def _score_track(track: BoxTrack, num_frames: int, width: int) -> float:
    """Return the fraction of the video in which a person is seen, times the distance that the person covers.

    The distance is the sideways travel as a fraction of the frame's width, or the change in size of somebody who comes
    nearer, whichever is larger.
    """
    centres_x = compute_centres(np.array(track.boxes))[:, 0]
    leftmost, rightmost = np.percentile(centres_x, [5, 95])
    sideways = float(rightmost - leftmost) / width
    distance = max(sideways, _measure_approach(track))
    visible_fraction = (len(track.frames) + len(track.merged_frames)) / num_frames
    return visible_fraction * (_TREADMILL_DISTANCE + distance)


def _measure_approach(track: BoxTrack) -> float:
    """Return how much a person comes nearer or moves away: the absolute log ratio of final to initial height.

    The height in the image is inversely proportional to the distance from the camera, so this is roughly the distance
    covered, as a fraction of the distance from the camera.
    """
    first, _, last = (np.median(third) for third in np.array_split(track.heights, 3))
    log_ratio = abs(float(np.log(max(last, 1) / max(first, 1))))
    return 1.5 * log_ratio  # the middles of the first and the last third span only two thirds of the track


def measure_distance_walked(track: BoxTrack) -> float:
    """Return roughly how far a person moves, in body heights, sideways or in depth, if the camera is static."""
    sideways = np.ptp(compute_centres(np.array(track.boxes))[:, 0]) / max(1.0, np.median(track.heights))
    return max(float(sideways), _CAMERA_DISTANCE_HEIGHTS * _measure_approach(track))


def stabilise_stationary_track(track: BoxTrack, detections: Sequence[Boxes]) -> BoxTrack:
    """Give a person who stays in one place a single box for all frames, which contains all motion there.

    If `fit_stationary_box` finds that no such box is called for, as for somebody who walks on, the track is unchanged.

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
    boxed_frames = _find_longest_segment(track, max_missing)
    boxes = np.array([box for frame, box in zip(track.frames, track.boxes, strict=True) if frame in boxed_frames])
    all_frames = np.arange(boxed_frames[0], boxed_frames[-1] + 1)
    edges = [np.interp(all_frames, boxed_frames, edge) for edge in boxes.T]  # left, top, right, bottom
    return all_frames.tolist(), np.stack(edges, axis=1)


def _find_longest_segment(track: BoxTrack, max_missing: int) -> Array:
    """Split a track at its long gaps, and return those frames of the longest part that have the person's own box."""
    visible_frames = np.array(sorted({*track.frames, *track.merged_frames}))
    gap_lengths = np.diff(visible_frames) - 1
    segment_starts = np.flatnonzero(gap_lengths > max_missing) + 1
    segments = [np.intersect1d(segment, track.frames) for segment in np.split(visible_frames, segment_starts)]
    longest: Array = max((frames for frames in segments if len(frames)), key=lambda frames: frames[-1] - frames[0])
    return longest
