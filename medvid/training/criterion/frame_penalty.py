"""Give a large error to a frame whose mask metric is undefined, such as the HD95 of a lesion that was missed.

The first of these that gives a value is used:

1. The metric's value after one pixel of the missed class is predicted as far away as possible. It has the metric's
   own unit, such as millimetres.
2. A fixed penalty.

A *column* is one named value of a metric, such as ``hd95`` or ``hd95/liver``. Masks are uint8 [H,W] and hold class
indices: 0 is the background, and `UNLABELLED` marks the pixels that are not annotated.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import torch

from medvid_core.arrays import Array
from medvid_core.cases import UNLABELLED
from medvid_core.metrics.base import Metric, compute_frame_values
from medvid_core.metrics.scored_frames import ScoredFrames


@dataclass(frozen=True)
class FramePenaliser:
    """Computes the penalised values of one frame.

    Attributes:
        metric: the metric of masks.
        penalty: the fixed penalty; negative if higher values of the metric are better.
        frames: consecutive frames of a case, with their true and predicted masks.
        position: the index of the frame in ``frames``.
    """

    metric: Metric
    penalty: float
    frames: ScoredFrames
    position: int

    @property
    def _true_mask(self) -> Array:
        true_mask: Array = self.frames.mask_array[self.position]
        return true_mask

    def penalise(self, values: Mapping[str, float], has_miss: bool) -> dict[str, float]:
        """Return replacements for the frame's ``values``; none unless a wrong prediction has left some undefined.

        ``has_miss`` says whether the frame has a class of which no pixel is predicted.
        """
        undefined_columns = self._find_undefined_columns(values, has_miss)
        if not undefined_columns:
            return {}
        is_annotated = self._true_mask != UNLABELLED
        prediction = self.frames.predicted_array[self.position] * is_annotated
        perfect_prediction = self._true_mask * is_annotated
        if np.array_equal(prediction, perfect_prediction):
            return {}
        distant_values = self._score_with_distant_pixels(prediction, perfect_prediction, is_annotated)
        if undefined_columns & distant_values.keys():
            return distant_values
        # Only the columns that a perfect prediction would define get the fixed penalty.
        defined_if_perfect = self._score(perfect_prediction, self._true_mask).keys()
        return dict.fromkeys(undefined_columns & defined_if_perfect, self.penalty)

    def _find_undefined_columns(self, values: Mapping[str, float], has_miss: bool) -> set[str]:
        """Return the names of the columns that fail to measure the frame's error."""
        undefined_columns = {name for name, value in values.items() if self._is_undefined(value)}
        if undefined_columns:
            return undefined_columns
        if has_miss and self._is_undefined_if_missed(self._true_mask):
            # The main column is defined only because it is a mean over the classes that skips the missed one.
            return {self.metric.name} & values.keys()
        return set()

    def _is_undefined(self, value: float) -> bool:
        """Return whether a value is NaN, or infinite in the bad direction."""
        worst_value = math.copysign(math.inf, self.penalty)
        return math.isnan(value) or value == worst_value

    def _is_undefined_if_missed(self, mask: Array) -> bool:
        """Return whether the metric would be undefined if ``mask`` were the truth, and nothing were predicted."""
        return self.metric.name not in self._score(predicted=np.zeros_like(mask), true_mask=mask)

    def _score_with_distant_pixels(
        self, prediction: Array, perfect_prediction: Array, is_annotated: Array
    ) -> dict[str, float]:
        """Score the frame after giving each mask one distant pixel of every class that only the other mask has.

        A missed lesion is thus scored as if it had been predicted at the far end of the image. If no pixel is added,
        the result is empty.
        """
        true_mask = self._true_mask
        has_missed_class = _lacks_any_class(prediction, perfect_prediction)
        has_spurious_class = _lacks_any_class(true_mask, prediction)
        # Penalise a false positive only if the metric is also undefined for a miss, as a distance is. A metric such as
        # recall is defined for a miss, and ignores false positives on purpose.
        penalises_spurious_class = has_spurious_class and self._is_undefined_if_missed(prediction)
        if not has_missed_class and not penalises_spurious_class:
            return {}
        if penalises_spurious_class:
            true_mask = _add_distant_pixels(true_mask, prediction, is_annotated)
        completed_prediction = _add_distant_pixels(prediction, perfect_prediction, is_annotated)
        return self._score(completed_prediction, true_mask)

    def _score(self, predicted: Array, true_mask: Array) -> dict[str, float]:
        """Return the values that the frame would have with these masks. Undefined ones are left out."""
        frames = self.frames
        this_frame = slice(self.position, self.position + 1)
        probabilities, *_ = frames.get_tensors()
        num_channels = probabilities.shape[1]
        classes = range(num_channels) if num_channels > 1 else [1]  # a single channel is that of the foreground
        one_hot = torch.from_numpy(np.stack([predicted == class_index for class_index in classes])).float()
        single_frame = ScoredFrames(
            probabilities=one_hot[None],
            mask=torch.from_numpy(true_mask)[None],
            labelled=frames.labelled[this_frame],
            spacing=frames.spacing,
            indices=frames.indices[this_frame],
            case=frames.case,
            window=frames.window,
        )
        columns = compute_frame_values(self.metric, single_frame)
        values = {name: float(column) for name, column in columns.items() if column.ndim == 1}
        return {name: value for name, value in values.items() if not self._is_undefined(value)}


def _lacks_class(mask: Array, other: Array, class_index: int) -> bool:
    return bool((other == class_index).any() and not (mask == class_index).any())


def _lacks_any_class(mask: Array, other: Array) -> bool:
    """Return whether ``other`` has a foreground class that ``mask`` has not."""
    return any(_lacks_class(mask, other, class_index) for class_index in range(1, int(other.max()) + 1))


def _add_distant_pixels(mask: Array, other: Array, is_annotated: Array) -> Array:
    """Return ``mask`` with one pixel of each class that only ``other`` has.

    It is the annotated pixel that is farthest from the centroid of that class in ``other``.
    """
    is_available = is_annotated.copy()
    for class_index in range(1, int(other.max()) + 1):
        if _lacks_class(mask, other, class_index):
            centre_row, centre_column = np.argwhere(other == class_index).mean(0)
            rows, columns = np.ogrid[: mask.shape[0], : mask.shape[1]]
            squared_distances = (rows - centre_row) ** 2 + (columns - centre_column) ** 2
            farthest = np.argmax(squared_distances * is_available)
            mask = mask.copy()
            mask.flat[farthest] = class_index
            is_available.flat[farthest] = False
    return mask
