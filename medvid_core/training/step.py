"""One optimiser step.

`train_step` does the following:

1. It tells the network and the loss which step begins, and lets the trainer's `TrainingMethod` change the clips. It
   drops those that could not be read, and counts the labels in what remains, over all processes.
2. It passes each micro-batch forward and backward, so that the gradients add up. If the GPU's memory runs out,
   `Trainer.run_passes` may begin again with smaller micro-batches.
3. It limits the norm of the gradients if asked to, and updates the weights and their moving average.

Nothing in a step waits for a GPU. The values to log come back later (`medvid_core.training.values`).

A loss has one or more named parts, such as Dice and cross-entropy. Before the forward pass, ``loss.counts(batch)``
gives a *count* for each part, such as the number of labelled pixels. After it, ``loss(outputs, batch)`` gives a *sum*,
such as the cross-entropy summed over these pixels. The step minimises the total of sum / count over the parts, where
each count covers the whole batch. Averaging the micro-batches' own means instead would make the result depend on how
the batch is divided, because clips have different numbers of labels. (Batch normalisation, if a network has it, still
sees one micro-batch at a time.)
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
from medvid_core.contract import check_logits, check_loss_parts, describe_batch_on_error, mapping_of
from medvid_core.data.batches import drop_clips
from medvid_core.errors import PluginError
from medvid_core.runtime.transfers import copy_tensors, send
from medvid_core.training.trainer import Trainer
from medvid_core.training.unreadable import list_changes, record_changes
from medvid_core.training.values import StepValues


class MicroBatch(NamedTuple):
    """A micro-batch without its unreadable clips.

    If no clip is left, ``is_usable`` is false and ``batch`` holds the clips as they were loaded. They still pass
    through the network, with a loss of zero, because the other processes wait for this one's gradients.
    """

    batch: Batch
    is_usable: bool


def train_step(trainer: Trainer, micro_batches: list[Batch], lr: float, stop: bool) -> tuple[StepValues, bool]:
    """Do one optimiser step. All processes call this together.

    Args:
        trainer: the network, the loss, the optimiser and the settings.
        micro_batches: this process's share of the step's clips.
        lr: the learning rate of this step.
        stop: whether this process was asked to stop.

    Returns:
        The values to log, and whether any process was asked to stop.
    """
    step = trainer.state.step
    _set_learning_rate(trainer, lr)
    for listener in trainer.listeners:
        listener.announce_step(step, trainer.batches.last_step)
    micro_batches = [_change_batch(trainer, batch, number) for number, batch in enumerate(micro_batches)]
    losses, counts, stop_requested = trainer.run_passes(partial(compute_gradients, trainer, stop=stop), micro_batches)
    trainer.strategy.share_gradients()
    gradient_norm = trainer.run_update(update_weights, trainer, lr)
    values = _collect_logged_values(trainer, losses, list(counts), gradient_norm, micro_batches)
    trainer.optimizer.zero_grad()
    for listener in trainer.listeners:
        listener.report_step(step + 1)
    if trainer.average is not None:
        update_average(trainer.average, trainer.network, average_decay(trainer.train.ema, step))
    return values, stop_requested


def compute_gradients(
    trainer: Trainer, micro_batches: list[Batch], stop: bool = False
) -> tuple[dict[str, Tensor], dict[str, Tensor], bool]:
    """Add the gradients of a step. Return this process's parts of the loss, their counts, and whether any must stop."""
    cleaned, counts, stop_requested = _synchronize_batches(trainer, micro_batches, stop)
    return trainer.run_accumulation(_accumulate_gradients, trainer, cleaned, counts), counts, stop_requested


# -- 1. Agreeing on the clips and their counts -------------------------------------------------------------------------


def _change_batch(trainer: Trainer, batch: Batch, number: int) -> Batch:
    accelerator = trainer.accelerator
    step = trainer.state.step
    seed = compute_step_seed(trainer.seed, step, number, accelerator.process_index)
    _set_seed(seed + 1, accelerator.device)  # dropout gets the seed itself
    return trainer.method.change_batch(batch, step)


def _synchronize_batches(
    trainer: Trainer, micro_batches: list[Batch], stop_asked_here: bool
) -> tuple[list[MicroBatch], dict[str, Tensor], bool]:
    """Let all processes drop the clips of the same damaged cases, and add up their loss counts.

    Returns:
        The cleaned micro-batches; the count of each part of the loss over the whole batch, at least 1; and whether any
        process was asked to stop.
    """
    accelerator = trainer.accelerator
    changes = list_changes(trainer, micro_batches)
    cleaned = _drop_damaged_clips(trainer, micro_batches)
    local_counts = _count_labels(trainer, cleaned)
    # A loss may leave out a part for which a batch has no labels, so processes may name different parts. They name the
    # same ones if their largest and smallest checksum are equal. Since max(-x) gives the smallest, one reduction, which
    # stays on the CPU, answers all three questions: whether to stop, whether a case failed, and whether parts differ.
    checksum = zlib.crc32(repr(sorted(local_counts)).encode())
    with trainer.stop.waiting():  # for the slowest process to load its clips
        any_stop, any_change, largest, minus_smallest = accelerator.reduce_max(
            [int(stop_asked_here), len(changes), checksum, -checksum]
        )
    if any_change:
        record_changes(trainer, changes)
        cleaned = _drop_damaged_clips(trainer, micro_batches)
        local_counts = _count_labels(trainer, cleaned)
    if any_change or largest != -minus_smallest:
        parts = sorted({part for names in accelerator.gather_objects(list(local_counts)) for part in names})
    else:
        parts = sorted(local_counts)
    zero = torch.zeros((), device=accelerator.device)
    counts = _sum_over_processes(trainer, torch.stack([local_counts.get(part, zero) for part in parts] or [zero]))
    return cleaned, dict(zip(parts, counts.clamp(min=1).unbind(), strict=False)), bool(any_stop)


def _drop_damaged_clips(trainer: Trainer, micro_batches: Sequence[Batch]) -> list[MicroBatch]:
    cleaned = []
    lost = trainer.state.damaged.keys() - trainer.state.unavailable
    for batch in micro_batches:
        rest = drop_clips(batch, lost)
        cleaned.append(MicroBatch(batch, is_usable=False) if rest is None else MicroBatch(rest, is_usable=True))
    return cleaned


def _count_labels(trainer: Trainer, micro_batches: Sequence[MicroBatch]) -> dict[str, Tensor]:
    """Return the count of each part of the loss, added up over this process's micro-batches, on the device.

    Raises:
        PluginError: the loss does not return a dict of single numbers.
    """
    total: dict[str, Tensor] = {}
    method = f"counts(batch) of the loss {trainer.loss_name!r}"
    expected = "how many each part is averaged over, {'part': tensor []}"
    for batch, is_usable in micro_batches:
        for part, returned in mapping_of(trainer.loss.counts(batch), method, expected).items():
            count = send(returned, trainer.accelerator.device, torch.float32)
            if count.numel() != 1:
                raise PluginError(f"{method} returned {part!r} as {list(count.shape)}; it must be a scalar.")
            count = count.reshape(()) if is_usable else count.new_zeros(())
            total[part] = total[part] + count if part in total else count
    return total


def _sum_over_processes(trainer: Trainer, numbers: Tensor) -> Tensor:
    accelerator = trainer.accelerator
    return numbers if accelerator.num_processes == 1 else cast(Tensor, accelerator.reduce(numbers.float(), "sum"))


# -- 2. Forward and backward -------------------------------------------------------------------------------------------


def _accumulate_gradients(
    trainer: Trainer, micro_batches: Sequence[MicroBatch], counts: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Pass each micro-batch forward and backward, and return this process's share of each part of the loss."""
    total: dict[str, Tensor] = {}
    for number, (batch, is_usable) in enumerate(micro_batches):
        statistics = prepare_pass(trainer, batch, is_usable, number)
        is_last = number == len(micro_batches) - 1  # processes exchange gradients only after the last one
        with contextlib.nullcontext() if is_last else trainer.accelerator.no_sync(trainer.model), statistics:
            if is_usable:
                losses = trainer.run_micro_batch(backpropagate, trainer, batch, counts)
            else:
                losses = backpropagate(trainer, batch, counts, is_usable=False)
        for part, value in losses.items():
            total[part] = total[part] + value if part in total else value
    return total


def prepare_pass(trainer: Trainer, batch: Batch, is_usable: bool, number: int) -> AbstractContextManager[object]:
    """Seed the pass of a step's micro-batch ``number``, and return the context in which to run it."""
    accelerator = trainer.accelerator
    seed = compute_step_seed(trainer.seed, trainer.state.step, number, accelerator.process_index)
    _set_seed(seed, accelerator.device)
    is_left_alone = len(batch["case_id"]) == 1 < trainer.batches.clips_at_once  # the other clips were unreadable
    return contextlib.nullcontext() if is_usable and not is_left_alone else freeze_batch_norms(trainer.model)


def backpropagate(
    trainer: Trainer, batch: Batch, counts: Mapping[str, Tensor], is_usable: bool = True
) -> dict[str, Tensor]:
    """Add the gradients of one micro-batch, and return its contribution to each term of the loss."""
    sums = _compute_loss(trainer, batch, counts)
    losses = {term: value / counts[term] if is_usable else 0 * value for term, value in sums.items()}
    # The gradients of the processes will be averaged. Multiply by their number to get the sum.
    trainer.strategy.backward(torch.stack(list(losses.values())).sum() * trainer.accelerator.num_processes)
    return {term: value.detach() for term, value in losses.items()}


def _compute_loss(trainer: Trainer, batch: Batch, counts: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Run the network, and return the sum of each part of the loss. ``counts`` only tells which parts may occur."""
    with trainer.accelerator.autocast(), describe_batch_on_error(batch):
        outputs = convert_to_fp32(trainer.model(batch))
    if trainer.state.step == 0:
        check_logits(trainer.outputs, outputs)
    return check_loss_parts(trainer.loss_name, trainer.loss(outputs, batch), counts)


@contextlib.contextmanager
def freeze_batch_norms(network: nn.Module) -> Iterator[list[nn.Module]]:
    """Make batch normalisation use its stored statistics and leave them unchanged. Yield the layers that this affects.

    The block must include the backward pass, in which gradient checkpointing repeats the forward pass.
    """
    norms = [each for each in network.modules() if isinstance(each, nn.modules.batchnorm._BatchNorm) and each.training]
    norms = [each for each in norms if not isinstance(each, nn.SyncBatchNorm)]  # the other processes wait in these
    try:
        yield [norm.eval() for norm in norms]
    finally:
        for norm in norms:
            norm.train()


def compute_step_seed(seed: int, step: int, micro: int, rank: int) -> int:
    """Return the seed for dropout and the like, for micro-batch number ``micro`` of the process ``rank``."""
    return int(np.random.SeedSequence([seed, step, micro, rank]).generate_state(1, np.uint64)[0] >> 1)


def _set_seed(seed: int, device: torch.device) -> None:
    """Seed the CPU and the device. `torch.manual_seed` is slow: it formats a traceback for each unused kind of GPU."""
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        torch.cuda.manual_seed_all(seed)
    elif device.type != "cpu":
        torch.manual_seed(seed)


# -- 3. The update -----------------------------------------------------------------------------------------------------


def update_weights(trainer: Trainer, lr: float | Tensor) -> Tensor:
    """Let the optimiser take its step, and return the norm that the gradients had.

    A CUDA graph passes the learning rate as a tensor, so that it can change between replays.
    """
    if isinstance(lr, Tensor):
        _set_learning_rate(trainer, lr)
    gradient_norm = _limit_gradient_norm(trainer)
    trainer.optimizer.step()
    return gradient_norm


def _set_learning_rate(trainer: Trainer, lr: float | Tensor) -> None:
    for group in trainer.optimizer.param_groups:
        group["lr"] = lr * group.get("lr_scale", 1.0)


def _limit_gradient_norm(trainer: Trainer) -> Tensor:
    """Return the norm of the gradients, and scale them down if it exceeds ``optimizer.clip_norm`` (0: no limit)."""
    accelerator = trainer.accelerator
    limit = trainer.clip_norm
    if limit or trainer.strategy.is_sharded:  # only this call can find the norm of sharded gradients
        norm = accelerator.clip_grad_norm_(trainer.parameters, limit or math.inf)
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
    values = StepValues(trainer, numbers, terms, own_terms=list(losses), case_ids=case_ids)
    if not numbers.is_cuda:  # nothing is gained by reading them later
        values.read()
    return values


def average_decay(decay: float, step: int) -> float:
    """Return the decay of the moving average after ``step`` steps: lower at first, or it would keep the random start.

    min(decay, (1 + step) / (10 + step)), as in TensorFlow's ``ExponentialMovingAverage`` and timm's ``ModelEmaV3``.
    """
    return min(decay, (1 + step) / (10 + step))


def update_average(average: nn.Module, network: nn.Module, decay: float) -> None:
    """Move the average of the parameters; buffers are copied."""
    with torch.no_grad():
        get_ema_multi_avg_fn(decay)([*average.parameters()], [*network.parameters()], None)  # type: ignore[no-untyped-call]
        copy_tensors([*average.buffers()], [*network.buffers()])
