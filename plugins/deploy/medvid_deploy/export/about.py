"""The JSON metadata of an exported ONNX model: the settings that ``predict.py`` needs, and notes on its limitations.

An export runs without medvid: a standalone script, ``predict.py``, cuts a video into clips, runs the ONNX graph, and
post-processes its outputs. ``write.py`` stores the result of `build_metadata` in the ONNX file to tell the script how.
An excerpt::

    {"clip": {"frames": 16, "overlap": 0, …}, "most_frames": null, "notes": ["The graph takes no prompts."], …}

The main decision is how the script goes through a video (`_Traversal`). It depends on ``max_frames``, the longest clip
that the graph takes (None for any length), and on these properties of the model:

- A *causal* model carries a state from clip to clip when medvid runs it. An ONNX graph keeps no such state.
- A *temporal stage* is a last layer that refines each frame's masks with those of the neighbouring frames.
- A *decoder* revises each frame's prediction from the whole recording, and so needs a graph that takes any length.

Below, ``predictor`` runs the model, or an ensemble of models, in medvid, and ``info`` is the model's description.
"""

import re
from dataclasses import replace
from enum import Enum, auto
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
"""Each window predicts ``frames`` frames, and sees ``margin`` more on either side to cover the stage's receptive field.

``frames`` and ``margin`` are even, since the stages of release 0.5.0 treat even and odd frames differently.
"""

_LOOKS_LIKE_PATH = re.compile(r"[/\\~]|\.[A-Za-z]\w*$")
"""Finds a slash, a tilde or a file suffix: in ``data/a`` and ``flow.pth``, but not in ``0.5``."""


class _Traversal(Enum):
    """How the script goes through a video."""

    SLIDING_WINDOWS = auto()  # as in medvid
    WINDOWS_WITH_MARGINS = auto()  # for a temporal stage; see `_TEMPORAL_STAGE_WINDOWS`
    ONE_PASS = auto()  # a causal model gets the whole video as one clip
    APPROXIMATE_PASS = auto()  # a causal model gets overlapping windows, because the graph limits the clip length


def build_metadata(source: nn.Module | Predictor, max_frames: int | None) -> dict[str, Any]:
    """Return the metadata of a model whose graph takes clips of up to ``max_frames`` (None: of any length).

    The metadata may be published. So they are built from `describe_publicly`, and omit the cases of a calibration and
    whatever was fitted for pooling. The script reads the keys by name, so they cannot be renamed.

    Raises:
        ExportError: the model needs longer clips than the graph takes.
    """
    predictor = load_cpu_predictor(source)
    model = predictor.model
    info = describe_publicly(model)
    traversal = _choose_traversal(predictor, max_frames)
    outputs = _describe_outputs(model, info, traversal)
    _check_clip_length(predictor, max_frames)
    needs_overlap_option = traversal is _Traversal.APPROXIMATE_PASS and not info.overlap
    example_inputs = make_golden_case(info).streams
    return {
        "format": FORMAT,
        "adapting": _describe_normalisation(info),  # the settings of test-time normalisation
        "preparation": _describe_preparation(info),  # preprocessing that is left to the user
        "lacks_state": needs_overlap_option,
        "batch_size": Predictor.BATCH_SIZE,
        "streaming": info.spec.streaming,
        "split": has_separate_encoder(predictor),  # whether there are two graphs; see split.py
        "model": info.name,
        "version": info.version,
        "ensemble_of": len(predictor.members),
        "weights": dict(info.weights),  # the name and terms of the initial weights
        "clip": _describe_clips(predictor, info, traversal),
        "most_frames": max_frames,
        "streams": {name: stream.kind for name, stream in example_inputs.items()},  # the kind of each input
        "preprocess": dict(info.preprocess),
        "pooling": {key: value for key, value in info.pooling.items() if key != "fitted"},  # of a study's videos
        "outputs": outputs,
        "notes": [*_list_unsupported_features(info), *_list_script_requirements(predictor, outputs, traversal)],
        "synthetic": info.synthetic,  # whether it was trained on generated clips
        "cautions": _list_prediction_warnings(model, info, outputs),
        "pictures": _select_image_statistics(info),  # for out-of-distribution detection
    }


def describe_publicly(model: nn.Module) -> ModelInfo:
    """Return a model's description as ``push`` would publish it, without the network's settings and without paths.

    Raises:
        ConfigError: the name of an output, class or view looks like an identifier.
    """
    info = get_model_info(model)
    without_settings = replace(info, config={}, preprocess={})
    initial_weights = describe_initial_weights(info, ())
    public_info = sanitise_model_info(without_settings, {}, initial_weights)
    preprocess = {key: value if key == "name" else _mask_paths(value) for key, value in info.preprocess.items()}
    return replace(public_info, preprocess=preprocess)


def _mask_paths(value: Any) -> Any:
    """Return a setting with a placeholder for every path: even a file's name may be a patient's."""
    if isinstance(value, dict):
        return {key: _mask_paths(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_mask_paths(item) for item in value]
    is_path = isinstance(value, str) and _LOOKS_LIKE_PATH.search(value)
    return "(a file)" if is_path else value


# How the script goes through a video


def _choose_traversal(predictor: Predictor, max_frames: int | None) -> _Traversal:
    if has_temporal_stage(predictor):
        return _Traversal.WINDOWS_WITH_MARGINS
    if not _is_causal(predictor):
        return _Traversal.SLIDING_WINDOWS
    if max_frames is None:
        return _Traversal.ONE_PASS
    return _Traversal.APPROXIMATE_PASS


def _check_clip_length(predictor: Predictor, max_frames: int | None) -> None:
    """Raise an `ExportError` if the model needs longer clips than the graph takes."""
    if max_frames is None:
        return
    if has_decoder(predictor):
        raise ExportError("its decoder needs a graph that takes clips of any length")
    window_length = _TEMPORAL_STAGE_WINDOWS["frames"] + 2 * _TEMPORAL_STAGE_WINDOWS["margin"]
    if has_temporal_stage(predictor) and max_frames < window_length:
        raise ExportError("its temporal stage needs a graph that takes clips of any length")


def _describe_clips(predictor: Predictor, info: ModelInfo, traversal: _Traversal) -> dict[str, Any]:
    """Return the settings by which the script cuts a video into clips and normalises their pixels."""
    min_overlap = 1 if traversal is _Traversal.APPROXIMATE_PASS else 0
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
    if traversal is _Traversal.WINDOWS_WITH_MARGINS:
        return clip | _TEMPORAL_STAGE_WINDOWS
    return clip


def _describe_outputs(model: nn.Module, info: ModelInfo, traversal: _Traversal) -> list[dict[str, Any]]:
    is_one_pass = traversal is _Traversal.ONE_PASS
    constant_outputs = Withheld.for_model(model)  # these are the same for every video, so they are not reported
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


def has_separate_encoder(predictor: Predictor) -> bool:
    """Return whether the frame encoder becomes a graph of its own.

    A long recording can then be encoded in pieces, and only its features go through the other layers in one pass.
    """
    can_split = all(member.has_frame_encoder for member in predictor.capabilities.members)
    subsamples_videos = bool(predictor.info.rate)  # to this number of frames per second
    takes_long_recordings = subsamples_videos or has_decoder(predictor)
    return takes_long_recordings and _is_causal(predictor) and can_split


# What happens to a video before the network sees it


def _describe_normalisation(info: ModelInfo) -> dict[str, Any] | None:
    """Return the settings of test-time normalisation; None if the script uses videos unchanged.

    Test-time normalisation makes a video more like the training videos, whose statistics are ``info.form``.
    """
    if _has_own_cropping(info):
        return None
    has_training_statistics = bool(info.form)
    detects_ultrasound_sector = info.fan_crop in ("auto", "estimate")
    if not has_training_statistics and not detects_ultrasound_sector:
        return None
    return {"form": info.form.to_dict(), "frames": info.frames, "stride": info.stride, "rate": info.rate}


def _describe_preparation(info: ModelInfo) -> str:
    """Describe the preprocessing that ``medvid-run predict`` applies and the script cannot; empty if there is none."""
    if info.preprocess:
        return f"medvid prepares videos with the preprocessor {info.preprocess['name']}, as the metadata describe."
    if _has_own_cropping(info):
        return f"medvid adapts the frames, and crops and resizes them to {list(info.size)} as the model's encoder does."
    if info.fan_crop == "mask":
        return "medvid crops each video to its fan mask."
    return ""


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


def _list_unsupported_features(info: ModelInfo) -> list[str]:
    """List the inputs and outputs that ``medvid-run predict`` supports and the script does not."""
    notes = []
    extra_streams = [name for name in info.clip.streams if name != "video"]  # such as optical flow
    if extra_streams:
        notes.append(f"The script does not compute {', '.join(extra_streams)}. Give an .npz with these and video.")
    if info.pooling:
        note = (
            f"The script predicts for one video. It does not pool a study (study.pool={info.pooling['pool']}) or "
            "choose its views"
        )
        notes.append(f"{note}; the calibration may not hold for single videos." if info.calibration else f"{note}.")
    alarm_rules = (AlarmRule.find(info.alarms, name) for name in info.alarms)
    if any(rule and rule.is_armed for rule in alarm_rules):
        notes.append("The script raises no alarms. Compare its scores with the threshold under alarm in the metadata.")
    if info.spec.prompts:
        notes.append("The graph takes no prompts.")
    return notes


def _list_script_requirements(predictor: Predictor, outputs: list[dict[str, Any]], traversal: _Traversal) -> list[str]:
    """List the options and the further files that the script needs to run this graph."""
    notes = []
    if traversal is _Traversal.APPROXIMATE_PASS:
        notes.append("The graph keeps no state: for more than one window, the script needs --overlap 1.")
    elif has_separate_encoder(predictor):
        notes.append(f"The script needs {ENCODER} too. It reads the whole video before it predicts, and cannot stream.")
    elif traversal is _Traversal.ONE_PASS:
        notes.append("The graph keeps no state: the script passes the whole video at once, and cannot stream.")
    if any(output["lesions"] for output in outputs):
        notes.append(
            f"The script needs SciPy and {LESION_TRACKING_FILE} to erase lesions below the threshold. It lists none."
        )
    return notes


def _list_prediction_warnings(model: nn.Module, info: ModelInfo, outputs: list[dict[str, Any]]) -> tuple[str, ...]:
    """Return the warnings that the script prints with every prediction."""
    unit_without_pooling = describe_prediction_unit({})  # the script predicts for single videos, never for a study
    messages = [*list_model_warnings(info, unit_without_pooling), *Withheld.for_model(model).describe()]
    loses_ood_check = _has_own_cropping(info) and bool(info.pictures.to_dict().get("statistics"))
    has_video_level_numbers = any(output["numeric"] and output["of"] == "clip" for output in outputs)
    if loses_ood_check and has_video_level_numbers:
        messages.append(_NO_OOD_CHECK_WARNING)
    return tuple(messages)
