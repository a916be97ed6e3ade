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
from medvid.settings.run import RunConfig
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
    planned_batch_size = _get_planned_batch_size(config)
    with tempfile.TemporaryDirectory() as cache:
        settings = [f"preset={preset}", format_override("cache", cache), *_list_phantom_size_overrides(config)]
        data = clips(model=model, settings=settings, augment=False)
        samples = [data[index % len(data)] for index in range(planned_batch_size)]
    torch.manual_seed(0)
    network = data.create_model()
    freeze(network, composition.model, config.train.trainable)
    loss = create_loss(config.loss.name, data.outputs, **config.loss.settings)

    scan_backend, error = _move_and_compare(network, samples[0], device, dtype)
    row = BenchmarkRow(subject=model, dtype=dtype, backend=scan_backend)
    if error is not None:
        row = row.with_error(error, ERROR_LIMITS[dtype])

    create_optimizer = functools.partial(build_optimizer, config.optimizer, network)
    timing = _time_largest_batch(network, loss, create_optimizer, samples, device, dtype)
    clip = data.info.trained_clip
    size = f"{timing.batch_size} x {clip.frames} x {clip.size[0]} x {clip.size[1]}"
    return [_add_timing(replace(row, size=size), timing, planned_batch_size)]


def _get_planned_batch_size(config: RunConfig) -> int:
    """Return the number of clips in one forward pass of the recipe; 1 if its batch size is chosen automatically."""
    if config.train.batch_size == "auto":
        return 1
    return max(1, int(config.train.batch_size) // config.train.accumulate)


def _list_phantom_size_overrides(config: RunConfig) -> list[str]:
    """Return the overrides that keep the phantom small. Phantoms count either cases or patients."""
    return [f"dataset.{key}={NUM_PATIENTS}" for key in ("cases", "patients") if hasattr(config.dataset.config, key)]


def _move_and_compare(network: nn.Module, sample: Any, device: str, dtype: str) -> tuple[str, float | None]:
    """Move the network to the device, and compare its outputs there with the reference: the CPU in float32.

    Returns:
        The scan backend on the device, which is empty for a network without a scan; and the relative error of the
        outputs, which is None if device and dtype are those of the reference.
    """
    choose_backends(network, torch.device("cpu"))
    expected = _predict_flat(network, collate([sample]), "cpu", "float32")

    precision = "bf16" if dtype == "bfloat16" else "no"
    backend_choice = choose_backends(network.to(device), torch.device(device), precision)
    scan_backend = backend_choice["backend"] if backend_choice else ""
    if (device, dtype) == ("cpu", "float32"):
        return scan_backend, None
    actual = _predict_flat(network, to_device(collate([sample]), torch.device(device)), device, dtype)
    return scan_backend, float((actual - expected).norm() / expected.norm().clamp(min=1e-30))


def _add_timing(row: BenchmarkRow, timing: _StepTiming, planned_batch_size: int) -> BenchmarkRow:
    """Return the row with the time and the memory of a step, and with notes on what went wrong."""
    notes = [row.note] if row.note else []
    if not timing.is_loss_finite:
        notes.append("WRONG: the loss is not finite")
    if timing.batch_size < planned_batch_size:
        notes.append(f"a batch of {planned_batch_size} does not fit")
    failed = row.failed or not timing.is_loss_finite
    return replace(row, ms=timing.ms, peak_mib=timing.peak_mib, note="; ".join(notes), failed=failed)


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
        outputs = _run_network(network.eval(), batch, device, dtype)
        return torch.cat([x.float().flatten() for x in outputs.values()]).cpu()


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
