"""Synthetic ground truth with a perfect and several poor predictions, on which a user's metric is tested.

Predicted probabilities are never exactly 0 or 1; see `_smooth`.
"""

import math
from typing import NamedTuple

import torch
from torch import Tensor

from medvid.own.loss_forms import encode_one_hot
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

BAR_LENGTH = 24
"""The length of the structures in the synthetic masks, in pixels."""

_BAR_HEIGHT = 6
_BAR_PITCH = 8
"""The number of rows from the top of one class's bar to the top of the next."""

_MASK_WIDTH = 64
_SAMPLES_PER_CLASS = 12


class SyntheticData(NamedTuple):
    """Synthetic ground truth, its exact prediction, and several wrong predictions."""

    true: Tensor
    perfect: Tensor
    poor: list[Tensor]


def make_synthetic_masks(output: OutputSpec) -> SyntheticData:
    """Return a mask with one bar per structure, and probabilities [K,H,W] of exact, shifted, short and long bars."""
    num_classes = max(2, len(output.classes))
    true = _draw_bars(num_classes, left=16, right=16 + BAR_LENGTH)
    shifted = _draw_bars(num_classes, left=24, right=24 + BAR_LENGTH)
    too_short = _draw_bars(num_classes, left=16, right=24)
    too_long = _draw_bars(num_classes, left=8, right=60)
    one_hot = encode_one_hot(torch.stack([true, shifted, too_short, too_long]), num_classes)
    probabilities = _smooth(one_hot, num_classes)
    perfect, *poor = probabilities[:, -len(output.classes) :]  # a single structure has no background channel
    return SyntheticData(true, perfect, poor)


def _draw_bars(num_classes: int, left: int, right: int) -> Tensor:
    """Return a label map with a horizontal bar for each class but the background, one below the other."""
    mask = torch.zeros(_BAR_PITCH * (num_classes + 2), _MASK_WIDTH, dtype=torch.long)
    for class_index in range(1, num_classes):
        top = _BAR_PITCH * class_index
        mask[top : top + _BAR_HEIGHT, left:right] = class_index
    return mask


def make_synthetic_predictions(output: OutputSpec) -> SyntheticData:
    """Return labels of clips or frames, their perfect prediction, and poor ones in which every second sample errs."""
    task = task_of(output)
    num_classes = len(output.classes)
    num_leading_axes = 1 if task.belongs_to == "clip" else 2  # [B] or [B,T]
    dummy_video_shape = (1, 1, 3, 1, 1)
    sample_shape = task.shape(output, dummy_video_shape)[num_leading_axes:]
    # 0, 0, 1, 1, 2, 2, …: the two samples of a pair get the same label, and only the first a wrong prediction.
    pair_index = torch.arange(_SAMPLES_PER_CLASS * max(2, num_classes)) // 2

    if task.exclusive:  # each sample has exactly one class
        return _make_class_data(pair_index % num_classes, num_classes, sample_shape)

    counts = (pair_index[:, None] + torch.arange(math.prod(sample_shape))).reshape(-1, *sample_shape).double()
    if task.numeric or task.located:  # numbers, or the coordinates of points
        numbers = counts + 100
        return SyntheticData(numbers, perfect=numbers.clone(), poor=_make_wrong_values(numbers))

    labels = counts % 2
    poor = [_smooth(wrong_labels, num_classes=2) for wrong_labels in _make_wrong_values(labels)]
    return SyntheticData(labels, perfect=_smooth(labels, num_classes=2), poor=poor)


def _make_class_data(true: Tensor, num_classes: int, sample_shape: tuple[int, ...]) -> SyntheticData:
    """Return the data for class indices [N]. The poor predictions err to the next, the first and the last class."""
    mistakes = [(true + 1) % num_classes, torch.zeros_like(true), torch.full_like(true, num_classes - 1)]

    def to_probabilities(classes: Tensor) -> Tensor:
        if sample_shape == (num_classes,):
            return _smooth(encode_one_hot(classes, num_classes).double(), num_classes)
        # The classes are ordinal grades, and a prediction holds the probability of exceeding each.
        exceeds_grade = classes[:, None] > torch.arange(num_classes - 1)
        return _smooth(exceeds_grade.double(), num_classes=2)

    poor = [to_probabilities(_replace_every_second(true, mistake)) for mistake in mistakes]
    return SyntheticData(true, perfect=to_probabilities(true), poor=poor)


def _make_wrong_values(true: Tensor) -> list[Tensor]:
    """Return three poor predictions, which err to the value of another sample, to the minimum and to the maximum."""
    mistakes = [true.flip(0), torch.full_like(true, true.min().item()), torch.full_like(true, true.max().item())]
    return [_replace_every_second(true, mistake) for mistake in mistakes]


def _replace_every_second(true: Tensor, mistake: Tensor) -> Tensor:
    prediction = true.clone()
    prediction[::2] = mistake[::2]
    return prediction


def _smooth(certain: Tensor, num_classes: int) -> Tensor:
    """Apply label smoothing to values of 0 and 1. For two classes, they become 0.05 and 0.95."""
    return 0.9 * certain + 0.1 / num_classes
