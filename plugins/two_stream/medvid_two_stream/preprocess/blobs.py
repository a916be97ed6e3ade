"""Turns a foreground mask into boxes of people: it cuts off long shadows, and joins the parts of one body.

A blob is a connected component of the mask. A box is (left, top, right, bottom) in pixels.
"""

import cv2
import numpy as np
import numpy.typing as npt

from medvid_two_stream.preprocess.boxes import Boxes

MIN_PERSON_AREA = 0.004  # fraction of the frame: smaller blobs are not people
_MIN_BLOB_AREA = 0.1 * MIN_PERSON_AREA  # smaller blobs are not even parts of people
_MAX_STACKED_GAP = 0.06  # fraction of the frame's height: largest vertical gap between two parts of one person
_MIN_STACKED_OVERLAP = 0.3  # fraction of the narrower box by which two parts of one person overlap horizontally
_SIMILAR_HEIGHT_RATIO = 0.6  # two adjacent blobs whose heights have at least this ratio are two people
_BODY_COLUMN_FILL = 0.5  # columns that are this full, relative to a blob's fullest column, belong to a body
_LIMB_REACH = 0.25  # fraction of the height by which arms and legs reach beyond those columns
_LONG_SHADOW_LENGTH = 0.4  # fraction of the height: anything that reaches this much farther is a long shadow


def find_blobs(mask: npt.NDArray[np.uint8], *, without_shadows: bool = False) -> list[Boxes]:
    """Return the boxes of a mask's connected components, except for very small ones."""
    _, labels, stats, _ = cv2.connectedComponentsWithStats(mask, connectivity=8)
    boxes: list[Boxes] = []
    for label, (x, y, width, height, area) in enumerate(stats[1:], 1):  # label 0 is the background
        if area < _MIN_BLOB_AREA * mask.size:
            continue
        if without_shadows:
            blob = labels[y : y + height, x : x + width] == label
            boxes.append(_cut_off_shadow(blob) + np.array([x, y, x, y]))
        else:
            boxes.append(np.array([x, y, x + width, y + height], np.float64))
    return boxes


def shows_long_shadow(mask: npt.NDArray[np.uint8]) -> bool:
    """Whether the tallest blob is an upright body from which something flat reaches far to the side."""
    blob_boxes = find_blobs(mask)
    if not blob_boxes:
        return False
    tallest = int(np.argmax([bottom - top for _, top, _, bottom in blob_boxes]))
    blob_left, _, blob_right, _ = blob_boxes[tallest]
    body_box = find_blobs(mask, without_shadows=True)[tallest]
    body_width, body_height = body_box[2:] - body_box[:2]
    shadow_length = blob_right - blob_left - body_width
    return bool(body_width < body_height and shadow_length > _LONG_SHADOW_LENGTH * body_height)


def _cut_off_shadow(blob: npt.NDArray[np.bool_]) -> Boxes:
    """Return the box of a blob [h,w] without a long shadow: a body fills its columns, and a shadow lies flat."""
    height, width = blob.shape
    column_sums = blob.sum(0)
    body_columns = np.flatnonzero(column_sums >= _BODY_COLUMN_FILL * column_sums.max())
    reach = round(_LIMB_REACH * height)
    left = max(0, body_columns[0] - reach)
    right = min(width, body_columns[-1] + 1 + reach)
    rows = np.flatnonzero(blob[:, left:right].any(1))
    return np.array([left, rows[0], right, rows[-1] + 1], np.float64)


def join_stacked_boxes(boxes: list[Boxes], frame_height: int) -> list[Boxes]:
    """Repeatedly merge boxes that lie one above the other."""
    boxes = list(boxes)
    while pair := _find_stacked_pair(boxes, max_gap=_MAX_STACKED_GAP * frame_height):
        later, earlier = pair
        a = boxes.pop(later)
        b = boxes.pop(earlier)
        boxes.append(np.concatenate([np.minimum(a[:2], b[:2]), np.maximum(a[2:], b[2:])]))
    return boxes


def _find_stacked_pair(boxes: list[Boxes], max_gap: float) -> tuple[int, int] | None:
    """Return the indices of the first two boxes that are parts of one person, the larger index first."""
    for later in range(len(boxes)):
        for earlier in range(later):
            if _are_stacked(boxes[later], boxes[earlier], max_gap):
                return later, earlier
    return None


def _are_stacked(a: Boxes, b: Boxes, max_gap: float) -> bool:
    """Return whether two boxes are parts of one person. Two of similar height side by side are two people."""
    a_left, a_top, a_right, a_bottom = a
    b_left, b_top, b_right, b_bottom = b
    horizontal_overlap = min(a_right, b_right) - max(a_left, b_left)
    if horizontal_overlap <= _MIN_STACKED_OVERLAP * min(a_right - a_left, b_right - b_left):
        return False
    vertical_overlap = min(a_bottom, b_bottom) - max(a_top, b_top)
    smaller_height, larger_height = sorted((a_bottom - a_top, b_bottom - b_top))
    are_side_by_side = (
        smaller_height > _SIMILAR_HEIGHT_RATIO * larger_height and vertical_overlap > 0.5 * smaller_height
    )
    vertical_gap = -vertical_overlap
    return not are_side_by_side and bool(vertical_gap < max_gap)
