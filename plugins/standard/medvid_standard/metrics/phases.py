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

from medvid.evaluation.gather import remembered
from medvid.measuring.surroundings import find_class
from medvid.measuring.ventricle import left_ventricle
from medvid_core.arrays import Floats
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.metrics import Metric, ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.base import Build
from medvid_standard.metrics.ejection_fraction import ends_of_beat, phases_of
from medvid_standard.metrics.segmentation import build_dice
from medvid_standard.metrics.surface import build_assd, build_hausdorff

_END_DIASTOLE = 0
_END_SYSTOLE = 1
_BEAT = "//beat"  # no class is named so


class AtPhase(Metric):
    """Another metric, with all its parts, in one frame of each case. The ``epicardium`` holds cavity and wall.

    Args:
        of: builds the metric.
        end: 0 for end diastole, 1 for end systole.
        outputs: what is predicted.

    Raises:
        ConfigError: no class is the left ventricle.
    """

    def __init__(self, of: Build[Metric], end: int, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.of = of(outputs)
        self.end = end
        self.number = left_ventricle(next(output for output in outputs if output.task == "segmentation"))
        self.wall = None if "epicardium" in outputs[0].classes else find_class(outputs[0], "myo")
        self.of_epicardium = of((replace(outputs[0], classes=("epicardium",)),))
        self.of_epicardium.name = "epicardium"

    @property
    def _measure(self) -> Metric:
        """The other metric, under the name that this one is given after it is built."""
        self.of.name = self.name
        return self.of

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the metric of every frame, and as ``beat`` [T,2] its phase and the area of the annotated ventricle."""
        area = torch.tensor([np.count_nonzero(mask == self.number) for mask in frames.mask_array], dtype=torch.float64)
        beat = torch.stack([torch.from_numpy(phases_of(frames)), area.masked_fill(area == 0, math.nan)], 1)
        columns = {**self._measure.per_frame(frames), self.name + _BEAT: beat}
        if (wall := self.wall) is not None:
            joined = remembered(frames, "epicardium", lambda: _join_classes(frames, [self.number, wall]))
            columns[f"{self.name}/epicardium"] = self.of_epicardium.per_frame(joined)["epicardium"]
        return columns

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return the values of the one frame; NaN if the case has none."""
        columns = dict(values)
        beat = columns.pop(self.name + _BEAT, None)
        ends = None if beat is None else ends_of_beat(beat[:, 0], beat[:, 1])
        return {name: math.nan if ends is None else float(column[ends[self.end]]) for name, column in columns.items()}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Complete the rows as the other metric does."""
        self._measure.across(rows, cases)


def _join_classes(frames: ScoredFrames, values: Sequence[int]) -> ScoredFrames:
    """Return frames in which these classes are the one foreground."""
    predicted = torch.from_numpy(np.isin(frames.predicted_array, values)).float()[:, None]
    drawn = np.where(frames.mask_array == UNLABELLED, UNLABELLED, np.isin(frames.mask_array, values))
    return ScoredFrames(
        predicted, torch.from_numpy(drawn), frames.labelled, frames.spacing, frames.indices, frames.case
    )


build_dice_ed = partial(AtPhase, build_dice, _END_DIASTOLE)
build_dice_es = partial(AtPhase, build_dice, _END_SYSTOLE)
build_hausdorff_ed = partial(AtPhase, build_hausdorff, _END_DIASTOLE)
build_hausdorff_es = partial(AtPhase, build_hausdorff, _END_SYSTOLE)
build_assd_ed = partial(AtPhase, build_assd, _END_DIASTOLE)
build_assd_es = partial(AtPhase, build_assd, _END_SYSTOLE)
