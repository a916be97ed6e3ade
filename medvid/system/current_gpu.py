"""The current CUDA device of a thread, and the switch for experimental GPU code. Imports no torch.

CUDA's current device is a per-thread setting, and a new thread starts on device 0. Tensors carry their own device, but
streams, events, pinned memory and a ``torch.device("cuda")`` without an index use the thread's current device.
"""

import os
import sys
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch


def is_experimental_enabled() -> bool:
    """Return whether ``MEDVID_EXPERIMENTAL_GPU=1`` enables the fast paths that have not yet run on a real GPU."""
    return os.environ.get("MEDVID_EXPERIMENTAL_GPU") == "1"


def find_current_gpu() -> torch.device | None:
    """Return the CUDA GPU of this thread; None if the process uses none."""
    torch_module = sys.modules.get("torch")
    # Another thread may be importing torch just now, so that it has no ``cuda`` yet.
    if torch_module is None or not hasattr(torch_module, "cuda") or not torch_module.cuda.is_initialized():
        return None
    gpu: torch.device = torch_module.device("cuda", torch_module.cuda.current_device())
    return gpu


def use_gpu(device: torch.device | None) -> AbstractContextManager[object]:
    """Make a CUDA GPU the current one of this thread until the block ends. For other devices, do nothing."""
    if device is None or device.type != "cuda":
        return nullcontext()
    import torch

    return torch.cuda.device(device)
