"""Base classes for metrics of masks that have a value for each frame and foreground class."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from medvid.evaluation.best_threshold import name_class_values
from medvid_core.data.cases import Case
from medvid_core.metrics import Metric, ScoredFrames


class ClassMetric(Metric):
    """A metric with a part for each class, such as ``dice/lv``. Subclasses implement `measure`."""

    def measure(self, frames: ScoredFrames) -> Tensor:
        """Return the value of each frame and foreground class, [T,classes]; NaN where it is undefined."""
        raise NotImplementedError

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the value of each class, and their mean. Classes that a case does not annotate are skipped."""
        return name_class_values(self.name, self.measure(frames).double(), self.outputs, frames.case)


class ClassDistance(ClassMetric):
    """A `ClassMetric` whose `measure` is in mm if the frames have a spacing, and otherwise in pixels.

    The part ``mm`` or ``pixels`` repeats the value under its unit. The two are never averaged: if both occur, the
    metric and its classes cover only the cases in mm.
    """

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return each frame's mean over the classes with a value; ``undefined`` is the fraction without one."""
        values = self.measure(frames).double()
        columns = name_class_values(self.name, values, self.outputs, frames.case)
        unit = "mm" if frames.spacing else "pixels"
        undefined = name_class_values(self.name, values.isnan().double(), self.outputs, frames.case)[self.name]
        return {**columns, f"{self.name}/{unit}": columns[self.name], f"{self.name}/undefined": undefined}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """If some cases are in mm and some in pixels, keep only the part ``pixels`` for the latter."""
        mm_column = f"{self.name}/mm"
        pixels_column = f"{self.name}/pixels"
        if not any(mm_column in row for row in rows):
            return
        unchanged_columns = (pixels_column, f"{self.name}/undefined")
        for row in rows:
            if pixels_column in row:
                columns = [name for name in row if name.split("/")[0] == self.name and name not in unchanged_columns]
                row |= dict.fromkeys(columns, math.nan)
