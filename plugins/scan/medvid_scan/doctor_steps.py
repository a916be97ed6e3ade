"""Benchmark one training step of a model, with random weights, on clips of its phantom (synthetic data set)."""

import functools
import math
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from medvid import clips, create_loss
from medvid.settings.composition import resolve_config
from medvid.settings.parsing import format_override
from medvid.system.devices import choose_backends
from medvid.system.environment import measure_process_peak_mib
from medvid.training.optimizer import build_optimizer, freeze
from medvid_core import Batch, Loss
from medvid_core.data.batches import collate, to_device
from medvid_core.plugins import registry
from medvid_scan.timing import BenchmarkRow, get_peak_mib, is_out_of_memory, measure_median_ms, reset_peak

ERROR_LIMITS = {"float32": 1e-2, "bfloat16": 1e-1}
"""Largest allowed distance of the outputs from the CPU's. On recent GPUs, convolutions in float32 round to TF32."""

NUM_PATIENTS = 8
"""The size of the phantom; it needs to fill only one batch."""


class _StepTiming(NamedTuple):
    """The median time and peak memory of a training step, at the batch size that fitted into memory."""

    batch_size: int
    ms: float
    peak_mib: float | None
    is_loss_finite: bool


def benchmark_training_step(model: str, preset: str, device: str, dtype: str) -> list[BenchmarkRow]:
    """Time forward pass, loss, backward pass and optimiser. The recipe's batch size is halved until it fits."""
    composition = resolve_config(registry(), model, None, [f"preset={preset}"])
    config = composition.config
    size_overrides = [
        f"dataset.{key}={NUM_PATIENTS}" for key in ("cases", "patients") if hasattr(config.dataset.config, key)
    ]
    planned_batch_size = 1
    if config.train.batch_size != "auto":
        planned_batch_size = max(1, int(config.train.batch_size) // config.train.accumulate)
    with tempfile.TemporaryDirectory() as cache:
        data = clips(
            model=model, settings=[f"preset={preset}", format_override("cache", cache), *size_overrides], augment=False
        )
        samples = [data[index % len(data)] for index in range(planned_batch_size)]
    torch.manual_seed(0)
    network = data.create_model()
    freeze(network, composition.model, config.train.trainable)
    loss = create_loss(config.loss.name, data.outputs, **config.loss.settings)

    choose_backends(network, torch.device("cpu"))
    # The outputs on the CPU in float32 are the reference for this device and dtype.
    expected = _predict_flat(network, collate(samples[:1]), "cpu", "float32")
    scan = choose_backends(network.to(device), torch.device(device), "bf16" if dtype == "bfloat16" else "no")
    row = BenchmarkRow(subject=model, dtype=dtype, backend=scan["backend"] if scan else "")
    if (device, dtype) != ("cpu", "float32"):
        actual = _predict_flat(network, to_device(collate(samples[:1]), torch.device(device)), device, dtype)
        row = row.with_error(float((actual - expected).norm() / expected.norm().clamp(min=1e-30)), ERROR_LIMITS[dtype])

    create_optimizer = functools.partial(build_optimizer, config.optimizer, network)
    timing = _time_largest_batch(network, loss, create_optimizer, samples, device, dtype)

    notes = [row.note]
    if not timing.is_loss_finite:
        notes.append("WRONG: the loss is not finite")
    if timing.batch_size < planned_batch_size:
        notes.append(f"a batch of {planned_batch_size} does not fit")
    note = "; ".join(filter(None, notes))
    clip = data.info.trained_clip
    shape = f"{timing.batch_size} x {clip.frames} x {clip.size[0]} x {clip.size[1]}"
    failed = row.failed or not timing.is_loss_finite
    return [replace(row, size=shape, ms=timing.ms, peak_mib=timing.peak_mib, note=note, failed=failed)]


def _time_largest_batch(
    network: nn.Module,
    loss: Loss,
    create_optimizer: Callable[[], torch.optim.Optimizer],
    samples: Sequence[Any],
    device: str,
    dtype: str,
) -> _StepTiming:
    """Time a training step on all samples, halving the batch whenever it runs out of memory."""
    batch_size = len(samples)
    while True:
        try:
            batch = to_device(collate(samples[:batch_size]), torch.device(device))
            optimizer = create_optimizer()
            step = functools.partial(_train_step, network.train(), loss, optimizer, batch, device, dtype)
            reset_peak(device)
            ms = measure_median_ms(step, device)
            peak_mib = get_peak_mib(device) or measure_process_peak_mib()
            return _StepTiming(batch_size, ms, peak_mib, is_loss_finite=math.isfinite(step()))
        except Exception as error:
            if batch_size == 1 or not is_out_of_memory(error):
                raise
        batch_size //= 2
        network.zero_grad()


def _run_network(network: nn.Module, batch: Batch, device: str, dtype: str) -> dict[str, Tensor]:
    with torch.autocast(torch.device(device).type, torch.bfloat16, enabled=dtype == "bfloat16"):
        return {name: x.float() if x.is_floating_point() else x for name, x in network(batch).items()}


def _predict_flat(network: nn.Module, batch: Batch, device: str, dtype: str) -> Tensor:
    """Return all outputs in evaluation mode, as one vector on the CPU."""
    with torch.no_grad():
        return torch.cat(
            [x.float().flatten() for x in _run_network(network.eval(), batch, device, dtype).values()]
        ).cpu()


def _train_step(
    network: nn.Module, loss: Loss, optimizer: torch.optim.Optimizer, batch: Batch, device: str, dtype: str
) -> Tensor:
    """Train on a batch, and return the loss without synchronising the device."""
    sums = loss(_run_network(network, batch, device, dtype), batch)
    counts = loss.counts(batch)
    total = torch.stack([term / counts[name].clamp(min=1) for name, term in sums.items()]).sum()
    total.backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    optimizer.zero_grad()
    return total.detach()
