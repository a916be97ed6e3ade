"""The event spotting task: instants, which are events without a duration."""

import math
from collections.abc import Sequence

import numpy as np

from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_standard.tasks.frames import FrameClassification

# A peak ends where the probability falls below `_MIN_PROBABILITY`, or below `_MIN_PEAK_FRACTION` of the highest
# probability within `_NEARBY_FRAMES` on either side.
_MIN_PROBABILITY = 0.02
_MIN_PEAK_FRACTION = 0.2
_NEARBY_FRAMES = 4

_MIN_PEAK_HEIGHT = 0.05
"""A lower plateau is no event, however long it lasts."""


class Instants(FrameClassification):
    """Events without a duration, such as a heel strike. Class 0 is the background.

    A network gives the probability that an event falls on exactly this frame.
    """

    name = "instants"
    is_instant = True
    fit_meaning = "the F1 of instants that are found within the tolerance"
    metrics = ("instant-f1", "count-error")

    def further_metrics(self, output: OutputSpec, cases: Sequence[Case]) -> tuple[str, ...]:
        """Return none."""
        return ()

    def conclude(self, predicted: Floats) -> Floats:
        """Concentrate the probability mass of each peak in [T,K] on its median frame.

        A network that is sure of an event, but not of its frame, thus gives one time with a high probability.
        """
        concentrated = np.zeros_like(predicted)
        for curve, peaks in zip(predicted.T[1:], concentrated.T[1:], strict=True):
            nearby = np.lib.stride_tricks.sliding_window_view(np.pad(curve, _NEARBY_FRAMES), 2 * _NEARBY_FRAMES + 1)
            is_high = curve > np.maximum(_MIN_PROBABILITY, _MIN_PEAK_FRACTION * nearby.max(1))
            runs = np.flatnonzero(np.diff(np.pad(is_high, 1))).reshape(-1, 2)
            for start, stop in runs:
                cumulative = curve[start:stop].cumsum()
                if curve[start:stop].max() >= _MIN_PEAK_HEIGHT:
                    median_frame = start + cumulative.searchsorted(cumulative[-1] / 2)
                    peaks[median_frame] = cumulative[-1]
        concentrated /= concentrated.sum(1, keepdims=True).clip(1)
        concentrated[:, 0] = (1 - concentrated.sum(1)).clip(0)  # the background gets the remainder
        return concentrated

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Return the F1 of the video's instants."""
        matched, predicted, true = _count_instants(output, case)
        return 2 * matched / (predicted + true) if predicted + true else math.nan

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return a line that states how many of the labelled instants were detected."""
        matched, predicted, true = _count_instants(output, case)
        return (
            [f"{output.name}: {matched} of {true} found, and {predicted - matched} false"] if predicted + true else []
        )


def _count_instants(output: OutputSpec, case: ScoredCase) -> list[int]:
    """Return the numbers of matched, predicted and true instants, summed over the classes."""
    from medvid_standard.metrics.events import count_matches

    return [*map(int, count_matches(case, output).sum(0))]
