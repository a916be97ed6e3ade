"""Metrics of masks at end diastole or end systole alone.

The two frames are those that the data name (metadata ``ed_frame`` and ``es_frame``), else the annotated frames with the
largest and the smallest left ventricle. A case with fewer than two such frames has no value.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.gather import compute_cached
from medvid.measuring.surroundings import find_class
from medvid.measuring.ventricle import find_left_ventricle_class
from medvid_core.arrays import Floats
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.metrics import Metric, ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import MetricBuilder
from medvid_standard.metrics.ejection_fraction import label_cardiac_phases, select_ed_and_es
from medvid_standard.metrics.segmentation import build_dice
from medvid_standard.metrics.surface import build_assd, build_hausdorff

_END_DIASTOLE = 0
_END_SYSTOLE = 1
_BEAT = "//beat"  # the suffix of an internal column, which cannot collide with a class name


class AtPhase(Metric):
    """A mask metric evaluated at end diastole or end systole only. Its part ``epicardium`` joins cavity and myocardium.

    Args:
        metric: builds the metric.
        phase: 0 for end diastole, 1 for end systole.
        outputs: what is predicted.

    Raises:
        ConfigError: no class is the left ventricle.
    """

    def __init__(self, metric: MetricBuilder[Metric], phase: int, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.metric = metric(outputs)
        self.phase = phase
        self.lv_label = find_left_ventricle_class(next(output for output in outputs if output.task == "segmentation"))
        self.myocardium_label = None if "epicardium" in outputs[0].classes else find_class(outputs[0], "myo")
        self.epicardium_metric = metric((replace(outputs[0], classes=("epicardium",)),))
        self.epicardium_metric.name = "epicardium"

    @property
    def _named_metric(self) -> Metric:
        """The wrapped metric, under this metric's name, which is assigned only after construction."""
        self.metric.name = self.name
        return self.metric

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the metric of every frame, and as ``beat`` [T,2] its phase and the area of the annotated ventricle."""
        area = torch.tensor(
            [np.count_nonzero(mask == self.lv_label) for mask in frames.mask_array], dtype=torch.float64
        )
        beat = torch.stack([torch.from_numpy(label_cardiac_phases(frames)), area.masked_fill(area == 0, math.nan)], 1)
        columns = {**self._named_metric.per_frame(frames), self.name + _BEAT: beat}
        wall = self.myocardium_label
        if wall is not None:
            joined = compute_cached(frames, "epicardium", lambda: _join_classes(frames, [self.lv_label, wall]))
            columns[f"{self.name}/epicardium"] = self.epicardium_metric.per_frame(joined)["epicardium"]
        return columns

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the values of the one frame; NaN if the case has none."""
        columns = dict(values)
        beat = columns.pop(self.name + _BEAT, None)
        ends = None if beat is None else select_ed_and_es(beat[:, 0], beat[:, 1])
        return {name: math.nan if ends is None else float(column[ends[self.phase]]) for name, column in columns.items()}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Complete the rows as the wrapped metric does."""
        self._named_metric.across(rows, cases)


def _join_classes(frames: ScoredFrames, values: Sequence[int]) -> ScoredFrames:
    """Return frames in which these classes are merged into a single foreground class."""
    predicted = torch.from_numpy(np.isin(frames.predicted_array, values)).float()[:, None]
    annotated = np.where(frames.mask_array == UNLABELLED, UNLABELLED, np.isin(frames.mask_array, values))
    return ScoredFrames(
        predicted, torch.from_numpy(annotated), frames.labelled, frames.spacing, frames.indices, frames.case
    )


build_dice_ed = partial(AtPhase, build_dice, _END_DIASTOLE)
build_dice_es = partial(AtPhase, build_dice, _END_SYSTOLE)
build_hausdorff_ed = partial(AtPhase, build_hausdorff, _END_DIASTOLE)
build_hausdorff_es = partial(AtPhase, build_hausdorff, _END_SYSTOLE)
build_assd_ed = partial(AtPhase, build_assd, _END_DIASTOLE)
build_assd_es = partial(AtPhase, build_assd, _END_SYSTOLE)
