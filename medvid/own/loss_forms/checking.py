"""Detect two common mistakes in a user's loss: it expects probabilities but gets logits, or it is really a score.

A `LossProbe` scores synthetic predictions, and gives NaN if the loss fails. Its ``perfect_prediction`` and
``wrong_prediction`` hold 0 and 1, in the shape of the logits. The ``form`` is the format in which the loss gets its
target. Each check raises a `ConfigError` if the mistake is certain, and returns a warning if it is only likely.
"""

import math

from medvid.own.conventions import is_from_library
from medvid.own.loss_forms.form import LossForm
from medvid.own.loss_forms.probe import NEGLIGIBLE_FRACTION, LossProbe
from medvid_core.errors import ConfigError

_CLEARLY_NONZERO_LOSS = 0.1
"""A loss of a perfect prediction whose magnitude exceeds this is not just a smoothing term."""

_LOGITS_ADVICE = (
    "Write nn.BCEWithLogitsLoss() for nn.BCELoss(), nn.CrossEntropyLoss() for nn.NLLLoss(), and sigmoid=True or "
    "softmax=True in a loss of MONAI. Begin a function of your own with `probabilities = logits.sigmoid()`, or with "
    "`logits.softmax(1)` for several classes."
)


def check_loss(probe: LossProbe, form: LossForm, is_alone: bool = True) -> list[str]:
    """Return warnings about a loss that gets raw logits.

    A loss that is only one term of a sum (not ``is_alone``) may be a regulariser, which is not checked.

    Raises:
        ConfigError: the loss expects probabilities or log-probabilities, or is a score that rises with quality.
    """
    if not is_alone and probe.is_regulariser():
        return []
    if warnings := _check_takes_logits(probe, form):
        return warnings
    return _check_direction(probe, form)


def _check_takes_logits(probe: LossProbe, form: LossForm) -> list[str]:
    """Reject a loss that certainly expects probabilities, and return a warning for one that probably does.

    The perfect prediction, which holds 0 and 1, is scored at three scales. Typical values are::

        loss                        x 1        x 100       x 1000      verdict
        nn.BCEWithLogitsLoss        above 0    bounded     the same    takes logits
        nn.BCELoss                  0          fails       fails       rejected
        nn.NLLLoss                  -1         -100        -1000       rejected
        nn.MSELoss                  0          large       larger      warning
    """
    loss_at_1 = probe.score(form, probe.perfect_prediction)
    loss_at_100 = probe.score(form, 100 * probe.perfect_prediction)
    loss_at_1000 = probe.score(form, 1000 * probe.perfect_prediction)
    suits_probabilities = abs(loss_at_1) < NEGLIGIBLE_FRACTION * probe.score(form, probe.wrong_prediction)
    fails_on_logits = math.isnan(loss_at_100) or loss_at_100 < -_CLEARLY_NONZERO_LOSS
    # A sigmoid or softmax saturates, and would make the losses at the two large scales equal.
    lacks_activation = _declares_no_activation(probe) and loss_at_100 != loss_at_1000
    # The loss falls in proportion to the logits, as nn.NLLLoss does, which expects log-probabilities.
    is_unbounded_below = loss_at_1000 < 5 * loss_at_100 and loss_at_100 < -10
    if lacks_activation or is_unbounded_below or (suits_probabilities and fails_on_logits):
        raise ConfigError(f"Your loss expects probabilities or their logarithms, but it gets logits. {_LOGITS_ADVICE}")
    if suits_probabilities and loss_at_100 > _CLEARLY_NONZERO_LOSS:
        return [f"Your loss seems to expect probabilities, but it gets logits. {_LOGITS_ADVICE}"]
    return []


def _declares_no_activation(probe: LossProbe) -> bool:
    """Return whether this is an overlap loss of MONAI with ``sigmoid``, ``softmax`` and ``other_act`` all off."""
    if not is_from_library("monai", getattr(probe.function, "forward", None)):
        return False
    for module in probe.list_monai_modules():
        if hasattr(module, "other_act"):  # the outermost such module decides
            return not any(getattr(module, name, True) for name in ("sigmoid", "softmax", "other_act"))
    return False


def _check_direction(probe: LossProbe, form: LossForm) -> list[str]:
    """Reject a loss that prefers wrong predictions. If it is a valid loss for inverted labels, return a warning."""
    prefers_wrong_prediction = probe.measure_gain(form) < 0
    if not prefers_wrong_prediction:
        return []
    if _teaches_opposite(probe, form):
        return ["Your loss is lowest for the opposite of the annotation, so the network learns the opposite."]
    raise ConfigError(
        "Your loss is higher for a correct prediction than for a wrong one, so the network would learn to be "
        "wrong. If it is a score, return 1 - score."
    )


def _teaches_opposite(probe: LossProbe, form: LossForm) -> bool:
    """Return whether it is a valid loss for inverted labels, unlike a bounded score or a negated loss.

    Such a loss keeps growing as a correct prediction gets more confident, and is about 0 for the opposite one.
    """
    correct_signs = 2 * probe.perfect_prediction - 1
    confident_loss = probe.score(form, 10 * correct_signs)
    more_confident_loss = probe.score(form, 20 * correct_signs)
    keeps_growing = more_confident_loss > 1.5 * confident_loss > 0
    if not keeps_growing:
        return False
    opposite_loss = probe.score(form, 20 * (2 * probe.wrong_prediction - 1))
    return 0 <= opposite_loss < NEGLIGIBLE_FRACTION * more_confident_loss
