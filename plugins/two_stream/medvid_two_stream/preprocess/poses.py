"""The pose of one person in one frame, found in a square window of the recording."""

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
"""The side, in pixels, of a view: a window of the frame, resized for the pose network."""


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
        return bool((self.joints[ANKLES, 1] - self.joints[SHOULDERS, 1]).max() > 0.45 * self.height)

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
    supersampling = min(4, math.ceil(side / VIEW_SIDE / 2))  # each sample averages two pixels of a row
    step = side / VIEW_SIDE / supersampling
    to_frame = np.column_stack([step * np.eye(2), window[:2] + (step - 1) / 2])
    flags = cv2.INTER_LINEAR | cv2.WARP_INVERSE_MAP
    colour = cv2.mean(image[::16, ::16])
    samples = cv2.warpAffine(image, to_frame, (supersampling * VIEW_SIDE,) * 2, flags=flags, borderValue=colour)
    return cv2.resize(samples, (VIEW_SIDE, VIEW_SIDE), interpolation=cv2.INTER_AREA)


def shows_body(landmarks: Any, mask: Array) -> bool:
    """Return whether trunk and knees lie on the mask. This rejects partial people, and objects that resemble a face."""
    torso_and_knees = [LANDMARK_INDICES[pair] for pair in (SHOULDERS, HIPS, KNEES)]
    x, y, _ = np.take(landmarks, torso_and_knees, axis=0).T * len(mask)
    return bool(ndimage.map_coordinates(mask, [y, x], order=0).mean() > 0.6)


def read_poses(detections: Sequence[tuple[Any, Array]], image: Array, window: Boxes) -> list[BodyPose]:
    """Convert the output of `PoseProcess.detect` for a window's view to poses in pixels of the recording."""
    scale = (window[2] - window[0]) / len(image)
    poses = []
    for landmarks, confidence in detections:
        contours, _ = cv2.findContours((confidence > 0.5).astype(np.uint8), cv2.RETR_LIST, cv2.CHAIN_APPROX_SIMPLE)
        outlines = [window[:2] + scale * (cv2.approxPolyDP(contour, 0.8, True)[:, 0] + 0.5) for contour in contours]
        if outlines:
            joint_landmarks = np.take(landmarks, LANDMARK_INDICES, axis=0)
            joints = joint_landmarks[:, :2] * len(image)
            pose = BodyPose(
                joints=window[:2] + scale * joints,
                visibility=joint_landmarks[:, 2],
                outlines=outlines,
                colours=_sample_colours(image, joints),
            )
            poses.append(pose)
    return poses


def _sample_colours(image: Array, joints: Array) -> Array:
    """Return the mean colours between shoulders and hips, and between hips and knees."""
    fractions = np.linspace(0.2, 0.8, 12)[:, None, None]
    # Move the joints towards the midline, so that the samples lie inside the body.
    shoulders, hips = (0.7 * joints[pair] + 0.3 * joints[pair][::-1] for pair in (SHOULDERS, HIPS))
    means = []
    for upper, lower in ((shoulders, hips), (hips, joints[KNEES])):
        x, y = (upper + fractions * (lower - upper)).clip(0, len(image) - 1).astype(int).reshape(-1, 2).T
        means.append(image[y, x].mean(0))
    return np.asarray(cv2.cvtColor(np.array([means], np.float32) / 255, cv2.COLOR_RGB2LAB)[0])
