"""The forward algorithm in ONNX. Only an export imports this module, which needs onnxscript."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import onnxscript

op: Any = onnxscript.opset18

if TYPE_CHECKING:
    from typing import Any as Three
    from typing import Any as Two
else:  # float tensors by rank, which onnxruntime needs to know in a loop
    Two = onnxscript.FLOAT[None, None]
    Three = onnxscript.FLOAT[None, None, None]


@onnxscript.script(default_opset=op)
def scan_states(likelihoods: Three, first: Two, transitions: Two) -> Three:
    """``medvid::predict_states`` as a ``Scan`` node, which takes any number of frames."""

    # without a return type: onnxscript would take it for that of the outer function
    @onnxscript.graph()
    def advance(before: Two, likelihood: Two):  # type: ignore[no-untyped-def]  # noqa: ANN202
        after = op.MatMul(before * likelihood, transitions)
        return after / op.ReduceSum(after, [1]), op.Identity(before)

    _, predicted = op.Scan(first, op.Transpose(likelihoods, perm=[1, 0, 2]), body=advance, num_scan_inputs=1)
    return op.Transpose(predicted, perm=[1, 0, 2])
