"""The argument formats in which a user's metric function may be called, and which of them suit each library.

A *form* is a function that converts medvid's ``(predicted, true)`` to the metric's two arguments. It gets, with K
channels or classes:

    for                     predicted                           true
    one mask                probabilities [K,H,W]               class indices [H,W]
    N clips or frames       probabilities or numbers [N,K]      class indices [N], or values [N,K]

The mask of a single structure has K = 1, without a background channel.
"""

import functools
import inspect
import re
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from medvid.own.conventions import is_from_library, list_arguments, takes_truth_first, unwrap_partial
from medvid.own.loss_forms import encode_one_hot
from medvid_core.metrics.scored_frames import to_classes
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

type Form = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]

_SATURATED_LOGIT = 20.0
"""A logit whose probability is 1 in float32."""

SCORE_ARGUMENT_PATTERN = "score|prob"
"""Matches the name of an argument that takes probabilities."""


# Forms for masks.


def list_mask_forms(function: Any) -> list[Form]:
    """List the forms to try for a segmentation metric, in order of preference."""
    as_flat_pixels = functools.partial(_as_flat_pixels, function)
    # TorchMetrics' segmentation metrics have `input_format`. They need a batch, or would treat each row as a mask.
    if is_from_library("torchmetrics", function) and hasattr(function, "input_format"):
        return [functools.partial(_as_torchmetrics_batch, function)]
    if is_from_library("monai", function):
        return [as_one_hot_batch]
    if is_from_library("sklearn", function):  # it would read a mask as a table with a label in each column
        return [as_flat_pixels]
    if takes_truth_first(function) and _calls_sklearn(function):
        return [as_flat_pixels, as_label_maps]
    return [as_label_maps, as_flat_pixels, as_one_hot_batch, as_label_map_batch]


def as_label_maps(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return the predicted and true class indices, [H,W]."""
    return to_classes(probabilities[None])[0], true


def as_label_map_batch(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return the predicted and true class indices as a batch of one, [1,H,W]."""
    return to_classes(probabilities[None]), true[None]


def as_one_hot_batch(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return the predicted and true one-hot masks as a batch of one, [1,K,H,W]."""
    num_classes = len(probabilities)
    masks = torch.stack(as_label_maps(probabilities, true))
    one_hot = masks[:, None].float() if num_classes == 1 else encode_one_hot(masks, num_classes)
    predicted_one_hot, true_one_hot = one_hot
    return predicted_one_hot[None], true_one_hot[None]


def _as_flat_pixels(function: Any, probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return one entry per pixel: its probabilities for a metric such as the AUC, and otherwise its predicted class."""
    if _takes_scores(function):
        return probabilities.flatten(1).T.squeeze(1), true.flatten()  # [H*W,K], or [H*W] for K = 1
    return to_classes(probabilities[None]).flatten(), true.flatten()


def _as_torchmetrics_batch(metric: Any, probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return integer masks as a batch of one, in the ``input_format`` of a TorchMetrics metric."""
    if metric.input_format == "index":
        return as_label_map_batch(probabilities, true)
    predicted, true = as_one_hot_batch(probabilities, true)
    return predicted.long(), true.long()


def _as_logits_and_label_map(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return saturated logits [K,H,W], with at least two channels, and the true class indices, [H,W]."""
    channels = encode_one_hot(to_classes(probabilities[None]), max(2, len(probabilities)))
    return _SATURATED_LOGIT * (2 * channels[0] - 1), true


def _as_logits_and_label_map_batch(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return saturated logits [1,K,H,W], with at least two channels, and the true class indices, [1,H,W]."""
    logits, _ = _as_logits_and_label_map(probabilities, true)
    return logits[None], true[None]


def _as_logits_and_one_hot_batch(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return saturated logits and the true one-hot mask, both [1,K,H,W]."""
    predicted, true = as_one_hot_batch(probabilities, true)
    return _SATURATED_LOGIT * (2 * predicted - 1), true


LOGIT_FORMS: list[Form] = [_as_logits_and_label_map_batch, _as_logits_and_label_map, _as_logits_and_one_hot_batch]
"""The forms for a function that applies its own sigmoid, softmax or argmax, in order of preference."""


# Forms for clips and frames.


def list_prediction_forms(function: Any, output: OutputSpec) -> list[Form]:
    """List the forms to try for a clip-level or frame-level metric, in order of preference."""
    task = task_of(output)
    num_classes = len(output.classes)
    is_single_label = task.exclusive
    is_multi_label = task.several
    if is_single_label and is_from_library("monai", function):
        return [functools.partial(_with_one_hot_truth, output), functools.partial(_as_one_hot_classes, output)]

    is_sklearn = is_from_library("sklearn", function)
    takes_scores = _takes_scores(function)
    has_class_probabilities = is_single_label and len(task.labels(output)) == num_classes
    is_single_number = task.numeric and not is_single_label and num_classes == 1
    is_binary = is_single_label and num_classes == 2
    predicts_classes = (is_single_label or is_multi_label) and not task.numeric

    forms: list[Form] = [_as_normalised if has_class_probabilities and is_sklearn else _as_given]
    if is_single_number:
        forms += [_as_vectors, _with_truth_as_vector]
    if is_binary and (takes_scores or not is_sklearn):
        forms.append(_as_second_class_probability)
    if predicts_classes and not takes_scores:
        forms.append(functools.partial(_as_classes, output))
    return forms


def _as_given(predicted: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return both unchanged, which is the form that the manual promises."""
    return predicted, true


def _as_normalised(predicted: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Normalise the probabilities again, because scikit-learn checks in float64 that they add up to 1."""
    return predicted / predicted.sum(1, keepdim=True), true


def _as_vectors(predicted: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return single numbers as [N] and [N]."""
    return predicted.squeeze(-1), true.squeeze(-1)


def _with_truth_as_vector(predicted: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return single numbers as [N,1] and [N]."""
    return predicted, true.squeeze(-1)


def _as_second_class_probability(predicted: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return only the probability of the second of two classes, [N], as for a binary AUC."""
    return predicted[:, -1], true


def _as_classes(output: OutputSpec, predicted: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return the predicted classes instead of probabilities, as for accuracy or F1."""
    return torch.from_numpy(task_of(output).decide(predicted.numpy())), true


def _with_one_hot_truth(output: OutputSpec, predicted: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return the probabilities and one-hot targets, both [N,K]."""
    return predicted, encode_one_hot(true, len(output.classes))


def _as_one_hot_classes(output: OutputSpec, predicted: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return the predicted and true classes as one-hot, both [N,K]."""
    predicted_classes, _ = _as_classes(output, predicted, true)
    num_classes = len(output.classes)
    return encode_one_hot(predicted_classes, num_classes), encode_one_hot(true, num_classes)


# scikit-learn's habits.


def needs_swapped_classes(function: Any, output: OutputSpec) -> bool:
    """Return whether scikit-learn, for which the second of two classes is positive, would pick the healthy class."""
    task = task_of(output)
    chooses_positive_class = getattr(function, "keywords", {}).keys() & {"pos_label", "labels"}
    is_finding_first = task.exclusive and len(output.classes) == 2 and task.list_findings(output) == output.classes[:1]
    return is_finding_first and is_from_library("sklearn", function) and not chooses_positive_class


def _takes_scores(function: Any) -> bool:
    """Return whether a function has scikit-learn's argument order and a second argument named like ``y_score``."""
    arguments = list_arguments(function)
    if len(arguments) < 2:
        return False
    return takes_truth_first(function) and bool(re.search(SCORE_ARGUMENT_PATTERN, arguments[1].name))


def _calls_sklearn(function: Any) -> bool:
    """Return whether a function is scikit-learn's, or uses it through a global or closure variable."""
    unwrapped = unwrap_partial(function)
    if not inspect.isfunction(unwrapped):
        return False
    variables = inspect.getclosurevars(unwrapped)
    return any(
        value.__name__.startswith("sklearn") if inspect.ismodule(value) else is_from_library("sklearn", value)
        for value in (unwrapped, *variables.globals.values(), *variables.nonlocals.values())
    )
