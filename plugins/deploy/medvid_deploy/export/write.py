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
from typing import Any

import numpy as np
import onnxruntime
import torch
from torch import Tensor, nn

from medvid.prediction.predictor import Predictor
from medvid.prediction.videos import plan_clips
from medvid_core import plugins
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
    Graph,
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


@dataclass(frozen=True)
class ExportReport:
    """The summary of a successful export.

    Attributes:
        about: the metadata.
        shape: of the input ``video``, with names for the axes that may vary.
        fixed: why an axis that should vary does not, in sentences.
        lengths: the clip lengths at which the graph was compared with PyTorch.
        graph_difference: the largest difference there, see `predict.difference`.
        script_difference: that between the script and medvid, for the golden video.
    """

    about: Mapping[str, Any]
    shape: tuple[int | str, ...]
    fixed: tuple[str, ...]
    lengths: tuple[int, ...]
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
    with create_folder_atomically(out, "Remove it, or choose another --out.") as temporary:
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
    if any("forecast" in fit for fit in info.shrinkage.values()):
        raise ExportError("its forecast needs earlier values, which a graph does not take. Use medvid-run predict")
    for spec in registry.specs(PreprocessorSpec):
        if spec.run and (computed_streams := sorted({*spec.provides} & {*info.clip.streams})):
            raise ExportError(
                f"the preprocessor {spec.name} computes {', '.join(computed_streams)} for each clip, in Python"
            )
    # A model's own cropping and resizing is tried on one video, since it raises if the model needs whole studies.
    if info.spec.framing:
        case, clip = make_golden_case(info), info.clip_config(fan_crop="none")
        plan = plan_clips(info, clip, [case])[0]
        assert plan.framing is not None
        plan.framing(case, *plan.window(case), clip)
    batch = make_graph_inputs(info, 1, info.frames)
    try:
        with silence_exporter(), torch.no_grad():
            Graph(predictor)(batch)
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
    info = predictor.info
    fixed_axis_notes = list[str]()
    if has_temporal_stage(predictor) or has_decoder(predictor):  # it needs clips of any length
        return _write_and_verify(predictor, folder, (0, 1), fixed_axis_notes, tolerance)
    # Each attempt lists the dynamic axes (0: batch, 1: frames). The last resort, without any, follows the loop.
    attempts: list[tuple[int, ...]] = [(0,)] if info.spec.clip.fixed_frames else [(0, 1), (0,)]
    for axes in attempts:
        try:
            return _write_and_verify(predictor, folder, axes, fixed_axis_notes, tolerance)
        except ExportError as error:
            axis_name = ("batch size", "clip length")[axes[-1]]
            fixed_axis_notes.append(f"The {axis_name} is fixed. If it may vary, {error}.")
    return _write_and_verify(predictor, folder, (), fixed_axis_notes, tolerance)


def _write_and_verify(
    predictor: Predictor, folder: Path, dynamic_axes: tuple[int, ...], fixed_axis_notes: list[str], tolerance: float
) -> ExportReport:
    """Write and verify the graph and the golden data. ``dynamic_axes`` of the video may vary (0: batch, 1: frames).

    Raises:
        ExportError: the conversion or the verification failed.
    """
    info = predictor.info
    graph = Graph(predictor)
    # The exporter treats an axis of size 1 as fixed, so dynamic axes are traced with a size of at least 2.
    num_clips = 2 if dynamic_axes else 1
    num_frames = max(2, info.frames) if 1 in dynamic_axes else info.frames
    batch = make_graph_inputs(info, num_clips, num_frames)
    scalar_streams = [name for name, source in make_golden_case(info).streams.items() if source.kind == "numbers"]
    for stale_file in list(folder.iterdir()):
        stale_file.unlink()
    frame_shape = batch["video"].shape[2:]
    traced = graph
    if has_separate_encoder(predictor):
        traced, batch = _split_off_encoder(predictor, batch, folder)
    program = convert_to_onnx(
        traced, batch, {name: dynamic_axes[:1] if name in scalar_streams else dynamic_axes for name in batch}
    )
    shape = tuple(axis if isinstance(axis, int) else str(axis) for axis in program.model.graph.inputs[0].shape or ())
    shape = (*shape[:2], *frame_shape)
    # The exporter silently fixes an axis if the code depends on its size. A length that is fixed at the model's own
    # clip length is acceptable, but one that is fixed at the 2 frames used only for tracing is not.
    is_batch_frozen = any(isinstance(shape[axis], int) for axis in dynamic_axes[:1])
    is_length_frozen = 1 in dynamic_axes and shape[1] == 2 and info.frames != 2
    if is_batch_frozen or is_length_frozen:
        raise ExportError("the network's code depends on it, for example through len(x) instead of x.shape[0]")
    about = build_metadata(predictor, find_max_frames(program))
    about["tolerance"] = tolerance
    program.model.metadata_props["medvid"] = json.dumps(about)
    _save(program, folder / MODEL)
    del program
    # The script imports medvid's lesion tracker from a copy beside it.
    if any(output["lesions"] for output in about["outputs"]):
        (folder / predict.FOLLOWING).write_bytes((files("medvid.prediction.lesions") / "following.py").read_bytes())

    if about["adapting"]:
        write_archive(folder / predict.ARCHIVE)

    # A model with a decoder gets a golden video that spans three of the encoder's chunks; 0 is the default length.
    # In the file, "in/" is the video, "out/" the outputs without cropping or normalisation, "answer/" those of predict.
    case = make_golden_case(info, 3 * predict.CHUNK if has_decoder(predictor) else 0)
    golden_arrays = {f"in/{name}": value for name, value in read_case_arrays(case).items()}
    golden_arrays |= {
        f"out/{name}": value
        for name, value in compute_reference_outputs(predictor, case, about["clip"]["overlap"]).items()
    }
    golden_arrays |= {
        f"answer/{name}": value
        for name, value in compute_reference_predictions(predictor, case, about["clip"]["overlap"]).items()
    }
    np.savez_compressed(folder / GOLDEN, allow_pickle=False, **golden_arrays)
    batches = _make_test_batches(info, shape, about["most_frames"])
    lengths, graph_difference, script_difference = _compare_with_pytorch(graph, folder, batches, tolerance)
    return ExportReport(about, shape, tuple(fixed_axis_notes), lengths, graph_difference, script_difference)


def _split_off_encoder(predictor: Predictor, batch: dict[str, Tensor], folder: Path) -> tuple[Graph, dict[str, Tensor]]:
    """Write the encoder's graph. Return the rest of the model, and its input batch."""
    encoder = EncoderGraph(predictor)
    example = make_graph_inputs(predictor.info, 2, 3)
    _save(convert_to_onnx(encoder, example, dict.fromkeys(example, (0, 1))), folder / predict.ENCODER)
    with torch.no_grad():
        encoded = {predict.ENCODED: encoder(batch)[0], "frame_real": batch["frame_real"]}
        return TemporalGraph(predictor, example), encoded


def _save(program: torch.onnx.ONNXProgram, file: Path) -> None:
    weights = [value.const_value for value in program.model.graph.initializers.values()]
    num_bytes = sum(weight.nbytes for weight in weights if weight)
    program.save(file, external_data=num_bytes > MAX_EMBEDDED_WEIGHT_BYTES)


def _make_test_batches(
    info: ModelInfo, shape: tuple[int | str, ...], max_frames: int | None
) -> list[dict[str, Tensor]]:
    """Return test batches with other sizes than the traced one, within the limits of the graph."""
    sizes = [(1, info.frames)]
    if isinstance(shape[1], str):
        lengths = (max(2, info.frames // 2), info.frames + 1, 2 * info.frames + 3)
        sizes += [(1, frames) for frames in lengths if frames <= (max_frames or frames)]
    if isinstance(shape[0], str):
        sizes.append((3, info.frames))
    return [make_graph_inputs(info, *size) for size in sizes]


def _compare_with_pytorch(
    graph: Graph, folder: Path, batches: list[dict[str, Tensor]], tolerance: float
) -> tuple[tuple[int, ...], float, float]:
    """Return the clip lengths compared, and the largest differences of graph and script from PyTorch.

    Raises:
        ExportError: one is too large, or onnxruntime fails.
    """
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4  # fatal errors only
    options.intra_op_num_threads = torch.get_num_threads()
    differences: dict[str, float] = {}
    try:
        exported = predict.Model(folder / MODEL, options)
        for batch in batches:
            with torch.no_grad():
                expected_outputs = graph(batch)
            inputs = {name: value.numpy() for name, value in batch.items()}
            if exported.encoder:
                inputs[predict.ENCODED] = exported.encode(inputs)
            feed = {node.name: inputs[node.name] for node in exported.session.get_inputs()}
            actual_outputs = exported.session.run(graph.names, feed)
            for name, actual, expected in zip(graph.names, actual_outputs, expected_outputs, strict=True):
                label = f"{name} of video {list(batch['video'].shape)}"
                differences[label] = predict.difference(actual, expected.numpy())
        graph_difference = max(differences.values())
        script_difference = exported.check(folder / GOLDEN)
        differences["the script's answer for the golden video"] = script_difference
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
    return tuple(sorted({batch["video"].shape[1] for batch in batches})), graph_difference, script_difference
