"""Find out whether a device has bfloat16, and let a trained network use it."""

import copy
from functools import partial
from typing import Any

import torch
from accelerate.utils import convert_to_fp32
from torch import nn

from medvid_core.optional_methods import find_methods

_LIBRARIES = ("timm.", "torchvision.", "transformers.")
"""The packages of image networks. Their blocks keep no state between frames, and are made for mixed precision."""

_LEAST_WEIGHTS = 2**13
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
    """Let the large layers of a network compute in bfloat16. They keep their weights, and answer in float32.

    All else keeps float32: the state of a scan or a stream, the small last layers, and what was fitted after training.
    """
    if find_methods(network).after_training is not None:
        return
    for layer in network.children():
        if sum(weight.numel() for weight in layer.parameters()) < _LEAST_WEIGHTS:
            continue
        if "forward" in vars(layer):  # a patched method stays
            enable_bfloat16(layer, device)
            continue
        if isinstance(layer, nn.Linear | nn.Conv2d | nn.Conv3d):  # a copy saves converting its weights in every call
            has_hooks = bool(layer._forward_pre_hooks)  # they may set the weights, as pruning does
            converted = layer if has_hooks else copy.deepcopy(layer).to(device, torch.bfloat16)
            layer.forward = partial(_forward_in_bfloat16, converted, device.type)  # type: ignore[method-assign]
        elif type(layer).__module__.startswith(_LIBRARIES):
            layer.forward = partial(_forward_in_bfloat16, layer, device.type)
        enable_bfloat16(layer, device)  # a network may call the blocks of a library without its `forward`


def uses_bfloat16(network: nn.Module) -> bool:
    """Whether `enable_bfloat16` has changed any layer."""
    return any(getattr(layer.forward, "func", None) is _forward_in_bfloat16 for layer in network.modules())


def _forward_in_bfloat16(layer: nn.Module, device_type: str, /, *arguments: Any, **named: Any) -> Any:
    if torch.is_autocast_enabled(device_type):  # an enclosing block converts the result
        return type(layer).forward(layer, *arguments, **named)
    with torch.autocast(device_type, torch.bfloat16):
        return convert_to_fp32(type(layer).forward(layer, *arguments, **named))
