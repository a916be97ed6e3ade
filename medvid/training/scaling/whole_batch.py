"""Compute a user's loss function on the whole batch of a step, even if that is divided into micro-batches or processes.

A mean over clips or frames can be added up from micro-batches. Many functions are no such mean: cross-entropy with
class weights divides by the weights of the batch, and a Dice loss may pool its pixels. For these, a step caches the
gradient of the outputs (Gao et al., "Scaling Deep Contrastive Learning Batch Size under Memory Limited Setup", 2021):

1. All micro-batches but the first pass forward without gradients.
2. The first passes forward as usual. The processes exchange their outputs and labels, and each computes the loss of the
   whole batch. Its backward pass trains on the first micro-batch, and leaves a gradient at the outputs of the others.
3. The others pass forward again, with the same dropout, and pass that gradient backward.

So the activations of only one micro-batch are held at a time. `WholeBatchLoss` does step 1, and `_CachingLoss` steps 2
and 3. If the loss is a sum of several functions, and one of them needs the whole batch, all are computed in this way.

Two conventions of the training step matter here:

- A micro-batch is *unusable* if it must not be trained on, as when its clips could not be read. It still passes forward
  and backward, with a gradient of zero, because the other processes wait for its backward pass.
- A loss returns a sum for each of its terms. The step divides these sums by ``counts`` to get means.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from accelerate.utils import convert_to_fp32
from torch import Tensor, distributed
from torch.utils._pytree import tree_leaves, tree_map, tree_map_only

from medvid.fitting.session import Session
from medvid.own.functions import FunctionLoss
from medvid.own.loss_forms import takes_all_heads
from medvid.own.loss_sum import is_divisible
from medvid.own.network import AUXILIARY
from medvid.training.buffers import BufferBackup
from medvid_core.cases import Batch
from medvid_core.contract import check_loss_terms
from medvid_core.data.batches import collate
from medvid_core.errors import ConfigError
from medvid_core.losses.base import Loss
from medvid_core.runtime.processes import Accelerator
from medvid_core.training.counting import MicroBatch
from medvid_core.training.step import prepare_pass
from medvid_core.training.trainer import Trainer

_LABEL_KEYS = (
    *("case_id", "frame_real", "mask", "mask_labelled"),
    *("targets", "targets_present", "frame_targets", "frame_targets_present"),
)
"""The entries of a batch that a function of ``(logits, target)`` needs."""

type _Outputs = Mapping[str, Any]
type _Terms = dict[str, Tensor]


class _Prediction(NamedTuple):
    """The outputs of the network for a micro-batch."""

    outputs: _Outputs
    batch: Mapping[str, Any]


class WholeBatchLoss:
    """Replaces gradient accumulation, in a run whose loss is a `FunctionLoss`, or has one as a term."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._loss = session.loss
        self._backup = BufferBackup([session.network])
        self._is_divisible: bool | None = None

    def __call__(
        self, accumulate: Callable[..., _Terms], trainer: Trainer, micro_batches: Sequence[MicroBatch], counts: _Terms
    ) -> _Terms:
        """Accumulate the gradients of a step, and return this process's contribution to the loss.

        ``accumulate`` is the ordinary loop over the micro-batches. It is used as it is if the batch is in one piece, or
        the loss is a plain mean. Otherwise it runs with a `_CachingLoss` in place of the trainer's loss.
        """
        is_undivided = len(micro_batches) == trainer.accelerator.num_processes == 1
        if is_undivided or self._check_divisible(micro_batches[0].batch):
            return accumulate(trainer, micro_batches, counts)
        micro_batches = sorted(micro_batches, key=lambda micro_batch: not micro_batch.is_usable)  # usable ones first
        later_outputs = self._predict_later_micro_batches(trainer, micro_batches)
        loss = _CachingLoss(trainer, self._loss, micro_batches, later_outputs, counts)
        return accumulate(replace(trainer, loss=loss), micro_batches, counts)

    def _check_divisible(self, batch: Batch) -> bool:
        """Return whether the loss can be summed over micro-batches. It is tested once, and all processes must agree."""
        if self._is_divisible is None:
            is_divisible_here = is_divisible(self._loss, batch, self._session.batches.batch_size)
            (needs_whole_batch,) = self._session.accelerator.reduce_max([int(not is_divisible_here)])
            self._is_divisible = not needs_whole_batch
            if needs_whole_batch:
                self._session.note(
                    "Your loss is computed on the whole batch, since it may be no plain mean over clips or frames. "
                    "Each micro-batch after the first takes a second forward pass for that.",
                    "detail",
                )
        return self._is_divisible

    @torch.no_grad()
    def _predict_later_micro_batches(self, trainer: Trainer, micro_batches: Sequence[MicroBatch]) -> list[_Outputs]:
        """Return the outputs for all micro-batches but the first, as leaf tensors that will collect a gradient."""
        if len(micro_batches) == 1:
            return []
        later_outputs = []
        self._backup.save()  # batch normalisation must not count the clips twice
        for index, (batch, is_usable) in enumerate(micro_batches[1:], 1):
            with prepare_pass(trainer, batch, is_usable, index), trainer.accelerator.autocast():
                outputs = _select_outputs(self._loss, convert_to_fp32(trainer.network(batch)))
            later_outputs.append(_map_floats(lambda output: output.clone().requires_grad_(), outputs))
        self._backup.restore()
        return later_outputs


class _CachingLoss:
    """The loss of one step, which is called once for each micro-batch. The usable ones must come first.

    The first call computes the loss of the whole batch. Later calls return zeros that inject the cached gradients.
    """

    def __init__(
        self,
        trainer: Trainer,
        loss: Loss,
        micro_batches: Sequence[MicroBatch],
        later_outputs: Sequence[_Outputs],
        counts: _Terms,
    ) -> None:
        self._trainer = trainer
        self._loss = loss
        self._usable_batches = [batch for batch, is_usable in micro_batches if is_usable]
        self._later_outputs = later_outputs
        self._counts = counts
        self._calls = 0

    def counts(self, batch: Batch) -> _Terms:
        return self._trainer.loss.counts(batch)

    def __call__(self, outputs: _Outputs, batch: Batch) -> _Terms:
        index = self._calls
        self._calls += 1
        selected = _select_outputs(self._loss, outputs)
        if index == 0 and (sums := self._compute_whole_batch(selected)) is not None:
            return sums
        leaves = tree_leaves(selected)
        gradients = self._get_cached_gradients(index, leaves)
        zeros = [
            _inject_gradient(output, gradient)
            for output, gradient in zip(leaves, gradients, strict=True)
            if gradient is not None and output.requires_grad
        ]
        # The value is zero, so it does not matter which of the loss's terms reports it.
        return {next(iter(self._counts)): torch.stack(zeros).sum()}

    def _get_cached_gradients(self, index: int, leaves: Sequence[Any]) -> list[Tensor | None]:
        """Return the gradient that step 2 has left for each output of a micro-batch; zeros if that is unusable."""
        is_usable = index < len(self._usable_batches)
        if not is_usable:
            return [torch.zeros_like(output) if isinstance(output, Tensor) else None for output in leaves]
        return [getattr(cached, "grad", None) for cached in tree_leaves(self._later_outputs[index - 1])]

    def _pair_with_labels(self, first_outputs: _Outputs) -> list[_Prediction]:
        """Return the outputs of this process's usable micro-batches, each with the entries that the loss reads."""
        # A function of `(logits, target)` needs only the labels, so the frames need not be sent to the other processes.
        reads_all_entries = not isinstance(self._loss, FunctionLoss) or self._loss.takes_batch
        predictions = []
        for outputs, batch in zip([first_outputs, *self._later_outputs], self._usable_batches, strict=False):
            labels = {key: value for key, value in batch.items() if reads_all_entries or key in _LABEL_KEYS}
            predictions.append(_Prediction(outputs, labels))
        return predictions

    def _compute_whole_batch(self, first_outputs: _Outputs) -> _Terms | None:
        """Return this process's contribution to the whole batch's loss; None if it has no usable clip."""
        trainer = self._trainer
        local_predictions = self._pair_with_labels(first_outputs)
        by_process = _all_gather(trainer.accelerator, local_predictions)
        if not local_predictions:
            return None
        # Each of N processes computes the same loss, and returns 1/N of it. An output gets a gradient only in the
        # process that made it, and so would get 1/N of its gradient. Multiplying by N makes up for that.
        num_contributors = sum(map(bool, by_process))
        by_process[trainer.accelerator.process_index] = [
            _Prediction(_map_floats(lambda output: _scale_gradient(output, num_contributors), outputs), labels)
            for outputs, labels in local_predictions
        ]
        predictions = [prediction for process_predictions in by_process for prediction in process_predictions]
        outputs, batch = _concatenate(predictions, copies=1 + trainer.batches.overlap)
        counts = trainer.loss.counts(batch)
        sums = check_loss_terms(trainer.loss_name, trainer.loss(outputs, batch), counts)
        means = {term: value / torch.as_tensor(counts[term]).clamp(min=1).reshape(()) for term, value in sums.items()}
        # The caller expects sums, which it divides by the step's counts. So turn the means back into such sums.
        return {term: mean * self._counts[term] / num_contributors for term, mean in means.items()}


def _select_outputs(loss: Loss, outputs: _Outputs) -> _Outputs:
    """Return the outputs that a loss receives."""
    if not isinstance(loss, FunctionLoss) or loss.takes_batch:
        return outputs
    names = (loss.output.name, AUXILIARY) if takes_all_heads(loss.function) else (loss.output.name,)
    return {name: outputs[name] for name in names if name in outputs}


def _map_floats(change: Callable[[Tensor], Tensor], outputs: _Outputs) -> _Outputs:
    changed: _Outputs = tree_map_only(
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


def _all_gather(accelerator: Accelerator, local_predictions: list[_Prediction]) -> list[list[_Prediction]]:
    """Return the predictions of each process, without gradients.

    The processes first exchange the structure, with tensors on the "meta" device, which have a shape but no data. Each
    then allocates tensors of these shapes, and the data are broadcast from device to device.
    """
    if accelerator.num_processes == 1:
        return [local_predictions]
    layouts = accelerator.gather_objects(
        tree_map_only(Tensor, lambda tensor: tensor.detach().to("meta"), local_predictions)
    )
    by_process = []
    for rank, layout in enumerate(layouts):
        if rank == accelerator.process_index:
            predictions = tree_map_only(
                Tensor, lambda tensor: tensor.detach().to(accelerator.device).contiguous(), local_predictions
            )
        else:
            predictions = tree_map_only(
                Tensor, lambda meta: meta.new_empty(meta.shape, device=accelerator.device), layout
            )
        for leaf in tree_leaves(predictions):
            if isinstance(leaf, Tensor):
                distributed.broadcast(leaf, src=rank)
        by_process.append(predictions)
    return by_process


def _concatenate(predictions: Sequence[_Prediction], copies: int) -> tuple[_Outputs, Batch]:
    """Return the outputs and the batch of all clips, each clip once.

    With ``copies=2``, the micro-batches overlap, as in (a, b), (b, c), (c, a). Every second clip then gives a, b, c.

    Raises:
        ConfigError: an output is neither a single number nor has the clips on its first axis.
    """
    sizes = [len(batch["case_id"]) for _, batch in predictions]

    def join_output(*values: Any) -> Any:
        if not isinstance(values[0], Tensor):
            return values[0]
        if values[0].ndim == 0:  # a mean over the clips, such as a regulariser
            return sum(value * size for value, size in zip(values, sizes, strict=True)) / sum(sizes)
        num_frames = predictions[0].batch["frame_real"].shape[1]
        for rows_per_clip in (1, num_frames):  # the first axis has one row per clip, or one per frame of each clip
            if [len(value) for value in values] == [rows_per_clip * size for size in sizes]:
                by_clip = torch.unflatten(torch.cat(values), 0, (-1, rows_per_clip))
                return by_clip[::copies].flatten(0, 1)
        raise ConfigError(
            f"Your loss needs the whole batch, but an output {list(values[0].shape)} of the network does not have the "
            "clips on its first axis, so micro-batches cannot be joined. Move that axis to the front, or train in one "
            "process, with train.accumulate=1 and a batch that fits into the memory."
        )

    samples = [_select_sample(batch, index) for _, batch in predictions for index in range(len(batch["case_id"]))]
    return tree_map(join_output, *(outputs for outputs, _ in predictions)), collate(samples[::copies])


def _select_sample(batch: Mapping[str, Any], index: int) -> dict[str, Any]:
    return {
        key: _select_sample(value, index) if isinstance(value, dict) else value[index] for key, value in batch.items()
    }
