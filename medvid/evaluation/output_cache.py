"""On-disk cache of a trained network's outputs, so that each batch of windows is computed only once.

At the end of a run, the same videos pass through the network many times: for validation, for post-hoc fitting, for
scoring and for figures. Only the network's outputs are common to these passes, so they are what is cached. The key is
a hash of the whole batch, but not of the weights: code that changes the network must call `OutputCache.invalidate`.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from safetensors import SafetensorError
from torch import Tensor, nn

from medvid.runs.weights import hash_tensors
from medvid.system.hashes import hash_value
from medvid_core.cases import Batch

_STRIDES_PREFIX = "strides/"
"""Key prefix for the strides of an output. They are restored because the rounding of later steps may depend on them."""


class OutputCache:
    """One file per batch, in a folder shared by the processes of a host. All of them must call `invalidate` together.

    Args:
        network: see `attach`.
        folder: where to store the outputs; None disables the cache.
        reserve_space: reserves disk space for a file of the given number of bytes, and returns whether it succeeded.
    """

    def __init__(
        self, network: nn.Module, folder: Path | None = None, reserve_space: Callable[[int], bool] = lambda size: True
    ) -> None:
        self.folder = folder
        self._reserve_space = reserve_space
        self._is_full = False
        self._frame_version = 0
        self._clip_version = 0
        self.attach(network)

    def attach(self, network: nn.Module) -> None:
        """Cache the outputs of this network and of its shallow copies. Any other model is called without caching."""
        self.network = network
        self._initial_hook_count = _count_hooks(network)

    def run(self, model: nn.Module, batch: Batch) -> Any:
        """Return the outputs of a model in evaluation mode."""
        if (path := self._find_file(model, batch)) is None:
            return model(batch)
        with suppress(OSError, SafetensorError):  # it is new, or another process is still writing it
            return _decode(path.read_bytes())
        outputs = model(batch)
        if not self._is_full and isinstance(outputs, Mapping) and all(map(torch.is_tensor, outputs.values())):
            self._write(path, _encode(outputs))
        return outputs

    def invalidate(self, keeps_single_frames: bool = False) -> None:
        """Invalidate the cached outputs after the network has changed.

        With ``keeps_single_frames``, the outputs for single frames stay valid, because only temporal layers changed.
        """
        self._clip_version += 1
        if not keeps_single_frames:
            self._frame_version += 1

    def close(self) -> None:
        """Disable the cache."""
        self.folder = None

    def _find_file(self, model: nn.Module, batch: Batch) -> Path | None:
        """Return the cache file of a batch, or None if this call must not be cached."""
        if self.folder is None or model._modules is not self.network._modules:  # shallow copies share their submodules
            return None
        has_other_hooks = _count_hooks(model) != self._initial_hook_count
        if has_other_hooks:  # a new hook, such as one that collects features, must be called
            return None
        entries = dict(_list_entries(batch))
        tensors = {name: value for name, value in entries.items() if isinstance(value, Tensor)}
        description = entries | {name: (value.dtype, value.shape) for name, value in tensors.items()}
        if not all(isinstance(value, str | int | float | Tensor | None) for value in entries.values()):
            return None
        version = self._frame_version if batch["video"].shape[1] == 1 else self._clip_version
        return self.folder / hash_value([version, repr(description), hash_tensors(tensors.items())])

    def _write(self, path: Path, content: bytes) -> None:
        try:
            self._is_full = not self._reserve_space(len(content))
            if not self._is_full:
                with suppress(FileExistsError), path.open("xb") as file:
                    file.write(content)
        except OSError:  # a full disk only makes the run slower
            self._is_full = True


def _count_hooks(model: nn.Module) -> int:
    return sum(len(layer._forward_hooks) + len(layer._forward_pre_hooks) for layer in model.modules())


def _list_entries(value: object, name: str = "") -> Iterator[tuple[str, object]]:
    """Yield the path and the value of each leaf of a nested batch."""
    if isinstance(value, Mapping | list | tuple):
        children = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, child in children:
            yield from _list_entries(child, f"{name}/{key}")
    else:
        yield name, value


def _encode(outputs: Mapping[str, Tensor]) -> bytes:
    tensors = {}
    for name, output in outputs.items():
        tensors[name] = output.clone(memory_format=torch.contiguous_format)
        tensors[_STRIDES_PREFIX + name] = torch.tensor(torch.empty_like(output).stride(), dtype=torch.int64)
    content: bytes = safetensors.torch.save(tensors)
    return content


def _decode(content: bytes) -> dict[str, Tensor]:
    tensors = safetensors.torch.load(content)
    return {
        name: output.new_empty_strided(output.shape, tensors[_STRIDES_PREFIX + name].tolist()).copy_(output)
        for name, output in tensors.items()
        if not name.startswith(_STRIDES_PREFIX)
    }
