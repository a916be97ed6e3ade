"""One optimiser step.

`train_step` does the following:

1. It calls ``before_step`` of the network and the loss. A plugin's `TrainingMethod`, such as semi-supervised training,
   may then change the clips. Clips that could not be read are dropped, and the labels of the others are counted.
2. It passes each micro-batch forward and backward, so that the gradients accumulate. If the GPU's memory runs out,
   `Trainer.run_passes` may begin again with smaller micro-batches.
3. It clips the gradients if that is configured, and updates the weights and their exponential moving average (EMA).

A step never synchronises with the GPU. The values to log are read later (`medvid_core.training.values`).

The trainer has four *wrappers*, its ``run_…`` fields. Each gets a function and its arguments, and by default
just calls it: ``trainer.run_update(update_weights, trainer, lr)`` is ``update_weights(trainer, lr)``. The package
``medvid`` sets other wrappers, for the purposes on the right::

    train_step
        run_passes → compute_gradients                    retries if memory runs out
            run_accumulation → _accumulate_gradients      may substitute another loss
                run_micro_batch → backpropagate           may replay a CUDA graph
        run_update → update_weights                       may replay a CUDA graph

``trainer.network`` is the plain module; ``trainer.model`` is it inside DistributedDataParallel, if that is used.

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
from medvid_core.contract import check_logits, check_loss_terms, describe_batch_on_error
from medvid_core.runtime.transfers import copy_tensors, send
from medvid_core.training.counting import MicroBatch, prepare_batch, sum_over_processes
from medvid_core.training.trainer import Trainer
from medvid_core.training.values import StepValues


class PassResults(NamedTuple):
    """The results of the forward and backward passes of a step, apart from the gradients.

    Attributes:
        losses: this process's contribution to each loss term.
        counts: the label count of each term, over all processes.
        is_stop_requested: whether any process was asked to stop.
    """

    losses: dict[str, Tensor]
    counts: dict[str, Tensor]
    is_stop_requested: bool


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
    for listener in trainer.listeners:  # such as the network and the loss
        listener.call_before_step(step, trainer.batches.last_step)
    micro_batches = [_apply_training_method(trainer, batch, index) for index, batch in enumerate(micro_batches)]

    forward_and_backward = partial(compute_gradients, trainer, stop=stop)
    results: PassResults = trainer.run_passes(forward_and_backward, micro_batches)
    trainer.strategy.sync_gradients()

    gradient_norm = trainer.run_update(update_weights, trainer, lr)
    values = _collect_logged_values(trainer, results, gradient_norm, micro_batches)
    trainer.optimizer.zero_grad()
    for listener in trainer.listeners:
        listener.call_after_step(step + 1)
    if trainer.average is not None:
        update_ema(trainer.average, trainer.network, compute_ema_decay(trainer.train.ema, step))
    return values, results.is_stop_requested


def compute_gradients(trainer: Trainer, micro_batches: list[Batch], stop: bool = False) -> PassResults:
    """Drop unreadable clips, and accumulate the gradients of the others. ``stop`` is as in `train_step`."""
    prepared = prepare_batch(trainer, micro_batches, is_stop_requested=stop)
    losses = trainer.run_accumulation(_accumulate_gradients, trainer, prepared.micro_batches, prepared.counts)
    return PassResults(losses, prepared.counts, prepared.is_stop_requested)


def _apply_training_method(trainer: Trainer, batch: Batch, micro_batch_index: int) -> Batch:
    """Apply the `TrainingMethod` to a micro-batch, with reproducible random numbers."""
    accelerator = trainer.accelerator
    step = trainer.state.step
    seed = compute_step_seed(trainer.seed, step, micro_batch_index, accelerator.process_index)
    _set_seed(seed + 1, accelerator.device)  # `prepare_pass` uses `seed` for dropout, which must draw other numbers
    return trainer.method.change_batch(batch, step)


# -- Forward and backward ----------------------------------------------------------------------------------------------


def _accumulate_gradients(
    trainer: Trainer, micro_batches: Sequence[MicroBatch], counts: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Pass each micro-batch forward and backward, and return this process's contribution to each loss term.

    A micro-batch is not ``is_usable`` if none of its clips could be read. It then contributes a loss of zero.
    """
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
    has_shrunk_to_one_clip = len(batch["case_id"]) == 1 and trainer.batches.micro_batch_size > 1
    if not is_usable or has_shrunk_to_one_clip:
        return freeze_batch_norms(trainer.model)
    return contextlib.nullcontext()


def backpropagate(
    trainer: Trainer, batch: Batch, counts: Mapping[str, Tensor], is_usable: bool = True
) -> dict[str, Tensor]:
    """Add the gradients of one micro-batch, and return its contribution to each term of the loss."""
    sums = _compute_loss(trainer, batch, counts)
    if is_usable:
        losses = {term: loss_sum / counts[term] for term, loss_sum in sums.items()}
    else:  # the backward pass must run even so, because the other processes wait for this one's gradients
        losses = {term: 0 * loss_sum for term, loss_sum in sums.items()}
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
    norms: list[nn.Module] = [
        module
        for module in network.modules()
        if isinstance(module, nn.modules.batchnorm._BatchNorm)
        and module.training
        # SyncBatchNorm exchanges statistics only in training mode. If it were frozen, the other processes would hang.
        and not isinstance(module, nn.SyncBatchNorm)
    ]
    try:
        for norm in norms:
            norm.eval()
        yield norms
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


# -- The update --------------------------------------------------------------------------------------------------------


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
    trainer: Trainer, results: PassResults, gradient_norm: Tensor, micro_batches: Sequence[Batch]
) -> StepValues:
    """Add up the terms of the loss over all processes, and pack them with the gradient norm into one tensor."""
    terms = list(results.counts)  # those of all processes; this one may lack some
    zero = torch.zeros((), device=trainer.accelerator.device)
    local_losses = torch.stack([results.losses.get(term, zero) for term in terms])
    total_losses = sum_over_processes(trainer, local_losses)
    gradient_norm = send(gradient_norm, total_losses.device)
    numbers = torch.cat([total_losses, gradient_norm.unsqueeze(0)])  # [term 1, …, term n, gradient norm]
    case_ids = [case_id for batch in micro_batches for case_id in batch["case_id"]]
    values = StepValues(trainer, numbers, terms, local_terms=list(results.losses), case_ids=case_ids)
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
