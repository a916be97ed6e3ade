"""Store, with a network's weights, the scalar attributes that its ``before_step`` and ``after_step`` set.

An annealed temperature, for example, is not in the ``state_dict``. Without it, the model file, the moving average and a
resumed run would differ from the trained network. Attributes that ``forward`` sets are not stored, since they often
describe a cache that would be missing.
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
"""Attribute values by their path within a network, as in ``head.temperature``."""

_SCALAR_TYPES = (int, float, str, np.bool_, np.integer, np.floating, type(None))


def read_attributes(network: nn.Module) -> Attributes:
    """Return the numeric, boolean and string attributes of all layers, except ``training``."""
    return {
        f"{path}.{name}".lstrip("."): value.item() if isinstance(value, np.generic) else value
        for path, layer in network.named_modules()
        for name, value in vars(layer).items()
        if isinstance(value, _SCALAR_TYPES) and name != "training"
    }


class ScheduledAttributes:
    """Tracks the attributes that a network's ``before_step`` and ``after_step`` have set, and their initial values."""

    def __init__(self, network: nn.Module) -> None:
        self._network = network
        # A tracked attribute either existed before the hooks first set it, and `_initial` holds that earlier value;
        # or the hooks created it, and its path is in `_added`.
        self._initial: Attributes = {}
        self._added: set[str] = set()

    @contextmanager
    def record(self) -> Iterator[None]:
        """Context manager that tracks the attributes that change within the block."""
        before = read_attributes(self._network)
        yield
        for path, value in read_attributes(self._network).items():
            if path not in before or repr(before[path]) != repr(value):
                self._remember(path, before)

    def read(self) -> Attributes:
        """Return the current values of the tracked attributes."""
        paths = sorted(self._added | self._initial.keys())
        current_values = read_attributes(self._network) if paths else {}
        return {path: current_values[path] for path in paths if path in current_values}

    def write(self, attributes: Mapping[str, object]) -> None:
        """Set these attributes, and reset all other tracked ones. An attribute of a missing layer is skipped."""
        if not (attributes or self._added or self._initial):
            return
        layers = dict(self._network.named_modules())
        self._reset(layers)
        initial = read_attributes(self._network)
        for path, value in attributes.items():
            layer_path, _, name = path.rpartition(".")
            layer = layers.get(layer_path)
            if (
                layer is not None
                and isinstance(value, _SCALAR_TYPES)
                and isinstance(getattr(layer, name, None), _SCALAR_TYPES)
            ):
                self._remember(path, initial)
                vars(layer)[name] = value

    def _reset(self, layers: Mapping[str, nn.Module]) -> None:
        """Undo what was set: restore the initial values, delete the added attributes, and stop tracking them."""
        for path in self._added | self._initial.keys():
            layer_path, _, name = path.rpartition(".")
            if layer_path not in layers:
                continue
            if path in self._initial:
                vars(layers[layer_path])[name] = self._initial[path]
            elif isinstance(vars(layers[layer_path]).get(name), _SCALAR_TYPES):
                vars(layers[layer_path]).pop(name, None)
        self._added.clear()
        self._initial.clear()

    def _remember(self, path: str, before: Attributes) -> None:
        """Start to track an attribute, given the attributes ``before`` it was set. Its earliest value is kept."""
        if path not in before:
            self._added.add(path)
        elif path not in self._added:
            self._initial.setdefault(path, before[path])


def encode_attributes(attributes: Attributes) -> Tensor:
    """Return attributes as an entry of a ``state_dict``: the bytes of their JSON."""
    return torch.tensor(list(json.dumps(attributes).encode()), dtype=torch.uint8)


def decode_attributes(entry: Tensor) -> Attributes:
    """Invert `encode_attributes`. Raises a `CheckpointError` if the entry is damaged."""
    try:
        return dict(parse_json(bytes(entry.tolist())))
    except (TypeError, ValueError) as error:
        raise CheckpointError(f"The attributes that are stored with the weights are damaged: {error}.") from None
