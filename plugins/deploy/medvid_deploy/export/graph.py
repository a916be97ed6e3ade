"""Convert a PyTorch model to an ONNX graph.

``write.py`` wraps the model in a `ExportModule`, which adds the output activations and the mean over an ensemble, and
passes it to `convert_to_onnx`. That traces it, and then rewrites the operators that onnxruntime would compute inexactly
or slowly. Each output appears twice: ``NAME`` after its activation, and ``NAME/raw`` before it.

If each fold of a cross-validation has its own calibration, the graph applies these before it averages the folds, so
both ``NAME`` and ``NAME/raw`` are calibrated.
"""

import contextlib
import io
import logging
import re
import warnings
from collections.abc import Iterator, Mapping
from typing import Any

import torch
from onnxscript import ir, opset20, optimizer
from onnxscript.rewriter import pattern
from torch import Tensor, nn

from medvid.prediction.capabilities import detect_capabilities
from medvid.prediction.predictor import Predictor
from medvid_core.errors import MedvidError
from medvid_core.models.build import get_model_info
from medvid_core.tasks import task_of
from medvid_deploy.export.golden import load_cpu_predictor

OPSET = 20

RAW = "/raw"
"""Suffix of an output's name for its value before the activation, such as logits."""

_MAX_REAL_FRAME_LIMIT = 2**20
"""A limit on the clip length from this value on comes from a kernel, not from the model, and is ignored."""

_op: Any = opset20
_EXACT_SIGMOIDS = {
    torch.ops.aten.sigmoid.default: lambda x: _op.Reciprocal(_op.Add(_op.Exp(_op.Neg(x)), 1.0)),
    torch.ops.aten.log_sigmoid.default: lambda x: _op.Neg(_op.Softplus(_op.Neg(x))),
}
"""onnxruntime's sigmoid rounds values below 1e-7 to 0, which matters after a calibration or a logarithm."""


class ExportError(MedvidError):
    """A model cannot be exported, or its export gives different predictions."""


class ExportModule(nn.Module):
    """The module that is exported: a model with its output activations; for an ensemble, the mean over its members.

    Attributes:
        names: of the outputs, each followed by its `RAW` value. A saturated activation would hide differences from
            PyTorch, whereas the raw value shows them.
        fits: for each member, the calibration of each output that the graph itself applies.
    """

    def __init__(self, model: nn.Module | Predictor) -> None:
        super().__init__()
        predictor = load_cpu_predictor(model)
        self.members = nn.ModuleList(predictor.members)
        self.tasks = {output.name: task_of(output) for output in predictor.info.outputs}
        self.infos = [get_model_info(member) for member in self.members]
        self.names = [name + ending for name in self.tasks for ending in ("", RAW)]
        # A calibration that all members share is left to the script. The graph applies those that differ by member.
        member_calibrations = [
            () if predictor.info.calibration else get_model_info(member).calibration for member in self.members
        ]
        self.fits = [{fit.output: fit for fit in fits} for fits in member_calibrations]
        self.eval()

    def forward(self, batch: dict[str, Tensor]) -> list[Tensor]:
        """Return the outputs in the order of `names`."""
        member_outputs = self._run_members(batch)
        results = []
        for name, task in self.tasks.items():
            raw = [outputs[name].float() for outputs in member_outputs]
            for index, fits in enumerate(self.fits):
                if fit := fits.get(name):
                    value = raw[index]
                    raw[index] = value * value.new_tensor(fit.slope) + value.new_tensor(fit.intercept)
            activated = [task.adapt_to(info).activate(value) for info, value in zip(self.infos, raw, strict=True)]
            for values in (activated, raw):
                results.append(torch.stack(values).mean(0) if len(values) > 1 else values[0].clone())
        return results

    def _run_members(self, batch: dict[str, Tensor]) -> list[dict[str, Tensor]]:
        return [member(dict(batch)) for member in self.members]


def convert_to_onnx(
    graph: ExportModule, batch: dict[str, Tensor], dynamic_axes: Mapping[str, tuple[int, ...]]
) -> torch.onnx.ONNXProgram:
    """Trace a graph on a batch. ``dynamic_axes`` lists each input's axes that may vary, if the network allows it.

    Raises:
        ExportError: the conversion failed.
    """
    translations = detect_capabilities(graph).collect_onnx_translations()  # a graph may hold only a part of the model
    try:
        with silence_exporter(), torch.no_grad():
            program = torch.onnx.export(
                graph,
                kwargs={"batch": batch},
                input_names=list(batch),
                output_names=graph.names,
                dynamic_shapes={
                    "batch": {name: dict.fromkeys(dynamic_axes[name], torch.export.Dim.AUTO) for name in batch}
                },
                custom_translation_table=_EXACT_SIGMOIDS | translations,
                opset_version=OPSET,
                optimize=False,
                verbose=False,
            )
            assert program is not None
            _optimise(program)
    except Exception as error:
        raise ExportError(explain_export_error(error)) from error
    _decompose_softmax(program.model)
    _clean_up_graph(program)
    return program


def _optimise(program: torch.onnx.ONNXProgram) -> None:
    """Run onnxscript's optimiser, but hide the operations that it would wrongly remove as ``+ 0`` or ``* 1``.

    These have a constant that is close to 0 or 1, such as a small epsilon. They are moved to an unknown operator domain
    while the optimiser runs, so that its patterns do not match them.
    """
    optimizer.inline(program.model)
    optimizer.fold_constants(program.model, onnx_shape_inference=True)
    arithmetic = (node for node in program.model.graph.all_nodes() if node.op_type in ("Add", "Sub", "Mul", "Div"))
    hidden = [node for node in arithmetic if any(map(_is_almost_neutral, node.inputs))]
    for node in hidden:
        node.domain = "hidden"
    program.optimize()
    for node in hidden:
        node.domain = ""


def _is_almost_neutral(value: ir.Value | None) -> bool:
    """Return whether a value is a scalar constant that is close to 0 or 1, but not equal to it."""
    if value is None or value.const_value is None or value.const_value.size != 1:
        return False
    return any(0 < abs(value.const_value.numpy().item() - neutral) < 1e-4 for neutral in (0, 1))


def _decompose_softmax(model: ir.Model) -> None:
    """Replace a per-pixel softmax by elementary operators, since onnxruntime would compute it pixel by pixel."""

    def softmax(op: Any, x: ir.Value, axis: ir.Attr) -> Any:
        return op.Softmax(x, axis=axis)

    def is_over_maps(context: object, x: ir.Value, axis: ir.Attr) -> bool:
        # True for an axis before the last two, such as the class axis of [B,T,K,H,W].
        return x.shape is not None and axis.as_int() % len(x.shape) < len(x.shape) - 2

    def decomposed_softmax(op: Any, x: ir.Value, axis: ir.Attr) -> Any:
        axes = op.Constant(value_ints=[axis.as_int()])
        powers = op.Exp(op.Sub(x, op.ReduceMax(x, axes)))
        return op.Div(powers, op.ReduceSum(powers, axes))

    pattern.RewriteRule(softmax, decomposed_softmax, is_over_maps).apply_to_model(model)


def _clean_up_graph(program: torch.onnx.ONNXProgram) -> None:
    """Name the dynamic axes, and drop unused inputs and the exporter's annotations (stack traces with local paths)."""
    model = program.model
    axes = zip(model.graph.inputs[0].shape or (), ("batch", "frames"), strict=False)
    names = {str(axis): name for axis, name in axes if not isinstance(axis, int)}
    for unused in [value for value in model.graph.inputs[1:] if not value.uses()]:
        model.graph.inputs.remove(unused)
    for graph in model.graphs():
        values = [*graph.inputs, *graph.initializers.values(), *(value for node in graph for value in node.outputs)]
        for element in (graph, *graph, *values):
            element.metadata_props.clear()
            element.doc_string = None
        for value in values:
            if value.shape is not None:
                value.shape = ir.Shape([names.get(str(axis), axis) for axis in value.shape])


def find_max_frames(program: torch.onnx.ONNXProgram) -> int | None:
    """Return the most frames for which the traced code holds; None if there is no limit."""
    exported = program.exported_program
    assert exported is not None
    video = next(node for node in exported.graph.nodes if node.name == exported.graph_signature.user_inputs[0])
    frames = video.meta["val"].shape[1]
    if isinstance(frames, int):
        return frames
    limit = frames.node.shape_env.bound_sympy(frames.node.expr).upper
    return int(limit) if limit.is_Integer and limit < _MAX_REAL_FRAME_LIMIT else None


def explain_export_error(error: BaseException) -> str:
    """Return the cause of an exporter's error in one sentence."""
    while error.__cause__ is not None:
        error = error.__cause__
    text = str(error).strip()
    if operator := re.search(r"No ONNX function found for <OpOverload\(op='([\w.]+)'", text):
        return (
            f"the operator {operator[1]} has no translation to ONNX. Give the module that calls it a method "
            "onnx_translations(), see the guide to export"
        )
    if node := re.search(r"while running (\w+) node", text):
        return f"onnxruntime cannot compute a {node[1]} node of the graph"
    if "for argument 'generator'" in text:
        return "the network draws random numbers, which a graph cannot repeat"
    if "DataDependent" in type(error).__name__ or "data-dependent" in text:
        return "what the network computes depends on the values in its input, which a graph cannot follow"
    first_line = text.partition("\n")[0]
    return f"{type(error).__name__}: {first_line[:300].rstrip('.')}"


@contextlib.contextmanager
def silence_exporter() -> Iterator[None]:
    """Hide the exporter's warnings, logs and printed graphs."""
    previous_level = logging.root.manager.disable
    logging.disable(logging.CRITICAL)
    try:
        with (
            warnings.catch_warnings(action="ignore"),
            contextlib.redirect_stdout(io.StringIO()),
            contextlib.redirect_stderr(io.StringIO()),
        ):
            yield
    finally:
        logging.disable(previous_level)
