"""The task whose answers are moments in time."""

import math
from collections.abc import Sequence

import numpy as np

from medvid_core.arrays import Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import ScoredCase
from medvid_core.specs import OutputSpec
from medvid_standard.tasks.frames import FrameClassification

_LEAST_PROBABILITY, _LEAST_SHARE, _NEARBY_FRAMES = 0.02, 0.2, 4
"""A peak ends where the probability falls below this value, or below this share of the highest one nearby."""

_LEAST_PEAK = 0.05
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
        """Gather the probability of each peak in [T,K] on its median frame.

        A network that is sure of an event, but not of its frame, thus gives one time with a high probability.
        """
        gathered = np.zeros_like(predicted)
        for curve, found in zip(predicted.T[1:], gathered.T[1:], strict=True):
            nearby = np.lib.stride_tricks.sliding_window_view(np.pad(curve, _NEARBY_FRAMES), 2 * _NEARBY_FRAMES + 1)
            is_high = curve > np.maximum(_LEAST_PROBABILITY, _LEAST_SHARE * nearby.max(1))
            for first, after in np.flatnonzero(np.diff(np.pad(is_high, 1))).reshape(-1, 2):
                totals = curve[first:after].cumsum()
                if curve[first:after].max() >= _LEAST_PEAK:
                    found[first + totals.searchsorted(totals[-1] / 2)] = totals[-1]
        gathered /= gathered.sum(1, keepdims=True).clip(1)
        gathered[:, 0] = (1 - gathered.sum(1)).clip(0)
        return gathered

    def fit(self, output: OutputSpec, case: ScoredCase) -> float:
        """Return the F1 of the video's instants."""
        found, predicted, true = _count_instants(output, case)
        return 2 * found / (predicted + true) if predicted + true else math.nan

    def words(self, output: OutputSpec, case: ScoredCase) -> list[str]:
        """Say how many of the labelled instants were found."""
        found, predicted, true = _count_instants(output, case)
        return [f"{output.name}: {found} of {true} found, and {predicted - found} false"] if predicted + true else []


def _count_instants(output: OutputSpec, case: ScoredCase) -> list[int]:
    from medvid_standard.metrics.events import count_matches

    return [*map(int, count_matches(case, output).sum(0))]
