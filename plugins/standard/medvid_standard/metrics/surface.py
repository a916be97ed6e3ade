"""Surface distances (Hausdorff, HD95, ASD, ASSD) between predicted and annotated outlines, per frame and class.

Outlines are defined as in MONAI: the pixels of a mask that are removed by erosion with a cross, including those at the
edge of the image. The distance of an outline pixel is that to the nearest pixel of the other outline, from centre to
centre.

Conventions. Class 0 is the background and is not scored; predictions at unlabelled pixels (255) count as none. If only
one of prediction and annotation is empty, the distance is the image's diagonal, as in BraTS. If both are, the value
is NaN and counted in the sub-metric ``undefined``.

A value is in mm if the spacing of the case is known, else in pixels of the scored size.
"""

import math
from collections.abc import Callable
from functools import partial

import numpy as np
import torch
from scipy import spatial
from torch import Tensor

from medvid.evaluation.gather import compute_cached
from medvid.measuring.shapes import list_rim
from medvid_core.arrays import Bools, Floats
from medvid_core.metrics import ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_standard.metrics.by_class import ClassDistance

Distances = tuple[Floats, Floats]
"""Distances from every pixel of the predicted outline to the annotated one [P], and vice versa [A]."""


def surface_distances(predicted: Bools, annotated: Bools, spacing: tuple[float, float] = (1.0, 1.0)) -> Distances:
    """Return the distances between the outlines of two masks [H,W], neither of them empty.

    Args:
        predicted: one mask.
        annotated: the other.
        spacing: size of a pixel (row, column), in the unit of the distances.
    """
    predicted_outline = list_rim(predicted).astype(np.float64) * spacing
    annotated_outline = list_rim(annotated).astype(np.float64) * spacing
    to_annotated = _measure_nearest_distances(predicted_outline, annotated_outline)
    to_predicted = _measure_nearest_distances(annotated_outline, predicted_outline)
    return to_annotated, to_predicted


def _measure_nearest_distances(points: Floats, others: Floats) -> Floats:
    """Return the distance from each point to the nearest of the others, rounded to float32 as in MONAI."""
    distances = spatial.KDTree(others, leafsize=32).query(points)[0]
    return np.asarray(distances.astype(np.float32), np.float64)


def _measure_frames(frames: ScoredFrames) -> list[list[Distances | None]]:
    """Return the distances of every frame and foreground class; None if both masks are empty."""
    spacing = frames.spacing or (1.0, 1.0)
    valid = frames.valid.numpy()
    diagonal = np.hypot(*np.multiply(valid.shape[1:], spacing))[None]
    rows: list[list[Distances | None]] = [[] for _ in valid]
    for label in frames.foreground:
        predicted = (frames.predicted_array == label) & valid
        annotated = frames.mask_array == label
        for row, predicted_mask, annotated_mask in zip(rows, predicted, annotated, strict=True):
            if predicted_mask.any() and annotated_mask.any():
                row.append(surface_distances(predicted_mask, annotated_mask, spacing))
            elif predicted_mask.any() or annotated_mask.any():
                row.append((diagonal, diagonal))
            else:
                row.append(None)
    return rows


class SurfaceDistance(ClassDistance):
    """A metric that reduces the `Distances` between two outlines to one ``distance``."""

    def __init__(self, distance: Callable[[Floats, Floats], float], outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(outputs)
        self.distance = distance

    def measure(self, frames: ScoredFrames) -> Tensor:
        """Return the distance for each frame and foreground class; NaN if both masks are empty."""
        distances = compute_cached(frames, "surface distances", lambda: _measure_frames(frames))
        return torch.tensor(
            [[math.nan if pair is None else self.distance(*pair) for pair in row] for row in distances],
            dtype=torch.float64,
        )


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
