"""Turn a user's loss function into a medvid `Loss`.

medvid's own losses work on whole batches of clips, in which only some frames may have labels. A user's function is
written as usual in PyTorch, with one of two signatures:

    loss(logits, target)    the *plain* one: gets only the N labelled clips or frames, [N,K] or [N,K,H,W]
    loss(outputs, batch)    gets all outputs and the whole batch, unfiltered

The format of a plain function's target, such as class indices or one-hot, is found by trial; see `choose_form`.
"""

import copy
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from medvid.own.conventions import takes_batch
from medvid.own.copying import copy_module
from medvid.own.loss_forms import (
    LossForm,
    LossProbe,
    check_loss,
    choose_form,
    has_gradient,
    is_mean_of_samples,
    takes_all_heads,
)
from medvid.own.network import AUXILIARY, reject_lazy_layers
from medvid.own.probing import copy_for_trial
from medvid.own.specs import get_registered_object
from medvid_core.data.cases import UNLABELLED, Batch
from medvid_core.errors import ConfigError, PluginError
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

_SATURATED_LOGIT = 20.0
"""A logit whose probability is 1 in float32."""

_LOG_SOFTMAX_TOLERANCE = 0.05
"""Outputs count as log-probabilities if the logarithm of their summed exponentials is this close to 0."""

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
            self.form = LossForm() if self.takes_batch else choose_form(self._make_probe(logits.shape))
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
        """Return warnings about the function, given a network's real outputs; see `check_loss`."""
        if self.takes_batch or task_of(self.output).numeric:
            return []
        logits = outputs[self.output.name]
        if task_of(self.output).belongs_to != "clip":
            logits = logits[batch["frame_real"]]
        # If the network ends in log_softmax, a loss for log-probabilities such as nn.NLLLoss is right: skip the check.
        is_log_softmax = logits.shape[1] > 1 and logits.logsumexp(1).abs().max() < _LOG_SOFTMAX_TOLERANCE
        probe = self._make_probe(outputs[self.output.name].shape)
        return [] if is_log_softmax else check_loss(probe, choose_form(probe), is_alone)

    def has_gradient(self, outputs: Mapping[str, Tensor], batch: Batch) -> bool | None:
        """Return whether a wrong prediction would give this network a gradient, or None if that cannot be tested."""
        if self.takes_batch or task_of(self.output).numeric:
            return None
        probe = self._make_probe(outputs[self.output.name].shape)
        return outputs[self.output.name].requires_grad and has_gradient(probe, choose_form(probe))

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
        return is_mean_of_samples(probe, choose_form(probe), batch_size * samples_per_clip)

    def _make_probe(self, output_shape: Sequence[int]) -> LossProbe:
        """Return a probe, which calls a copy of the function on synthetic samples for an output of this shape."""
        task = task_of(self.output)
        num_leading_axes = 1 if task.belongs_to == "clip" else 2  # [B] or [B,T]
        sample_shape = tuple(output_shape[num_leading_axes:])
        has_class_indices = sample_shape[0] > 1 if task.belongs_to == "pixel" else task.exclusive
        return LossProbe(self.function, sample_shape, has_class_indices=has_class_indices, is_numeric=task.numeric)

    def _call_plain(self, outputs: Mapping[str, Tensor], batch: Batch, labelled: Tensor) -> Any:
        """Call a function of ``(logits, target)`` on the labelled samples, with auxiliary heads if it takes a list."""
        assert self.form is not None
        heads = [outputs[self.output.name]]
        if takes_all_heads(self.function):
            heads += [head for head in outputs.get(AUXILIARY, ()) if head.shape == heads[0].shape]
        pairs = [self._pair_with_target(head.float()[labelled], batch, labelled) for head in heads]
        all_logits = [head_logits for head_logits, _ in pairs]
        logits, target = pairs[0]  # the target is the same for all heads
        try:
            return self.form.call(self.function, all_logits, target)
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
