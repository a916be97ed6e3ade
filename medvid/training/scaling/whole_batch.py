"""Compute a user's loss function on the whole batch of a step, even if that is divided into micro-batches or processes.

A mean over clips or frames can be added up from micro-batches. Many functions are no such mean: cross-entropy with
class weights divides by the weights of the batch, and a Dice loss may pool its pixels. For these, a step caches the
gradient of the outputs (Gao et al., "Scaling Deep Contrastive Learning Batch Size under Memory Limited Setup", 2021):

1. `_predict_later_micro_batches`: all micro-batches but the first pass forward without gradients.
2. `_CachingStep.compute_whole_batch_loss`: the first passes forward as usual. The processes exchange their outputs and
   labels, and each computes the loss of the whole batch. Its backward pass trains on the first micro-batch, and leaves
   a gradient in ``.grad`` of the outputs of step 1.
3. `_CachingStep.inject_cached_gradients`: the later ones pass forward again, with the same dropout, and pass that
   gradient backward.

So the activations of only one micro-batch are held at a time. The passes of steps 2 and 3 are made by the trainer's
ordinary loop of gradient accumulation, which is given another loss function for each micro-batch.

Two conventions of that loop matter here:

- A micro-batch is *unusable* if none of its clips could be read. It still passes forward and backward, with a gradient
  of zero, because the other processes wait for its backward pass.
- A loss has named terms. It returns a sum for each, such as ``{"ce": 6.0}``, and ``loss.counts(batch)`` says over how
  many labels, such as ``{"ce": 2}``. The loop divides each sum by its *step count*: the count over all micro-batches
  and processes.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial

import torch
from accelerate.utils import convert_to_fp32
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from medvid.fitting.session import Session
from medvid.own.functions import FunctionLoss
from medvid.own.loss_forms import takes_all_heads
from medvid.own.loss_sum import is_divisible
from medvid.own.network import AUXILIARY
from medvid.training.buffers import BufferBackup
from medvid.training.scaling.gathering import Outputs, Prediction, concatenate_predictions, gather_predictions
from medvid_core.cases import Batch
from medvid_core.contract import check_loss_terms
from medvid_core.losses.base import Loss
from medvid_core.training.counting import MicroBatch
from medvid_core.training.step import prepare_pass
from medvid_core.training.trainer import Trainer

_LABEL_KEYS = (
    *("case_id", "frame_real", "mask", "mask_labelled"),
    *("targets", "targets_present", "frame_targets", "frame_targets_present"),
)
"""The entries of a batch that a function of ``(logits, target)`` needs."""

type _Terms = dict[str, Tensor]
"""A scalar for each term of the loss."""

type _MicroBatchLoss = Callable[[Outputs], _Terms]


class WholeBatchLoss:
    """Wraps gradient accumulation, in a run whose loss is a user's function (`FunctionLoss`), or has one as a term."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._user_loss = session.loss
        self._buffer_backup = BufferBackup([session.network])
        self._is_plain_mean: bool | None = None  # None until it has been tested

    def __call__(
        self,
        accumulate: Callable[..., _Terms],
        trainer: Trainer,
        micro_batches: Sequence[MicroBatch],
        step_counts: _Terms,
    ) -> _Terms:
        """Run ``accumulate``, the ordinary loop over the micro-batches, and return this process's part of the loss."""
        is_undivided = len(micro_batches) == trainer.accelerator.num_processes == 1
        if is_undivided or self._test_for_plain_mean(micro_batches[0].batch):
            return accumulate(trainer, micro_batches, step_counts)

        usable_first = sorted(micro_batches, key=lambda micro_batch: not micro_batch.is_usable)
        step = _CachingStep(
            trainer=trainer,
            user_loss=self._user_loss,
            usable_batches=[batch for batch, is_usable in usable_first if is_usable],
            later_outputs=self._predict_later_micro_batches(trainer, usable_first),
            step_counts=step_counts,
        )
        stand_in = _LossSequence(trainer.loss, step.iterate_micro_batch_losses())
        return accumulate(replace(trainer, loss=stand_in), usable_first, step_counts)

    def _test_for_plain_mean(self, batch: Batch) -> bool:
        """Return whether micro-batches add up to the whole batch's loss. All processes test this together, once."""
        if self._is_plain_mean is None:
            is_plain_mean_here = is_divisible(self._user_loss, batch, self._session.batches.batch_size)
            (needs_whole_batch,) = self._session.accelerator.reduce_max([int(not is_plain_mean_here)])
            self._is_plain_mean = not needs_whole_batch
            if needs_whole_batch:
                self._session.note(
                    "Your loss is computed on the whole batch, since it may be no plain mean over clips or frames. "
                    "Each micro-batch after the first takes a second forward pass for that.",
                    "detail",
                )
        return self._is_plain_mean

    @torch.no_grad()
    def _predict_later_micro_batches(self, trainer: Trainer, micro_batches: Sequence[MicroBatch]) -> list[Outputs]:
        """Return the outputs for all micro-batches but the first, as leaf tensors that will collect a gradient."""
        if len(micro_batches) == 1:
            return []
        later_outputs = []
        self._buffer_backup.save()  # batch normalisation must not count the clips twice
        for index, (batch, is_usable) in enumerate(micro_batches[1:], 1):
            with prepare_pass(trainer, batch, is_usable, index), trainer.accelerator.autocast():
                outputs = _select_outputs(self._user_loss, convert_to_fp32(trainer.network(batch)))
            later_outputs.append(_map_floats(lambda output: output.clone().requires_grad_(), outputs))
        self._buffer_backup.restore()
        return later_outputs


class _LossSequence:
    """Stands in for the trainer's loss. The loop calls it once per micro-batch, and each call uses the next loss."""

    def __init__(self, replaced_loss: Loss, micro_batch_losses: Iterator[_MicroBatchLoss]) -> None:
        self._replaced_loss = replaced_loss
        self._micro_batch_losses = micro_batch_losses

    def counts(self, batch: Batch) -> _Terms:
        return self._replaced_loss.counts(batch)

    def __call__(self, outputs: Outputs, batch: Batch) -> _Terms:
        compute_loss = next(self._micro_batch_losses)
        return compute_loss(outputs)


@dataclass(frozen=True, kw_only=True)
class _CachingStep:
    """Steps 2 and 3, for one optimiser step of this process.

    Attributes:
        trainer: the unchanged trainer. Its ``loss`` is called on the whole batch.
        user_loss: the run's loss, whose signature says which outputs and labels are needed.
        usable_batches: the usable micro-batches. The loop passes these first.
        later_outputs: the outputs of step 1, for each micro-batch but the first.
        step_counts: what the loop divides each term's sum by.
    """

    trainer: Trainer
    user_loss: Loss
    usable_batches: Sequence[Batch]
    later_outputs: Sequence[Outputs]
    step_counts: _Terms

    def iterate_micro_batch_losses(self) -> Iterator[_MicroBatchLoss]:
        """Yield the loss function of each micro-batch, in the order of the loop."""
        yield self.compute_whole_batch_loss
        for cached_outputs, _ in zip(self.later_outputs, self.usable_batches[1:], strict=False):
            yield partial(self.inject_cached_gradients, cached_outputs)
        yield from itertools.repeat(self.inject_zero_gradients)  # all remaining micro-batches are unusable

    def compute_whole_batch_loss(self, first_outputs: Outputs) -> _Terms:
        """Return this process's part of the whole batch's loss, as sums that the loop divides by the step counts."""
        accelerator = self.trainer.accelerator
        local_predictions = self._pair_with_labels(_select_outputs(self.user_loss, first_outputs))
        by_process = gather_predictions(accelerator, local_predictions)  # every process must take part
        if not local_predictions:
            return self.inject_zero_gradients(first_outputs)

        # Each of N processes computes the same loss, and returns 1/N of it. An output gets a gradient only in the
        # process that made it, and so would get 1/N of its gradient. Multiplying by N makes up for that.
        num_contributors = sum(1 for predictions in by_process if predictions)
        scale_gradient = partial(_scale_gradient, factor=num_contributors)
        by_process[accelerator.process_index] = [
            Prediction(_map_floats(scale_gradient, outputs), labels) for outputs, labels in local_predictions
        ]
        means = self._compute_means([prediction for predictions in by_process for prediction in predictions])
        return {term: mean * self.step_counts[term] / num_contributors for term, mean in means.items()}

    def _pair_with_labels(self, first_outputs: Outputs) -> list[Prediction]:
        """Return the outputs of this process's usable micro-batches, each with the entries that the loss reads."""
        # A function of `(logits, target)` needs only the labels, so the frames need not be sent to the other processes.
        reads_all_entries = not isinstance(self.user_loss, FunctionLoss) or self.user_loss.takes_batch
        predictions = []
        for outputs, batch in zip([first_outputs, *self.later_outputs], self.usable_batches, strict=False):
            labels = {key: value for key, value in batch.items() if reads_all_entries or key in _LABEL_KEYS}
            predictions.append(Prediction(outputs, labels))
        return predictions

    def _compute_means(self, predictions: Sequence[Prediction]) -> _Terms:
        """Return the mean of each term of the loss, over these predictions as one batch."""
        trainer = self.trainer
        outputs, batch = concatenate_predictions(predictions, copies_per_clip=1 + trainer.batches.overlap)
        label_counts = trainer.loss.counts(batch)
        sums = check_loss_terms(trainer.loss_name, trainer.loss(outputs, batch), label_counts)
        return {
            term: value / torch.as_tensor(label_counts[term]).clamp(min=1).reshape(()) for term, value in sums.items()
        }

    def inject_cached_gradients(self, cached_outputs: Outputs, outputs: Outputs) -> _Terms:
        """Return a loss of zero that gives ``outputs`` the gradients that step 2 has left at ``cached_outputs``."""
        leaves = tree_leaves(_select_outputs(self.user_loss, outputs))
        gradients = [getattr(cached, "grad", None) for cached in tree_leaves(cached_outputs)]
        return self._make_zero_loss(leaves, gradients)

    def inject_zero_gradients(self, outputs: Outputs) -> _Terms:
        """Return a loss of zero that gives the outputs of an unusable micro-batch gradients of zero."""
        leaves = tree_leaves(_select_outputs(self.user_loss, outputs))
        gradients = [torch.zeros_like(leaf) if isinstance(leaf, Tensor) else None for leaf in leaves]
        return self._make_zero_loss(leaves, gradients)

    def _make_zero_loss(self, outputs: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> _Terms:
        zeros = [
            _inject_gradient(output, gradient)
            for output, gradient in zip(outputs, gradients, strict=True)
            if gradient is not None and output.requires_grad
        ]
        any_term = next(iter(self.step_counts))  # the value is zero, so it does not matter which term reports it
        return {any_term: torch.stack(zeros).sum()}


def _select_outputs(loss: Loss, outputs: Outputs) -> Outputs:
    """Return the outputs that a loss receives. `AUXILIARY` names those of the extra heads of deep supervision."""
    if not isinstance(loss, FunctionLoss) or loss.takes_batch:
        return outputs
    names = (loss.output.name, AUXILIARY) if takes_all_heads(loss.function) else (loss.output.name,)
    return {name: outputs[name] for name in names if name in outputs}


def _map_floats(change: Callable[[Tensor], Tensor], outputs: Outputs) -> Outputs:
    changed: Outputs = tree_map_only(
        Tensor, lambda output: change(output) if output.is_floating_point() else output, outputs
    )
    return changed


def _scale_gradient(output: Tensor, factor: int) -> Tensor:
    """Return the same values, whose gradient is multiplied by ``factor`` in the backward pass."""
    alias = output.view_as(output)
    if alias.requires_grad:
        alias.register_hook(lambda grad: None if grad is None else factor * grad)  # type: ignore[no-untyped-call]
    return alias


def _inject_gradient(output: Tensor, gradient: Tensor) -> Tensor:
    """Return a zero whose backward pass gives an output this gradient, which already has all factors of the step."""
    alias = output.view_as(output)
    alias.register_hook(lambda _: gradient)  # type: ignore[no-untyped-call]
    return alias.flatten()[:0].sum()  # the sum of no elements: exactly zero, yet connected to the output
