"""Run a user's loss ``(logits, target)`` on synthetic data, without side effects.

The other files of this package draw their conclusions from these values. A `LossForm` is the format in which the loss
gets its target, such as class indices or one-hot.
"""

import math
from typing import Any

import torch
from torch import Tensor, nn

from medvid.own.conventions import is_from_library
from medvid.own.loss_forms.form import LossForm, encode_one_hot
from medvid.own.probing import copy_for_trial, preserve_random_state

ROUNDING_TOLERANCE = 1e-5
"""The relative difference between two ways to compute the same loss in float32."""

NEGLIGIBLE_FRACTION = 1e-3
"""A value below this fraction of another counts as zero beside it."""


def to_logits(prediction: Tensor) -> Tensor:
    """Return a prediction of 0 and 1 as logits: 3 for the predicted class, and -2 for the others."""
    return 5 * prediction - 2


class LossProbe:
    """Calls a copy of a loss on synthetic predictions in the shape of real ones, the same in every process.

    It runs on the CPU, because an assertion that fails on a GPU leaves it unusable.

    Args:
        function: the loss.
        sample_shape: the shape of the logits of one *sample*, which is a clip or a frame: [K] or [K,H,W].
        has_class_indices: whether a target holds class indices, instead of floats in the shape of the logits.
        is_numeric: whether the task is a regression.

    Attributes:
        target: a synthetic target of a few samples, in which the labels form stripes.
        perfect_prediction: the target as values 0 and 1 in the shape of the logits. The tests scale it to get logits,
            as `to_logits` does.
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
        self.perfect_prediction = self.encode(labels)
        self.wrong_prediction = self.encode((labels + 1) % self.num_label_values)

    def score(self, form: LossForm, logits: Tensor, target: Tensor | None = None) -> float:
        """Return the loss of a prediction, or NaN if the call fails. The ``target`` defaults to the synthetic one."""
        target = self.target if target is None else target
        with preserve_random_state(), torch.no_grad():
            try:
                return float(form.call(self.function, [logits.clone()], target.clone()).mean())
            except Exception:  # libraries reject a shape with any kind of error
                return math.nan

    def measure_gain(self, form: LossForm) -> float:
        """Return the loss of a wrong prediction minus that of a perfect one.

        It is positive for a sound loss, 0 if the loss cannot distinguish them, and NaN if a call fails.
        """
        wrong_loss = self.score(form, to_logits(self.wrong_prediction))
        perfect_loss = self.score(form, to_logits(self.perfect_prediction))
        return wrong_loss - perfect_loss

    def is_regulariser(self) -> bool:
        """Return whether the loss depends on the logits but not on the target, as a smoothness penalty does."""
        target = self.make_varied_targets()
        other_target = target + 1 if self.is_numeric else (target + 1) % self.num_label_values
        logits = torch.randn((len(target), *self.sample_shape), generator=torch.Generator().manual_seed(0))
        value = self.score(LossForm(), logits, target)
        ignores_target = value == self.score(LossForm(), logits, other_target)
        return ignores_target and value != self.score(LossForm(), 2 * logits + 1, target)

    def make_varied_targets(self) -> Tensor:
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

    def encode(self, labels: Tensor) -> Tensor:
        """Return labels as floats in the shape of the logits."""
        return encode_one_hot(labels, self.num_channels) if self.has_class_indices else labels.float()

    def list_monai_modules(self) -> list[nn.Module]:
        """List the loss and its submodules that come from MONAI, outermost first."""
        modules = self.function.modules() if isinstance(self.function, nn.Module) else ()
        return [module for module in modules if is_from_library("monai", module)]
