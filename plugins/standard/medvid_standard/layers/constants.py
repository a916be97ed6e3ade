"""Keep constants of networks and losses on the GPU."""

import functools
from collections.abc import Sequence

import torch
from torch import Tensor

from medvid_core import send


def send_constant(values: Sequence[float], like: Tensor) -> Tensor:
    """Return numbers that are the same in every step, on the device and in the type of a tensor, to be read only.

    A CUDA GPU gets them once and keeps them, so that a step which uses them can be captured as a CUDA graph.
    """
    if not like.is_cuda or torch.compiler.is_compiling():
        return send(values, like.device, like.dtype)
    return _keep_on_device(tuple(values), like.device, like.dtype)


@functools.cache
def _keep_on_device(values: tuple[float, ...], device: torch.device, dtype: torch.dtype) -> Tensor:
    with torch.inference_mode(False):  # training may use what a validation has sent
        return send(values, device, dtype)
