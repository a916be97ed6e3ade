"""Inference in bfloat16: detect hardware support, and patch the large layers of a trained network to use it."""

import copy
from functools import partial
from typing import Any

import torch
from accelerate.utils import convert_to_fp32
from torch import nn

from medvid_core.optional_methods import find_optional_methods

_BACKBONE_PACKAGES = ("timm.", "torchvision.", "transformers.")
"""The packages of image networks. Their blocks keep no state between frames, and are made for mixed precision."""

_MIN_PARAMETERS = 2**13
"""A smaller layer gains less than converting its input costs."""


def has_bfloat16(device: torch.device) -> bool:
    """Whether a CPU or a CUDA GPU has instructions for bfloat16. Others emulate it, more slowly than float32."""
    if device.type == "cuda":
        return bool(torch.cuda.is_bf16_supported(including_emulation=False))
    if device.type != "cpu" or not torch.backends.mkldnn.is_available():  # type: ignore[no-untyped-call]
        return False
    is_emulated = torch.cpu._is_avx2_supported() and not torch.cpu._is_avx512_bf16_supported()
    return bool(torch.ops.mkldnn._is_mkldnn_bf16_supported()) and not is_emulated


def enable_bfloat16(network: nn.Module, device: torch.device) -> None:
    """Patch the large layers of a network to compute in bfloat16. Their stored weights and outputs stay float32.

    All else keeps float32: the state of a scan or a stream, the small last layers, and any module with an
    ``after_training`` method, whose parameters were fitted after training. The network is changed in place.
    """
    if find_optional_methods(network).after_training is not None:
        return
    for layer in network.children():
        if sum(weight.numel() for weight in layer.parameters()) < _MIN_PARAMETERS:
            continue
        if "forward" in vars(layer):  # keep a forward method that is already patched
            enable_bfloat16(layer, device)
            continue
        if isinstance(layer, nn.Linear | nn.Conv2d | nn.Conv3d):
            # Use a bfloat16 copy of the layer, which saves converting its weights in every call. A layer with pre-hooks
            # is not copied, because they may set its weights, as pruning does.
            has_hooks = bool(layer._forward_pre_hooks)
            converted = layer if has_hooks else copy.deepcopy(layer).to(device, torch.bfloat16)
            layer.forward = partial(_forward_in_bfloat16, converted, device.type)  # type: ignore[method-assign]
        elif type(layer).__module__.startswith(_BACKBONE_PACKAGES):
            layer.forward = partial(_forward_in_bfloat16, layer, device.type)
        # Patch the inner layers too: a network may call a backbone's blocks directly, and not through its `forward`.
        enable_bfloat16(layer, device)


def uses_bfloat16(network: nn.Module) -> bool:
    """Whether `enable_bfloat16` has changed any layer."""
    return any(getattr(layer.forward, "func", None) is _forward_in_bfloat16 for layer in network.modules())


def _forward_in_bfloat16(layer: nn.Module, device_type: str, /, *args: Any, **kwargs: Any) -> Any:
    """Run a layer's original ``forward``, that of its class, under autocast, and return float32."""
    if torch.is_autocast_enabled(device_type):  # an enclosing block converts the result
        return type(layer).forward(layer, *args, **kwargs)
    with torch.autocast(device_type, torch.bfloat16):
        return convert_to_fp32(type(layer).forward(layer, *args, **kwargs))
