"""Find how a metric takes its arguments and which way it points, by scoring a perfect answer against poor ones."""

import copy
import functools
import inspect
import itertools
import math
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid.own.conventions import is_from, list_arguments, takes_truth_first, unwrap_partial
from medvid.own.loss_forms import encode_one_hot
from medvid.own.probing import leave_no_trace
from medvid_core.errors import ConfigError
from medvid_core.metrics.base import to_classes
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

type Form = Callable[[Tensor, Tensor], tuple[Tensor, Tensor]]
"""Makes a metric's arguments from probabilities or numbers ([N,K], or [K,H,W] for a mask) and from the truth."""

_ROUNDING = 1e-4

_SMOOTHING = 0.02
"""How far a smoothing term may move a measure of overlap, as a fraction of its scale."""

_BAR_LENGTH = 24
"""Of the structures in the made-up masks, in pixels."""

_CERTAIN = 20.0
"""A logit whose probability is 1 in float32."""

_SCORES = "score|prob"
"""Found in the name of an argument that takes probabilities."""


@dataclass(frozen=True)
class _Reading:
    """One way to call a metric.

    Attributes:
        verdicts: whether a perfect answer has scored higher than the poor ones that it was told from.
    """

    function: Any
    form: Form
    takes_arrays: bool
    verdicts: frozenset[bool] = frozenset()

    @property
    def higher_is_better(self) -> bool | None:
        return next(iter(self.verdicts)) if len(self.verdicts) == 1 else None

    @functools.cached_property
    def _is_truth_first(self) -> bool:
        return takes_truth_first(self.function)

    def score(self, predicted: Tensor, true: Tensor) -> float:
        arguments: list[Any] = list(self.form(predicted.clone(), true.clone()))
        if self.takes_arrays:
            arguments = [each.numpy() for each in arguments]
        if self._is_truth_first:
            arguments.reverse()
        value = _call_monai(self.function, arguments) if is_from("monai", self.function) else self.function(*arguments)
        try:
            return float(value)
        except TypeError, ValueError, RuntimeError:
            raise ConfigError(f"A metric must return one number, not this {type(value).__name__}.") from None

    def try_to_score(self, predicted: Tensor, true: Tensor) -> float:
        with suppress(Exception):  # an extreme answer may make it divide by zero
            return self.score(predicted, true)
        return math.nan


class MetricCall:
    """A metric function with the form of arguments that suits it.

    Attributes:
        higher_is_better: None if the made-up answers do not tell.
        rewards_misses: whether it scores an empty mask like a perfect one.
        takes_decisions: whether it is given predicted classes, and not probabilities.
        failure: the function's error, if it could score them in no form.

    Raises:
        ConfigError: the function can be read in ways that disagree, or scores a perfect mask wrongly.
    """

    def __init__(self, function: Any, output: OutputSpec) -> None:
        self.function = function
        self.classes = max(2, len(output.classes))
        self.is_mask, self.rewards_misses = task_of(output).belongs_to == "pixel", False
        self._exchanges_classes = _needs_other_order(function, output)
        forms = _list_mask_forms(function) if self.is_mask else _list_answer_forms(function, output)
        true, perfect, poor = _make_up_masks(output) if self.is_mask else _make_up_answers(output)
        with leave_no_trace():
            readings, self.failure = _find_readings(function, forms, true, perfect, poor)
            is_of_library = any(is_from(library, function) for library in ("sklearn", "monai", "torchmetrics"))
            if self.is_mask and not is_of_library and (of_logits := _read_as_logits(function, readings, output)):
                self.reading = of_logits
                self.failure = None
            elif not readings:
                self.reading = _Reading(function, forms[0], is_from("sklearn", function))
            elif is_of_library:
                self.reading = readings[0]
            elif self.is_mask:
                self.reading = _choose_mask_reading(readings, true, perfect, poor)
                _refuse_binary_overlap(self.reading, true, perfect)
            else:
                readings = _drop_broadcasting(readings, true, poor[0])
                self.reading = _choose_answer_reading(readings, forms[0], true, perfect)
            self.higher_is_better = self.reading.higher_is_better
            self.takes_decisions = not self.reading.form(perfect, true)[0].is_floating_point()
            if self.is_mask and self.higher_is_better is not None:
                best, empty, _ = _score_known_masks(self.reading, true, perfect)
                self.rewards_misses = empty == best

    def __call__(self, predicted: Tensor, true: Tensor) -> float:
        """Return the metric's value; see `Form`. It is NaN if the function fails for lack of a class."""
        if self._exchanges_classes:
            predicted = predicted.flip(-1)
            true = 1 - true
        try:
            return self.reading.score(predicted, true)
        except ValueError, RuntimeError, IndexError, ZeroDivisionError:
            labels = [true, to_classes(predicted[None])] if self.is_mask else [true]
            has_all_classes = all(len(set(each.flatten().tolist())) >= self.classes for each in labels)
            if self.failure or true.is_floating_point() or has_all_classes:
                raise
            return math.nan


def _find_readings(
    function: Any, forms: list[Form], true: Tensor, perfect: Tensor, poor: list[Tensor]
) -> tuple[list[_Reading], Exception | None]:
    """Return the forms in which a function tells a perfect answer from a poor one, and the first if it works.

    If there are none, its error comes with them.
    """
    is_sklearn = is_from("sklearn", function)
    readings: dict[Form, _Reading] = {}
    errors = []
    for form, takes_arrays in itertools.product(forms, [True] if is_sklearn else [False, True]):
        if form in readings:
            continue
        reading = _Reading(function, form, takes_arrays)
        try:
            values = [reading.score(poor[0], true)]
        except Exception as error:  # libraries refuse a shape with any kind of error
            errors.append(error)
            continue
        best = reading.try_to_score(perfect, true)
        values += [reading.try_to_score(answer, true) for answer in poor[1:]]
        verdicts = frozenset(best > value for value in values if abs(best - value) > 0)
        if verdicts or (form is forms[0] and not math.isnan(values[0]) and not is_from("monai", function)):
            readings[form] = replace(reading, verdicts=verdicts)
    if errors and not readings:
        # The errors of the last forms say more: scikit-learn names a missing option once the shapes are right.
        return [], errors[-1 if is_sklearn else 0]
    return list(readings.values()), None


def _read_as_logits(function: Any, readings: list[_Reading], output: OutputSpec) -> _Reading | None:
    """Return the reading of a metric that applies its own sigmoid, softmax or argmax; None if it is no such metric.

    That is one which reaches the end of its scale for a perfect mask only if it is given logits.
    """
    true, perfect, poor = _make_up_masks(output)

    def is_exact(reading: _Reading) -> bool:
        ends = {True: (1, 100), False: (0,), None: ()}[reading.higher_is_better]
        best = reading.try_to_score(perfect, true)
        return any(abs(best - end) < _SMOOTHING * max(1, end) for end in ends)

    if any(map(is_exact, readings)):
        return None
    takes_masks = any(reading.form is _give_classes and _treats_axes_alike(reading, true, poor) for reading in readings)
    forms: list[Form] = [_give_logits_and_stack, _give_logits_and_mask, _give_logits_and_channels]
    for reading in _find_readings(function, forms, true, perfect, poor)[0]:
        is_plausible = is_exact(reading) and _treats_axes_alike(reading, true, poor)
        if is_plausible and (not takes_masks or _gives_known_answers(reading, true, perfect)):
            return reading
    return None


def _choose_mask_reading(readings: list[_Reading], true: Tensor, perfect: Tensor, poor: list[Tensor]) -> _Reading:
    """Return the first reading, unless that takes an axis of the image for the batch or the channels."""
    first = readings[0]
    of_images = [reading for reading in readings if reading.verdicts and _treats_axes_alike(reading, true, poor)]
    if of_images and of_images[0] is first:
        return first
    for_batches = [reading for reading in of_images if _is_for_batches(reading, true, poor)]
    for reading in for_batches if first.verdicts else of_images:
        if _gives_known_answers(reading, true, perfect):
            return reading
    if first.form is not _give_classes:
        return for_batches[0] if for_batches else first
    if first.verdicts and any(reading.form is _give_stack for reading in for_batches):
        raise ConfigError(
            f"Your metric {_name(first)} seems to be written for a batch of masks, but gets one mask [H,W], whose rows "
            "it would score as images. Let it begin with `predicted, true = predicted[None], true[None]`. If you do "
            "mean rows, count the axis from the end, as in `sum(-1)`."
        )
    return first


def _refuse_binary_overlap(reading: _Reading, true: Tensor, perfect: Tensor) -> None:
    """Refuse a measure of overlap that is right for one structure, if it takes further class numbers for weights."""
    if len(perfect) <= 2 or reading.form is _give_channels:
        return
    binary_true = true * (true == 1)
    binary_perfect = encode_one_hot(binary_true[None], len(perfect))[0]
    is_one_for_binary = abs(reading.try_to_score(binary_perfect, binary_true) - 1) < _SMOOTHING
    second_perfect = encode_one_hot(2 * binary_true[None], len(perfect))[0]
    is_weighted = reading.try_to_score(second_perfect, 2 * binary_true) > 1 + _SMOOTHING
    if is_weighted and is_one_for_binary and _gives_known_answers(reading, binary_true, binary_perfect):
        best = reading.try_to_score(perfect, true)
        raise ConfigError(
            f"Your metric {_name(reading)} gives {best:.3g} for a perfect prediction, where 1 is due. It is written "
            f"for masks of 0 and 1, but gets the class numbers 0 to {len(perfect) - 1}. Compute it for each class k, "
            "on `predicted == k` and `true == k`."
        )


def _treats_axes_alike(reading: _Reading, true: Tensor, poor: list[Tensor]) -> bool:
    """Whether the values stay the same when rows and columns are swapped."""
    values = [reading.try_to_score(answer, true) for answer in poor]
    swapped = [reading.try_to_score(answer.mT.contiguous(), true.mT.contiguous()) for answer in poor]
    return bool(np.allclose(values, swapped, rtol=_ROUNDING, equal_nan=True))


def _is_for_batches(reading: _Reading, true: Tensor, poor: list[Tensor]) -> bool:
    """Whether the function gives the mean or the sum of its values for a batch of masks in this form.

    A function for columns adds up the masks of a batch instead, so that opposite mistakes cancel. If it only counts
    pixels, they do not, but then it is a mean over the columns, which a wider background changes.
    """
    if reading.form not in (_give_channels, _give_stack):
        return False

    def score(predicted: Tensor, true: Tensor) -> float:
        return replace(reading, form=lambda predicted, true: (predicted, true)).try_to_score(predicted, true)

    pairs = [reading.form(answer, true) for answer in poor]
    last_predicted, last_true = pairs[-1]
    pairs += [(last_true, last_predicted), (last_true, last_true)]
    total = sum(score(*pair) for pair in pairs)
    predictions, truths = (torch.cat(masks) for masks in zip(*pairs, strict=True))
    together = score(predictions, truths)
    if math.isclose(together, total / len(pairs), rel_tol=_ROUNDING):
        return True
    widened = (torch.cat([masks, masks[..., :1]], -1) for masks in (predictions, truths))
    return all(math.isclose(value, total, rel_tol=_ROUNDING) for value in (together, score(*widened)))


def _score_known_masks(reading: _Reading, true: Tensor, perfect: Tensor) -> list[float]:
    """Return the values of a perfect mask, an empty one, and one that lies beside the truth."""
    empty = perfect[:, :1, :1].expand_as(perfect)
    beside = perfect.roll(_BAR_LENGTH, -1)
    return [reading.try_to_score(answer, true) for answer in (perfect, empty, beside)]


def _gives_known_answers(reading: _Reading, true: Tensor, perfect: Tensor) -> bool:
    """Whether it is a measure of overlap: empty and wrong masks are equally bad, and one end of its scale is 0."""
    best, empty, wrong = _score_known_masks(reading, true, perfect)
    tolerance = _SMOOTHING * abs(best - empty)
    return abs(empty - wrong) < tolerance and min(abs(best), abs(empty)) < tolerance


def _drop_broadcasting(readings: list[_Reading], true: Tensor, predicted: Tensor) -> list[_Reading]:
    """Leave out the readings that compare each prediction with all labels, as [N] beside [N,1] does.

    They give the same value if the predictions are shuffled. If all readings do, that is meant, as for a mean bias.
    """

    def heeds_order(reading: _Reading) -> bool:
        values = [reading.try_to_score(predicted.roll(shift, 0), true) for shift in range(4)]
        return not np.allclose(values, values[0], rtol=_ROUNDING, atol=_ROUNDING, equal_nan=True)

    return list(filter(heeds_order, readings)) or readings


def _choose_answer_reading(readings: list[_Reading], documented: Form, true: Tensor, perfect: Tensor) -> _Reading:
    """Return the documented reading, or else the first that tells answers apart, unless others disagree with it."""
    telling = [reading for reading in readings if reading.verdicts]
    if readings[0].form is documented:
        # A constant may be meant, as for a mean confidence. It yields only to a known value for a perfect answer.
        has_rival = any(reading.try_to_score(perfect, true) in (0, 1, 100) for reading in telling)
        if readings[0].verdicts or not has_rival:
            return readings[0]
    chosen, *others = telling
    names = [argument.name for argument in list_arguments(chosen.function)[:2]]
    if any(re.search(_SCORES, name) for name in names):
        return chosen
    best = chosen.try_to_score(perfect, true)
    for other in others:
        other_best = other.try_to_score(perfect, true)
        if abs(best - other_best) > _ROUNDING:
            raise ConfigError(
                f"Your metric {_name(chosen)} does not work with probabilities [N,K]. For a perfect prediction it "
                f"gives {best:.3g} with the probability of the second class, and {other_best:.3g} with the predicted "
                "class. Say which it means: let it begin with `predicted = predicted[:, 1]` or with "
                "`predicted = predicted.argmax(1)`."
            )
    return chosen


def _name(reading: _Reading) -> str:
    function = unwrap_partial(reading.function)
    return repr(getattr(function, "__name__", type(function).__name__))


def _call_monai(metric: Any, arguments: list[Tensor]) -> Any:
    """Return the value of a function or metric object of MONAI, as the mean over the classes where it is defined."""
    if accumulates := hasattr(metric, "aggregate"):
        metric = copy.copy(metric)
        metric.reset()
    value = returned = metric(*arguments)
    if accumulates and not (isinstance(returned, Tensor) and returned.isnan().any()):  # it would count NaN as 0
        metric.get_buffer = lambda: returned  # the real method waits for all processes, which score other cases
        value = metric.aggregate()
        value = value[0] if isinstance(value, list) and len(value) == 1 else value
        value = value[0] if getattr(metric, "get_not_nans", False) else value
    return value.double().nanmean() if isinstance(value, Tensor) else value


def _needs_other_order(function: Any, output: OutputSpec) -> bool:
    """Whether scikit-learn, which takes the second of two classes for positive, would take the healthy one."""
    task = task_of(output)
    names_classes = getattr(function, "keywords", {}).keys() & {"pos_label", "labels"}
    is_ill_first = task.exclusive and len(output.classes) == 2 and task.list_findings(output) == output.classes[:1]
    return is_ill_first and is_from("sklearn", function) and not names_classes


def _takes_scores(function: Any) -> bool:
    """Whether a function with scikit-learn's order of arguments names its second one like ``y_score``."""
    names = [argument.name for argument in list_arguments(function)[1:2]]
    return takes_truth_first(function) and any(re.search(_SCORES, name) for name in names)


def _calls_sklearn(function: Any) -> bool:
    if not inspect.isfunction(called := unwrap_partial(function)):
        return False
    used = inspect.getclosurevars(called)
    return any(
        each.__name__.startswith("sklearn") if inspect.ismodule(each) else is_from("sklearn", each)
        for each in (called, *used.globals.values(), *used.nonlocals.values())
    )


def _give_classes(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    return to_classes(probabilities[None])[0], true


def _give_stack(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    return to_classes(probabilities[None]), true[None]


def _give_channels(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    count = len(probabilities)
    masks = torch.stack(_give_classes(probabilities, true))
    channels = masks[:, None].float() if count == 1 else encode_one_hot(masks, count)
    return channels[:1], channels[1:]


def _give_logits_and_mask(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    channels = encode_one_hot(to_classes(probabilities[None]), max(2, len(probabilities)))
    return _CERTAIN * (2 * channels[0] - 1), true


def _give_logits_and_stack(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    logits, _ = _give_logits_and_mask(probabilities, true)
    return logits[None], true[None]


def _give_logits_and_channels(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
    predicted, true = _give_channels(probabilities, true)
    return _CERTAIN * (2 * predicted - 1), true


def _list_mask_forms(function: Any) -> list[Form]:
    def give_pixels(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
        if _takes_scores(function):
            return probabilities.flatten(1).T.squeeze(1), true.flatten()
        return to_classes(probabilities[None]).flatten(), true.flatten()

    def give_batch(probabilities: Tensor, true: Tensor) -> tuple[Tensor, Tensor]:
        if function.input_format == "index":
            return _give_stack(probabilities, true)
        predicted, true = _give_channels(probabilities, true)
        return predicted.long(), true.long()

    if is_from("torchmetrics", function) and hasattr(function, "input_format"):  # it would take each row for a mask
        return [give_batch]
    if is_from("monai", function):
        return [_give_channels]
    if is_from("sklearn", function):  # it would read a mask as a table with a label in each column
        return [give_pixels]
    if takes_truth_first(function) and _calls_sklearn(function):
        return [give_pixels, _give_classes]
    return [_give_classes, give_pixels, _give_channels, _give_stack]


def _list_answer_forms(function: Any, output: OutputSpec) -> list[Form]:
    task, count = task_of(output), len(output.classes)

    def decide(predicted: Tensor) -> Tensor:
        return torch.from_numpy(task.decide(predicted.numpy()))

    if task.exclusive and is_from("monai", function):
        return [
            lambda predicted, true: (predicted, encode_one_hot(true, count)),
            lambda predicted, true: (encode_one_hot(decide(predicted), count), encode_one_hot(true, count)),
        ]
    forms: list[Form] = [lambda predicted, true: (predicted, true)]
    if task.exclusive and len(task.labels(output)) == count and is_from("sklearn", function):
        forms = [lambda predicted, true: (predicted / predicted.sum(1, keepdim=True), true)]  # it checks in float64
    if task.numeric and not task.exclusive and count == 1:  # one number for each case, without an axis of its own
        forms.append(lambda predicted, true: (predicted.squeeze(-1), true.squeeze(-1)))
        forms.append(lambda predicted, true: (predicted, true.squeeze(-1)))
    if task.exclusive and count == 2 and (_takes_scores(function) or not is_from("sklearn", function)):
        forms.append(lambda predicted, true: (predicted[:, -1], true))
    if (task.exclusive or task.several) and not task.numeric and not _takes_scores(function):
        forms.append(lambda predicted, true: (decide(predicted), true))
    return forms


def _make_up_masks(output: OutputSpec) -> tuple[Tensor, Tensor, list[Tensor]]:
    """Return a mask with a bar for each structure, its probabilities, and those of shifted, short and long bars."""
    count = max(2, len(output.classes))

    def draw(left: int, right: int) -> Tensor:
        mask = torch.zeros(8 * count + 16, 64, dtype=torch.long)
        for number in range(1, count):
            mask[8 * number : 8 * number + 6, left:right] = number
        return mask

    masks = torch.stack([draw(16, 16 + _BAR_LENGTH), draw(24, 48), draw(16, 24), draw(8, 60)])
    perfect, *poor = (0.9 * encode_one_hot(masks, count) + 0.1 / count)[:, -len(output.classes) :]
    return masks[0], perfect, poor


def _make_up_answers(output: OutputSpec) -> tuple[Tensor, Tensor, list[Tensor]]:
    """Return labels, their perfect prediction, and poor ones in which every other case is off, too low or too high."""
    task, count = task_of(output), len(output.classes)
    shape = task.shape(output, (1, 1, 3, 1, 1))[1 if task.belongs_to == "clip" else 2 :]
    cases = torch.arange(12 * max(2, count))
    if task.exclusive:
        true = cases // 2 % count
        mistakes = [(true + 1) % count, torch.zeros_like(true), torch.full_like(true, count - 1)]
    else:
        true = (cases[:, None] // 2 + torch.arange(math.prod(shape))).reshape(-1, *shape).double()
        true = true + 100 if task.numeric or task.located else true % 2
        mistakes = [true.flip(0), torch.full_like(true, true.min().item()), torch.full_like(true, true.max().item())]
    answers = [true.clone() for _ in range(1 + len(mistakes))]
    for answer, mistake in zip(answers[1:], mistakes, strict=True):
        answer[::2] = mistake[::2]
    if task.exclusive and shape == (count,):
        answers = [0.9 * encode_one_hot(each, count).double() + 0.1 / count for each in answers]
    elif task.exclusive:  # grades, with the probability of lying above each
        answers = [0.9 * (each[:, None] > torch.arange(count - 1)).double() + 0.05 for each in answers]
    elif not task.numeric and not task.located:
        answers = [0.9 * each + 0.05 for each in answers]
    return true, answers[0], answers[1:]
