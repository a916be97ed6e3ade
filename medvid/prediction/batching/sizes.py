"""How many windows a device computes together."""

import math
from dataclasses import dataclass

import torch

from medvid_core.config.settings import ClipConfig

_FILLING_PIXELS = 2**22
"""The pixels of a batch that keeps a large GPU busy: 64 frames of 256 x 256."""

_BYTES_PER_PIXEL = 2**12
"""The GPU memory that is allowed for each pixel of a batch. A network that needs more meets its `BatchLimit`."""

_MOST_WINDOWS = 128
"""Tiny windows cost more on the host than on the GPU, so that more of them would gain nothing."""

_BATCHES_UNTIL_RETRY = 16


def count_filling_windows(clip: ClipConfig, device: torch.device) -> int:
    """Return the number of windows that fill a CUDA GPU, which is a power of two; 1 for any other device."""
    if device.type != "cuda":
        return 1
    pixels = min(_FILLING_PIXELS, torch.cuda.get_device_properties(device).total_memory / _BYTES_PER_PIXEL)
    windows = min(_MOST_WINDOWS, pixels / (clip.frames * math.prod(clip.size)))
    return 1 << max(0, round(math.log2(windows)))


def round_up_batch(windows: int) -> int:
    """Return the next power of two. cuDNN and Triton prepare their kernels anew for each size of a batch."""
    return 1 << (windows - 1).bit_length()


@dataclass
class BatchLimit:
    """The most windows that a network gets together after a lack of memory. It rises again, as that may pass."""

    windows: float = math.inf
    _batches_since_change: int = 0

    def note_failure(self, windows: int) -> None:
        """Fall below the size of a batch for which the memory was too small."""
        self.windows = round_up_batch(windows) // 2
        self._batches_since_change = 0

    def note_success(self) -> None:
        """Count a batch, and double the limit after several."""
        self._batches_since_change += 1
        if self._batches_since_change == _BATCHES_UNTIL_RETRY:
            self.windows *= 2
            self._batches_since_change = 0
