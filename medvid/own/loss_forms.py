"""Find out which target format a user's loss ``(logits, target)`` expects, and detect common mistakes in it.

Libraries disagree on the target. For logits [N,K,H,W], PyTorch's cross-entropy takes class indices [N,H,W], while
MONAI's Dice loss takes a one-hot mask [N,K,H,W] or, with ``to_onehot_y``, indices [N,1,H,W]. A `LossForm` is one such
format. `FunctionLoss` uses a `LossProbe`, which calls the loss on synthetic perfect and wrong predictions, to

- choose the form (``choose_form``),
- reject a loss that expects probabilities, or that is really a score (``check``),
- find out whether it has a gradient, and whether a batch may be split into micro-batches.

The *gain* of a form is the loss of the wrong prediction minus that of the perfect one. It is positive for a sound loss,
0 if the loss cannot distinguish them, and NaN if the call fails.
"""

import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.own.conventions import is_from_library, list_arguments, takes_truth_first
from medvid.own.probing import copy_for_trial, preserve_random_state
from medvid_core.errors import ConfigError

_ROUNDING_TOLERANCE = 1e-5
"""The relative difference between two ways to compute the same loss in float32."""
_NEGLIGIBLE_FRACTION = 1e-3
"""A value below this fraction of another counts as zero beside it."""

_CLEARLY_NONZERO_LOSS = 0.1
"""A loss of a perfect prediction whose magnitude exceeds this is not just a smoothing term."""

_LOGITS_ADVICE = (
    "Write nn.BCEWithLogitsLoss() for nn.BCELoss(), nn.CrossEntropyLoss() for nn.NLLLoss(), and sigmoid=True or "
    "softmax=True in a loss of MONAI. Begin a function of your own with `probabilities = logits.sigmoid()`, or with "
    "`logits.softmax(1)` for several classes."
)


@dataclass(frozen=True)
class LossForm:
    """One way to call a loss.

    Attributes:
        target: the format of the target. ``plain``: unchanged. ``one-hot``: [N,K,…]. ``channel``: class indices with a
            channel axis, [N,1,…]. ``squeezed``: a binary mask as [N,H,W], or a single number as [N].
        adds_background: whether a background logit of 0 is put before the logit of a binary mask. The softmax of the
            two equals the sigmoid of the one.
    """

    target: str = "plain"
    adds_background: bool = False

    def call(self, function: Any, heads: list[Tensor], target: Tensor) -> Any:
        """Call a loss with the logits of the first head, or of all heads if it takes a list."""
        if self.adds_background:
            heads = [torch.cat([torch.zeros_like(head), head], 1) for head in heads]
            target = target[:, 0].long()
        if self.target == "one-hot":
            target = encode_one_hot(target, heads[0].shape[1])
        elif self.target == "channel":
            target = target[:, None].float()
        elif self.target == "squeezed":
            target = target[:, 0]
        logits = heads if takes_all_heads(function) else heads[0]
        return function(target, logits) if takes_truth_first(function) else function(logits, target)


def takes_all_heads(function: Any) -> bool:
    """Return whether the first argument of a loss is annotated as a list, as for deep supervision."""
    return any("list" in str(first.annotation).lower() for first in list_arguments(function)[:1])


def encode_one_hot(labels: Tensor, num_classes: int) -> Tensor:
    """Return class indices [N,…] as one-hot floats [N,K,…]."""
    return F.one_hot(labels, num_classes).movedim(-1, 1).float().contiguous()


def _to_logits(prediction: Tensor) -> Tensor:
    """Return a prediction of 0 and 1 as logits: 3 for the predicted class, and -2 for the others."""
    return 5 * prediction - 2


class LossProbe:
    """Tests a loss on synthetic predictions that have the shape of real ones, and are the same in every process.

    The tests run on the CPU, because an assertion that fails on a GPU leaves it unusable.

    Args:
        function: the loss.
        sample_shape: the shape of the logits of one *sample*, which is a clip or a frame: [K] or [K,H,W].
        has_class_indices: whether a target holds class indices, instead of floats in the shape of the logits.
        is_numeric: whether the task is a regression.

    Attributes:
        target: a synthetic target of a few samples, in which the labels form stripes.
        perfect_prediction: the target as values 0 and 1 in the shape of the logits. The tests scale it to get logits,
            as `_to_logits` does.
        wrong_prediction: the same for labels that are wrong everywhere.
    """

    def __init__(
        self, function: Any, sample_shape: tuple[int, ...], has_class_indices: bool = False, is_numeric: bool = False
    ) -> None:
        self.function = copy_for_trial(function)
        if isinstance(self.function, nn.Module):
            self.function.cpu()
        self.sample_shape = sample_shape
        self.has_class_indices = has_class_indices
        self.is_numeric = is_numeric
        self.num_channels = sample_shape[0]
        self.is_mask = len(sample_shape) > 1
        self.num_label_values = self.num_channels if has_class_indices else 2
        # The number of samples differs from that of channels, so that a wrong form cannot fit by broadcasting.
        num_samples = 3 if self.num_channels == 2 else 2
        shape = (num_samples, *(sample_shape[1:] if has_class_indices else sample_shape))
        positions = torch.arange(math.prod(shape)).reshape(shape)
        stripe_width = max(1, shape[-1] // 4)
        labels = positions // stripe_width % self.num_label_values
        self.target = labels if has_class_indices else labels.float()
        self.perfect_prediction = self._encode(labels)
        self.wrong_prediction = self._encode((labels + 1) % self.num_label_values)

    def choose_form(self) -> LossForm:
        """Return the first form in which the loss works, and compares each sample with its own target.

        Raises:
            ConfigError: in every form that works, it broadcasts each sample against the targets of all samples.
        """
        if self._is_regulariser():
            return LossForm()
        forms = self._list_working_forms()
        for form in forms:
            if not self._ignores_order(form):
                return form
        if forms:
            logits_axes = ",".join(map(str, ("N", *self.sample_shape)))
            target_axes = ",".join(map(str, ("N", *self.target.shape[1:])))
            raise ConfigError(
                "Your loss gives the same value if the targets are shuffled among the samples. Usually two shapes "
                "broadcast, such as [N] and [N,1], so that each prediction is compared with all targets. It gets "
                f"logits [{logits_axes}] and a target [{target_axes}]: give both the same axes before you combine them."
            )
        # No form works on synthetic data. The plain one is used, so that a real batch shows the loss's own error.
        return LossForm()

    def _is_regulariser(self) -> bool:
        """Return whether the loss depends on the logits but not on the target, as a smoothness penalty does."""
        target = self._make_varied_targets()
        other_target = target + 1 if self.is_numeric else (target + 1) % self.num_label_values
        logits = torch.randn((len(target), *self.sample_shape), generator=torch.Generator().manual_seed(0))
        value = self._score(LossForm(), logits, target)
        ignores_target = value == self._score(LossForm(), logits, other_target)
        return ignores_target and value != self._score(LossForm(), 2 * logits + 1, target)

    def _list_working_forms(self) -> list[LossForm]:
        """List the forms in which the loss runs. The target is converted only if the plain form does not suit."""
        plain = LossForm()
        squeezed = LossForm("squeezed")
        is_binary_mask = self.is_mask and self.num_channels == 1
        gain = self._measure_gain(plain)
        # A loss that applies a softmax cannot use a single channel: the softmax is then constant, which gives no gain,
        # and MONAI's losses skip it. Such a loss needs a second channel for the background.
        has_softmax = any(getattr(module, "softmax", None) is True for module in self._list_monai_modules())
        needs_background = is_binary_mask and (gain == 0 or has_softmax)
        if not math.isnan(gain) and not needs_background:
            can_squeeze = self.num_channels == 1 and not math.isnan(self._measure_gain(squeezed))
            return [plain, squeezed] if can_squeeze else [plain]
        return self._list_working_converted_forms(is_binary_mask)

    def _list_working_converted_forms(self, is_binary_mask: bool) -> list[LossForm]:
        """List the other forms in which the loss runs. Those with a positive gain are first."""
        forms = self._list_converted_forms(is_binary_mask)
        gains = {form: self._measure_gain(form) for form in forms}
        working_forms = [form for form in forms if not math.isnan(gains[form])]
        if not working_forms:  # a loss for probabilities may fail on any logits, which `check` then explains
            working_forms = [
                form for form in (LossForm(), *forms) if not math.isnan(self._score(form, self.perfect_prediction))
            ]
        return sorted(working_forms, key=lambda form: gains.get(form, 0) > 0, reverse=True)

    def _list_converted_forms(self, is_binary_mask: bool) -> list[LossForm]:
        """List the forms to try if the plain one does not suit, in order of preference."""
        squeezed = LossForm("squeezed")
        forms = [LossForm(target, adds_background=is_binary_mask) for target in ("plain", "one-hot", "channel")]
        if is_binary_mask:
            # Adding a background channel is exact only if the loss applies a softmax, so those forms come first.
            return [*filter(self._applies_softmax, forms), squeezed, *forms]
        if self.has_class_indices:
            return forms
        # The target holds no class indices, so it cannot be converted to one-hot or to a channel of indices.
        return [squeezed] if self.num_channels == 1 else []

    def is_mean_of_samples(self, form: LossForm, sample_count: int) -> bool:
        """Return whether the value and the gradient for a batch are the means of those for its samples.

        At least ``sample_count`` samples are used, since a loss over the k hardest pixels is a mean in a small batch.
        """
        target = self._make_varied_targets()
        target = target[torch.arange(max(len(target), sample_count)) % len(target)]
        noise = torch.randn((len(target), *self.sample_shape), generator=torch.Generator().manual_seed(0))
        scales = torch.linspace(0.5, 3, len(target)).reshape(-1, *[1] * len(self.sample_shape))
        logits = (scales * noise + self._encode(target)).requires_grad_()
        with preserve_random_state(), torch.enable_grad(), suppress(Exception):  # it may need several samples
            batch_loss = form.call(self.function, [logits.clone()], target.clone()).mean()
            samples = zip(torch.split(logits, 1), torch.split(target, 1), strict=True)
            sample_losses = [
                form.call(self.function, [sample_logits.clone()], label.clone()).mean()
                for sample_logits, label in samples
            ]
            mean_loss = torch.stack(sample_losses).mean()
            (batch_gradient,) = torch.autograd.grad(batch_loss, logits)
            (mean_gradient,) = torch.autograd.grad(mean_loss, logits)
            is_same_value = math.isclose(batch_loss.item(), mean_loss.item(), rel_tol=_ROUNDING_TOLERANCE)
            gradient_error = (mean_gradient - batch_gradient).norm()
            return is_same_value and bool(gradient_error < _ROUNDING_TOLERANCE * batch_gradient.norm())
        return False

    def _ignores_order(self, form: LossForm) -> bool:
        """Return whether the loss prefers correct predictions, yet ignores their order among the samples."""
        target = self._make_varied_targets()
        logits = target if self.is_numeric else _to_logits(self._encode(target))
        correct_loss = self._score(form, logits, target)
        wrong_loss = self._score(form, -logits, target)
        shuffled_losses = (self._score(form, logits.roll(shift, 0), target) for shift in (1, 2))
        loss_range = abs(wrong_loss - correct_loss)
        if not loss_range > _NEGLIGIBLE_FRACTION * abs(correct_loss):  # it hardly reacts to errors, or has failed
            return False
        return all(abs(loss - correct_loss) < _ROUNDING_TOLERANCE * loss_range for loss in shuffled_losses)

    def _make_varied_targets(self) -> Tensor:
        """Return targets that differ widely: all classes, masks from empty to full, or numbers of all magnitudes."""
        generator = torch.Generator().manual_seed(0)
        num_samples = 6 if self.num_channels == 5 else 5  # never equal to the number of channels, as in __init__
        if self.has_class_indices and not self.is_mask:
            return torch.arange(max(num_samples, self.num_channels + 1)) % self.num_channels
        shape = (num_samples, *self.target.shape[1:])
        broadcast_shape = (-1, *[1] * (len(shape) - 1))
        if self.is_numeric:
            magnitudes = torch.logspace(-1, 2.5, num_samples).reshape(broadcast_shape)
            return magnitudes * (0.5 + torch.rand(shape, generator=generator))
        foreground_fractions = torch.linspace(0, 1, num_samples).reshape(broadcast_shape)
        is_foreground = torch.rand(shape, generator=generator) < foreground_fractions
        classes = torch.randint(1, self.num_label_values, shape, generator=generator)
        return (is_foreground * classes).to(self.target.dtype)

    def _encode(self, labels: Tensor) -> Tensor:
        """Return labels as floats in the shape of the logits."""
        return encode_one_hot(labels, self.num_channels) if self.has_class_indices else labels.float()

    def check(self, form: LossForm, is_alone: bool = True) -> list[str]:
        """Return warnings about a loss that gets raw logits. A term of a sum (not ``is_alone``) may be a regulariser.

        Raises:
            ConfigError: the loss expects probabilities or log-probabilities, or is a score that rises with quality.
        """
        if not is_alone and self._is_regulariser():
            return []
        if warnings := self._check_takes_logits(form):
            return warnings
        return self._check_direction(form)

    def _check_takes_logits(self, form: LossForm) -> list[str]:
        """Reject a loss that certainly expects probabilities, and return a warning for one that probably does.

        The perfect prediction, which holds 0 and 1, is scored at three scales. Typical values are::

            loss                        x 1        x 100       x 1000      verdict
            nn.BCEWithLogitsLoss        above 0    bounded     the same    takes logits
            nn.BCELoss                  0          fails       fails       rejected
            nn.NLLLoss                  -1         -100        -1000       rejected
            nn.MSELoss                  0          large       larger      warning
        """
        loss_at_1 = self._score(form, self.perfect_prediction)
        loss_at_100 = self._score(form, 100 * self.perfect_prediction)
        loss_at_1000 = self._score(form, 1000 * self.perfect_prediction)
        suits_probabilities = abs(loss_at_1) < _NEGLIGIBLE_FRACTION * self._score(form, self.wrong_prediction)
        fails_on_logits = math.isnan(loss_at_100) or loss_at_100 < -_CLEARLY_NONZERO_LOSS
        # A sigmoid or softmax saturates, and would make the losses at the two large scales equal.
        lacks_activation = self._declares_no_activation() and loss_at_100 != loss_at_1000
        # The loss falls in proportion to the logits, as nn.NLLLoss does, which expects log-probabilities.
        is_unbounded_below = loss_at_1000 < 5 * loss_at_100 < -50
        if lacks_activation or is_unbounded_below or (suits_probabilities and fails_on_logits):
            raise ConfigError(
                f"Your loss expects probabilities or their logarithms, but it gets logits. {_LOGITS_ADVICE}"
            )
        if suits_probabilities and loss_at_100 > _CLEARLY_NONZERO_LOSS:
            return [f"Your loss seems to expect probabilities, but it gets logits. {_LOGITS_ADVICE}"]
        return []

    def _declares_no_activation(self) -> bool:
        """Return whether this is an overlap loss of MONAI with ``sigmoid``, ``softmax`` and ``other_act`` all off."""
        if not is_from_library("monai", getattr(self.function, "forward", None)):
            return False
        for module in self._list_monai_modules():
            if hasattr(module, "other_act"):  # the outermost such module decides
                return not any(getattr(module, name, True) for name in ("sigmoid", "softmax", "other_act"))
        return False

    def _check_direction(self, form: LossForm) -> list[str]:
        """Reject a loss that prefers wrong predictions. If it is a valid loss for inverted labels, return a warning."""
        prefers_wrong_prediction = self._measure_gain(form) < 0
        if not prefers_wrong_prediction:
            return []
        if self._teaches_opposite(form):
            return ["Your loss is lowest for the opposite of the annotation, so the network learns the opposite."]
        raise ConfigError(
            "Your loss is higher for a correct prediction than for a wrong one, so the network would learn to be "
            "wrong. If it is a score, return 1 - score."
        )

    def _teaches_opposite(self, form: LossForm) -> bool:
        """Return whether it is a valid loss for inverted labels, unlike a bounded score or a negated loss.

        Such a loss keeps growing as a correct prediction gets more confident, and is about 0 for the opposite one.
        """
        correct_signs = 2 * self.perfect_prediction - 1
        confident_loss = self._score(form, 10 * correct_signs)
        more_confident_loss = self._score(form, 20 * correct_signs)
        keeps_growing = more_confident_loss > 1.5 * confident_loss > 0
        if not keeps_growing:
            return False
        opposite_loss = self._score(form, 20 * (2 * self.wrong_prediction - 1))
        return 0 <= opposite_loss < _NEGLIGIBLE_FRACTION * more_confident_loss

    def has_gradient(self, form: LossForm) -> bool:
        """Return whether the loss has a non-zero gradient for a wrong prediction."""
        logits = (2 * self.wrong_prediction - 1).requires_grad_()
        loss = form.call(self.function, [logits.clone()], self.target).mean()
        if loss.requires_grad:
            loss.backward()
        return logits.grad is not None and bool(logits.grad.any())

    def _list_monai_modules(self) -> list[nn.Module]:
        modules = self.function.modules() if isinstance(self.function, nn.Module) else ()
        return [module for module in modules if is_from_library("monai", module)]

    def _applies_softmax(self, form: LossForm) -> bool:
        """Return whether the loss depends only on the difference between the foreground and background logits."""
        logits = torch.cat([self.wrong_prediction, self.perfect_prediction], 1)
        target = self.target[:, 0].long()
        two_channel_form = LossForm(form.target)
        loss = self._score(two_channel_form, logits, target)
        shifted_loss = self._score(two_channel_form, logits + 1, target)
        return abs(loss - shifted_loss) <= _NEGLIGIBLE_FRACTION * abs(loss)

    def _measure_gain(self, form: LossForm) -> float:
        """Return the loss of a wrong prediction minus that of a perfect one. It is positive for a sound loss."""
        wrong_loss = self._score(form, _to_logits(self.wrong_prediction))
        perfect_loss = self._score(form, _to_logits(self.perfect_prediction))
        return wrong_loss - perfect_loss

    def _score(self, form: LossForm, logits: Tensor, target: Tensor | None = None) -> float:
        """Return the loss of a prediction, or NaN if the call fails."""
        target = self.target if target is None else target
        # Any exception is suppressed, because libraries reject a shape with any kind of error.
        with preserve_random_state(), torch.no_grad(), suppress(Exception):
            return float(form.call(self.function, [logits.clone()], target.clone()).mean())
        return math.nan
