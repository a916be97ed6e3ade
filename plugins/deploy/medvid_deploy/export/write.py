"""Write a model's folder: graph, script and golden video. All of it is checked first, or nothing is left.

The answers must agree with those of ``predict`` within the tolerance, and masks in 99 % of their pixels. If they do
not, a fixed clip length and batch size are tried, unless the model has a temporal stage or a decoder.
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
from medvid_core.models.build import describe
from medvid_core.models.info import ModelInfo
from medvid_core.specs import PreprocessorSpec
from medvid_deploy.export import TOLERANCE, predict
from medvid_deploy.export.about import is_split, metadata, shareable
from medvid_deploy.export.golden import (
    answers,
    arrays,
    golden_case,
    graph_inputs,
    has_decoder,
    has_stage,
    on_cpu,
    predict_as_usual,
)
from medvid_deploy.export.graph import ExportError, Graph, convert, longest, quiet, reason
from medvid_deploy.export.shipping import write_archive
from medvid_deploy.export.split import EncoderGraph, TemporalGraph
from medvid_deploy.publish.bundle import new_folder

MODEL, SCRIPT, GOLDEN = "model.onnx", "predict.py", "golden.npz"

ONE_FILE_BYTES = 1_500_000_000
"""More weights than this go into ``model.onnx.data``: an ONNX file holds at most 2 GB."""


@dataclass(frozen=True)
class Exported:
    """What was written.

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


def export(model: nn.Module, out: Path, tolerance: float = TOLERANCE) -> Exported:
    """Write a model, or an ensemble, to a new folder as ONNX. The model is moved to the CPU and set to evaluation.

    Raises:
        ConfigError: the folder is in use, or the tolerance is not between 0 and 1.
        ExportError: the model cannot be exported, or the export gives other answers; nothing is written.
    """
    if not 0 < tolerance < 1:
        raise ConfigError(f"--tolerance must be between 0 and 1, not {tolerance}.")
    with new_folder(out, "Remove it, or choose another --out.") as temporary:
        predictor = on_cpu(model)
        try:
            shareable(model)  # refuses before the slow part
            _require_inputs(predictor)
            exported = _most_general(predictor, temporary, tolerance)
        except MedvidError as error:
            why = str(error).rstrip(".")
            raise ExportError(f"{describe(model).name} cannot be exported: {why}. Nothing was written.") from error
        shutil.copyfile(predict.__file__, temporary / SCRIPT)
    return exported


def _require_inputs(predictor: Predictor) -> None:
    """Refuse a model that needs more than a graph can be given."""
    info = predictor.info
    registry = plugins.registry()
    if any("forecast" in fit for fit in info.shrinkage.values()):
        raise ExportError("its forecast needs earlier values, which a graph does not take. Use medvid-run predict")
    for spec in registry.specs(PreprocessorSpec):
        if spec.run and (made := sorted({*spec.provides} & {*info.clip.streams})):
            raise ExportError(f"the preprocessor {spec.name} computes {', '.join(made)} for each clip, in Python")
    if info.spec.framing:  # it refuses a single video if the model reads whole studies
        case, clip = golden_case(info), info.clip_config(fan_crop="none")
        plan = plan_clips(info, clip, [case])[0]
        assert plan.framing is not None
        plan.framing(case, *plan.window(case), clip)
    batch = graph_inputs(info, 1, info.frames)
    try:
        with quiet(), torch.no_grad():
            Graph(predictor)(batch)
    except MedvidError as error:
        if isinstance(error, DataError) and info.spec.prompts:
            raise ExportError("it segments only what a prompt points at, and a graph takes no prompts") from error
        raise
    except KeyError as error:
        wanted = repr(error.args[0]) if error.args else ""
        raise ExportError(f"the network reads {wanted}, but a graph is given only {', '.join(batch)}") from error
    except Exception as error:  # a stranger's network may raise anything
        given = ", ".join(f"{name} {list(value.shape)}" for name, value in batch.items())
        raise ExportError(f"the network fails on the synthetic clip ({given}): {reason(error)}") from error


def _most_general(predictor: Predictor, folder: Path, tolerance: float) -> Exported:
    """Write the graph with free batch size and clip length; where that fails, fix them, and say why."""
    info = predictor.info
    fixed = list[str]()
    if has_stage(predictor) or has_decoder(predictor):  # it needs clips of any length
        return _write(predictor, folder, (0, 1), fixed, tolerance)
    for axes in [(0,)] if info.spec.clip.fixed_frames else [(0, 1), (0,)]:
        try:
            return _write(predictor, folder, axes, fixed, tolerance)
        except ExportError as error:
            fixed.append(f"The {('batch size', 'clip length')[axes[-1]]} is fixed. If it may vary, {error}.")
    return _write(predictor, folder, (), fixed, tolerance)


def _write(predictor: Predictor, folder: Path, axes: tuple[int, ...], fixed: list[str], tolerance: float) -> Exported:
    """Write and check graph and golden video; ``axes`` of the video may vary.

    Raises:
        ExportError: the reason why that failed.
    """
    info = predictor.info
    graph = Graph(predictor)
    # the exporter takes an axis of size 1 for fixed
    batch = graph_inputs(info, 2 if axes else 1, max(2, info.frames) if 1 in axes else info.frames)
    numbers = [name for name, source in golden_case(info).streams.items() if source.kind == "numbers"]
    for earlier in list(folder.iterdir()):
        earlier.unlink()
    frame_shape = batch["video"].shape[2:]
    traced, batch = _split_off_encoder(predictor, batch, folder) if is_split(predictor) else (graph, batch)
    program = convert(traced, batch, {name: axes[:1] if name in numbers else axes for name in batch})
    shape = tuple(axis if isinstance(axis, int) else str(axis) for axis in program.model.graph.inputs[0].shape or ())
    shape = (*shape[:2], *frame_shape)
    if any(isinstance(shape[axis], int) for axis in axes[:1]) or (1 in axes and shape[1] == 2 != info.frames):
        raise ExportError("the network's code depends on it, for example through len(x) instead of x.shape[0]")
    about = metadata(predictor, longest(program))
    about["tolerance"] = tolerance
    program.model.metadata_props["medvid"] = json.dumps(about)
    _save(program, folder / MODEL)
    del program
    if any(output["lesions"] for output in about["outputs"]):
        (folder / predict.FOLLOWING).write_bytes((files("medvid.prediction.lesions") / "following.py").read_bytes())

    if about["adapting"]:
        write_archive(folder / predict.ARCHIVE)

    case = golden_case(info, 3 * predict.CHUNK if has_decoder(predictor) else 0)
    stored = {f"in/{name}": value for name, value in arrays(case).items()}
    stored |= {f"out/{name}": value for name, value in answers(predictor, case, about["clip"]["overlap"]).items()}
    stored |= {
        f"answer/{name}": value for name, value in predict_as_usual(predictor, case, about["clip"]["overlap"]).items()
    }
    np.savez_compressed(folder / GOLDEN, allow_pickle=False, **stored)
    batches = _trials(info, shape, about["most_frames"])
    lengths, of_graph, of_script = _compare(graph, folder, batches, tolerance)
    return Exported(about, shape, tuple(fixed), lengths, of_graph, of_script)


def _split_off_encoder(predictor: Predictor, batch: dict[str, Tensor], folder: Path) -> tuple[Graph, dict[str, Tensor]]:
    """Write the encoder's graph. Return the rest of the model, and the batch as that takes it."""
    encoder = EncoderGraph(predictor)
    example = graph_inputs(predictor.info, 2, 3)
    _save(convert(encoder, example, dict.fromkeys(example, (0, 1))), folder / predict.ENCODER)
    with torch.no_grad():
        encoded = {predict.ENCODED: encoder(batch)[0], "frame_real": batch["frame_real"]}
        return TemporalGraph(predictor, example), encoded


def _save(program: torch.onnx.ONNXProgram, file: Path) -> None:
    weights = [value.const_value for value in program.model.graph.initializers.values()]
    program.save(file, external_data=sum(each.nbytes for each in weights if each) > ONE_FILE_BYTES)


def _trials(info: ModelInfo, shape: tuple[int | str, ...], most_frames: int | None) -> list[dict[str, Tensor]]:
    """Return batches of other sizes than the traced one, as far as the graph takes them."""
    sizes = [(1, info.frames)]
    if isinstance(shape[1], str):
        lengths = (max(2, info.frames // 2), info.frames + 1, 2 * info.frames + 3)
        sizes += [(1, frames) for frames in lengths if frames <= (most_frames or frames)]
    if isinstance(shape[0], str):
        sizes.append((3, info.frames))
    return [graph_inputs(info, *size) for size in sizes]


def _compare(
    graph: Graph, folder: Path, batches: list[dict[str, Tensor]], tolerance: float
) -> tuple[tuple[int, ...], float, float]:
    """Return the clip lengths compared, and the largest differences of graph and script from PyTorch.

    Raises:
        ExportError: one is too large, or onnxruntime fails.
    """
    options = onnxruntime.SessionOptions()
    options.log_severity_level, options.intra_op_num_threads = 4, torch.get_num_threads()
    apart: dict[str, float] = {}
    try:
        exported = predict.Model(folder / MODEL, options)
        for batch in batches:
            with torch.no_grad():
                wanted = graph(batch)
            inputs = {name: value.numpy() for name, value in batch.items()}
            if exported.encoder:
                inputs[predict.ENCODED] = exported.encode(inputs)
            feed = {each.name: inputs[each.name] for each in exported.session.get_inputs()}
            for name, found, right in zip(graph.names, exported.session.run(graph.names, feed), wanted, strict=True):
                apart[f"{name} of video {list(batch['video'].shape)}"] = predict.difference(found, right.numpy())
        of_graph = max(apart.values())
        apart["the script's answer for the golden video"] = of_script = exported.check(folder / GOLDEN)
    except Exception as error:  # those of onnxruntime have no common base
        raise ExportError(f"the comparison with PyTorch fails: {reason(error)}") from error
    finally:
        exported = None  # type: ignore[assignment]  # Windows cannot remove files that a session has open
    worst = max(apart, key=apart.__getitem__)
    if apart[worst] > tolerance:
        raise ExportError(
            f"onnxruntime and PyTorch differ by {apart[worst]:.1e} in {worst}, more than --tolerance {tolerance:g}"
        )
    return tuple(sorted({batch["video"].shape[1] for batch in batches})), of_graph, of_script
