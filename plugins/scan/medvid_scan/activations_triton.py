"""The softplus that the Triton kernels of the scan and of the fused mixer share."""

from collections.abc import Callable
from typing import Any

import triton
import triton.language as tl

jit: Callable[[Callable[..., Any]], Any] = triton.jit

LOG1P = tl.constexpr(
    (
        1.0,
        -0.499998927,
        0.333297104,
        -0.249516159,
        0.196632743,
        -0.152696669,
        0.105436236,
        -0.0563736148,
        0.0195425283,
        -0.00317605701,
    )
)
"""Coefficients of log(1 + w) / w on [0, 1], interpolated at Chebyshev's points: within 6e-9."""


@jit
def compute_softplus(x: tl.tensor) -> tl.tensor:
    """log(1 + e^x), and x itself above 20, as in PyTorch.

    log(1 + w) with w = e^-|x| is w times a polynomial: the logarithm itself is inexact near 1, which is where small
    steps fall.
    """
    w = tl.exp(-tl.abs(x))
    series = tl.full(x.shape, LOG1P[9], tl.float32)
    for i in tl.static_range(8, -1, -1):
        series = tl.fma(series, w, LOG1P[i])
    # w is NaN where x is, whatever x > 0 says
    return tl.where(x > 20.0, x, tl.fma(series, w, tl.where(x > 0.0, x, 0.0)))
