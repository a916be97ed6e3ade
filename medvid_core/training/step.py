"""One optimiser step, with the same result for any number of processes and micro-batches."""

from __future__ import annotations

import contextlib
import math
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, cast

import numpy as np
import torch
from accelerate.utils import convert_to_fp32
from torch import Tensor, nn

from medvid_core.contract import check_logits, check_parts, given, mapping_of
from medvid_core.data.batches import without
from medvid_core.data.cases import Batch
from medvid_core.errors import DataError, MedvidError, PluginError
from medvid_core.runtime.kernels import cuda_kernels
from medvid_core.runtime.transfers import send
from medvid_core.training.checkpoint import begin_with
from medvid_core.training.optim import average_decay, update_average
from medvid_core.training.session import Session


def step_seed(seed: int, step: int, micro: int, rank: int) -> int:
    """Return the seed of everything random inside the network (dropout, drop path) in one micro-batch."""
    return int(np.random.SeedSequence([seed, step, micro, rank]).generate_state(1, np.uint64)[0] >> 1)


def train_step(session: Session, micro_batches: list[Batch], lr: float, stop: bool) -> tuple[dict[str, float], bool]:
    """Do one optimiser step; return the loss with its parts, and whether any process was asked to stop.

    The loss is ``Σ_part sum / count`` with counts over all processes and micro-batches, so that neither
    accumulation nor the number of processes changes it. (Batch normalisation, where a network has it, sees one
    process's micro-batch at a time.)
    """
    config, step = session.composed.config, session.state.step
    for group in session.optimizer.param_groups:
        group["lr"] = lr * group["lr_scale"]
    usable, counts, stop_requested = _agree(session, micro_batches, stop)
    with cuda_kernels(config.train.tf32, config.train.cudnn_benchmark):
        means = _add_gradients(session, usable, micro_batches, counts)
    values = _read(session, means, list(counts), _gradient_norm(session))
    _require_finite(session, values, micro_batches)
    session.optimizer.step()
    session.optimizer.zero_grad()
    if callable(getattr(type(session.network), "after_step", None)):
        cast(Any, session.network).after_step(step + 1)
    if session.average is not None:
        update_average(session.average, session.network, average_decay(config.train.ema, step))
    return values, stop_requested


def _add_gradients(
    session: Session, usable: Sequence[Batch | None], loaded: Sequence[Batch], counts: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Pass each micro-batch forward and backward; return this process's share of each part of the loss."""
    accelerator, seed = session.accelerator, session.composed.config.seed
    sums: dict[str, Tensor] = {}
    for micro, (batch, whole) in enumerate(zip(usable, loaded, strict=True)):
        _seed(step_seed(seed, session.state.step, micro, accelerator.process_index), accelerator.device)
        with contextlib.nullcontext() if micro == len(loaded) - 1 else accelerator.no_sync(session.model):
            parts = _parts(session, batch, counts) if batch is not None else _nothing(session, whole, counts)
            means = {name: part / counts[name] for name, part in parts.items()}
            # processes average their gradients, while the counts already span them all
            session.strategy.backward(torch.stack(list(means.values())).sum() * accelerator.num_processes)
        if batch is None:  # not earlier: the backward pass may repeat parts of the forward one
            session.model.train()
        for name, value in means.items():
            sums[name] = sums[name] + value.detach() if name in sums else value.detach()
    return sums


def _seed(seed: int, device: torch.device) -> None:
    """Seed the host and the device. `torch.manual_seed` also formats a traceback for each kind of GPU not in use."""
    torch.default_generator.manual_seed(seed)
    if device.type == "cuda":
        torch.cuda.manual_seed_all(seed)
    elif device.type != "cpu":
        torch.manual_seed(seed)


def _gradient_norm(session: Session) -> Tensor:
    """Return the norm of all gradients, and clip them if ``optimizer.clip_norm`` asks for that."""
    config, accelerator = session.composed.config, session.accelerator
    if config.optimizer.clip_norm or config.train.shard:
        norm = accelerator.clip_grad_norm_(session.parameters, config.optimizer.clip_norm or math.inf)
        return cast(Tensor, norm.full_tensor() if hasattr(norm, "full_tensor") else norm)
    accelerator.unscale_gradients()
    return nn.utils.get_total_norm([weight.grad for weight in session.parameters if weight.grad is not None])


def _read(session: Session, means: Mapping[str, Tensor], names: Sequence[str], norm: Tensor) -> dict[str, float]:
    """Return the loss over all processes, its parts if there are several, and the gradient's norm.

    This is the one place where a step waits for the GPU.
    """
    zero = torch.zeros((), device=session.accelerator.device)
    shares = torch.stack([means.get(name, zero) for name in names])
    *summed, length = torch.cat([_summed(session, shares), send(norm, shares.device)[None]]).tolist()
    found = dict(zip(names, summed, strict=True))
    totals = {name: found[name] for name in (*means, *(name for name in names if found[name]))}
    return {"loss": sum(totals.values()), **(totals if len(totals) > 1 else {}), "grad_norm": length}


def _summed(session: Session, numbers: Tensor) -> Tensor:
    """Return the sums over all processes of numbers on the device."""
    accelerator = session.accelerator
    return numbers if accelerator.num_processes == 1 else cast(Tensor, accelerator.reduce(numbers.float(), "sum"))


def _require_finite(session: Session, values: Mapping[str, float], micro_batches: Sequence[Batch]) -> None:
    """Refuse to go on if training has diverged. A gradient scaler skips steps with overflowing gradients by itself."""
    if not math.isfinite(values["loss"]):
        what = f"loss is {values['loss']}"
    elif not math.isfinite(values["grad_norm"]) and session.accelerator.scaler is None:
        what = f"norm of the gradient is {values['grad_norm']}"
    else:
        return
    config, learnt = session.composed.config, begin_with(session.run.directory)
    cases = ", ".join(case for batch in micro_batches for case in batch["case_id"])
    precise = "" if config.train.precision == "no" else ", in float32 (train.precision=no)"
    raise MedvidError(
        f"The {what} at step {session.state.step + 1} (cases {cases}). Start a new run with a lower "
        f"optimizer.lr (here {config.optimizer.lr:g}){precise} or with optimizer.clip_norm=1"
        f"{f'; {learnt} takes over what was learnt' if learnt else ''}."
    )


def _parts(session: Session, batch: Batch, counts: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the sums of the loss, part by part."""
    with session.accelerator.autocast(), given(batch):
        outputs = convert_to_fp32(session.model(batch))
    if session.state.step == 0:
        check_logits(session.info.outputs, outputs)
    return check_parts(session.composed.config.loss.name, session.loss(outputs, batch), counts)


def _nothing(session: Session, batch: Batch, counts: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return zero sums attached to the network for a batch without usable clips: other processes wait for them."""
    for module in session.model.modules():
        if isinstance(module, nn.modules.batchnorm._BatchNorm):  # its statistics must not change either
            module.eval()
    return {name: 0 * part for name, part in _parts(session, batch, counts).items()}


def _agree(
    session: Session, micro_batches: list[Batch], stop: bool
) -> tuple[list[Batch | None], dict[str, Tensor], bool]:
    """Let all processes leave out the clips of the same damaged cases.

    Returns:
        What is left of each micro-batch, None for nothing; the loss counts over all micro-batches and processes, at
        least 1; and whether any process was asked to stop.
    """
    damaged = session.state.damaged
    usable = [without(batch, damaged) for batch in micro_batches]
    found = {
        name: problem
        for batch in micro_batches
        for name, problem in zip(batch["case_id"], batch["problem"], strict=True)
        if problem and name not in damaged
    }
    own = _own_counts(session, usable, micro_batches)
    accelerator, mark = session.accelerator, zlib.crc32(repr(sorted(own)).encode())
    with session.stop.waiting():  # for the slowest process to load its clips
        stopping, unreadable, highest, lowest = accelerator.largest([int(stop), len(found), mark, -mark])
    if unreadable:
        _leave_out(session, found)
        usable = [without(batch, damaged) for batch in micro_batches]
        own = _own_counts(session, usable, micro_batches)
    # a loss may name a part only in batches that have labels for it
    same = highest == -lowest and not unreadable
    names = sorted(own if same else {name for each in accelerator.of_everyone(list(own)) for name in each})
    zero = torch.zeros((), device=accelerator.device)
    counts = _summed(session, torch.stack([own.get(name, zero) for name in names] or [zero])).clamp(min=1)
    return usable, dict(zip(names, counts.unbind(), strict=False)), bool(stopping)


def _own_counts(session: Session, usable: Sequence[Batch | None], loaded: Sequence[Batch]) -> dict[str, Tensor]:
    """Sum the loss counts over this process's micro-batches, on the device, wherever the loss has made them.

    Raises:
        PluginError: they are not a dict of single numbers.
    """
    total: dict[str, Tensor] = {}
    whose = f"counts(batch) of the loss {session.composed.config.loss.name!r}"
    for batch, whole in zip(usable, loaded, strict=True):
        given = session.loss.counts(whole if batch is None else batch)
        for name, count in mapping_of(given, whose, "how many each part is averaged over, {'part': tensor []}").items():
            number = send(count, session.accelerator.device, torch.float32)
            if number.numel() != 1:
                raise PluginError(f"{whose} returned {name!r} as {list(number.shape)}; it must be a scalar.")
            number = number.new_zeros(()) if batch is None else number.reshape(())
            total[name] = total[name] + number if name in total else number
    return total


def _leave_out(session: Session, found: Mapping[str, str]) -> None:
    """Stop learning from cases that any process could not read, and record them.

    They keep their places in the order, so that the order of all other clips stays the same.

    Raises:
        DataError: no training case is left.
    """
    shares, damaged = session.accelerator.of_everyone(found), session.state.damaged
    for name, problem in sorted({name: each for share in shares for name, each in share.items()}.items()):
        damaged[name] = problem
        session.note(f"left out {name} from step {session.state.step + 1} on: {problem}")
    session.run.add_damaged(damaged)
    used = {session.data.splits["train"][item.case].case_id for item in session.items}
    if used <= damaged.keys():
        raise DataError(f"No training case can be read. The last error: {problem}")
