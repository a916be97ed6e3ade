"""Which GPU a thread computes on, and whether the experimental paths are taken there. Imports no torch.

CUDA's current card is a setting of each thread, and a new thread starts on the first card. Tensors name their own card,
but streams, events, pinned memory and a device without a number follow the thread's.
"""

import os
import sys
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import torch


def is_experimental_enabled() -> bool:
    """Whether ``MEDVID_EXPERIMENTAL_GPU=1`` asks for the fast paths that have not yet run on a real GPU."""
    return os.environ.get("MEDVID_EXPERIMENTAL_GPU") == "1"


def find_current_card() -> torch.device | None:
    """Return the CUDA GPU of this thread; None if the process uses none."""
    module = sys.modules.get("torch")
    if module is None or not hasattr(module, "cuda") or not module.cuda.is_initialized():  # it may be half imported
        return None
    card: torch.device = module.device("cuda", module.cuda.current_device())
    return card


def use_card(device: torch.device | None) -> AbstractContextManager[object]:
    """Make a CUDA GPU the current one of this thread until the block ends. For other devices, do nothing."""
    if device is None or device.type != "cuda":
        return nullcontext()
    import torch

    return torch.cuda.device(device)
