"""Tracking by detection: the boxes of successive frames are linked into tracks, and the patient's track is chosen.

A box is (left, top, right, bottom) in pixels. A "merged" box is one detection that contains two people.
"""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from scipy.optimize import linear_sum_assignment

from medvid_core.errors import DataError
from medvid_two_stream.preprocess.boxes import Boxes, compute_areas, compute_centres, compute_containment, compute_iou

MAX_GAP_S = 0.5
"""The longest gap, in seconds, that a track bridges with interpolated boxes. A longer gap ends a segment."""

MIN_TRACK_FRAMES = 4
"""Smallest number of frames in which a person must be tracked."""

_NUM_RECENT_BOXES = 15  # number of recent boxes that determine a person's size
_MAX_HEIGHT_RATIO = 1.5  # factor in height: a box taller or shorter than before by this much belongs to another person
_MAX_CENTRE_DISTANCE = 0.5  # fraction of the height: largest distance of the next box from the predicted position
_MIN_CONTAINMENT = 0.6  # fraction of a box that must lie inside another to count as contained in it
_MERGED_WIDTH_RATIO = 1.3  # a box that is this many times as wide as either of two people contains both
_MERGED_CENTRE_DISTANCE = 0.15  # fraction of the height: smallest distance between the centres of two people in one box
_SPLIT_WIDTH_RATIO = 0.75  # largest width of each person's box, relative to a box that contained both
_DUPLICATE_IOU = 0.5  # intersection over union above which two boxes show the same person
_HEIGHT_CHANGE_WEIGHT = 2.0  # weight of a change in height, relative to the position, in the matching score
_STATIONARY_FRACTION = 0.8  # a person is stationary if some image column is covered in this fraction of the frames
_WHOLE_BODY_FRACTION = 0.7  # a track that contains this fraction of the nearby motion shows the whole person
_COMPANION_RATIO = 0.6  # people with this fraction of the best score and height walk about as far and as long
_FEET_TOLERANCE = 0.03  # fraction of the height: if feet differ by less, people are equally near to the camera
_NUM_VELOCITY_BOXES = 6  # number of recent boxes from which the velocity is estimated
_MIN_LINK_IOU = 0.1  # a box with more overlap may continue a track, however far its centre is
_MAX_SPLIT_OVERLAP = 0.3  # fraction of the narrower box: two boxes that overlap less stand side by side
_MIN_STACKED_OVERLAP = 0.2  # fraction of the narrower box by which two stacked boxes overlap horizontally
_MAX_STACKED_GAP = 0.3  # fraction of the taller box: largest vertical gap between two stacked boxes


class PatientCandidate(NamedTuple):
    """A tracked person: a score for the amount of walking, and the body height and the y of the feet in pixels."""

    score: float
    height: float
    feet_y: float


def _get_width(box: Boxes) -> float:
    left, _, right, _ = box
    return float(right - left)


def _get_height(box: Boxes) -> float:
    _, top, _, bottom = box
    return float(bottom - top)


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
        return np.array([_get_height(box) for box in self.boxes])

    @property
    def feet_y(self) -> float:
        """The median lower edge of the boxes. It is larger for people nearer to the camera."""
        return float(np.median([bottom for *_, bottom in self.boxes]))

    def estimate_size(self) -> tuple[float, float]:
        """Return the median width and height of the recent boxes."""
        recent_boxes = self.boxes[-_NUM_RECENT_BOXES:]  # for so few, NumPy's median takes many times as long
        width = statistics.median(box[2] - box[0] for box in recent_boxes)
        height = statistics.median(box[3] - box[1] for box in recent_boxes)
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

    A box continues the track that predicts it best, by overlap, distance of the centres and equal height. It must lie
    within half the height of the expected position, and not be far taller or shorter. Each box goes to one track only
    (Hungarian algorithm).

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
        continuing_tracks = []
        for track in active_tracks:
            is_lost = frame - track.last_frame > max_missing + 1
            if is_lost or _has_split(track, boxes, frame):
                ended_tracks.append(track)
            else:
                continuing_tracks.append(track)
        active_tracks = continuing_tracks
        is_new_person = np.ones(len(boxes), bool)
        if len(boxes) and active_tracks:
            used_indices = _extend_tracks(active_tracks, boxes, frame)
            if used_indices:  # a second box of a tracked person, e.g. without a foot, is not another person
                is_new_person = compute_iou(boxes, boxes[used_indices]).max(1) <= _DUPLICATE_IOU
        active_tracks += [BoxTrack([frame], [box]) for box in boxes[is_new_person]]
    return ended_tracks + active_tracks


def _has_split(track: BoxTrack, boxes: Boxes, frame: int) -> bool:
    """Return whether a track's predicted box now contains two narrower, equally tall people side by side."""
    predicted = track.predict_box(frame)
    is_narrow = boxes[:, 2] - boxes[:, 0] < _SPLIT_WIDTH_RATIO * _get_width(predicted)
    is_contained = compute_containment(boxes, predicted[None])[:, 0] > _MIN_CONTAINMENT
    inner_boxes = boxes[is_narrow & is_contained & _match_heights([track], boxes)[0]]
    inner_boxes = inner_boxes[np.argsort(inner_boxes[:, 0])]
    widths = inner_boxes[:, 2] - inner_boxes[:, 0]
    for right in range(len(inner_boxes)):
        for left in range(right):
            overlap = inner_boxes[left, 2] - inner_boxes[right, 0]
            if overlap < _MAX_SPLIT_OVERLAP * min(widths[left], widths[right]):
                return True
    return False


def _extend_tracks(tracks: Sequence[BoxTrack], boxes: Boxes, frame: int) -> list[int]:
    """Assign one frame's boxes to the tracks, and return the indices of the boxes that were used.

    The matrices below are [tracks, boxes].
    """
    predicted = np.array([track.predict_box(frame) for track in tracks])
    has_similar_height = _match_heights(tracks, boxes)
    is_contained = has_similar_height & (compute_containment(predicted, boxes) > _MIN_CONTAINMENT)
    is_merged = np.array(
        [_is_merged_box(box, tracks, predicted, is_contained[:, index]) for index, box in enumerate(boxes)]
    )
    scores, is_near = _score_matches(tracks, predicted, boxes)
    is_feasible = is_near & has_similar_height & ~is_merged
    scores = np.where(is_feasible, scores, 0.0)
    used_indices = np.flatnonzero(is_merged).tolist()
    for track_index, box_index in zip(*linear_sum_assignment(-scores), strict=True):
        if is_feasible[track_index, box_index]:
            tracks[track_index].frames.append(frame)
            tracks[track_index].boxes.append(boxes[box_index])
            used_indices.append(int(box_index))
    for track, is_inside_box in zip(tracks, is_contained, strict=True):
        if track.frames[-1] != frame and (is_inside_box & is_merged).any():
            track.merged_frames.append(frame)
    return used_indices


def _score_matches(tracks: Sequence[BoxTrack], predicted: Boxes, boxes: Boxes) -> tuple[Boxes, npt.NDArray[np.bool_]]:
    """Return how well each box matches each track's predicted box, and whether it is near enough; [tracks, boxes]."""
    ious = compute_iou(predicted, boxes)
    max_distances = _MAX_CENTRE_DISTANCE * np.array([track.estimate_size()[1] for track in tracks])[:, None]
    distances = np.linalg.norm(compute_centres(predicted)[:, None] - compute_centres(boxes)[None], axis=-1)
    relative_distances = distances / np.maximum(max_distances, 1e-9)
    is_near = (ious > _MIN_LINK_IOU) | (relative_distances < 1)
    distance_penalty = 0.5 * np.minimum(relative_distances, 1)
    height_penalty = _HEIGHT_CHANGE_WEIGHT * np.abs(np.log(_compute_height_ratios(tracks, boxes)))
    # The offset of 3 keeps the score of every feasible pair above 0, which is the score of an infeasible one.
    return 3 + ious - distance_penalty - height_penalty, is_near


def _compute_height_ratios(tracks: Sequence[BoxTrack], boxes: Boxes) -> Boxes:
    """Return the height of each box relative to the recent height of each track, [tracks, boxes]."""
    track_heights = np.array([track.estimate_size()[1] for track in tracks])[:, None]
    ratios: Boxes = np.maximum(boxes[:, 3] - boxes[:, 1], 1e-3)[None] / np.maximum(track_heights, 1e-3)
    return ratios


def _match_heights(tracks: Sequence[BoxTrack], boxes: Boxes) -> npt.NDArray[np.bool_]:
    """Return whether each box is about as tall as each track, [tracks, boxes]."""
    ratios = _compute_height_ratios(tracks, boxes)
    return (ratios > 1 / _MAX_HEIGHT_RATIO) & (ratios < _MAX_HEIGHT_RATIO)


def _is_merged_box(
    box: Boxes, tracks: Sequence[BoxTrack], predicted: Boxes, is_contained: npt.NDArray[np.bool_]
) -> bool:
    """Return whether a box shows two people detected as one. ``is_contained`` marks the tracks that lie in it."""
    if is_contained.sum() < 2:
        return False
    sizes = [track.estimate_size() for track, is_inside in zip(tracks, is_contained, strict=True) if is_inside]
    person_width, person_height = np.median(sizes, axis=0)
    are_side_by_side = np.ptp(compute_centres(predicted[is_contained])[:, 0]) > _MERGED_CENTRE_DISTANCE * person_height
    return bool(are_side_by_side and _get_width(box) > _MERGED_WIDTH_RATIO * person_width)


def choose_patient_track(tracks: Sequence[BoxTrack], who: str, num_frames: int, width: int) -> BoxTrack:
    """Return the track of the patient.

    1. Each track is scored by how long and how far the person walks.
    2. The best track has the largest product of score and height. The height counts because single limbs, and people
       who pass in the background, move just as far.
    3. Tracks with at least 60 % of the best one's score and height walk along with it. ``who`` decides which of them
       is the patient; the others are assistants.

    Args:
        tracks: all tracks.
        who: among those that walk along, ``walker`` is the one nearest to the camera, whose feet are lowest in the
            frame (an assistant keeps out of the view), or the shorter one if feet are equally low; ``shorter`` is the
            one with the least tall boxes (Walk_Video_PyTorch takes the shorter of two people for the patient).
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
    companions = np.flatnonzero(
        (scores >= _COMPANION_RATIO * scores[best]) & (heights >= _COMPANION_RATIO * heights[best])
    )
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
    """Return the logarithm of the factor by which a person's height changes from the first third to the last."""
    first, _, last = (np.median(third) for third in np.array_split(track.heights, 3))
    return 1.5 * abs(float(np.log(max(last, 1) / max(first, 1))))  # their middles span two thirds of the way


def measure_distance_walked(track: BoxTrack) -> float:
    """Return roughly how far a person moves, in body heights, if the camera is static and two heights away."""
    sideways = np.ptp(compute_centres(np.array(track.boxes))[:, 0]) / max(1.0, np.median(track.heights))
    return max(float(sideways), 2 * _measure_approach(track))


def stabilise_stationary_track(track: BoxTrack, detections: Sequence[Boxes]) -> BoxTrack:
    """Give a person who stays in one place a single box for all frames, which contains all motion there.

    Somebody who walks on a treadmill, or balances, becomes part of the background: only the limbs differ from it, and
    not always the same ones. The track of somebody who moves on, or is seen as a whole, is returned unchanged.

    Args:
        track: of the person, or of a part of the body.
        detections: all boxes [N,4] of each frame.
    """
    unions = np.array(
        [_join_stacked(box, detections[frame]) for frame, box in zip(track.frames, track.boxes, strict=True)]
    )
    positions_x = np.linspace(unions[:, 0].min(), unions[:, 2].max(), 200)
    is_covered = (unions[:, 0] <= positions_x[:, None]) & (positions_x[:, None] <= unions[:, 2])
    tracked_fraction = float(np.median(compute_areas(np.array(track.boxes)) / compute_areas(unions)))
    moves_on = is_covered.mean(1).max() < _STATIONARY_FRACTION
    shows_whole_body = tracked_fraction > _WHOLE_BODY_FRACTION
    if moves_on or shows_whole_body:
        return track
    top_left = np.percentile(unions, 30, axis=0)[:2]
    bottom_right = np.percentile(unions, 70, axis=0)[2:]
    fixed_box = np.concatenate([top_left, bottom_right])
    return BoxTrack(track.frames, [fixed_box] * len(track.frames))


def _join_stacked(box: Boxes, others: Boxes) -> Boxes:
    """Join a box with all boxes that stand on it, the nearest first."""
    for other in sorted(others, key=lambda other: float(np.abs(other - box).sum())):
        if _are_stacked(box, other):
            box = np.concatenate([np.minimum(box[:2], other[:2]), np.maximum(box[2:], other[2:])])
    return box


def _are_stacked(a: Boxes, b: Boxes) -> bool:
    """Whether one box stands on, or within, the other."""
    horizontal_overlap = min(a[2], b[2]) - max(a[0], b[0])
    if horizontal_overlap < _MIN_STACKED_OVERLAP * min(_get_width(a), _get_width(b)):
        return False
    vertical_gap = max(a[1], b[1]) - min(a[3], b[3])
    return bool(vertical_gap < _MAX_STACKED_GAP * max(_get_height(a), _get_height(b)))


def interpolate_track(track: BoxTrack, max_missing: int) -> tuple[list[int], Boxes]:
    """Return a track's longest segment without a long gap: all its frames, and boxes [N,4] with gaps interpolated.

    Frames that show the person in a merged box do not count as a gap; there the box is interpolated too.
    """
    visible_frames = np.array(sorted({*track.frames, *track.merged_frames}))
    segments = np.split(visible_frames, np.flatnonzero(np.diff(visible_frames) > max_missing + 1) + 1)
    boxed_frames = [np.intersect1d(segment, track.frames) for segment in segments]
    longest_segment = max(filter(len, boxed_frames), key=np.ptp)
    boxes = np.array([box for frame, box in zip(track.frames, track.boxes, strict=True) if frame in longest_segment])
    frames = np.arange(longest_segment[0], longest_segment[-1] + 1)
    edges = [np.interp(frames, longest_segment, edge) for edge in boxes.T]
    return frames.tolist(), np.stack(edges, axis=1)
