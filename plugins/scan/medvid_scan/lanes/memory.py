"""The scratch memory of the CPU kernels, and the sizes by which they address memory."""

import torch
from torch import Tensor

from medvid_scan.scan_op import CHUNK, LANES

FLOAT_BYTES = 4
VECTOR_BYTES = FLOAT_BYTES * LANES

TILE_SIZE = CHUNK * LANES
"""The number of elements in a block of scratch memory with one vector for each step of a chunk."""
TILE_BYTES = FLOAT_BYTES * TILE_SIZE


def allocate_scratch(*shape: int) -> Tensor:
    """Return uninitialised float32 CPU memory for a kernel, regardless of PyTorch's default dtype and device."""
    return torch.empty(*shape, dtype=torch.float32, device="cpu")
