"""One training step of a model of medvid, with random weights, on clips of its phantom."""

import functools
import math
import tempfile
from dataclasses import replace

import torch
from torch import Tensor, nn

from medvid import clips, create_loss
from medvid.settings.composition import compose
from medvid.settings.parsing import as_word
from medvid.system.devices import choose_backends
from medvid.system.environment import measure_process_peak_mib
from medvid.training.optimizer import build_optimizer, freeze
from medvid_core import Batch, Loss
from medvid_core.data.batches import collate, to_device
from medvid_core.plugins import registry
from medvid_scan.timing import Row, median_ms, out_of_memory, peak_mib, reset_peak

LIMITS = {"float32": 1e-2, "bfloat16": 1e-1}
"""Largest allowed distance of the outputs from the CPU's. On recent GPUs, convolutions in float32 round to TF32."""

PATIENTS = 8
"""Size of the phantom: a batch is enough."""


def step_rows(model: str, preset: str, device: str, dtype: str) -> list[Row]:
    """Measure network, loss, backward pass and optimiser at the recipe's batch size, or the largest half that fits."""
    composed = compose(registry(), model, None, [f"preset={preset}"])
    config = composed.config
    few = [f"dataset.{key}={PATIENTS}" for key in ("cases", "patients") if hasattr(config.dataset.config, key)]
    planned = (
        max(1, int(config.train.batch_size) // config.train.accumulate) if config.train.batch_size != "auto" else 1
    )
    with tempfile.TemporaryDirectory() as cache:
        data = clips(model=model, settings=[f"preset={preset}", as_word("cache", cache), *few], augment=False)
        samples = [data[index % len(data)] for index in range(planned)]
    torch.manual_seed(0)
    network = data.create_model()
    freeze(network, composed.model, config.train.trainable)
    loss = create_loss(config.loss.name, data.outputs, **config.loss.settings)

    choose_backends(network, torch.device("cpu"))
    wanted = _predicted(network, collate(samples[:1]), "cpu", "float32")
    scan = choose_backends(network.to(device), torch.device(device), "bf16" if dtype == "bfloat16" else "no")
    row = Row(subject=model, dtype=dtype, backend=scan["backend"] if scan else "")
    if (device, dtype) != ("cpu", "float32"):
        found = _predicted(network, to_device(collate(samples[:1]), torch.device(device)), device, dtype)
        row = row.judged(float((found - wanted).norm() / wanted.norm().clamp(min=1e-30)), LIMITS[dtype])

    size = planned
    while True:
        try:
            batch = to_device(collate(samples[:size]), torch.device(device))
            optimizer = build_optimizer(config.optimizer, network)
            step = functools.partial(_step, network.train(), loss, optimizer, batch, device, dtype)
            reset_peak(device)
            ms = median_ms(step, device)
            peak, finite = peak_mib(device) or measure_process_peak_mib(), math.isfinite(step())
            break
        except Exception as error:
            if size == 1 or not out_of_memory(error):
                raise
        size //= 2
        network.zero_grad()
    notes = [row.note, "" if finite else "WRONG: the loss is not finite"]
    notes += [f"a batch of {planned} does not fit"] if size < planned else []
    clip = data.info.trained_clip
    shape = f"{size} x {clip.frames} x {clip.size[0]} x {clip.size[1]}"
    note = "; ".join(filter(None, notes))
    return [replace(row, size=shape, ms=ms, peak_mib=peak, note=note, failed=row.failed or not finite)]


def _outputs(network: nn.Module, batch: Batch, device: str, dtype: str) -> dict[str, Tensor]:
    with torch.autocast(torch.device(device).type, torch.bfloat16, enabled=dtype == "bfloat16"):
        return {name: x.float() if x.is_floating_point() else x for name, x in network(batch).items()}


def _predicted(network: nn.Module, batch: Batch, device: str, dtype: str) -> Tensor:
    """Return all outputs in evaluation mode, as one vector on the CPU."""
    with torch.no_grad():
        return torch.cat([x.float().flatten() for x in _outputs(network.eval(), batch, device, dtype).values()]).cpu()


def _step(
    network: nn.Module, loss: Loss, optimizer: torch.optim.Optimizer, batch: Batch, device: str, dtype: str
) -> Tensor:
    """Train on a batch, and return the loss without waiting for it."""
    sums, counts = loss(_outputs(network, batch, device, dtype), batch), loss.counts(batch)
    total = torch.stack([part / counts[name].clamp(min=1) for name, part in sums.items()]).sum()
    total.backward()  # type: ignore[no-untyped-call]
    optimizer.step()
    optimizer.zero_grad()
    return total.detach()
