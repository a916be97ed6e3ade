"""Write an export: the ONNX graph, the script and the golden test data. Nothing is kept unless it passes verification.

The command ``export`` calls `export`, which takes these steps in a temporary folder:

1. Trace the network to ``model.onnx``, with a dynamic batch size and clip length.
2. Add the metadata (``about.py``) and the helper files that the standalone script ``predict.py`` needs.
3. Write ``golden.npz``: a synthetic video with medvid's predictions for it.
4. Compare the graph with PyTorch on clips of several sizes, and the script with medvid on the golden video.

The outputs must agree within the tolerance, and masks in 99 % of their pixels. If a step fails, it is all repeated with
a fixed clip length, and then also with a fixed batch size. A model with a temporal stage (temporal refinement) or with
a decoder of whole recordings gets no such second attempt, since it needs clips of any length.
"""

import json
import shutil
from collections.abc import Mapping
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import onnxruntime
import torch
from torch import Tensor, nn

from medvid.prediction.predictor import Predictor
from medvid.prediction.videos import plan_clips
from medvid_core import plugins
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError, DataError, MedvidError
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.specs import PreprocessorSpec
from medvid_deploy.export import TOLERANCE, predict
from medvid_deploy.export.about import build_metadata, describe_publicly, has_separate_encoder
from medvid_deploy.export.golden import (
    compute_reference_outputs,
    compute_reference_predictions,
    has_decoder,
    has_temporal_stage,
    load_cpu_predictor,
    make_golden_case,
    make_graph_inputs,
    read_case_arrays,
)
from medvid_deploy.export.graph import (
    ExportError,
    ExportModule,
    convert_to_onnx,
    explain_export_error,
    find_max_frames,
    silence_exporter,
)
from medvid_deploy.export.shipping import write_archive
from medvid_deploy.export.split import EncoderGraph, TemporalGraph
from medvid_deploy.publish.bundle import create_folder_atomically

MODEL = "model.onnx"
SCRIPT = "predict.py"
GOLDEN = "golden.npz"

MAX_EMBEDDED_WEIGHT_BYTES = 1_500_000_000
"""More weights than this go into ``model.onnx.data``: an ONNX file holds at most 2 GB."""

_BATCH_AXIS = 0
_TIME_AXIS = 1
_AXIS_NAMES = {_BATCH_AXIS: "batch size", _TIME_AXIS: "clip length"}
_MIN_DYNAMIC_SIZE = 2
"""The exporter treats an axis of size 1 as fixed, so dynamic axes are traced with at least this size."""

type _VideoShape = tuple[int | str, ...]
"""The shape of a graph's input ``video``. Dynamic axes have names, as in ``("batch", "frames", 3, 112, 112)``."""


@dataclass(frozen=True)
class ExportReport:
    """The summary of a successful export.

    Attributes:
        metadata: the metadata.
        shape: of the input ``video``, with names for the axes that may vary.
        fixed_axis_notes: why an axis that should vary does not, in sentences.
        compared_lengths: the clip lengths at which the graph was compared with PyTorch.
        graph_difference: the largest difference there, see `predict.difference`.
        script_difference: that between the script and medvid, for the golden video.
    """

    metadata: Mapping[str, Any]
    shape: tuple[int | str, ...]
    fixed_axis_notes: tuple[str, ...]
    compared_lengths: tuple[int, ...]
    graph_difference: float
    script_difference: float


class _Comparison(NamedTuple):
    """The largest differences from PyTorch: of the graph on test batches, and of the script on the golden video."""

    graph_difference: float
    script_difference: float


def export(model: nn.Module, out: Path, tolerance: float = TOLERANCE) -> ExportReport:
    """Write a model, or an ensemble, to a new folder as ONNX. The model is moved to the CPU and set to evaluation.

    Raises:
        ConfigError: the folder is in use, or the tolerance is not between 0 and 1.
        ExportError: the model cannot be exported, or the export gives different predictions; nothing is written.
    """
    if not 0 < tolerance < 1:
        raise ConfigError(f"--tolerance must be between 0 and 1, not {tolerance}.")
    with create_folder_atomically(out, f"Remove it, or choose another {spell_option('out')}.") as temporary:
        predictor = load_cpu_predictor(model)
        try:
            describe_publicly(model)  # raises now, before the slow conversion, if a name looks like an identifier
            _require_inputs(predictor)
            exported = _write_most_flexible_graph(predictor, temporary, tolerance)
        except MedvidError as error:
            cause = str(error).rstrip(".")
            raise ExportError(
                f"{get_model_info(model).name} cannot be exported: {cause}. Nothing was written."
            ) from error
        shutil.copyfile(predict.__file__, temporary / SCRIPT)
    return exported


def _require_inputs(predictor: Predictor) -> None:
    """Raise an ExportError if the model needs inputs that an ONNX graph cannot take."""
    info = predictor.info
    registry = plugins.registry()
    forecasts_from_history = any("forecast" in fit for fit in info.shrinkage.values())
    if forecasts_from_history:
        raise ExportError("its forecast needs earlier values, which a graph does not take. Use medvid-run predict")
    for spec in registry.specs(PreprocessorSpec):
        runs_for_each_clip = bool(spec.run)
        computed_streams = sorted({*spec.provides} & {*info.clip.streams})
        if runs_for_each_clip and computed_streams:
            raise ExportError(
                f"the preprocessor {spec.name} computes {', '.join(computed_streams)} for each clip, in Python"
            )
    has_own_cropping = bool(info.spec.framing)
    if has_own_cropping:
        _require_cropping_of_single_videos(info)
    _require_forward_pass(predictor)


def _require_cropping_of_single_videos(info: ModelInfo) -> None:
    """Try a model's own cropping and resizing (its ``framing``) on one video. It raises if it needs whole studies."""
    case = make_golden_case(info)
    clip = info.clip_config(fan_crop="none")
    plan = plan_clips(info, clip, [case])[0]
    assert plan.framing is not None
    plan.framing(case, *plan.window(case), clip)


def _require_forward_pass(predictor: Predictor) -> None:
    """Run the network on a synthetic clip with only the inputs of a graph; raise an ExportError if that fails."""
    info = predictor.info
    batch = make_graph_inputs(info, num_clips=1, num_frames=info.frames)
    try:
        with silence_exporter(), torch.no_grad():
            ExportModule(predictor)(batch)
    except MedvidError as error:
        if isinstance(error, DataError) and info.spec.prompts:
            raise ExportError("it segments only what a prompt points at, and a graph takes no prompts") from error
        raise
    except KeyError as error:
        missing_input = repr(error.args[0]) if error.args else ""
        raise ExportError(f"the network reads {missing_input}, but a graph is given only {', '.join(batch)}") from error
    except Exception as error:  # a third-party network may raise anything
        input_shapes = ", ".join(f"{name} {list(value.shape)}" for name, value in batch.items())
        raise ExportError(
            f"the network fails on the synthetic clip ({input_shapes}): {explain_export_error(error)}"
        ) from error


def _write_most_flexible_graph(predictor: Predictor, folder: Path, tolerance: float) -> ExportReport:
    """Write the graph with dynamic batch size and clip length. Where that fails, fix the axis, and record why."""
    *attempts, last_attempt = _list_attempts(predictor)
    fixed_axis_notes: list[str] = []
    for dynamic_axes in attempts:
        try:
            return _write_and_verify(predictor, folder, dynamic_axes, fixed_axis_notes, tolerance)
        except ExportError as error:
            axis_to_fix = dynamic_axes[-1]
            fixed_axis_notes.append(f"The {_AXIS_NAMES[axis_to_fix]} is fixed. If it may vary, {error}.")
    return _write_and_verify(predictor, folder, last_attempt, fixed_axis_notes, tolerance)


def _list_attempts(predictor: Predictor) -> list[tuple[int, ...]]:
    """Return the dynamic axes of each attempt, the most flexible first."""
    needs_any_clip_length = has_temporal_stage(predictor) or has_decoder(predictor)
    if needs_any_clip_length:
        return [(_BATCH_AXIS, _TIME_AXIS)]
    if predictor.info.spec.clip.fixed_frames:
        return [(_BATCH_AXIS,), ()]
    return [(_BATCH_AXIS, _TIME_AXIS), (_BATCH_AXIS,), ()]


def _write_and_verify(
    predictor: Predictor, folder: Path, dynamic_axes: tuple[int, ...], fixed_axis_notes: list[str], tolerance: float
) -> ExportReport:
    """Write the export with the given dynamic axes of the input ``video``, and compare it with PyTorch.

    Raises:
        ExportError: the conversion or the verification failed.
    """
    graph = ExportModule(predictor)
    for stale_file in list(folder.iterdir()):  # from an earlier attempt
        stale_file.unlink()
    program, shape = _trace(predictor, graph, dynamic_axes, folder)
    _require_dynamic_axes(shape, dynamic_axes, predictor.info.frames)

    max_frames = find_max_frames(program)
    metadata = build_metadata(predictor, max_frames)
    metadata["tolerance"] = tolerance
    program.model.metadata_props["medvid"] = json.dumps(metadata)
    _save(program, folder / MODEL)
    del program  # frees its memory
    _copy_script_modules(metadata, folder)
    _write_golden_data(predictor, metadata["clip"]["overlap"], folder / GOLDEN)

    batches = _make_test_batches(predictor.info, shape, max_frames)
    comparison = _compare_with_pytorch(graph, folder, batches, tolerance)
    lengths = tuple(sorted({batch["video"].shape[_TIME_AXIS] for batch in batches}))
    return ExportReport(
        metadata, shape, tuple(fixed_axis_notes), lengths, comparison.graph_difference, comparison.script_difference
    )


def _trace(
    predictor: Predictor, graph: ExportModule, dynamic_axes: tuple[int, ...], folder: Path
) -> tuple[torch.onnx.ONNXProgram, _VideoShape]:
    """Convert the model to ONNX. Return it and the shape of its input video, in which dynamic axes have names.

    A separate encoder is written to the folder at once, and only the rest of the model is returned.
    """
    info = predictor.info
    num_clips = _MIN_DYNAMIC_SIZE if dynamic_axes else 1
    num_frames = max(_MIN_DYNAMIC_SIZE, info.frames) if _TIME_AXIS in dynamic_axes else info.frames
    batch = make_graph_inputs(info, num_clips, num_frames)
    frame_shape = batch["video"].shape[2:]
    streams_without_time = [name for name, source in make_golden_case(info).streams.items() if source.kind == "numbers"]
    if has_separate_encoder(predictor):
        graph, batch = _split_off_encoder(predictor, batch, folder)
    axes_without_time = tuple(axis for axis in dynamic_axes if axis != _TIME_AXIS)
    axes_by_input = {name: axes_without_time if name in streams_without_time else dynamic_axes for name in batch}
    program = convert_to_onnx(graph, batch, axes_by_input)
    # After a separate encoder, the first input is features [B,T,D]. It shares only its first two axes with the video.
    input_shape = [size if isinstance(size, int) else str(size) for size in program.model.graph.inputs[0].shape or ()]
    return program, (*input_shape[:2], *frame_shape)


def _is_dynamic(shape: _VideoShape, axis: int) -> bool:
    return isinstance(shape[axis], str)


def _require_dynamic_axes(shape: _VideoShape, dynamic_axes: tuple[int, ...], clip_length: int) -> None:
    """Raise an ExportError if the exporter has fixed an axis, as it silently does if the code depends on its size."""
    is_batch_frozen = _BATCH_AXIS in dynamic_axes and not _is_dynamic(shape, _BATCH_AXIS)
    # A length that is fixed at the model's own clip length is acceptable, but not one that was chosen for tracing.
    has_tracing_length = shape[_TIME_AXIS] == _MIN_DYNAMIC_SIZE and clip_length != _MIN_DYNAMIC_SIZE
    is_length_frozen = _TIME_AXIS in dynamic_axes and has_tracing_length
    if is_batch_frozen or is_length_frozen:
        raise ExportError("the network's code depends on it, for example through len(x) instead of x.shape[0]")


def _copy_script_modules(metadata: Mapping[str, Any], folder: Path) -> None:
    """Copy the modules of medvid that the script needs for this model: lesion tracking, test-time normalisation."""
    if any(output["lesions"] for output in metadata["outputs"]):
        source = files("medvid.prediction.lesions") / "following.py"
        (folder / predict.LESION_TRACKING_FILE).write_bytes(source.read_bytes())
    has_normalisation = bool(metadata["adapting"])
    if has_normalisation:
        write_archive(folder / predict.ARCHIVE)


def _write_golden_data(predictor: Predictor, overlap: int, file: Path) -> None:
    """Write a synthetic video and PyTorch's results for it, which ``predict.py --check`` must reproduce.

    The keys begin with ``in/`` for the video, ``out/`` for the outputs without cropping or normalisation, and
    ``answer/`` for the final predictions.
    """
    if has_decoder(predictor):
        case = make_golden_case(predictor.info, frames=3 * predict.ENCODER_CHUNK_FRAMES)
    else:
        case = make_golden_case(predictor.info)
    groups = {
        "in": read_case_arrays(case),
        "out": compute_reference_outputs(predictor, case, overlap),
        "answer": compute_reference_predictions(predictor, case, overlap),
    }
    arrays = {f"{prefix}/{name}": value for prefix, group in groups.items() for name, value in group.items()}
    np.savez_compressed(file, allow_pickle=False, **arrays)


def _split_off_encoder(
    predictor: Predictor, batch: dict[str, Tensor], folder: Path
) -> tuple[ExportModule, dict[str, Tensor]]:
    """Write the encoder's graph. Return the rest of the model, and its input batch."""
    encoder = EncoderGraph(predictor)
    example = make_graph_inputs(predictor.info, num_clips=2, num_frames=3)
    dynamic_axes = dict.fromkeys(example, (_BATCH_AXIS, _TIME_AXIS))
    _save(convert_to_onnx(encoder, example, dynamic_axes), folder / predict.ENCODER)
    with torch.no_grad():
        encoded = {predict.ENCODED: encoder(batch)[0], "frame_real": batch["frame_real"]}
        return TemporalGraph(predictor, example), encoded


def _save(program: torch.onnx.ONNXProgram, file: Path) -> None:
    weights = [value.const_value for value in program.model.graph.initializers.values()]
    num_bytes = sum(weight.nbytes for weight in weights if weight)
    program.save(file, external_data=num_bytes > MAX_EMBEDDED_WEIGHT_BYTES)


def _make_test_batches(info: ModelInfo, shape: _VideoShape, max_frames: int | None) -> list[dict[str, Tensor]]:
    """Return test batches with other sizes than the traced one, within the limits of the graph."""
    lengths = [info.frames]
    if _is_dynamic(shape, _TIME_AXIS):
        other_lengths = (max(2, info.frames // 2), info.frames + 1, 2 * info.frames + 3)
        lengths += [length for length in other_lengths if not max_frames or length <= max_frames]
    batches = [make_graph_inputs(info, num_clips=1, num_frames=length) for length in lengths]
    if _is_dynamic(shape, _BATCH_AXIS):
        batches.append(make_graph_inputs(info, num_clips=3, num_frames=info.frames))
    return batches


def _compare_with_pytorch(
    graph: ExportModule, folder: Path, batches: list[dict[str, Tensor]], tolerance: float
) -> _Comparison:
    """Run the written graph and script, and compare their results with PyTorch's.

    Raises:
        ExportError: a difference exceeds the tolerance, or onnxruntime fails.
    """
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4  # fatal errors only
    options.intra_op_num_threads = torch.get_num_threads()
    differences: dict[str, float] = {}
    try:
        exported = predict.Model(folder / MODEL, options)
        for batch in batches:
            with torch.no_grad():
                expected_outputs = dict(zip(graph.names, graph(batch), strict=True))
            differences |= _compare_batch(exported, batch, expected_outputs)
        graph_difference = max(differences.values())
        script_difference = exported.check(folder / GOLDEN)
        differences["the script's prediction for the golden video"] = script_difference
    except Exception as error:  # those of onnxruntime have no common base
        raise ExportError(f"the comparison with PyTorch fails: {explain_export_error(error)}") from error
    finally:
        exported = None  # type: ignore[assignment]  # Windows cannot remove files that a session has open
    worst = max(differences, key=differences.__getitem__)
    if differences[worst] > tolerance:
        raise ExportError(
            f"onnxruntime and PyTorch differ by {differences[worst]:.1e} in {worst}, "
            f"more than --tolerance {tolerance:g}"
        )
    return _Comparison(graph_difference, script_difference)


def _compare_batch(
    exported: predict.Model, batch: dict[str, Tensor], expected_outputs: dict[str, Tensor]
) -> dict[str, float]:
    """Return the difference between onnxruntime and PyTorch in each output for one batch, by a label for messages."""
    inputs = {name: value.numpy() for name, value in batch.items()}
    if exported.encoder:
        inputs[predict.ENCODED] = exported.encode(inputs)
    feed = {node.name: inputs[node.name] for node in exported.session.get_inputs()}
    actual_outputs = exported.session.run(list(expected_outputs), feed)
    return {
        f"{name} of video {list(batch['video'].shape)}": predict.difference(actual, expected.numpy())
        for (name, expected), actual in zip(expected_outputs.items(), actual_outputs, strict=True)
    }
