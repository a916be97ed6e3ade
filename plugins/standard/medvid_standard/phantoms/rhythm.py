"""Heart rhythm, and the resulting volume of the left ventricle over time: regular, early, late and irregular beats.

`medvid_standard.phantoms.heart` describes the phases of one beat, which a regular rhythm repeats exactly. Ejection is
one smooth fall, and filling has two waves, so a beat looks different when it is played backwards.

The *interval* of a beat lasts from its R peak to the next. The atrial kick ends with the interval, unless the next beat
is premature: the kick is then still timed for the usual interval, so the filling is cut short.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from medvid_core.arrays import Bools, Integers
from medvid_standard.phantoms import heart
from medvid_standard.phantoms.heart import Doubles, smoothstep, systole_s

PREMATURE_FRACTION = 0.85
"""A beat that comes sooner than this fraction of the usual interval is premature: it cuts the filling short."""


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
        kick_ends_s = self._compute_kick_ends_s()
        # Each beat starts as full as the one before it ended, which is below 1 if the filling was cut short.
        end_fullness = self._compute_refilled_fraction(self._compute_intervals_s(), kick_ends_s)
        start_fullness = np.concatenate([[1.0], end_fullness])
        ejected = heart.compute_ejected_fraction(since_r_s, self.heart_rate_bpm)
        not_yet_ejected = start_fullness[beat] * (1.0 - ejected)
        refilled = self._compute_refilled_fraction(since_r_s, kick_ends_s[beat])
        return np.asarray(not_yet_ejected + refilled, dtype=np.float64)

    def opening(self, time_s: Doubles) -> Doubles:
        """How far the mitral valve is open [T], 0 to 1."""
        beat, since_r_s = self._locate_in_beat(time_s)
        step_s = heart.FILLING_RATE_STEP_S
        kick_end_s = self._compute_kick_ends_s()[beat]
        refilled_before = self._compute_refilled_fraction(since_r_s - step_s, kick_end_s)
        refilled_after = self._compute_refilled_fraction(since_r_s + step_s, kick_end_s)
        return heart.compute_opening_from_inflow(
            filling_rate=(refilled_after - refilled_before) / (2 * step_s),
            since_filling_s=since_r_s - heart.compute_filling_start_s(self.heart_rate_bpm),
            until_next_beat_s=self._compute_intervals_s()[beat] - since_r_s,
        )

    def systole(self, time_s: Doubles) -> Bools:
        """Whether the ventricle contracts [T]: from the R peak to the end of ejection."""
        _, since_r_s = self._locate_in_beat(time_s)
        return np.asarray(since_r_s < systole_s(self.heart_rate_bpm), dtype=np.bool_)

    def _locate_in_beat(self, time_s: Doubles) -> tuple[Integers, Doubles]:
        """Return the index of the beat, and the seconds since its R peak, each [T]."""
        beat = self.beat(time_s)
        return beat, np.asarray(time_s - np.array(self.r_peaks_s)[beat], dtype=np.float64)

    def _compute_intervals_s(self) -> Doubles:
        return np.diff(np.array(self.r_peaks_s, dtype=np.float64))

    def _compute_kick_ends_s(self) -> Doubles:
        """Return for each beat the time after its R peak at which its atrial kick would be complete."""
        usual_interval_s = 60.0 / self.heart_rate_bpm
        intervals_s = self._compute_intervals_s()
        is_cut_short = intervals_s < PREMATURE_FRACTION * usual_interval_s
        return np.where(is_cut_short, usual_interval_s, intervals_s)

    def _compute_refilled_fraction(self, since_r_s: Doubles, kick_end_s: Doubles) -> Doubles:
        """Return the fraction of the stroke volume that has flowed in: early filling, then the atrial kick."""
        filling_start_s = heart.compute_filling_start_s(self.heart_rate_bpm)
        usual_diastole_s = 60.0 / self.heart_rate_bpm - filling_start_s
        early_duration_s = heart.EARLY_FILLING_DURATION * usual_diastole_s
        kick_duration_s = heart.ATRIAL_KICK_DURATION * usual_diastole_s
        early = smoothstep((since_r_s - filling_start_s) / early_duration_s)
        kick = smoothstep((since_r_s - kick_end_s + kick_duration_s) / kick_duration_s)
        return np.asarray(heart.EARLY_FILLING_VOLUME * early + heart.ATRIAL_KICK_VOLUME * kick, dtype=np.float64)


def make_rhythm_from_intervals(heart_rate_bpm: float, intervals: Sequence[float] | Doubles, phase: float) -> Rhythm:
    """Return a rhythm from its intervals. Time 0 lies ``phase`` after the first R peak.

    Both are in units of the usual interval: at 60 bpm, [1, 0.5] with phase 0.25 gives R peaks at -0.25, 0.75, 1.25 s.
    """
    r_peaks = np.concatenate([[0.0], np.cumsum(intervals)]) - phase
    return Rhythm(r_peaks_s=tuple((r_peaks * 60.0 / heart_rate_bpm).tolist()), heart_rate_bpm=heart_rate_bpm)


def make_regular_rhythm(heart_rate_bpm: float, beats: int, phase: float) -> Rhythm:
    """Return a regular rhythm that covers ``beats`` beats from time 0, which lies ``phase`` (0 to 1) into a beat."""
    return make_rhythm_from_intervals(heart_rate_bpm, np.ones(beats + 2), phase)
