"""Gait event detection: the heel strikes of straight walking, as opposed to standing, sitting and turning.

A bout is an uninterrupted run of steps. Distances "in heights" are fractions of the person's body height. The "lead" is
the signed distance by which the left ankle is ahead of the right one; its absolute value peaks once per step.

Pose networks often swap the legs. So a step is detected where the ankles are farthest apart, whichever of them leads.
Seen from the side or obliquely, the heel strikes when it is farthest ahead of the hips (Zeni et al., Gait & Posture
27:710, 2008; Stenum et al., PLoS Comput Biol 17:e1008935, 2021). Seen from the front or from behind, the vertical
distance of the ankles marks the step (Stenum et al., PLOS Digit Health 3:e0000467, 2024).

A bout ends only at a stop, at a turn, or where the patient is hidden for more than 0.3 s. The method cannot see a step
of less than 0.25 s, or one in which the ankles part by less than 6 % of the height. A pause at the very moment of a
heel strike may be given to either step.
"""

import itertools
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

import numpy as np
from scipy import ndimage, signal

from medvid_core.arrays import Array
from medvid_two_stream.walk.body import ANKLES, HEELS, HIPS, KNEES, SHOULDERS, TOES, measure_height

GRID_RATE_HZ = 100
"""The sampling rate of the smoothed signals. It is high enough to locate heel strikes between two frames."""

MIN_STOP_S = 2.0
"""A person whose feet rest for so long has stopped. A shorter pause is part of a hesitant step."""

_FRONTAL_DEG = 20  # a person who is turned by less is seen from the front or from behind
_LATERAL_DEG = 65  # from this heading on, perspective reduces an angle by less than a tenth
_MIN_SIDE_AGREEMENT = 0.7  # the fraction of the time in which the pose network must label the legs as `Bout.sides` does
_MAX_GAP_S = 0.3
_MIN_STEP_S = 0.25  # quicker steps do not pass the filter against jitter
_MIN_MERGED_STEP_S = 0.85  # of two steps in a step-to gait; single steps of healthy people take up to 0.7 s
# Up to this fraction, merged steps are errors of the pose network, and not a feature of the gait.
_SPURIOUS_MERGED_FRACTION = 0.1
_STRIKE_ERROR_S = 0.15  # by how much a heel strike of a small or blurred person may be misplaced
_MARGIN_S = 0.06  # nearer to the first or the last pose, a peak may be cut off
_MIN_ANKLE_SWING = 0.06  # of the height: how far the ankles must part in a step
_TURN_DEG_S = 35  # a heading that changes by more degrees per second is a turn
_TURN_WINDOW_S = 0.6  # the time over which the change of the heading is measured
_MIN_RELATIVE_PROMINENCE = 0.4  # of a peak of the ankle distance, as a fraction of its value
_DEFAULT_SWAP_COST = 0.02  # per frame outside bouts in which the legs are swapped
_LEAD_SWAP_WEIGHT = 4  # inside bouts, the weight of the agreement between the expected and the observed lead
_MAX_SLOPE_ERROR_DEG = 2
# In heights, as pose networks estimate them.
_FOOT_LENGTH = 0.11
_SHOULDER_WIDTH = 0.19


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
        is_merged: for each step, whether it is probably two. The same foot is ahead at both of its ends, so the other
            one has only caught up. If a step is too short to be two, the network has swapped the legs instead.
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
        segment_bouts = list(signals.find_bouts())
        bouts += segment_bouts
        rests_s += signals.list_inner_rests()

        swapped_frames = frames[signals.find_leg_swaps(segment_bouts)]
        for pair in (KNEES, ANKLES, HEELS, TOES):
            joints[swapped_frames, pair] = joints[swapped_frames, pair][:, ::-1]

        span = slice(frames[0], frames[-1] + 1)
        grid_indices = np.searchsorted(signals.grid_s[:-1], times_s[span])
        activities[span] = signals.classify_activities(segment_bouts)[grid_indices]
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


class _GaitSignals:
    """The signals from which steps are detected, for a time segment in which a person is visible without a long gap.

    Positions are relative to the middle of the hips, in heights. Raw signals have one value per frame (``times_s``),
    and smoothed ones have one per point of an even grid (``grid_s``).
    """

    def __init__(self, times_s: Array, joints: Array) -> None:
        self.times_s = times_s
        self.grid_s = np.arange(times_s[0], times_s[-1], 1 / GRID_RATE_HZ)
        self.heights = np.interp(times_s, self.grid_s, self._average(measure_height(joints), seconds=0.3))
        self.hip_path = joints[:, HIPS].mean(1)
        self.joints = (joints - joints[:, HIPS].mean(1, keepdims=True)) / self.heights[:, None, None]

        left_ankle, right_ankle = self.joints[:, ANKLES].swapaxes(0, 1)
        self.ankle_offset = left_ankle - right_ankle  # [T,2]: x and y
        left_shoulder_x, right_shoulder_x = self.joints[:, SHOULDERS, 0].T
        self.shoulder_width = left_shoulder_x - right_shoulder_x  # positive from the front

        self.heading_deg = self._estimate_heading()
        self.is_turning = _measure_moving_range(self.heading_deg, _TURN_WINDOW_S) > _TURN_WINDOW_S * _TURN_DEG_S
        self.is_sitting = self._detect_sitting()
        self.step_width = self._estimate_step_width()
        self.rests = _find_rests([self._smooth(abs(offset)) for offset in self.ankle_offset.T])

    def _estimate_heading(self) -> Array:
        """Return the heading in degrees: feet look longest from the side, and shoulders widest from the front."""
        foot_length = self._average((self.joints[:, TOES, 0] - self.joints[:, HEELS, 0]).mean(1), seconds=0.3)
        shoulder_span = self._average(abs(self.shoulder_width), seconds=0.3)
        return np.asarray(np.degrees(np.arctan2(foot_length / _FOOT_LENGTH, shoulder_span / _SHOULDER_WIDTH)))

    def _detect_sitting(self) -> Array:
        """Return a mask of the grid points at which the knees or the ankles are almost as high as the hips."""
        knee_drop = self._average(self.joints[:, KNEES, 1].max(1), seconds=0.2)
        ankle_drop = self._average(self.joints[:, ANKLES, 1].max(1), seconds=0.2)
        has_raised_knees = knee_drop < ankle_drop / 3  # in standing, the knees are halfway down
        is_crouching = ankle_drop < 0.2
        return np.asarray(has_raised_knees | is_crouching)

    def list_inner_rests(self) -> list[tuple[float, float]]:
        """Return the start and end time of each rest that touches neither end of the segment."""
        inner_rests = (rest for rest in self.rests if rest.start > 0 and rest.stop < len(self.grid_s))
        return [(self.grid_s[rest.start], self.grid_s[rest.stop - 1]) for rest in inner_rests]

    def _estimate_step_width(self) -> Array:
        """Return by how much the left foot stays to the right of the other one, which hides steps in oblique views."""
        max_width = _SHOULDER_WIDTH * np.cos(np.radians(self.heading_deg)) ** 2  # more can only come from swapped legs
        step_width = self._average(self.ankle_offset[:, 0], seconds=0.6).clip(-max_width, max_width)
        return np.asarray(np.interp(self.times_s, self.grid_s, step_width))

    def _average(self, values: Array, seconds: float) -> Array:
        """Return a signal's Gaussian moving average on the grid, with a standard deviation of ``seconds``."""
        return np.asarray(ndimage.gaussian_filter1d(self._smooth(values), seconds * GRID_RATE_HZ))

    def _smooth(self, values: Array) -> Array:
        return smooth(self.times_s, values, self.grid_s)

    def find_bouts(self) -> Iterator[Bout]:
        """Yield the bouts of each interval in which the person neither turns nor sits."""
        for interval in _find_true_runs(~self.is_turning & ~self.is_sitting):
            heading_deg = float(np.median(self.heading_deg[interval]))
            lead = self._measure_lead(heading_deg)
            peaks = _find_peaks(self._smooth(abs(lead)))
            peaks = peaks[(interval.start <= peaks) & (peaks < interval.stop)]
            strikes = self._locate_strikes(peaks, lead, heading_deg)
            for bout_strikes in self._split_into_bouts(strikes, lead):
                if len(bout_strikes) > 1:
                    yield self._make_bout(bout_strikes, lead, heading_deg)

    def _split_into_bouts(self, strikes: Array, lead: Array) -> list[Array]:
        """Split heel strikes at every rest and at every missed strike. A step that is merely long splits nothing."""
        rest_middles = [(rest.start + rest.stop) // 2 for rest in self.rests]
        split_indices = np.searchsorted(strikes, rest_middles).tolist()
        is_merged = self._find_merged_steps(strikes, lead)
        are_missed_strikes = is_merged.sum() <= _SPURIOUS_MERGED_FRACTION * len(is_merged)
        if are_missed_strikes:
            split_indices += (np.flatnonzero(is_merged) + 1).tolist()
        return np.split(strikes, sorted(split_indices))

    def _measure_lead(self, heading_deg: float) -> Array:
        """Return how far the left ankle is ahead of the right one in each frame, by the pose network's labels."""
        if abs(heading_deg) < _FRONTAL_DEG:
            return np.asarray(self.ankle_offset[:, 1] * np.sign(self.shoulder_width))
        return np.asarray((self.ankle_offset[:, 0] - self.step_width) * np.sign(heading_deg))

    def _locate_strikes(self, peaks: Array, lead: Array, heading_deg: float) -> Array:
        """Return the grid index near each peak at which a heel is farthest ahead, unless it precedes the first pose."""
        if len(peaks) < 2:
            return peaks
        heels = (self.joints[:, HEELS, 0] - np.outer(self.step_width, [0.5, -0.5])) * np.sign(heading_deg)
        heel_lead = abs(lead) if abs(heading_deg) < _FRONTAL_DEG else heels.max(1)
        heel_lead = smooth(self.times_s, heel_lead, self.grid_s, cutoff_hz=10)
        ankle_distance = self._smooth(abs(lead))
        # Each peak lies between two troughs. The outer ones are sought within one step of the first and the last peak.
        search_bounds = [max(0, 2 * peaks[0] - peaks[1]), *peaks, min(len(heel_lead), 2 * peaks[-1] - peaks[-2])]
        troughs = [start + ankle_distance[start:stop].argmin() for start, stop in itertools.pairwise(search_bounds)]
        strikes = []
        for peak, (start, stop) in zip(peaks, itertools.pairwise(troughs), strict=True):
            maximum = start + int(
                heel_lead[start : (peak + stop) // 2 + 1].argmax()
            )  # later, the other heel comes ahead
            if maximum > 0:
                strikes.append(start + _refine_peak(heel_lead[start : stop + 1], int(maximum - start)))
        return np.array(strikes, int)

    def _find_merged_steps(self, strikes: Array, lead: Array) -> Array:
        """Return whether each step is probably two: it is long, and the same foot leads at both of its ends."""
        has_same_leader = np.diff(np.sign(self._average(lead, seconds=0.1)[strikes])) == 0
        return np.asarray(has_same_leader & (np.diff(self.grid_s[strikes]) >= _MIN_MERGED_STEP_S))

    def _make_bout(self, strikes: Array, lead: Array, heading_deg: float) -> Bout:
        """Build a bout from the grid indices of its heel strikes. The sides alternate, and frames vote on the first."""
        # A frame votes positively if its lead agrees with a bout that begins with the left heel.
        votes = self._compute_expected_lead(self.grid_s[strikes], lead) * lead
        agreement = float(votes[votes > 0].sum() / abs(votes).sum())
        first_side = 1 if agreement < 0.5 else 0  # 0 is left, and 1 is right
        sides = (np.arange(len(strikes)) + first_side) % 2
        strikes_s = self.grid_s[strikes]
        is_inside = (strikes_s[0] <= self.times_s) & (self.times_s <= strikes_s[-1])
        slope_deg = _measure_slope(self.hip_path[is_inside], self.heights[is_inside])
        cadence = _fit_cadence(self.times_s, abs(lead), strikes_s)
        is_merged = self._find_merged_steps(strikes, lead)
        has_known_sides = max(agreement, 1 - agreement) >= _MIN_SIDE_AGREEMENT and not is_merged.any()
        return Bout(strikes_s, sides, cadence, has_known_sides, is_merged, heading_deg, slope_deg)

    def _compute_expected_lead(self, strikes_s: Array, lead: Array) -> Array:
        """Return a wave that is 1 at the first heel strike, -1 at the second and so on, and 0 outside the bout.

        It crosses 0 where the ankles pass each other, which in a hesitant step is far from the middle.
        """
        ankle_distance = self._smooth(abs(lead))
        start_s = 1.5 * strikes_s[0] - 0.5 * strikes_s[1]  # half a step before the first strike
        end_s = 1.5 * strikes_s[-1] - 0.5 * strikes_s[-2]  # half a step after the last strike
        # The knots are half a step apart in phase: zero crossings and heel strikes alternate.
        knots_s = [start_s, strikes_s[0]]
        for strike, next_strike in itertools.pairwise(np.searchsorted(self.grid_s, strikes_s)):
            crossing = strike + ankle_distance[strike : next_strike + 1].argmin()
            knots_s += [self.grid_s[crossing], self.grid_s[next_strike]]
        knots_s.append(end_s)
        phases = np.interp(self.times_s, knots_s, np.arange(len(knots_s)) / 2 - 0.5)
        is_inside = (start_s < self.times_s) & (self.times_s < end_s)
        return np.where(is_inside, np.cos(np.pi * phases), 0)

    def find_leg_swaps(self, bouts: list[Bout]) -> Array:
        """Return a mask of the frames in which the legs must be swapped, so that they move smoothly and alternate.

        This is Viterbi decoding with two states per frame: 0 keeps the pose network's labels, and 1 swaps them.
        """
        legs = np.concatenate([self.joints[:, pair] for pair in (KNEES, ANKLES)], axis=2)
        # The transition costs are the distances that the joints move if the state stays, or changes.
        stay_costs = np.linalg.norm(legs[1:] - legs[:-1], axis=2).sum(1)
        change_costs = np.linalg.norm(legs[1:] - legs[:-1, ::-1], axis=2).sum(1)
        # Being swapped costs a little by default. In a bout, the cost depends on which leg is expected to lead.
        swap_costs = np.full(len(legs), _DEFAULT_SWAP_COST)
        for bout in bouts:
            if bout.is_frontal:
                continue
            lead = self._measure_lead(bout.heading_deg)
            first_sign = 1 - 2 * bout.sides[0]  # 1 if the left heel strikes first, else -1
            expected_lead = self._compute_expected_lead(bout.strikes_s, lead) * first_sign
            swap_costs = np.where(expected_lead != 0, _LEAD_SWAP_WEIGHT * expected_lead * lead, swap_costs)
        return _decode_swaps(stay_costs, change_costs, swap_costs)

    def classify_activities(self, bouts: list[Bout]) -> Array:
        """Return the `Activity` at each time of the grid. A bout reaches one step beyond its heel strikes."""
        activities = np.array([Activity.STANDING] * len(self.grid_s), object)
        ankle_distance = self._smooth(np.linalg.norm(self.ankle_offset, axis=1))
        activities[_measure_moving_range(ankle_distance, seconds=1.0) > _MIN_ANKLE_SWING] = Activity.OTHER
        for bout in bouts:
            step_s = np.diff(bout.strikes_s).mean()
            is_inside = (bout.strikes_s[0] - step_s < self.grid_s) & (self.grid_s < bout.strikes_s[-1] + step_s)
            activities[is_inside] = Activity.WALKING
        for rest in self.rests:
            activities[rest] = Activity.STANDING
        activities[self.is_turning] = Activity.TURNING
        activities[self.is_sitting] = Activity.SITTING
        # A majority vote over half a second removes flicker.
        fractions = [
            ndimage.uniform_filter1d((activities == activity).astype(float), GRID_RATE_HZ // 2) for activity in Activity
        ]
        return np.asarray(np.array(list(Activity), object)[np.argmax(fractions, axis=0)])


def _decode_swaps(stay_costs: Array, change_costs: Array, swap_costs: Array) -> Array:
    """Return the cheapest sequence of states [T], True for swapped, by the Viterbi algorithm.

    Args:
        stay_costs: of keeping the state from one frame to the next, [T-1].
        change_costs: of changing it, [T-1].
        swap_costs: of being in the swapped state in each frame, [T].
    """
    costs = np.array([0.0, swap_costs[0]])
    backpointers = []
    for stay_cost, change_cost, swap_cost in zip(stay_costs, change_costs, swap_costs[1:], strict=True):
        path_costs = costs + np.array([[stay_cost, change_cost], [change_cost, stay_cost]])
        backpointers.append(path_costs.argmin(1))
        costs = path_costs.min(1) + np.array([0, swap_cost])
    states = [costs.argmin()]
    for previous_states in reversed(backpointers):
        states.append(previous_states[states[-1]])
    return np.array(states[::-1], bool)


def _find_true_runs(mask: Array) -> list[slice]:
    """Return a slice for each run of consecutive true values."""
    labels, _ = ndimage.label(mask)
    return [run for (run,) in ndimage.find_objects(labels)]


def _measure_moving_range(values: Array, seconds: float) -> Array:
    """Return the range of some values on the grid within a moving window."""
    window = round(seconds * GRID_RATE_HZ)
    return np.asarray(ndimage.maximum_filter1d(values, window) - ndimage.minimum_filter1d(values, window))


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


def _refine_peak(values: Array, peak_index: int) -> int:
    """Refine the index of a wave's peak. Its flanks locate it better than its flat and noisy top.

    Where a quick step meets a slow one, the top lies nearer to the steep flank. A pause there belongs to the next step.
    """
    left_flank = values[: peak_index + 1][::-1]
    right_flank = values[peak_index:]
    prominence = values[peak_index] - max(left_flank.min(), right_flank.min())
    if not prominence:
        return peak_index
    plateau_level = values[peak_index] - prominence * 0.1
    slope_level = values[peak_index] - prominence * 0.4
    plateau_before = _measure_width_above(left_flank, plateau_level)
    plateau_after = _measure_width_above(right_flank, plateau_level)
    rise = _measure_width_above(left_flank, slope_level) - plateau_before
    fall = _measure_width_above(right_flank, slope_level) - plateau_after
    # Divide the plateau in proportion to the durations of the rise and the fall.
    offset = (plateau_before + plateau_after) * (rise + 0.5) / (rise + fall + 1)
    return round(float(peak_index - plateau_before + min(offset, 2 * rise + 1)))


def _measure_width_above(flank: Array, level: float) -> float:
    """Return how many samples of a flank, from the peak to its minimum, exceed a level. The peak counts half."""
    descent = flank[: flank.argmin() + 1]
    return float((descent > level).sum() - 0.5)


def _fit_cadence(times_s: Array, ankle_distance: Array, strikes_s: Array) -> float:
    """Return the cadence in steps per minute. Both legs have equal weight, even if one of them has one more step.

    If a sinusoid explains the spread of the ankles, its frequency refines the estimate. That fit uses every frame, so a
    misplaced heel strike hardly matters even in a short bout.
    """
    steps_s = np.diff(strikes_s)
    mean_s = np.mean([side_steps_s.mean() for side_steps_s in (steps_s[::2], steps_s[1::2]) if len(side_steps_s)])
    # Try the cadences that are possible if the strikes are misplaced, and fit a sinusoid for each by least squares.
    cadences = 60 / (mean_s + np.linspace(-_STRIKE_ERROR_S, _STRIKE_ERROR_S, 81) / len(steps_s))
    is_inside = (strikes_s[0] - mean_s < times_s) & (times_s < strikes_s[-1] + mean_s)
    observed = ankle_distance[is_inside]
    phases = 2 * np.pi / 60 * cadences[:, None] * times_s[is_inside]
    bases = np.stack([np.cos(phases), np.sin(phases), np.ones_like(phases)], axis=-1)
    residual_variances = [np.var(observed - basis @ np.linalg.lstsq(basis, observed)[0]) for basis in bases]
    is_sinusoidal = min(residual_variances) < np.var(observed) / 2
    has_even_steps = np.ptp(steps_s) < 2 * _STRIKE_ERROR_S
    if is_sinusoidal and has_even_steps:
        return float(cadences[np.argmin(residual_variances)])
    return float(60 / mean_s)


def _find_rests(distances: list[Array]) -> list[slice]:
    """Return the grid slices in which the feet's x and y distances stay constant for at least `MIN_STOP_S`."""
    movement = np.max([_measure_moving_range(distance, MIN_STOP_S) for distance in distances], axis=0)
    is_centre_of_rest = movement < _MIN_ANKLE_SWING
    is_resting = ndimage.maximum_filter1d(is_centre_of_rest, round(MIN_STOP_S * GRID_RATE_HZ))
    return [rest for rest in _find_true_runs(is_resting) if rest.stop - rest.start >= MIN_STOP_S * GRID_RATE_HZ]


def _measure_slope(hips: Array, heights: Array) -> float | None:
    """Return `Bout.slope_deg`, given the hips [T,2] and the person's height [T] in pixels.

    A treadmill or a panning camera leaves no path. A path that is crooked, or changes the person's size, is unreliable.
    """
    x, y = hips.T
    if len(x) < 3 or np.ptp(x) < heights.mean() / 2:
        return None
    line = np.polyfit(x, y, 1)
    growth = abs(np.polyfit(x, heights, 1)[0])
    crookedness = np.std(y - np.polyval(line, x)) / np.ptp(x)
    is_known = np.degrees(growth / 2 + crookedness) < _MAX_SLOPE_ERROR_DEG
    return float(np.degrees(np.arctan(line[0]))) if is_known else None
