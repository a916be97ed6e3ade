"""The description of a mixer that `mixer_op` passes to its kernels."""

from typing import NamedTuple


class Layout(NamedTuple):
    """What the kernels must know besides the shape of their input.

    Attributes:
        branches: the number of scan orders K.
        rank: of the step sizes, R.
        states: N.
        width: of the convolutions, W.
        reversed_bits: bit k says whether branch k has `Order.REVERSED`.
        interleaved_bits: the same for `Order.INTERLEAVED`.
        chunks: the number of chunks of an interleaved order.
        context: the number of leading tokens that are only convolved.
    """

    branches: int
    rank: int
    states: int
    width: int
    reversed_bits: int
    interleaved_bits: int
    chunks: int
    context: int
