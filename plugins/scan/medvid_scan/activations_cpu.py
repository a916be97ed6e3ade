"""exp2, sigmoid and softplus for the SIMD vectors of the CPU kernels, approximated by polynomials.

Every exponential is split into an integer and a fraction: 2^x = 2^n 2^f, with n = round(x) and f in [-1/2, 1/2]. For
example, 2^3.25 = 2^3 2^0.25. A polynomial gives 2^f, and adding n to the exponent bits of that float multiplies by 2^n.

Functions with a ``builder`` run at compile time and emit LLVM instructions. Kernels call them without that argument.
"""

import math
from typing import Any

from llvmlite import ir

from medvid_scan.lanes import (
    FLOAT_VECTOR,
    INT_VECTOR,
    emit_fma,
    emit_maximum,
    emit_minimum,
    kernel,
    lanes,
    load,
    make_constant,
    make_intrinsic,
    store,
)
from medvid_scan.scan_op import LANES

LOG2_E = math.log2(math.e)
LN_2 = math.log(2)

_MANTISSA_BITS = 23
_ROUNDING_MAGIC = 1.5 * 2**_MANTISSA_BITS
"""Adding this to a small float32 rounds it, and leaves that integer in the low bits. Subtracting it again gives n."""

_LN_2_HIGH = 0.693359375
"""The leading bits of ln 2. They are so few that their product with n is exact (Cody and Waite)."""

_EXP2_COEFFICIENTS = (
    1.0,
    0.693147202855519,
    0.240226479138371,
    0.05550332470857802,
    0.009618437329005677,
    0.001339887442330829,
    0.00015353370028024449,
)
"""2^f as a polynomial in f. The largest relative error is 8e-8."""

_ATANH_COEFFICIENTS = (
    1.0,
    0.333333377501663,
    0.19999444178303494,
    0.14308298352281054,
    0.10715370533506517,
    0.12144778528249825,
)
"""atanh(s) / s as a polynomial in s^2."""


@make_intrinsic(lanes(lanes))
def exp2(builder: Any, x: Any) -> Any:
    """2^x; results from 2^-127 down are 0, from 2^128 up infinity; NaN for NaN."""
    # At these limits, the exponent bits become those of 0 and of infinity.
    x = emit_minimum(builder, make_constant(128.0), emit_maximum(builder, make_constant(-127.0), x))
    shifted = builder.fadd(x, make_constant(_ROUNDING_MAGIC))
    n = builder.fsub(shifted, make_constant(_ROUNDING_MAGIC))
    return _emit_scaled_exp2(builder, builder.fsub(x, n), shifted)


@make_intrinsic(lanes(lanes))
def sigmoid(builder: Any, x: Any) -> Any:
    """1 / (1 + e^-x)."""
    w = _emit_exp_negative_abs(builder, x)
    positive = builder.fdiv(make_constant(1.0), builder.fadd(make_constant(1.0), w))
    return builder.select(builder.fcmp_ordered("<", x, make_constant(0.0)), builder.fmul(w, positive), positive)


@make_intrinsic(lanes(lanes))
def softplus(builder: Any, x: Any) -> Any:
    """log(1 + e^x) = max(x, 0) + log1p(w), w = e^-|x|, and log1p(w) = 2 atanh(w / (2 + w)) by a polynomial."""
    w = _emit_exp_negative_abs(builder, x)
    s = builder.fdiv(w, builder.fadd(w, make_constant(2.0)))
    series = _emit_polynomial(builder, builder.fmul(s, s), _ATANH_COEFFICIENTS)
    return emit_fma(builder, builder.fadd(s, s), series, emit_maximum(builder, make_constant(0.0), x))


@kernel
def compute_step_sizes(delta: int, bias: int, softplus_on: int, steps: int, out: int) -> None:
    """Write the scan's step sizes softplus(delta + bias), or just the sum. `delta`, `bias` and `out` are addresses."""
    bias_vector = load(bias, 0)
    for s in range(steps):
        value = load(delta, s * LANES) + bias_vector
        store(out, s * LANES, softplus(value) if softplus_on else value)


def _emit_exp_negative_abs(builder: Any, x: Any) -> Any:
    """exp(-|x|), at least 1e-38, with full precision for large |x|."""
    x = emit_minimum(builder, builder.fsub(make_constant(0.0), x), x)
    x = emit_maximum(builder, make_constant(-87.0), x)
    shifted = emit_fma(builder, x, make_constant(LOG2_E), make_constant(_ROUNDING_MAGIC))
    n = builder.fsub(shifted, make_constant(_ROUNDING_MAGIC))
    # Compute x - n ln 2 in two steps, which keeps the precision.
    remainder = emit_fma(builder, n, make_constant(-_LN_2_HIGH), x)
    remainder = emit_fma(builder, n, make_constant(_LN_2_HIGH - LN_2), remainder)
    return _emit_scaled_exp2(builder, builder.fmul(remainder, make_constant(LOG2_E)), shifted)


def _emit_scaled_exp2(builder: Any, fraction: Any, shifted: Any) -> Any:
    """2^n 2^f, where f is `fraction`, and `shifted` is n + `_ROUNDING_MAGIC`."""
    power = _emit_polynomial(builder, fraction, _EXP2_COEFFICIENTS)
    exponent = builder.shl(builder.bitcast(shifted, INT_VECTOR), ir.Constant(INT_VECTOR, [_MANTISSA_BITS] * LANES))
    return builder.bitcast(builder.add(builder.bitcast(power, INT_VECTOR), exponent), FLOAT_VECTOR)


def _emit_polynomial(builder: Any, x: Any, coefficients: tuple[float, ...]) -> Any:
    """Horner's rule; the constant term comes first."""
    result = make_constant(coefficients[-1])
    for coefficient in coefficients[-2::-1]:
        result = emit_fma(builder, result, x, make_constant(coefficient))
    return result
