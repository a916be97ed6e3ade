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
from medvid_standard.metrics.ed_es_frames import label_cardiac_phases, select_ed_and_es
from medvid_standard.metrics.segmentation import build_dice
from medvid_standard.metrics.surface import build_assd, build_hausdorff

_END_DIASTOLE = 0
_END_SYSTOLE = 1

_PHASE_AND_AREA_SUFFIX = "//beat"
"""Names the internal column by which the frame is selected. The double slash cannot collide with a class name."""


class AtPhase(Metric):
    """A mask metric evaluated at end diastole or end systole only.

    If the myocardium is a class and the epicardium is not, the sub-metric ``epicardium`` scores the union of cavity and
    myocardium.

    Args:
        build_metric: builds the wrapped metric, such as Dice.
        phase: 0 for end diastole, 1 for end systole.
        outputs: what is predicted.

    Raises:
        ConfigError: no class is the left ventricle.
    """

    def __init__(self, build_metric: MetricBuilder[Metric], phase: int, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.metric = build_metric(outputs)
        self.phase = phase
        self.lv_label = find_left_ventricle_class(next(output for output in outputs if output.task == "segmentation"))
        self.myocardium_label = None if "epicardium" in outputs[0].classes else find_class(outputs[0], "myo")
        self.epicardium_metric = build_metric((replace(outputs[0], classes=("epicardium",)),))
        self.epicardium_metric.name = "epicardium"

    @property
    def _named_metric(self) -> Metric:
        """The wrapped metric, under this metric's name, which is assigned only after construction."""
        self.metric.name = self.name
        return self.metric

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the metric of every frame, and the column by which `per_case` selects one of them."""
        phase_and_area = self._measure_phase_and_area(frames)
        columns = dict(self._named_metric.per_frame(frames))
        columns[self.name + _PHASE_AND_AREA_SUFFIX] = phase_and_area
        if self.myocardium_label is not None:
            labels = [self.lv_label, self.myocardium_label]
            epicardium_frames = compute_cached(frames, "epicardium", lambda: _merge_classes(frames, labels))
            columns[f"{self.name}/epicardium"] = self.epicardium_metric.per_frame(epicardium_frames)["epicardium"]
        return columns

    def _measure_phase_and_area(self, frames: ScoredFrames) -> Tensor:
        """Return each frame's cardiac phase and the area of its annotated ventricle (NaN without one), [T,2]."""
        pixel_counts = [np.count_nonzero(mask == self.lv_label) for mask in frames.mask_array]
        areas = torch.tensor(pixel_counts, dtype=torch.float64)
        areas[areas == 0] = math.nan
        phases = torch.from_numpy(label_cardiac_phases(frames))
        return torch.stack([phases, areas], 1)

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the values of the one frame; NaN if the case has none."""
        columns = dict(values)
        phase_and_area = columns.pop(self.name + _PHASE_AND_AREA_SUFFIX, None)
        frame = self._select_frame(phase_and_area)
        if frame is None:
            return dict.fromkeys(columns, math.nan)
        return {name: float(column[frame]) for name, column in columns.items()}

    def _select_frame(self, phase_and_area: Floats | None) -> int | None:
        """Return the index of the frame at this metric's phase; None if the case has none."""
        if phase_and_area is None:
            return None
        phases, areas = phase_and_area.T
        ed_and_es = select_ed_and_es(phases, areas)
        return None if ed_and_es is None else ed_and_es[self.phase]

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Complete the rows as the wrapped metric does."""
        self._named_metric.across(rows, cases)


def _merge_classes(frames: ScoredFrames, labels: Sequence[int]) -> ScoredFrames:
    """Return frames in which these classes are merged into a single foreground class."""
    predicted = torch.from_numpy(np.isin(frames.predicted_array, labels)).float()[:, None]
    annotated = np.where(frames.mask_array == UNLABELLED, UNLABELLED, np.isin(frames.mask_array, labels))
    return ScoredFrames(
        predicted, torch.from_numpy(annotated), frames.labelled, frames.spacing, frames.indices, frames.case
    )


build_dice_ed = partial(AtPhase, build_dice, _END_DIASTOLE)
build_dice_es = partial(AtPhase, build_dice, _END_SYSTOLE)
build_hausdorff_ed = partial(AtPhase, build_hausdorff, _END_DIASTOLE)
build_hausdorff_es = partial(AtPhase, build_hausdorff, _END_SYSTOLE)
build_assd_ed = partial(AtPhase, build_assd, _END_DIASTOLE)
build_assd_es = partial(AtPhase, build_assd, _END_SYSTOLE)
