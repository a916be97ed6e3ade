"""Discarding the joints that a pose network has probably misplaced.

Distances "in heights" are fractions of the person's body height.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from medvid_core.arrays import Array
from medvid_two_stream.walk.body import ANKLES, measure_height

_EDGE_MARGIN = 0.15  # in heights: nearer to the side of the frame, a leg or the trunk may be cut off
_FOOT_LENGTH = 0.15  # in heights


def read_reliable_joints(record: Mapping[str, Any], frame_width: int, frame_height: int) -> Array:
    """Return the joints [N,17,2] of one person from `describe_people`, with NaN for those that are unreliable.

    These are whole poses that have both legs on one real leg or are near a side of the frame, and single joints that
    lie below the frame.
    """
    joints = np.array(record["joints"])
    centres_x = np.median(joints[..., 0], axis=1)
    margin = _EDGE_MARGIN * np.median(measure_height(joints))
    joints[_find_collapsed_legs(joints, record["outlines"])] = np.nan
    if frame_width > 6 * margin:  # in a narrower frame, people are near its sides all the time
        is_near_side = np.minimum(centres_x, frame_width - centres_x) < margin
        joints[is_near_side] = np.nan
    is_below_frame = joints[..., 1] > frame_height
    joints[is_below_frame] = np.nan
    return joints


def _find_collapsed_legs(joints: Array, outlines: Sequence[Any]) -> Array:
    """Return a mask of the poses whose two legs both lie on one real leg, as happens when the network confuses sides.

    The person's outline then still shows both feet. It is therefore wider than the foot joints by more than usual.
    """
    height = np.median(measure_height(joints))
    excess_widths = []
    for foot_joints, polygons in zip(joints[:, ANKLES.start :], outlines, strict=True):
        foot_x, foot_y = foot_joints.T
        outline_x, outline_y = np.concatenate(polygons).reshape(-1, 2).T
        is_at_foot_level = abs(outline_y - foot_y.mean()) < _FOOT_LENGTH * height
        mask_width = np.ptp([*outline_x[is_at_foot_level], *foot_x])
        excess_widths.append(mask_width - np.ptp(foot_x))
    return np.asarray(excess_widths > np.median(excess_widths) + _FOOT_LENGTH * height)
