"""`lanes`, Numba's type for a SIMD vector of 16 float32, and the tools to define operations on it.

Each of the 16 numbers is a *lane*. A function with a ``builder`` runs at compile time: it emits LLVM instructions
through that ``llvmlite`` builder, and its other arguments are LLVM values.
"""

import functools
import operator
from collections.abc import Callable
from typing import Any

import numpy as np
from llvmlite import ir
from numba.core import cgutils, types
from numba.core.imputils import lower_builtin
from numba.core.typing.templates import ConcreteTemplate, infer_global, signature
from numba.extending import intrinsic, models, register_model

from medvid_scan.scan_op import LANES

FLOAT32 = ir.FloatType()
INT32 = ir.IntType(32)
FLOAT_VECTOR = ir.VectorType(FLOAT32, LANES)
INT_VECTOR = ir.VectorType(INT32, LANES)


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


_register_operator(operator.add, "fadd")
_register_operator(operator.sub, "fsub")
_register_operator(operator.mul, "fmul")
_register_operator(operator.truediv, "fdiv")


def make_constant(value: float) -> ir.Constant:
    """Return a vector with this value in every lane."""
    return ir.Constant(FLOAT_VECTOR, [float(np.float32(value))] * LANES)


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
    """Decorator: turn a function that emits LLVM instructions into one that kernels can call, without ``builder``.

    A signature is written as Numba does, ``result_type(*argument_types)``. Kernels would call this as ``square(x)``::

        @make_intrinsic(lanes(lanes))
        def square(builder, x):
            return builder.fmul(x, x)
    """

    def decorate(emit: Callable[..., Any]) -> Any:
        def lower(context: Any, builder: Any, sig: Any, args: Any) -> Any:
            value = emit(builder, *args)
            return context.get_dummy_value() if value is None else value

        # Numba reads the name and the parameters, of which it drops the first, from the wrapped function
        return intrinsic(functools.wraps(emit)(lambda *_: (typed_signature, lower)))

    return decorate
