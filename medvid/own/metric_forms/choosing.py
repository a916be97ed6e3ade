"""Choose how to call a user's metric function, by trying each candidate on synthetic data.

A function ``metric(predicted, true)`` does not say which shapes it expects. So it is called in several ways, on one
perfect prediction and on a few poor ones, and its values show which way is meant.

Terms:
    form: a conversion of medvid's predictions and targets to the function's two arguments. For masks, it may give two
        label maps [H,W] (`as_label_maps`), a batch of them (`as_label_map_batch`), or a one-hot batch.
    convention: a form, together with the choice of tensors or NumPy arrays.
    discriminates: with this convention, the function scores the perfect prediction differently from a poor one.
    ideal value: what a perfect prediction usually scores: 1 or 100, or 0 for an error.
    overlap measure: a metric that behaves like Dice or IoU.

Lists of forms and of conventions are in order of preference. `choose_convention` gives the overall procedure, and the
tests of a function's behaviour are in `medvid.own.metric_forms.behaviour`.
"""

import math
import re
from dataclasses import replace
from typing import Any, NamedTuple

from medvid.own.conventions import is_from_library, list_arguments
from medvid.own.metric_forms.behaviour import (
    ROUNDING_TOLERANCE,
    depends_on_order,
    is_binary_only_overlap,
    is_for_batches,
    is_overlap_measure,
    is_transpose_invariant,
    reaches_ideal_value,
)
from medvid.own.metric_forms.convention import Convention
from medvid.own.metric_forms.forms import (
    LOGIT_FORMS,
    SCORE_ARGUMENT_PATTERN,
    Form,
    as_label_map_batch,
    as_label_maps,
    as_one_hot_batch,
)
from medvid.own.metric_forms.synthetic import SyntheticData
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_KNOWN_LIBRARIES = ("sklearn", "monai", "torchmetrics")
_IDEAL_VALUES = (0, 1, 100)


class Choice(NamedTuple):
    """The way to call a metric, and the function's error if it could not score the synthetic data at all."""

    convention: Convention
    failure: Exception | None = None


def choose_convention(function: Any, output: OutputSpec, forms: list[Form], data: SyntheticData) -> Choice:
    """Return the way to call a metric. The first of these rules that applies decides:

    1. A custom metric of masks applies its own sigmoid or softmax: it gets logits, even if all ``forms`` have failed.
    2. No form works on the synthetic data: real predictions are still tried, in the preferred form.
    3. The function is from a known library, for which the ``forms`` were listed: it gets the first that works.
    4. It is a custom metric of masks: find out whether it takes one mask or a batch.
    5. It is a custom metric of clips or frames: find out whether it takes probabilities or classes.

    Raises:
        ConfigError: several forms work but disagree, or the function scores a perfect mask wrongly.
    """
    preferred_form = forms[0]
    is_mask = task_of(output).belongs_to == "pixel"
    is_known_library = any(is_from_library(library, function) for library in _KNOWN_LIBRARIES)
    conventions, errors = _try_forms(function, forms, data)

    if is_mask and not is_known_library:  # rule 1
        logit_convention = _find_logit_convention(function, conventions, data)
        if logit_convention:
            return Choice(logit_convention)
    if not conventions:  # rule 2
        return _fall_back(function, preferred_form, data, errors)
    if is_known_library:  # rule 3
        return Choice(conventions[0])
    if is_mask:  # rule 4
        convention = _choose_mask_convention(conventions)
        _reject_binary_only_overlap(convention)
        return Choice(convention)
    return Choice(_choose_prediction_convention(_drop_broadcasting(conventions), preferred_form))  # rule 5


def _fall_back(function: Any, form: Form, data: SyntheticData, errors: list[Exception]) -> Choice:
    """Return the choice of a form that has not worked, with the most useful of the function's errors, if any."""
    is_sklearn = is_from_library("sklearn", function)
    convention = Convention(function, form, takes_arrays=is_sklearn, data=data)
    if not errors:
        return Choice(convention)
    # scikit-learn's last error is the most useful: it names a missing option once the shapes are right.
    return Choice(convention, failure=errors[-1] if is_sklearn else errors[0])


def _try_forms(function: Any, forms: list[Form], data: SyntheticData) -> tuple[list[Convention], list[Exception]]:
    """Return the conventions that discriminate, at most one per form, and the errors of those that failed.

    Each form is tried with tensors, and with NumPy arrays only if that did not work. The first form need not
    discriminate, since a constant value may be intended, as for a mean confidence. MONAI's metrics always must.
    """
    array_options = [True] if is_from_library("sklearn", function) else [False, True]
    conventions = []
    errors = []
    for form in forms:
        may_be_constant = form is forms[0] and not is_from_library("monai", function)
        for takes_arrays in array_options:
            convention = Convention(function, form, takes_arrays, data)
            try:
                first_poor_value = convention.score(data.poor[0], data.true)
            except Exception as error:  # libraries reject a shape with any kind of error
                errors.append(error)
                continue
            convention = _measure_direction(convention, first_poor_value)
            if convention.discriminates or (may_be_constant and not math.isnan(first_poor_value)):
                conventions.append(convention)
                break
    return conventions, errors


def _measure_direction(convention: Convention, first_poor_value: float) -> Convention:
    """Return the convention with ``discriminates`` and ``higher_is_better`` filled in."""
    data = convention.data
    perfect_value = convention.score_perfect()
    poor_values = [first_poor_value, *(convention.try_to_score(prediction, data.true) for prediction in data.poor[1:])]
    has_lower_value = any(value < perfect_value for value in poor_values)
    has_higher_value = any(value > perfect_value for value in poor_values)
    if has_lower_value and has_higher_value:
        return replace(convention, discriminates=True, higher_is_better=None)
    if has_lower_value or has_higher_value:
        return replace(convention, discriminates=True, higher_is_better=has_lower_value)
    return replace(convention, discriminates=False, higher_is_better=None)


# Metrics of masks.


def _find_logit_convention(function: Any, conventions: list[Convention], data: SyntheticData) -> Convention | None:
    """Return the convention of a metric that applies its own sigmoid, softmax or argmax, or None for any other metric.

    Such a metric reaches its ideal value for a perfect mask only if it receives logits.
    """
    if any(map(reaches_ideal_value, conventions)):
        return None
    works_on_label_maps = any(
        convention.form is as_label_maps and is_transpose_invariant(convention) for convention in conventions
    )
    logit_conventions, _ = _try_forms(function, LOGIT_FORMS, data)
    for convention in logit_conventions:
        if not (reaches_ideal_value(convention) and is_transpose_invariant(convention)):
            continue
        # A function that also works on label maps gets logits only on stronger evidence: it must behave like Dice.
        if not works_on_label_maps or is_overlap_measure(convention):
            return convention
    return None


def _choose_mask_convention(conventions: list[Convention]) -> Convention:
    """Return the first convention, unless the metric then mistakes an image axis for the batch or channel axis.

    For example, a Dice score that is written for batches accepts one mask [H,W], but scores each row as an image. That
    mistake shows because transposing the masks changes the value. A convention is *sound* if it discriminates, and
    transposing changes nothing.

    Raises:
        ConfigError: only the user can tell whether the metric is meant to score rows.
    """
    first = conventions[0]
    sound = [convention for convention in conventions if _is_sound(convention)]
    if sound and sound[0] is first:
        return first
    sound_for_batches = [convention for convention in sound if is_for_batches(convention)]
    if first.discriminates:
        return _resolve_transpose_dependence(first, sound_for_batches)
    return _resolve_constant_value(first, sound, sound_for_batches)


def _is_sound(convention: Convention) -> bool:
    return convention.discriminates and is_transpose_invariant(convention)


def _resolve_constant_value(
    first: Convention, sound: list[Convention], sound_for_batches: list[Convention]
) -> Convention:
    """Choose the convention of a metric that gives all masks the same value in the ``first`` one."""
    # A constant value is a mistake in an overlap measure, so any sound convention that shows one takes over.
    for convention in sound:
        if is_overlap_measure(convention):
            return convention
    works_on_label_maps = first.form is as_label_maps
    if sound_for_batches and not works_on_label_maps:
        return sound_for_batches[0]
    return first


def _resolve_transpose_dependence(first: Convention, sound_for_batches: list[Convention]) -> Convention:
    """Choose the convention of a metric that treats rows and columns differently in the ``first`` one.

    That may be intended, so only a convention in which the metric is shown to handle batches may take over.
    """
    if not sound_for_batches:
        return first
    for convention in sound_for_batches:
        if is_overlap_measure(convention):
            return convention
    works_on_label_maps = first.form is as_label_maps
    if not works_on_label_maps:
        return sound_for_batches[0]
    # The metric works on one label map. If it also handles a batch of them, either may be meant.
    if any(convention.form is as_label_map_batch for convention in sound_for_batches):
        raise ConfigError(
            f"Your metric {first.function_name!r} seems to be written for a batch of masks, but gets one mask [H,W], "
            "whose rows it would score as images. Let it begin with `predicted, true = predicted[None], true[None]`. "
            "If you do mean rows, count the axis from the end, as in `sum(-1)`."
        )
    return first


def _reject_binary_only_overlap(convention: Convention) -> None:
    """Reject an overlap measure that is written for binary masks, but would get class indices above 1."""
    num_classes = len(convention.data.perfect)
    gets_binary_masks = num_classes <= 2 or convention.form is as_one_hot_batch
    if gets_binary_masks or not is_binary_only_overlap(convention):
        return
    value = convention.score_perfect()
    raise ConfigError(
        f"Your metric {convention.function_name!r} gives {value:.3g} for a perfect prediction, instead of 1. It is "
        f"written for masks of 0 and 1, but gets the class numbers 0 to {num_classes - 1}. Compute it for each "
        "class k, on `predicted == k` and `true == k`."
    )


# Metrics of clips and frames.


def _drop_broadcasting(conventions: list[Convention]) -> list[Convention]:
    """Remove the conventions that broadcast each prediction against all labels, as shapes [N] and [N,1] do.

    Their value does not change when the predictions are shuffled. If that holds for all conventions, it is intended,
    as for a mean bias, and all are kept.
    """
    return [convention for convention in conventions if depends_on_order(convention)] or conventions


def _choose_prediction_convention(conventions: list[Convention], documented_form: Form) -> Convention:
    """Choose the convention of a clip-level or frame-level metric.

    The ``documented_form`` is the one that the manual promises: probabilities [N,K]. It is kept if it suits the metric.
    Otherwise the first convention that discriminates is chosen.

    Raises:
        ConfigError: the metric may mean probabilities or classes, and a perfect prediction scores differently in each.
    """
    first = conventions[0]
    discriminating = [convention for convention in conventions if convention.discriminates]
    if first.form is documented_form:
        # A constant value may be intended, as for a mean confidence. Another convention replaces it only if that gives
        # an ideal value for a perfect prediction.
        has_ideal_alternative = any(convention.score_perfect() in _IDEAL_VALUES for convention in discriminating)
        if first.discriminates or not has_ideal_alternative:
            return first
    chosen, *alternatives = discriminating
    argument_names = [argument.name for argument in list_arguments(chosen.function)[:2]]
    # An argument such as `y_score` shows that the function takes probabilities, which are tried before classes.
    asks_for_probabilities = any(re.search(SCORE_ARGUMENT_PATTERN, name) for name in argument_names)
    if not asks_for_probabilities:
        _require_agreement(chosen, alternatives)
    return chosen


def _require_agreement(chosen: Convention, alternatives: list[Convention]) -> None:
    """Raise a `ConfigError` if an alternative gives a perfect prediction another value than the chosen convention."""
    value = chosen.score_perfect()
    for alternative in alternatives:
        other_value = alternative.score_perfect()
        if abs(value - other_value) > ROUNDING_TOLERANCE:
            raise ConfigError(
                f"Your metric {chosen.function_name!r} does not work with probabilities [N,K]. For a perfect "
                f"prediction it gives {value:.3g} with the probability of the second class, and {other_value:.3g} with "
                "the predicted class. Say which it means: let it begin with `predicted = predicted[:, 1]` or with "
                "`predicted = predicted.argmax(1)`."
            )
