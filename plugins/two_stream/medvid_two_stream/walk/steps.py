"""Find the heel strikes of straight walking, and tell it from standing, sitting and turning.

Pose networks often exchange the legs. So a step is found where the ankles are farthest apart, whichever of them leads.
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

RATE = 100
"""Samples a second of the smoothed signals. Heel strikes are thereby found between the frames."""

STOP_S = 2.0
"""A person whose feet rest for so long has stopped. A shorter pause is part of a hesitant step."""

_FRONTAL_DEG = 20  # a person who is turned by less is seen from the front or from behind
_LATERAL_DEG = 65  # from this heading on, perspective reduces an angle by less than a tenth
_LEAST_AGREEMENT = 0.7  # the share of the time in which the pose network must name the legs as `Bout.sides` does
_LONGEST_GAP_S = 0.3
_SHORTEST_STEP_S = 0.25  # quicker steps do not pass the filter against jitter
_SHORTEST_PAIR_S = 0.85  # of two steps in a step-to gait; single steps of healthy people take up to 0.7 s
_FEW_MERGED = 0.1  # so small a share of the steps is a slip of the network, and says nothing about the gait
_SLIP_S = 0.15  # by how much a heel strike of a small or blurred person may be misplaced
_MARGIN_S = 0.06  # nearer to the first or the last pose, a peak may be cut off
_LEAST_SWING = 0.06  # of the height: how far the ankles must part in a step
_TURN_DEG_S = 35
_MOST_SLOPE_ERROR_DEG = 2
_FOOT, _SHOULDERS = 0.11, 0.19  # the length of a foot and the width of the shoulders in heights, as networks find them


class Activity(StrEnum):
    """What a person does."""

    WALKING = "walking straight"
    TURNING = "turning"
    STANDING = "standing"
    SITTING = "sitting or crouching"
    OTHER = "other movement"
    UNSEEN = "not in full view"


@dataclass(frozen=True)
class Bout:
    """Steps that follow each other in straight walking.

    Attributes:
        strikes_s: the times of its heel strikes, at least two.
        sides: 0 for each strike of the left heel, and 1 for the right one.
        cadence: steps a minute.
        knows_sides: whether the left leg can be told from the right one.
        is_merged: for each step, whether it is probably two. The same foot is ahead at both of its ends, so the other
            one has only caught up. In a step that is too short to hold two, the network has exchanged the legs instead.
        heading_deg: 90 if the person faces the right of the picture, -90 the left, and 0 the camera or away from it.
        slope_deg: by how much the path is turned clockwise in the picture; None if it does not show that.
    """

    strikes_s: Array
    sides: Array
    cadence: float
    knows_sides: bool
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
class Walk:
    """What one person does in T frames.

    Attributes:
        times_s: of the frames.
        joints: [T,17,2], with exchanged legs put right.
        visibility: from 0 to 1, [T,17]. The network averages it over time, so brief exchanges do not affect it.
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
    def steps(self) -> int:
        """The number of whole steps, each from one heel strike to the next."""
        return sum(len(bout.strikes_s) - 1 for bout in self.bouts)


def find_steps(times_s: Array, joints: Array, visibility: Array) -> Walk:
    """Analyse the joints [T,17,2] of one person. They are NaN where the person is not seen, or leaves the picture."""
    joints = joints.copy()
    is_seen = ~np.isnan(joints[:, ANKLES] + joints[:, KNEES] + joints[:, HIPS] + joints[:, SHOULDERS]).any((1, 2))
    activities, bouts = np.array([Activity.UNSEEN] * len(times_s), object), list[Bout]()
    seen = np.flatnonzero(is_seen)
    rests_s: list[tuple[float, float]] = []
    for frames in np.split(seen, np.flatnonzero(np.diff(times_s[seen]) > _LONGEST_GAP_S) + 1):
        if len(frames) < 3 or np.ptp(times_s[frames]) < _SHORTEST_STEP_S:
            continue
        body = _Body(times_s[frames], joints[frames])
        own = list(body.find_bouts())
        exchanged = frames[body.find_exchanges(own)]
        for pair in (KNEES, ANKLES, HEELS, TOES):
            joints[exchanged, pair] = joints[exchanged, pair][:, ::-1]
        span = slice(frames[0], frames[-1] + 1)
        activities[span] = body.name_activities(own)[np.searchsorted(body.grid_s[:-1], times_s[span])]
        bouts += own
        inner = (rest for rest in body.rests if rest.start > 0 and rest.stop < len(body.grid_s))
        rests_s += [(body.grid_s[rest.start], body.grid_s[rest.stop - 1]) for rest in inner]
    ends_s = np.array([bout.strikes_s[[0, -1]] for bout in bouts]).reshape(-1, 1)
    stops_s = [rest_s for rest_s in rests_s if (abs(ends_s - rest_s) < STOP_S).any()]
    return Walk(times_s, joints, visibility, activities.tolist(), bouts, stops_s)


def smooth(times_s: Array, values: Array, grid_s: Array, highest_hz: float = 5) -> Array:
    """Return some values [T] on an even grid of `RATE`, without gaps or jitter. The filter has no delay."""
    times_s, values = times_s[~np.isnan(values)], values[~np.isnan(values)]
    if not len(values):
        return np.full(len(grid_s), np.nan)
    resampled = np.interp(grid_s, times_s, values)
    low_pass = signal.butter(2, highest_hz, fs=RATE, output="sos")
    return np.asarray(signal.sosfiltfilt(low_pass, resampled, padlen=min(RATE // 4, len(grid_s) - 1)))


class _Body:
    """A person who is seen without a long gap. Positions are counted from the hips, in heights."""

    def __init__(self, times_s: Array, joints: Array) -> None:
        self.times_s, self.grid_s = times_s, np.arange(times_s[0], times_s[-1], 1 / RATE)
        heights = np.interp(times_s, self.grid_s, self._average(measure_height(joints), 0.3))
        self.path = (joints[:, HIPS].mean(1), heights)
        self.joints = joints = (joints - joints[:, HIPS].mean(1, keepdims=True)) / heights[:, None, None]
        self.apart = joints[:, ANKLES.start] - joints[:, ANKLES.start + 1]
        self.width = joints[:, SHOULDERS.start, 0] - joints[:, SHOULDERS.start + 1, 0]  # positive from the front
        forward = self._average((joints[:, TOES, 0] - joints[:, HEELS, 0]).mean(1), 0.3)
        self.heading_deg = np.degrees(np.arctan2(forward / _FOOT, self._average(abs(self.width), 0.3) / _SHOULDERS))
        self.is_turning = _measure_moving_range(self.heading_deg, 0.6) > 0.6 * _TURN_DEG_S
        knees, ankles = (self._average(joints[:, pair, 1].max(1), 0.2) for pair in (KNEES, ANKLES))
        self.is_sitting = (knees < ankles / 3) | (ankles < 0.2)  # in standing, the knees are halfway down
        self.step_width = self._estimate_step_width()
        self.rests = _find_rests([self._smooth(abs(each)) for each in self.apart.T])

    def _estimate_step_width(self) -> Array:
        """Return by how much the left foot stays to the right of the other one, which hides steps in oblique views."""
        largest = _SHOULDERS * np.cos(np.radians(self.heading_deg)) ** 2  # more can only come from exchanged legs
        return np.asarray(
            np.interp(self.times_s, self.grid_s, self._average(self.apart[:, 0], 0.6).clip(-largest, largest))
        )

    def _average(self, values: Array, seconds: float) -> Array:
        return np.asarray(ndimage.gaussian_filter1d(self._smooth(values), seconds * RATE))

    def _smooth(self, values: Array) -> Array:
        return smooth(self.times_s, values, self.grid_s)

    def find_bouts(self) -> Iterator[Bout]:
        """Yield the bouts of each stretch without a turn. A stop or a lost heel strike ends one, but no long step."""
        for (stretch,) in ndimage.find_objects(ndimage.label(~self.is_turning & ~self.is_sitting)[0]):
            heading_deg = float(np.median(self.heading_deg[stretch]))
            lead = self._measure_lead(heading_deg)
            peaks = _find_peaks(self._smooth(abs(lead)))
            peaks = peaks[(stretch.start <= peaks) & (peaks < stretch.stop)]
            middles = [(rest.start + rest.stop) // 2 for rest in self.rests]
            strikes = self._place_strikes(peaks, lead, heading_deg)
            is_merged = self._find_merged_steps(strikes, lead)
            cuts = np.searchsorted(strikes, middles).tolist()
            if is_merged.sum() <= _FEW_MERGED * len(is_merged):
                cuts += (np.flatnonzero(is_merged) + 1).tolist()
            for some in np.split(strikes, sorted(cuts)):
                if len(some) > 1:
                    yield self._make_bout(some, lead, heading_deg)

    def _measure_lead(self, heading_deg: float) -> Array:
        """Return how far the left ankle is ahead of the right one in each frame, as the network names them."""
        if abs(heading_deg) < _FRONTAL_DEG:
            return np.asarray(self.apart[:, 1] * np.sign(self.width))
        return np.asarray((self.apart[:, 0] - self.step_width) * np.sign(heading_deg))

    def _place_strikes(self, peaks: Array, lead: Array, heading_deg: float) -> Array:
        """Return where a heel is farthest ahead near each peak, unless that may have been before the first pose."""
        if len(peaks) < 2:
            return peaks
        heels = (self.joints[:, HEELS, 0] - np.outer(self.step_width, [0.5, -0.5])) * np.sign(heading_deg)
        ahead = abs(lead) if abs(heading_deg) < _FRONTAL_DEG else heels.max(1)
        ahead = smooth(self.times_s, ahead, self.grid_s, highest_hz=10)
        spread = self._smooth(abs(lead))
        ends = [max(0, 2 * peaks[0] - peaks[1]), *peaks, min(len(ahead), 2 * peaks[-1] - peaks[-2])]
        troughs = [start + spread[start:stop].argmin() for start, stop in itertools.pairwise(ends)]
        strikes = []
        for peak, (start, stop) in zip(peaks, itertools.pairwise(troughs), strict=True):
            top = start + int(ahead[start : (peak + stop) // 2 + 1].argmax())  # later, the other heel comes ahead
            if top > 0:
                strikes.append(start + _find_top(ahead[start : stop + 1], int(top - start)))
        return np.array(strikes, int)

    def _find_merged_steps(self, strikes: Array, lead: Array) -> Array:
        """Return `Bout.is_merged`."""
        has_same_leader = np.diff(np.sign(self._average(lead, 0.1)[strikes])) == 0
        return np.asarray(has_same_leader & (np.diff(self.grid_s[strikes]) >= _SHORTEST_PAIR_S))

    def _make_bout(self, strikes: Array, lead: Array, heading_deg: float) -> Bout:
        votes = self._expect_lead(self.grid_s[strikes], lead) * lead
        agreement = float(votes[votes > 0].sum() / abs(votes).sum())
        sides = (np.arange(len(strikes)) + (agreement < 0.5)) % 2
        strikes_s = self.grid_s[strikes]
        is_inside = (strikes_s[0] <= self.times_s) & (self.times_s <= strikes_s[-1])
        slope_deg = _measure_slope(*(each[is_inside] for each in self.path))
        cadence = _fit_cadence(self.times_s, abs(lead), strikes_s)
        is_merged = self._find_merged_steps(strikes, lead)
        knows_sides = max(agreement, 1 - agreement) >= _LEAST_AGREEMENT and not is_merged.any()
        return Bout(strikes_s, sides, cadence, knows_sides, is_merged, heading_deg, slope_deg)

    def _expect_lead(self, strikes_s: Array, lead: Array) -> Array:
        """Return a wave that is 1 at the first heel strike, -1 at the second and so on, and 0 outside the bout.

        It crosses 0 where the ankles pass each other, which in a hesitant step is far from the middle.
        """
        spread = self._smooth(abs(lead))
        known_s = [1.5 * strikes_s[0] - 0.5 * strikes_s[1], strikes_s[0]]
        for start, stop in itertools.pairwise(np.searchsorted(self.grid_s, strikes_s)):
            known_s += [self.grid_s[start + spread[start : stop + 1].argmin()], self.grid_s[stop]]
        known_s.append(1.5 * strikes_s[-1] - 0.5 * strikes_s[-2])
        phases = np.interp(self.times_s, known_s, np.arange(len(known_s)) / 2 - 0.5)
        return np.where((known_s[0] < self.times_s) & (self.times_s < known_s[-1]), np.cos(np.pi * phases), 0)

    def find_exchanges(self, bouts: list[Bout]) -> Array:
        """Return in which frames the legs must be exchanged so that they move smoothly and take turns (Viterbi)."""
        legs = np.concatenate([self.joints[:, pair] for pair in (KNEES, ANKLES)], axis=2)
        stay, cross = (np.linalg.norm(legs[1:] - before, axis=2).sum(1) for before in (legs[:-1], legs[:-1, ::-1]))
        trust = np.full(len(legs), 0.02)  # in the network's own names
        for bout in (each for each in bouts if not each.is_frontal):
            lead = self._measure_lead(bout.heading_deg)
            expected = self._expect_lead(bout.strikes_s, lead) * (1 - 2 * bout.sides[0])
            trust = np.where(expected != 0, 4 * expected * lead, trust)
        costs, origins = np.array([0.0, trust[0]]), []
        for same, other, cost in zip(stay, cross, trust[1:], strict=True):
            paths = costs + np.array([[same, other], [other, same]])
            origins.append(paths.argmin(1))
            costs = paths.min(1) + np.array([0, cost])
        states = [costs.argmin()]
        for origin in reversed(origins):
            states.append(origin[states[-1]])
        return np.array(states[::-1], bool)

    def name_activities(self, bouts: list[Bout]) -> Array:
        """Return the `Activity` at each time of the grid. A bout reaches one step beyond its heel strikes."""
        activities = np.array([Activity.STANDING] * len(self.grid_s), object)
        spread = self._smooth(np.linalg.norm(self.apart, axis=1))
        activities[_measure_moving_range(spread, 1.0) > _LEAST_SWING] = Activity.OTHER
        for bout in bouts:
            step_s = np.diff(bout.strikes_s).mean()
            is_inside = (bout.strikes_s[0] - step_s < self.grid_s) & (self.grid_s < bout.strikes_s[-1] + step_s)
            activities[is_inside] = Activity.WALKING
        for rest in self.rests:
            activities[rest] = Activity.STANDING
        activities[self.is_turning] = Activity.TURNING
        activities[self.is_sitting] = Activity.SITTING
        shares = [ndimage.uniform_filter1d(1.0 * (activities == each), RATE // 2) for each in Activity]
        return np.asarray(np.array(list(Activity), object)[np.argmax(shares, axis=0)])  # without flickers


def _measure_moving_range(values: Array, seconds: float) -> Array:
    """Return the range of some values on the grid within a moving window."""
    window = round(seconds * RATE)
    return np.asarray(ndimage.maximum_filter1d(values, window) - ndimage.minimum_filter1d(values, window))


def _find_peaks(spread: Array) -> Array:
    """Return where the ankles are farthest apart, if they come close to each other between such moments."""
    peaks, found = signal.find_peaks(np.pad(spread, 1), prominence=_LEAST_SWING, distance=_SHORTEST_STEP_S * RATE)
    peaks -= 1
    is_inside = (peaks >= _MARGIN_S * RATE) & (peaks < len(spread) - _MARGIN_S * RATE)
    return np.asarray(peaks[is_inside & (found["prominences"] > 0.4 * spread[peaks])])


def _find_top(values: Array, top: int) -> int:
    """Refine the place of a wave's highest point. Its flanks tell that better than its flat and noisy top.

    Where a quick step meets a slow one, the top lies nearer to the steep flank. A pause there belongs to the next step.
    """
    flanks = values[: top + 1][::-1], values[top:]
    depth = values[top] - max(flank.min() for flank in flanks)
    if not depth:
        return top
    levels = values[top] - depth * np.array([[0.1], [0.4]])
    (before, rise), (after, fall) = ((flank[: flank.argmin() + 1] > levels).sum(1) - 0.5 for flank in flanks)
    rise -= before
    fall -= after
    share = (before + after) * (rise + 0.5) / (rise + fall + 1)
    return round(float(top - before + min(share, 2 * rise + 1)))


def _fit_cadence(times_s: Array, spread: Array, strikes_s: Array) -> float:
    """Return the steps a minute. Both legs weigh the same, even if one of them has a step more.

    If a single rhythm explains the spread of the ankles, it refines that: it rests on every frame, so a misplaced heel
    strike hardly matters even in a short bout.
    """
    steps_s = np.diff(strikes_s)
    mean_s = np.mean([own.mean() for own in (steps_s[::2], steps_s[1::2]) if len(own)])
    cadences = 60 / (mean_s + np.linspace(-_SLIP_S, _SLIP_S, 81) / len(steps_s))
    is_inside = (strikes_s[0] - mean_s < times_s) & (times_s < strikes_s[-1] + mean_s)
    phases = 2 * np.pi / 60 * cadences[:, None] * times_s[is_inside]
    waves = np.stack([np.cos(phases), np.sin(phases), np.ones_like(phases)], axis=-1)
    errors = [np.var(spread[is_inside] - each @ np.linalg.lstsq(each, spread[is_inside])[0]) for each in waves]
    is_regular = min(errors) < np.var(spread[is_inside]) / 2 and np.ptp(steps_s) < 2 * _SLIP_S
    return float(cadences[np.argmin(errors)] if is_regular else 60 / mean_s)


def _find_rests(distances: list[Array]) -> list[slice]:
    """Return where the feet keep their distances along and across the picture for at least `STOP_S`."""
    is_middle = np.max([_measure_moving_range(each, STOP_S) for each in distances], axis=0) < _LEAST_SWING
    is_resting = ndimage.maximum_filter1d(is_middle, round(STOP_S * RATE))
    rests = (rest for (rest,) in ndimage.find_objects(ndimage.label(is_resting)[0]))
    return [rest for rest in rests if rest.stop - rest.start >= STOP_S * RATE]


def _measure_slope(hips: Array, heights: Array) -> float | None:
    """Return `Bout.slope_deg`, given the hips [T,2] and the person's height [T] in pixels.

    A treadmill or a camera that follows leaves no path. One that is crooked, or changes the person's size, proves none.
    """
    x, y = hips.T
    if len(x) < 3 or np.ptp(x) < heights.mean() / 2:
        return None
    line = np.polyfit(x, y, 1)
    growth = abs(np.polyfit(x, heights, 1)[0])
    crookedness = np.std(y - np.polyval(line, x)) / np.ptp(x)
    is_known = np.degrees(growth / 2 + crookedness) < _MOST_SLOPE_ERROR_DEG
    return float(np.degrees(np.arctan(line[0]))) if is_known else None
