"""Run the exported model in this folder on a video. Needs numpy and onnxruntime; for video files, PyAV (av) too.

    python predict.py clip.mp4 --out answers.npz
    python predict.py frames.npy
    python predict.py --check

It gives the predictions of medvid-run predict, or refuses the video with exit code 2. Like predict, it normalises a
video to match the training videos; that needs OpenCV (opencv-python-headless), and adapting.zip in this folder. Damaged
and truncated files are refused, though medvid's own checks find more. DICOM and NIfTI are not read.

frames.npy holds all frames of a video: uint8, RGB [N,H,W,3] (OpenCV gives BGR) or grey [N,H,W]. They must be upright,
as a player shows them: PyAV alone does not apply the rotation that phones record. If the model reads more, give an .npz
with ``video`` and the other streams by name: images uint8 [N,H,W,3], masks uint8 [N,H,W] (0 to 255), vectors [N,2,H,W]
and points [N,K,2] (x and y, in pixels), numbers as they are; ``time_s`` [N] may replace --fps.

answers.npz has an entry for each output: masks as classes, uint8 [N,H,W]; points as x and y in pixels [N,K,2];
probabilities or numbers of the video [K], or of each frame [N,K]. A withheld prediction is NaN. After training with
class weights, medvid chooses classes by ``NAME:weighted``. A calibrated model adds ``decision/…`` (true if positive)
and ``threshold/…`` for each finding and rule; ``cautions``, if there are any, say why the predictions may be wrong. A
model with a fixed frame rate analyses only some frames, and interpolates between them. All settings come from the
metadata of model.onnx. A model with a threshold for lesions also needs SciPy, and following.py in this folder.
"""

# The script is one file, so that it can be copied. Its sections:
#
#    1. Metadata           the settings in model.onnx, which drive everything else
#    2. The model          `Model`, which takes a video through the steps of sections 3 to 8
#    3. Validation         refuses input that does not fit the model
#    4. Subsampling        picks the frames that a model with a fixed frame rate analyses
#    5. Windows            cuts a video into clips, and weights their frames for blending
#    6. Graph inputs       resizes and standardises the frames of one window
#    7. Post-processing    calibration, smoothing, and label maps
#    8. Reliability        out-of-distribution detection, withheld predictions, and warnings
#    9. Self-test          comparisons for --check
#   10. Reading files      video files, .npy and .npz
#   11. Command line       `main`
#
# A video is passed as ``data``: its *streams* (frames, masks, optical flow, …) by name, as in an .npz input.
# Shapes: N frames of the video, T frames of a window, K classes or points, H and W of the video, h and w of the model.

import argparse
import functools
import importlib
import itertools
import json
import os
import sys
import uuid
import zipfile
from collections.abc import Callable, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, TypedDict

os.environ.setdefault("ORT_DISABLE_TELEMETRY", "1")  # else it sends usage data and a device id to Microsoft

import numpy as np
import onnxruntime

Array = np.ndarray[Any, Any]
FORMAT = 4
"""Version of the metadata. This script reads all versions up to it."""

ENCODER = "encoder.onnx"
"""The encoder's file, if it is a separate graph."""

ENCODED = "encoded"
"""The name of that graph's output."""

ENCODER_CHUNK_FRAMES = 8
"""The number of new frames that the encoder gets at a time."""

LESION_TRACKING_FILE = "following.py"
"""The module that tracks lesions through a video."""

DEFAULT_FPS = 25.0
"""The frame rate for tracking lesions if the video's is unknown."""

FRAME_POSITIONS = "frame/places"
"""Key in subsampled data: the fractional position of each original frame among the analysed frames, [N].

If every second frame is analysed, it is 0, 0.5, 1, 1.5, …. Data that have this key are already subsampled.
"""

ASPECT = "pixel/aspect"
"""Key in data from a video file with non-square pixels: their width over their height."""

WEIGHTED = ":weighted"
"""Suffix of an output that was trained with class weights, for its probabilities before they are corrected."""

ARCHIVE = "adapting.zip"
"""The archive with copies of medvid's modules for test-time normalisation and mask quality checks."""

_MAX_MISMATCHED_PIXEL_FRACTION = 0.01
"""The fraction of pixels whose class may differ in a check: where two classes are equally likely, rounding decides."""

_LUMA_WEIGHTS = (0.299, 0.587, 0.114)  # of red, green and blue, by ITU-R BT.601
_MAX_BLACK_VALUE = 4
"""A frame counts as black if no pixel is brighter than this."""

_MIN_PEAK_PROBABILITY = 0.05
"""A lower peak in the probability of an event is ignored."""

_MIN_PROBABILITY = 2.0**-150  # half of the smallest float32 above 0
_MAX_PROBABILITY = 1 - 2**-25  # halfway between 1 and the largest float32 below it

_MAX_FPS_RATIO = 3
"""A frame rate gets a warning if it differs from those of the training videos by more than this factor."""

_CONVERTIBLE_MATRICES = (0, 1, 2, 4, 5, 6, 7, 9)  # colour matrices, as numbered in ITU-T H.273
_UNCONVERTIBLE_MATRICES = (8, *range(11, 18))
_BT601 = 5
_BT2020 = 9
_BT2020_CONSTANT_LUMINANCE = 10


class VideoPredictions(NamedTuple):
    """A model's predictions for one video.

    Attributes:
        arrays: each output, as in answers.npz.
        seen: `sample_frames` of the video as the network saw it.
        adaptation: the test-time normalisation, in words that continue "The video was …"; empty if there was none.
        doubt: a warning that the masks are unreliable; empty if they are not.
        withheld: a sentence for each prediction that was replaced by NaN, since it is known to be wrong.
    """

    arrays: dict[str, Array]
    seen: Array
    adaptation: str = ""
    doubt: str = ""
    withheld: tuple[str, ...] = ()


# 1. Metadata
#
# model.onnx holds a `Metadata` as JSON. Only the keys that this script reads are listed. Early formats lack some of
# them. A feature is off if its key is missing, empty or 0.


class Metadata(TypedDict, total=False):
    """The description of an exported model."""

    format: int  # see `FORMAT`
    streams: dict[str, str]  # the kind of each input: "image", "mask", "vector", "points" or "numbers"
    clip: ClipSettings
    outputs: list[OutputSettings]
    tolerance: float  # the largest difference from PyTorch that --check accepts
    # Before the network
    preparation: str  # a sentence on the preprocessing that is left to the user
    preprocess: dict[str, Any]  # the name and settings of medvid's preprocessor
    adapting: dict[str, Any]  # the settings of test-time normalisation
    # The network
    split: bool  # the encoder is a separate graph, `ENCODER`
    lacks_state: bool  # medvid carries a state from window to window, and the graph cannot
    streaming: bool  # medvid can run the model on a live stream
    # Messages
    notes: list[str]  # the limits of this script
    cautions: list[str]  # warnings that apply to every video
    pictures: dict[str, Any]  # the distribution of `statistics` over the training images


class ClipSettings(TypedDict, total=False):
    """How a video is subsampled, cut into windows, and resized."""

    # Frame rates
    rate: float  # the fixed frame rate to which videos are subsampled
    assumed_fps: float  # for a video whose frame rate is unknown
    fps: list[float]  # the range of the training videos' frame rates
    # Windows
    frames: int  # the length of a window
    stride: int  # the distance between its frames
    overlap: int  # the number of frames that neighbouring windows share
    blend: str  # "centre": each frame gets its own window; otherwise windows are averaged
    margin: int  # frames of context on both sides of a window, for temporal refinement
    windows: int  # the largest number of windows for a video-level output
    decoder: bool  # a sequence decoder reads the whole video at once, without padding
    padding: str  # "zero": frames outside the video are 0; otherwise they repeat the nearest frame
    # Pixels
    fan_crop: str  # how the ultrasound sector is found, to which the frames are cropped
    own_framing: bool  # the encoder has its own way to crop and resize, which the user must apply
    size: Any  # [h, w]
    channels: int
    mean: list[float]
    std: list[float]


class OutputSettings(TypedDict, total=False):
    """What one output is, and how it is post-processed."""

    name: str
    of: str  # what a value belongs to: "clip" (the whole video), "frame" or "pixel"
    labels: list[str]  # the names of its K values
    numeric: bool  # the values are regressed numbers
    positions: bool  # the values are coordinates
    instants: bool  # the classes are events that last one frame
    activation: str  # such as "softmax" or "sigmoid"; the graph has applied it
    one_pass: bool  # a causal model computes it from the whole video at once
    blends_passes: bool  # see `blend_passes`
    calibration: dict[str, Any]  # the ``slope`` and ``intercept`` for the logits
    class_weights: list[float]  # those of the training loss
    lesions: dict[str, Any]  # the mask classes that are lesions, and their detection threshold
    decisions: dict[str, dict[str, float]]  # label → the name of a rule → threshold
    withholding: list[WithholdingRule]  # one for each value, or a single one for all classes


class WithholdingRule(TypedDict):
    """When a predicted value is replaced by NaN."""

    name: str  # of the value, for messages
    constant: str  # if the model predicts the same for every video: the reason to show
    possible: list[float] | None  # the physically possible range


# 2. The model


class Model:
    """An exported model. `answer` is the entry point. Each of these methods adds its steps to the next one::

        answer         validates the input
        compute        normalises the video, turns masks into label maps, and withholds unreliable predictions
        predict        erases the lesions below the detection threshold
        run_network    runs the graph on `windows`, blends them (`joined`), and post-processes each output

    The code in the `ARCHIVE` of every earlier export uses ``about``, ``clip``, `run_network`, `erase_lesions`,
    `windows` and `joined`, so these keep their names. It also makes shallow copies with another ``about`` and ``clip``.

    Args:
        file: model.onnx.
        options: onnxruntime's session options.
        is_prepared: whether the user has already cropped or preprocessed the videos (--prepared).

    Attributes:
        session: the onnxruntime session of model.onnx.
        about: its metadata.
        clip: the part of the metadata that says how a video is cut into windows.
        pending_preparation: the preprocessing that the user has yet to do, as a sentence; empty if there is none.
        normalising_inference: the module in `ARCHIVE` that predicts with test-time normalisation; None without that.
        lesion_rules: the detection threshold of each output that has one.
        lesion_tracking: the module that tracks lesions; None if no output has a threshold.
        encoder: the session of the encoder; None unless that is a separate graph.
    """

    def __init__(self, file: Path, options: Any = None, is_prepared: bool = False) -> None:
        self.session = _open_session(file, options)
        self.about: Metadata = json.loads(self.session.get_modelmeta().custom_metadata_map["medvid"])  # noqa: TID251
        if self.about["format"] > FORMAT:
            raise ValueError(f"{file} was exported by a later version of medvid. Use the predict.py that came with it.")
        folder = Path(file).parent

        self.clip = self.about["clip"]
        is_cropped_by_user = is_prepared or self.clip.get("fan_crop") == "mask"
        if is_cropped_by_user:
            self.clip["fan_crop"] = "none"
        self.pending_preparation = "" if is_prepared else self.about.get("preparation", "")

        self.normalising_inference: Any = None
        if self.about.get("adapting"):
            needs_sector_crop = self.clip["fan_crop"] != "none"
            self.normalising_inference = load_normalising_inference(folder / ARCHIVE, needs_sector_crop)

        outputs = self.about["outputs"]
        self.lesion_rules = {output["name"]: output["lesions"] for output in outputs if output.get("lesions")}
        self.lesion_tracking: Any = load_lesion_tracking(folder / LESION_TRACKING_FILE) if self.lesion_rules else None

        self.encoder: Any = None
        if self.about.get("split"):
            _require_export_file(folder / ENCODER)
            self.encoder = _open_session(folder / ENCODER, options)

    def answer(
        self, data: Mapping[str, Array], overlap: int | None = None, file: Path | None = None
    ) -> VideoPredictions:
        """Return the predictions of medvid-run predict. If the data are from `read_subsampled`, give their ``file``.

        Raises:
            ValueError: the data or the overlap do not fit the model, or predict would give a different result.
        """
        if self.pending_preparation:
            raise ValueError(
                f"{self.pending_preparation} Use medvid-run predict, or do so yourself and add --prepared."
            )
        require_valid_input(self, data, overlap or 0)
        loses_state_between_windows = self.about.get("lacks_state") and not overlap
        if loses_state_between_windows and len(subsample(self, data)["video"]) > self.clip["frames"]:
            raise ValueError(
                "medvid carries this model's state through the whole video, and the graph cannot. Use medvid-run "
                "predict, or add --overlap 1 to get the predictions that it gives with that option."
            )
        return self.compute(data, self.clip["overlap"] if overlap is None else overlap, file)

    def compute(self, data: Mapping[str, Array], overlap: int, file: Path | None = None) -> VideoPredictions:
        """Like `answer`, but without its refusals."""
        subsampled = subsample(self, data)
        read_frames = functools.partial(_read_original_frames, data, file)
        if self.normalising_inference:  # it normalises the video, and then calls `run_network` and `erase_lesions`
            return withhold(self.about, self.normalising_inference.answer(self, subsampled, read_frames, overlap))

        arrays = self.predict(subsampled, overlap)
        for output in self.about["outputs"]:
            if output["of"] == "pixel":
                arrays[output["name"]] = classes(arrays[output["name"]], data["video"].shape[1:3])
        num_original_frames = len(subsampled.get(FRAME_POSITIONS, subsampled["video"]))
        sampled_indices = sample_frames(np.arange(num_original_frames))
        return withhold(self.about, VideoPredictions(arrays, seen=read_frames(sampled_indices.tolist())))

    def predict(self, data: Mapping[str, Array], overlap: int | None = None) -> dict[str, Array]:
        """Return every output without test-time normalisation; masks as probabilities [N,K,h,w] at the model's size.

        Raises:
            ValueError: the data or the overlap do not fit the model.
        """
        require_valid_input(self, data, overlap or 0)
        return {
            name: self.erase_lesions(name, values, data) for name, values in self.run_network(data, overlap).items()
        }

    def run_network(self, data: Mapping[str, Array], overlap: int | None = None) -> dict[str, Array]:
        """Like `predict` for data that fit the model, but lesions below the threshold stay in the masks."""
        overlap = self.clip["overlap"] if overlap is None else overlap
        data = subsample(self, data)
        predictions = self._run_windows(data, overlap)
        for output in self.about["outputs"]:
            name = output["name"]
            predictions[name] = postprocess(self, output, predictions[name], data)
            if weights := output.get("class_weights"):  # undo the bias that training with class weights causes
                predictions[name + WEIGHTED] = predictions[name]
                predictions[name] = rescale_odds(
                    predictions[name], output["activation"], slope=1, intercept=-np.log(weights)
                )
        return predictions

    def erase_lesions(self, name: str, maps: Array, data: Mapping[str, Array]) -> Array:
        """Erase, in place, the lesions below an output's threshold, if it has one. Return the probabilities."""
        rule = self.lesion_rules.get(name)
        if not rule:
            return maps
        times_s = data.get("time_s", np.arange(len(maps)) / DEFAULT_FPS)
        tracker = self.lesion_tracking.LesionFollower(**rule, gap_s=self.lesion_tracking.measure_gap(times_s))
        frames = ((index, time_s, maps[index], None) for index, time_s in enumerate(times_s))
        for index, (erased, _) in enumerate(tracker.follow(frames)):
            maps[index] = erased
        return maps

    def check(self, golden: Path) -> float:
        """Return the largest `difference` from PyTorch's predictions for the stored test video.

        The file holds the video as ``in/…``, the results of `run_network` as ``out/…``, and those of `compute` as
        ``answer/…``.
        """
        with np.load(golden) as file:
            stored = dict(file)
        data = {key.removeprefix("in/"): values for key, values in stored.items() if key.startswith("in/")}
        differences = [difference(values, stored[f"out/{name}"]) for name, values in self.run_network(data).items()]
        if any(key.startswith("answer/") for key in stored):
            for name, values in self.compute(data, self.clip["overlap"]).arrays.items():
                differences.append(_compare_predictions(values, stored[f"answer/{name}"]))
        return max(differences)

    def _run_windows(self, data: Mapping[str, Array], overlap: int) -> dict[str, Array]:
        """Return the blended predictions of all outputs. Each output is computed in one of three ways:

        1. in one pass through the whole video, for the per-frame outputs of a causal model;
        2. in a few evenly spaced windows, for video-level outputs if the number of windows is limited;
        3. otherwise in sliding windows.
        """
        num_frames = len(data["video"])
        outputs = self.about["outputs"]
        allows_one_pass = self.clip.get("decoder") or not overlap
        one_pass_outputs = [output for output in outputs if output["one_pass"] and allows_one_pass]
        spread_outputs = [output for output in outputs if output["of"] == "clip" and self.clip.get("windows")]
        sliding_outputs = [output for output in outputs if output not in one_pass_outputs + spread_outputs]

        predictions = self.joined(data, one_pass_outputs, list_whole_passes(self.clip, num_frames))
        if spread_outputs:
            predictions |= self.joined(data, spread_outputs, list_spread_windows(self.clip, num_frames, overlap))
        return predictions | self.joined(data, sliding_outputs, self.windows(num_frames, overlap))

    def windows(self, num_frames: int, overlap: int) -> list[Array]:
        """Return the frame indices of each sliding window."""
        return list_sliding_windows(self.clip, num_frames, overlap)

    def joined(
        self, data: Mapping[str, Array], outputs: list[OutputSettings], windows: list[Array]
    ) -> dict[str, Array]:
        """Run the graph on windows, and blend their predictions.

        Video-level outputs are averaged. Per-frame outputs are weighted towards the middle of each window.
        """
        if not outputs:
            return {}
        num_frames = len(data["video"])
        sums: dict[str, Array] = {}
        weight_sums = np.zeros(num_frames, np.float32)
        for window_index, window in enumerate(windows):
            weights = compute_blend_weights(self.clip, window, window_index, num_frames)
            is_used = weights > 0
            weight_sums[window[is_used]] += weights[is_used]
            for output, value in zip(outputs, self._run_graph(data, outputs, window), strict=True):
                name = output["name"]
                if output["of"] == "clip":
                    sums[name] = sums.get(name, 0) + value
                else:
                    total = sums.setdefault(name, np.zeros((num_frames, *value.shape[1:]), np.float32))
                    total[window[is_used]] += _scale_frames(value[is_used], weights[is_used])
        means = {}
        for output in outputs:
            divisor = len(windows) if output["of"] == "clip" else weight_sums
            means[output["name"]] = (sums[output["name"]].T / divisor).T  # divides along the first axis
        return means

    def _run_graph(self, data: Mapping[str, Array], outputs: list[OutputSettings], window: Array) -> list[Array]:
        """Return the value of each of these outputs for one window, without the batch axis."""
        inputs = self._encode_window(data, window) if self.encoder else build_inputs(self, data, window)
        feed = {node.name: inputs[node.name][None] for node in self.session.get_inputs()}
        names = [output["name"] for output in outputs]
        return [value for (value,) in self.session.run(names, feed)]

    def _encode_window(self, data: Mapping[str, Array], window: Array) -> dict[str, Array]:
        """Like `build_inputs`, for a graph after a separate encoder. Each chunk begins a frame early, for motion."""
        chunks = []
        for start in range(0, len(window), ENCODER_CHUNK_FRAMES):
            num_context_frames = min(start, 1)
            inputs = build_inputs(self, data, window[start - num_context_frames : start + ENCODER_CHUNK_FRAMES])
            batch = {name: value[None] for name, value in inputs.items()}
            chunks.append(self.encode(batch)[0, num_context_frames:])
        return {ENCODED: np.concatenate(chunks), "frame_real": (window >= 0) & (window < len(data["video"]))}

    def encode(self, batch: Mapping[str, Array]) -> Array:
        """Run the encoder's own graph on a batch; return [B,T,D]."""
        feed = {node.name: batch[node.name] for node in self.encoder.get_inputs()}
        return np.asarray(self.encoder.run(None, feed)[0])


def _open_session(file: Path, options: Any) -> Any:
    return onnxruntime.InferenceSession(str(file), options, providers=["CPUExecutionProvider"])


def _require_export_file(file: Path) -> None:
    if not file.is_file():
        raise ValueError(f"{file} is missing. Copy the whole folder of the export.")


def load_normalising_inference(archive: Path, needs_sector_crop: bool) -> Any:
    """Return the module ``answering`` of an export's `ARCHIVE`; raise a ValueError if it, or a library, is missing."""
    _require_export_file(archive)
    package = ModuleType(f"_exported_{uuid.uuid4().hex}")  # a program may load exports of several releases
    package.__path__ = [str(archive.resolve())]
    sys.modules[package.__name__] = package
    try:
        if needs_sector_crop:
            importlib.import_module("scipy")
        return importlib.import_module(f"{package.__name__}.answering")
    except ImportError as error:
        needed = "opencv-python-headless scipy" if needs_sector_crop else "opencv-python-headless"
        raise ValueError(f"A library for test-time normalisation is missing ({error}): pip install {needed}") from None


def load_lesion_tracking(file: Path) -> Any:
    """Return the export's copy of `LESION_TRACKING_FILE` as a module; raise a ValueError if it or SciPy is missing."""
    _require_export_file(file)
    module = sys.modules["exported_following"] = ModuleType("exported_following")  # dataclasses look it up there
    try:
        exec(compile(file.read_bytes(), file, "exec"), vars(module))  # an import would leave a cache in the folder
    except ImportError:
        raise ValueError("This model tracks lesions, which needs SciPy: pip install scipy") from None
    return module


# 3. Validation


def require_valid_input(model: Model, data: Mapping[str, Array], overlap: int) -> None:
    """Raise a ValueError if the data or the overlap do not fit the model."""
    clip = model.clip
    _require_streams(model.about["streams"], data)
    if clip["own_framing"] and list(data["video"].shape[1:3]) != clip["size"]:
        raise ValueError(f"Crop and resize the frames to {clip['size']} first, as the model's encoder does.")

    first_graph = model.encoder or model.session
    reads_times = any(node.name == "time_s" for node in first_graph.get_inputs())
    can_assume_fps = bool(clip.get("rate"))  # the user then gets a warning instead
    if reads_times and "time_s" not in data and not can_assume_fps:
        raise ValueError("The model reads the times of frames. Give the frame rate with --fps.")

    max_overlap = 0 if clip["blend"] == "centre" else clip["frames"] - 1
    if not 0 <= overlap <= max_overlap:
        raise ValueError(f"--overlap must be from 0 to {max_overlap} for this model.")


def _require_streams(kinds: Mapping[str, str], data: Mapping[str, Array]) -> None:
    """Raise a ValueError if a stream is missing, or has the wrong length or type."""
    if missing := [name for name in kinds if name not in data]:
        raise ValueError(f"The data lack {', '.join(missing)}. Give an .npz with {list(kinds)}.")
    video = data["video"]
    require_frames(video)
    for name, kind in kinds.items():
        if kind != "numbers" and len(data[name]) != len(video):
            raise ValueError(f"{name} has {len(data[name])} frames. Give one for each of the video's {len(video)}.")
        if kind in ("image", "mask") and data[name].dtype != np.uint8:
            raise ValueError(f"{name} is {data[name].dtype}. Give it as uint8, from 0 to 255.")
    if "time_s" in data and data["time_s"].shape != (len(video),):
        raise ValueError(f"time_s is {list(data['time_s'].shape)}. Give one time for each of {len(video)} frames.")


def require_frames(video: Array) -> None:
    """Raise a ValueError for frames whose type is wrong, or whose axes may be in another order."""
    shape = list(video.shape)
    has_frame_axes = video.ndim == 3 or shape[3:] == [3]
    if video.dtype != np.uint8 or not has_frame_axes or not video.size:
        raise ValueError(f"The frames are {video.dtype} {shape}. Give frames as uint8 [N,H,W,3] or [N,H,W].")
    num_frames, height, width = shape[:3]
    if video.ndim == 4 and height in (1, 3):
        raise ValueError(f"In {shape}, it is unclear which axis holds the colours. Give [N,H,W,3].")
    if video.ndim == 4:
        return
    if width <= 4 or num_frames == 3:
        raise ValueError(f"{shape} looks like a single image. Give [N,H,W,3], such as image[None].")
    may_have_time_last = width < min(num_frames, height) and (num_frames == height or 2 * width < height)
    if may_have_time_last:
        raise ValueError(f"If {shape} is [H,W,N], move the last axis to the front; else give [N,H,W,3].")


# 4. Subsampling
#
# A model with a fixed frame rate divides time into *ticks* of 1 / rate seconds, and analyses the first frame of each.


def subsample(model: Model, data: Mapping[str, Array]) -> Mapping[str, Array]:
    """Return the data with only the frames that the model analyses."""
    if not model.clip.get("rate") or FRAME_POSITIONS in data:
        return data
    analysed, positions = choose_frames(model.clip, len(data["video"]), data.get("time_s"))
    per_frame_names = ["time_s", *(name for name, kind in model.about["streams"].items() if kind != "numbers")]
    return {
        **data,
        **{name: data[name][analysed] for name in per_frame_names if name in data},
        FRAME_POSITIONS: positions,
    }


def choose_frames(clip: ClipSettings, num_frames: int, times_s: Array | None) -> tuple[Array, Array]:
    """Subsample to the model's rate: return the index of the first frame in each tick, and `FRAME_POSITIONS`."""
    elapsed_s = np.arange(num_frames) / clip["assumed_fps"] if times_s is None else times_s - times_s[0]
    if not (np.diff(elapsed_s, prepend=0) >= 0).all():
        raise ValueError("The times in time_s must rise. Correct them, or give --fps.")
    ticks = count_ticks(elapsed_s, clip["rate"])
    analysed = np.flatnonzero(np.diff(ticks, prepend=-1))
    positions = np.interp(elapsed_s, elapsed_s[analysed], np.arange(len(analysed)))
    return analysed, positions


def count_ticks(elapsed_s: Array | float, rate: float) -> Array:
    """Return the index of each frame's interval ("tick") of 1 / rate seconds.

    A frame just before a tick is counted in it, since time stamps jitter. At a rate of 10, frames at 0, 0.04, 0.099
    and 0.12 s are in the ticks 0, 0, 1 and 1.
    """
    jitter_ticks = min(0.0149 * rate, 0.449)  # just below 15 ms, and less than half a tick
    return np.asarray(np.floor(elapsed_s * rate + jitter_ticks))


def read_subsampled(clip: ClipSettings, file: Path, fps: float | None) -> dict[str, Array]:
    """Read only the analysed frames of a video file, to save memory.

    The frame times are known only after reading. The frames are therefore chosen as if the frame rate were
    constant. If that turns out to be wrong, the file is read again.
    """
    selector = _ConstantRateSelector(clip, fps)
    data = read_video(file, selector.select)
    num_frames = len(selector.is_selected)
    times_s = np.arange(num_frames) / fps if fps else data.get("time_s")
    analysed, positions = choose_frames(clip, num_frames, times_s)
    needed_frames = set(analysed)
    if needed_frames != set(np.flatnonzero(selector.is_selected)):
        data.clear()  # frees the memory first
        data = read_video(file, lambda index, _: index in needed_frames)
    data.pop("time_s", None)
    data[FRAME_POSITIONS] = positions
    if times_s is not None:
        data["time_s"] = times_s[analysed]
    return data


class _ConstantRateSelector:
    """Selects the first frame of each tick while a file is decoded. ``is_selected`` records each choice."""

    def __init__(self, clip: ClipSettings, user_fps: float | None) -> None:
        self.clip = clip
        self.user_fps = user_fps
        self.is_selected: list[bool] = []

    def select(self, index: int, file_fps: float) -> bool:
        fps = self.user_fps or file_fps or self.clip["assumed_fps"]
        previous_tick, tick = count_ticks(np.array([index - 1, index]) / fps, self.clip["rate"])
        begins_tick = index == 0 or bool(tick != previous_tick)
        self.is_selected.append(begins_tick)
        return begins_tick


def _read_original_frames(data: Mapping[str, Array], file: Path | None, frames: list[int]) -> Array:
    """Return frames by their index in the original video. Those that subsampling dropped are decoded from ``file``."""
    if FRAME_POSITIONS not in data:
        return np.asarray(data["video"][np.array(frames, int)])
    positions = data[FRAME_POSITIONS][frames]
    nearest_analysed_frames = np.searchsorted(data[FRAME_POSITIONS], positions.round())  # as original indices
    are_all_in_memory = (nearest_analysed_frames == frames).all()
    if file is None or are_all_in_memory:
        return np.asarray(data["video"][positions.astype(int)])
    unique_frames, order = np.unique(frames, return_inverse=True)
    decoded = read_video(file, lambda index, _: index in unique_frames, max_frames=unique_frames[-1] + 1)
    return np.asarray(decoded["video"][order])


# 5. Windows
#
# A *window* is an array of frame indices. Indices outside of the video stand for padding. With a stride above 1, the
# video is covered in several interleaved *passes*: with a stride of 2, the frames 0, 2, 4, … and the frames 1, 3, 5, ….


def list_sliding_windows(clip: ClipSettings, num_frames: int, overlap: int) -> list[Array]:
    """Return the frame indices of each sliding window.

    For a video of 6 frames, and windows of 3::

        overlap 0            [0 1 2] [3 4 5]
        overlap 1            [0 1 2] [2 3 4] [3 4 5]
        stride 2             [0 2 4] [1 3 5]
        margin 1             [0 1 2 3] [2 3 4 5]
        blend "centre"       [-1 0 1] [0 1 2] … [4 5 6]
    """
    length = clip["frames"]
    stride = clip["stride"]
    if margin := clip.get("margin"):
        return [
            np.arange(max(0, start - margin), min(num_frames, start + length + margin))
            for start in range(0, num_frames, length)
        ]
    offsets = stride * np.arange(length)
    if clip["blend"] == "centre":
        centre_offset = offsets[(length - 1) // 2]
        return [frame + offsets - centre_offset for frame in range(num_frames)]
    windows = []
    for pass_start in range(min(stride, num_frames)):
        num_pass_frames = len(range(pass_start, num_frames, stride))
        last_start = max(0, num_pass_frames - length)
        starts = (*range(0, last_start, length - overlap), last_start)
        windows += [pass_start + stride * start + offsets for start in starts]
    return windows


def list_spread_windows(clip: ClipSettings, num_frames: int, overlap: int) -> list[Array]:
    """Return evenly spaced windows for video-level outputs, for a model that limits the number of windows."""
    length = clip["frames"]
    stride = clip["stride"]
    num_strided_frames = len(range(0, num_frames, stride))
    last_start = max(0, num_strided_frames - length)
    num_sliding_windows = len(range(0, last_start, length - overlap)) + 1
    num_windows = min(clip["windows"], num_sliding_windows)
    if num_windows > 1:
        starts = [last_start * index // (num_windows - 1) for index in range(num_windows)]
    else:
        starts = [last_start // 2]
    return [stride * (start + np.arange(length)) for start in starts]


def list_whole_passes(clip: ClipSettings, num_frames: int) -> list[Array]:
    """Return each pass as a single window. A short video is padded to the usual length, unless a decoder reads it."""
    stride = clip["stride"]
    padded_length = num_frames if clip.get("decoder") else max(num_frames, stride * clip["frames"])
    return [np.arange(pass_start, padded_length, stride) for pass_start in range(min(stride, num_frames))]


def compute_blend_weights(clip: ClipSettings, window: Array, window_index: int, num_frames: int) -> Array:
    """Return the weight of each frame of a window in the blend; 0 for padding."""
    positions = np.arange(len(window))
    if clip.get("margin"):  # temporal refinement sees the margins, but only the frames between them count
        weights = window // clip["frames"] == window_index
    elif clip["blend"] == "centre":
        weights = positions == (len(window) - 1) // 2
    else:  # a triangle, such as 1 2 3 2 1
        weights = np.minimum(positions, positions[::-1]) + 1
    is_in_video = (window >= 0) & (window < num_frames)
    return np.asarray(weights * is_in_video, np.float32)


def _scale_frames(values: Array, factors: Array) -> Array:
    """Multiply each frame of values [N,...] by its factor in [N]."""
    return np.asarray((values.T * factors).T)


# 6. Graph inputs


def build_inputs(model: Model, data: Mapping[str, Array], window: Array) -> dict[str, Array]:
    """Return the graph's inputs for one window, without the batch axis."""
    frames = window.clip(0, len(data["video"]) - 1)
    is_real = frames == window  # false for padding
    times_s = data["time_s"][frames] if "time_s" in data else np.full(len(frames), np.nan)
    graph_inputs = {"frame_real": is_real, "time_s": times_s.astype(float)}
    for name, kind in model.about["streams"].items():
        if kind == "numbers":
            values = data[name]
        else:
            values = preprocess_stream(kind, data[name][frames], data["video"].shape[1:3], model.clip["size"])
        if name == "video":
            values = _standardise(model.clip, values)
        if kind == "vector":  # optical flow is valid only if the window's next frame is the video's next frame
            lacks_next_frame = np.append(np.diff(frames) != 1, True)
            values[lacks_next_frame] = 0
        if model.clip["padding"] == "zero" and kind not in ("points", "numbers"):
            values[~is_real] = 0
        graph_inputs[name] = np.asarray(values, np.float32)
    return graph_inputs


def preprocess_stream(kind: str, values: Array, source_size: tuple[int, ...], size: tuple[int, ...]) -> Array:
    """Resize and scale frames of a stream from the video's ``source_size`` (H, W) to the network's (h, w)."""
    if kind == "points":  # from pixels (x, y) to fractions of the frame
        fractions = (values + 0.5) / source_size[::-1]
        is_inside = ((fractions >= 0) & (fractions <= 1)).all(-1, keepdims=True)
        return np.where(is_inside, fractions, np.nan)
    if kind == "vector":
        scale_xy = np.divide(size, values.shape[2:])[::-1, None, None]
        return np.asarray(resize(values, size) * scale_xy)
    if kind == "mask":
        return resize(values[:, None] / np.float32(255), size)
    colours = values if values.ndim == 4 else np.stack([values] * 3, -1)
    return np.asarray(np.stack([resize(frame.transpose(2, 0, 1), size) for frame in colours]) / 255)


def _standardise(clip: ClipSettings, frames: Array) -> Array:
    """Convert frames [T,3,h,w] to grey if the model has one channel, and apply its mean and standard deviation."""
    if clip["channels"] == 1:
        frames = (frames * np.reshape(_LUMA_WEIGHTS, (3, 1, 1))).sum(1, keepdims=True)
    mean = np.reshape(clip["mean"], (-1, 1, 1))
    std = np.reshape(clip["std"], (-1, 1, 1))
    return np.asarray((frames - mean) / std)


def resize(images: Array, size: tuple[int, ...], antialias: bool = True) -> Array:
    """Resize [...,H,W] to float32; uint8 is rounded as by PyTorch, which uses 16-bit weights, the width first."""
    is_uint8 = images.dtype == np.uint8
    for new_size in size[::-1]:  # each round resizes the last axis, and then swaps the last two
        weights = compute_resize_weights(images.shape[-1], new_size, antialias).T
        if is_uint8:  # fixed-point arithmetic, with as many fractional bits as fit into int16
            fractional_bits = max(bits for bits in range(23) if weights.max() * 2**bits + 0.5 < 2**15)
            unit = 2.0**fractional_bits
            integer_weights = np.floor(weights * unit + 0.5)
            images = np.floor(images @ integer_weights / unit + 0.5).clip(0, 255)
        else:
            images = images @ weights.astype(np.float32)
        images = images.swapaxes(-1, -2)
    return images.astype(np.float32)


@functools.lru_cache(maxsize=16)
def compute_resize_weights(old_size: int, new_size: int, antialias: bool) -> Array:
    """Return the weights [new,old] of bilinear resizing along one axis."""
    scale = old_size / new_size
    distance = np.abs(np.arange(old_size) + 0.5 - scale * (np.arange(new_size)[:, None] + 0.5))
    weights = np.maximum(0, 1 - distance / (max(scale, 1) if antialias else 1))
    return np.asarray(weights / weights.sum(1, keepdims=True))


# 7. Post-processing


def postprocess(model: Model, output: OutputSettings, values: Array, data: Mapping[str, Array]) -> Array:
    """Apply to one output's blended predictions the steps that its metadata list."""
    stride = model.clip["stride"]
    exported_stride = model.about["clip"]["stride"]
    speedup = max(1, stride / exported_stride)  # above 1 if test-time normalisation has raised the stride
    if output["positions"]:  # from fractions of the frame to pixels
        height, width = data["video"].shape[1:3]
        values = values * (width, height) - 0.5
    if fit := output["calibration"]:
        values = rescale_odds(values, output["activation"], fit["slope"], fit["intercept"])
    if output.get("blends_passes"):
        values = blend_passes(values, stride, follows_stream=speedup > 1 and model.about["streaming"])
    if FRAME_POSITIONS in data and output["of"] == "frame":  # from the analysed frames to all
        values = interpolate(values, data[FRAME_POSITIONS])
    if output.get("instants"):
        values = gather_peaks(values / speedup)
    return values


def classes(probabilities: Array, size: tuple[int, ...]) -> Array:
    """Return the class of every pixel, uint8 [N,H,W], for probabilities [N,K,h,w] and a height and width."""
    height, width = size
    row_weights = compute_resize_weights(probabilities.shape[2], height, antialias=False).astype(np.float32)
    column_weights = compute_resize_weights(probabilities.shape[3], width, antialias=False).astype(np.float32)
    masks = np.zeros((len(probabilities), *size), np.uint8)
    for mask, maps in zip(masks, probabilities, strict=True):  # class by class: argmax is slow on large frames
        best = row_weights @ (maps[0] @ column_weights.T)
        if len(maps) == 1:  # a binary mask
            mask[:] = best > 0.5
        for class_index in range(1, len(maps)):
            values = row_weights @ (maps[class_index] @ column_weights.T)
            mask[values > best] = class_index
            np.maximum(best, values, out=best)
    return masks


def rescale_odds(probabilities: Array, activation: str, slope: Any, intercept: Any) -> Array:
    """Return probabilities [...,K] whose logits are multiplied by a slope, and moved by an intercept."""
    if activation == "softmax":
        p = probabilities.astype(float).clip(_MIN_PROBABILITY, None)
        logits = np.log(p) * slope + intercept
        return np.asarray(np.exp(logits - np.logaddexp.reduce(logits, -1, keepdims=True)))
    p = probabilities.astype(float).clip(_MIN_PROBABILITY, _MAX_PROBABILITY)
    logits = np.log(p / (1 - p)) * slope + intercept
    return np.asarray(np.exp(-np.logaddexp(0, -logits)))  # a sigmoid that cannot overflow


def interpolate(values: Array, positions: Array) -> Array:
    """Interpolate values [n,...] linearly at positions [N]: 2.5 is halfway from the third to the fourth."""
    before = values[positions.astype(int)]
    after = values[np.ceil(positions).astype(int)]
    return np.asarray(before + _scale_frames(after - before, positions % 1), values.dtype)


def blend_passes(probabilities: Array, stride: int, follows_stream: bool = False) -> Array:
    """Remove flicker from probabilities [N,K]: average over one stride where the class changes more than once nearby.

    The class flickers where the interleaved passes disagree. With ``follows_stream``, the first pass is used there
    instead of the mean, since live streaming makes only that pass.
    """
    class_changes = np.pad(np.diff(probabilities.argmax(1)) != 0, stride)
    num_nearby_changes = np.lib.stride_tricks.sliding_window_view(class_changes, 2 * stride).sum(1, keepdims=True)
    if follows_stream:
        first_pass = probabilities[::stride]
        positions = np.minimum(np.arange(len(probabilities)) / stride, len(first_pass) - 1)
        smoothed = interpolate(first_pass, positions)
    else:
        smoothed = _compute_moving_average(probabilities, stride)
    return np.where(num_nearby_changes > 1, smoothed, probabilities)


def _compute_moving_average(values: Array, width: int) -> Array:
    """Return the centred moving average of values [N,K] over ``width`` frames."""
    padded = np.pad(values, ((width // 2, width // 2), (0, 0)), "edge")
    means: Array = np.lib.stride_tricks.sliding_window_view(padded, width, 0).mean(-1)
    return means if width % 2 else (means[:-1] + means[1:]) / 2


def gather_peaks(probabilities: Array) -> Array:
    """Concentrate the probability mass of each peak in [N,K] on its median frame. Class 0 is the background.

    For example, a class's probabilities 0, 0.2, 0.5, 0.2, 0 become 0, 0, 0.9, 0, 0.
    """
    gathered = np.zeros_like(probabilities)
    for curve, gathered_curve in zip(probabilities.T[1:], gathered.T[1:], strict=True):
        for start, end in _find_peaks(curve):
            cumulative = curve[start:end].cumsum()
            mass = cumulative[-1]
            median_frame = start + cumulative.searchsorted(mass / 2)
            gathered_curve[median_frame] = mass
    gathered /= gathered.sum(1, keepdims=True).clip(min=1)  # the events of a frame add up to at most 1
    gathered[:, 0] = (1 - gathered.sum(1)).clip(min=0)
    return gathered


def _find_peaks(curve: Array) -> list[tuple[int, int]]:
    """Return the start and end of each run of frames whose probability is high, compared with the frames nearby."""
    radius = 4
    noise_floor = 0.02
    min_fraction_of_highest = 0.2
    highest_nearby = np.lib.stride_tricks.sliding_window_view(np.pad(curve, radius), 2 * radius + 1).max(1)
    is_high = curve > np.maximum(noise_floor, min_fraction_of_highest * highest_nearby)
    edges = np.flatnonzero(np.diff(np.pad(is_high, 1)))  # start, end, start, end, …
    return [(start, end) for start, end in edges.reshape(-1, 2) if curve[start:end].max() >= _MIN_PEAK_PROBABILITY]


def apply_thresholds(about: Metadata, predictions: Mapping[str, Array]) -> dict[str, Array]:
    """Return ``decision/<output>/<label>/<rule>`` and ``threshold/…`` for the result of `Model.predict`."""
    entries = {}
    for output in about["outputs"]:
        for label, rules in output.get("decisions", {}).items():
            probability = predictions[output["name"]][output["labels"].index(label)]
            if np.isnan(probability):  # withheld
                continue
            for rule, threshold in rules.items():
                entries[f"decision/{output['name']}/{label}/{rule}"] = np.array(probability >= threshold)
                entries[f"threshold/{output['name']}/{label}/{rule}"] = np.array(threshold)
    return entries


# 8. Reliability


def withhold(about: Metadata, predictions: VideoPredictions) -> VideoPredictions:
    """Overwrite unreliable values in the arrays with NaN, and return the predictions with a sentence for each."""
    video_problem = _find_video_problem(about, predictions)
    arrays = predictions.arrays
    sentences = []
    for output in about["outputs"]:
        rules = output.get("withholding", [])
        for column, rule in enumerate(rules):
            reason = _find_reason_to_withhold(output, column, arrays, video_problem)
            if not reason:
                continue
            sentences.append(f"{rule['name']} is withheld, because {reason}.")
            columns = column if len(rules) > 1 else slice(None)  # a single rule covers all classes
            for name in (output["name"], output["name"] + WEIGHTED):
                if name in arrays:
                    arrays[name][..., columns] = np.nan
    return predictions._replace(withheld=tuple(sentences))


def _find_video_problem(about: Metadata, predictions: VideoPredictions) -> str:
    """Return why no number that is predicted for this video can be trusted; else ""."""
    ood_aspects = list_ood_aspects(about, predictions.seen)
    if predictions.doubt:
        return "the masks cannot be trusted"
    if ood_aspects:
        return "the video is unlike the model's training images"
    return ""


def _find_reason_to_withhold(
    output: OutputSettings, column: int, arrays: Mapping[str, Array], video_problem: str
) -> str:
    """Return why one value of an output is withheld; else ""."""
    rule = output["withholding"][column]
    is_video_level_number = output["numeric"] and output["of"] == "clip"
    if rule["constant"]:
        return rule["constant"]
    if not is_video_level_number:
        return ""
    if video_problem:
        return video_problem
    low, high = rule["possible"] or (-np.inf, np.inf)
    return "" if low < arrays[output["name"]][column] < high else "the value is impossible"


def list_cautions(model: Model, data: Mapping[str, Array], predictions: VideoPredictions | None = None) -> list[str]:
    """Return warnings about why the predictions for a video may be wrong, as sentences."""
    data = subsample(model, data)
    messages = list(model.about.get("cautions", ()))
    if predictions:
        messages += [text for text in (predictions.doubt, *predictions.withheld) if text and text not in messages]
    warnings = [  # each check returns "" if it finds no problem
        _check_appearance(model.about, predictions.seen if predictions else data["video"]),
        _check_black_frames(data["video"]),
        _check_coverage(model, len(data["video"])),
        _check_fixed_rate(model.clip, data) if model.clip.get("rate") else _check_training_rate(model, data),
    ]
    return messages + [warning for warning in warnings if warning]


def _check_appearance(about: Metadata, video: Array) -> str:
    aspects = list_ood_aspects(about, video)
    if not aspects:
        return ""
    *others, last = aspects
    listed = f"{', '.join(others)} and {last}" if others else last
    return f"The video is unlike the model's training images in {listed}: the prediction may be wrong."


def _check_black_frames(video: Array) -> str:
    num_black = sum(frame.max() <= _MAX_BLACK_VALUE for frame in video)
    if not num_black:
        return ""
    return f"{num_black} of the {len(video)} frames are black, and the model predicts for them as for any other."


def _check_coverage(model: Model, num_frames: int) -> str:
    """Warn if a limited number of windows covers less than half of the video."""
    max_windows = model.clip.get("windows", 0)
    has_video_level_output = any(output["of"] == "clip" for output in model.about["outputs"])
    if not max_windows or not has_video_level_output:
        return ""
    num_seen = max_windows * model.clip["frames"] * model.clip["stride"]
    if 2 * num_seen >= num_frames:
        return ""
    return f"The model did not see most of the video: its windows span {num_seen} of the {num_frames} frames."


def _check_fixed_rate(clip: ClipSettings, subsampled: Mapping[str, Array]) -> str:
    """For a model that subsamples: warn if the video's frame rate is unknown, or far below the model's."""
    if "time_s" not in subsampled:
        return f"The frame rate is taken to be {clip['assumed_fps']:g} fps. If not, give --fps."
    times_s = subsampled["time_s"]
    num_intervals = len(times_s) - 1
    duration_s = times_s[-1] - times_s[0]
    needed_fps = min([clip["rate"], *clip["fps"]])
    analyses_every_frame = len(subsampled[FRAME_POSITIONS]) == len(subsampled["video"])
    is_far_too_slow = 1.5 * num_intervals < needed_fps * duration_s
    if analyses_every_frame and is_far_too_slow:
        return f"The model analyses {needed_fps:.3g} frames a second, far more than the video has."
    return ""


def _check_training_rate(model: Model, data: Mapping[str, Array]) -> str:
    """For a model that reads every frame: warn if the video's frame rate is far from those in training."""
    training_fps = model.clip.get("fps")
    if not training_fps or model.about["preprocess"] or "time_s" not in data:
        return ""
    times_s = data["time_s"]
    duration_s = times_s[-1] - times_s[0]
    if not duration_s > 0:
        return ""
    fps = (len(times_s) - 1) / duration_s
    if min(training_fps) / _MAX_FPS_RATIO <= fps <= _MAX_FPS_RATIO * max(training_fps):
        return ""
    return f"The model was trained at {training_fps[0]:g} to {training_fps[-1]:g} fps, far from {fps:.3g}."


def list_ood_aspects(about: Metadata, video: Array) -> list[str]:
    """Return the aspects, such as colour, in which a video is out of the training distribution."""
    video_statistics = statistics(video)
    aspects = []
    for aspect, reference in about.get("pictures", {}).items():  # the statistics of the training images
        whitened = np.dot(reference["whitening"], video_statistics[aspect] - reference["mean"])
        if np.sqrt(np.square(whitened).mean()) > reference["limit"]:
            aspects.append(aspect)
    return aspects


def sample_frames(video: Array) -> Array:
    """Return the frames at 1/6, 1/2 and 5/6 of a video, by which it is compared with the training images."""
    return video[sorted({len(video) * sixths // 6 for sixths in (1, 3, 5)})]


def statistics(video: Array) -> dict[str, Array]:
    """Return appearance statistics of a video, uint8 [N,H,W,3] or [N,H,W], for out-of-distribution detection.

    They are computed on three frames, in the same way as medvid computed them for the training images.
    """
    frames = sample_frames(video)
    channels = np.moveaxis(frames, -1, 0) if frames.ndim == 4 else np.stack([frames] * 3)
    r, g, b = resize(channels, (64, 64)) / 255
    grey = 0.299 * r + 0.587 * g + 0.114 * b  # luma of ITU-R BT.601
    red_green = r - g  # the two opponent colour channels
    yellow_blue = (r + g) / 2 - b
    level = (grey - grey.mean()) / (grey.std() + 0.02)  # the finest level of an image pyramid
    texture = []
    for side in (32, 16, 8, 4):
        texture += [np.abs(np.diff(level, axis=axis)).mean() for axis in (1, 2)]
        level = level.reshape(-1, side, 2, side, 2).mean((2, 4))  # 2 × 2 average pooling, to [3,side,side]
    return {
        "colour": np.array([red_green.mean(), yellow_blue.mean(), np.hypot(red_green, yellow_blue).mean()]),
        "brightness": np.sqrt(np.quantile(grey, [0.1, 0.3, 0.5, 0.7, 0.9, 0.99])),
        "layout": level.mean(0).ravel(),
        "texture": np.log(np.array(texture) + 0.02),
    }


# 9. Self-test


def _compare_predictions(actual: Array, expected: Array) -> float:
    """Return the `difference` of final predictions; for masks, the fraction of unequal pixels, unless it is small."""
    is_mask = actual.dtype == np.uint8
    if not is_mask:
        return difference(*np.nan_to_num([actual, expected]))  # NaN: withheld
    mismatched_fraction = float(np.mean(actual != expected))
    return mismatched_fraction if mismatched_fraction > _MAX_MISMATCHED_PIXEL_FRACTION else 0.0


def difference(actual: Array, expected: Array) -> float:
    """Return the largest difference; relative to the largest value, if that is above 1. NaN counts as infinite."""
    if actual.shape != expected.shape or not (np.isfinite(actual).all() and np.isfinite(expected).all()):
        return np.inf
    return float(np.abs(actual - expected).max() / max(1, np.abs(expected).max()))


# 10. Reading files


def read_video(
    file: Path, select_frame: Callable[[int, float], bool] | None = None, max_frames: int | None = None
) -> dict[str, Array]:
    """Return the upright frames of a video file and the times of all; raise a ValueError if it cannot be read.

    ``select_frame`` is called with each frame's index and the file's nominal frame rate, and returns whether to keep
    the frame. At most ``max_frames`` frames are decoded.
    """
    try:
        import av
        from av.video.reformatter import VideoReformatter
    except ImportError:
        raise ValueError("This is no .npy or .npz file. To read video files, install PyAV: pip install av") from None
    pixels = bytearray()
    shapes = set()
    timestamps_s: list[float | None] = []
    reformatter = VideoReformatter()
    try:
        with av.open(f"file:{file}") as container:
            stream = _choose_video_stream(container, av.stream.Disposition.attached_pic)
            file_fps = float(stream.average_rate or 0)
            for index, frame in enumerate(itertools.islice(container.decode(stream), max_frames)):
                if frame.is_corrupt:
                    raise ValueError("It contains damaged frames. Copy or export it again.")
                if select_frame is None or select_frame(index, file_fps):
                    image = convert_upright(frame, reformatter)
                    pixels += image.tobytes()  # stacking a list would take twice the memory
                    shapes.add(image.shape)
                    is_sideways = image.shape[:2] != (frame.height, frame.width) or frame.rotation % 180 == 90
                timestamps_s.append(frame.time)
            if max_frames is None and is_truncated(container, stream, timestamps_s):
                raise ValueError("It ends before its header says: it is truncated. Copy or export it again.")
            tags = dict(container.metadata)
            aspect = float(stream.sample_aspect_ratio or 1)
    except av.FFmpegError as error:
        raise ValueError(f"This is no .npy or .npz file, and no video that can be read ({error.strerror}).") from error
    if len(shapes) != 1:
        raise ValueError("It holds no frames, or frames of several sizes.")
    video = np.frombuffer(pixels, np.uint8).reshape(-1, *shapes.pop())
    data: dict[str, Array] = {"video": video}
    is_aspect_plausible = 1 / 8 <= aspect <= 8
    if aspect != 1 and is_aspect_plausible:
        data[ASPECT] = np.array(1 / aspect if is_sideways else aspect)
    return data | correct_capture_speed(compute_frame_times(timestamps_s, file_fps), tags)


def load(file: Path, read: Callable[[Path], dict[str, Array]] = read_video) -> dict[str, Array]:
    """Return the streams in a video, .npy or .npz file, whatever its name; raise a ValueError for any other file."""
    with file.open("rb") as opened:
        start = opened.read(132)
    is_npy = start.startswith(b"\x93NUMPY")
    is_npz = start.startswith(b"PK")
    if start[128:] == b"DICM" and not is_npy:  # FFmpeg would find JPEG frames in it
        raise ValueError("DICOM is not read. Use medvid-run predict, or store its RGB frames with numpy.save.")
    if not (is_npy or is_npz):
        return read(file)
    loaded = np.load(file, mmap_mode="r")
    return {"video": loaded} if isinstance(loaded, np.ndarray) else dict(loaded)


def _choose_video_stream(container: Any, cover_flag: Any) -> Any:
    """Return a container's first video stream, preferring one that is not a still image, such as a cover."""
    streams = [stream for stream in container.streams.video if stream.codec_context]
    if not streams:
        raise ValueError("It holds no video.")
    moving = (stream for stream in streams if not stream.disposition & cover_flag and stream.frames != 1)
    stream = next(moving, streams[0])
    pixel_format = stream.codec_context.format
    if pixel_format and max(component.bits for component in pixel_format.components) >= 16:
        raise ValueError("It has 16 bits, and does not say which value is white. Convert it to 8 bits.")
    return stream


def convert_upright(frame: Any, reformatter: Any) -> Array:
    """Return a frame of PyAV as uint8 [H,W,3], rotated and mirrored according to its display matrix."""
    image = convert_to_rgb(frame, reformatter)
    try:
        right_x, right_y, _, down_x, down_y = np.frombuffer(bytes(frame.side_data["DISPLAYMATRIX"]), np.int32)[:5]
    except KeyError:
        return image
    except ValueError:  # PyAV cannot parse other side data of this frame, and then provides only the rotation
        return np.rot90(image, round(frame.rotation / 90))
    # The matrix says in which direction (x, y) the stored image's "right" and "down" point on the screen.
    is_turned_sideways = abs(right_y) > abs(right_x)
    if is_turned_sideways:
        image = image.swapaxes(0, 1)
        right_x = down_x
        down_y = right_y
    row_step = -1 if down_y < 0 else 1
    column_step = -1 if right_x < 0 else 1
    return image[::row_step, ::column_step]


def convert_to_rgb(frame: Any, reformatter: Any) -> Array:
    """Convert a frame of PyAV by its colour matrix, as numbered in ITU-T H.273, in the way of medvid-run predict."""
    matrix = None  # the frame's own
    if frame.colorspace not in _CONVERTIBLE_MATRICES:  # a substitute is harmless if the frame turns out to be grey
        matrix = _BT2020 if frame.colorspace == _BT2020_CONSTANT_LUMINANCE else _BT601
    image: Array = reformatter.reformat(frame, format="rgb24", src_colorspace=matrix).to_ndarray()
    is_yuv = not (frame.format.is_rgb or frame.format.has_palette)
    if frame.colorspace in _UNCONVERTIBLE_MATRICES and is_yuv and _has_colour(image):
        raise ValueError(
            f"It stores its colours with the matrix number {frame.colorspace} of ITU-T H.273, which FFmpeg cannot "
            "convert. Export it again with the colours of BT.709 or BT.601."
        )
    return image


def _has_colour(image: Array) -> bool:
    """Return whether the channels of any pixel of an RGB image differ clearly."""
    return bool(np.ptp(image, axis=-1).max() > 16)


def is_truncated(container: Any, stream: Any, timestamps_s: list[float | None]) -> bool:
    """Return whether the decoded frames end clearly before the duration in the header."""
    times = sorted(stamp for stamp in timestamps_s if stamp is not None)
    if len(times) < 2:
        return False
    if container.format.name == "avi":
        end_s = stream.frames * stream.time_base
    elif container.format.name.startswith("matroska") and len(container.streams) == 1:
        end_s = (container.duration or 0) / 1e6
    else:  # an MP4 file lists where its frames are
        return any(entry.pos + entry.size > container.size for entry in getattr(stream, "index_entries", ()))
    longest_gap_s = np.diff(times).max()
    return bool(times[-1] + 3 * longest_gap_s < end_s)


def compute_frame_times(timestamps_s: list[float | None], rate: float) -> dict[str, Array]:
    """Return ``time_s`` from the time stamps. A constant rate is used if they only round it, or are unusable."""
    times = np.sort(np.array(timestamps_s, float))  # AVI has them in the order of decoding
    times -= times[0]
    constant_rate_times = np.arange(len(times)) / rate if rate else np.full(len(times), np.nan)
    are_increasing = (np.diff(times) > 0).all()
    max_rounding_s = max(0.00999, 0.05 / (rate or 1))  # just below 10 ms, or a twentieth of a frame
    match_constant_rate = np.abs(times - constant_rate_times).max() < max_rounding_s
    frame_times = times if are_increasing and not match_constant_rate else constant_rate_times
    return {"time_s": frame_times} if np.isfinite(frame_times).all() else {}


def correct_capture_speed(timing: dict[str, Array], tags: Mapping[str, str]) -> dict[str, Array]:
    """Return the true ``time_s`` of Android's slow motion or time lapse, by the rule of medvid-run predict."""
    try:
        capture_fps = float(tags["com.android.capture.fps"])
        steps_s = np.diff(timing["time_s"])
    except KeyError, ValueError:
        return timing
    if not len(steps_s) or not 0 < capture_fps < np.inf:
        return timing
    slowdown = capture_fps * steps_s.mean()  # such as 8 for a video that is captured at 240 fps, and stored at 30
    is_slowed = capture_fps * np.quantile(steps_s, 0.1) >= 1.5  # in dim light, only the quickest frames keep the rate
    is_time_lapse = slowdown <= 1 / 3
    return {"time_s": timing["time_s"] / slowdown} if is_slowed or is_time_lapse else timing


# 11. Command line


def main() -> None:
    """Run the command line interface."""
    parser = _build_parser()
    arguments = parser.parse_args()
    folder = Path(__file__).parent
    golden = folder / "golden.npz"
    if arguments.fps is not None and not 0 < arguments.fps < np.inf:
        parser.exit(2, "error: --fps must be a number above 0: frames per second.\n")
    try:
        model = Model(folder / "model.onnx", is_prepared=arguments.prepared)
    except ValueError as error:
        parser.exit(2, f"error: {error}\n")
    if arguments.check:
        sys.exit(_run_check(model, golden))
    try:
        out = _choose_output_file(arguments.out, inputs=[arguments.frames, golden])
    except ValueError as error:
        parser.exit(2, f"error: {error}\n")

    for note in model.about["notes"]:
        print(f"note: {note}", file=sys.stderr)
    try:
        data = _load_input(model, arguments.frames, arguments.fps)
        predictions = model.answer(data, arguments.overlap, arguments.frames)
    except (OSError, ValueError, zipfile.BadZipFile) as error:
        parser.exit(2, f"error: {arguments.frames}: {error}\n")

    _report_and_save(model, data, predictions, out, keeps_earlier_file=not arguments.out)


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("frames", nargs="?", type=Path, help="a video, .npy or .npz file")
    mode.add_argument("--check", action="store_true", help="compare with the predictions of PyTorch in golden.npz")
    parser.add_argument(
        "--out", type=Path, help="a file to write or replace; default: answers.npz, keeping earlier ones"
    )
    parser.add_argument("--overlap", type=int, help="frames that neighbouring windows share")
    parser.add_argument("--fps", type=float, help="frames per second, in place of the file's own")
    parser.add_argument("--prepared", action="store_true", help="the video is cropped or preprocessed already")
    return parser


def _run_check(model: Model, golden: Path) -> int:
    """Print how far the model is from PyTorch on the stored test video, and return the exit code."""
    max_difference = model.check(golden)
    tolerance = model.about["tolerance"]
    verdict = "ok" if max_difference <= tolerance else "MISMATCH"
    print(f"{verdict}: {max_difference:.1e} from PyTorch; {tolerance:.0e} is allowed")
    return int(max_difference > tolerance)


def _choose_output_file(requested: Path | None, inputs: list[Path]) -> Path:
    """Return the file for the predictions; raise a ValueError if it cannot be written, or is one of the inputs."""
    out = requested or Path("answers.npz")
    if out.suffix != ".npz":
        out = Path(f"{out}.npz")
    is_writable = os.access(out if out.exists() else out.parent, os.W_OK)
    if out.is_dir() or not out.parent.is_dir() or not is_writable:
        raise ValueError(f"{out} cannot be written. Give --out a file in a folder that exists and is writable.")
    if out.resolve() in [file.resolve() for file in inputs]:
        raise ValueError(f"{out} is an input, and would be overwritten. Choose another --out.")
    return out


def _load_input(model: Model, file: Path, fps: float | None) -> dict[str, Array]:
    """Return the streams in the user's file, with the frame times that ``fps`` gives, if it is set."""
    if model.clip.get("rate"):
        data = load(file, functools.partial(read_subsampled, model.clip, fps=fps))
    else:
        data = load(file, read_video)
    if fps and "video" in data and FRAME_POSITIONS not in data:
        data["time_s"] = np.arange(len(data["video"])) / fps
    has_fan_mask = any(other.stem == f"{file.stem}_fan" for other in file.parent.glob("*_fan.*"))
    if model.clip.get("fan_crop") == "auto" and model.normalising_inference and has_fan_mask:
        raise ValueError("medvid crops it with the fan mask beside it. Crop it yourself, and add --prepared.")
    return data


def _report_and_save(
    model: Model, data: Mapping[str, Array], predictions: VideoPredictions, out: Path, keeps_earlier_file: bool
) -> None:
    """Print the predictions, decisions and warnings, and write them to ``out``."""
    if predictions.adaptation:
        print(f"note: The video was {predictions.adaptation} for the model.", file=sys.stderr)
    decisions = apply_thresholds(model.about, predictions.arrays)
    _print_predictions(model, predictions.arrays, decisions)
    results = predictions.arrays | decisions
    if cautions := list_cautions(model, data, predictions):
        print(*(f"caution: {text}" for text in cautions), sep="\n", file=sys.stderr)
        results["cautions"] = np.array(cautions)
    if keeps_earlier_file and out.exists():  # it may be another video's
        print(f"kept the earlier {out} as {rename_with_number(out)}")
    np.savez_compressed(out, **results)  # type: ignore[arg-type]
    print(f"wrote {out}")


def _print_predictions(model: Model, predictions: Mapping[str, Array], decisions: Mapping[str, Array]) -> None:
    for output in model.about["outputs"]:
        values = predictions[output["name"]]
        shown = values.round(4).tolist() if output["of"] == "clip" else f"shape {list(values.shape)}"
        print(f"{output['name']} ({', '.join(output['labels'])}): {shown}")
    for name in (key.removeprefix("decision/") for key in decisions if key.startswith("decision/")):
        verdict = "positive" if decisions[f"decision/{name}"] else "negative"
        print(f"{name}: {verdict} at the threshold {decisions[f'threshold/{name}']:.3g}")


def rename_with_number(file: Path) -> Path:
    """Rename a file by adding the first free number, as in answers-1.npz; return its new path."""
    names = (file.with_stem(f"{file.stem}-{number}") for number in itertools.count(1))
    return file.rename(next(name for name in names if not name.exists()))


if __name__ == "__main__":
    main()
