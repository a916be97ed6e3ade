"""Temporal consistency: how smoothly the predicted left ventricle changes over all frames, annotated or not."""

from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from medvid.measuring.ventricle import find_left_ventricle_class
from medvid_core.arrays import Floats
from medvid_core.metrics import Metric, ScoredFrames, mean
from medvid_core.specs import OutputSpec

INCONSISTENCY_THRESHOLD = 0.016
"""A larger d_t counts as an inconsistency: the threshold of Painchaud et al. for the area of the left ventricle."""

_CAMUS_AREA_RANGE = 2.2
"""Painchaud et al. scale areas by their range in all of CAMUS, which is this many times a patient's largest area."""


class TemporalConsistency(Metric):
    """Mean d_t of the area of the predicted left ventricle; lower is smoother (Painchaud et al., IEEE TMI 2022).

    d_t = \\|a_t - (a_(t-1) + a_(t+1)) / 2\\|, 0 in the first and the last frame, where a is the number of its pixels,
    scaled so that the minimum in the video is 0 and the maximum 1. Part ``inconsistent``: fraction of frames with d_t
    above `INCONSISTENCY_THRESHOLD` on the scale of that threshold.

    The metric ignores the annotation: a prediction that never changes is perfectly smooth. It is NaN for videos with
    fewer than three frames, or without a ventricle in any frame. Cases without any annotated frame are not included in
    summaries.
    """

    every_frame = True

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        """Find the class that is the ventricle.

        Raises:
            ConfigError: no class has such a name.
        """
        super().__init__(outputs)
        self.lv_label = find_left_ventricle_class(next(output for output in outputs if output.task == "segmentation"))

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the area of each frame in pixels, [T]."""
        return {self.name: torch.tensor([np.count_nonzero(mask == self.lv_label) for mask in frames.predicted_array])}

    def per_case(self, values: Mapping[str, Floats]) -> dict[str, float]:
        """Return the mean of d_t, and the fraction of inconsistent frames."""
        areas = values[self.name]
        deviations = compute_inconsistency(areas)
        is_large = deviations * np.ptp(areas) > INCONSISTENCY_THRESHOLD * _CAMUS_AREA_RANGE * areas.max()
        return {self.name: mean(deviations), f"{self.name}/inconsistent": mean(is_large.astype(np.float64))}


def compute_inconsistency(areas: Floats) -> Floats:
    """Return d_t of areas [T], [T]; empty if it is undefined."""
    if len(areas) < 3 or areas.max() == 0:
        return np.empty(0)
    scaled = (areas - areas.min()) / max(np.ptp(areas), 1)
    deviations = np.zeros(len(areas))
    deviations[1:-1] = np.abs(scaled[1:-1] - (scaled[:-2] + scaled[2:]) / 2)
    return deviations
