"""Data association: which of a frame's detected boxes continues which track.

A box is (left, top, right, bottom) in pixels. A "merged" box is one detection that contains two people.
"""

import itertools
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from scipy.optimize import linear_sum_assignment

from medvid_two_stream.preprocess.boxes import Boxes, compute_centres, compute_containment, compute_iou

# Matching a box to a track
_MAX_HEIGHT_RATIO = 1.5  # factor in height: a box taller or shorter than before by this much belongs to another person
_MAX_CENTRE_DISTANCE = 0.5  # fraction of the height: largest distance of the next box from the predicted position
_MIN_LINK_IOU = 0.1  # a box with more overlap may continue a track, however far its centre is
_HEIGHT_CHANGE_WEIGHT = 2.0  # weight of a change in height, relative to the position, in the matching score

# Recognising two people in one box
_MIN_CONTAINMENT = 0.6  # fraction of a box that must lie inside another to count as contained in it
_MERGED_WIDTH_RATIO = 1.3  # a box that is this many times as wide as either of two people contains both
_MERGED_CENTRE_DISTANCE = 0.15  # fraction of the height: smallest distance between the centres of two people in one box
_SPLIT_WIDTH_RATIO = 0.75  # largest width of each person's box, relative to a box that contained both
_MAX_SPLIT_OVERLAP = 0.3  # fraction of the narrower box: two boxes that overlap less stand side by side


class Matches(NamedTuple):
    """The assignment of one frame's boxes to tracks.

    Attributes:
        box_by_track: the index of the box that continues a track, by the index of the track.
        merged_boxes: the indices of the merged boxes. They continue no track.
        is_in_merged_box: for each track, whether its person is inside one of them.
    """

    box_by_track: dict[int, int]
    merged_boxes: list[int]
    is_in_merged_box: npt.NDArray[np.bool_]


def match_boxes(predicted: Boxes, sizes: Boxes, boxes: Boxes) -> Matches:
    """Assign each box to at most one track, by the Hungarian algorithm. The matrices here are [tracks, boxes].

    A box must be near the predicted position, and not far taller or shorter than the person. Such pairs are scored by
    their overlap, the distance of their centres and their difference in height.

    Args:
        predicted: the predicted box of each track, [tracks,4].
        sizes: the recent width and height of each track, [tracks,2].
        boxes: the detections, [boxes,4].
    """
    track_heights = sizes[:, 1]
    has_similar_height = _match_heights(track_heights, boxes)
    is_contained = has_similar_height & (compute_containment(predicted, boxes) > _MIN_CONTAINMENT)
    is_merged = np.array(
        [
            _is_merged_box(box, predicted[inside], sizes[inside])
            for box, inside in zip(boxes, is_contained.T, strict=True)
        ]
    )
    scores, is_near = _score_matches(predicted, track_heights, boxes)
    is_feasible = is_near & has_similar_height & ~is_merged
    scores = np.where(is_feasible, scores, 0.0)
    pairs = zip(*linear_sum_assignment(-scores), strict=True)
    return Matches(
        box_by_track={int(track): int(box) for track, box in pairs if is_feasible[track, box]},
        merged_boxes=np.flatnonzero(is_merged).tolist(),
        is_in_merged_box=np.asarray((is_contained & is_merged).any(1)),
    )


def _score_matches(predicted: Boxes, track_heights: Boxes, boxes: Boxes) -> tuple[Boxes, npt.NDArray[np.bool_]]:
    """Return how well each box matches each track's predicted box, and whether it is near enough; [tracks, boxes]."""
    ious = compute_iou(predicted, boxes)
    max_distances = _MAX_CENTRE_DISTANCE * track_heights[:, None]
    distances = np.linalg.norm(compute_centres(predicted)[:, None] - compute_centres(boxes)[None], axis=-1)
    relative_distances = distances / np.maximum(max_distances, 1e-9)
    is_near = (ious > _MIN_LINK_IOU) | (relative_distances < 1)
    distance_penalty = 0.5 * np.minimum(relative_distances, 1)
    height_penalty = _HEIGHT_CHANGE_WEIGHT * np.abs(np.log(_compute_height_ratios(track_heights, boxes)))
    # The offset of 3 keeps the score of every feasible pair above 0, which is the score of an infeasible one.
    return 3 + ious - distance_penalty - height_penalty, is_near


def _compute_height_ratios(track_heights: Boxes, boxes: Boxes) -> Boxes:
    """Return the height of each box relative to the recent height of each track, [tracks, boxes]."""
    box_heights = boxes[:, 3] - boxes[:, 1]
    ratios: Boxes = np.maximum(box_heights, 1e-3)[None] / np.maximum(track_heights[:, None], 1e-3)
    return ratios


def _match_heights(track_heights: Boxes, boxes: Boxes) -> npt.NDArray[np.bool_]:
    """Return whether each box is about as tall as each track, [tracks, boxes]."""
    ratios = _compute_height_ratios(track_heights, boxes)
    return (ratios > 1 / _MAX_HEIGHT_RATIO) & (ratios < _MAX_HEIGHT_RATIO)


def _is_merged_box(box: Boxes, predicted: Boxes, sizes: Boxes) -> bool:
    """Return whether a box shows two people, given the predicted boxes and the sizes of the tracks inside it."""
    if len(predicted) < 2:
        return False
    person_width, person_height = np.median(sizes, axis=0)
    are_side_by_side = np.ptp(compute_centres(predicted)[:, 0]) > _MERGED_CENTRE_DISTANCE * person_height
    return bool(are_side_by_side and _get_width(box) > _MERGED_WIDTH_RATIO * person_width)


def contains_two_people(predicted: Boxes, track_height: float, boxes: Boxes) -> bool:
    """Return whether a track's predicted box now contains two narrower, equally tall people side by side."""
    is_narrow = boxes[:, 2] - boxes[:, 0] < _SPLIT_WIDTH_RATIO * _get_width(predicted)
    is_contained = compute_containment(boxes, predicted[None])[:, 0] > _MIN_CONTAINMENT
    has_similar_height = _match_heights(np.array([track_height]), boxes)[0]
    inner_boxes = boxes[is_narrow & is_contained & has_similar_height]
    inner_boxes = inner_boxes[np.argsort(inner_boxes[:, 0])]
    widths = inner_boxes[:, 2] - inner_boxes[:, 0]
    for left, right in itertools.combinations(range(len(inner_boxes)), 2):
        overlap = inner_boxes[left, 2] - inner_boxes[right, 0]
        if overlap < _MAX_SPLIT_OVERLAP * min(widths[left], widths[right]):
            return True
    return False


def _get_width(box: Boxes) -> float:
    left, _, right, _ = box
    return float(right - left)
