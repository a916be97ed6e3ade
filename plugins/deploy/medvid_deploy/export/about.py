"""The JSON metadata of an exported ONNX model: the settings that ``predict.py`` needs, and notes on its limitations.

An export runs without medvid: a standalone script, ``predict.py``, cuts a video into clips, runs the ONNX graph, and
post-processes its outputs. ``write.py`` stores the result of `build_metadata` in the ONNX file to tell the script how.
The main decision is how the script goes through a video:

========================================  =================================================================
model                                     what the script does
========================================  =================================================================
has a temporal stage (refines over time)  windows with margins, see `_TEMPORAL_STAGE_WINDOWS`
causal, and the graph takes any length    one pass through the whole video, since a graph keeps no state
causal, and the graph limits the length   overlapping windows, which only approximate the one pass
any other                                 sliding windows, as in medvid
========================================  =================================================================

*Causal* means that medvid carries the model's state from clip to clip. A *decoder* revises each frame's prediction
from the whole recording, and so needs a graph that takes any length.
"""

import re
from dataclasses import replace
from typing import Any

from torch import nn

from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.predictor import Predictor
from medvid.prediction.withholding import Withheld
from medvid.runs.model_warnings import describe_prediction_unit, list_model_warnings
from medvid_core.models.build import get_model_info
from medvid_core.models.info import ModelInfo
from medvid_core.tasks import task_of
from medvid_deploy.export.golden import has_decoder, has_temporal_stage, load_cpu_predictor, make_golden_case
from medvid_deploy.export.graph import ExportError
from medvid_deploy.export.output_metadata import describe_output
from medvid_deploy.export.predict import ENCODER, FORMAT, LESION_TRACKING_FILE
from medvid_deploy.publish.header import describe_initial_weights, sanitise_model_info

_NO_OOD_CHECK_WARNING = (
    "The script cannot compare preprocessed frames with the training images. It gives numbers even for an "
    "out-of-distribution video, for which medvid-run predict withholds them."
)

_TEMPORAL_STAGE_WINDOWS = {"frames": 32, "margin": 18, "overlap": 0, "stride": 1}
"""Sliding windows for a temporal stage (temporal refinement), with margins that cover its receptive field.

Both numbers are even, since the stages of release 0.5.0 treat even and odd frames differently.
"""


def build_metadata(source: nn.Module | Predictor, max_frames: int | None) -> dict[str, Any]:
    """Return the metadata of a model whose graph takes clips of up to ``max_frames`` (None: of any length).

    It holds only what `describe_publicly` returns, and neither the cases of a calibration nor a fitted pooling.

    The script reads these keys by name, so they cannot be renamed; the comments say what they hold.
    """
    predictor = load_cpu_predictor(source)
    model = predictor.model
    info = describe_publicly(model)
    outputs = _describe_outputs(predictor, info, max_frames)
    return {
        "format": FORMAT,
        "adapting": _describe_normalisation(info),  # the settings of test-time normalisation
        "preparation": _describe_preparation(info),  # preprocessing that is left to the user
        "lacks_state": _needs_windows_for_state(predictor, max_frames) and not info.overlap,  # so it needs --overlap
        "batch_size": Predictor.BATCH_SIZE,
        "streaming": info.spec.streaming,
        "split": has_separate_encoder(predictor),  # see split.py
        "model": info.name,
        "version": info.version,
        "ensemble_of": len(predictor.members),
        "weights": dict(info.weights),
        "clip": _describe_clips(predictor, info, max_frames),
        "most_frames": max_frames,
        "streams": {name: source.kind for name, source in make_golden_case(info).streams.items()},
        "preprocess": dict(info.preprocess),
        "pooling": {key: value for key, value in info.pooling.items() if key != "fitted"},
        "outputs": outputs,
        "notes": [*_list_notes(info), *_list_graph_notes(predictor, outputs, max_frames)],
        "synthetic": info.synthetic,
        "cautions": _collect_limitations(model, info, outputs),
        "pictures": _select_image_statistics(info),  # for out-of-distribution detection
    }


def describe_publicly(model: nn.Module) -> ModelInfo:
    """Return a model's description as ``push`` would publish it, without the network's settings and without paths.

    Raises:
        ConfigError: the name of an output, class or view looks like an identifier.
    """
    info = get_model_info(model)
    public_info = sanitise_model_info(replace(info, config={}, preprocess={}), {}, describe_initial_weights(info, ()))
    preprocess = {key: value if key == "name" else _mask_paths(value) for key, value in info.preprocess.items()}
    return replace(public_info, preprocess=preprocess)


def _mask_paths(value: Any) -> Any:
    """Return a setting with a placeholder for every path: even a file's name may be a patient's."""
    if isinstance(value, dict):
        return {key: _mask_paths(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_mask_paths(item) for item in value]
    is_path = isinstance(value, str) and re.search(r"[/\\~]|\.[A-Za-z]\w*$", value)
    return "(a file)" if is_path else value


# How the script goes through a video


def _describe_clips(predictor: Predictor, info: ModelInfo, max_frames: int | None) -> dict[str, Any]:
    """Return the settings by which the script cuts a video into clips and normalises their pixels.

    Raises:
        ExportError: the model needs longer clips than the graph takes.
    """
    if has_decoder(predictor) and max_frames is not None:
        raise ExportError("its decoder needs a graph that takes clips of any length")
    min_overlap = 1 if _needs_windows_for_state(predictor, max_frames) else 0
    clip = {
        **info.clip_settings,
        "channels": info.clip.channels,
        "mean": info.clip.mean,
        "std": info.clip.std,
        "fps": info.fps,
        "overlap": info.overlap or min_overlap,
        "own_framing": _has_own_cropping(info),
        "assumed_fps": info.assumed_fps,
        "decoder": has_decoder(predictor),
    }
    if not has_temporal_stage(predictor):
        return clip
    window_length = _TEMPORAL_STAGE_WINDOWS["frames"] + 2 * _TEMPORAL_STAGE_WINDOWS["margin"]
    if max_frames is not None and max_frames < window_length:
        raise ExportError("its temporal stage needs a graph that takes clips of any length")
    return clip | _TEMPORAL_STAGE_WINDOWS


def _describe_outputs(predictor: Predictor, info: ModelInfo, max_frames: int | None) -> list[dict[str, Any]]:
    is_one_pass = _is_causal(predictor) and max_frames is None
    constant_outputs = Withheld.for_model(predictor.model)
    return [describe_output(output, info, is_one_pass, constant_outputs) for output in info.outputs]


def _is_causal(predictor: Predictor) -> bool:
    """Return whether medvid computes per-frame outputs in one pass through the whole video, rather than in windows."""
    info = predictor.info
    has_frame_outputs = any(task_of(output).belongs_to != "clip" for output in info.outputs)
    return (
        has_frame_outputs
        and info.blend == "mean"
        and not has_temporal_stage(predictor)
        and predictor.capabilities.has_state
    )


def _needs_windows_for_state(predictor: Predictor, max_frames: int | None) -> bool:
    """Return whether a causal model must run in overlapping windows, because its graph cannot take a whole video."""
    return _is_causal(predictor) and max_frames is not None


def has_separate_encoder(predictor: Predictor) -> bool:
    """Return whether the encoder becomes a separate graph, because the other layers take a long recording at once."""
    can_split = all(member.has_frame_encoder for member in predictor.capabilities.members)
    takes_long_recordings = bool(predictor.info.rate or has_decoder(predictor))
    return takes_long_recordings and _is_causal(predictor) and can_split


# What happens to a video before the network sees it


def _describe_normalisation(info: ModelInfo) -> dict[str, Any] | None:
    """Return the settings of test-time normalisation for ``answering.py``; None if videos are used unchanged."""
    has_training_statistics = bool(info.form)
    finds_sector_itself = info.fan_crop in ("auto", "estimate")
    if _has_own_cropping(info) or not (has_training_statistics or finds_sector_itself):
        return None
    return {"form": info.form.to_dict(), "frames": info.frames, "stride": info.stride, "rate": info.rate}


def _describe_preparation(info: ModelInfo) -> str:
    """Describe the preprocessing that ``predict`` applies and the script cannot; empty if there is none."""
    if info.preprocess:
        return f"medvid prepares videos with the preprocessor {info.preprocess['name']}, as the metadata describe."
    if _has_own_cropping(info):
        return f"medvid adapts the frames, and crops and resizes them to {list(info.size)} as the model's encoder does."
    return "medvid crops each video to its fan mask." if info.fan_crop == "mask" else ""


def _has_own_cropping(info: ModelInfo) -> bool:
    """Return whether the model crops and resizes frames in its own way. The user must then do so for the script."""
    return bool(info.spec.framing)


def _select_image_statistics(info: ModelInfo) -> dict[str, Any]:
    """Return those statistics of the training images that the script can compare a video with."""
    statistics: dict[str, Any] = info.pictures.to_dict().get("statistics", {})
    if not _has_own_cropping(info):
        return statistics
    # The script gets frames that the user has already cropped, but the training statistics are of uncropped frames.
    # Only the statistics of colour remain comparable.
    return {aspect: values for aspect, values in statistics.items() if aspect == "colour"}


# Notes and warnings for the user


def _list_notes(info: ModelInfo) -> list[str]:
    """List the inputs and outputs that ``medvid-run predict`` supports and the script does not."""
    notes = []
    if extra_streams := [name for name in info.clip.streams if name != "video"]:
        notes.append(f"The script does not compute {', '.join(extra_streams)}. Give an .npz with these and video.")
    if info.pooling:
        note = (
            f"The script predicts for one video. It does not pool a study (study.pool={info.pooling['pool']}) or "
            "choose its views"
        )
        notes.append(f"{note}; the calibration may not hold for single videos." if info.calibration else f"{note}.")
    if any(rule and rule.is_armed for rule in (AlarmRule.find(info.alarms, name) for name in info.alarms)):
        notes.append("The script raises no alarms. Compare its scores with the threshold under alarm in the metadata.")
    if info.spec.prompts:
        notes.append("The graph takes no prompts.")
    return notes


def _list_graph_notes(predictor: Predictor, outputs: list[dict[str, Any]], max_frames: int | None) -> list[str]:
    """List the options and the further files that the script needs to run this graph."""
    notes = []
    if _needs_windows_for_state(predictor, max_frames):
        notes.append("The graph keeps no state: for more than one window, the script needs --overlap 1.")
    elif has_separate_encoder(predictor):
        notes.append(f"The script needs {ENCODER} too. It reads the whole video before it predicts, and cannot stream.")
    elif _is_causal(predictor):
        notes.append("The graph keeps no state: the script passes the whole video at once, and cannot stream.")
    if any(output["lesions"] for output in outputs):
        notes.append(
            f"The script needs SciPy and {LESION_TRACKING_FILE} to erase lesions below the threshold. It lists none."
        )
    return notes


def _collect_limitations(model: nn.Module, info: ModelInfo, outputs: list[dict[str, Any]]) -> tuple[str, ...]:
    """Return the warnings that the script prints with every prediction."""
    messages = [*list_model_warnings(info, describe_prediction_unit({})), *Withheld.for_model(model).describe()]
    loses_ood_check = _has_own_cropping(info) and bool(info.pictures.to_dict().get("statistics"))
    has_video_level_numbers = any(output["numeric"] and output["of"] == "clip" for output in outputs)
    if loses_ood_check and has_video_level_numbers:
        messages.append(_NO_OOD_CHECK_WARNING)
    return tuple(messages)
