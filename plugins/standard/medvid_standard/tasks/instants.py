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
        for class_index in range(1, predicted.shape[1]):
            curve = predicted[:, class_index]
            for start, stop in _find_peaks(curve):
                cumulative = curve[start:stop].cumsum()
                mass = cumulative[-1]
                median_frame = start + cumulative.searchsorted(mass / 2)
                concentrated[median_frame, class_index] = mass
        concentrated /= concentrated.sum(1, keepdims=True).clip(min=1)  # a frame's total must not exceed 1
        concentrated[:, 0] = (1 - concentrated.sum(1)).clip(min=0)  # the background gets the remainder
        return concentrated

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Return the F1 of the video's instants."""
        matched, predicted, true = _count_instants(output, case)
        return 2 * matched / (predicted + true) if predicted + true else math.nan

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Return a line that states how many of the labelled instants were detected."""
        matched, predicted, true = _count_instants(output, case)
        if predicted + true == 0:
            return []
        return [f"{output.name}: {matched} of {true} found, and {predicted - matched} false"]


def _find_peaks(curve: Floats) -> list[tuple[int, int]]:
    """Return the first frame, and the one after the last, of each peak in a class's probabilities [T]."""
    windows = np.lib.stride_tricks.sliding_window_view(np.pad(curve, _NEARBY_FRAMES), 2 * _NEARBY_FRAMES + 1)
    nearby_maximum = windows.max(1)
    is_high = curve > np.maximum(_MIN_PROBABILITY, _MIN_PEAK_FRACTION * nearby_maximum)
    edges = np.flatnonzero(np.diff(np.pad(is_high, 1)))  # where runs of high frames start and stop, in turn
    runs = zip(edges[0::2], edges[1::2], strict=True)
    return [(start, stop) for start, stop in runs if curve[start:stop].max() >= _MIN_PEAK_HEIGHT]


def _count_instants(output: OutputSpec, case: ScoredCase) -> list[int]:
    """Return the numbers of matched, predicted and true instants, summed over the classes."""
    from medvid_standard.metrics.events import count_matches

    return [*map(int, count_matches(case, output).sum(0))]
