"""Detect layers that were edited after a model was built, as by ``model.head = nn.Linear(512, 3)``.

A model file holds no code, so loading builds the unedited network again, and the weights would not fit. Saving refuses
such a model: it compares the layers with a snapshot that was taken when the model was built.
"""

import re

from torch import nn

_SNAPSHOT_ATTRIBUTE = "medvid_layers"


def snapshot_layers(model: nn.Module) -> None:
    """Store the signatures of a newly built model's layers on the model."""
    vars(model)[_SNAPSHOT_ATTRIBUTE] = _describe_layers(model)


def list_edited_layers(model: nn.Module) -> list[str]:
    """Return the layers that were added, removed or replaced since `snapshot_layers`."""
    layers = _describe_layers(model)
    layers_as_built = vars(model).get(_SNAPSHOT_ATTRIBUTE, layers)
    differences = layers.items() ^ layers_as_built.items()
    return sorted({name or "its top level" for name, _ in differences})


def _describe_layers(network: nn.Module) -> dict[str, object]:
    """Return the signature of each layer by name. PyTorch's wrappers are removed from the names, as in model files."""
    wrappers = re.compile(r"(^|\.)(_orig_mod|_checkpoint_wrapped_module)\b")
    return {wrappers.sub("", name): _describe_layer(layer) for name, layer in network.named_modules()}


def _describe_layer(layer: nn.Module) -> object:
    """Return a layer's signature: what must stay the same for its weights to load.

    That is its class, the shapes of its parameters, and the names of its stored buffers. The shapes of buffers are left
    out, because they may change when a layer is fitted.
    """
    if "BatchNorm" in type(layer).__name__:  # freezing or synchronising it changes its class, so only shapes count
        return tuple(getattr(getattr(layer, name, None), "shape", None) for name in ("weight", "running_mean"))
    shapes = frozenset((name, weight.shape) for name, weight in layer.named_parameters(recurse=False))
    return type(layer).__name__, shapes, frozenset(layer._buffers.keys()) - layer._non_persistent_buffers_set
