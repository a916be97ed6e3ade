"""Tests of how a user's metric behaves on synthetic data, if it is called in one particular way (a `Convention`).

The convention's ``data`` hold a ground truth, ``true``, its ``perfect`` prediction, and several ``poor`` ones. For
masks, the ground truth is a label map [H,W] with one horizontal bar per class, and predictions are probabilities
[K,H,W]. A call that fails scores NaN.
"""

import math
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid.own.loss_forms import encode_one_hot
from medvid.own.metric_forms.convention import Convention
from medvid.own.metric_forms.forms import as_label_map_batch, as_one_hot_batch
from medvid.own.metric_forms.synthetic import BAR_LENGTH, SyntheticData

ROUNDING_TOLERANCE = 1e-4
"""Values that differ by less than this count as equal."""

_SMOOTHING_TOLERANCE = 0.02
"""How far a smoothing term may move a measure of overlap, as a fraction of its scale."""


class ReferenceScores(NamedTuple):
    """A metric's values for a perfect mask, an empty mask, and a mask that does not overlap the ground truth."""

    perfect: float
    empty: float
    disjoint: float


def score_reference_masks(convention: Convention) -> ReferenceScores:
    """Score a perfect, an empty and a disjoint prediction of the synthetic mask."""
    true, perfect, _ = convention.data
    empty = perfect[:, :1, :1].expand_as(perfect)  # the corner pixel is background
    disjoint = perfect.roll(BAR_LENGTH, -1)  # each bar is moved by its own length
    return ReferenceScores(
        perfect=convention.try_to_score(perfect, true),
        empty=convention.try_to_score(empty, true),
        disjoint=convention.try_to_score(disjoint, true),
    )


def is_overlap_measure(convention: Convention) -> bool:
    """Return whether the metric scores empty and disjoint masks alike, with 0 at one end of its scale, as Dice does."""
    scores = score_reference_masks(convention)
    tolerance = _SMOOTHING_TOLERANCE * abs(scores.perfect - scores.empty)
    ignores_distance = abs(scores.empty - scores.disjoint) < tolerance
    ends_at_zero = min(abs(scores.perfect), abs(scores.empty)) < tolerance
    return ignores_distance and ends_at_zero


def is_binary_only_overlap(convention: Convention) -> bool:
    """Return whether the metric is an overlap measure that treats class indices above 1 as weights.

    The same structure is predicted perfectly as class 1 and as class 2. A measure such as
    ``2 * (p * t).sum() / (p.sum() + t.sum())`` gives 1 for the first, and 2 for the second.
    """
    structure = (convention.data.true == 1).long()
    as_class_1 = _replace_truth(convention, structure)
    as_class_2 = _replace_truth(convention, 2 * structure)
    is_one_for_binary = abs(as_class_1.score_perfect() - 1) < _SMOOTHING_TOLERANCE
    is_weighted = as_class_2.score_perfect() > 1 + _SMOOTHING_TOLERANCE
    return is_weighted and is_one_for_binary and is_overlap_measure(as_class_1)


def _replace_truth(convention: Convention, mask: Tensor) -> Convention:
    """Return the same convention with this mask, and its perfect prediction, as the synthetic data."""
    num_classes = len(convention.data.perfect)
    perfect = encode_one_hot(mask[None], num_classes)[0]
    return replace(convention, data=SyntheticData(mask, perfect, poor=[]))


def reaches_ideal_value(convention: Convention) -> bool:
    """Return whether a perfect prediction scores about 1 or 100 if higher is better, or about 0 if lower is."""
    value = convention.score_perfect()
    if convention.higher_is_better is None:
        return False
    if convention.higher_is_better:
        return any(abs(value - ideal) < _SMOOTHING_TOLERANCE * ideal for ideal in (1, 100))
    return abs(value) < _SMOOTHING_TOLERANCE


def is_transpose_invariant(convention: Convention) -> bool:
    """Return whether the values stay the same when rows and columns are swapped."""
    true, _, poor = convention.data
    values = [convention.try_to_score(prediction, true) for prediction in poor]
    swapped = [convention.try_to_score(prediction.mT.contiguous(), true.mT.contiguous()) for prediction in poor]
    return bool(np.allclose(values, swapped, rtol=ROUNDING_TOLERANCE, equal_nan=True))


def is_for_batches(convention: Convention) -> bool:
    """Return whether the function's value for a batch is the mean or the sum of its values for the single masks.

    For masks that score 0.2 and 0.6 alone, the batch must score 0.4 or 0.8.
    """
    if convention.form not in (as_one_hot_batch, as_label_map_batch):
        return False
    # These pairs (predicted, true) are batches of one mask, already in the function's form.
    pairs = [convention.form(prediction, convention.data.true) for prediction in convention.data.poor]
    wrong_mask, true_mask = pairs[-1]
    pairs.append((true_mask, wrong_mask))  # the opposite mistake may cancel in a function that is not for batches
    pairs.append((true_mask, true_mask))  # a perfect prediction

    unconverted = replace(convention, form=lambda predicted, true: (predicted, true))
    sum_of_values = sum(unconverted.try_to_score(predicted, true) for predicted, true in pairs)
    predicted_batch = torch.cat([predicted for predicted, _ in pairs])
    true_batch = torch.cat([true for _, true in pairs])
    batch_value = unconverted.try_to_score(predicted_batch, true_batch)
    is_mean = math.isclose(batch_value, sum_of_values / len(pairs), rel_tol=ROUNDING_TOLERANCE)
    if is_mean:
        return True
    # A count of pixels that is averaged over the columns also gives the sum. One more background column exposes it.
    widened_value = unconverted.try_to_score(
        _add_background_column(predicted_batch), _add_background_column(true_batch)
    )
    return all(math.isclose(value, sum_of_values, rel_tol=ROUNDING_TOLERANCE) for value in (batch_value, widened_value))


def _add_background_column(masks: Tensor) -> Tensor:
    return torch.cat([masks, masks[..., :1]], -1)


def depends_on_order(convention: Convention) -> bool:
    """Return whether the value changes when predictions [N,…] are paired with the labels of other samples."""
    true, _, poor = convention.data
    values = [convention.try_to_score(poor[0].roll(shift, 0), true) for shift in range(4)]
    return not np.allclose(values, values[0], rtol=ROUNDING_TOLERANCE, atol=ROUNDING_TOLERANCE, equal_nan=True)
