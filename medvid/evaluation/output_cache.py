"""Keep the outputs of the trained network, so that it computes each batch of windows only once.

The end of a run passes the same videos many times: to validate, to fit each part, to score, and to draw. All that
follows the network differs between these passes, and so the cache sits at the network. An entry is found by the whole
content of its batch, but not by the weights: whoever changes the network must call `OutputCache.forget`.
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
from medvid.system.hashes import hash_of
from medvid_core.cases import Batch

_STRIDES = "strides/"
"""Before the name of an output: its layout in memory, on which the rounding of later steps may depend."""


class OutputCache:
    """A file for each batch, in a folder that the processes of a host share. All of them must `forget` together.

    Args:
        network: see `follow`.
        folder: None if nothing is kept.
        take_room: takes the room for a file of so many bytes, and returns whether there is any.
    """

    def __init__(
        self, network: nn.Module, folder: Path | None = None, take_room: Callable[[int], bool] = lambda size: True
    ) -> None:
        self.folder = folder
        self._take_room = take_room
        self._is_full = False
        self._frame_version = 0
        self._clip_version = 0
        self.follow(network)

    def follow(self, network: nn.Module) -> None:
        """Keep the outputs of this network, and of its shallow copies. Any other model is simply called."""
        self.network = network
        self._usual_hooks = _count_hooks(network)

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

    def forget(self, keeps_single_frames: bool = False) -> None:
        """Stop using what is kept, because the network has changed."""
        self._clip_version += 1
        self._frame_version += not keeps_single_frames

    def close(self) -> None:
        """Call the network from now on."""
        self.folder = None

    def _find_file(self, model: nn.Module, batch: Batch) -> Path | None:
        if self.folder is None or model._modules is not self.network._modules:
            return None
        if _count_hooks(model) != self._usual_hooks:  # a new one waits for a call, perhaps to collect features
            return None
        entries = dict(_list_entries(batch))
        tensors = {name: value for name, value in entries.items() if isinstance(value, Tensor)}
        others = entries | {name: (value.dtype, value.shape) for name, value in tensors.items()}
        if not all(isinstance(value, str | int | float | Tensor | None) for value in entries.values()):
            return None
        version = self._frame_version if batch["video"].shape[1] == 1 else self._clip_version
        return self.folder / hash_of([version, repr(others), hash_tensors(tensors.items())])

    def _write(self, path: Path, content: bytes) -> None:
        try:
            self._is_full = not self._take_room(len(content))
            if not self._is_full:
                with suppress(FileExistsError), path.open("xb") as file:
                    file.write(content)
        except OSError:  # the disk is full, which must only cost time
            self._is_full = True


def _count_hooks(model: nn.Module) -> int:
    return sum(len(layer._forward_hooks) + len(layer._forward_pre_hooks) for layer in model.modules())


def _list_entries(value: object, name: str = "") -> Iterator[tuple[str, object]]:
    """Yield all that a batch holds at any depth, each under its path."""
    if isinstance(value, Mapping | list | tuple):
        for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _list_entries(part, f"{name}/{key}")
    else:
        yield name, value


def _encode(outputs: Mapping[str, Tensor]) -> bytes:
    tensors = {}
    for name, output in outputs.items():
        tensors[name] = output.clone(memory_format=torch.contiguous_format)
        tensors[_STRIDES + name] = torch.tensor(torch.empty_like(output).stride(), dtype=torch.int64)
    content: bytes = safetensors.torch.save(tensors)
    return content


def _decode(content: bytes) -> dict[str, Tensor]:
    tensors = safetensors.torch.load(content)
    return {
        name: output.new_empty_strided(output.shape, tensors[_STRIDES + name].tolist()).copy_(output)
        for name, output in tensors.items()
        if not name.startswith(_STRIDES)
    }
