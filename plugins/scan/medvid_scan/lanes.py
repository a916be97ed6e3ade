"""Building blocks of the compiled CPU kernels: a SIMD vector of 16 float32 as a Numba type, and a parallel loop.

Numba vectorises loops only if LLVM's auto-vectoriser succeeds. A value of type `lanes` is an LLVM vector from the
start, so every processor is certain to use its widest instructions (AVX-512, AVX2, NEON, …).

Memory is addressed as in C: by the address of a tensor, ``tensor.data_ptr()``, and an offset in elements. Kernels have
no bounds checks, and the caller must keep the tensors alive during the call.
"""

import ctypes
import functools
import hashlib
import itertools
import math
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

from medvid_scan.scan_op import LANES

LOG2_E = math.log2(math.e)
LN_2 = math.log(2)

_WORK_PER_THREAD = 50_000
"""The number of vector operations that justifies one more thread."""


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


_is_forked = False


def _after_fork() -> None:
    """Threads do not survive a fork, which would leave OpenMP with a wrong record of them."""
    global _is_forked
    _is_forked = True
    _get_thread_pool.cache_clear()


@functools.cache
def _get_thread_pool(threads: int) -> ThreadPoolExecutor:
    return ThreadPoolExecutor(threads, thread_name_prefix="medvid-ops")


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)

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


def allocate_scratch(*shape: int) -> Tensor:
    """Return uninitialised float32 CPU memory for a kernel, regardless of PyTorch's default dtype and device."""
    return torch.empty(*shape, dtype=torch.float32, device="cpu")


def run_in_parallel(run: Callable[[int, int], None], items: int, work: int) -> None:
    """Call ``run(first, end)`` for chunks of ``range(items)``, in up to as many threads as PyTorch uses.

    Args:
        run: calls a kernel; no chunk may touch memory that another chunk writes.
        items: number of items.
        work: approximate total number of vector operations; small workloads get fewer threads.
    """
    if items == 0:
        return
    threads = min(torch.get_num_threads(), items, 1 + work // _WORK_PER_THREAD)
    # More chunks than threads balance the load if a core is busy elsewhere.
    num_chunks = 1 if threads == 1 else min(items, 4 * threads)
    edges = [items * chunk // num_chunks for chunk in range(num_chunks + 1)]
    try:
        _run_in_threads(run, edges, threads)
    except pickle.UnpicklingError, EOFError:  # cached code was truncated, for example by a full disk: recompile
        for file in get_cache_folder().rglob("*.nb?"):
            file.unlink(missing_ok=True)
        _run_in_threads(run, edges, threads)


def _run_in_threads(run: Callable[[int, int], None], edges: list[int], threads: int) -> None:
    chunks = itertools.pairwise(edges)
    errors: list[BaseException] = []

    def work(_: object = None) -> None:
        try:
            for first, last in chunks:  # any free thread takes the next
                run(first, last)
        except BaseException as error:
            errors.append(error)

    if threads == 1:
        work()
    elif _load_openmp() is not None and not _is_forked:
        _load_openmp()(_OpenMPBody(work), None, threads, 0)
    else:
        _wait_for_threads([_get_thread_pool(threads).submit(work) for _ in range(threads)], chunks)
    if errors:
        raise errors[0]


def _wait_for_threads(futures: list[Future[None]], chunks: Iterator[tuple[int, int]]) -> None:
    """Wait for all, even when interrupted: the memory they write to may be gone after this returns."""
    try:
        wait(futures)
    except BaseException:
        for _ in chunks:  # exhaust the iterator, so that no thread starts another chunk
            pass
        wait(futures)
        raise


# -- the type -------------------------------------------------------------------------------------------------------

_FLOAT = ir.FloatType()
_INT = ir.IntType(32)
_VECTOR = ir.VectorType(_FLOAT, LANES)
_INTS = ir.VectorType(_INT, LANES)


class _Lanes(types.Type):
    def __init__(self) -> None:
        super().__init__(name=f"lanes{LANES}")


lanes = _Lanes()


@register_model(_Lanes)
class _LanesModel(models.PrimitiveModel):  # type: ignore[misc]
    def __init__(self, manager: Any, frontend_type: Any) -> None:
        super().__init__(manager, frontend_type, _VECTOR)


def _register_operator(function: Any, instruction: str) -> None:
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


def _constant(value: float) -> ir.Constant:
    return ir.Constant(_VECTOR, [float(np.float32(value))] * LANES)


def _undefined(llvm_type: Any) -> ir.Constant:
    return ir.Constant(llvm_type, ir.Undefined)


def _pointer(builder: Any, start: Any, index: Any, llvm_type: Any) -> Any:
    element = builder.gep(builder.inttoptr(start, _FLOAT.as_pointer()), [index])
    return builder.bitcast(element, llvm_type.as_pointer())


def _shuffle(builder: Any, a: Any, b: Any, indices: list[int]) -> Any:
    return builder.shuffle_vector(a, b, ir.Constant(ir.VectorType(_INT, len(indices)), indices))


def _maximum(builder: Any, a: Any, b: Any) -> Any:
    """max(a, b); NaN where b is NaN."""
    return builder.select(builder.fcmp_ordered(">", a, b), a, b)


def _minimum(builder: Any, a: Any, b: Any) -> Any:
    """min(a, b); NaN where b is NaN."""
    return builder.select(builder.fcmp_ordered("<", a, b), a, b)


def _fma(builder: Any, a: Any, b: Any, c: Any) -> Any:
    function_type = ir.FunctionType(_VECTOR, [_VECTOR] * 3)
    return builder.call(
        cgutils.get_or_insert_function(builder.module, function_type, f"llvm.fmuladd.v{LANES}f32"), (a, b, c)
    )


def _polynomial(builder: Any, x: Any, coefficients: tuple[float, ...]) -> Any:
    """Horner's rule; the constant term comes first."""
    result = _constant(coefficients[-1])
    for coefficient in coefficients[-2::-1]:
        result = _fma(builder, result, x, _constant(coefficient))
    return result


def _make_intrinsic(typed_signature: Any) -> Callable[[Callable[..., Any]], Any]:
    """Decorator: turn a function that emits LLVM instructions into a Numba intrinsic, called without ``builder``."""

    def decorate(emit: Callable[..., Any]) -> Any:
        def lower(context: Any, builder: Any, sig: Any, args: Any) -> Any:
            value = emit(builder, *args)
            return context.get_dummy_value() if value is None else value

        # Numba reads the name and the parameters, of which it drops the first, from the wrapped function
        return intrinsic(functools.wraps(emit)(lambda *_: (typed_signature, lower)))

    return decorate


def _exchange_blocks(builder: Any, a: Any, b: Any, size: int) -> tuple[Any, Any]:
    """Swap the odd blocks of `size` elements in a with the even blocks in b, and return both vectors."""
    first = [j if not j & size else LANES + j - size for j in range(LANES)]
    second = [j + size if not j & size else LANES + j for j in range(LANES)]
    return _shuffle(builder, a, b, first), _shuffle(builder, a, b, second)


# -- memory -----------------------------------------------------------------------------------------------------------


@_make_intrinsic(lanes(types.int64, types.int64))
def load(builder: Any, start: Any, index: Any) -> Any:
    """Load a vector of 16 floats from address `start` + `index` elements."""
    return builder.load(_pointer(builder, start, index, _VECTOR), align=4)


@_make_intrinsic(types.void(types.int64, types.int64, lanes))
def store(builder: Any, start: Any, index: Any, value: Any) -> None:
    """Store a vector of 16 floats."""
    builder.store(value, _pointer(builder, start, index, _VECTOR), align=4)


@_make_intrinsic(types.float32(types.int64, types.int64))
def load_float(builder: Any, start: Any, index: Any) -> Any:
    """Load one float from address `start` + `index` elements."""
    return builder.load(_pointer(builder, start, index, _FLOAT), align=4)


@_make_intrinsic(types.void(types.int64, types.int64, types.float32))
def store_float(builder: Any, start: Any, index: Any, value: Any) -> None:
    """Store one float."""
    builder.store(value, _pointer(builder, start, index, _FLOAT), align=4)


@_make_intrinsic(types.int64(types.int64, types.int64))
def load_int(builder: Any, start: Any, index: Any) -> Any:
    """One 32-bit integer at address `start` + `index` elements."""
    value = builder.load(_pointer(builder, start, index, _INT), align=4)
    return builder.sext(value, ir.IntType(64))


@_make_intrinsic(types.void(types.int64, types.int64, types.int64))
def store_int(builder: Any, start: Any, index: Any, value: Any) -> None:
    """Write one 32-bit integer."""
    builder.store(builder.trunc(value, _INT), _pointer(builder, start, index, _INT), align=4)


@_make_intrinsic(lanes(types.float32))
def splat(builder: Any, value: Any) -> Any:
    """Broadcast a scalar to all 16 lanes."""
    first = builder.insert_element(_undefined(_VECTOR), value, ir.Constant(_INT, 0))
    return _shuffle(builder, first, _undefined(_VECTOR), [0] * LANES)


@_make_intrinsic(types.void(*[types.int64] * 4))
def transpose(builder: Any, source: Any, source_step: Any, target: Any, target_step: Any) -> None:
    """Transpose a 16 x 16 block.

    Row i starts at ``source + i * source_step``, and so for ``target``; addresses in bytes, steps in elements.
    """
    index = [ir.Constant(ir.IntType(64), i) for i in range(LANES)]
    rows = [builder.load(_pointer(builder, source, builder.mul(i, source_step), _VECTOR), align=4) for i in index]
    half = LANES // 2
    while half:  # swap the off-diagonal blocks of smaller and smaller squares
        for i in range(LANES):
            if not i & half:
                rows[i], rows[i + half] = _exchange_blocks(builder, rows[i], rows[i + half], half)
        half //= 2
    for i, row in zip(index, rows, strict=True):
        builder.store(row, _pointer(builder, target, builder.mul(i, target_step), _VECTOR), align=4)


# -- arithmetic -------------------------------------------------------------------------------------------------------


@_make_intrinsic(lanes(lanes, lanes, lanes))
def fma(builder: Any, a: Any, b: Any, c: Any) -> Any:
    """a * b + c, rounded once if the processor supports it."""
    return _fma(builder, a, b, c)


@_make_intrinsic(lanes(types.int64))
def sum_each_vector(builder: Any, start: Any) -> Any:
    """For 16 successive vectors at address `start`: element j is the sum of the 16 numbers of vector j."""
    index = [ir.Constant(ir.IntType(64), LANES * i) for i in range(LANES)]
    rows = [builder.load(_pointer(builder, start, i, _VECTOR), align=4) for i in index]
    half = LANES // 2
    while half:  # merge two vectors into one that holds, block by block, the halves of the first and the second
        pairs = zip(rows[:half], rows[half:], strict=True)
        rows = [builder.fadd(*_exchange_blocks(builder, a, b, half)) for a, b in pairs]
        half //= 2
    return rows[0]


_ROUNDING_MAGIC = 1.5 * 2**23
"""Adding this to a small number leaves the nearest integer in the low bits."""


def _scaled_exp2(builder: Any, fraction: Any, shifted: Any) -> Any:
    """2^n 2^f: 2^f, f in [-1/2, 1/2], by a polynomial (largest relative error 8e-8), then n added to the exponent."""
    power = _polynomial(
        builder,
        fraction,
        (1.0, 0.693147202855519, 0.240226479138371, 0.05550332470857802, 0.009618437329005677, 0.001339887442330829,
         0.00015353370028024449),
    )  # fmt: skip
    exponent = builder.shl(builder.bitcast(shifted, _INTS), ir.Constant(_INTS, [23] * LANES))
    return builder.bitcast(builder.add(builder.bitcast(power, _INTS), exponent), _VECTOR)


@_make_intrinsic(lanes(lanes))
def exp2(builder: Any, x: Any) -> Any:
    """2^x; results from 2^-127 down are 0, from 2^128 up infinity; NaN for NaN."""
    # at the limits f is 0 and 2^f is 1, with the exponent of 0 or of infinity
    x = _minimum(builder, _constant(128.0), _maximum(builder, _constant(-127.0), x))
    shifted = builder.fadd(x, _constant(_ROUNDING_MAGIC))
    return _scaled_exp2(builder, builder.fsub(x, builder.fsub(shifted, _constant(_ROUNDING_MAGIC))), shifted)


def _exp_negative_abs(builder: Any, x: Any) -> Any:
    """exp(-|x|), at least 1e-38, with full precision for large |x|."""
    x = _minimum(builder, builder.fsub(_constant(0.0), x), x)
    x = _maximum(builder, _constant(-87.0), x)
    shifted = _fma(builder, x, _constant(LOG2_E), _constant(_ROUNDING_MAGIC))
    n = builder.fsub(shifted, _constant(_ROUNDING_MAGIC))
    # Subtract n ln 2, with ln 2 split into two terms, the first of few bits (Cody and Waite).
    remainder = _fma(builder, n, _constant(-0.693359375), x)
    remainder = _fma(builder, n, _constant(0.693359375 - LN_2), remainder)
    return _scaled_exp2(builder, builder.fmul(remainder, _constant(LOG2_E)), shifted)


@_make_intrinsic(lanes(lanes))
def softplus(builder: Any, x: Any) -> Any:
    """log(1 + e^x) = max(x, 0) + log1p(w), w = e^-|x|, and log1p(w) = 2 atanh(w / (2 + w)) by a polynomial."""
    w = _exp_negative_abs(builder, x)
    s = builder.fdiv(w, builder.fadd(w, _constant(2.0)))
    series = _polynomial(
        builder,
        builder.fmul(s, s),
        (
            1.0,
            0.333333377501663,
            0.19999444178303494,
            0.14308298352281054,
            0.10715370533506517,
            0.12144778528249825,
        ),
    )
    return _fma(builder, builder.fadd(s, s), series, _maximum(builder, _constant(0.0), x))


@_make_intrinsic(lanes(lanes))
def sigmoid(builder: Any, x: Any) -> Any:
    """1 / (1 + e^-x)."""
    w = _exp_negative_abs(builder, x)
    positive = builder.fdiv(_constant(1.0), builder.fadd(_constant(1.0), w))
    return builder.select(builder.fcmp_ordered("<", x, _constant(0.0)), builder.fmul(w, positive), positive)
