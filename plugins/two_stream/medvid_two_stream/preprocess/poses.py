"""The pose of one person in one frame, found in a square window of the recording.

A window is (left, top, right, bottom) in pixels. Its *view* is the image inside it, resized for the pose network.
For each person in a view, the network returns a *detection*: 33 landmarks (x and y as fractions of the view's side, and
the visibility), and a mask [H,W] of confidences from 0 to 1. `SHOULDERS`, `HIPS` and the like index a pair of joints.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import cv2
import numpy as np
from scipy import ndimage

from medvid_core.arrays import Array
from medvid_two_stream.preprocess.boxes import Boxes
from medvid_two_stream.walk.body import ANKLES, HIPS, KNEES, SHOULDERS, measure_height

LANDMARK_INDICES = (0, 11, 12, 13, 14, 15, 16, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32)
"""The indices of `JOINTS` among BlazePose's 33 landmarks."""

VIEW_SIDE = 384
"""The side, in pixels, of a view."""

_MIN_UPRIGHT_DROP = 0.45  # from the shoulders to the ankles, as a fraction of the body height
_MIN_BODY_CONFIDENCE = 0.6  # of the mask, averaged over the shoulders, hips and knees
_OUTLINE_TOLERANCE = 0.8  # pixels of the view by which a simplified outline may deviate from the mask
_MAX_SUPERSAMPLING = 4


@dataclass(frozen=True)
class BodyPose:
    """A person in a frame. Positions are pixels of the recording, with 0 at its upper left corner.

    Attributes:
        joints: x and y of `JOINTS` [17,2], hidden ones included.
        visibility: the network's confidence that each joint is visible, [17].
        outlines: polygons [N,2] around the person and around the holes in the mask.
        colours: the colours of the trunk and of the thighs in CIELAB, [2,3].
    """

    joints: Array
    visibility: Array
    outlines: Sequence[Array]
    colours: Array

    @property
    def centre(self) -> Array:
        """The middle of the hips."""
        return np.asarray(self.joints[HIPS].mean(0))

    @cached_property
    def height(self) -> float:
        """The height that the person would have when upright."""
        return float(measure_height(self.joints))

    @property
    def is_upright(self) -> bool:
        """Whether the ankles lie well below the shoulders, as in standing, stooping and sitting."""
        drop_of_each_side = self.joints[ANKLES, 1] - self.joints[SHOULDERS, 1]
        return bool(drop_of_each_side.max() > _MIN_UPRIGHT_DROP * self.height)

    @property
    def box(self) -> Boxes:
        """The box around the outlines."""
        points = np.concatenate(self.outlines)
        return np.concatenate([points.min(0), points.max(0)]).astype(np.float64)


def cut_view(image: Array, window: Boxes) -> Array:
    """Crop a window of a frame and resize it to a view. This takes about half the time of `crop`.

    Outside the frame, it has the mean colour: beside a black border, the network misses faint people.
    """
    side = window[2] - window[0]
    # Sample the window at a multiple of the view's size, and then average down, to avoid aliasing.
    supersampling = min(_MAX_SUPERSAMPLING, math.ceil(side / VIEW_SIDE / 2))  # each sample averages two pixels of a row
    num_samples = supersampling * VIEW_SIDE  # along each axis
    spacing = side / VIEW_SIDE / supersampling  # in pixels of the frame
    first_x, first_y = window[:2] + (spacing - 1) / 2  # OpenCV has 0 at the centre of the first pixel
    sample_to_frame = np.array([[spacing, 0, first_x], [0, spacing, first_y]], np.float64)
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    mean_colour = cv2.mean(image[::16, ::16])
    samples = cv2.warpAffine(image, sample_to_frame, (num_samples, num_samples), flags=flags, borderValue=mean_colour)
    return cv2.resize(samples, (VIEW_SIDE, VIEW_SIDE), interpolation=cv2.INTER_AREA)


def shows_body(landmarks: Any, mask: Array) -> bool:
    """Return whether trunk and knees lie on the mask. This rejects partial people, and objects that resemble a face."""
    torso_and_knees = [LANDMARK_INDICES[pair] for pair in (SHOULDERS, HIPS, KNEES)]
    x, y, _ = np.take(landmarks, torso_and_knees, axis=0).T * len(mask)
    confidence_at_joints = ndimage.map_coordinates(mask, [y, x], order=0)
    return bool(confidence_at_joints.mean() > _MIN_BODY_CONFIDENCE)


def read_poses(detections: Sequence[tuple[Any, Array]], view: Array, window: Boxes) -> list[BodyPose]:
    """Convert the detections in a window's view to poses in pixels of the recording. Empty masks are skipped."""
    view_side = len(view)
    corner = window[:2]
    scale = (window[2] - window[0]) / view_side
    poses = []
    for landmarks, mask in detections:
        view_outlines = _trace_outlines(mask)
        if not view_outlines:
            continue
        joint_landmarks = np.take(landmarks, LANDMARK_INDICES, axis=0)
        view_joints = joint_landmarks[:, :2] * view_side
        pose = BodyPose(
            joints=corner + scale * view_joints,
            visibility=joint_landmarks[:, 2],
            outlines=[corner + scale * outline for outline in view_outlines],
            colours=_sample_colours(view, view_joints),
        )
        poses.append(pose)
    return poses


def _trace_outlines(mask: Array) -> list[Array]:
    """Return simplified polygons [N,2] around a mask and its holes, through the centres of its border pixels."""
    contours, _ = cv2.findContours((mask > 0.5).astype(np.uint8), cv2.RETR_LIST, cv2.CHAIN_APPROX_SIMPLE)
    return [cv2.approxPolyDP(contour, _OUTLINE_TOLERANCE, closed=True)[:, 0] + 0.5 for contour in contours]


def _sample_colours(view: Array, joints: Array) -> Array:
    """Return the mean colours of the trunk and of the thighs in CIELAB, [2,3]."""
    shoulders = _move_towards_midline(joints[SHOULDERS])
    hips = _move_towards_midline(joints[HIPS])
    trunk_rgb = _average_colour_between(view, shoulders, hips)
    thighs_rgb = _average_colour_between(view, hips, joints[KNEES])
    two_pixel_image = np.array([[trunk_rgb, thighs_rgb]], np.float32) / 255
    return np.asarray(cv2.cvtColor(two_pixel_image, cv2.COLOR_RGB2LAB)[0])


def _move_towards_midline(pair: Array) -> Array:
    """Move a left and a right joint [2,2] towards each other, so that colour samples lie inside the body."""
    return np.asarray(0.7 * pair + 0.3 * pair[::-1])


def _average_colour_between(view: Array, upper_pair: Array, lower_pair: Array) -> Array:
    """Return the mean colour [3] along the middle part of the left and the right line between two pairs of joints."""
    fractions = np.linspace(0.2, 0.8, 12)[:, None, None]
    points = upper_pair + fractions * (lower_pair - upper_pair)  # [sample, side, xy]
    x, y = points.clip(0, len(view) - 1).astype(int).reshape(-1, 2).T
    return np.asarray(view[y, x].mean(0))
