"""Rename the keys of a checkpoint from other conventions to timm's, and look up layers in a timm network's config.

A *translation* takes a state dict and returns it with timm's keys. On keys of another convention it may raise one of
the `TRANSLATION_ERRORS`. ``net`` is always the timm network.
"""

import functools
import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from medvid_standard.layers.backbone import create_backbone
from medvid_standard.layers.dinov2 import dinov2_for_timm

type State = dict[str, Tensor]
type Translation = Callable[[State], State]
"""A function that renames the keys of a state dict from some other convention to timm's."""

TRANSLATION_ERRORS = (LookupError, RuntimeError, ValueError, AttributeError, TypeError, AssertionError)
"""The ways in which a translation fails on keys of another convention."""


def list_translations(net: nn.Module) -> list[Translation]:
    """Return the translations to try, in order: from timm's own keys, the authors' keys, and numbered layers."""
    return [
        dict,  # keeps the keys
        functools.partial(_translate_published_keys, net=net),
        functools.partial(_translate_sequential_keys, net=net),
    ]


def _translate_published_keys(state: State, net: Any) -> State:
    """Rename the keys of a network's authors or of transformers, and resample the position embedding of a ViT."""
    architecture = get_timm_config(net).get("architecture", "")
    original_sizes = {tensor.numel() for tensor in state.values()}
    if "dinov2" in architecture and "reg_token" not in state:
        state = dinov2_for_timm(state, net.patch_embed.grid_size)
        state.pop("mask_token", None)

    # In timm, the module of each family of networks has a converter, which looks up the shapes of all layers.
    unpruned_net = _restore_pruned_layers(net, architecture)
    family_module = sys.modules[type(unpruned_net).__module__]
    converted: State = family_module.checkpoint_filter_fn(state, unpruned_net)

    # The converter also resizes a patch embedding to fit, which would let the weights of another network pass.
    was_stem_resized = any(converted[key].numel() not in original_sizes for key in list_stems(unpruned_net))
    if was_stem_resized:
        raise ValueError("timm has resampled the patches of another network")
    return converted


def _restore_pruned_layers(net: nn.Module, architecture: str) -> nn.Module:
    """Return the network or, if its last layers were removed, a complete one without weights."""
    if not getattr(net, "pruned_keys", ()):
        return net
    with torch.device("meta"):
        complete_network: nn.Module = create_backbone(architecture)
    return complete_network


def _translate_sequential_keys(state: State, net: nn.Module) -> State:
    """Rename the keys of ``nn.Sequential(*net.children())``: ``4.0.conv1.weight`` → ``layer1.0.conv1.weight``."""
    name_by_index = {str(index): name for index, (name, _) in enumerate(net.named_children())}
    renamed = {}
    for key, tensor in state.items():
        index, dot, rest = key.partition(".")
        renamed[name_by_index.get(index, index) + dot + rest] = tensor
    return renamed


def list_stems(net: nn.Module) -> list[str]:
    """Return the keys of the convolutions that read the frames."""
    stems = {f"{layer}.weight" for layer in list_config_layers(net, "first_conv")}
    return [key for key, _ in net.named_parameters() if key in stems]


def list_config_layers(net: nn.Module, role: str) -> Sequence[str]:
    """Return the names of the layers that timm's config lists as ``first_conv`` or as ``classifier``."""
    names: str | Sequence[str] = get_timm_config(net).get(role) or ()
    return [names] if isinstance(names, str) else names


def get_timm_config(net: nn.Module) -> dict[str, Any]:
    """Return a network's ``pretrained_cfg``; empty if it has none."""
    return dict(getattr(net, "pretrained_cfg", {}))
