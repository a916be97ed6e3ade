"""Find out how to call a user's metric function, and whether a higher value is better.

Libraries disagree on what a metric takes: probabilities or classes, one mask or a batch, tensors or arrays. A function
that gets the wrong format often returns a wrong number instead of failing. So `MetricCall`, which ``functions.py``
creates for each output, tests the function before it scores real predictions:

1. Make synthetic data: the ground truth ``true``, its exact prediction ``perfect``, and wrong predictions, ``poor``.
2. List the candidate *forms*. A form converts medvid's predictions and targets to the function's two arguments.
3. Keep the forms in which the function runs, and scores ``perfect`` differently from ``poor``. The sign of that
   difference gives the metric's direction. A *convention* is such a form, with either tensors or NumPy arrays.
4. Choose one convention. For scikit-learn, MONAI and TorchMetrics it is the first. Other functions get these tests:

    observation                                     conclusion                      tested by
    only logits give a perfect mask 0, 1 or 100     it has its own activation       `_find_logit_convention`
    transposing the masks changes the value         it takes rows for a batch       `_choose_mask_convention`
    a perfect mask of class 2 scores above 1        it is for binary masks only     `_reject_binary_only_overlap`
    shuffling the predictions changes nothing       two shapes broadcast            `_drop_broadcasting`

An unknown function for masks is tried with these forms, in this order (K is the number of channels):

    form                   predicted                        true
    _as_label_maps         class indices [H,W]              class indices [H,W]
    as_flat_pixels         class indices [H*W]              class indices [H*W]
    _as_one_hot_batch      one-hot [1,K,H,W]                one-hot [1,K,H,W]
    _as_label_map_batch    class indices [1,H,W]            class indices [1,H,W]

The ``_as_logits_…`` forms are for a function that applies its own sigmoid, softmax or argmax.

The file has four parts: choosing a convention, the tests on a convention, the forms, and the synthetic data.
"""

import copy
import functools
import inspect
import itertools
import math
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid.own.conventions import is_from_library, list_arguments, takes_truth_first, unwrap_partial
from medvid.own.loss_forms import encode_one_hot
from medvid.own.probing import preserve_random_state
from medvid_core.errors import ConfigError
from medvid_core.metrics.scored_frames import to_classes
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

type ArgumentFormat = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]
"""Converts predictions (probabilities or numbers; [N,K], or [K,H,W] for a mask) and targets to a metric's arguments."""

_ROUNDING_TOLERANCE = 1e-4
"""Values that differ by less than this count as equal."""

_SMOOTHING_TOLERANCE = 0.02
"""How far a smoothing term may move a measure of overlap, as a fraction of its scale."""

_BAR_LENGTH = 24
"""The length of the structures in the synthetic masks, in pixels."""

_SATURATED_LOGIT = 20.0
"""A logit whose probability is 1 in float32."""

_SCORE_ARGUMENT_PATTERN = "score|prob"
"""Matches the name of an argument that takes probabilities."""

_KNOWN_LIBRARIES = ("sklearn", "monai", "torchmetrics")


class _SyntheticData(NamedTuple):
    """Synthetic ground truth, its exact prediction, and several wrong predictions."""

    true: Tensor
    perfect: Tensor
    poor: list[Tensor]


@dataclass(frozen=True)
class _Convention:
    """One way to call a metric function.

    Attributes:
        function: the metric.
        form: converts predictions and targets to its arguments.
        takes_arrays: whether it gets NumPy arrays instead of tensors.
        data: the synthetic data on which it is tested.
        directions: for each poor prediction that scored differently, whether the perfect one scored higher. So
            ``{True}`` means that higher is better, ``{False}`` that lower is better, and both that the evidence
            conflicts. It is empty if the metric could not distinguish the predictions.
    """

    function: Any
    form: ArgumentFormat
    takes_arrays: bool
    data: _SyntheticData
    directions: frozenset[bool] = frozenset()

    @property
    def higher_is_better(self) -> bool | None:
        return next(iter(self.directions)) if len(self.directions) == 1 else None

    @functools.cached_property
    def _is_truth_first(self) -> bool:
        return takes_truth_first(self.function)

    def score(self, predicted: Tensor, true: Tensor) -> float:
        arguments: list[Any] = list(self.form(predicted.clone(), true.clone()))
        if self.takes_arrays:
            arguments = [argument.numpy() for argument in arguments]
        if self._is_truth_first:
            arguments.reverse()
        value = (
            _call_monai(self.function, arguments)
            if is_from_library("monai", self.function)
            else self.function(*arguments)
        )
        try:
            return float(value)
        except TypeError, ValueError, RuntimeError:
            raise ConfigError(f"A metric must return one number, not this {type(value).__name__}.") from None

    def try_to_score(self, predicted: Tensor, true: Tensor) -> float:
        """Like `score`, but return NaN if the function fails."""
        with suppress(Exception):  # an extreme prediction may cause a division by zero
            return self.score(predicted, true)
        return math.nan

    def score_perfect(self) -> float:
        """Return the value of the perfect synthetic prediction, or NaN if the function fails."""
        return self.try_to_score(self.data.perfect, self.data.true)


class MetricCall:
    """A metric function together with the argument format that suits it.

    Attributes:
        convention: the chosen way to call the function.
        higher_is_better: the metric's direction, or None if the synthetic predictions do not reveal it.
        scores_empty_as_perfect: whether it scores an empty mask like a perfect one.
        takes_predicted_classes: whether it receives predicted classes instead of probabilities.
        failure: the function's error, if it could not score the synthetic predictions in any format.

    Raises:
        ConfigError: several formats work but disagree, or the function scores a perfect mask wrongly.
    """

    def __init__(self, function: Any, output: OutputSpec) -> None:
        self.function = function
        self.num_classes = max(2, len(output.classes))
        self.is_mask = task_of(output).belongs_to == "pixel"
        self.scores_empty_as_perfect = False
        self._swaps_classes = _needs_swapped_classes(function, output)
        forms = _list_mask_forms(function) if self.is_mask else _list_prediction_forms(function, output)
        data = _make_synthetic_masks(output) if self.is_mask else _make_synthetic_predictions(output)
        with preserve_random_state():
            self.convention, self.failure = _choose_convention(function, output, forms, data)
            self.higher_is_better = self.convention.higher_is_better
            converted_prediction, _ = self.convention.form(data.perfect, data.true)
            self.takes_predicted_classes = not converted_prediction.is_floating_point()
            if self.is_mask and self.higher_is_better is not None:
                perfect_value, empty_value, _ = _score_reference_masks(self.convention)
                self.scores_empty_as_perfect = empty_value == perfect_value

    def __call__(self, predicted: Tensor, true: Tensor) -> float:
        """Return the metric's value; see `ArgumentFormat`. NaN if the function fails because a class is absent."""
        if self._swaps_classes:
            # Swap the two classes, so that the finding is scikit-learn's positive class.
            predicted = predicted.flip(-1)
            true = 1 - true
        try:
            return self.convention.score(predicted, true)
        except ValueError, RuntimeError, IndexError, ZeroDivisionError:
            if self._is_undefined_for(predicted, true):
                return math.nan
            raise

    def _is_undefined_for(self, predicted: Tensor, true: Tensor) -> bool:
        """Return whether an absent class explains the function's error, as for the AUC of only healthy cases."""
        label_sets = [true, to_classes(predicted[None])] if self.is_mask else [true]
        lacks_class = any(len(set(labels.flatten().tolist())) < self.num_classes for labels in label_sets)
        has_class_indices = not true.is_floating_point()
        return lacks_class and has_class_indices and not self.failure


# Choosing a convention.


def _choose_convention(
    function: Any, output: OutputSpec, forms: list[ArgumentFormat], data: _SyntheticData
) -> tuple[_Convention, Exception | None]:
    """Return the way to call a metric, and the function's error if it could not score the synthetic data at all."""
    preferred_form = forms[0]
    is_mask = task_of(output).belongs_to == "pixel"
    is_known_library = any(is_from_library(library, function) for library in _KNOWN_LIBRARIES)
    conventions, failure = _find_conventions(function, forms, data)
    if is_mask and not is_known_library:
        logit_convention = _find_logit_convention(function, conventions, data)
        if logit_convention:  # the function applies its own activation, so errors in the other forms do not matter
            return logit_convention, None
    if not conventions:  # real predictions are still tried, in the preferred form
        takes_arrays = is_from_library("sklearn", function)
        return _Convention(function, preferred_form, takes_arrays, data), failure
    if is_known_library:  # the forms were listed for this library, so the first that works needs no further test
        return conventions[0], None
    if is_mask:
        convention = _choose_mask_convention(conventions)
        _reject_binary_only_overlap(convention)
        return convention, None
    return _choose_prediction_convention(_drop_broadcasting(conventions), preferred_form), None


def _find_conventions(
    function: Any, forms: list[ArgumentFormat], data: _SyntheticData
) -> tuple[list[_Convention], Exception | None]:
    """Return the conventions in which a function distinguishes a perfect prediction from a poor one.

    The first form is the preferred one. It is included whenever it returns a number, even a constant one, except for
    MONAI's metrics. Each form is tried with tensors, and with NumPy arrays only if that did not work.

    Returns:
        The conventions, in the order of ``forms``; and the function's error if there are none, otherwise None.
    """
    is_sklearn = is_from_library("sklearn", function)
    conventions: dict[ArgumentFormat, _Convention] = {}
    errors = []
    array_options = [True] if is_sklearn else [False, True]
    for form, takes_arrays in itertools.product(forms, array_options):
        if form in conventions:
            continue
        convention = _Convention(function, form, takes_arrays, data)
        try:
            first_poor_value = convention.score(data.poor[0], data.true)
        except Exception as error:  # libraries reject a shape with any kind of error
            errors.append(error)
            continue
        directions = _measure_directions(convention, first_poor_value)
        may_be_constant = form is forms[0] and not is_from_library("monai", function)
        if directions or (may_be_constant and not math.isnan(first_poor_value)):
            conventions[form] = replace(convention, directions=directions)
    if errors and not conventions:
        # scikit-learn's last error is the most useful: it names a missing option once the shapes are right.
        return [], errors[-1 if is_sklearn else 0]
    return list(conventions.values()), None


def _measure_directions(convention: _Convention, first_poor_value: float) -> frozenset[bool]:
    """Return `_Convention.directions`, given the value of the first poor prediction."""
    data = convention.data
    perfect_value = convention.score_perfect()
    poor_values = [first_poor_value, *(convention.try_to_score(prediction, data.true) for prediction in data.poor[1:])]
    return frozenset(perfect_value > value for value in poor_values if abs(perfect_value - value) > 0)


def _find_logit_convention(function: Any, conventions: list[_Convention], data: _SyntheticData) -> _Convention | None:
    """Return the convention of a metric that applies its own sigmoid, softmax or argmax, or None for any other metric.

    Such a metric reaches its ideal value for a perfect mask only if it receives logits.
    """
    if any(map(_reaches_ideal_value, conventions)):
        return None
    # A function that already works on plain masks gets logits only on stronger evidence: it must behave like Dice.
    takes_masks = any(
        convention.form is _as_label_maps and _is_transpose_invariant(convention) for convention in conventions
    )
    forms: list[ArgumentFormat] = [
        _as_logits_and_label_map_batch,
        _as_logits_and_label_map,
        _as_logits_and_one_hot_batch,
    ]
    logit_conventions, _ = _find_conventions(function, forms, data)
    for convention in logit_conventions:
        is_plausible = _reaches_ideal_value(convention) and _is_transpose_invariant(convention)
        if is_plausible and (not takes_masks or _is_overlap_measure(convention)):
            return convention
    return None


def _choose_mask_convention(conventions: list[_Convention]) -> _Convention:
    """Return the first convention, unless the metric then mistakes an image axis for the batch or channel axis.

    For example, a Dice score that is written for batches accepts one mask [H,W], but scores each row as an image. That
    shows when the masks are transposed, which changes its value. Another convention is then looked for.

    Raises:
        ConfigError: the metric seems to be written for batches, but the evidence is too weak to pass it one unasked.
    """
    preferred = conventions[0]
    # A convention is *sound* if it tells good masks from poor ones, and treats rows and columns alike.
    sound = [convention for convention in conventions if convention.directions and _is_transpose_invariant(convention)]
    if sound and sound[0] is preferred:
        return preferred
    for_batches = list(filter(_is_for_batches, sound))

    # A constant value is a mistake, so any sound convention that behaves like Dice may take over. Treating rows and
    # columns differently may be intended, so then that convention must also be shown to handle batches.
    is_preferred_constant = not preferred.directions
    for convention in sound if is_preferred_constant else for_batches:
        if _is_overlap_measure(convention):
            return convention

    # No replacement behaves like Dice, so the evidence for one is weak.
    accepts_single_mask = preferred.form is _as_label_maps
    if not accepts_single_mask:
        return for_batches[0] if for_batches else preferred
    accepts_mask_batch = any(convention.form is _as_label_map_batch for convention in for_batches)
    if accepts_mask_batch and not is_preferred_constant:
        raise ConfigError(
            f"Your metric {_quote_name(preferred)} seems to be written for a batch of masks, but gets one mask [H,W], "
            "whose rows it would score as images. Let it begin with `predicted, true = predicted[None], true[None]`. "
            "If you do mean rows, count the axis from the end, as in `sum(-1)`."
        )
    return preferred


def _choose_prediction_convention(conventions: list[_Convention], documented_form: ArgumentFormat) -> _Convention:
    """Choose the convention of a clip-level or frame-level metric.

    The ``documented_form`` is the one that the manual promises: probabilities [N,K]. If it does not suit, the first
    convention that distinguishes predictions is chosen, provided that the others agree on a perfect prediction's value.
    """
    discriminating = [convention for convention in conventions if convention.directions]
    if conventions[0].form is documented_form:
        # A constant value may be intended, as for a mean confidence. Another convention replaces it only if that gives
        # an ideal value for a perfect prediction.
        has_ideal_alternative = any(convention.score_perfect() in (0, 1, 100) for convention in discriminating)
        if conventions[0].directions or not has_ideal_alternative:
            return conventions[0]
    chosen, *alternatives = discriminating
    names = [argument.name for argument in list_arguments(chosen.function)[:2]]
    # An argument such as `y_score` shows that the function takes probabilities, which are tried before classes.
    names_probabilities = any(re.search(_SCORE_ARGUMENT_PATTERN, name) for name in names)
    if not names_probabilities:
        _require_agreement(chosen, alternatives)
    return chosen


# The tests on a convention.


def _require_agreement(chosen: _Convention, alternatives: list[_Convention]) -> None:
    """Raise a `ConfigError` if an alternative gives a perfect prediction another value than the chosen convention."""
    value = chosen.score_perfect()
    for alternative in alternatives:
        other_value = alternative.score_perfect()
        if abs(value - other_value) > _ROUNDING_TOLERANCE:
            raise ConfigError(
                f"Your metric {_quote_name(chosen)} does not work with probabilities [N,K]. For a perfect prediction "
                f"it gives {value:.3g} with the probability of the second class, and {other_value:.3g} with the "
                "predicted class. Say which it means: let it begin with `predicted = predicted[:, 1]` or with "
                "`predicted = predicted.argmax(1)`."
            )


def _reject_binary_only_overlap(convention: _Convention) -> None:
    """Reject an overlap measure that is written for binary masks, and would treat class indices above 1 as weights.

    The same structure is scored perfectly as class 1 and as class 2. A measure such as ``2 * (p * t).sum() / (p.sum() +
    t.sum())`` gives 1 for the first, and 2 for the second. Two classes, or one-hot masks, cannot have this problem.
    """
    true = convention.data.true
    num_classes = len(convention.data.perfect)
    if num_classes <= 2 or convention.form is _as_one_hot_batch:
        return

    def test_on(mask: Tensor) -> _Convention:
        perfect = encode_one_hot(mask[None], num_classes)[0]
        return replace(convention, data=_SyntheticData(mask, perfect, poor=[]))

    structure = true * (true == 1)
    as_class_1 = test_on(structure)
    as_class_2 = test_on(2 * structure)
    is_one_for_binary = abs(as_class_1.score_perfect() - 1) < _SMOOTHING_TOLERANCE
    is_weighted = as_class_2.score_perfect() > 1 + _SMOOTHING_TOLERANCE
    if is_weighted and is_one_for_binary and _is_overlap_measure(as_class_1):
        value = convention.score_perfect()
        raise ConfigError(
            f"Your metric {_quote_name(convention)} gives {value:.3g} for a perfect prediction, instead of 1. It is "
            f"written for masks of 0 and 1, but gets the class numbers 0 to {num_classes - 1}. Compute it for each "
            "class k, on `predicted == k` and `true == k`."
        )


def _reaches_ideal_value(convention: _Convention) -> bool:
    """Return whether a perfect prediction scores about 1 or 100 if higher is better, or about 0 if lower is."""
    ideal_values = {True: (1, 100), False: (0,), None: ()}[convention.higher_is_better]
    value = convention.score_perfect()
    return any(abs(value - ideal) < _SMOOTHING_TOLERANCE * max(1, ideal) for ideal in ideal_values)


def _is_transpose_invariant(convention: _Convention) -> bool:
    """Return whether the values stay the same when rows and columns are swapped."""
    true, _, poor = convention.data
    values = [convention.try_to_score(prediction, true) for prediction in poor]
    swapped = [convention.try_to_score(prediction.mT.contiguous(), true.mT.contiguous()) for prediction in poor]
    return bool(np.allclose(values, swapped, rtol=_ROUNDING_TOLERANCE, equal_nan=True))


def _is_for_batches(convention: _Convention) -> bool:
    """Return whether the function's value for a batch is the mean or the sum of its values for the single masks.

    For masks that score 0.2 and 0.6 alone, the batch must score 0.4 or 0.8.
    """
    if convention.form not in (_as_one_hot_batch, _as_label_map_batch):
        return False
    score = replace(convention, form=lambda predicted, true: (predicted, true)).try_to_score

    pairs = [convention.form(prediction, convention.data.true) for prediction in convention.data.poor]
    # Add the opposite of the last mistake, and a perfect prediction. In a function that is not for batches, opposite
    # mistakes may cancel, so that it fails the test.
    last_predicted, last_true = pairs[-1]
    pairs += [(last_true, last_predicted), (last_true, last_true)]
    total = sum(score(*pair) for pair in pairs)
    predictions, truths = (torch.cat(masks) for masks in zip(*pairs, strict=True))
    batch_value = score(predictions, truths)
    is_mean = math.isclose(batch_value, total / len(pairs), rel_tol=_ROUNDING_TOLERANCE)
    if is_mean:
        return True
    # A count of pixels that is averaged over the columns also gives the sum. One more background column exposes it.
    widened = (torch.cat([masks, masks[..., :1]], -1) for masks in (predictions, truths))
    return all(math.isclose(value, total, rel_tol=_ROUNDING_TOLERANCE) for value in (batch_value, score(*widened)))


def _is_overlap_measure(convention: _Convention) -> bool:
    """Return whether the metric scores empty and disjoint masks alike, with 0 at one end of its scale, as Dice does."""
    perfect_value, empty_value, disjoint_value = _score_reference_masks(convention)
    tolerance = _SMOOTHING_TOLERANCE * abs(perfect_value - empty_value)
    return abs(empty_value - disjoint_value) < tolerance and min(abs(perfect_value), abs(empty_value)) < tolerance


def _score_reference_masks(convention: _Convention) -> list[float]:
    """Return the values of a perfect mask, an empty mask, and a mask that does not overlap the ground truth."""
    true, perfect, _ = convention.data
    empty = perfect[:, :1, :1].expand_as(perfect)  # the corner pixel is background
    disjoint = perfect.roll(_BAR_LENGTH, -1)  # each bar is moved by its own length
    return [convention.try_to_score(prediction, true) for prediction in (perfect, empty, disjoint)]


def _drop_broadcasting(conventions: list[_Convention]) -> list[_Convention]:
    """Remove the conventions that broadcast each prediction against all labels, as shapes [N] and [N,1] do.

    Their value does not change when the predictions are shuffled. If that holds for all conventions, it is intended,
    as for a mean bias, and all are kept.
    """
    return list(filter(_depends_on_order, conventions)) or conventions


def _depends_on_order(convention: _Convention) -> bool:
    true, _, poor = convention.data
    values = [convention.try_to_score(poor[0].roll(shift, 0), true) for shift in range(4)]
    return not np.allclose(values, values[0], rtol=_ROUNDING_TOLERANCE, atol=_ROUNDING_TOLERANCE, equal_nan=True)


def _quote_name(convention: _Convention) -> str:
    function = unwrap_partial(convention.function)
    return repr(getattr(function, "__name__", type(function).__name__))


# The forms, and what each library needs.


def _call_monai(metric: Any, arguments: list[Tensor]) -> Any:
    """Return the value of a function or metric object of MONAI, as the mean over the classes where it is defined."""
    is_cumulative = hasattr(metric, "aggregate")
    if is_cumulative:
        # A metric object of MONAI accumulates the values of its calls. Start from an empty copy, to score only this.
        metric = copy.copy(metric)
        metric.reset()
    batch_values = metric(*arguments)
    value = batch_values
    has_nan = isinstance(batch_values, Tensor) and batch_values.isnan().any()
    if is_cumulative and not has_nan:  # `aggregate` would count NaN as 0
        metric.get_buffer = lambda: batch_values  # the real method waits for all processes, which score other cases
        value = metric.aggregate()
        if isinstance(value, list) and len(value) == 1:
            value = value[0]
        if getattr(metric, "get_not_nans", False):  # it is then the pair (value, number of defined values)
            value = value[0]
    return value.double().nanmean() if isinstance(value, Tensor) else value


def _needs_swapped_classes(function: Any, output: OutputSpec) -> bool:
    """Return whether scikit-learn, for which the second of two classes is positive, would pick the healthy class."""
    task = task_of(output)
    names_classes = getattr(function, "keywords", {}).keys() & {"pos_label", "labels"}
    is_finding_first = task.exclusive and len(output.classes) == 2 and task.list_findings(output) == output.classes[:1]
    return is_finding_first and is_from_library("sklearn", function) and not names_classes


def _takes_scores(function: Any) -> bool:
    """Return whether a function has scikit-learn's argument order and a second argument named like ``y_score``."""
    names = [argument.name for argument in list_arguments(function)[1:2]]
    return takes_truth_first(function) and any(re.search(_SCORE_ARGUMENT_PATTERN, name) for name in names)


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


def _as_label_maps(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return the predicted and true class indices, [H,W]."""
    return to_classes(probabilities[None])[0], true


def _as_label_map_batch(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return the predicted and true class indices as a batch of one, [1,H,W]."""
    return to_classes(probabilities[None]), true[None]


def _as_one_hot_batch(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    """Return the predicted and true one-hot masks as a batch of one, [1,K,H,W]."""
    num_classes = len(probabilities)
    masks = torch.stack(_as_label_maps(probabilities, true))
    channels = masks[:, None].float() if num_classes == 1 else encode_one_hot(masks, num_classes)
    return channels[:1], channels[1:]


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
    predicted, true = _as_one_hot_batch(probabilities, true)
    return _SATURATED_LOGIT * (2 * predicted - 1), true


def _list_mask_forms(function: Any) -> list[ArgumentFormat]:
    """List the argument formats to try for a segmentation metric, in order of preference."""

    def as_flat_pixels(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
        # One entry per pixel: its probabilities for a metric such as the AUC, and otherwise its predicted class.
        if _takes_scores(function):
            return probabilities.flatten(1).T.squeeze(1), true.flatten()
        return to_classes(probabilities[None]).flatten(), true.flatten()

    def as_torchmetrics_batch(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
        if function.input_format == "index":
            return _as_label_map_batch(probabilities, true)
        predicted, true = _as_one_hot_batch(probabilities, true)
        return predicted.long(), true.long()

    # TorchMetrics' segmentation metrics have `input_format`. They need a batch, or would treat each row as a mask.
    if is_from_library("torchmetrics", function) and hasattr(function, "input_format"):
        return [as_torchmetrics_batch]
    if is_from_library("monai", function):
        return [_as_one_hot_batch]
    if is_from_library("sklearn", function):  # it would read a mask as a table with a label in each column
        return [as_flat_pixels]
    if takes_truth_first(function) and _calls_sklearn(function):
        return [as_flat_pixels, _as_label_maps]
    return [_as_label_maps, as_flat_pixels, _as_one_hot_batch, _as_label_map_batch]


def _list_prediction_forms(function: Any, output: OutputSpec) -> list[ArgumentFormat]:
    """List the argument formats to try for a clip-level or frame-level metric, in order of preference."""
    task = task_of(output)
    num_classes = len(output.classes)

    def decide(predicted: Tensor) -> Tensor:
        return torch.from_numpy(task.decide(predicted.numpy()))

    if task.exclusive and is_from_library("monai", function):
        # MONAI takes one-hot targets, with either probabilities or one-hot predicted classes.
        return [
            lambda predicted, true: (predicted, encode_one_hot(true, num_classes)),
            lambda predicted, true: (encode_one_hot(decide(predicted), num_classes), encode_one_hot(true, num_classes)),
        ]
    # The documented form: predictions and targets as they are.
    forms: list[ArgumentFormat] = [lambda predicted, true: (predicted, true)]
    is_sklearn = is_from_library("sklearn", function)
    takes_scores = _takes_scores(function)
    has_class_probabilities = task.exclusive and len(task.labels(output)) == num_classes
    is_single_number = task.numeric and not task.exclusive and num_classes == 1
    is_binary = task.exclusive and num_classes == 2
    predicts_classes = (task.exclusive or task.several) and not task.numeric
    if has_class_probabilities and is_sklearn:
        # Normalise again, because scikit-learn checks in float64 that the probabilities of the classes add up to 1.
        forms = [lambda predicted, true: (predicted / predicted.sum(1, keepdim=True), true)]
    if is_single_number:
        # Without the last axis: for both arguments, or only for the target.
        forms.append(lambda predicted, true: (predicted.squeeze(-1), true.squeeze(-1)))
        forms.append(lambda predicted, true: (predicted, true.squeeze(-1)))
    if is_binary and (takes_scores or not is_sklearn):
        # Only the probability of the second class, [N], as for a binary AUC.
        forms.append(lambda predicted, true: (predicted[:, -1], true))
    if predicts_classes and not takes_scores:
        # The predicted classes instead of probabilities, as for accuracy or F1.
        forms.append(lambda predicted, true: (decide(predicted), true))
    return forms


# The synthetic data.


def _make_synthetic_masks(output: OutputSpec) -> _SyntheticData:
    """Return a mask with one bar per structure, its probabilities, and those of shifted, short and long bars."""
    num_classes = max(2, len(output.classes))

    def draw(left: int, right: int) -> Tensor:
        mask = torch.zeros(8 * num_classes + 16, 64, dtype=torch.long)
        for class_index in range(1, num_classes):
            mask[8 * class_index : 8 * class_index + 6, left:right] = class_index
        return mask

    true = draw(left=16, right=16 + _BAR_LENGTH)
    shifted = draw(left=24, right=48)
    too_short = draw(left=16, right=24)
    too_long = draw(left=8, right=60)
    one_hot = encode_one_hot(torch.stack([true, shifted, too_short, too_long]), num_classes)
    smoothed = 0.9 * one_hot + 0.1 / num_classes
    perfect, *poor = smoothed[:, -len(output.classes) :]  # a single structure has no background channel
    return _SyntheticData(true, perfect, poor)


def _make_synthetic_predictions(output: OutputSpec) -> _SyntheticData:
    """Return labels, their perfect prediction, and poor predictions in which every second case is wrong."""
    task = task_of(output)
    num_classes = len(output.classes)
    num_leading_axes = 1 if task.belongs_to == "clip" else 2  # [B] or [B,T]
    shape = task.shape(output, (1, 1, 3, 1, 1))[num_leading_axes:]  # of one prediction, for a dummy video
    cases = torch.arange(12 * max(2, num_classes))
    # Each label occurs twice in a row. Below, one case of each such pair gets a wrong prediction.
    if task.exclusive:
        true = cases // 2 % num_classes
        mistakes = [(true + 1) % num_classes, torch.zeros_like(true), torch.full_like(true, num_classes - 1)]
    else:
        true = (cases[:, None] // 2 + torch.arange(math.prod(shape))).reshape(-1, *shape).double()
        true = true + 100 if task.numeric or task.located else true % 2
        mistakes = [true.flip(0), torch.full_like(true, true.min().item()), torch.full_like(true, true.max().item())]
    predictions = [true.clone() for _ in range(1 + len(mistakes))]
    for prediction, mistake in zip(predictions[1:], mistakes, strict=True):
        prediction[::2] = mistake[::2]
    if task.exclusive and shape == (num_classes,):
        predictions = [0.9 * encode_one_hot(labels, num_classes).double() + 0.1 / num_classes for labels in predictions]
    elif task.exclusive:  # ordinal grades, with the probability of exceeding each
        thresholds = torch.arange(num_classes - 1)
        predictions = [0.9 * (grades[:, None] > thresholds).double() + 0.05 for grades in predictions]
    elif not task.numeric and not task.located:
        predictions = [0.9 * labels + 0.05 for labels in predictions]
    return _SyntheticData(true, perfect=predictions[0], poor=predictions[1:])
