"""Convert a PyTorch model to an ONNX graph.

``write.py`` wraps the model in an `ExportModule`, which adds the output activations and the mean over an ensemble, and
passes it to `convert_to_onnx`. That traces it, and then rewrites the operators that onnxruntime would compute inexactly
or slowly. Each output appears twice: ``NAME`` after its activation, and ``NAME/raw`` before it.

An ensemble consists of *members*, such as the folds of a cross-validation; a single model is its own only member. A
*calibration* maps an output's logits to ``slope * logits + intercept``. If the members share one, the export's script
``predict.py`` applies it after the graph. If each member has its own, the graph applies these before it averages the
members, so both ``NAME`` and ``NAME/raw`` are calibrated.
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

_MIN_KERNEL_FRAME_LIMIT = 2**20
"""Tracing may find a maximum clip length. One that is this large comes from a kernel, not the model, and is ignored."""

_NEUTRAL_TOLERANCE = 1e-4
"""A constant this close to 0 or 1 is protected from the optimiser; see `_optimise`."""

_op: Any = opset20
_EXACT_SIGMOIDS = {
    torch.ops.aten.sigmoid.default: lambda x: _op.Reciprocal(_op.Add(_op.Exp(_op.Neg(x)), 1.0)),
    torch.ops.aten.log_sigmoid.default: lambda x: _op.Neg(_op.Softplus(_op.Neg(x))),
}
"""The translations 1 / (1 + exp(-x)) and -softplus(-x), which avoid onnxruntime's own sigmoid.

That one rounds results below 1e-7 to 0, which matters after a calibration or a logarithm.
"""


class ExportError(MedvidError):
    """A model cannot be exported, or its export gives different predictions."""


class ExportModule(nn.Module):
    """The module that is exported: a model with its output activations; for an ensemble, the mean over its members.

    Attributes:
        members: the networks.
        member_infos: the description of each member.
        member_calibrations: for each member, output name → the calibration that the graph applies.
        tasks: output name → its task, which knows the activation.
        names: the names of the graph's outputs, such as ``["mask", "mask/raw"]``. The raw values show differences from
            PyTorch that a saturated activation would hide.
    """

    def __init__(self, model: nn.Module | Predictor) -> None:
        super().__init__()
        predictor = load_cpu_predictor(model)
        self.members = nn.ModuleList(predictor.members)
        self.tasks = {output.name: task_of(output) for output in predictor.info.outputs}
        self.member_infos = [get_model_info(member) for member in self.members]
        self.names = [name + ending for name in self.tasks for ending in ("", RAW)]
        is_calibration_shared = bool(predictor.info.calibration)
        self.member_calibrations = [
            {} if is_calibration_shared else {calibration.output: calibration for calibration in info.calibration}
            for info in self.member_infos
        ]
        self.eval()

    def forward(self, batch: dict[str, Tensor]) -> list[Tensor]:
        """Return the outputs in the order of `names`."""
        member_outputs = self._run_members(batch)
        results = []
        for name, task in self.tasks.items():
            raw = [outputs[name].float() for outputs in member_outputs]
            calibrated = [self._calibrate(value, name, member_index) for member_index, value in enumerate(raw)]
            activated = [
                task.adapt_to(info).activate(value) for info, value in zip(self.member_infos, calibrated, strict=True)
            ]
            results += [_average_members(activated), _average_members(calibrated)]
        return results

    def _calibrate(self, raw: Tensor, output_name: str, member_index: int) -> Tensor:
        calibration = self.member_calibrations[member_index].get(output_name)
        if not calibration:
            return raw
        return raw * raw.new_tensor(calibration.slope) + raw.new_tensor(calibration.intercept)

    def _run_members(self, batch: dict[str, Tensor]) -> list[dict[str, Tensor]]:
        return [member(dict(batch)) for member in self.members]


def _average_members(values: list[Tensor]) -> Tensor:
    return torch.stack(values).mean(0) if len(values) > 1 else values[0].clone()


def convert_to_onnx(
    graph: ExportModule, batch: dict[str, Tensor], dynamic_axes: Mapping[str, tuple[int, ...]]
) -> torch.onnx.ONNXProgram:
    """Trace a module on a batch. ``dynamic_axes`` lists each input's axes that may vary, if the network allows it.

    Raises:
        ExportError: the conversion failed.
    """
    # Layers may bring ONNX translations of their own operators. Ask only those in `graph`, perhaps a part of the model.
    translations = detect_capabilities(graph).collect_onnx_translations()
    try:
        with silence_exporter(), torch.no_grad():
            dynamic_shapes = {name: dict.fromkeys(dynamic_axes[name], torch.export.Dim.AUTO) for name in batch}
            program = torch.onnx.export(
                graph,
                kwargs={"batch": batch},
                input_names=list(batch),
                output_names=graph.names,
                dynamic_shapes={"batch": dynamic_shapes},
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
    _remove_unused_inputs(program.model)
    _remove_annotations(program.model)
    _name_dynamic_axes(program.model)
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
    constant = value.const_value.numpy().item()
    return any(0 < abs(constant - neutral) < _NEUTRAL_TOLERANCE for neutral in (0, 1))


def _decompose_softmax(model: ir.Model) -> None:
    """Replace a per-pixel softmax by elementary operators, since onnxruntime would compute it pixel by pixel."""

    def softmax(op: Any, x: ir.Value, axis: ir.Attr) -> Any:
        return op.Softmax(x, axis=axis)

    def is_per_pixel(context: object, x: ir.Value, axis: ir.Attr) -> bool:
        """Whether the axis comes before the last two, as the class axis of [B,T,K,H,W] does."""
        if x.shape is None:
            return False
        rank = len(x.shape)
        axis_from_front = axis.as_int() % rank
        return axis_from_front < rank - 2

    def decomposed_softmax(op: Any, x: ir.Value, axis: ir.Attr) -> Any:
        axes = op.Constant(value_ints=[axis.as_int()])
        powers = op.Exp(op.Sub(x, op.ReduceMax(x, axes)))
        return op.Div(powers, op.ReduceSum(powers, axes))

    pattern.RewriteRule(softmax, decomposed_softmax, is_per_pixel).apply_to_model(model)


def _remove_unused_inputs(model: ir.Model) -> None:
    """Remove the inputs that no node reads. The first input, the video, always stays."""
    unused_inputs = [value for value in model.graph.inputs[1:] if not value.uses()]
    for value in unused_inputs:
        model.graph.inputs.remove(value)


def _remove_annotations(model: ir.Model) -> None:
    """Remove the exporter's annotations, which hold stack traces with local paths."""
    for graph in model.graphs():
        elements: list[ir.Graph | ir.Node | ir.Value] = [graph, *graph, *_list_values(graph)]
        for element in elements:
            element.metadata_props.clear()
            element.doc_string = None


def _name_dynamic_axes(model: ir.Model) -> None:
    """Replace the exporter's symbols in all shapes: ``[s0,s1,3,64,64]`` becomes ``[batch,frames,3,64,64]``."""
    video_shape = model.graph.inputs[0].shape or ()
    leading_axes = zip(video_shape, ("batch", "frames"), strict=False)
    name_by_symbol = {str(size): name for size, name in leading_axes if not isinstance(size, int)}
    for graph in model.graphs():
        for value in _list_values(graph):
            if value.shape is not None:
                value.shape = ir.Shape([name_by_symbol.get(str(size), size) for size in value.shape])


def _list_values(graph: ir.Graph) -> list[ir.Value]:
    """Return all tensors of a graph: its inputs, its weights, and the outputs of its nodes."""
    node_outputs = [value for node in graph for value in node.outputs]
    return [*graph.inputs, *graph.initializers.values(), *node_outputs]


def find_max_frames(program: torch.onnx.ONNXProgram) -> int | None:
    """Return the longest clip for which the traced code is valid; None if there is no limit."""
    exported = program.exported_program
    assert exported is not None
    video_name = exported.graph_signature.user_inputs[0]
    video_node = next(node for node in exported.graph.nodes if node.name == video_name)
    num_frames = video_node.meta["val"].shape[1]  # "val" is the fake tensor [B,T,C,H,W] that was traced
    if isinstance(num_frames, int):  # tracing has fixed the length
        return num_frames
    # The length is a `torch.SymInt`, for which tracing has recorded a range. Its upper bound may be infinite.
    symbol = num_frames.node
    upper_bound = symbol.shape_env.bound_sympy(symbol.expr).upper
    if upper_bound.is_Integer and upper_bound < _MIN_KERNEL_FRAME_LIMIT:
        return int(upper_bound)
    return None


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
