"""The operations that CPU kernels call on SIMD vectors of 16 float32 (type `lanes`), and on memory.

Each function runs at compile time, and emits LLVM instructions through ``builder``. Kernels call it without that
argument: ``load(address, 0)``. Its decorator gives the types, as ``result_type(*argument_types)``.

Addresses are in bytes, and indices in elements of 32 bits. Nothing checks bounds.
"""

from typing import Any

from llvmlite import ir
from numba.core import types

from medvid_scan.lanes.memory import FLOAT_BYTES
from medvid_scan.lanes.vector import FLOAT32, FLOAT_VECTOR, INT32, emit_fma, lanes, make_intrinsic
from medvid_scan.scan_op import LANES

_INT64 = ir.IntType(64)

_BLOCK_SIZES = tuple(LANES >> halvings for halvings in range(1, LANES.bit_length()))
"""8, 4, 2, 1."""


@make_intrinsic(lanes(types.int64, types.int64))
def load(builder: Any, start: Any, index: Any) -> Any:
    """Load a vector of 16 floats from address `start` + `index` elements."""
    return _emit_load(builder, start, index)


@make_intrinsic(types.void(types.int64, types.int64, lanes))
def store(builder: Any, start: Any, index: Any, value: Any) -> None:
    """Store a vector of 16 floats."""
    _emit_store(builder, start, index, value)


@make_intrinsic(types.float32(types.int64, types.int64))
def load_float(builder: Any, start: Any, index: Any) -> Any:
    """Load one float from address `start` + `index` elements."""
    return builder.load(_emit_pointer(builder, start, index, FLOAT32), align=FLOAT_BYTES)


@make_intrinsic(types.void(types.int64, types.int64, types.float32))
def store_float(builder: Any, start: Any, index: Any, value: Any) -> None:
    """Store one float."""
    builder.store(value, _emit_pointer(builder, start, index, FLOAT32), align=FLOAT_BYTES)


@make_intrinsic(types.int64(types.int64, types.int64))
def load_int(builder: Any, start: Any, index: Any) -> Any:
    """One 32-bit integer at address `start` + `index` elements."""
    value = builder.load(_emit_pointer(builder, start, index, INT32), align=FLOAT_BYTES)
    return builder.sext(value, _INT64)


@make_intrinsic(types.void(types.int64, types.int64, types.int64))
def store_int(builder: Any, start: Any, index: Any, value: Any) -> None:
    """Write one 32-bit integer."""
    builder.store(builder.trunc(value, INT32), _emit_pointer(builder, start, index, INT32), align=FLOAT_BYTES)


@make_intrinsic(lanes(types.float32))
def splat(builder: Any, value: Any) -> Any:
    """Broadcast a scalar to all 16 lanes."""
    first = builder.insert_element(_make_undefined(FLOAT_VECTOR), value, ir.Constant(INT32, 0))
    return _emit_shuffle(builder, first, _make_undefined(FLOAT_VECTOR), [0] * LANES)


@make_intrinsic(lanes(lanes, lanes, lanes))
def fma(builder: Any, a: Any, b: Any, c: Any) -> Any:
    """a * b + c, rounded once if the processor supports it."""
    return emit_fma(builder, a, b, c)


@make_intrinsic(types.void(types.int64, types.int64, types.int64, types.int64))
def transpose(builder: Any, source: Any, source_stride: Any, target: Any, target_stride: Any) -> None:
    """Transpose a 16 x 16 matrix from address `source` to `target`. A stride is the elements from row to row.

    It swaps the matrix's two off-diagonal 8 x 8 blocks, then the off-diagonal 4 x 4 blocks within each 8 x 8 block, and
    so on down to single elements.
    """
    row_numbers = [ir.Constant(_INT64, row) for row in range(LANES)]
    rows = [_emit_load(builder, source, builder.mul(number, source_stride)) for number in row_numbers]
    for block_size in _BLOCK_SIZES:
        for upper in range(LANES):
            if _is_in_even_block(upper, block_size):
                lower = upper + block_size
                rows[upper], rows[lower] = _exchange_blocks(builder, rows[upper], rows[lower], block_size)
    for number, row in zip(row_numbers, rows, strict=True):
        _emit_store(builder, target, builder.mul(number, target_stride), row)


@make_intrinsic(lanes(types.int64))
def sum_each_vector(builder: Any, start: Any) -> Any:
    """For 16 successive vectors at address `start`: element j is the sum of the 16 numbers of vector j.

    Each round merges pairs of vectors, which halves their number. With four lanes, and a02 for a0 + a2::

        a, c → [a02 a13 c02 c13] ┐
                                 ├→ [a0123 b0123 c0123 d0123]
        b, d → [b02 b13 d02 d13] ┘
    """
    vectors = [_emit_load(builder, start, ir.Constant(_INT64, LANES * i)) for i in range(LANES)]
    for block_size in _BLOCK_SIZES:
        pairs = zip(vectors[:block_size], vectors[block_size:], strict=True)
        vectors = [builder.fadd(*_exchange_blocks(builder, a, b, block_size)) for a, b in pairs]
    return vectors[0]


def _exchange_blocks(builder: Any, a: Any, b: Any, size: int) -> tuple[Any, Any]:
    """Swap the odd blocks of `size` elements in a with the even blocks in b, and return both vectors.

    With size 1: [a0 a1 a2 a3], [b0 b1 b2 b3] → [a0 b0 a2 b2], [a1 b1 a3 b3].
    """
    new_a = []
    new_b = []
    for lane in range(LANES):
        if _is_in_even_block(lane, size):
            new_a.append(lane)  # unchanged
            new_b.append(lane + size)  # from a's next block
        else:
            new_a.append(LANES + lane - size)  # from b's previous block
            new_b.append(LANES + lane)  # unchanged
    return _emit_shuffle(builder, a, b, new_a), _emit_shuffle(builder, a, b, new_b)


def _is_in_even_block(index: int, block_size: int) -> bool:
    return index // block_size % 2 == 0


def _emit_shuffle(builder: Any, a: Any, b: Any, indices: list[int]) -> Any:
    """Pick elements of two vectors: indices 0 to 15 are those of a, and 16 to 31 those of b."""
    return builder.shuffle_vector(a, b, ir.Constant(ir.VectorType(INT32, len(indices)), indices))


def _emit_load(builder: Any, start: Any, index: Any) -> Any:
    return builder.load(_emit_pointer(builder, start, index, FLOAT_VECTOR), align=FLOAT_BYTES)


def _emit_store(builder: Any, start: Any, index: Any, vector: Any) -> None:
    builder.store(vector, _emit_pointer(builder, start, index, FLOAT_VECTOR), align=FLOAT_BYTES)


def _emit_pointer(builder: Any, start: Any, index: Any, llvm_type: Any) -> Any:
    """Return a typed pointer to address `start` + `index` elements."""
    element = builder.gep(builder.inttoptr(start, FLOAT32.as_pointer()), [index])
    return builder.bitcast(element, llvm_type.as_pointer())


def _make_undefined(llvm_type: Any) -> ir.Constant:
    return ir.Constant(llvm_type, ir.Undefined)
