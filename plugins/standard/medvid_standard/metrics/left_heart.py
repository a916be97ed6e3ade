"""Errors of left ventricular strain and left atrial volume, in predicted masks against manual ones.

Both are measured at end diastole (ED) and end systole (ES). A value that fails a plausibility check is *withheld*: it
is NaN. The results of a case are ``<metric>`` (the absolute error), ``<metric>/true`` and ``<metric>/predicted``.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid.measuring.chambers import measure_atrium, measure_wall
from medvid.measuring.echo_views import view_obstacle
from medvid.measuring.readings import validate_value
from medvid.measuring.reasons import WITHHELD_PREFIX
from medvid.measuring.ventricle import Surroundings
from medvid.statistics.agreement import compute_agreement, list_pairs
from medvid_core.arrays import Array, Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import ScoredFrames
from medvid_standard.metrics.ed_es_frames import label_cardiac_phases, list_possible_ed_es_frames
from medvid_standard.metrics.ventricle_base import VentricleMetric, find_ed_and_es
from medvid_standard.metrics.ventricle_outlines import (
    NUM_SOURCES,
    VentricleOutlines,
    describe_true_and_predicted,
    find_pixel_size,
)


class _EdEsMetric(VentricleMetric):
    """The absolute error of a number that is computed from one measurement at ED and one at ES."""

    def measure(self, label_map: Array, frames: ScoredFrames, surroundings: Surroundings) -> float:
        """Return the measurement in the label map [H,W] of one frame; NaN if it is withheld."""
        raise NotImplementedError

    def combine(self, at_ed: Floats, at_es: Floats) -> Floats:
        """Return the number from the measurements at ED and ES. Each array is [2]: annotation, then prediction."""
        raise NotImplementedError

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the columns of the base class, and the measurement in annotation and prediction, [T,2]."""
        measurements = np.full((len(frames.mask_array), NUM_SOURCES), math.nan)
        is_view_unsuitable = frames.case and view_obstacle(frames.case)
        if not is_view_unsuitable:
            for index in list_possible_ed_es_frames(label_cardiac_phases(frames)):
                label_maps = describe_true_and_predicted(frames, index, self.outputs[0])
                for source, (label_map, surroundings) in enumerate(label_maps):
                    measurements[index, source] = self.measure(label_map, frames, surroundings)
        return {**super().per_frame(frames), self.name: torch.from_numpy(measurements)}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the error, and the ``true`` and the ``predicted`` number."""
        true, predicted = self._compute_true_and_predicted(values)
        return {self.name: abs(predicted - true), f"{self.name}/true": true, f"{self.name}/predicted": predicted}

    def _compute_true_and_predicted(self, values: Mapping[str, Floats]) -> tuple[float, float]:
        """Return both numbers; each is NaN unless its ventricle can be measured at ED and ES."""
        if not values:
            return math.nan, math.nan
        ed_es = find_ed_and_es(VentricleOutlines.from_columns(values))
        if not ed_es.indices:
            return math.nan, math.nan
        at_ed, at_es = values[self.name][ed_es.indices]
        true, predicted = self.combine(at_ed, at_es).tolist()
        if ed_es.true_reason:
            true = math.nan
        if ed_es.predicted_reason:
            predicted = math.nan
        return true, predicted

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Record which predictions were withheld, so that they are counted."""
        for row, (true, predicted) in zip(rows, list_pairs(self.name, rows), strict=True):
            if math.isnan(predicted) and not math.isnan(true):
                row[WITHHELD_PREFIX + self.name] = "predicted value: the masks cannot be measured"

    def summarise(self, rows: Sequence[Mapping[str, float]]) -> dict[str, float]:
        """Return the agreement over all cases."""
        return compute_agreement(self.name, list_pairs(self.name, rows))


class LongitudinalStrain(_EdEsMetric):
    """Error of the shortening of the cavity's outline, in percentage points. This is not speckle tracking."""

    def measure(self, label_map: Array, frames: ScoredFrames, surroundings: Surroundings) -> float:
        """Return the length of the wall."""
        return measure_wall(label_map == self.lv_label, find_pixel_size(frames), surroundings)

    def combine(self, at_ed: Floats, at_es: Floats) -> Floats:
        """Return the strain in percent."""
        return np.asarray(100 * (at_es / at_ed - 1))


class AtrialVolume(_EdEsMetric):
    """Error of the left atrium's volume at the ventricle's end systole, in ml, by the method of discs."""

    def measure(self, label_map: Array, frames: ScoredFrames, surroundings: Surroundings) -> float:
        """Return the volume, if the scale is known."""
        volume_ml, unusable_reason = measure_atrium(label_map, self.outputs[0], find_pixel_size(frames), surroundings)
        if unusable_reason or not frames.spacing:
            return math.nan
        return validate_value("la_volume", volume_ml).value

    def combine(self, at_ed: Floats, at_es: Floats) -> Floats:
        """Return the volume at end systole."""
        return at_es
