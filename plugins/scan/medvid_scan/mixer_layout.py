"""The description of a mixer that `mixer_op` passes to its kernels."""

from typing import NamedTuple


class MixerLayout(NamedTuple):
    """The sizes and scan orders that the fused kernels need, besides the shape of their input.

    Attributes:
        branches: the number of scan orders K.
        rank: the rank R of the projection to the step size delta (dt_rank).
        states: the SSM state size N (d_state).
        width: the width W of the convolutions (d_conv).
        reversed_bits: bit k is set if branch k has `ScanOrder.REVERSED`.
        interleaved_bits: the same for `ScanOrder.INTERLEAVED`.
        chunks: the number of chunks of an interleaved order.
        context: the number of leading tokens that are only convolved, when a stream is continued.
    """

    branches: int
    rank: int
    states: int
    width: int
    reversed_bits: int
    interleaved_bits: int
    chunks: int
    context: int
