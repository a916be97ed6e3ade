"""The scan and its convolution in ONNX, for ``torch.onnx.export(…, custom_translation_table=translations())``.

The scan becomes ``Scan`` nodes, so the graph takes sequences of any length and does not grow with them. A runtime
spends microseconds on each iteration of a loop, which is more than the arithmetic of a small state takes. A long
sequence with a small state is therefore cut into K chunks of T positions that are scanned in parallel: once from zero,
which gives the state that enters each chunk, and then from those states.

Shapes: batch B, G groups of R channels, length L, N states; X is R or N. Sizes are tensors of the graph too, of shape
[1]. In the shape given to ``Reshape``, 0 keeps an axis and -1 takes the rest.

Sequences are handled as [G,B,L,X], as the mixers hold them, so that the transposes at both ends of an operator cancel
those of its neighbours. This module needs onnx and onnxscript; the rest of the package does not.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import onnx
import onnxscript
import torch

from medvid_scan import conv, scan_op  # noqa: F401  # they define the operators

op: Any = onnxscript.opset18
Value = Any
"""A tensor of the graph that is being built."""

if TYPE_CHECKING:
    from typing import Any as Five
    from typing import Any as Four
    from typing import Any as Three
    from typing import Any as Two
else:  # float tensors by rank, which onnxruntime needs to know in a loop
    Two, Three, Four, Five = (onnxscript.FLOAT[(None,) * rank] for rank in range(2, 6))

MAX_CHUNKED_STATE_SIZE = 2**12
"""With more state elements in a batch, scanning twice costs more than the loop iterations that it saves."""

MIN_CHUNKED_LENGTH = 256
"""Shorter sequences give too few chunks."""

MAX_TOTAL_STATE_SIZE = 2**17
"""The limit on the state elements of all chunks together, so that one iteration stays in the processor's cache."""


def translations() -> dict[Callable[..., Any], Callable[..., Any]]:
    """Return the table that translates this package's operators, in float32, for opset 18 or later."""
    return {torch.ops.medvid.selective_scan.default: _scan, torch.ops.medvid.causal_conv.default: _causal_conv}


def _scan(
    u: Value,
    delta: Value,
    A: Value,
    B: Value,
    C: Value,
    D: Value,
    z: Value,
    delta_bias: Value,
    initial_state: Value,
    order: Value,
    softplus: bool,
    backend: str,
    keep: bool,
) -> tuple[Value, Value, Value]:
    """``medvid::selective_scan``; shapes as in `medvid_scan.scan_op`. No states are kept for a backward pass."""
    u, delta, B, C = (_swap_layout(x) for x in (u, delta, B, C))  # [G,B,L,X]
    if delta_bias is not None:
        delta = op.Add(delta, op.Unsqueeze(delta_bias, [1, 2]))
    if softplus:
        delta = _softplus(delta)
    if initial_state is None:  # h is [G,B,N,R]
        h = op.ConstantOfShape(op.Concat(op.Shape(u, end=2), _get_size(A, 2), _get_size(A, 1), axis=0))
    else:
        h = _swap_layout(initial_state)
    A = op.Unsqueeze(op.Transpose(A, perm=[0, 2, 1]), [1])  # [G,1,N,R]
    chunks = _choose_num_chunks(length=_get_size(u, 2), state_size=op.Size(h))
    step_indices, position_indices = _make_gather_indices(op.Shape(u, end=3), order, chunks)
    delta_u = op.Mul(delta, u)
    chunked_inputs = [_gather_steps(x, step_indices) for x in (delta, delta_u, B, C)]  # [T,G,B,K,X]
    last, y = _recurrence(h, A, *chunked_inputs)
    y = op.Gather(op.Flatten(y, axis=-1), position_indices)  # [G,B,L,R]
    if D is not None:
        y = op.Add(y, op.Mul(u, op.Unsqueeze(D, [1, 2])))
    if z is not None:
        y = op.Mul(y, _silu(_swap_layout(z)))
    return _swap_layout(y), _swap_layout(last), op.ConstantOfShape(_ints(0, 0, 0, 0, 0))  # the saved states: empty


def _choose_num_chunks(length: Value, state_size: Value) -> Value:
    """Return the number of chunks K as [1], from the length [1] and the number of state elements in the batch."""
    root = op.Cast(op.Sqrt(op.Cast(length, to=onnx.TensorProto.FLOAT)), to=onnx.TensorProto.INT64)
    is_worth_chunking = op.And(
        op.GreaterOrEqual(length, _ints(MIN_CHUNKED_LENGTH)), op.LessOrEqual(state_size, _ints(MAX_CHUNKED_STATE_SIZE))
    )
    return op.Where(is_worth_chunking, op.Min(root, op.Div(_ints(MAX_TOTAL_STATE_SIZE), state_size)), _ints(1))


def _make_gather_indices(sizes: Value, order: Value, chunks: Value) -> tuple[Value, Value]:
    """Return the Gather indices that bring a sequence into chunked scan order, and those that bring it back.

    One sequence of 5 positions in 2 chunks has the step indices [[0, 3], [1, 4], [2, -1]], and the position indices
    [0, 2, 4, 1, 3].

    Args:
        sizes: G, B and L.
        order: [G,L], or None.
        chunks: K.

    Returns:
        For each step [T,G,B,K] its row of [G*B*L,X], or -1 after the end of the sequence; and for each position
        [G,B,L] its row of [T*G*B*K,X].
    """
    sequences = op.Slice(sizes, [0], [2])
    length = op.Slice(sizes, [2], [3])
    steps = op.Div(op.Add(length, op.Sub(chunks, _ints(1))), chunks)  # T = ceil(L / K)
    rows = _make_index_tensor(sizes)  # [G,B,L]
    # Number the steps [T,G,B,K], and line them up by time: [G,B,K,T] -> [G,B,K*T] -> [G,B,L].
    position_indices = op.Transpose(_make_index_tensor(op.Concat(steps, sequences, chunks, axis=0)), perm=[1, 2, 3, 0])
    position_indices = op.Slice(op.Reshape(position_indices, [0, 0, -1]), [0], length, [2])
    if order is not None:
        # Take the rows in scan order, and move each step's number from its time to its position.
        order = op.Expand(op.Unsqueeze(order, [1]), sizes)
        rows = op.GatherElements(rows, order, axis=2)
        position_indices = op.ScatterElements(position_indices, order, position_indices, axis=2)
    # Cut the rows into chunks: [G,B,L] -> [G,B,K*T] -> [G,B,K,T] -> [T,G,B,K].
    padding = op.Sub(op.Mul(steps, chunks), length)
    rows = op.Pad(rows, op.Concat(_ints(0, 0, 0, 0, 0), padding, axis=0), op.Constant(value_int=-1))
    step_indices = op.Transpose(op.Reshape(rows, op.Concat(sequences, chunks, steps, axis=0)), perm=[3, 0, 1, 2])
    return step_indices, position_indices


def _gather_steps(x: Value, step_indices: Value) -> Value:
    """[G,B,L,X] -> [T,G,B,K,X]; zeros after the end of the sequence, which leave a state as it is."""
    rows = op.Pad(op.Flatten(x, axis=-1), [0, 0, 1, 0])  # index -1 selects the added row of zeros
    return op.Gather(rows, step_indices)


@onnxscript.script(default_opset=op)
def _recurrence(h: Four, A: Four, delta: Five, drive: Five, B: Five, C: Five) -> tuple[Four, Five]:
    """Run h_t = exp(delta_t A) h_{t-1} + B_t drive_t and y_t = C_t h_t from h [G,B,N,R]; return the last state and y.

    A is [G,1,N,R]; delta, drive (delta u) and y are [T,G,B,K,R]; B and C are [T,G,B,K,N]. It is one function, because
    the exporter loses those that a script calls.

    ``op.Scan(*carried, *sequences, body=f)`` loops over the first axis of the `num_scan_inputs` sequences. f gets the
    carried values and a slice of each sequence; it returns the new carried values, then outputs that are stacked.
    """
    chunks = op.Shape(delta, start=3, end=4)
    if chunks == 1:
        # without a return type: onnxscript would take it for that of the outer function
        @onnxscript.graph()
        def plain(before: Four, delta_t: Four, drive_t: Four, B_t: Four, C_t: Four):  # type: ignore[no-untyped-def]  # noqa: ANN202
            after = op.Exp(delta_t * A) * before + B_t * drive_t
            return after, op.MatMul(C_t, after)

        last, y = op.Scan(h, delta, drive, op.Transpose(B, perm=[0, 1, 2, 4, 3]), C, body=plain, num_scan_inputs=4)
    else:  # states are [N,R,P], with the P = G*B*K chunks last: broadcasting is fast along long rows only
        start = op.Transpose(h, perm=[2, 3, 0, 1])  # [N,R,G,B]
        unflattened_shape = op.Concat(op.Shape(start), chunks, axis=0)  # N,R,G,B,K
        rates = op.Reshape(  # A for every chunk, [N,R,P]
            op.Expand(op.Unsqueeze(op.Transpose(A, perm=[2, 3, 0, 1]), [4]), unflattened_shape), [0, 0, -1]
        )
        deltas = op.Reshape(op.Transpose(delta, perm=[0, 4, 1, 2, 3]), [0, 0, -1])  # [T,R,P], like drives
        drives = op.Reshape(op.Transpose(drive, perm=[0, 4, 1, 2, 3]), [0, 0, -1])
        Bs = op.Reshape(op.Transpose(B, perm=[0, 4, 1, 2, 3]), [0, 0, 1, -1])  # [T,N,1,P], like Cs
        Cs = op.Reshape(op.Transpose(C, perm=[0, 4, 1, 2, 3]), [0, 0, 1, -1])
        ones = op.Expand(op.Constant(value_floats=[1.0]), op.Shape(start, end=1))  # [N]

        # The bodies of three Scans: `advance` runs each chunk from zero, `carry` passes the state from chunk to chunk,
        # and `step` runs each chunk again from its true initial state, with outputs.
        @onnxscript.graph()
        def advance(before: Three, so_far: Two, delta_t: Two, drive_t: Two, B_t: Three):  # type: ignore[no-untyped-def]  # noqa: ANN202
            return op.Exp(delta_t * rates) * before + B_t * drive_t, so_far + delta_t

        @onnxscript.graph()
        def carry(before: Four, decay_k: Four, gain_k: Four):  # type: ignore[no-untyped-def]  # noqa: ANN202
            return decay_k * before + gain_k, op.Identity(before)

        @onnxscript.graph()
        def step(before: Three, delta_t: Two, drive_t: Two, B_t: Three, C_t: Three):  # type: ignore[no-untyped-def]  # noqa: ANN202
            after = op.Exp(delta_t * rates) * before + B_t * drive_t
            return after, op.MatMul(ones, op.Flatten(C_t * after, axis=1))  # sums over N faster than ReduceSum

        # 1. Find each chunk's last state when it starts from zero, and the factor by which it decays a state.
        zero = op.ConstantOfShape(op.Shape(rates))
        zero_delta_sum = op.ConstantOfShape(op.Shape(rates, start=1))
        local_state, delta_sums = op.Scan(zero, zero_delta_sum, deltas, drives, Bs, body=advance, num_scan_inputs=3)
        decays = op.Transpose(op.Reshape(op.Exp(delta_sums * rates), unflattened_shape), perm=[4, 0, 1, 2, 3])
        local_states = op.Transpose(op.Reshape(local_state, unflattened_shape), perm=[4, 0, 1, 2, 3])
        # 2. Loop over the chunks, the first axis of [K,N,R,G,B], to find the state that enters each.
        end, entering = op.Scan(start, decays, local_states, body=carry, num_scan_inputs=2)
        first = op.Reshape(op.Transpose(entering, perm=[1, 2, 3, 4, 0]), [0, 0, -1])  # [N,R,P]
        # 3. Compute the outputs [T,R*P], and restore the layouts.
        _, outputs = op.Scan(first, deltas, drives, Bs, Cs, body=step, num_scan_inputs=4)
        last = op.Transpose(end, perm=[2, 3, 0, 1])
        y = op.Reshape(op.Transpose(op.Reshape(outputs, op.Shape(deltas)), perm=[0, 2, 1]), op.Shape(delta))
    return last, y


def _causal_conv(x: Value, weight: Value, bias: Value, order: Value, backend: str) -> Value:
    """``medvid::causal_conv``: x [B,R,L], weight [G,R,W], bias [G,R] -> [B,G,R,L]."""
    groups, channels, width = weight.shape
    x = op.Transpose(x, perm=[0, 2, 1])  # [B,L,R]
    sizes = op.Concat(op.Shape(x, end=2), _ints(groups), axis=0)  # B,L,G
    # Give each group its own copy of the channels, in its scan order.
    x = op.Tile(x, [1, 1, groups]) if order is None else op.Gather(x, op.Transpose(order), axis=1)
    # Convolve as an image of one row, [B,G*R,1,L]: runtimes have fast kernels for those.
    image = op.Transpose(op.Unsqueeze(op.Reshape(x, [0, 0, -1]), [1]), perm=[0, 3, 1, 2])
    y = op.Conv(
        image,
        op.Reshape(weight, [groups * channels, 1, 1, width]),
        op.Reshape(bias, [-1]),
        group=groups * channels,
        pads=[0, width - 1, 0, 0],
    )
    y = _silu(op.Reshape(op.Transpose(y, perm=[0, 2, 3, 1]), [-1, channels]))  # [B*L*G,R]
    # For each position [G,B,L], find its row of y.
    position_indices = op.Transpose(_make_index_tensor(sizes), perm=[2, 0, 1])
    if order is not None:
        order = op.Expand(op.Unsqueeze(order, [1]), op.Shape(position_indices))
        position_indices = op.ScatterElements(position_indices, order, position_indices, axis=2)
    return _swap_layout(op.Gather(y, position_indices))


def _silu(x: Value) -> Value:
    return op.Mul(x, op.Sigmoid(x))


def _softplus(x: Value) -> Value:
    """max(x, 0) + log1p(exp(-|x|)); onnxruntime's own Softplus is several times slower."""
    one = op.Constant(value_float=1.0)
    exponential = op.Exp(op.Neg(op.Abs(x)))
    rounded = op.Add(exponential, one)
    rounding_error = op.Sub(exponential, op.Sub(rounded, one))  # ONNX has no log1p
    return op.Add(op.Relu(x), op.Add(op.Log(rounded), rounding_error))


def _swap_layout(x: Value) -> Value:
    """[B,G,X,L] <-> [G,B,L,X]."""
    return op.Transpose(x, perm=[1, 0, 3, 2])


def _make_index_tensor(sizes: Value) -> Value:
    """0, 1, 2, … in a tensor of these sizes."""
    count = op.ReduceProd(sizes, keepdims=0)
    return op.Reshape(op.Range(op.Constant(value_int=0), count, op.Constant(value_int=1)), sizes)


def _get_size(x: Value, axis: int) -> Value:
    return op.Shape(x, start=axis, end=axis + 1)


def _ints(*values: int) -> Value:
    return op.Constant(value_ints=list(values))
