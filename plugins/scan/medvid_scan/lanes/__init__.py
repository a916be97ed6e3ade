"""Building blocks of the compiled CPU kernels: the `kernel` decorator, a parallel loop, and a SIMD vector type.

A value of type `lanes` is a vector of 16 float32. This kernel doubles the first 16 numbers of a tensor::

    @kernel
    def double(address: int) -> None:  # address = tensor.data_ptr()
        vector = load(address, 0)
        store(address, 0, vector + vector)

Numba vectorises ordinary loops only if LLVM's auto-vectoriser succeeds. A `lanes` value is an LLVM vector from the
start, so every processor is certain to use its widest instructions (AVX-512, AVX2, NEON, …).

Memory is addressed as in C: by an address in bytes, and an offset in elements. Kernels have no bounds checks, and the
caller must keep the tensors alive during the call.
"""

from medvid_scan.lanes.compiling import get_cache_folder, kernel
from medvid_scan.lanes.memory import FLOAT_BYTES, TILE_BYTES, TILE_SIZE, VECTOR_BYTES, allocate_scratch
from medvid_scan.lanes.operations import (
    fma,
    load,
    load_float,
    load_int,
    splat,
    store,
    store_float,
    store_int,
    sum_each_vector,
    transpose,
)
from medvid_scan.lanes.threads import run_in_parallel
from medvid_scan.lanes.vector import (
    FLOAT_VECTOR,
    INT_VECTOR,
    emit_fma,
    emit_maximum,
    emit_minimum,
    lanes,
    make_constant,
    make_intrinsic,
)

__all__ = [
    "FLOAT_BYTES",
    "FLOAT_VECTOR",
    "INT_VECTOR",
    "TILE_BYTES",
    "TILE_SIZE",
    "VECTOR_BYTES",
    "allocate_scratch",
    "emit_fma",
    "emit_maximum",
    "emit_minimum",
    "fma",
    "get_cache_folder",
    "kernel",
    "lanes",
    "load",
    "load_float",
    "load_int",
    "make_constant",
    "make_intrinsic",
    "run_in_parallel",
    "splat",
    "store",
    "store_float",
    "store_int",
    "sum_each_vector",
    "transpose",
]
