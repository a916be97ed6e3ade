"""The scan and its convolution in ONNX, for ``torch.onnx.export(…, custom_translation_table=translations())``.

The scan becomes one ``Scan`` node, so the graph takes sequences of any length and does not grow with them. This module
needs onnx and onnxscript; the rest of the package does not.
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
    Four = Any
    Five = Any
else:  # float tensors by rank, which onnxruntime needs to know in a loop
    Four, Five = onnxscript.FLOAT[(None,) * 4], onnxscript.FLOAT[(None,) * 5]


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
    if delta_bias is not None:
        delta = op.Add(delta, op.Unsqueeze(delta_bias, [2]))
    if softplus:
        delta = op.Softplus(delta)
    if initial_state is None:
        initial_state = op.ConstantOfShape(op.Concat(op.Shape(u, end=3), op.Shape(A, start=2), axis=0))
    sequences = ((delta, 3), (op.Mul(delta, u), 3), (B, 4), (C, 3))
    last, y = _loop(
        op.Transpose(initial_state, perm=[1, 0, 3, 2]),
        op.Unsqueeze(op.Transpose(A, perm=[0, 2, 1]), [1]),
        *(op.Unsqueeze(_visited(x, order), [axis]) for x, axis in sequences),
    )
    y = _in_place(op.Squeeze(y, [3]), order)
    if D is not None:
        y = op.Add(y, op.Mul(u, op.Unsqueeze(D, [2])))
    if z is not None:
        y = op.Mul(y, _silu(z))
    return y, op.Transpose(last, perm=[1, 0, 3, 2]), op.ConstantOfShape(op.Constant(value_ints=[0] * 5))


@onnxscript.script(default_opset=op)
def _loop(h: Four, A: Four, delta: Five, drive: Five, B: Five, C: Five) -> tuple[Four, Five]:
    """The recurrence from h [G,B,N,R] with A [G,1,N,R]; returns the last state and y.

    At each of the L positions, delta, drive (delta u) and y are [G,B,1,R], B is [G,B,N,1] and C is [G,B,1,N].
    """

    # without a return type: onnxscript would take it for that of the outer function
    @onnxscript.graph()
    def step(before: Four, delta_t: Four, drive_t: Four, B_t: Four, C_t: Four):  # type: ignore[no-untyped-def]  # noqa: ANN202
        after = op.Exp(delta_t * A) * before + B_t * drive_t
        return after, op.MatMul(C_t, after)

    last, y = op.Scan(h, delta, drive, B, C, body=step, num_scan_inputs=4)
    return last, y


def _causal_conv(x: Value, weight: Value, bias: Value, order: Value, backend: str) -> Value:
    """``medvid::causal_conv``: x [B,R,L], weight [G,R,W], bias [G,R] -> [B,G,R,L]."""
    groups, channels, width = weight.shape
    x = op.Expand(op.Unsqueeze(x, [1]), [1, groups, 1, 1])
    if order is not None:
        x = op.Transpose(_visited(x, order), perm=[2, 1, 3, 0])
    y = op.Conv(
        op.Reshape(x, [0, groups * channels, 1, -1]),  # as a picture of one row: runtimes have fast kernels for those
        op.Reshape(weight, [groups * channels, 1, 1, width]),
        op.Reshape(bias, [-1]),
        group=groups * channels,
        pads=[0, width - 1, 0, 0],
    )
    y = op.Reshape(_silu(y), [0, groups, channels, -1])
    return y if order is None else _in_place(op.Transpose(y, perm=[3, 1, 0, 2]), order)


def _silu(x: Value) -> Value:
    return op.Mul(x, op.Sigmoid(x))


def _visited(x: Value, order: Value) -> Value:
    """[B,G,R,L] -> [L,G,B,R], each group in the order of its visits."""
    x = op.Transpose(x, perm=[3, 1, 0, 2])
    return x if order is None else op.GatherND(x, _places(order))


def _in_place(x: Value, order: Value) -> Value:
    """Undo `_visited`."""
    return op.Transpose(x if order is None else op.ScatterND(x, _places(order), x), perm=[2, 1, 3, 0])


def _places(order: Value) -> Value:
    """Orders [G,L] -> position and group of every visit, [L,G,2]."""
    positions = op.Unsqueeze(op.Transpose(op.Cast(order, to=onnx.TensorProto.INT64)), [2])
    groups = op.Unsqueeze(op.Constant(value_ints=list(range(order.shape[0]))), [1])
    return op.Concat(positions, op.Expand(groups, op.Shape(positions)), axis=2)
