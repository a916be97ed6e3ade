"""One fixed box for a person who stays in one place, such as on a treadmill.

In background subtraction, such a person becomes part of the background. Only the limbs are detected, and not always
the same ones. A box is (left, top, right, bottom) in pixels.
"""

from collections.abc import Sequence

import numpy as np

from medvid_two_stream.preprocess.boxes import Boxes, compute_areas

_STATIONARY_FRACTION = 0.8  # a person is stationary if some image column is covered in this fraction of the frames
_WHOLE_BODY_FRACTION = 0.7  # a track that contains this fraction of the nearby motion shows the whole person
_MIN_STACKED_OVERLAP = 0.2  # fraction of the narrower box by which two stacked boxes overlap horizontally
_MAX_STACKED_GAP = 0.3  # fraction of the taller box: largest vertical gap between two stacked boxes


def fit_stationary_box(tracked_boxes: Sequence[Boxes], detections: Sequence[Boxes]) -> Boxes | None:
    """Return a box around all motion at a track's place; None if the person moves on, or is already seen as a whole.

    Args:
        tracked_boxes: the track's box in each of its frames. It may show only a part of the body.
        detections: all boxes [N,4] in each of these frames.
    """
    unions = np.array([_join_stacked(box, others) for box, others in zip(tracked_boxes, detections, strict=True)])
    lefts, _, rights, _ = unions.T
    columns_x = np.linspace(lefts.min(), rights.max(), 200)[:, None]
    is_covered = (lefts <= columns_x) & (columns_x <= rights)  # [columns, frames]
    tracked_fraction = float(np.median(compute_areas(np.array(tracked_boxes)) / compute_areas(unions)))
    moves_on = is_covered.mean(1).max() < _STATIONARY_FRACTION
    shows_whole_body = tracked_fraction > _WHOLE_BODY_FRACTION
    if moves_on or shows_whole_body:
        return None
    top_left = np.percentile(unions, 30, axis=0)[:2]
    bottom_right = np.percentile(unions, 70, axis=0)[2:]
    return np.concatenate([top_left, bottom_right])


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


def _get_width(box: Boxes) -> float:
    left, _, right, _ = box
    return float(right - left)


def _get_height(box: Boxes) -> float:
    _, top, _, bottom = box
    return float(bottom - top)
