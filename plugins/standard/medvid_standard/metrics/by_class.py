"""Base classes for metrics of masks that have a value for each frame and foreground class."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

from torch import Tensor

from medvid.evaluation.best_threshold import with_classes
from medvid_core.data.cases import Case
from medvid_core.metrics import Metric, ScoredFrames


class ClassMetric(Metric):
    """A metric with a part for each class, such as ``dice/lv``. Subclasses implement `measure`."""

    def measure(self, frames: ScoredFrames) -> Tensor:
        """Return the value of each frame and foreground class, [T,classes]; NaN where it is undefined."""
        raise NotImplementedError

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the value of each class, and their mean. Classes that a case does not annotate are left out."""
        return with_classes(self.name, self.measure(frames).double(), self.outputs, frames.case)


class ClassDistance(ClassMetric):
    """A `ClassMetric` whose `measure` is in mm if the frames have a spacing, and otherwise in pixels.

    The part ``mm`` or ``pixels`` repeats the value under its unit. The two are never averaged: if both occur, the
    metric and its classes cover only the cases in mm.
    """

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the value of each frame: the mean over classes with a value; ``undefined``: share of the others."""
        values = self.measure(frames).double()
        named = with_classes(self.name, values, self.outputs, frames.case)
        unit = "mm" if frames.spacing else "pixels"
        undefined = with_classes(self.name, values.isnan().double(), self.outputs, frames.case)[self.name]
        return {**named, f"{self.name}/{unit}": named[self.name], f"{self.name}/undefined": undefined}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """If some cases are in mm and some in pixels, keep only the part ``pixels`` for the latter."""
        mm, pixels, undefined = (f"{self.name}/{part}" for part in ("mm", "pixels", "undefined"))
        if any(mm in row for row in rows):
            for row in (row for row in rows if pixels in row):
                own = [name for name in row if name.split("/")[0] == self.name and name not in (pixels, undefined)]
                row |= dict.fromkeys(own, math.nan)
