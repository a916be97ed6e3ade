"""The signals from which steps are detected: heading, turns, sitting, rests and the offset between the ankles.

There are two time axes: the T frames of the video (``times_s``), and an even grid of G points (``grid_s``), on which
all filters work. Image x points right and y down. Distances "in heights" are fractions of the person's body height.
"""

import numpy as np
from scipy import ndimage

from medvid_core.arrays import Array
from medvid_two_stream.walk.body import ANKLES, HEELS, HIPS, KNEES, SHOULDERS, TOES, measure_height
from medvid_two_stream.walk.grid import GRID_RATE_HZ, find_true_runs, measure_moving_range, smooth

MIN_STOP_S = 2.0
"""A person whose feet rest for so long has stopped. A shorter pause is part of a hesitant step."""

MIN_ANKLE_SWING = 0.06
"""How far the ankles must part in a step, in heights."""

MAX_FRONTAL_DEG = 20
"""A person who is turned by less is seen from the front or from behind."""

_MAX_CROUCHING_ANKLE_DROP = 0.2  # in heights: the ankles of a crouching person are less far below the hips
_TURN_DEG_S = 35  # a heading that changes by more degrees per second is a turn
_TURN_WINDOW_S = 0.6  # the time over which the change of the heading is measured
_FOOT_LENGTH = 0.11  # in heights, as pose networks estimate it
_SHOULDER_WIDTH = 0.19  # likewise


class GaitSignals:
    """The signals of one person in a part of the video without a long gap, from the joints [T,17,2] in pixels.

    Attributes:
        times_s: [T], the time of each frame.
        heights: [T], the body height in pixels.
        hip_path: [T,2], the middle of the hips in pixels.
        joints: [T,17,2], relative to the middle of the hips, in heights.
        ankle_offset: [T,2], x and y of the left ankle minus those of the right one.
        shoulder_width: [T], positive from the front, and negative from behind.
        step_width: [T], the part of the ankles' x offset that is sideways stance and not stepping.

        grid_s: [G], the time of each grid point.
        heading_deg: [G], 90 if the person faces the right of the image, -90 the left, and 0 the camera or away from it.
        is_turning: [G], whether the heading changes quickly.
        is_sitting: [G], whether the person sits or crouches.
        rests: the slices of the grid in which the feet do not move.
    """

    def __init__(self, times_s: Array, joints: Array) -> None:
        self.times_s = times_s
        self.grid_s = np.arange(times_s[0], times_s[-1], 1 / GRID_RATE_HZ)
        self.heights = np.interp(times_s, self.grid_s, self.average_on_grid(measure_height(joints), seconds=0.3))
        self.hip_path = joints[:, HIPS].mean(1)
        self.joints = (joints - joints[:, HIPS].mean(1, keepdims=True)) / self.heights[:, None, None]

        left_ankle, right_ankle = self.joints[:, ANKLES].swapaxes(0, 1)
        self.ankle_offset = left_ankle - right_ankle
        left_shoulder_x, right_shoulder_x = self.joints[:, SHOULDERS, 0].T
        self.shoulder_width = left_shoulder_x - right_shoulder_x

        self.heading_deg = self._estimate_heading()
        self.is_turning = measure_moving_range(self.heading_deg, _TURN_WINDOW_S) > _TURN_WINDOW_S * _TURN_DEG_S
        self.is_sitting = self._detect_sitting()
        self.step_width = self._estimate_step_width()
        self.rests = _find_rests([self.smooth_on_grid(abs(offset)) for offset in self.ankle_offset.T])

    def _estimate_heading(self) -> Array:
        """Return the heading in degrees: feet look longest from the side, and shoulders widest from the front."""
        foot_length = self.average_on_grid((self.joints[:, TOES, 0] - self.joints[:, HEELS, 0]).mean(1), seconds=0.3)
        shoulder_span = self.average_on_grid(abs(self.shoulder_width), seconds=0.3)
        return np.asarray(np.degrees(np.arctan2(foot_length / _FOOT_LENGTH, shoulder_span / _SHOULDER_WIDTH)))

    def _detect_sitting(self) -> Array:
        """Return a mask of the grid points at which the knees or the ankles are almost as high as the hips."""
        knee_drop = self.average_on_grid(self.joints[:, KNEES, 1].max(1), seconds=0.2)
        ankle_drop = self.average_on_grid(self.joints[:, ANKLES, 1].max(1), seconds=0.2)
        has_raised_knees = knee_drop < ankle_drop / 3  # in standing, the knees are halfway down
        is_crouching = ankle_drop < _MAX_CROUCHING_ANKLE_DROP
        return np.asarray(has_raised_knees | is_crouching)

    def _estimate_step_width(self) -> Array:
        """Return by how much the left foot stays to the right of the other one, which hides steps in oblique views."""
        max_width = _SHOULDER_WIDTH * np.cos(np.radians(self.heading_deg)) ** 2  # more can only come from swapped legs
        step_width = self.average_on_grid(self.ankle_offset[:, 0], seconds=0.6).clip(-max_width, max_width)
        return np.asarray(np.interp(self.times_s, self.grid_s, step_width))

    def list_inner_rests(self) -> list[tuple[float, float]]:
        """Return the start and end time of each rest that touches neither end of the segment."""
        inner_rests = (rest for rest in self.rests if rest.start > 0 and rest.stop < len(self.grid_s))
        return [(self.grid_s[rest.start], self.grid_s[rest.stop - 1]) for rest in inner_rests]

    def measure_lead(self, heading_deg: float) -> Array:
        """Return how far the left ankle is ahead of the right one in each frame, by the pose network's labels."""
        offset_x, offset_y = self.ankle_offset.T
        if abs(heading_deg) < MAX_FRONTAL_DEG:  # the foot that is nearer to the camera is lower in the image
            return np.asarray(offset_y * np.sign(self.shoulder_width))
        return np.asarray((offset_x - self.step_width) * np.sign(heading_deg))

    def average_on_grid(self, values: Array, seconds: float) -> Array:
        """Return the Gaussian moving average [G] of a signal [T], with a standard deviation of ``seconds``."""
        return np.asarray(ndimage.gaussian_filter1d(self.smooth_on_grid(values), seconds * GRID_RATE_HZ))

    def smooth_on_grid(self, values: Array) -> Array:
        """Return a signal [T] on the grid, [G], without its jitter."""
        return smooth(self.times_s, values, self.grid_s)


def _find_rests(distances: list[Array]) -> list[slice]:
    """Return the grid slices in which the feet's x and y distances stay constant for at least `MIN_STOP_S`."""
    movement = np.max([measure_moving_range(distance, MIN_STOP_S) for distance in distances], axis=0)
    is_centre_of_rest = movement < MIN_ANKLE_SWING
    is_resting = ndimage.maximum_filter1d(is_centre_of_rest, round(MIN_STOP_S * GRID_RATE_HZ))
    return [rest for rest in find_true_runs(is_resting) if rest.stop - rest.start >= MIN_STOP_S * GRID_RATE_HZ]
