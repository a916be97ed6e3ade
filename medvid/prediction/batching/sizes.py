"""The batch size for inference, in windows."""

import math
from dataclasses import dataclass

import torch

from medvid_core.config.settings import ClipConfig

_FULL_BATCH_PIXELS = 2**22
"""The pixels of a batch that keeps a large GPU busy: 64 frames of 256 x 256."""

_BYTES_PER_PIXEL = 2**12
"""The GPU memory that is budgeted per pixel of a batch. A network that needs more is slowed by its `BatchLimit`."""

_MAX_WINDOWS = 128
"""Tiny windows cost more on the host than on the GPU, so that more of them would gain nothing."""

_BATCHES_UNTIL_RETRY = 16


def choose_gpu_batch_size(clip: ClipConfig, device: torch.device) -> int:
    """Return the number of windows that fill a CUDA GPU, which is a power of two; 1 for any other device."""
    if device.type != "cuda":
        return 1
    pixels = min(_FULL_BATCH_PIXELS, torch.cuda.get_device_properties(device).total_memory / _BYTES_PER_PIXEL)
    windows = min(_MAX_WINDOWS, pixels / (clip.frames * math.prod(clip.size)))
    return 1 << max(0, round(math.log2(windows)))


def round_up_batch(windows: int) -> int:
    """Round up to a power of two, since cuDNN and Triton tune their kernels again for each new batch size."""
    return 1 << (windows - 1).bit_length()


@dataclass
class BatchLimit:
    """A network's largest batch size after an out-of-memory error. It rises again, as the shortage may be temporary."""

    windows: float = math.inf
    _batches_since_change: int = 0

    def record_failure(self, windows: int) -> None:
        """Lower the limit to a power of two below the size of a batch that ran out of memory."""
        self.windows = round_up_batch(windows) // 2
        self._batches_since_change = 0

    def record_success(self) -> None:
        """Count a batch, and double the limit after several."""
        self._batches_since_change += 1
        if self._batches_since_change == _BATCHES_UNTIL_RETRY:
            self.windows *= 2
            self._batches_since_change = 0
