"""Errors of left ventricular strain and left atrial volume, in predicted masks against manual ones."""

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
from medvid_standard.metrics.ejection_fraction import (
    VentricleMetric,
    describe_true_and_predicted,
    find_pixel_size,
    label_cardiac_phases,
)


class _EdEsMetric(VentricleMetric):
    """The absolute error of a number that is measured at end diastole and end systole, with its `compute_agreement`."""

    def measure(self, classes: Array, frames: ScoredFrames, surroundings: Surroundings) -> float:
        """Return what is measured in the classes [H,W] of one frame; NaN if it is withheld."""
        raise NotImplementedError

    def combine(self, at_ed: Floats, at_es: Floats) -> Floats:
        """Return the number, given what was measured at end diastole and at end systole."""
        raise NotImplementedError

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Add the measurement in annotation and prediction, [T,2]."""
        measurements = np.full((len(frames.mask_array), 2), math.nan)
        if not (frames.case and view_obstacle(frames.case)):
            for index in np.flatnonzero(label_cardiac_phases(frames)).tolist():
                sides = describe_true_and_predicted(frames, index, self.outputs[0])
                measurements[index] = [self.measure(classes, frames, surroundings) for classes, surroundings in sides]
        return {**super().per_frame(frames), self.name: torch.from_numpy(measurements)}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the error, and the ``true`` and the ``predicted`` number. They need a beat that can be measured."""
        true = predicted = math.nan
        ed_es = self.find_ed_and_es(values) if values else None
        if ed_es and ed_es.indices:
            is_withheld = [bool(ed_es.true_reason), bool(ed_es.predicted_reason)]
            combined = self.combine(*values[self.name][ed_es.indices])
            true, predicted = np.where(is_withheld, math.nan, combined).tolist()
        return {self.name: abs(predicted - true), f"{self.name}/true": true, f"{self.name}/predicted": predicted}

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

    def measure(self, classes: Array, frames: ScoredFrames, surroundings: Surroundings) -> float:
        """Return the length of the wall."""
        return measure_wall(classes == self.lv_label, find_pixel_size(frames), surroundings)

    def combine(self, at_ed: Floats, at_es: Floats) -> Floats:
        """Return the strain in percent."""
        return np.asarray(100 * (at_es / at_ed - 1))


class AtrialVolume(_EdEsMetric):
    """Error of the left atrium's volume at the ventricle's end systole, in ml, by the method of discs."""

    def measure(self, classes: Array, frames: ScoredFrames, surroundings: Surroundings) -> float:
        """Return the volume, if the scale is known."""
        volume, fault = measure_atrium(classes, self.outputs[0], find_pixel_size(frames), surroundings)
        return math.nan if fault or not frames.spacing else validate_value("la_volume", volume).value

    def combine(self, at_ed: Floats, at_es: Floats) -> Floats:
        """Return the volume at end systole."""
        return at_es
