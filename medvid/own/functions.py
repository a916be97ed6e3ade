"""Plain functions as losses and metrics. They see only what is labelled, in the shapes that are usual in PyTorch."""

import copy
import functools
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from medvid.own.conventions import takes_batch, unwrap_partial
from medvid.own.copying import copy_module
from medvid.own.loss_forms import LossForm, LossProbe, takes_all_heads
from medvid.own.metric_forms import MetricCall
from medvid.own.network import AUXILIARY, refuse_lazy_layers
from medvid.own.probing import copy_for_trial
from medvid.own.specs import get_object, set_direction
from medvid_core.data.cases import UNLABELLED, Batch
from medvid_core.errors import ConfigError, PluginError
from medvid_core.metrics.base import CaseMetric, Metric, ScoredFrames
from medvid_core.optional_methods import find_methods
from medvid_core.specs import OutputSpec
from medvid_core.tasks import masks_of, task_of
from medvid_core.tasks.scored_case import ScoredCase

_CERTAIN = 20.0
"""A logit whose probability is 1 in float32."""

_PLAIN_TASKS = ("segmentation", "classification", "multilabel", "regression", "frame_classification", "instants")

NO_GRADIENT = (
    "The loss gives the network no gradient, so it would learn nothing. Write `logits.sigmoid()` or "
    "`logits.softmax(1)` instead of a threshold, round() or argmax(), and leave item(), detach(), numpy() and "
    "no_grad() out of the loss and the network's last layers."
)


class FunctionLoss:
    """A `Loss` made of ``(logits, target) -> mean`` or, if its second argument is so named, ``(outputs, batch)``."""

    def __init__(self, name: str, config: object, outputs: tuple[OutputSpec, ...]) -> None:
        self.name, self.function, self.output = name, get_object("loss", name), outputs[0]
        self.takes_batch = takes_batch(self.function)
        self.form: LossForm | None = None
        if self.module is not None and any(weight.requires_grad for weight in self.module.parameters()):
            refuse_lazy_layers(self.module, "loss")
            self.function = copy_module(self.module)  # so that every fold begins alike
        self.__wrapped__ = self.function
        if not self.takes_batch and (len(outputs) > 1 or self.output.task not in _PLAIN_TASKS):
            raise ConfigError(
                f"For {' and '.join(output.task for output in outputs)}, write your loss with the arguments (outputs, "
                f"batch). One of (logits, target) suits a single output of {', '.join(_PLAIN_TASKS)}."
            )

    @property
    def module(self) -> nn.Module | None:
        """The function if it has parameters or buffers, which a run must train and store."""
        function = self.function
        return function if isinstance(function, nn.Module) and function.state_dict() else None

    def copy(self) -> FunctionLoss:
        """Return a loss that shares no state with this one."""
        other = copy.copy(self)
        other.function = other.__wrapped__ = copy_for_trial(self.function)
        return other

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of labelled clips or frames, by which the means of micro-batches are weighted."""
        return {self.name: self._find_labelled(batch).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the function's mean times that number."""
        logits, labelled = outputs[self.output.name].float(), self._find_labelled(batch)
        if not labelled.any():
            return {self.name: 0 * logits.sum()}
        if self.form is None:
            self.form = LossForm() if self.takes_batch else self._make_probe(logits.shape).choose_form()
        if isinstance(self.function, nn.Module):  # it may hold the weights of classes
            self.function.to(logits.device)
        value = self.function(outputs, batch) if self.takes_batch else self._call_plain(outputs, batch, labelled)
        if not isinstance(value, Tensor):
            raise PluginError(
                f"Your loss returned a {type(value).__name__}; it must return one tensor, which carries the gradient. "
                "Write `return loss`, without item() or float()."
            )
        return {self.name: value.mean() * labelled.sum()}

    def check(self, outputs: Mapping[str, Tensor], batch: Batch, is_alone: bool = True) -> list[str]:
        """Return notes on the function, given a network's real outputs; see `LossProbe.check`."""
        if self.takes_batch or task_of(self.output).numeric:
            return []
        logits = outputs[self.output.name]
        if task_of(self.output).belongs_to != "clip":
            logits = logits[batch["frame_real"]]
        is_log_softmax = logits.shape[1] > 1 and logits.logsumexp(1).abs().max() < 0.05
        probe = self._make_probe(outputs[self.output.name].shape)
        return [] if is_log_softmax else probe.check(probe.choose_form(), is_alone)

    def has_gradient(self, outputs: Mapping[str, Tensor], batch: Batch) -> bool | None:
        """Whether the function would correct a wrong answer of this network; None if that cannot be tried."""
        if self.takes_batch or task_of(self.output).numeric:
            return None
        probe = self._make_probe(outputs[self.output.name].shape)
        return outputs[self.output.name].requires_grad and probe.has_gradient(probe.choose_form())

    def is_divisible(self, batch: Batch, batch_size: int) -> bool:
        """Whether the function is shown to be a mean over clips or frames, so that micro-batches add up to it.

        Args:
            batch: a micro-batch, for its shapes.
            batch_size: the number of clips in a whole step.
        """
        if self.takes_batch or find_methods(self.function).has_stages:  # it may become another function
            return False
        probe = self._make_probe(task_of(self.output).shape(self.output, tuple(batch["video"].shape)))
        samples_per_clip = 1 if task_of(self.output).belongs_to == "clip" else batch["video"].shape[1]
        return probe.is_mean_of_samples(probe.choose_form(), batch_size * samples_per_clip)

    def _make_probe(self, output_shape: Sequence[int]) -> LossProbe:
        task = task_of(self.output)
        sample_shape = tuple(output_shape[1 if task.belongs_to == "clip" else 2 :])
        has_classes = sample_shape[0] > 1 if task.belongs_to == "pixel" else task.exclusive
        return LossProbe(self.function, sample_shape, has_classes=has_classes, is_numeric=task.numeric)

    def _call_plain(self, outputs: Mapping[str, Tensor], batch: Batch, labelled: Tensor) -> Any:
        assert self.form is not None
        heads = [outputs[self.output.name]]
        if takes_all_heads(self.function):
            heads += [each for each in outputs.get(AUXILIARY, ()) if each.shape == heads[0].shape]
        pairs = [self._pair(head.float()[labelled], batch, labelled) for head in heads]
        logits, target = pairs[0]
        try:
            return self.form.call(self.function, [head for head, _ in pairs], target)
        except Exception as error:
            error.add_note(f"Your loss got logits {list(logits.shape)} and a target {list(target.shape)}.")
            raise

    def _find_labelled(self, batch: Batch) -> Tensor:
        """Return which clips [B] or frames [B,T] have a label."""
        real, level = batch["frame_real"], task_of(self.output).belongs_to
        if self.takes_batch:
            return real.any(1)
        if level == "pixel":
            return batch["mask_labelled"] & real
        present = batch["targets_present"] if level == "clip" else batch["frame_targets_present"]
        if self.output.name not in present:
            return torch.zeros_like(real)
        if level == "frame":
            return present[self.output.name] & real
        return present[self.output.name] & batch["targets"][self.output.name].reshape(len(real), -1).isfinite().all(1)

    def _pair(self, logits: Tensor, batch: Batch, labelled: Tensor) -> tuple[Tensor, Tensor]:
        """Return the labelled logits with their target: class numbers, or else floats of the logits' shape."""
        task = task_of(self.output)
        if task.belongs_to != "pixel":
            targets = batch["targets"] if task.belongs_to == "clip" else batch["frame_targets"]
            target = targets[self.output.name][labelled]
            return logits, target.long() if task.exclusive else target.float().reshape(logits.shape)
        # Few losses can ignore pixels. So unlabelled ones become background that is predicted rightly, at no cost.
        mask, is_binary = batch["mask"][labelled], logits.shape[1] == 1
        background = torch.full_like(logits[:1, :, :1, :1], -_CERTAIN)
        background[:, 0] = -_CERTAIN if is_binary else _CERTAIN
        unknown = mask == UNLABELLED
        logits, mask = torch.where(unknown[:, None], background, logits), mask.masked_fill(unknown, 0)
        return logits, mask[:, None].float() if is_binary else mask


def build_metric(name: str, outputs: tuple[OutputSpec, ...]) -> Metric | CaseMetric:
    """Return the metric for a function ``(predicted, true) -> number``: of the masks if there are any."""
    masks = masks_of(outputs)
    metric = _MaskMetric((masks,)) if masks else _AnswerMetric(outputs)
    metric.name = name
    with suppress(PluginError):  # the tables of a stored run can be read without the function
        set_direction(name, metric.find_direction() is not False)
    return metric


class FunctionMetric:
    """What the metrics of masks and of other answers share: the way in which they call the user's function."""

    name: str
    outputs: tuple[OutputSpec, ...]

    @functools.cached_property
    def calls(self) -> dict[str, MetricCall]:
        """The function, as it is called for each output."""
        return {output.name: MetricCall(get_object("metric", self.name), output) for output in self.outputs}

    def find_direction(self) -> bool | None:
        """Return whether higher is better, as the function states or else as it scores; None if that is unknown."""
        found = {call.higher_is_better for call in self.calls.values()}
        function = get_object("metric", self.name)
        for holder in (function, unwrap_partial(function)):
            if (stated := getattr(holder, "higher_is_better", None)) is not None:
                return bool(stated)
        return found.pop() if len(found) == 1 else None

    def find_failure(self) -> Exception | None:
        """Return the error with which the function has refused made-up answers."""
        return next((call.failure for call in self.calls.values() if call.failure), None)


class _MaskMetric(FunctionMetric, Metric):
    """Calls the function for each labelled frame; unlabelled pixels are background that is predicted rightly."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        call, values = self.calls[self.outputs[0].name], []
        for probabilities, mask, valid in zip(frames.probabilities, frames.mask.cpu(), frames.valid.cpu(), strict=True):
            known = probabilities.cpu() * valid
            if len(known) > 1:
                known[0] += ~valid
            values.append(call(known, mask * valid))
        return {self.name: torch.tensor(values, dtype=torch.float64)}


class _AnswerMetric(FunctionMetric, CaseMetric):
    """Calls the function once for each output, with the predictions and labels of all labelled videos or frames."""

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        return {self.column(output): self._score(output, cases) for output in self.outputs}

    def _score(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> float:
        name, task = output.name, task_of(output)
        answered = [
            (case, case.get_weighted(name) if self.calls[name].takes_decisions else case.predicted[name])
            for case in cases
        ]
        if task.belongs_to == "clip":
            pairs = [(answer[None], case.true[name][None]) for case, answer in answered if name in case.true]
        else:
            pairs = [(answer, case.true_frames[name]) for case, answer in answered if name in case.true_frames]
        if not pairs:
            return math.nan
        predicted, true = (torch.from_numpy(np.concatenate(each)) for each in zip(*pairs, strict=True))
        known = true.reshape(len(true), -1).isfinite().all(1)
        return self.calls[name](predicted[known], true[known].long() if task.exclusive else true[known])
