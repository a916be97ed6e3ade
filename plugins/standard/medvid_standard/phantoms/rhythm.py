"""Heart rhythm, and the resulting volume of the left ventricle over time: regular, early, late and irregular beats.

The course of one beat is that of `medvid_standard.phantoms.heart.volume_curve`, which a regular rhythm repeats exactly.
It differs from its reverse by more than the length of systole: ejection is one smooth fall, filling a fast rise, a rest
(diastasis) and the atrial kick.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Bools, Integers
from medvid_standard.phantoms.heart import ISOVOLUMIC_CONTRACTION_S, ISOVOLUMIC_RELAXATION_S, smoothstep, systole_s

Doubles = npt.NDArray[np.float64]

PREMATURE_FRACTION = 0.85
"""A beat that comes sooner than this fraction of the usual interval is premature: it cuts the filling short."""

# Fractions of the stroke volume, as in `heart.volume_curve`.
_EARLY_FILLING = 0.74
_ATRIAL_KICK = 0.26


@dataclass(frozen=True, kw_only=True)
class Rhythm:
    """The beats of one recording.

    Attributes:
        r_peaks_s: times of the R peaks, ascending; the beats between them must cover every requested time, and the
            shortest must be long enough for a systole.
        heart_rate_bpm: the usual rate: it sets the duration of systole and filling, regardless of the interval of a
            beat.
    """

    r_peaks_s: tuple[float, ...]
    heart_rate_bpm: float

    def beat(self, time_s: Doubles) -> Integers:
        """Return the index of the beat that contains each time [T].

        Raises:
            ValueError: a time lies outside all beats.
        """
        beat_index = np.searchsorted(self.r_peaks_s, time_s, side="right") - 1
        if beat_index.min() < 0 or beat_index.max() >= len(self.r_peaks_s) - 1:
            first = self.r_peaks_s[0]
            last = self.r_peaks_s[-1]
            raise ValueError(f"Times must lie from {first} to below {last} s, where the beats are.")
        return np.asarray(beat_index, dtype=np.int64)

    def fullness(self, time_s: Doubles) -> Doubles:
        """Return the fraction of the usual stroke volume in the ventricle [T]: 1 at end-diastole, 0 at end-systole."""
        beat, since_r_s = self._locate_in_beat(time_s)
        nominal_intervals_s = self._nominal_intervals_s()
        # An early beat starts from the incomplete filling before it.
        start_fullness = np.concatenate(
            [[1.0], self._compute_refilled_fraction(self._intervals_s(), nominal_intervals_s)]
        )
        ejection_end_s = systole_s(self.heart_rate_bpm)
        ejected = smoothstep((since_r_s - ISOVOLUMIC_CONTRACTION_S) / (ejection_end_s - ISOVOLUMIC_CONTRACTION_S))
        return np.asarray(
            start_fullness[beat] * (1.0 - ejected)
            + self._compute_refilled_fraction(since_r_s, nominal_intervals_s[beat]),
            dtype=np.float64,
        )

    def opening(self, time_s: Doubles) -> Doubles:
        """How far the mitral valve is open [T], 0 to 1, as in `heart.valve_opening`."""
        beat, since_r_s = self._locate_in_beat(time_s)
        step_s = 0.01
        nominal_interval_s = self._nominal_intervals_s()[beat]
        before = self._compute_refilled_fraction(since_r_s - step_s, nominal_interval_s)
        after = self._compute_refilled_fraction(since_r_s + step_s, nominal_interval_s)
        inflow = np.clip((after - before) / (2 * step_s) / 4.0, 0.0, 1.0) ** 0.6
        since_opening_s = since_r_s - self._filling_s
        remaining_s = self._intervals_s()[beat] - since_r_s
        window = smoothstep(since_opening_s / 0.04) * smoothstep(remaining_s / 0.04)
        return np.asarray(np.where(since_opening_s < 0, 0.0, np.maximum(inflow, 0.35) * window), dtype=np.float64)

    def systole(self, time_s: Doubles) -> Bools:
        """Whether the ventricle contracts [T]: from the R peak to the end of ejection."""
        _, since_r_s = self._locate_in_beat(time_s)
        return np.asarray(since_r_s < systole_s(self.heart_rate_bpm), dtype=np.bool_)

    @property
    def _filling_s(self) -> float:
        """From the R peak to the opening of the mitral valve."""
        return systole_s(self.heart_rate_bpm) + ISOVOLUMIC_RELAXATION_S

    def _locate_in_beat(self, time_s: Doubles) -> tuple[Integers, Doubles]:
        """Return the index of the beat, and the seconds since its R peak, each [T]."""
        beat = self.beat(time_s)
        return beat, np.asarray(time_s - np.array(self.r_peaks_s)[beat], dtype=np.float64)

    def _intervals_s(self) -> Doubles:
        return np.diff(np.array(self.r_peaks_s, dtype=np.float64))

    def _nominal_intervals_s(self) -> Doubles:
        """The interval each beat would have had if it were not cut short by an early beat."""
        usual_s = 60.0 / self.heart_rate_bpm
        intervals = self._intervals_s()
        return np.where(intervals < PREMATURE_FRACTION * usual_s, usual_s, intervals)

    def _compute_refilled_fraction(self, since_r_s: Doubles, nominal_interval_s: Doubles) -> Doubles:
        """Return the fraction of the stroke volume that has flowed in: rapid filling, then the atrial kick."""
        diastole_s = 60.0 / self.heart_rate_bpm - self._filling_s
        early = smoothstep((since_r_s - self._filling_s) / (0.42 * diastole_s))
        kick = smoothstep((since_r_s - nominal_interval_s + 0.35 * diastole_s) / (0.35 * diastole_s))
        return np.asarray(_EARLY_FILLING * early + _ATRIAL_KICK * kick, dtype=np.float64)


def make_rhythm_from_intervals(heart_rate_bpm: float, intervals: Sequence[float] | Doubles, phase: float) -> Rhythm:
    """Return a rhythm from its intervals, in units of the usual one; time 0 lies ``phase`` after the first R peak."""
    ends = np.concatenate([[0.0], np.cumsum(intervals)]) - phase
    return Rhythm(r_peaks_s=tuple((ends * 60.0 / heart_rate_bpm).tolist()), heart_rate_bpm=heart_rate_bpm)


def make_regular_rhythm(heart_rate_bpm: float, beats: int, phase: float) -> Rhythm:
    """Return a regular rhythm that covers ``beats`` beats from time 0, which lies ``phase`` (0 to 1) into a beat."""
    return make_rhythm_from_intervals(heart_rate_bpm, np.ones(beats + 2), phase)
