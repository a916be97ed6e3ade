"""Run a network on the windows of one or several videos, splitting the batch if the GPU runs out of memory.

A `NetworkCall` is one video's request. `NetworkCall.run` computes it alone, and `NetworkCall.run_with` together with
the requests of other videos (see ``groups``). After an out-of-memory error, the model's `BatchLimit` is lowered, so
that later calls are split before they fail.
"""

from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any
from weakref import WeakKeyDictionary

import torch
from accelerate.utils import recursively_apply
from torch import Tensor, nn

from medvid.prediction.batching.sizes import BatchLimit, choose_gpu_batch_size, round_up_batch
from medvid.system.gpu_errors import is_out_of_memory
from medvid_core.contract import describe_batch_on_error
from medvid_core.data.batches import collate, expand_batch, to_device
from medvid_core.data.cases import Batch, Sample
from medvid_core.data.loader import ClipPlan
from medvid_core.inference.sliding_windows import OutputSelector, SlidingWindows

NetworkResult = tuple[Tensor, Mapping[str, Tensor]]
"""The normalised frames of some windows, and what is kept of the network's outputs. Both are on the device."""

_limits = WeakKeyDictionary[object, BatchLimit]()
"""The batch limit of each model. An entry lives as long as its model."""


def upload(samples: Sequence[Sample], clips: ClipPlan, device: torch.device) -> Batch:
    """Collate samples into a batch on the device. Compact ones are transferred as uint8, and normalised there."""
    batch = collate(samples)
    if device.type == "cuda":  # from pinned memory, the copy does not wait for the GPU's earlier work
        batch = recursively_apply(lambda tensor: tensor.pin_memory() if tensor.is_cpu else tensor, batch)
    return expand_batch(to_device(batch, device), clips.spec, clips.config.padding)


@dataclass(frozen=True, eq=False)
class NetworkCall:
    """A request to run a network on some windows of one video; see `SlidingWindows.run`.

    Attributes:
        model: the network.
        windows: the clip settings and the device.
        samples: the windows, as they were read.
        keep: selects and postprocesses those of the network's outputs that the caller needs.
    """

    model: nn.Module
    windows: SlidingWindows
    samples: Sequence[Sample]
    keep: OutputSelector

    @cached_property
    def kind(self) -> Hashable:
        """A key that is equal for calls that can share a batch."""
        clips = self.windows.clips
        return id(self.model), id(self.windows.run_network), clips.config.padding, _describe_shapes(self.samples[0])

    @property
    def capacity(self) -> float:
        """The largest number of windows in a batch of such calls."""
        return min(choose_gpu_batch_size(self.windows.clip, self.windows.device), self._limit.windows)

    @property
    def _limit(self) -> BatchLimit:
        return _limits.setdefault(self.model, BatchLimit())

    def run(self) -> NetworkResult:
        """Compute the windows. If the GPU's memory runs out, do so in smaller batches."""
        if len(self.samples) <= self._limit.windows:
            try:
                return self.run_with([])[0]
            except RuntimeError as error:
                if len(self.samples) == 1 or not is_out_of_memory(error):
                    raise
        # The batch exceeds the limit, which `run_with` has just lowered if the memory ran out.
        size = int(self._limit.windows)
        starts = range(0, len(self.samples), size)
        results = [replace(self, samples=self.samples[start : start + size]).run() for start in starts]
        videos, outputs = zip(*results, strict=True)
        return torch.cat(videos), {name: torch.cat([chunk[name] for chunk in outputs]) for name in outputs[0]}

    def run_with(self, others: Sequence[NetworkCall]) -> list[NetworkResult]:
        """Compute this call and others of its `kind` in one batch, and return the result of each."""
        calls = [self, *others]
        samples = [sample for call in calls for sample in call.samples]
        size = round_up_batch(len(samples))
        if len(samples) < size <= self.capacity and not _has_layer_hooks(self.model):
            samples += samples[-1:] * (size - len(samples))  # pad with copies of the last window
        try:
            results = self._run_batch(samples, calls)
        except RuntimeError as error:
            if len(samples) > 1 and is_out_of_memory(error):
                self._limit.record_failure(len(samples))
            raise
        self._limit.record_success()
        return results

    def _run_batch(self, samples: Sequence[Sample], calls: Sequence[NetworkCall]) -> list[NetworkResult]:
        """Run the network once, and give each call its rows of the outputs. The rows of any padding are dropped."""
        batch = upload(samples, self.windows.clips, self.windows.device)
        with torch.inference_mode(), describe_batch_on_error(batch):
            outputs = self.windows.run_network(self.model, batch)
        if len(samples) == len(self.samples):  # a single call without padding, so there is nothing to split
            return [(batch["video"], self.keep(outputs))]
        results = []
        start = 0
        for call in calls:
            rows = slice(start, start + len(call.samples))
            start = rows.stop
            call_outputs = {
                name: value[rows] for name, value in outputs.items() if _has_batch_axis(value, len(samples))
            }
            results.append((batch["video"][rows], call.keep(call_outputs)))
        return results


def _has_batch_axis(value: object, count: int) -> bool:
    return isinstance(value, Tensor) and value.shape[:1] == (count,)


def _has_layer_hooks(model: nn.Module) -> bool:
    """Return whether a layer has a forward hook, which would also collect the windows that pad a batch."""
    return any(layer._forward_hooks or layer._forward_pre_hooks for layer in model.modules() if layer is not model)


def _describe_shapes(value: Any) -> Hashable:
    if isinstance(value, Mapping):
        return tuple((name, _describe_shapes(entry)) for name, entry in value.items())
    return (value.shape, value.dtype) if isinstance(value, Tensor) else None
