"""Find the form in which a loss of ``(logits, target)`` takes them, by giving it right and wrong answers."""

import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.own.conventions import is_from, list_arguments, takes_truth_first
from medvid.own.probing import copy_for_trial, leave_no_trace
from medvid_core.errors import ConfigError

_ROUNDING = 1e-5
"""The relative difference between two ways to compute the same loss in float32."""

_FOR_LOGITS = (
    "Write nn.BCEWithLogitsLoss() for nn.BCELoss(), nn.CrossEntropyLoss() for nn.NLLLoss(), and sigmoid=True or "
    "softmax=True in a loss of MONAI. Begin a function of your own with `probabilities = logits.sigmoid()`, or with "
    "`logits.softmax(1)` for several classes."
)


@dataclass(frozen=True)
class LossForm:
    """One way to call a loss.

    Attributes:
        target: ``plain``, ``one-hot`` [N,K,…], class numbers with a ``channel`` axis [N,1,…], or a single
            structure's mask or a single number ``squeezed`` to [N,H,W] or [N].
        adds_background: whether a single structure's logit gets a 0 beside it. Their softmax equals its sigmoid.
    """

    target: str = "plain"
    adds_background: bool = False

    def call(self, function: Any, heads: list[Tensor], target: Tensor) -> Any:
        """Call a loss with the logits of the first head, or of all heads if it takes a list."""
        if self.adds_background:
            heads, target = [torch.cat([torch.zeros_like(each), each], 1) for each in heads], target[:, 0].long()
        if self.target == "one-hot":
            target = encode_one_hot(target, heads[0].shape[1])
        elif self.target == "channel":
            target = target[:, None].float()
        elif self.target == "squeezed":
            target = target[:, 0]
        logits = heads if takes_all_heads(function) else heads[0]
        return function(target, logits) if takes_truth_first(function) else function(logits, target)


def takes_all_heads(function: Any) -> bool:
    """Whether the first argument of a loss is annotated as a list, as for deep supervision."""
    return any("list" in str(first.annotation).lower() for first in list_arguments(function)[:1])


def encode_one_hot(classes: Tensor, count: int) -> Tensor:
    """Return class numbers [N,…] as floats [N,K,…]."""
    return F.one_hot(classes, count).movedim(-1, 1).float().contiguous()


class LossProbe:
    """Made-up answers in the shape of real ones. They are the same in every process.

    They stay on the CPU, because an assertion that fails on a GPU leaves it unusable.

    Args:
        function: the loss.
        sample_shape: of the logits of one *sample*, which is a clip or a frame: [K] or [K,H,W].
        has_classes: whether a target holds class numbers, and not floats in the shape of the logits.
        is_numeric: whether the task is a regression.
    """

    def __init__(
        self, function: Any, sample_shape: tuple[int, ...], has_classes: bool = False, is_numeric: bool = False
    ) -> None:
        self.function = copy_for_trial(function)
        if isinstance(self.function, nn.Module):
            self.function.cpu()
        self.sample_shape = sample_shape
        self.has_classes = has_classes
        self.is_numeric = is_numeric
        self.classes = sample_shape[0]
        self.is_mask = len(sample_shape) > 1
        self.levels = self.classes if has_classes else 2
        count = 3 if self.classes == 2 else 2  # a wrong form must not fit by broadcasting
        shape = (count, *(sample_shape[1:] if has_classes else sample_shape))
        positions = torch.arange(math.prod(shape)).reshape(shape)
        labels = positions // max(1, shape[-1] // 4) % self.levels
        self.target = labels if has_classes else labels.float()
        self.right, self.wrong = self._encode(labels), self._encode((labels + 1) % self.levels)

    def choose_form(self) -> LossForm:
        """Return the first form in which the loss works, and compares each sample with its own target.

        Raises:
            ConfigError: wherever it works, it compares each sample with the targets of all.
        """
        if self._is_regulariser():
            return LossForm()
        forms = self._list_working_forms()
        for form in forms:
            if not self._ignores_order(form):
                return form
        if forms:
            logits, target = (",".join(map(str, ("N", *axes))) for axes in (self.sample_shape, self.target.shape[1:]))
            raise ConfigError(
                "Your loss gives the same value if the targets are shuffled among the samples. Usually two shapes "
                "broadcast, such as [N] and [N,1], so that each prediction is compared with all targets. It gets "
                f"logits [{logits}] and a target [{target}]: give both the same axes before you combine them."
            )
        return LossForm()

    def _is_regulariser(self) -> bool:
        """Whether the loss depends on the logits and not on the target, as a penalty on rough outlines does."""
        target = self._make_up_unequal_targets()
        other_target = target + 1 if self.is_numeric else (target + 1) % self.levels
        logits = torch.randn((len(target), *self.sample_shape), generator=torch.Generator().manual_seed(0))
        value = self._score(LossForm(), logits, target)
        ignores_target = value == self._score(LossForm(), logits, other_target)
        return ignores_target and value != self._score(LossForm(), 2 * logits + 1, target)

    def _list_working_forms(self) -> list[LossForm]:
        """Return the plain form if the loss works with it, and then first those in which it prefers right answers."""
        plain = LossForm()
        squeezed = LossForm("squeezed")
        is_single = self.is_mask and self.classes == 1
        gain = self._measure_gain(plain)
        # The softmax of a single channel is constant, and MONAI's losses skip it.
        has_softmax = any(getattr(part, "softmax", None) is True for part in self._list_monai_parts())
        needs_background = is_single and (gain == 0 or has_softmax)
        if not math.isnan(gain) and not needs_background:
            can_squeeze = self.classes == 1 and not math.isnan(self._measure_gain(squeezed))
            return [plain, squeezed] if can_squeeze else [plain]
        forms = [LossForm(target, is_single) for target in ("plain", "one-hot", "channel")]
        if is_single:
            forms = [*filter(self._applies_softmax, forms), squeezed, *forms]
        elif not self.has_classes:
            forms = [squeezed] if self.classes == 1 else []
        gains = {form: self._measure_gain(form) for form in forms}
        working = [form for form in forms if not math.isnan(gains[form])]
        if not working:  # a loss for probabilities may fail on any logits, which `check` then explains
            working = [form for form in (plain, *forms) if not math.isnan(self._score(form, self.right))]
        return sorted(working, key=lambda form: not gains.get(form, 0) > 0)

    def is_mean_of_samples(self, form: LossForm, sample_count: int) -> bool:
        """Whether the value and the gradient for a batch are the means of those for its samples.

        It is tried on at least ``sample_count`` of them, since a loss over the k hardest pixels is a mean of fewer.
        """
        target = self._make_up_unequal_targets()
        target = target[torch.arange(max(len(target), sample_count)) % len(target)]
        noise = torch.randn((len(target), *self.sample_shape), generator=torch.Generator().manual_seed(0))
        scales = torch.linspace(0.5, 3, len(target)).reshape(-1, *[1] * len(self.sample_shape))
        logits = (scales * noise + self._encode(target)).requires_grad_()
        with leave_no_trace(), torch.enable_grad(), suppress(Exception):  # it may need several samples
            whole = form.call(self.function, [logits.clone()], target.clone()).mean()
            samples = zip(torch.split(logits, 1), torch.split(target, 1), strict=True)
            values = [form.call(self.function, [one.clone()], label.clone()).mean() for one, label in samples]
            divided = torch.stack(values).mean()
            (wanted,), (gradient,) = (torch.autograd.grad(value, logits) for value in (whole, divided))
            is_same_value = math.isclose(whole.item(), divided.item(), rel_tol=_ROUNDING)
            return is_same_value and bool((gradient - wanted).norm() < _ROUNDING * wanted.norm())
        return False

    def _ignores_order(self, form: LossForm) -> bool:
        """Whether the loss tells right from wrong, but not whether a right answer is given for the right sample."""
        target = self._make_up_unequal_targets()
        logits = target if self.is_numeric else 5 * self._encode(target) - 2
        right, wrong = self._score(form, logits, target), self._score(form, -logits, target)
        shuffled = (self._score(form, logits.roll(shift, 0), target) for shift in (1, 2))
        gain = abs(wrong - right)
        is_sensitive = gain > 1e-3 * abs(right)
        return is_sensitive and all(abs(value - right) < _ROUNDING * gain for value in shuffled)

    def _make_up_unequal_targets(self) -> Tensor:
        """Return targets of all classes, from an empty sample to a full one; numbers are of all magnitudes."""
        generator = torch.Generator().manual_seed(0)
        count = 6 if self.classes == 5 else 5
        if self.has_classes and not self.is_mask:
            return torch.arange(max(count, self.classes + 1)) % self.classes
        shape = (count, *self.target.shape[1:])
        per_sample = (-1, *[1] * (len(shape) - 1))
        if self.is_numeric:
            return torch.logspace(-1, 2.5, count).reshape(per_sample) * (0.5 + torch.rand(shape, generator=generator))
        is_marked = torch.rand(shape, generator=generator) < torch.linspace(0, 1, count).reshape(per_sample)
        return (is_marked * torch.randint(1, self.levels, shape, generator=generator)).to(self.target.dtype)

    def _encode(self, labels: Tensor) -> Tensor:
        """Return labels as floats in the shape of the logits."""
        return encode_one_hot(labels, self.classes) if self.has_classes else labels.float()

    def check(self, form: LossForm, is_alone: bool = True) -> list[str]:
        """Return notes on a loss that gets raw logits. Only a term that ``is_alone`` must tell right from wrong.

        Raises:
            ConfigError: it is made for probabilities or their logarithms, or it is a score.
        """
        if not is_alone and self._is_regulariser():
            return []
        exact, large, huge = (self._score(form, scale * self.right) for scale in (1, 100, 1000))
        suits_probabilities = abs(exact) < 1e-3 * self._score(form, self.wrong)
        parts = self._list_monai_parts() if is_from("monai", getattr(self.function, "forward", None)) else []
        outermost = next((part for part in parts if hasattr(part, "other_act")), None)
        has_activation = any(getattr(outermost, name, True) for name in ("sigmoid", "softmax", "other_act"))
        lacks_activation = not has_activation and large != huge  # a sigmoid or softmax would have made them equal
        falls_without_end = huge < 5 * large < -50
        if lacks_activation or falls_without_end or (suits_probabilities and (math.isnan(large) or large < -0.1)):
            raise ConfigError(f"Your loss expects probabilities or their logarithms, but it gets logits. {_FOR_LOGITS}")
        if suits_probabilities and large > 0.1:
            return [f"your loss seems to expect probabilities, but it gets logits. {_FOR_LOGITS}"]
        if self._measure_gain(form) < 0:
            if self._teaches_opposite(form):
                return ["your loss is lowest for the opposite of the annotation, so the network learns the opposite"]
            raise ConfigError(
                "Your loss is higher for a right answer than for a wrong one, so the network would learn to be wrong. "
                "If it is a score, return 1 - score."
            )
        return []

    def _teaches_opposite(self, form: LossForm) -> bool:
        """Whether it is a sound loss for inverted labels. A score is bounded, and a negated loss falls without end."""
        sure, surer = (self._score(form, scale * (2 * self.right - 1)) for scale in (10, 20))
        return surer > 1.5 * sure > 0 and 0 <= self._score(form, 20 * (2 * self.wrong - 1)) < 1e-3 * surer

    def has_gradient(self, form: LossForm) -> bool:
        """Whether the loss would correct a wrong answer."""
        logits = (2 * self.wrong - 1).requires_grad_()
        if (loss := form.call(self.function, [logits.clone()], self.target).mean()).requires_grad:
            loss.backward()
        return logits.grad is not None and bool(logits.grad.any())

    def _list_monai_parts(self) -> list[nn.Module]:
        parts = self.function.modules() if isinstance(self.function, nn.Module) else ()
        return [part for part in parts if is_from("monai", part)]

    def _applies_softmax(self, form: LossForm) -> bool:
        """Whether only the difference between a structure's logit and the background's counts."""
        logits, target = torch.cat([self.wrong, self.right], 1), self.target[:, 0].long()
        usual, shifted = (self._score(LossForm(form.target), logits + shift, target) for shift in (0, 1))
        return abs(usual - shifted) <= 1e-3 * abs(usual)

    def _measure_gain(self, form: LossForm) -> float:
        return self._score(form, 5 * self.wrong - 2) - self._score(form, 5 * self.right - 2)

    def _score(self, form: LossForm, logits: Tensor, target: Tensor | None = None) -> float:
        """Return the loss of an answer; NaN if it fails."""
        target = self.target if target is None else target
        with leave_no_trace(), torch.no_grad(), suppress(Exception):  # libraries refuse a shape with any kind of error
            return float(form.call(self.function, [logits.clone()], target.clone()).mean())
        return math.nan
