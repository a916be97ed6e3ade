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

import ctypes
import functools
import hashlib
import itertools
import operator
import os
import pickle
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import numba
import numpy as np
import torch
from llvmlite import ir
from numba.core import cgutils, types
from numba.core.imputils import lower_builtin
from numba.core.typing.templates import ConcreteTemplate, infer_global, signature
from numba.extending import intrinsic, models, register_model
from torch import Tensor

from medvid_scan.scan_op import CHUNK, LANES

FLOAT_BYTES = 4
VECTOR_BYTES = FLOAT_BYTES * LANES

TILE_SIZE = CHUNK * LANES
"""The number of elements in a block of scratch memory with one vector for each step of a chunk."""
TILE_BYTES = FLOAT_BYTES * TILE_SIZE

_WORK_PER_THREAD = 50_000
"""The number of vector operations that justifies one more thread."""

_RANGES_PER_THREAD = 4
"""More ranges of items than threads balance the load if a core is busy elsewhere."""


# -- compiling --------------------------------------------------------------------------------------------------------


def kernel[Kernel: Callable[..., Any]](function: Kernel) -> Kernel:
    """Decorator: compile a function with Numba on its first call, without the GIL, and cache the code on disk.

    The cache folder's name is a hash of the kernels' sources, because Numba would not notice a change in a function
    from another file. If no folder can be written, each process compiles again.
    """
    options = {"nogil": True, "error_model": "numpy", "boundscheck": False}
    if not _is_cache_writable():  # with cache=True, Numba would fall back to the package's folder
        return numba.njit(**options)(function)  # type: ignore[no-any-return]
    previous_folder = numba.config.CACHE_DIR
    numba.config.CACHE_DIR = str(get_cache_folder())
    try:
        return numba.njit(cache=True, **options)(function)  # type: ignore[no-any-return]
    finally:
        numba.config.CACHE_DIR = previous_folder


@functools.cache
def _is_cache_writable() -> bool:
    """Whether machine code can be written to disk."""
    try:
        folder = get_cache_folder()
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder):
            return True
    except OSError, RuntimeError:
        return False


@functools.cache
def get_cache_folder() -> Path:
    """The folder of the machine code; raises RuntimeError if there is no home directory."""
    digest = hashlib.sha256()
    here = Path(__file__)
    for source in (here, here.with_name("tiles.py"), *sorted(here.parent.glob("*_cpu.py"))):
        digest.update(source.read_bytes())
    base = os.environ.get("NUMBA_CACHE_DIR") or os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    return Path(base) / "medvid" / digest.hexdigest()[:16]


# -- running in parallel ----------------------------------------------------------------------------------------------


def allocate_scratch(*shape: int) -> Tensor:
    """Return uninitialised float32 CPU memory for a kernel, regardless of PyTorch's default dtype and device."""
    return torch.empty(*shape, dtype=torch.float32, device="cpu")


def run_in_parallel(run: Callable[[int, int], None], items: int, work: int) -> None:
    """Divide ``range(items)`` into ranges, and call ``run(first, end)`` for each, in up to as many threads as PyTorch.

    Args:
        run: calls a kernel; no call may touch memory that another call writes.
        items: number of items.
        work: approximate total number of vector operations; small workloads get fewer threads.
    """
    if items == 0:
        return
    threads = min(torch.get_num_threads(), items, 1 + work // _WORK_PER_THREAD)
    num_ranges = 1 if threads == 1 else min(items, _RANGES_PER_THREAD * threads)
    edges = [items * index // num_ranges for index in range(num_ranges + 1)]
    try:
        _run_in_threads(run, edges, threads)
    except pickle.UnpicklingError, EOFError:  # cached code was truncated, for example by a full disk: recompile
        for file in get_cache_folder().rglob("*.nb?"):
            file.unlink(missing_ok=True)
        _run_in_threads(run, edges, threads)


def _run_in_threads(run: Callable[[int, int], None], edges: list[int], threads: int) -> None:
    """Run the ranges between the edges, on PyTorch's OpenMP threads if possible, and otherwise in a thread pool."""
    pending_ranges = itertools.pairwise(edges)  # shared: any free thread takes the next range
    errors: list[BaseException] = []

    def run_pending(_openmp_data: object = None) -> None:
        try:
            for first, end in pending_ranges:
                run(first, end)
        except BaseException as error:  # an exception cannot pass through OpenMP's C code
            errors.append(error)

    if threads == 1:
        run_pending()
    elif _load_openmp() is not None and not _is_forked:
        gomp_parallel = _load_openmp()  # its arguments: function, data, number of threads, flags
        gomp_parallel(_OpenMPBody(run_pending), None, threads, 0)
    else:
        futures = [_get_thread_pool(threads).submit(run_pending) for _ in range(threads)]
        _wait_for_threads(futures, pending_ranges)
    if errors:
        raise errors[0]


def _wait_for_threads(futures: list[Future[None]], pending_ranges: Iterator[tuple[int, int]]) -> None:
    """Wait for all, even when interrupted: the memory they write to may be gone after this returns."""
    try:
        wait(futures)
    except BaseException:
        for _ in pending_ranges:  # exhaust the iterator, so that no thread starts another range
            pass
        wait(futures)
        raise


_OpenMPBody = ctypes.CFUNCTYPE(None, ctypes.c_void_p)


@functools.cache
def _load_openmp() -> Any:
    """``GOMP_parallel`` of the GNU OpenMP that PyTorch has loaded; None if it uses another OpenMP.

    Its threads keep spinning for milliseconds after each PyTorch operation. Separate threads would compete with them
    for the cores, so the kernels run on PyTorch's.
    """
    try:
        return ctypes.CDLL("libgomp.so.1", mode=os.RTLD_NOLOAD | os.RTLD_NOW).GOMP_parallel
    except AttributeError, OSError:
        return None


@functools.cache
def _get_thread_pool(threads: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(threads, thread_name_prefix="medvid-ops")


_is_forked = False


def _after_fork() -> None:
    """Threads do not survive a fork, which would leave OpenMP with a wrong record of them."""
    global _is_forked
    _is_forked = True
    _get_thread_pool.cache_clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)


# -- the vector type --------------------------------------------------------------------------------------------------
# Functions with a ``builder`` run at compile time: they emit LLVM instructions, and their arguments are LLVM values.

_FLOAT = ir.FloatType()
_INT = ir.IntType(32)
FLOAT_VECTOR = ir.VectorType(_FLOAT, LANES)
INT_VECTOR = ir.VectorType(_INT, LANES)


class _Lanes(types.Type):
    """The Numba type of a vector."""

    def __init__(self) -> None:
        super().__init__(name=f"lanes{LANES}")


lanes = _Lanes()


@register_model(_Lanes)
class _LanesModel(models.PrimitiveModel):  # type: ignore[misc]
    """Tells Numba to represent that type as an LLVM vector."""

    def __init__(self, manager: Any, frontend_type: Any) -> None:
        super().__init__(manager, frontend_type, FLOAT_VECTOR)


def _register_operator(function: Any, instruction: str) -> None:
    """Make a Python operator work on two vectors, lane by lane, by an LLVM instruction."""

    @infer_global(function)
    class Template(ConcreteTemplate):  # type: ignore[misc]
        cases = [signature(lanes, lanes, lanes)]  # noqa: RUF012

    def emit(context: Any, builder: Any, sig: Any, args: Any) -> Any:
        return getattr(builder, instruction)(*args)

    lower_builtin(function, lanes, lanes)(emit)


for _function, _instruction in (
    (operator.add, "fadd"),
    (operator.sub, "fsub"),
    (operator.mul, "fmul"),
    (operator.truediv, "fdiv"),
):
    _register_operator(_function, _instruction)


def make_constant(value: float) -> ir.Constant:
    """Return a vector with this value in every lane."""
    return ir.Constant(FLOAT_VECTOR, [float(np.float32(value))] * LANES)


def _make_undefined(llvm_type: Any) -> ir.Constant:
    return ir.Constant(llvm_type, ir.Undefined)


def _emit_pointer(builder: Any, start: Any, index: Any, llvm_type: Any) -> Any:
    """Return a typed pointer to address `start` + `index` elements."""
    element = builder.gep(builder.inttoptr(start, _FLOAT.as_pointer()), [index])
    return builder.bitcast(element, llvm_type.as_pointer())


def _emit_shuffle(builder: Any, a: Any, b: Any, indices: list[int]) -> Any:
    """Pick elements of two vectors: indices 0 to 15 are those of a, and 16 to 31 those of b."""
    return builder.shuffle_vector(a, b, ir.Constant(ir.VectorType(_INT, len(indices)), indices))


def emit_maximum(builder: Any, a: Any, b: Any) -> Any:
    """max(a, b); NaN where b is NaN."""
    return builder.select(builder.fcmp_ordered(">", a, b), a, b)


def emit_minimum(builder: Any, a: Any, b: Any) -> Any:
    """min(a, b); NaN where b is NaN."""
    return builder.select(builder.fcmp_ordered("<", a, b), a, b)


def emit_fma(builder: Any, a: Any, b: Any, c: Any) -> Any:
    """a * b + c."""
    function_type = ir.FunctionType(FLOAT_VECTOR, [FLOAT_VECTOR] * 3)
    multiply_add = cgutils.get_or_insert_function(builder.module, function_type, f"llvm.fmuladd.v{LANES}f32")
    return builder.call(multiply_add, (a, b, c))


def make_intrinsic(typed_signature: Any) -> Callable[[Callable[..., Any]], Any]:
    """Decorator: turn a function that emits LLVM instructions into a Numba intrinsic, called without ``builder``."""

    def decorate(emit: Callable[..., Any]) -> Any:
        def lower(context: Any, builder: Any, sig: Any, args: Any) -> Any:
            value = emit(builder, *args)
            return context.get_dummy_value() if value is None else value

        # Numba reads the name and the parameters, of which it drops the first, from the wrapped function
        return intrinsic(functools.wraps(emit)(lambda *_: (typed_signature, lower)))

    return decorate


def _exchange_blocks(builder: Any, a: Any, b: Any, size: int) -> tuple[Any, Any]:
    """Swap the odd blocks of `size` elements in a with the even blocks in b, and return both vectors.

    With size 1: [a0 a1 a2 a3], [b0 b1 b2 b3] → [a0 b0 a2 b2], [a1 b1 a3 b3].
    """
    is_in_even_block = [not lane & size for lane in range(LANES)]
    first = [lane if is_in_even_block[lane] else LANES + lane - size for lane in range(LANES)]
    second = [lane + size if is_in_even_block[lane] else LANES + lane for lane in range(LANES)]
    return _emit_shuffle(builder, a, b, first), _emit_shuffle(builder, a, b, second)


# -- memory -----------------------------------------------------------------------------------------------------------


@make_intrinsic(lanes(types.int64, types.int64))
def load(builder: Any, start: Any, index: Any) -> Any:
    """Load a vector of 16 floats from address `start` + `index` elements."""
    return builder.load(_emit_pointer(builder, start, index, FLOAT_VECTOR), align=FLOAT_BYTES)


@make_intrinsic(types.void(types.int64, types.int64, lanes))
def store(builder: Any, start: Any, index: Any, value: Any) -> None:
    """Store a vector of 16 floats."""
    builder.store(value, _emit_pointer(builder, start, index, FLOAT_VECTOR), align=FLOAT_BYTES)


@make_intrinsic(types.float32(types.int64, types.int64))
def load_float(builder: Any, start: Any, index: Any) -> Any:
    """Load one float from address `start` + `index` elements."""
    return builder.load(_emit_pointer(builder, start, index, _FLOAT), align=FLOAT_BYTES)


@make_intrinsic(types.void(types.int64, types.int64, types.float32))
def store_float(builder: Any, start: Any, index: Any, value: Any) -> None:
    """Store one float."""
    builder.store(value, _emit_pointer(builder, start, index, _FLOAT), align=FLOAT_BYTES)


@make_intrinsic(types.int64(types.int64, types.int64))
def load_int(builder: Any, start: Any, index: Any) -> Any:
    """One 32-bit integer at address `start` + `index` elements."""
    value = builder.load(_emit_pointer(builder, start, index, _INT), align=FLOAT_BYTES)
    return builder.sext(value, ir.IntType(64))


@make_intrinsic(types.void(types.int64, types.int64, types.int64))
def store_int(builder: Any, start: Any, index: Any, value: Any) -> None:
    """Write one 32-bit integer."""
    builder.store(builder.trunc(value, _INT), _emit_pointer(builder, start, index, _INT), align=FLOAT_BYTES)


@make_intrinsic(lanes(types.float32))
def splat(builder: Any, value: Any) -> Any:
    """Broadcast a scalar to all 16 lanes."""
    first = builder.insert_element(_make_undefined(FLOAT_VECTOR), value, ir.Constant(_INT, 0))
    return _emit_shuffle(builder, first, _make_undefined(FLOAT_VECTOR), [0] * LANES)


@make_intrinsic(types.void(*[types.int64] * 4))
def transpose(builder: Any, source: Any, source_step: Any, target: Any, target_step: Any) -> None:
    """Transpose a 16 x 16 block.

    Row i starts at ``source + i * source_step``, and so for ``target``; addresses in bytes, steps in elements.
    """
    index = [ir.Constant(ir.IntType(64), i) for i in range(LANES)]
    rows = [
        builder.load(_emit_pointer(builder, source, builder.mul(i, source_step), FLOAT_VECTOR), align=FLOAT_BYTES)
        for i in index
    ]
    half = LANES // 2
    while half:  # swap the off-diagonal blocks of smaller and smaller squares
        for i in range(LANES):
            if not i & half:
                rows[i], rows[i + half] = _exchange_blocks(builder, rows[i], rows[i + half], half)
        half //= 2
    for i, row in zip(index, rows, strict=True):
        builder.store(row, _emit_pointer(builder, target, builder.mul(i, target_step), FLOAT_VECTOR), align=FLOAT_BYTES)


# -- arithmetic -------------------------------------------------------------------------------------------------------


@make_intrinsic(lanes(lanes, lanes, lanes))
def fma(builder: Any, a: Any, b: Any, c: Any) -> Any:
    """a * b + c, rounded once if the processor supports it."""
    return emit_fma(builder, a, b, c)


@make_intrinsic(lanes(types.int64))
def sum_each_vector(builder: Any, start: Any) -> Any:
    """For 16 successive vectors at address `start`: element j is the sum of the 16 numbers of vector j."""
    index = [ir.Constant(ir.IntType(64), LANES * i) for i in range(LANES)]
    rows = [builder.load(_emit_pointer(builder, start, i, FLOAT_VECTOR), align=FLOAT_BYTES) for i in index]
    half = LANES // 2
    while half:  # merge two vectors into one that holds, block by block, the halves of the first and the second
        pairs = zip(rows[:half], rows[half:], strict=True)
        rows = [builder.fadd(*_exchange_blocks(builder, a, b, half)) for a, b in pairs]
        half //= 2
    return rows[0]
