"""Finds heel strikes, and groups them into bouts: uninterrupted runs of steps in straight walking.

The *lead* is the signed distance by which the left ankle is ahead of the right one, as a fraction of the body height.
Its absolute value, the *ankle distance*, peaks once per step, even if the pose network confuses the legs.

A *merged step* is two steps that are detected as one, because a heel strike was missed, or because one foot only
catches up with the other (a step-to gait).

A signal has one value for each of T frames, or for each of the G points of an even time grid. ``peaks`` and ``strikes``
are indices into that grid.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from scipy import signal

from medvid_core.arrays import Array
from medvid_two_stream.walk.body import HEELS
from medvid_two_stream.walk.fits import fit_cadence, fit_path_slope
from medvid_two_stream.walk.grid import GRID_RATE_HZ, find_true_runs, smooth
from medvid_two_stream.walk.leg_swaps import compute_expected_lead
from medvid_two_stream.walk.signals import MAX_FRONTAL_DEG, MIN_ANKLE_SWING, GaitSignals
from medvid_two_stream.walk.strikes import locate_strikes

MIN_STEP_S = 0.25
"""Quicker steps do not pass the filter against jitter."""

LEFT = 0
RIGHT = 1

_LATERAL_DEG = 65  # from this heading on, perspective reduces an angle by less than a tenth
_MARGIN_S = 0.06  # nearer to the first or the last pose, a peak may be cut off
_MIN_RELATIVE_PROMINENCE = 0.4  # of a peak of the ankle distance, as a fraction of its value
_MIN_MERGED_STEP_S = 0.85  # single steps of healthy people take up to 0.7 s
_SPURIOUS_MERGED_FRACTION = 0.1  # if no more of the steps are merged, they are errors of the pose network
_MIN_SIDE_AGREEMENT = 0.7  # the fraction of the time in which the pose network must label the legs as `Bout.sides` does


@dataclass(frozen=True)
class Bout:
    """A walking bout: consecutive steps in straight walking.

    Attributes:
        strikes_s: the times of its heel strikes, at least two.
        sides: `LEFT` or `RIGHT` for each heel strike.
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
        return abs(self.heading_deg) < MAX_FRONTAL_DEG

    @property
    def is_lateral(self) -> bool:
        """Whether it is seen from the side."""
        return abs(self.heading_deg) >= _LATERAL_DEG


def find_bouts(signals: GaitSignals) -> Iterator[Bout]:
    """Yield the bouts of each interval in which the person neither turns nor sits."""
    for interval in find_true_runs(~signals.is_turning & ~signals.is_sitting):
        heading_deg = float(np.median(signals.heading_deg[interval]))
        yield from _BoutFinder(signals, heading_deg).find_in(interval)


class _BoutFinder:
    """Finds the bouts of a person who keeps one heading.

    Attributes:
        lead: [T], along that heading.
        ankle_distance: [G], the absolute lead, smoothed.
    """

    def __init__(self, signals: GaitSignals, heading_deg: float) -> None:
        self.signals = signals
        self.heading_deg = heading_deg
        self.lead = signals.measure_lead(heading_deg)
        self.ankle_distance = signals.smooth_on_grid(abs(self.lead))

    def find_in(self, interval: slice) -> Iterator[Bout]:
        """Yield the bouts in a slice of the grid."""
        strikes = self._find_strikes(interval)
        for bout_strikes in self._split_into_bouts(strikes):
            if len(bout_strikes) > 1:
                yield self._make_bout(bout_strikes)

    def _find_strikes(self, interval: slice) -> Array:
        """Return the heel strike near each peak of the ankle distance in a slice of the grid."""
        all_peaks = _find_peaks(self.ankle_distance)
        peaks: Array = all_peaks[(interval.start <= all_peaks) & (all_peaks < interval.stop)]
        if len(peaks) < 2:
            return peaks
        heel_reach = smooth(self.signals.times_s, self._measure_heel_reach(), self.signals.grid_s, cutoff_hz=10)
        return locate_strikes(peaks, heel_reach, self.ankle_distance)

    def _measure_heel_reach(self) -> Array:
        """Return a signal [T] that peaks at each heel strike.

        Seen from the side or obliquely, the heel strikes when it is farthest ahead of the hips (Zeni et al., Gait &
        Posture 27:710, 2008; Stenum et al., PLoS Comput Biol 17:e1008935, 2021). Seen from the front or from behind,
        the vertical distance of the ankles marks the step (Stenum et al., PLOS Digit Health 3:e0000467, 2024).
        """
        if abs(self.heading_deg) < MAX_FRONTAL_DEG:
            return np.asarray(abs(self.lead))
        stance_x = np.outer(self.signals.step_width, [0.5, -0.5])  # each foot is half the step width to its side
        heels_ahead = (self.signals.joints[:, HEELS, 0] - stance_x) * np.sign(self.heading_deg)
        return np.asarray(heels_ahead.max(1))

    def _split_into_bouts(self, strikes: Array) -> list[Array]:
        """Split heel strikes at every rest and at every missed strike. A step that is merely long splits nothing.

        Rare merged steps count as missed strikes. Frequent ones are the person's gait, and split nothing.
        """
        rest_middles = [(rest.start + rest.stop) // 2 for rest in self.signals.rests]
        split_indices = np.searchsorted(strikes, rest_middles).tolist()
        is_merged = self._find_merged_steps(strikes)
        are_missed_strikes = is_merged.sum() <= _SPURIOUS_MERGED_FRACTION * len(is_merged)
        if are_missed_strikes:
            split_indices += (np.flatnonzero(is_merged) + 1).tolist()
        return np.split(strikes, sorted(split_indices))

    def _find_merged_steps(self, strikes: Array) -> Array:
        """Return whether each step is probably two: it is long, and the same foot leads at both of its ends."""
        lead_at_strikes = self.signals.average_on_grid(self.lead, seconds=0.1)[strikes]
        has_same_leader = np.diff(np.sign(lead_at_strikes)) == 0
        is_long = np.diff(self.signals.grid_s[strikes]) >= _MIN_MERGED_STEP_S
        return np.asarray(has_same_leader & is_long)

    def _make_bout(self, strikes: Array) -> Bout:
        """Build a bout from its heel strikes, whose sides alternate."""
        signals = self.signals
        strikes_s = signals.grid_s[strikes]
        first_side, is_vote_clear = self._vote_on_first_side(strikes_s)
        is_merged = self._find_merged_steps(strikes)
        is_inside = (strikes_s[0] <= signals.times_s) & (signals.times_s <= strikes_s[-1])
        return Bout(
            strikes_s=strikes_s,
            sides=(np.arange(len(strikes)) + first_side) % 2,
            cadence=fit_cadence(signals.times_s, abs(self.lead), strikes_s),
            has_known_sides=is_vote_clear and not is_merged.any(),
            is_merged=is_merged,
            heading_deg=self.heading_deg,
            slope_deg=fit_path_slope(signals.hip_path[is_inside], signals.heights[is_inside]),
        )

    def _vote_on_first_side(self, strikes_s: Array) -> tuple[int, bool]:
        """Return the side of a bout's first heel strike, and whether a clear majority of the frames agrees."""
        lead_if_left_first = compute_expected_lead(
            self.signals.times_s, strikes_s, self.signals.grid_s, self.ankle_distance
        )
        votes = lead_if_left_first * self.lead  # per frame: positive for left, and negative for right
        left_fraction = float(votes[votes > 0].sum() / abs(votes).sum())
        first_side = RIGHT if left_fraction < 0.5 else LEFT
        is_vote_clear = max(left_fraction, 1 - left_fraction) >= _MIN_SIDE_AGREEMENT
        return first_side, is_vote_clear


def _find_peaks(ankle_distance: Array) -> Array:
    """Return the grid indices at which the ankles are farthest apart, if they come close to each other in between."""
    peaks, properties = signal.find_peaks(
        np.pad(ankle_distance, 1), prominence=MIN_ANKLE_SWING, distance=MIN_STEP_S * GRID_RATE_HZ
    )
    peaks -= 1  # undo the padding
    margin = _MARGIN_S * GRID_RATE_HZ
    is_inside = (peaks >= margin) & (peaks < len(ankle_distance) - margin)
    is_prominent = properties["prominences"] > _MIN_RELATIVE_PROMINENCE * ankle_distance[peaks]
    return np.asarray(peaks[is_inside & is_prominent])
