"""Adapters that turn a user's plain Python functions into medvid's losses and metrics.

medvid's own losses and metrics work on whole batches of clips, in which only some frames may have labels. A user's
function is written as usual in PyTorch, so the adapters select the labelled clips or frames, and pass only these:

    function                    adapter                 called with
    loss(logits, target)        `FunctionLoss`          the N labelled samples of a batch, [N,K] or [N,K,H,W]
    loss(outputs, batch)        `FunctionLoss`          all outputs and the whole batch, unfiltered
    metric(predicted, true)     `_MaskMetric`           the masks of one labelled frame
    metric(predicted, true)     `_PredictionMetric`     the predictions of all labelled videos or frames at once

``loss_forms.py`` and ``metric_forms.py`` find the exact argument format that a function expects. The adapters get the
function's name and not the function itself, which they fetch from ``specs.py``.
"""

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
from medvid.own.network import AUXILIARY, reject_lazy_layers
from medvid.own.probing import copy_for_trial
from medvid.own.specs import get_registered_object, set_direction
from medvid_core.data.cases import UNLABELLED, Batch
from medvid_core.errors import ConfigError, PluginError
from medvid_core.metrics.base import CaseMetric, Metric
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, task_of
from medvid_core.tasks.scored_case import ScoredCase

_SATURATED_LOGIT = 20.0
"""A logit whose probability is 1 in float32."""

_PLAIN_TASKS = ("segmentation", "classification", "multilabel", "regression", "frame_classification", "instants")
"""The tasks for which a loss may have the arguments ``(logits, target)``."""

NO_GRADIENT = (
    "The loss gives the network no gradient, so it would learn nothing. Write `logits.sigmoid()` or "
    "`logits.softmax(1)` instead of a threshold, round() or argmax(), and leave item(), detach(), numpy() and "
    "no_grad() out of the loss and the network's last layers."
)


class FunctionLoss:
    """A `Loss` that wraps a function ``(logits, target) -> mean``, or ``(outputs, batch) -> mean``.

    The second form is recognised by the argument name ``batch``.

    Attributes:
        function: the user's function or module; a copy if it has trainable parameters.
        output: the output that a function of ``(logits, target)`` is computed on.
        takes_batch: whether the function has the second form.
        form: the format of the target that the function expects. It is found on the first call with labels.
        __wrapped__: the same as ``function``. Through it, `inspect.unwrap` finds the user's object and its hooks.
    """

    def __init__(self, name: str, config: object, outputs: tuple[OutputSpec, ...]) -> None:
        self.name = name
        self.function = get_registered_object("loss", name)
        self.output = outputs[0]
        self.takes_batch = takes_batch(self.function)
        self.form: LossForm | None = None
        if self.module is not None and any(weight.requires_grad for weight in self.module.parameters()):
            reject_lazy_layers(self.module, "loss")
            self.function = copy_module(self.module)  # so that every fold starts from the same weights
        self.__wrapped__ = self.function
        if not self.takes_batch and (len(outputs) > 1 or self.output.task not in _PLAIN_TASKS):
            raise ConfigError(
                f"For {' and '.join(output.task for output in outputs)}, write your loss with the arguments (outputs, "
                f"batch). One of (logits, target) suits a single output of {', '.join(_PLAIN_TASKS)}."
            )

    @property
    def module(self) -> nn.Module | None:
        """The function, if it is a module with parameters or buffers that a run must train and store."""
        function = self.function
        return function if isinstance(function, nn.Module) and function.state_dict() else None

    def copy(self) -> FunctionLoss:
        """Return a loss that shares no state with this one."""
        duplicate = copy.copy(self)
        duplicate.function = copy_for_trial(self.function)
        duplicate.__wrapped__ = duplicate.function
        return duplicate

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of labelled clips or frames, by which the means of micro-batches are weighted."""
        return {self.name: self._find_labelled(batch).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the loss as a sum: the function's mean times the number of labelled clips or frames."""
        logits = outputs[self.output.name].float()
        labelled = self._find_labelled(batch)
        if not labelled.any():
            # A zero that still belongs to the autograd graph, so that the backward pass can run.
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
        """Return warnings about the function, given a network's real outputs; see `LossProbe.check`."""
        if self.takes_batch or task_of(self.output).numeric:
            return []
        logits = outputs[self.output.name]
        if task_of(self.output).belongs_to != "clip":
            logits = logits[batch["frame_real"]]
        # If the network ends in log_softmax, a loss for log-probabilities such as nn.NLLLoss is right: skip the check.
        is_log_softmax = logits.shape[1] > 1 and logits.logsumexp(1).abs().max() < 0.05
        probe = self._make_probe(outputs[self.output.name].shape)
        return [] if is_log_softmax else probe.check(probe.choose_form(), is_alone)

    def has_gradient(self, outputs: Mapping[str, Tensor], batch: Batch) -> bool | None:
        """Return whether a wrong prediction would give this network a gradient, or None if that cannot be tested."""
        if self.takes_batch or task_of(self.output).numeric:
            return None
        probe = self._make_probe(outputs[self.output.name].shape)
        return outputs[self.output.name].requires_grad and probe.has_gradient(probe.choose_form())

    def is_divisible(self, batch: Batch, batch_size: int) -> bool:
        """Return whether a test shows the loss to be a mean over samples, so that gradient accumulation is exact.

        Args:
            batch: a micro-batch, for its shapes.
            batch_size: the number of clips in a whole step.
        """
        # A function of the whole batch cannot be tested, and one with step hooks may change between training phases.
        if self.takes_batch or find_optional_methods(self.function).has_step_hooks:
            return False
        probe = self._make_probe(task_of(self.output).shape(self.output, tuple(batch["video"].shape)))
        samples_per_clip = 1 if task_of(self.output).belongs_to == "clip" else batch["video"].shape[1]
        return probe.is_mean_of_samples(probe.choose_form(), batch_size * samples_per_clip)

    def _make_probe(self, output_shape: Sequence[int]) -> LossProbe:
        task = task_of(self.output)
        sample_shape = tuple(output_shape[1 if task.belongs_to == "clip" else 2 :])
        has_class_indices = sample_shape[0] > 1 if task.belongs_to == "pixel" else task.exclusive
        return LossProbe(self.function, sample_shape, has_class_indices=has_class_indices, is_numeric=task.numeric)

    def _call_plain(self, outputs: Mapping[str, Tensor], batch: Batch, labelled: Tensor) -> Any:
        """Call a function of ``(logits, target)`` on the labelled samples, with auxiliary heads if it takes a list."""
        assert self.form is not None
        heads = [outputs[self.output.name]]
        if takes_all_heads(self.function):
            heads += [head for head in outputs.get(AUXILIARY, ()) if head.shape == heads[0].shape]
        pairs = [self._pair_with_target(head.float()[labelled], batch, labelled) for head in heads]
        logits, target = pairs[0]
        try:
            return self.form.call(self.function, [head for head, _ in pairs], target)
        except Exception as error:
            error.add_note(f"Your loss got logits {list(logits.shape)} and a target {list(target.shape)}.")
            raise

    def _find_labelled(self, batch: Batch) -> Tensor:
        """Return a boolean mask of the clips [B] or frames [B,T] that have a label."""
        is_real_frame = batch["frame_real"]
        level = task_of(self.output).belongs_to
        if self.takes_batch:
            return is_real_frame.any(1)
        if level == "pixel":
            return batch["mask_labelled"] & is_real_frame
        has_target = batch["targets_present"] if level == "clip" else batch["frame_targets_present"]
        if self.output.name not in has_target:
            return torch.zeros_like(is_real_frame)
        if level == "frame":
            return has_target[self.output.name] & is_real_frame
        is_finite = batch["targets"][self.output.name].reshape(len(is_real_frame), -1).isfinite().all(1)
        return has_target[self.output.name] & is_finite

    def _pair_with_target(self, logits: Tensor, batch: Batch, labelled: Tensor) -> tuple[Tensor, Tensor]:
        """Return the labelled logits with their target: class indices, or else floats of the logits' shape."""
        task = task_of(self.output)
        if task.belongs_to != "pixel":
            targets = batch["targets"] if task.belongs_to == "clip" else batch["frame_targets"]
            target = targets[self.output.name][labelled]
            return logits, target.long() if task.exclusive else target.float().reshape(logits.shape)
        return _pair_with_mask(logits, batch["mask"][labelled])


def _pair_with_mask(logits: Tensor, mask: Tensor) -> tuple[Tensor, Tensor]:
    """Return logits [N,K,H,W] with their target. Unlabelled pixels become correctly predicted background.

    Few losses can ignore pixels, but a correct prediction costs nothing.
    """
    is_binary = logits.shape[1] == 1
    # The logits [1,K,1,1] of a certain background: class 0 is high and the others are low, or the only one is low.
    background = torch.full_like(logits[:1, :, :1, :1], -_SATURATED_LOGIT)
    background[:, 0] = -_SATURATED_LOGIT if is_binary else _SATURATED_LOGIT
    is_unlabelled = mask == UNLABELLED
    logits = torch.where(is_unlabelled[:, None], background, logits)
    mask = mask.masked_fill(is_unlabelled, 0)
    target = mask[:, None].float() if is_binary else mask
    return logits, target


def build_metric(name: str, outputs: tuple[OutputSpec, ...]) -> Metric | CaseMetric:
    """Build the metric for a function ``(predicted, true) -> number``. It scores masks if the model predicts any."""
    masks = find_mask_output(outputs)
    metric = _MaskMetric((masks,)) if masks else _PredictionMetric(outputs)
    metric.name = name
    with suppress(PluginError):  # the tables of a stored run can be read without the function
        # A metric whose direction is unknown counts as one for which higher is better.
        set_direction(name, metric.find_direction() is not False)
    return metric


class FunctionMetric:
    """Base class of the metrics that wrap a user's function."""

    name: str
    outputs: tuple[OutputSpec, ...]

    @functools.cached_property
    def calls(self) -> dict[str, MetricCall]:
        """An adapter that calls the function, for each output by name."""
        return {output.name: MetricCall(get_registered_object("metric", self.name), output) for output in self.outputs}

    def find_direction(self) -> bool | None:
        """Return whether higher is better, or None if that is unknown.

        The function's attribute ``higher_is_better`` decides. Without it, the scores of synthetic predictions do.
        """
        directions = {call.higher_is_better for call in self.calls.values()}
        function = get_registered_object("metric", self.name)
        for source in (function, unwrap_partial(function)):
            declared_direction = getattr(source, "higher_is_better", None)
            if declared_direction is not None:
                return bool(declared_direction)
        return directions.pop() if len(directions) == 1 else None

    def find_failure(self) -> Exception | None:
        """Return the error that the function raised on synthetic predictions, if any."""
        return next((call.failure for call in self.calls.values() if call.failure), None)


class _MaskMetric(FunctionMetric, Metric):
    """Calls the function for each labelled frame. Unlabelled pixels count as correctly predicted background."""

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        call = self.calls[self.outputs[0].name]
        values = []
        for probabilities, mask, valid in zip(frames.probabilities, frames.mask.cpu(), frames.valid.cpu(), strict=True):
            # Unlabelled pixels get probability 0 for every structure, and 1 for the background if it has a channel.
            valid_probabilities = probabilities.cpu() * valid
            if len(valid_probabilities) > 1:
                valid_probabilities[0] += ~valid
            values.append(call(valid_probabilities, mask * valid))
        return {self.name: torch.tensor(values, dtype=torch.float64)}


class _PredictionMetric(FunctionMetric, CaseMetric):
    """Calls the function once for each output, with the predictions and labels of all labelled videos or frames."""

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        return {self.column(output): self._score(output, cases) for output in self.outputs}

    def _score(self, output: OutputSpec, cases: Sequence[ScoredCase]) -> float:
        name = output.name
        task = task_of(output)
        pairs = []
        for case in cases:
            prediction = case.get_weighted(name) if self.calls[name].takes_predicted_classes else case.predicted[name]
            if task.belongs_to == "clip":
                if name in case.true:
                    pairs.append((prediction[None], case.true[name][None]))
            elif name in case.true_frames:
                pairs.append((prediction, case.true_frames[name]))
        if not pairs:
            return math.nan
        predictions, targets = (torch.from_numpy(np.concatenate(arrays)) for arrays in zip(*pairs, strict=True))
        is_labelled = targets.reshape(len(targets), -1).isfinite().all(1)
        targets = targets[is_labelled]
        return self.calls[name](predictions[is_labelled], targets.long() if task.exclusive else targets)
