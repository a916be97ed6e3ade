"""Stack samples into a batch, move it to a device, and take clips out of it."""

from __future__ import annotations

import math
from collections.abc import Container, Mapping, Sequence
from typing import Any, cast

import torch
from torch import Tensor

from medvid_core.data.cases import Batch, Sample
from medvid_core.runtime.transfers import keep_original


def collate(samples: Sequence[Sample]) -> Batch:
    """Stack samples along a leading batch axis; text becomes a list.

    A target that a sample lacks is zero there, a history NaN.
    """
    batch: dict[str, Any] = {}
    for key, first in samples[0].items():
        if isinstance(first, Tensor):
            batch[key] = torch.stack([sample[key] for sample in samples])
        elif not isinstance(first, dict):
            batch[key] = [sample[key] for sample in samples]
    for key in ("targets", "targets_present", "frame_targets", "frame_targets_present", "history"):
        absent = math.nan if key == "history" else 0
        found: dict[str, Tensor] = {name: value for sample in samples for name, value in sample.get(key, {}).items()}
        batch[key] = {
            name: torch.stack([sample[key].get(name, torch.full_like(value, absent)) for sample in samples])
            for name, value in found.items()
        }
    return cast(Batch, batch)


def to_device(batch: Mapping[str, Any], device: torch.device) -> Batch:
    """Return the batch with every tensor on ``device``, however deeply nested.

    Apple's GPU has no float64, so times stay on the CPU: over years, float32 cannot resolve fractions of a second.
    """
    stays = {"time_s"} if device.type == "mps" else set()
    return cast(Batch, {key: value if key in stays else _moved(value, device) for key, value in batch.items()})


def _moved(value: Any, device: torch.device) -> Any:
    if isinstance(value, Tensor):
        if device.type == "mps" and value.dtype == torch.float64:
            value = value.float()
        moved = value.to(device, non_blocking=True)
        return keep_original(moved, value) if value.ndim <= 2 or not value.is_floating_point() else moved
    if isinstance(value, dict):
        return to_device(value, device)
    return [_moved(item, device) for item in value] if isinstance(value, list) else value


def without(batch: Batch, cases: Container[str]) -> Batch | None:
    """Return a training batch without unreadable clips and without those of the given cases; None if none is left.

    If there is nothing to remove, the batch itself is returned.
    """
    kept = [
        place
        for place, (name, problem) in enumerate(zip(batch["case_id"], batch["problem"], strict=True))
        if not problem and name not in cases
    ]
    if len(kept) == len(batch["case_id"]):
        return batch
    return _chosen(batch, kept) if kept else None


def _chosen(value: Any, places: list[int]) -> Any:
    if isinstance(value, dict):
        return {key: _chosen(item, places) for key, item in value.items()}
    return value[places] if isinstance(value, Tensor) else [value[place] for place in places]
