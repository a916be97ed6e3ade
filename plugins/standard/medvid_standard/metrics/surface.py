"""How far predicted and annotated outlines lie apart, per frame and foreground class.

Outlines are defined as in MONAI: the pixels of a mask that are removed by erosion with a cross, including those at the
edge of the picture. The distance of an outline pixel is that to the nearest pixel of the other outline, from centre to
centre.

Conventions. Class 0 is the background and is not scored; predictions at unlabelled pixels (255) count as none. If only
one of prediction and annotation is empty, the distance is the picture's diagonal, as in BraTS. If both are, the value
is NaN and counted in the part ``undefined``.

A value is in mm if the spacing of the case is known, else in pixels of the scored size, and the part
``mm`` or ``pixels`` repeats it under its unit. The two are never averaged: if both occur, the metric and its classes
cover only the cases in mm.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from scipy import spatial
from torch import Tensor

from medvid.evaluation.best_threshold import with_classes
from medvid.evaluation.gather import remembered
from medvid.measuring.shapes import list_rim
from medvid_core.arrays import Bools, Floats
from medvid_core.data.cases import Case
from medvid_core.metrics import Metric, ScoredFrames
from medvid_core.specs import OutputSpec

Distances = tuple[Floats, Floats]
"""Distances from every pixel of the predicted outline to the annotated one [P], and vice versa [A]."""


def surface_distances(predicted: Bools, annotated: Bools, spacing: tuple[float, float] = (1.0, 1.0)) -> Distances:
    """Return the distances between the outlines of two masks [H,W], neither of them empty.

    Args:
        predicted: one mask.
        annotated: the other.
        spacing: size of a pixel (row, column), in the unit of the distances.
    """
    one, other = (list_rim(mask).astype(np.float64) * spacing for mask in (predicted, annotated))
    return _to_nearest(one, other), _to_nearest(other, one)


def _to_nearest(points: Floats, others: Floats) -> Floats:
    """Return the distance from each point to the nearest of the others, rounded to float32 as in MONAI."""
    distances = spatial.KDTree(others, leafsize=32).query(points)[0]
    return np.asarray(distances.astype(np.float32), np.float64)


def _of_frames(frames: ScoredFrames) -> list[list[Distances | None]]:
    """Return the distances of every frame and foreground class; None if both masks are empty."""
    spacing = frames.spacing or (1.0, 1.0)
    valid = frames.valid.numpy()
    diagonal = np.hypot(*np.multiply(valid.shape[1:], spacing))[None]
    found: list[list[Distances | None]] = [[] for _ in valid]
    for number in frames.foreground:
        predicted = (frames.predicted_array == number) & valid
        annotated = frames.mask_array == number
        for row, one, other in zip(found, predicted, annotated, strict=True):
            if one.any() and other.any():
                row.append(surface_distances(one, other, spacing))
            else:
                row.append((diagonal, diagonal) if one.any() or other.any() else None)
    return found


class SurfaceDistance(Metric):
    """A metric that reduces the `Distances` between two outlines to one ``distance``."""

    def __init__(self, distance: Callable[[Floats, Floats], float], outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.distance = distance

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the value of each frame: the mean over classes with a value; ``undefined``: share of the others."""
        distances = remembered(frames, "surface distances", lambda: _of_frames(frames))
        values = torch.tensor(
            [[math.nan if each is None else self.distance(*each) for each in row] for row in distances],
            dtype=torch.float64,
        )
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


def _hausdorff(to_annotated: Floats, to_predicted: Floats) -> float:
    return float(max(to_annotated.max(), to_predicted.max()))


def _hd95(to_annotated: Floats, to_predicted: Floats) -> float:
    """Return the larger of the 95th percentiles (linearly interpolated) of the distances of either outline."""
    return float(max(np.quantile(to_annotated, 0.95), np.quantile(to_predicted, 0.95)))


def _pooled_hd95(to_annotated: Floats, to_predicted: Floats) -> float:
    """Return the 95th percentile of the distances of both outlines together: what medpy calls hd95."""
    return float(np.quantile(np.concatenate([to_annotated, to_predicted]), 0.95))


def _asd(to_annotated: Floats, to_predicted: Floats) -> float:
    return float(to_annotated.mean())


def _assd(to_annotated: Floats, to_predicted: Floats) -> float:
    """Return the mean of the distances of both outlines together, so that the longer outline weighs more."""
    return float(np.concatenate([to_annotated, to_predicted]).mean())


build_hausdorff = partial(SurfaceDistance, _hausdorff)
build_hd95 = partial(SurfaceDistance, _hd95)
build_pooled_hd95 = partial(SurfaceDistance, _pooled_hd95)
build_asd = partial(SurfaceDistance, _asd)
build_assd = partial(SurfaceDistance, _assd)
