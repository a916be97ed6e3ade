"""One optimiser step.

`train_step` does the following:

1. It calls ``before_step`` of the network and the loss, and lets the trainer's `TrainingMethod` change the clips. It
   drops those that could not be read, and counts the labels in what remains, over all processes.
2. It passes each micro-batch forward and backward, so that the gradients accumulate. If the GPU's memory runs out,
   `Trainer.run_passes` may begin again with smaller micro-batches.
3. It clips the gradients if that is configured, and updates the weights and their exponential moving average (EMA).

A step never synchronises with the GPU. The values to log are read later (`medvid_core.training.values`).

Some functions here are called through a field of the trainer: ``trainer.run_update(update_weights, trainer, lr)`` is by
default just ``update_weights(trainer, lr)``. The package ``medvid`` replaces these ``run_…`` fields to add CUDA graphs
and the recovery from a lack of memory, among other things.

A loss has one or more named terms, such as Dice and cross-entropy. Before the forward pass, ``loss.counts(batch)``
gives a *count* for each term, such as the number of labelled pixels. After it, ``loss(outputs, batch)`` gives a *sum*,
such as the cross-entropy summed over these pixels. The step minimises the total of sum / count over the terms, where
each count covers the whole batch::

    micro-batch 1    sum 6, count 2    contributes 6 / 10
    micro-batch 2    sum 8, count 8    contributes 8 / 10    loss 1.4

Averaging the micro-batches' own means (3 and 1) would give 2, a result that depends on how the batch is divided. (Batch
normalisation, if a network has it, still sees one micro-batch at a time.)
"""

import contextlib
import math
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import NamedTuple, cast

import numpy as np
import torch
from accelerate.utils import convert_to_fp32
from torch import Tensor, nn
from torch.optim.swa_utils import get_ema_multi_avg_fn

from medvid_core.cases import Batch
from medvid_core.contract import check_logits, check_loss_terms, describe_batch_on_error, require_mapping
from medvid_core.data.batches import drop_clips
from medvid_core.errors import PluginError
from medvid_core.runtime.transfers import copy_tensors, send
from medvid_core.training.trainer import Trainer
from medvid_core.training.unreadable import list_readability_changes, record_readability_changes
from medvid_core.training.values import StepValues


class MicroBatch(NamedTuple):
    """A micro-batch without its unreadable clips.

    If no clip is left, ``is_usable`` is false and ``batch`` holds the clips as they were loaded. They still pass
    through the network, with a loss of zero, because the other processes wait for this one's gradients.
    """

    batch: Batch
    is_usable: bool


class _Consensus(NamedTuple):
    """What all processes must know about each other before the forward pass."""

    is_stop_requested: bool
    has_readability_changed: bool
    have_same_terms: bool


def train_step(trainer: Trainer, micro_batches: list[Batch], lr: float, stop: bool) -> tuple[StepValues, bool]:
    """Do one optimiser step. All processes call this together.

    Args:
        trainer: the network, the loss, the optimiser and the settings.
        micro_batches: this process's portion of the step's clips.
        lr: the learning rate of this step.
        stop: whether this process was asked to stop.

    Returns:
        The values to log, and whether any process was asked to stop.
    """
    step = trainer.state.step
    _set_learning_rate(trainer, lr)
    for listener in trainer.listeners:
        listener.call_before_step(step, trainer.batches.last_step)
    micro_batches = [_change_batch(trainer, batch, index) for index, batch in enumerate(micro_batches)]
    losses, counts, stop_requested = trainer.run_passes(partial(compute_gradients, trainer, stop=stop), micro_batches)
    trainer.strategy.sync_gradients()
    gradient_norm = trainer.run_update(update_weights, trainer, lr)
    values = _collect_logged_values(trainer, losses, list(counts), gradient_norm, micro_batches)
    trainer.optimizer.zero_grad()
    for listener in trainer.listeners:
        listener.call_after_step(step + 1)
    if trainer.average is not None:
        update_ema(trainer.average, trainer.network, compute_ema_decay(trainer.train.ema, step))
    return values, stop_requested


def compute_gradients(
    trainer: Trainer, micro_batches: list[Batch], stop: bool = False
) -> tuple[dict[str, Tensor], dict[str, Tensor], bool]:
    """Accumulate the gradients of a step.

    Returns:
        This process's contribution to each loss term; the terms' label counts; and whether any process must stop.
    """
    cleaned, counts, stop_requested = _synchronize_batches(trainer, micro_batches, stop)
    losses = trainer.run_accumulation(_accumulate_gradients, trainer, cleaned, counts)
    return losses, counts, stop_requested


# -- 1. Agreeing on the clips and their counts -------------------------------------------------------------------------


def _change_batch(trainer: Trainer, batch: Batch, micro_batch_index: int) -> Batch:
    """Apply the `TrainingMethod` to a micro-batch, with reproducible random numbers."""
    accelerator = trainer.accelerator
    step = trainer.state.step
    seed = compute_step_seed(trainer.seed, step, micro_batch_index, accelerator.process_index)
    _set_seed(seed + 1, accelerator.device)  # `prepare_pass` uses `seed` for dropout, which must draw other numbers
    return trainer.method.change_batch(batch, step)


def _synchronize_batches(
    trainer: Trainer, micro_batches: list[Batch], is_stop_requested: bool
) -> tuple[list[MicroBatch], dict[str, Tensor], bool]:
    """Let all processes drop the clips of the same damaged cases, and add up their loss counts.

    Returns:
        The cleaned micro-batches; the count of each loss term over the whole batch, at least 1; and whether any
        process was asked to stop.
    """
    accelerator = trainer.accelerator
    changes = list_readability_changes(trainer, micro_batches)
    cleaned = _drop_damaged_clips(trainer, micro_batches)
    local_counts = _count_labels(trainer, cleaned)
    consensus = _reach_consensus(trainer, is_stop_requested, len(changes), sorted(local_counts))
    # Another process may have found a damaged case of which this one has clips too, so drop and count again.
    if consensus.has_readability_changed:
        record_readability_changes(trainer, changes)
        cleaned = _drop_damaged_clips(trainer, micro_batches)
        local_counts = _count_labels(trainer, cleaned)
    may_terms_differ = consensus.has_readability_changed or not consensus.have_same_terms
    if may_terms_differ:
        terms_by_process = accelerator.gather_objects(list(local_counts))
        terms = sorted({term for process_terms in terms_by_process for term in process_terms})
    else:
        terms = sorted(local_counts)
    return cleaned, _sum_counts(trainer, local_counts, terms), consensus.is_stop_requested


def _reach_consensus(trainer: Trainer, is_stop_requested: bool, num_changes: int, terms: list[str]) -> _Consensus:
    """Combine the state of all processes, with a single max-reduction on the CPU.

    Args:
        trainer: gives access to the other processes.
        is_stop_requested: whether this process was asked to stop.
        num_changes: the number of cases that it has found newly unreadable, or readable again.
        terms: the sorted names of its loss terms. A loss may omit a term for which a batch has no labels.
    """
    # All processes have the same terms if the largest checksum equals the smallest, and min(x) is -max(-x).
    checksum = zlib.crc32(repr(terms).encode())
    with trainer.stop.waiting():  # for the slowest process to load its clips
        any_stop, max_changes, max_checksum, negated_min_checksum = trainer.accelerator.reduce_max(
            [int(is_stop_requested), num_changes, checksum, -checksum]
        )
    return _Consensus(
        is_stop_requested=bool(any_stop),
        has_readability_changed=bool(max_changes),
        have_same_terms=max_checksum == -negated_min_checksum,
    )


def _sum_counts(trainer: Trainer, local_counts: Mapping[str, Tensor], terms: Sequence[str]) -> dict[str, Tensor]:
    """Return the label count of each loss term over all processes, at least 1."""
    zero = torch.zeros((), device=trainer.accelerator.device)
    # `torch.stack` needs at least one tensor. If there is no term, the `zip` below drops that placeholder.
    stacked_counts = torch.stack([local_counts.get(term, zero) for term in terms] or [zero])
    counts = _sum_over_processes(trainer, stacked_counts).clamp(min=1)
    return dict(zip(terms, counts.unbind(), strict=False))


def _drop_damaged_clips(trainer: Trainer, micro_batches: Sequence[Batch]) -> list[MicroBatch]:
    """Remove the clips that failed to load, and all clips of cases that are known to be damaged.

    A case that is only ``unavailable`` may recover, so those of its clips that did load are kept.
    """
    cleaned = []
    damaged_ids = trainer.state.damaged.keys() - trainer.state.unavailable
    for batch in micro_batches:
        readable = drop_clips(batch, damaged_ids)
        if readable is None:
            cleaned.append(MicroBatch(batch, is_usable=False))
        else:
            cleaned.append(MicroBatch(readable, is_usable=True))
    return cleaned


def _count_labels(trainer: Trainer, micro_batches: Sequence[MicroBatch]) -> dict[str, Tensor]:
    """Return the label count of each loss term, summed over this process's micro-batches, on the device.

    Raises:
        PluginError: the loss does not return a dict of single numbers.
    """
    total: dict[str, Tensor] = {}
    method = f"counts(batch) of the loss {trainer.loss_name!r}"
    expected = "the number of labels that each loss term is averaged over, {'term': tensor []}"
    for batch, is_usable in micro_batches:
        for term, returned in require_mapping(trainer.loss.counts(batch), method, expected).items():
            count = send(returned, trainer.accelerator.device, torch.float32)
            if count.numel() != 1:
                raise PluginError(f"{method} returned {term!r} as {list(count.shape)}; it must be a scalar.")
            count = count.reshape(()) if is_usable else count.new_zeros(())
            total[term] = total[term] + count if term in total else count
    return total


def _sum_over_processes(trainer: Trainer, numbers: Tensor) -> Tensor:
    accelerator = trainer.accelerator
    return numbers if accelerator.num_processes == 1 else cast(Tensor, accelerator.reduce(numbers.float(), "sum"))


# -- 2. Forward and backward -------------------------------------------------------------------------------------------


def _accumulate_gradients(
    trainer: Trainer, micro_batches: Sequence[MicroBatch], counts: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Pass each micro-batch forward and backward, and return this process's contribution to each loss term."""
    total: dict[str, Tensor] = {}
    for index, (batch, is_usable) in enumerate(micro_batches):
        batch_norm_context = prepare_pass(trainer, batch, is_usable, index)
        is_last = index == len(micro_batches) - 1  # processes exchange gradients only after the last one
        sync_context = contextlib.nullcontext() if is_last else trainer.accelerator.no_sync(trainer.model)
        with sync_context, batch_norm_context:
            if is_usable:
                losses = trainer.run_micro_batch(backpropagate, trainer, batch, counts)
            else:
                losses = backpropagate(trainer, batch, counts, is_usable=False)
        for term, value in losses.items():
            total[term] = total[term] + value if term in total else value
    return total


def prepare_pass(
    trainer: Trainer, batch: Batch, is_usable: bool, micro_batch_index: int
) -> AbstractContextManager[object]:
    """Seed the forward pass of a micro-batch, and return the context in which to run it.

    That context freezes batch normalisation if unreadable clips have left too little to compute statistics from.
    """
    accelerator = trainer.accelerator
    seed = compute_step_seed(trainer.seed, trainer.state.step, micro_batch_index, accelerator.process_index)
    _set_seed(seed, accelerator.device)
    is_single_survivor = len(batch["case_id"]) == 1 and trainer.batches.micro_batch_size > 1  # the others were dropped
    if not is_usable or is_single_survivor:
        return freeze_batch_norms(trainer.model)
    return contextlib.nullcontext()


def backpropagate(
    trainer: Trainer, batch: Batch, counts: Mapping[str, Tensor], is_usable: bool = True
) -> dict[str, Tensor]:
    """Add the gradients of one micro-batch, and return its contribution to each term of the loss."""
    sums = _compute_loss(trainer, batch, counts)
    # An unusable micro-batch is multiplied by 0 instead of skipped: the backward pass must still run; see `MicroBatch`.
    losses = {term: value / counts[term] if is_usable else 0 * value for term, value in sums.items()}
    # The gradients of the processes will be averaged. Multiply by their number to get the sum.
    total_loss = torch.stack(list(losses.values())).sum()
    trainer.strategy.backward(total_loss * trainer.accelerator.num_processes)
    return {term: value.detach() for term, value in losses.items()}


def _compute_loss(trainer: Trainer, batch: Batch, counts: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Run the network, and return the sum of each loss term. ``counts`` is only used to check the terms' names."""
    with trainer.accelerator.autocast(), describe_batch_on_error(batch):
        outputs = convert_to_fp32(trainer.model(batch))
    if trainer.state.step == 0:
        check_logits(trainer.outputs, outputs)
    return check_loss_terms(trainer.loss_name, trainer.loss(outputs, batch), counts)


@contextlib.contextmanager
def freeze_batch_norms(network: nn.Module) -> Iterator[list[nn.Module]]:
    """Make batch normalisation use its stored statistics and leave them unchanged. Yield the layers that this affects.

    The block must include the backward pass, in which gradient checkpointing repeats the forward pass.
    """
    norms = [
        module
        for module in network.modules()
        if isinstance(module, nn.modules.batchnorm._BatchNorm)
        and module.training
        # SyncBatchNorm exchanges statistics only in training mode, so the other processes would wait forever.
        and not isinstance(module, nn.SyncBatchNorm)
    ]
    try:
        yield [norm.eval() for norm in norms]
    finally:
        for norm in norms:
            norm.train()


def compute_step_seed(seed: int, step: int, micro_batch_index: int, rank: int) -> int:
    """Return the seed for dropout and other random operations in one micro-batch of the process ``rank``."""
    (random_bits,) = np.random.SeedSequence([seed, step, micro_batch_index, rank]).generate_state(1, np.uint64)
    return int(random_bits >> 1)  # 63 bits


def _set_seed(seed: int, device: torch.device) -> None:
    """Seed the CPU and the device. `torch.manual_seed` is slow: it formats a traceback for each unused kind of GPU."""
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        torch.cuda.manual_seed_all(seed)
    elif device.type != "cpu":
        torch.manual_seed(seed)


# -- 3. The update -----------------------------------------------------------------------------------------------------


def update_weights(trainer: Trainer, lr: float | Tensor) -> Tensor:
    """Clip the gradients, take an optimiser step, and return the gradient norm before clipping.

    A CUDA graph passes the learning rate as a tensor, so that it can change between replays.
    """
    if isinstance(lr, Tensor):
        _set_learning_rate(trainer, lr)
    gradient_norm = _clip_gradients(trainer)
    trainer.optimizer.step()
    return gradient_norm


def _set_learning_rate(trainer: Trainer, lr: float | Tensor) -> None:
    for group in trainer.optimizer.param_groups:
        group["lr"] = lr * group.get("lr_scale", 1.0)


def _clip_gradients(trainer: Trainer) -> Tensor:
    """Return the norm of the gradients, and scale them down if it exceeds ``optimizer.clip_norm`` (0: no limit)."""
    accelerator = trainer.accelerator
    max_norm = trainer.clip_norm
    if max_norm or trainer.strategy.is_sharded:  # only this call can find the norm of sharded gradients
        norm = accelerator.clip_grad_norm_(trainer.parameters, max_norm or math.inf)
        # With sharded gradients, the norm is a distributed tensor, which `full_tensor` turns into an ordinary one.
        return cast(Tensor, norm.full_tensor() if hasattr(norm, "full_tensor") else norm)
    accelerator.unscale_gradients()
    return nn.utils.get_total_norm([weight.grad for weight in trainer.parameters if weight.grad is not None])


def _collect_logged_values(
    trainer: Trainer,
    losses: Mapping[str, Tensor],
    terms: Sequence[str],
    gradient_norm: Tensor,
    micro_batches: Sequence[Batch],
) -> StepValues:
    """Add up the terms of the loss over all processes, and send them to the host with the gradient norm."""
    zero = torch.zeros((), device=trainer.accelerator.device)
    summed = _sum_over_processes(trainer, torch.stack([losses.get(term, zero) for term in terms]))
    numbers = torch.cat([summed, send(gradient_norm, summed.device)[None]])
    case_ids = [case_id for batch in micro_batches for case_id in batch["case_id"]]
    values = StepValues(trainer, numbers, terms, local_terms=list(losses), case_ids=case_ids)
    if not numbers.is_cuda:  # nothing is gained by reading them later
        values.read()
    return values


def compute_ema_decay(decay: float, step: int) -> float:
    """Return the EMA decay after ``step`` steps. It warms up, so that the average forgets the initial weights.

    min(decay, (1 + step) / (10 + step)), as in TensorFlow's ``ExponentialMovingAverage`` and timm's ``ModelEmaV3``.
    """
    return min(decay, (1 + step) / (10 + step))


def update_ema(average: nn.Module, network: nn.Module, decay: float) -> None:
    """Update the EMA of the network's parameters in place, and copy its buffers."""
    with torch.no_grad():
        update_average = get_ema_multi_avg_fn(decay)  # type: ignore[no-untyped-call]
        update_average([*average.parameters()], [*network.parameters()], None)
        copy_tensors([*average.buffers()], [*network.buffers()])
