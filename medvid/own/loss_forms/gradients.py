"""Test the gradient of a user's loss on synthetic data: that there is one, and that micro-batches add up to it.

The `LossProbe` holds a copy of the loss and the data. The ``form`` is the format in which the loss gets its target. A
*sample* is one labelled clip or frame.
"""

import math
from typing import Any

import torch
from torch import Tensor

from medvid.own.loss_forms.form import LossForm
from medvid.own.loss_forms.probe import ROUNDING_TOLERANCE, LossProbe
from medvid.own.probing import preserve_random_state


def has_gradient(probe: LossProbe, form: LossForm) -> bool:
    """Return whether the loss has a non-zero gradient for a wrong prediction."""
    logits = (2 * probe.wrong_prediction - 1).requires_grad_()
    loss = form.call(probe.function, [logits.clone()], probe.target).mean()
    if loss.requires_grad:
        loss.backward()
    return logits.grad is not None and bool(logits.grad.any())


def is_mean_of_samples(probe: LossProbe, form: LossForm, sample_count: int) -> bool:
    """Return whether the value and the gradient for a batch are the means of those for its samples.

    At least ``sample_count`` samples are used, since a loss over the k hardest pixels is a mean in a small batch.
    """
    logits, target = _make_varied_batch(probe, sample_count)
    with preserve_random_state(), torch.enable_grad():
        try:
            return _matches_mean_of_samples(probe.function, form, logits, target)
        except Exception:  # the loss may need several samples
            return False


def _make_varied_batch(probe: LossProbe, min_samples: int) -> tuple[Tensor, Tensor]:
    """Return logits that require a gradient, and their targets. The logits get noisier from sample to sample."""
    varied_targets = probe.make_varied_targets()
    num_samples = max(len(varied_targets), min_samples)
    target = varied_targets[torch.arange(num_samples) % len(varied_targets)]
    noise = torch.randn((num_samples, *probe.sample_shape), generator=torch.Generator().manual_seed(0))
    noise_scales = torch.linspace(0.5, 3, num_samples).reshape(-1, *[1] * len(probe.sample_shape))
    logits = noise_scales * noise + probe.encode(target)
    return logits.requires_grad_(), target


def _matches_mean_of_samples(function: Any, form: LossForm, logits: Tensor, target: Tensor) -> bool:
    batch_loss = form.call(function, [logits.clone()], target.clone()).mean()
    sample_losses = [
        form.call(function, [sample_logits.clone()], sample_target.clone()).mean()
        for sample_logits, sample_target in zip(torch.split(logits, 1), torch.split(target, 1), strict=True)
    ]
    mean_loss = torch.stack(sample_losses).mean()
    (batch_gradient,) = torch.autograd.grad(batch_loss, logits)
    (mean_gradient,) = torch.autograd.grad(mean_loss, logits)
    is_same_value = math.isclose(batch_loss.item(), mean_loss.item(), rel_tol=ROUNDING_TOLERANCE)
    gradient_error = (mean_gradient - batch_gradient).norm()
    return is_same_value and bool(gradient_error < ROUNDING_TOLERANCE * batch_gradient.norm())
