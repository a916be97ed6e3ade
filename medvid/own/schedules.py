"""Keep with a network's weights the plain attributes that its ``before_step`` and ``after_step`` set.

An annealed temperature is no part of a ``state_dict``. Without it, the model file, the moving average and a resumed run
would compute something else than the network that was trained. Attributes that ``forward`` sets are not kept, since
they often describe a cache that would be missing.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor, nn

from medvid_core.errors import CheckpointError
from medvid_core.io.json import parse_json

type Attributes = dict[str, bool | int | float | str | None]
"""By their path within a network, as in ``head.temperature``."""

_PLAIN = (int, float, str, np.bool_, np.integer, np.floating, type(None))


def read_attributes(network: nn.Module) -> Attributes:
    """Return the numbers, flags and texts of all layers, apart from their mode."""
    return {
        f"{path}.{name}".lstrip("."): value.item() if isinstance(value, np.generic) else value
        for path, layer in network.named_modules()
        for name, value in vars(layer).items()
        if isinstance(value, _PLAIN) and name != "training"
    }


class ScheduledAttributes:
    """Records which attributes the steps have set in a network, and the values that it was built with."""

    def __init__(self, network: nn.Module) -> None:
        self._network = network
        self._initial: Attributes = {}
        self._added: set[str] = set()

    @contextmanager
    def record(self) -> Iterator[None]:
        """Note the attributes that are set within the block."""
        before = read_attributes(self._network)
        yield
        for path, value in read_attributes(self._network).items():
            if path not in before or repr(before[path]) != repr(value):
                self._remember(path, before)

    def read(self) -> Attributes:
        """Return their present values."""
        paths = sorted(self._added | self._initial.keys())
        present = read_attributes(self._network) if paths else {}
        return {path: present[path] for path in paths if path in present}

    def write(self, attributes: Mapping[str, object]) -> None:
        """Set these, and give all others their initial values. One whose layer is gone is left out."""
        if not (attributes or self._added or self._initial):
            return
        layers = dict(self._network.named_modules())
        self._reset(layers)
        initial = read_attributes(self._network)
        for path, value in attributes.items():
            layer_path, _, name = path.rpartition(".")
            layer = layers.get(layer_path)
            if layer is not None and isinstance(value, _PLAIN) and isinstance(getattr(layer, name, None), _PLAIN):
                self._remember(path, initial)
                vars(layer)[name] = value

    def _reset(self, layers: Mapping[str, nn.Module]) -> None:
        for path in self._added | self._initial.keys():
            layer_path, _, name = path.rpartition(".")
            if layer_path not in layers:
                continue
            if path in self._initial:
                vars(layers[layer_path])[name] = self._initial[path]
            elif isinstance(vars(layers[layer_path]).get(name), _PLAIN):
                vars(layers[layer_path]).pop(name, None)
        self._added.clear()
        self._initial.clear()

    def _remember(self, path: str, before: Attributes) -> None:
        if path not in before:
            self._added.add(path)
        elif path not in self._added:
            self._initial.setdefault(path, before[path])


def encode_attributes(attributes: Attributes) -> Tensor:
    """Return attributes as an entry of a ``state_dict``: the bytes of their JSON."""
    return torch.tensor(list(json.dumps(attributes).encode()), dtype=torch.uint8)


def decode_attributes(entry: Tensor) -> Attributes:
    """Undo `encode_attributes`. CheckpointError: the entry is damaged."""
    try:
        return dict(parse_json(bytes(entry.tolist())))
    except (TypeError, ValueError) as error:
        raise CheckpointError(f"The attributes that are stored with the weights are damaged: {error}.") from None
