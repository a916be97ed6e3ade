"""Choose the format (a `LossForm`) in which a user's loss gets its target, by trying each on synthetic data.

The *gain* of a form is the loss of a wrong prediction minus that of a perfect one. It is positive for a sound loss, 0
if the loss cannot distinguish them, and NaN if the call fails. A *binary mask* has one channel, [N,1,H,W].
"""

import math

import torch

from medvid.own.loss_forms.form import LossForm
from medvid.own.loss_forms.probe import NEGLIGIBLE_FRACTION, ROUNDING_TOLERANCE, LossProbe, to_logits
from medvid_core.errors import ConfigError

_PLAIN = LossForm(target="plain")
_SQUEEZED = LossForm(target="squeezed")


def choose_form(probe: LossProbe) -> LossForm:
    """Return the first form in which the loss works, and compares each sample with its own target.

    Raises:
        ConfigError: in every form that works, it broadcasts each sample against the targets of all samples.
    """
    if probe.is_regulariser():
        return _PLAIN
    forms = _list_working_forms(probe)
    for form in forms:
        if not _ignores_order(probe, form):
            return form
    if forms:
        logits_axes = ",".join(map(str, ("N", *probe.sample_shape)))
        target_axes = ",".join(map(str, ("N", *probe.target.shape[1:])))
        raise ConfigError(
            "Your loss gives the same value if the targets are shuffled among the samples. Usually two shapes "
            "broadcast, such as [N] and [N,1], so that each prediction is compared with all targets. It gets "
            f"logits [{logits_axes}] and a target [{target_axes}]: give both the same axes before you combine them."
        )
    # No form works on synthetic data. The plain one is used, so that a real batch shows the loss's own error.
    return _PLAIN


def _list_working_forms(probe: LossProbe) -> list[LossForm]:
    """List the forms in which the loss runs. The target is converted only if the plain form does not suit."""
    is_binary_mask = probe.is_mask and probe.num_channels == 1
    plain_gain = probe.measure_gain(_PLAIN)
    # A loss that applies a softmax cannot use a single channel: the softmax is then constant, which gives no gain,
    # and MONAI's losses skip it. Such a loss needs a second channel for the background.
    has_softmax = any(getattr(module, "softmax", None) is True for module in probe.list_monai_modules())
    needs_background = is_binary_mask and (plain_gain == 0 or has_softmax)
    if math.isnan(plain_gain) or needs_background:
        return _select_working_forms(probe, _list_converted_forms(probe, is_binary_mask))
    if probe.num_channels == 1 and not math.isnan(probe.measure_gain(_SQUEEZED)):
        return [_PLAIN, _SQUEEZED]
    return [_PLAIN]


def _list_converted_forms(probe: LossProbe, is_binary_mask: bool) -> list[LossForm]:
    """List the forms to try if the plain one does not suit, in order of preference."""
    targets = ("plain", "one-hot", "channel")
    if is_binary_mask:
        with_background = [LossForm(target, adds_background=True) for target in targets]
        # Adding a background channel is exact only if the loss applies a softmax, so those forms come first.
        exact_forms = [form for form in with_background if _applies_softmax(probe, form)]
        return [*exact_forms, _SQUEEZED, *with_background]
    if probe.has_class_indices:
        return [LossForm(target) for target in targets]
    # The target holds no class indices, so it cannot be converted to one-hot or to a channel of indices.
    return [_SQUEEZED] if probe.num_channels == 1 else []


def _select_working_forms(probe: LossProbe, forms: list[LossForm]) -> list[LossForm]:
    """Return the forms in which the loss runs. Those with a positive gain are first."""
    gains = {form: probe.measure_gain(form) for form in forms}
    with_gain = [form for form in forms if gains[form] > 0]
    without_gain = [form for form in forms if gains[form] <= 0]  # NaN is in neither list
    if with_gain or without_gain:
        return with_gain + without_gain
    # A loss for probabilities may fail on any logits, so try values of 0 and 1. `check_loss` explains that mistake.
    return [form for form in (_PLAIN, *forms) if not math.isnan(probe.score(form, probe.perfect_prediction))]


def _applies_softmax(probe: LossProbe, form: LossForm) -> bool:
    """Return whether the loss depends only on the difference between the foreground and background logits."""
    logits = torch.cat([probe.wrong_prediction, probe.perfect_prediction], 1)
    target = probe.target[:, 0].long()
    two_channel_form = LossForm(form.target)
    loss = probe.score(two_channel_form, logits, target)
    shifted_loss = probe.score(two_channel_form, logits + 1, target)
    return abs(loss - shifted_loss) <= NEGLIGIBLE_FRACTION * abs(loss)


def _ignores_order(probe: LossProbe, form: LossForm) -> bool:
    """Return whether the loss prefers correct predictions, yet ignores their order among the samples."""
    target = probe.make_varied_targets()
    logits = target if probe.is_numeric else to_logits(probe.encode(target))
    correct_loss = probe.score(form, logits, target)
    wrong_loss = probe.score(form, -logits, target)
    shuffled_losses = (probe.score(form, logits.roll(shift, 0), target) for shift in (1, 2))
    loss_range = abs(wrong_loss - correct_loss)
    if not loss_range > NEGLIGIBLE_FRACTION * abs(correct_loss):  # it hardly reacts to errors, or has failed
        return False
    return all(abs(loss - correct_loss) < ROUNDING_TOLERANCE * loss_range for loss in shuffled_losses)
