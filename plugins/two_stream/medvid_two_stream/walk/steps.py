"""Gait event detection: the heel strikes of straight walking, as opposed to standing, sitting and turning.

`find_steps` splits the video where the person is hidden for more than 0.3 s. For each segment:

1. `_GaitSignals` derives the heading, the ankles' offset, and the turns, sitting and rests from the joints.
2. `_find_bouts` finds the heel strikes, and groups them into bouts: uninterrupted runs of steps.
3. `_find_leg_swaps` finds the frames in which the pose network has confused the left leg with the right one.
4. `_classify_activities` labels each moment as walking, turning, standing and so on.

The "lead" is the signed distance by which the left ankle is ahead of the right one. Its absolute value peaks once per
step, even if the legs are confused. Distances "in heights" are fractions of the person's body height.

The method cannot see a step of less than 0.25 s, or one in which the ankles part by less than 6 % of the height.
A bout ends at a stop, a turn or a missed heel strike. A pause at the moment of a strike may be given to either step.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

import numpy as np
from scipy import ndimage, signal

from medvid_core.arrays import Array
from medvid_two_stream.walk.body import ANKLES, HEELS, HIPS, KNEES, SHOULDERS, TOES, measure_height
from medvid_two_stream.walk.fits import fit_cadence, fit_path_slope
from medvid_two_stream.walk.leg_swaps import compute_expected_lead, decode_swaps
from medvid_two_stream.walk.strikes import locate_strikes

GRID_RATE_HZ = 100
"""The sampling rate of the smoothed signals. It is high enough to locate heel strikes between two frames."""

MIN_STOP_S = 2.0
"""A person whose feet rest for so long has stopped. A shorter pause is part of a hesitant step."""

# Views and turns
_FRONTAL_DEG = 20  # a person who is turned by less is seen from the front or from behind
_LATERAL_DEG = 65  # from this heading on, perspective reduces an angle by less than a tenth
_TURN_DEG_S = 35  # a heading that changes by more degrees per second is a turn
_TURN_WINDOW_S = 0.6  # the time over which the change of the heading is measured
_FOOT_LENGTH = 0.11  # in heights, as pose networks estimate it
_SHOULDER_WIDTH = 0.19  # likewise

# Steps
_MAX_GAP_S = 0.3  # a person who is hidden for longer begins a new segment
_MIN_STEP_S = 0.25  # quicker steps do not pass the filter against jitter
_MARGIN_S = 0.06  # nearer to the first or the last pose, a peak may be cut off
_MIN_ANKLE_SWING = 0.06  # of the height: how far the ankles must part in a step
_MIN_RELATIVE_PROMINENCE = 0.4  # of a peak of the ankle distance, as a fraction of its value

# Merged steps: two steps that are detected as one, because one foot only catches up with the other (a step-to gait)
_MIN_MERGED_STEP_S = 0.85  # single steps of healthy people take up to 0.7 s
_SPURIOUS_MERGED_FRACTION = 0.1  # if no more of the steps are merged, they are errors of the pose network

# Left and right
_MIN_SIDE_AGREEMENT = 0.7  # the fraction of the time in which the pose network must label the legs as `Bout.sides` does
_DEFAULT_SWAP_COST = 0.02  # per frame outside bouts in which the legs are swapped
_LEAD_SWAP_WEIGHT = 4  # inside bouts, the weight of the agreement between the expected and the observed lead


class Activity(StrEnum):
    """The activity of a person in one frame."""

    WALKING = "walking straight"
    TURNING = "turning"
    STANDING = "standing"
    SITTING = "sitting or crouching"
    OTHER = "other movement"
    UNSEEN = "not in full view"


@dataclass(frozen=True)
class Bout:
    """A walking bout: consecutive steps in straight walking.

    Attributes:
        strikes_s: the times of its heel strikes, at least two.
        sides: 0 for each strike of the left heel, and 1 for the right one.
        cadence: steps a minute.
        has_known_sides: whether the left leg can be told from the right one.
        is_merged: for each step, whether it is probably two steps that were detected as one.
        heading_deg: 90 if the person faces the right of the image, -90 the left, and 0 the camera or away from it.
        slope_deg: the clockwise slope of the path in the image; None if the path does not reveal it.
    """

    strikes_s: Array
    sides: Array
    cadence: float
    has_known_sides: bool
    is_merged: Array
    heading_deg: float
    slope_deg: float | None

    @property
    def is_frontal(self) -> bool:
        """Whether it is seen from the front or from behind."""
        return abs(self.heading_deg) < _FRONTAL_DEG

    @property
    def is_lateral(self) -> bool:
        """Whether it is seen from the side."""
        return abs(self.heading_deg) >= _LATERAL_DEG


@dataclass(frozen=True)
class GaitAnalysis:
    """The gait analysis of one person in T frames.

    Attributes:
        times_s: the time of each frame.
        joints: [T,17,2], with left-right swaps of the legs corrected.
        visibility: from 0 to 1, [T,17]. The network averages it over time, so brief swaps do not affect it.
        activities: the `Activity` in each frame.
        bouts: in their order.
        stops_s: the start and the end of each rest beside a bout, after which the person moves on.
    """

    times_s: Array
    joints: Array
    visibility: Array
    activities: list[Activity]
    bouts: list[Bout]
    stops_s: list[tuple[float, float]]

    @property
    def num_steps(self) -> int:
        """The number of whole steps, each from one heel strike to the next."""
        return sum(len(bout.strikes_s) - 1 for bout in self.bouts)


def find_steps(times_s: Array, joints: Array, visibility: Array) -> GaitAnalysis:
    """Detect the steps and activities in one person's joints [T,17,2], which are NaN where they are not visible."""
    joints = joints.copy()
    is_seen = ~np.isnan(joints[:, ANKLES] + joints[:, KNEES] + joints[:, HIPS] + joints[:, SHOULDERS]).any((1, 2))
    activities = np.array([Activity.UNSEEN] * len(times_s), object)
    bouts: list[Bout] = []
    rests_s: list[tuple[float, float]] = []
    for frames in _split_at_gaps(np.flatnonzero(is_seen), times_s):
        signals = _GaitSignals(times_s[frames], joints[frames])
        segment_bouts = list(_find_bouts(signals))
        bouts += segment_bouts
        rests_s += signals.list_inner_rests()

        swapped_frames = frames[_find_leg_swaps(signals, segment_bouts)]
        for pair in (KNEES, ANKLES, HEELS, TOES):
            joints[swapped_frames, pair] = joints[swapped_frames, pair][:, ::-1]

        span = slice(frames[0], frames[-1] + 1)
        grid_indices = np.searchsorted(signals.grid_s[:-1], times_s[span])
        activities[span] = _classify_activities(signals, segment_bouts)[grid_indices]
    return GaitAnalysis(times_s, joints, visibility, activities.tolist(), bouts, _select_stops(rests_s, bouts))


def _split_at_gaps(visible_frames: Array, times_s: Array) -> Iterator[Array]:
    """Yield the frame indices of each segment that has no long gap, and is long enough for a step."""
    segment_starts = np.flatnonzero(np.diff(times_s[visible_frames]) > _MAX_GAP_S) + 1
    for frames in np.split(visible_frames, segment_starts):
        is_too_short = len(frames) < 3 or np.ptp(times_s[frames]) < _MIN_STEP_S
        if not is_too_short:
            yield frames


def _select_stops(rests_s: list[tuple[float, float]], bouts: list[Bout]) -> list[tuple[float, float]]:
    """Return the rests that begin or end close to the first or the last heel strike of a bout."""
    bout_limits_s = np.array([bout.strikes_s[[0, -1]] for bout in bouts]).reshape(-1, 1)
    return [rest_s for rest_s in rests_s if (abs(bout_limits_s - rest_s) < MIN_STOP_S).any()]


class _GaitSignals:
    """The signals from which steps are detected, for a time segment in which a person is visible without a long gap.

    Raw signals have one value per frame (``times_s``). Smoothed ones have one per point of an even grid (``grid_s``).

    Attributes:
        heights: the body height in pixels, per frame.
        hip_path: the middle of the hips in pixels, [T,2].
        joints: relative to the middle of the hips, in heights, [T,17,2].
        ankle_offset: x and y of the left ankle minus those of the right one, [T,2].
        shoulder_width: per frame; positive from the front, and negative from behind.
        step_width: the part of the ankles' x offset that is sideways stance and not stepping, per frame.
        heading_deg: as in `Bout`, per grid point.
        is_turning: per grid point.
        is_sitting: per grid point.
        rests: the slices of the grid in which the feet do not move.
    """

    def __init__(self, times_s: Array, joints: Array) -> None:
        self.times_s = times_s
        self.grid_s = np.arange(times_s[0], times_s[-1], 1 / GRID_RATE_HZ)
        self.heights = np.interp(times_s, self.grid_s, self.average(measure_height(joints), seconds=0.3))
        self.hip_path = joints[:, HIPS].mean(1)
        self.joints = (joints - joints[:, HIPS].mean(1, keepdims=True)) / self.heights[:, None, None]

        left_ankle, right_ankle = self.joints[:, ANKLES].swapaxes(0, 1)
        self.ankle_offset = left_ankle - right_ankle
        left_shoulder_x, right_shoulder_x = self.joints[:, SHOULDERS, 0].T
        self.shoulder_width = left_shoulder_x - right_shoulder_x

        self.heading_deg = self._estimate_heading()
        self.is_turning = _measure_moving_range(self.heading_deg, _TURN_WINDOW_S) > _TURN_WINDOW_S * _TURN_DEG_S
        self.is_sitting = self._detect_sitting()
        self.step_width = self._estimate_step_width()
        self.rests = _find_rests([self.smooth(abs(offset)) for offset in self.ankle_offset.T])

    def _estimate_heading(self) -> Array:
        """Return the heading in degrees: feet look longest from the side, and shoulders widest from the front."""
        foot_length = self.average((self.joints[:, TOES, 0] - self.joints[:, HEELS, 0]).mean(1), seconds=0.3)
        shoulder_span = self.average(abs(self.shoulder_width), seconds=0.3)
        return np.asarray(np.degrees(np.arctan2(foot_length / _FOOT_LENGTH, shoulder_span / _SHOULDER_WIDTH)))

    def _detect_sitting(self) -> Array:
        """Return a mask of the grid points at which the knees or the ankles are almost as high as the hips."""
        knee_drop = self.average(self.joints[:, KNEES, 1].max(1), seconds=0.2)
        ankle_drop = self.average(self.joints[:, ANKLES, 1].max(1), seconds=0.2)
        has_raised_knees = knee_drop < ankle_drop / 3  # in standing, the knees are halfway down
        is_crouching = ankle_drop < 0.2
        return np.asarray(has_raised_knees | is_crouching)

    def _estimate_step_width(self) -> Array:
        """Return by how much the left foot stays to the right of the other one, which hides steps in oblique views."""
        max_width = _SHOULDER_WIDTH * np.cos(np.radians(self.heading_deg)) ** 2  # more can only come from swapped legs
        step_width = self.average(self.ankle_offset[:, 0], seconds=0.6).clip(-max_width, max_width)
        return np.asarray(np.interp(self.times_s, self.grid_s, step_width))

    def list_inner_rests(self) -> list[tuple[float, float]]:
        """Return the start and end time of each rest that touches neither end of the segment."""
        inner_rests = (rest for rest in self.rests if rest.start > 0 and rest.stop < len(self.grid_s))
        return [(self.grid_s[rest.start], self.grid_s[rest.stop - 1]) for rest in inner_rests]

    def measure_lead(self, heading_deg: float) -> Array:
        """Return how far the left ankle is ahead of the right one in each frame, by the pose network's labels."""
        if abs(heading_deg) < _FRONTAL_DEG:
            return np.asarray(self.ankle_offset[:, 1] * np.sign(self.shoulder_width))
        return np.asarray((self.ankle_offset[:, 0] - self.step_width) * np.sign(heading_deg))

    def average(self, values: Array, seconds: float) -> Array:
        """Return a signal's Gaussian moving average on the grid, with a standard deviation of ``seconds``."""
        return np.asarray(ndimage.gaussian_filter1d(self.smooth(values), seconds * GRID_RATE_HZ))

    def smooth(self, values: Array) -> Array:
        """Return a raw signal on the grid, without its jitter."""
        return smooth(self.times_s, values, self.grid_s)


def _find_bouts(signals: _GaitSignals) -> Iterator[Bout]:
    """Yield the bouts of each interval in which the person neither turns nor sits."""
    for interval in _find_true_runs(~signals.is_turning & ~signals.is_sitting):
        heading_deg = float(np.median(signals.heading_deg[interval]))
        lead = signals.measure_lead(heading_deg)
        peaks = _find_peaks(signals.smooth(abs(lead)))
        peaks = peaks[(interval.start <= peaks) & (peaks < interval.stop)]
        strikes = _find_strikes(signals, peaks, lead, heading_deg)
        for bout_strikes in _split_into_bouts(signals, strikes, lead):
            if len(bout_strikes) > 1:
                yield _make_bout(signals, bout_strikes, lead, heading_deg)


def _find_peaks(ankle_distance: Array) -> Array:
    """Return the grid indices at which the ankles are farthest apart, if they come close to each other in between."""
    peaks, properties = signal.find_peaks(
        np.pad(ankle_distance, 1), prominence=_MIN_ANKLE_SWING, distance=_MIN_STEP_S * GRID_RATE_HZ
    )
    peaks -= 1  # undo the padding
    margin = _MARGIN_S * GRID_RATE_HZ
    is_inside = (peaks >= margin) & (peaks < len(ankle_distance) - margin)
    is_prominent = properties["prominences"] > _MIN_RELATIVE_PROMINENCE * ankle_distance[peaks]
    return np.asarray(peaks[is_inside & is_prominent])


def _find_strikes(signals: _GaitSignals, peaks: Array, lead: Array, heading_deg: float) -> Array:
    """Return the grid index of the heel strike near each peak of the ankle distance.

    Seen from the side or obliquely, the heel strikes when it is farthest ahead of the hips (Zeni et al., Gait & Posture
    27:710, 2008; Stenum et al., PLoS Comput Biol 17:e1008935, 2021). Seen from the front or from behind, the vertical
    distance of the ankles marks the step (Stenum et al., PLOS Digit Health 3:e0000467, 2024).
    """
    if len(peaks) < 2:
        return peaks
    if abs(heading_deg) < _FRONTAL_DEG:
        heel_reach = abs(lead)
    else:
        stance_x = np.outer(signals.step_width, [0.5, -0.5])  # each foot is half the step width to its side
        heels_ahead = (signals.joints[:, HEELS, 0] - stance_x) * np.sign(heading_deg)
        heel_reach = heels_ahead.max(1)
    heel_reach = smooth(signals.times_s, heel_reach, signals.grid_s, cutoff_hz=10)
    return locate_strikes(peaks, heel_reach, ankle_distance=signals.smooth(abs(lead)))


def _split_into_bouts(signals: _GaitSignals, strikes: Array, lead: Array) -> list[Array]:
    """Split heel strikes at every rest and at every missed strike. A step that is merely long splits nothing.

    Rare merged steps count as missed strikes. Frequent ones are the person's gait, and split nothing.
    """
    rest_middles = [(rest.start + rest.stop) // 2 for rest in signals.rests]
    split_indices = np.searchsorted(strikes, rest_middles).tolist()
    is_merged = _find_merged_steps(signals, strikes, lead)
    are_missed_strikes = is_merged.sum() <= _SPURIOUS_MERGED_FRACTION * len(is_merged)
    if are_missed_strikes:
        split_indices += (np.flatnonzero(is_merged) + 1).tolist()
    return np.split(strikes, sorted(split_indices))


def _find_merged_steps(signals: _GaitSignals, strikes: Array, lead: Array) -> Array:
    """Return whether each step is probably two: it is long, and the same foot leads at both of its ends."""
    has_same_leader = np.diff(np.sign(signals.average(lead, seconds=0.1)[strikes])) == 0
    return np.asarray(has_same_leader & (np.diff(signals.grid_s[strikes]) >= _MIN_MERGED_STEP_S))


def _make_bout(signals: _GaitSignals, strikes: Array, lead: Array, heading_deg: float) -> Bout:
    """Build a bout from the grid indices of its heel strikes. The sides alternate, and frames vote on the first."""
    strikes_s = signals.grid_s[strikes]
    # A frame votes positively if its lead agrees with a bout that begins with the left heel.
    votes = _expect_lead(signals, strikes_s, lead) * lead
    left_first_fraction = float(votes[votes > 0].sum() / abs(votes).sum())
    first_side = 1 if left_first_fraction < 0.5 else 0  # 0 is left, and 1 is right
    is_vote_clear = max(left_first_fraction, 1 - left_first_fraction) >= _MIN_SIDE_AGREEMENT
    is_merged = _find_merged_steps(signals, strikes, lead)
    is_inside = (strikes_s[0] <= signals.times_s) & (signals.times_s <= strikes_s[-1])
    return Bout(
        strikes_s=strikes_s,
        sides=(np.arange(len(strikes)) + first_side) % 2,
        cadence=fit_cadence(signals.times_s, abs(lead), strikes_s),
        has_known_sides=is_vote_clear and not is_merged.any(),
        is_merged=is_merged,
        heading_deg=heading_deg,
        slope_deg=fit_path_slope(signals.hip_path[is_inside], signals.heights[is_inside]),
    )


def _expect_lead(signals: _GaitSignals, strikes_s: Array, lead: Array) -> Array:
    """Return the lead, from -1 to 1 per frame, that a bout would have if it began with the left heel."""
    return compute_expected_lead(signals.times_s, strikes_s, signals.grid_s, ankle_distance=signals.smooth(abs(lead)))


def _find_leg_swaps(signals: _GaitSignals, bouts: list[Bout]) -> Array:
    """Return a mask of the frames in which the legs must be swapped, so that they move smoothly and alternate."""
    # Swapping costs a little by default. In a bout, it is rewarded where the wrong leg leads, and penalised elsewhere.
    swap_costs = np.full(len(signals.times_s), _DEFAULT_SWAP_COST)
    for bout in bouts:
        if bout.is_frontal:
            continue
        lead = signals.measure_lead(bout.heading_deg)
        first_sign = 1 - 2 * bout.sides[0]  # 1 if the left heel strikes first, else -1
        expected_lead = _expect_lead(signals, bout.strikes_s, lead) * first_sign
        swap_costs = np.where(expected_lead != 0, _LEAD_SWAP_WEIGHT * expected_lead * lead, swap_costs)
    return decode_swaps(signals.joints, swap_costs)


def _classify_activities(signals: _GaitSignals, bouts: list[Bout]) -> Array:
    """Return the `Activity` at each grid point. Later rules override earlier ones."""
    activities = np.array([Activity.STANDING] * len(signals.grid_s), object)
    ankle_distance = signals.smooth(np.linalg.norm(signals.ankle_offset, axis=1))
    activities[_measure_moving_range(ankle_distance, seconds=1.0) > _MIN_ANKLE_SWING] = Activity.OTHER
    for bout in bouts:
        step_s = np.diff(bout.strikes_s).mean()  # a bout reaches one step beyond its heel strikes
        is_inside = (bout.strikes_s[0] - step_s < signals.grid_s) & (signals.grid_s < bout.strikes_s[-1] + step_s)
        activities[is_inside] = Activity.WALKING
    for rest in signals.rests:
        activities[rest] = Activity.STANDING
    activities[signals.is_turning] = Activity.TURNING
    activities[signals.is_sitting] = Activity.SITTING
    return _remove_flicker(activities)


def _remove_flicker(activities: Array) -> Array:
    """Replace the activity at each grid point by the most frequent one within half a second."""
    fractions = [
        ndimage.uniform_filter1d((activities == activity).astype(float), GRID_RATE_HZ // 2) for activity in Activity
    ]
    return np.asarray(np.array(list(Activity), object)[np.argmax(fractions, axis=0)])


def _find_rests(distances: list[Array]) -> list[slice]:
    """Return the grid slices in which the feet's x and y distances stay constant for at least `MIN_STOP_S`."""
    movement = np.max([_measure_moving_range(distance, MIN_STOP_S) for distance in distances], axis=0)
    is_centre_of_rest = movement < _MIN_ANKLE_SWING
    is_resting = ndimage.maximum_filter1d(is_centre_of_rest, round(MIN_STOP_S * GRID_RATE_HZ))
    return [rest for rest in _find_true_runs(is_resting) if rest.stop - rest.start >= MIN_STOP_S * GRID_RATE_HZ]


def smooth(times_s: Array, values: Array, grid_s: Array, cutoff_hz: float = 5) -> Array:
    """Resample values [T] to the even grid, interpolating over NaN, and apply a zero-phase low-pass filter."""
    is_valid = ~np.isnan(values)
    times_s = times_s[is_valid]
    values = values[is_valid]
    if not len(values):
        return np.full(len(grid_s), np.nan)
    resampled = np.interp(grid_s, times_s, values)
    low_pass = signal.butter(2, cutoff_hz, fs=GRID_RATE_HZ, output="sos")
    return np.asarray(signal.sosfiltfilt(low_pass, resampled, padlen=min(GRID_RATE_HZ // 4, len(grid_s) - 1)))


def _find_true_runs(mask: Array) -> list[slice]:
    """Return a slice for each run of consecutive true values."""
    labels, _ = ndimage.label(mask)
    return [run for (run,) in ndimage.find_objects(labels)]


def _measure_moving_range(values: Array, seconds: float) -> Array:
    """Return the range of some values on the grid within a moving window."""
    window = round(seconds * GRID_RATE_HZ)
    return np.asarray(ndimage.maximum_filter1d(values, window) - ndimage.minimum_filter1d(values, window))
