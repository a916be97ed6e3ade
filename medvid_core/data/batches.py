"""Stack samples into a batch, move it to a device, and take clips out of it.

On its way to the network, a training batch passes through these functions in order:

1. `collate` stacks the samples of the loader. In a *compact* batch, video and mask are still uint8, to save memory.
2. `to_device` moves it to the GPU.
3. `expand_batch` turns a compact video into normalised floats, and its mask into long integers.
4. `drop_clips` removes the clips that could not be read.
"""

import functools
import math
from collections.abc import Container, Mapping, Sequence
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from medvid_core.cases import Batch, Sample
from medvid_core.runtime.transfers import attach_host_copy, on_host, send
from medvid_core.specs import ClipSpec

_MIN_HUGE_PAGE_BYTES = 2**22
_ALIGNMENT_BYTES = 64
_CHUNK_VALUES_PER_THREAD = 2**18
"""Normalisation works in chunks of about this size, which stay in the CPU's cache between its operations."""


def allocate_tensor(shape: Sequence[int], dtype: torch.dtype) -> Tensor:
    """Return an uninitialised tensor on the CPU.

    A large one is allocated by NumPy, which uses huge pages on Linux. With small pages, the page faults would take
    longer than filling the tensor.
    """
    size = math.prod(shape) * dtype.itemsize
    if size < _MIN_HUGE_PAGE_BYTES:
        return torch.empty(shape, dtype=dtype, device="cpu")
    buffer = np.empty(size + _ALIGNMENT_BYTES, np.uint8)
    # Align the memory as PyTorch does. At another alignment, its kernels may round differently.
    offset = -buffer.ctypes.data % _ALIGNMENT_BYTES
    return torch.from_numpy(buffer[offset : offset + size]).view(dtype).view(*shape)


def _stack(tensors: Sequence[Tensor]) -> Tensor:
    """Like ``torch.stack``, but into memory from `allocate_tensor` where that is possible."""
    first = tensors[0]
    is_plain = all(
        type(tensor) is Tensor and tensor.dtype == first.dtype and not tensor.requires_grad for tensor in tensors
    )
    can_preallocate = is_plain and first.device.type == "cpu"
    out = allocate_tensor((len(tensors), *first.shape), first.dtype) if can_preallocate else None
    return torch.stack(list(tensors), out=out)


def normalise_uint8(video: Tensor, spec: ClipSpec) -> Tensor:
    """Return uint8 frames [...,3,H,W] scaled to [0, 1] and normalised, with the same bits on every device."""
    if video.device.type != "cpu":
        return _normalise_by_lookup(video, spec)
    result = allocate_tensor(video.shape, torch.float32)
    mean = result.new_tensor(spec.mean).view(-1, 1, 1)
    std = result.new_tensor(spec.std).view(-1, 1, 1)
    values_per_frame = max(1, math.prod(video.shape[-3:]))
    frames_per_chunk = torch.get_num_threads() * max(1, _CHUNK_VALUES_PER_THREAD // values_per_frame)
    video_chunks = torch.split(video.flatten(0, -4), frames_per_chunk)
    result_chunks = torch.split(result.flatten(0, -4), frames_per_chunk)
    for video_chunk, result_chunk in zip(video_chunks, result_chunks, strict=True):
        result_chunk.copy_(video_chunk).div_(255).sub_(mean).div_(std)
    return result


def _normalise_by_lookup(video: Tensor, spec: ClipSpec) -> Tensor:
    """Normalise with a table computed on the CPU. A GPU may divide by multiplying, and so round differently."""
    table, offsets = _make_lookup_table(tuple(spec.mean), tuple(spec.std), video.device)
    return table.index_select(0, (video + offsets).flatten()).view(video.shape)


@functools.lru_cache(maxsize=8)
def _make_lookup_table(mean: tuple[float, ...], std: tuple[float, ...], device: torch.device) -> tuple[Tensor, Tensor]:
    """Return a table of the normalised value of each byte in each channel, [3 * 256], and each channel's offset in it.

    The offsets are int32 [3,1,1], so that ``video + offsets`` gives the index of every value of a video.
    """
    levels = torch.arange(256, dtype=torch.uint8, device="cpu").expand(1, 3, 1, 256)
    table = normalise_uint8(levels, ClipSpec(mean=mean, std=std)).flatten()
    return send(table, device), send([0, 256, 512], device, torch.int32).view(3, 1, 1)


def expand_batch(batch: Batch, spec: ClipSpec, padding: str) -> Batch:
    """Normalise the uint8 video of a compact batch (see `load_sample`) and widen its mask, on the batch's device."""
    expanded = batch.copy()
    if batch["video"].dtype == torch.uint8:
        expanded["video"] = normalise_uint8(batch["video"], spec)
        if padding == "zero":
            expanded["video"].masked_fill_(~batch["frame_real"][..., None, None, None], 0)
    mask = batch.get("mask")
    if mask is not None and mask.dtype == torch.uint8:
        long_mask = allocate_tensor(mask.shape, torch.long).copy_(mask) if mask.device.type == "cpu" else mask.long()
        expanded["mask"] = attach_host_copy(long_mask, on_host(mask))
    return expanded


def collate(samples: Sequence[Sample]) -> Batch:
    """Stack samples along a leading batch axis; text becomes a list.

    Where a sample lacks a target that others have, it is filled with 0. A missing history is filled with NaN.
    """
    batch: dict[str, Any] = {}
    for key, first in samples[0].items():
        if isinstance(first, Tensor):
            batch[key] = _stack([sample[key] for sample in samples])
        elif not isinstance(first, dict):
            batch[key] = [sample[key] for sample in samples]
    # These entries are dicts by name. For each name, any sample that has it gives the shape and dtype of the filling.
    for key in ("targets", "targets_present", "frame_targets", "frame_targets_present", "history"):
        fill_value = math.nan if key == "history" else 0
        examples: dict[str, Tensor] = {name: value for sample in samples for name, value in sample.get(key, {}).items()}
        batch[key] = {
            name: torch.stack([sample[key].get(name, torch.full_like(value, fill_value)) for sample in samples])
            for name, value in examples.items()
        }
    return cast(Batch, batch)


def to_device(batch: Mapping[str, Any], device: torch.device) -> Batch:
    """Return the batch with every tensor on ``device``, however deeply nested.

    Apple's GPU has no float64, so times stay on the CPU: over years, float32 cannot resolve fractions of a second.
    """
    cpu_keys = {"time_s"} if device.type == "mps" else set()
    return cast(Batch, {key: value if key in cpu_keys else _move_value(value, device) for key, value in batch.items()})


def _move_value(value: Any, device: torch.device) -> Any:
    if isinstance(value, Tensor):
        if device.type == "mps" and value.dtype == torch.float64:
            value = value.float()
        # Only CUDA guarantees that an asynchronous copy ends before it is read, and keeps its source alive until then.
        moved = value.to(device, non_blocking=device.type == "cuda")
        # Losses may read labels on the host (`on_host`). Keeping the original spares them a wait for the GPU. This
        # applies to small tensors and to integer ones, such as masks, but not to a float video.
        may_be_read_on_host = value.ndim <= 3 or not value.is_floating_point()
        return attach_host_copy(moved, value) if may_be_read_on_host else moved
    if isinstance(value, dict):
        return to_device(value, device)
    return [_move_value(item, device) for item in value] if isinstance(value, list) else value


def drop_clips(batch: Batch, cases: Container[str]) -> Batch | None:
    """Return a training batch without unreadable clips and without those of the given cases; None if none is left.

    If there is nothing to remove, the batch itself is returned.
    """
    usable_indices = [
        index
        for index, (case_id, problem) in enumerate(zip(batch["case_id"], batch["problem"], strict=True))
        if not problem and case_id not in cases
    ]
    if len(usable_indices) == len(batch["case_id"]):
        return batch
    return select_clips(batch, usable_indices) if usable_indices else None


def select_clips(value: Any, indices: list[int] | slice) -> Any:
    """Return some clips of a batch, or of one of its entries."""
    if isinstance(value, dict):
        return {key: select_clips(item, indices) for key, item in value.items()}
    if isinstance(indices, slice):
        return value[indices]
    if isinstance(value, Tensor):
        return value[send(indices, value.device, torch.long)]
    return [value[index] for index in indices]
