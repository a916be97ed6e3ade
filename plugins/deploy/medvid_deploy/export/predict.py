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
from typing import Any, NamedTuple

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
"""Key in subsampled data: the fractional position of each original frame among the analysed frames, [N]."""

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


class Answers(NamedTuple):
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


@functools.lru_cache(maxsize=16)
def compute_resize_weights(old_size: int, new_size: int, antialias: bool) -> Array:
    """Return the weights [new,old] of bilinear resizing along one axis."""
    scale = old_size / new_size
    distance = np.abs(np.arange(old_size) + 0.5 - scale * (np.arange(new_size)[:, None] + 0.5))
    weights = np.maximum(0, 1 - distance / (max(scale, 1) if antialias else 1))
    return np.asarray(weights / weights.sum(1, keepdims=True))


def resize(images: Array, size: tuple[int, ...], antialias: bool = True) -> Array:
    """Resize [...,H,W] to float32; uint8 is rounded as by PyTorch, which uses 16-bit weights, the width first."""
    is_uint8 = images.dtype == np.uint8
    for new_size in size[::-1]:
        weights = compute_resize_weights(images.shape[-1], new_size, antialias).T
        if is_uint8:
            unit = 2.0 ** max(bits for bits in range(23) if weights.max() * 2**bits + 0.5 < 2**15)
            images = np.floor(images @ np.floor(weights * unit + 0.5) / unit + 0.5).clip(0, 255)
        else:
            images = images @ weights.astype(np.float32)
        images = images.swapaxes(-1, -2)
    return images.astype(np.float32)


def difference(actual: Array, expected: Array) -> float:
    """Return the largest difference; relative to the largest value, if that is above 1. NaN counts as infinite."""
    if actual.shape != expected.shape or not (np.isfinite(actual).all() and np.isfinite(expected).all()):
        return np.inf
    return float(np.abs(actual - expected).max() / max(1, np.abs(expected).max()))


def sample_frames(video: Array) -> Array:
    """Return the three frames that are used to compare a video with the training images."""
    return video[sorted({len(video) * sixths // 6 for sixths in (1, 3, 5)})]


def statistics(video: Array) -> dict[str, Array]:
    """Return appearance statistics of a video, uint8 [N,H,W,3] or [N,H,W], for out-of-distribution detection.

    They are computed on three frames, in the same way as medvid computed them for the training images.
    """
    frames = sample_frames(video)
    channels = np.moveaxis(frames, -1, 0) if frames.ndim == 4 else np.stack([frames] * 3)
    r, g, b = resize(channels, (64, 64)) / 255
    grey = 0.299 * r + 0.587 * g + 0.114 * b  # luma of ITU-R BT.601
    red = r - g  # the two opponent colour channels
    yellow = (r + g) / 2 - b
    level = (grey - grey.mean()) / (grey.std() + 0.02)  # the finest level of an image pyramid
    texture = []
    for side in (32, 16, 8, 4):
        texture += [np.abs(np.diff(level, axis=axis)).mean() for axis in (1, 2)]
        level = level.reshape(-1, side, 2, side, 2).mean((2, 4))
    return {
        "colour": np.array([red.mean(), yellow.mean(), np.hypot(red, yellow).mean()]),
        "brightness": np.sqrt(np.quantile(grey, [0.1, 0.3, 0.5, 0.7, 0.9, 0.99])),
        "layout": level.mean(0).ravel(),
        "texture": np.log(np.array(texture) + 0.02),
    }


def require_frames(video: Array) -> None:
    """Raise a ValueError for frames whose type is wrong, or whose axes may be in another order."""
    shape = list(video.shape)
    if video.dtype != np.uint8 or video.ndim < 3 or shape[3:] not in ([], [3]) or not video.size:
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


def count_ticks(elapsed_s: Array | float, rate: float) -> Array:
    """Return the index of each frame's interval ("tick") of 1 / rate seconds.

    A frame just before a tick is counted in it, since time stamps jitter.
    """
    return np.asarray(np.floor(elapsed_s * rate + min(0.0149 * rate, 0.449)))


def blend_passes(probabilities: Array, stride: int, follows_stream: bool = False) -> Array:
    """Remove flicker from probabilities [N,K]: average over one stride where the class changes more than once nearby.

    With a stride above 1, neighbouring frames come from different passes through the video, which may disagree. With
    ``follows_stream``, the first pass is used instead of the mean, since live streaming makes only that pass.
    """
    padded = np.pad(probabilities, ((stride // 2, stride // 2), (0, 0)), "edge")
    means: Array = np.lib.stride_tricks.sliding_window_view(padded, stride, 0).mean(-1)
    class_changes = np.pad(np.diff(probabilities.argmax(1)) != 0, stride)
    is_flickering = np.lib.stride_tricks.sliding_window_view(class_changes, 2 * stride).sum(1, keepdims=True) > 1
    if follows_stream:
        first_pass = probabilities[::stride]
        smoothed = interpolate(first_pass, np.minimum(np.arange(len(probabilities)) / stride, len(first_pass) - 1))
    else:
        smoothed = means if stride % 2 else (means[:-1] + means[1:]) / 2
    return np.where(is_flickering, smoothed, probabilities)


def gather_peaks(probabilities: Array) -> Array:
    """Concentrate the probability mass of each peak in [N,K] on its median frame. Class 0 is the background."""
    gathered = np.zeros_like(probabilities)
    for curve, gathered_curve in zip(probabilities.T[1:], gathered.T[1:], strict=True):
        highest_nearby = np.lib.stride_tricks.sliding_window_view(np.pad(curve, 4), 9).max(1)
        is_high = curve > np.maximum(0.02, 0.2 * highest_nearby)
        for start, end in np.flatnonzero(np.diff(np.pad(is_high, 1))).reshape(-1, 2):
            totals = curve[start:end].cumsum()
            if curve[start:end].max() >= 0.05:
                gathered_curve[start + totals.searchsorted(totals[-1] / 2)] = totals[-1]
    gathered /= gathered.sum(1, keepdims=True).clip(1)
    gathered[:, 0] = (1 - gathered.sum(1)).clip(0)
    return gathered


def rescale_odds(probabilities: Array, activation: str, slope: Any, intercept: Any) -> Array:
    """Return probabilities [...,K] whose logits are multiplied by a slope, and moved by an intercept."""
    p = probabilities.astype(float).clip(2.0**-150, None if activation == "softmax" else 1 - 2**-25)
    if activation == "softmax":
        logits = np.log(p) * slope + intercept
        return np.asarray(np.exp(logits - np.logaddexp.reduce(logits, -1, keepdims=True)))
    return np.asarray(np.exp(-np.logaddexp(0, -np.log(p / (1 - p)) * slope - intercept)))


def interpolate(values: Array, positions: Array) -> Array:
    """Interpolate values [n,...] linearly at positions [N]: 2.5 is halfway from the third to the fourth."""
    before = values[positions.astype(int)]
    after = values[np.ceil(positions).astype(int)]
    return np.asarray(before + ((after - before).T * (positions % 1)).T, values.dtype)


def load_lesion_tracking(file: Path) -> Any:
    """Return the export's copy of `LESION_TRACKING_FILE` as a module; raise a ValueError if it or SciPy is missing."""
    if not file.is_file():
        raise ValueError(f"{file} is missing. Copy the whole folder of the export.")
    module = sys.modules["exported_following"] = ModuleType("exported_following")  # dataclasses look it up there
    try:
        exec(compile(file.read_bytes(), file, "exec"), vars(module))  # an import would leave a cache in the folder
    except ImportError:
        raise ValueError("This model tracks lesions, which needs SciPy: pip install scipy") from None
    return module


def load_normalising_inference(archive: Path, needs_sector_crop: bool) -> Any:
    """Return the module ``answering`` of an export's `ARCHIVE`; raise a ValueError if it, or a library, is missing."""
    if not archive.is_file():
        raise ValueError(f"{archive} is missing. Copy the whole folder of the export.")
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


class Model:
    """An exported model. `answer` is the entry point: it validates a video, runs the graph, and post-processes.

    A video is passed as ``data``: its streams by name, as in an .npz input. ``is_prepared`` stands for --prepared.

    Attributes:
        about: the metadata of model.onnx. Each of its ``outputs`` has, as ``of``, what a value belongs to: ``clip``
            (the whole video), ``frame`` or ``pixel``.
        clip: the part of the metadata that says how a video is cut into windows and resized.
        preparation: the preprocessing that the user has yet to do, as a sentence; empty if there is none.
        answering: the module in `ARCHIVE` that predicts with test-time normalisation; None if the model has none.
        lesions: the detection threshold of each output that has one.
        following: the module that tracks lesions; None if no output has a threshold.
        encoder: the session of the encoder, if that is a separate graph.
    """

    def __init__(self, file: Path, options: Any = None, is_prepared: bool = False) -> None:
        self.session = onnxruntime.InferenceSession(str(file), options, providers=["CPUExecutionProvider"])
        self.about = json.loads(self.session.get_modelmeta().custom_metadata_map["medvid"])  # noqa: TID251
        if self.about["format"] > FORMAT:
            raise ValueError(f"{file} was exported by a later version of medvid. Use the predict.py that came with it.")
        self.clip = self.about["clip"]
        if is_prepared or self.clip.get("fan_crop") == "mask":
            self.clip["fan_crop"] = "none"
        self.preparation = "" if is_prepared else self.about.get("preparation", "")
        self.answering: Any = None
        if self.about.get("adapting"):
            self.answering = load_normalising_inference(Path(file).with_name(ARCHIVE), self.clip["fan_crop"] != "none")
        self.lesions = {output["name"]: output["lesions"] for output in self.about["outputs"] if output.get("lesions")}
        self.following: Any = load_lesion_tracking(Path(file).with_name(LESION_TRACKING_FILE)) if self.lesions else None
        self.encoder: Any = None
        if self.about.get("split"):
            encoder = Path(file).with_name(ENCODER)
            if not encoder.is_file():
                raise ValueError(f"{encoder} is missing. Copy the whole folder of the export.")
            self.encoder = onnxruntime.InferenceSession(str(encoder), options, providers=["CPUExecutionProvider"])

    def choose_frames(self, num_frames: int, times_s: Array | None) -> tuple[Array, Array]:
        """Subsample to the model's rate: return the index of the first frame in each tick, and `FRAME_POSITIONS`."""
        elapsed_s = np.arange(num_frames) / self.clip["assumed_fps"] if times_s is None else times_s - times_s[0]
        if not (np.diff(elapsed_s, prepend=0) >= 0).all():
            raise ValueError("The times in time_s must rise. Correct them, or give --fps.")
        analysed = np.flatnonzero(np.diff(count_ticks(elapsed_s, self.clip["rate"]), prepend=-1))
        return analysed, np.interp(elapsed_s, elapsed_s[analysed], np.arange(len(analysed)))

    def subsample(self, data: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return the data with only the frames that the model analyses."""
        if not self.clip.get("rate") or FRAME_POSITIONS in data:
            return data
        analysed, positions = self.choose_frames(len(data["video"]), data.get("time_s"))
        per_frame_names = ["time_s", *(name for name, kind in self.about["streams"].items() if kind != "numbers")]
        return {
            **data,
            **{name: data[name][analysed] for name in per_frame_names if name in data},
            FRAME_POSITIONS: positions,
        }

    def read_subsampled(self, file: Path, fps: float | None) -> dict[str, Array]:
        """Read only the analysed frames of a video file. If its frame rate turns out to vary, it is read twice."""
        is_selected = []

        def begins_tick(index: int, stated_fps: float) -> bool:
            times_s = np.array([index - 1, index]) / (fps or stated_fps or self.clip["assumed_fps"])
            is_selected.append(index == 0 or bool(np.ptp(count_ticks(times_s, self.clip["rate"]))))
            return is_selected[-1]

        data = read_video(file, begins_tick)
        times_s = np.arange(len(is_selected)) / fps if fps else data.get("time_s")
        analysed, positions = self.choose_frames(len(is_selected), times_s)
        if (analysed_set := set(analysed)) != set(np.flatnonzero(is_selected)):
            data.clear()
            data = read_video(file, lambda number, _: number in analysed_set)
        data.pop("time_s", None)
        data[FRAME_POSITIONS] = positions
        if times_s is not None:
            data["time_s"] = times_s[analysed]
        return data

    def windows(self, num_frames: int, overlap: int) -> list[Array]:
        """Return the frame indices of each sliding window. Indices outside of the video stand for padding."""
        length = self.clip["frames"]
        stride = self.clip["stride"]
        if margin := self.clip.get("margin"):
            return [
                np.arange(max(0, start - margin), min(num_frames, start + length + margin))
                for start in range(0, num_frames, length)
            ]
        steps = stride * np.arange(length)
        if self.clip["blend"] == "centre":
            return [frame + steps - steps[(length - 1) // 2] for frame in range(num_frames)]
        windows = []
        for phase in range(min(stride, num_frames)):  # one interleaved pass for each offset within the stride
            last_start = max(0, len(range(phase, num_frames, stride)) - length)
            starts = (*range(0, last_start, length - overlap), last_start)
            windows += [phase + stride * start + steps for start in starts]
        return windows

    def choose_spread_windows(self, num_frames: int, overlap: int) -> list[Array]:
        """Return evenly spaced windows for video-level outputs, for a model that limits the number of windows."""
        length = self.clip["frames"]
        stride = self.clip["stride"]
        last = max(0, len(range(0, num_frames, stride)) - length)
        num_windows = min(self.clip["windows"], len(range(0, last, length - overlap)) + 1)
        starts = [last * i // (num_windows - 1) for i in range(num_windows)] if num_windows > 1 else [last // 2]
        return [stride * (start + np.arange(length)) for start in starts]

    def preprocess_stream(self, kind: str, values: Array, source_size: tuple[int, ...]) -> Array:
        """Resize and scale frames of a stream for the network. ``source_size`` is the video's height and width."""
        size = self.clip["size"]
        if kind == "points":
            fractions = (values + 0.5) / source_size[::-1]
            return np.where(((fractions >= 0) & (fractions <= 1)).all(-1, keepdims=True), fractions, np.nan)
        if kind == "vector":
            return np.asarray(resize(values, size) * np.divide(size, values.shape[2:])[::-1, None, None])
        if kind == "mask":
            return resize(values[:, None] / np.float32(255), size)
        colours = values if values.ndim == 4 else np.stack([values] * 3, -1)
        return np.asarray(np.stack([resize(frame.transpose(2, 0, 1), size) for frame in colours]) / 255)

    def build_inputs(self, data: Mapping[str, Array], window: Array) -> dict[str, Array]:
        """Return the graph's inputs for one window, without the batch axis."""
        frames = window.clip(0, len(data["video"]) - 1)
        is_real = frames == window
        times_s = data["time_s"][frames] if "time_s" in data else np.full(len(frames), np.nan)
        graph_inputs = {"frame_real": is_real, "time_s": times_s.astype(float)}
        for name, kind in self.about["streams"].items():
            if kind == "numbers":
                values = data[name]
            else:
                values = self.preprocess_stream(kind, data[name][frames], data["video"].shape[1:3])
            if name == "video":
                values = self._standardise(values)
            if kind == "vector":  # optical flow is valid only if the window's next frame is the video's next frame
                values[np.append(np.diff(frames) != 1, True)] = 0
            if self.clip["padding"] == "zero" and kind not in ("points", "numbers"):
                values[~is_real] = 0
            graph_inputs[name] = np.asarray(values, np.float32)
        return graph_inputs

    def _standardise(self, frames: Array) -> Array:
        """Convert frames [T,3,h,w] to grey if the model has one channel, and apply its mean and standard deviation."""
        if self.clip["channels"] == 1:
            frames = (frames * np.reshape(_LUMA_WEIGHTS, (3, 1, 1))).sum(1, keepdims=True)
        mean = np.reshape(self.clip["mean"], (-1, 1, 1))
        std = np.reshape(self.clip["std"], (-1, 1, 1))
        return np.asarray((frames - mean) / std)

    def encode(self, batch: Mapping[str, Array]) -> Array:
        """Run the encoder's own graph on a batch; return [B,T,D]."""
        feed = {node.name: batch[node.name] for node in self.encoder.get_inputs()}
        return np.asarray(self.encoder.run(None, feed)[0])

    def encode_window(self, data: Mapping[str, Array], window: Array) -> dict[str, Array]:
        """Like `build_inputs`, for a graph after a separate encoder. Each chunk begins a frame early, for motion."""
        chunks = []
        for start in range(0, len(window), ENCODER_CHUNK_FRAMES):
            num_context_frames = min(start, 1)
            inputs = self.build_inputs(data, window[start - num_context_frames : start + ENCODER_CHUNK_FRAMES])
            chunks.append(self.encode({name: value[None] for name, value in inputs.items()})[0, num_context_frames:])
        return {ENCODED: np.concatenate(chunks), "frame_real": (window >= 0) & (window < len(data["video"]))}

    def _compute_blend_weights(self, window: Array, window_index: int, num_frames: int) -> Array:
        """Return the weight of each frame of a window in the blend; 0 for padding."""
        positions = np.arange(len(window))
        if self.clip.get("margin"):  # temporal refinement sees the margins, but only the frames between them count
            weights = window // self.clip["frames"] == window_index
        elif self.clip["blend"] == "centre":
            weights = positions == (len(window) - 1) // 2
        else:
            weights = np.minimum(positions, positions[::-1]) + 1
        return np.asarray(weights * (window >= 0) * (window < num_frames), np.float32)

    def joined(self, data: Mapping[str, Array], outputs: list[Any], windows: list[Array]) -> dict[str, Array]:
        """Run the graph on windows, and blend their predictions.

        Video-level outputs are averaged. Per-frame outputs are weighted towards the middle of each window.
        """
        if not outputs:
            return {}
        num_frames = len(data["video"])
        names = [output["name"] for output in outputs]
        sums: dict[str, Array] = {}
        weight_sums = np.zeros(num_frames, np.float32)
        for window_index, window in enumerate(windows):
            weights = self._compute_blend_weights(window, window_index, num_frames)
            is_used = weights > 0
            inputs = self.encode_window(data, window) if self.encoder else self.build_inputs(data, window)
            feed = {node.name: inputs[node.name][None] for node in self.session.get_inputs()}
            weight_sums[window[is_used]] += weights[is_used]
            for output, (value,) in zip(outputs, self.session.run(names, feed), strict=True):
                name = output["name"]
                if output["of"] == "clip":
                    sums[name] = sums.get(name, 0) + value
                else:
                    total = sums.setdefault(name, np.zeros((num_frames, *value.shape[1:]), np.float32))
                    total[window[is_used]] += (value[is_used].T * weights[is_used]).T
        means = {}
        for output in outputs:
            divisor = len(windows) if output["of"] == "clip" else weight_sums
            means[output["name"]] = (sums[output["name"]].T / divisor).T
        return means

    def answer(self, data: Mapping[str, Array], overlap: int | None = None, file: Path | None = None) -> Answers:
        """Return the predictions of medvid-run predict. If the data are from `read_subsampled`, give their ``file``.

        Raises:
            ValueError: the data or the overlap do not fit the model, or predict would give a different result.
        """
        if self.preparation:
            raise ValueError(f"{self.preparation} Use medvid-run predict, or do so yourself and add --prepared.")
        self.require_valid_input(data, overlap or 0)
        if self.about.get("lacks_state") and not overlap and len(self.subsample(data)["video"]) > self.clip["frames"]:
            raise ValueError(
                "medvid carries this model's state through the whole video, and the graph cannot. Use medvid-run "
                "predict, or add --overlap 1 to get the predictions that it gives with that option."
            )
        return self.compute(data, self.clip["overlap"] if overlap is None else overlap, file)

    def compute(self, data: Mapping[str, Array], overlap: int, file: Path | None = None) -> Answers:
        """Like `answer`, but without validating the data."""
        subsampled = self.subsample(data)
        read = functools.partial(_read_original_frames, data, file)
        if self.answering:
            return self.withhold(self.answering.answer(self, subsampled, read, overlap))
        arrays = self.predict(subsampled, overlap)
        for name in (output["name"] for output in self.about["outputs"] if output["of"] == "pixel"):
            arrays[name] = classes(arrays[name], data["video"].shape[1:3])
        frame_indices = np.arange(len(subsampled.get(FRAME_POSITIONS, subsampled["video"])))
        return self.withhold(Answers(arrays, read(sample_frames(frame_indices).tolist())))

    def withhold(self, answers: Answers) -> Answers:
        """Replace unreliable predictions by NaN: constant outputs, impossible values, and numbers of an unfit video."""
        video_problem = ""
        if self.list_differences(answers.seen):
            video_problem = "the video is unlike the model's training images"
        if answers.doubt:
            video_problem = "the masks cannot be trusted"
        withheld = []
        for output in self.about["outputs"]:
            rules = output.get("withholding", ())
            for column, rule in enumerate(rules):
                reason = rule["constant"]  # set if the model predicts the same value for every video
                if not reason and output["numeric"] and output["of"] == "clip":
                    low, high = rule["possible"] or (-np.inf, np.inf)
                    is_possible = low < answers.arrays[output["name"]][column] < high
                    reason = video_problem or ("" if is_possible else "the value is impossible")
                if not reason:
                    continue
                withheld.append(f"{rule['name']} is withheld, because {reason}.")
                columns = column if len(rules) > 1 else slice(None)  # a single rule covers all classes
                for name in answers.arrays.keys() & {output["name"], output["name"] + WEIGHTED}:
                    answers.arrays[name][..., columns] = np.nan
        return answers._replace(withheld=tuple(withheld))

    def list_differences(self, video: Array) -> list[str]:
        """Return the aspects, such as colour, in which a video is out of the training distribution."""
        video_statistics = statistics(video)
        aspects = []
        for aspect, reference in self.about.get("pictures", {}).items():  # the statistics of the training images
            whitened = np.dot(reference["whitening"], video_statistics[aspect] - reference["mean"])
            if np.sqrt(np.square(whitened).mean()) > reference["limit"]:
                aspects.append(aspect)
        return aspects

    def predict(self, data: Mapping[str, Array], overlap: int | None = None) -> dict[str, Array]:
        """Return every output without test-time normalisation; masks as probabilities [N,K,h,w] at the model's size.

        Raises:
            ValueError: the data or the overlap do not fit the model.
        """
        self.require_valid_input(data, overlap or 0)
        return {
            name: self.erase_lesions(name, values, data) for name, values in self.run_network(data, overlap).items()
        }

    def erase_lesions(self, name: str, maps: Array, data: Mapping[str, Array]) -> Array:
        """Erase, in place, the lesions below an output's threshold, if it has one. Return the probabilities."""
        if rule := self.lesions.get(name):
            times_s = data.get("time_s", np.arange(len(maps)) / DEFAULT_FPS)
            follower = self.following.LesionFollower(**rule, gap_s=self.following.measure_gap(times_s))
            frames = ((index, time_s, maps[index], None) for index, time_s in enumerate(times_s))
            for index, (erased, _) in enumerate(follower.follow(frames)):
                maps[index] = erased
        return maps

    def run_network(self, data: Mapping[str, Array], overlap: int | None = None) -> dict[str, Array]:
        """Like `predict` for data that fit the model, but lesions below the threshold stay in the masks."""
        overlap = self.clip["overlap"] if overlap is None else overlap
        data = self.subsample(data)
        predictions = self._run_windows(data, overlap)
        for output in self.about["outputs"]:
            name = output["name"]
            predictions[name] = self._postprocess(output, predictions[name], data)
            if weights := output.get("class_weights"):  # undo the bias that training with class weights causes
                predictions[name + WEIGHTED] = predictions[name]
                predictions[name] = rescale_odds(predictions[name], output["activation"], 1, -np.log(weights))
        return predictions

    def _run_windows(self, data: Mapping[str, Array], overlap: int) -> dict[str, Array]:
        """Compute each output in the way that it needs: in one pass, in a few spread windows, or in sliding windows."""
        num_frames = len(data["video"])
        stride = self.clip["stride"]
        outputs = self.about["outputs"]
        has_decoder = self.clip.get("decoder")  # it takes neither windows nor padding

        one_pass_outputs = [output for output in outputs if output["one_pass"] and (has_decoder or not overlap)]
        padded_length = num_frames if has_decoder else max(num_frames, stride * self.clip["frames"])
        passes = [np.arange(phase, padded_length, stride) for phase in range(min(stride, num_frames))]
        predictions = self.joined(data, one_pass_outputs, passes)

        spread_outputs = [output for output in outputs if output["of"] == "clip" and self.clip.get("windows")]
        if spread_outputs:
            predictions |= self.joined(data, spread_outputs, self.choose_spread_windows(num_frames, overlap))

        sliding_outputs = [output for output in outputs if output not in one_pass_outputs + spread_outputs]
        return predictions | self.joined(data, sliding_outputs, self.windows(num_frames, overlap))

    def _postprocess(self, output: Mapping[str, Any], values: Array, data: Mapping[str, Array]) -> Array:
        """Apply to one output's blended predictions the steps that its metadata list."""
        stride = self.clip["stride"]
        speed = max(1, stride / self.about["clip"]["stride"])  # above 1 if test-time normalisation raised the stride
        if output["positions"]:  # from fractions of the frame to pixels
            height, width = data["video"].shape[1:3]
            values = values * (width, height) - 0.5
        if fit := output["calibration"]:
            values = rescale_odds(values, output["activation"], fit["slope"], fit["intercept"])
        if output.get("blends_passes"):
            values = blend_passes(values, stride, follows_stream=speed > 1 and self.about["streaming"])
        if FRAME_POSITIONS in data and output["of"] == "frame":  # from the analysed frames to all
            values = interpolate(values, data[FRAME_POSITIONS])
        if output.get("instants"):  # events that last one frame
            values = gather_peaks(values / speed)
        return values

    def decisions(self, predictions: Mapping[str, Array]) -> dict[str, Array]:
        """Return ``decision/<output>/<label>/<rule>`` and ``threshold/…`` for the result of `predict`."""
        entries = {}
        for output in self.about["outputs"]:
            for label, rules in output.get("decisions", {}).items():
                probability = predictions[output["name"]][output["labels"].index(label)]
                if np.isnan(probability):  # withheld
                    continue
                for rule, threshold in rules.items():
                    entries[f"decision/{output['name']}/{label}/{rule}"] = np.array(probability >= threshold)
                    entries[f"threshold/{output['name']}/{label}/{rule}"] = np.array(threshold)
        return entries

    def cautions(self, data: Mapping[str, Array], answers: Answers | None = None) -> list[str]:
        """Return warnings about why the predictions for a video may be wrong, as sentences."""
        data = self.subsample(data)
        messages = list(self.about.get("cautions", ()))
        if answers:
            messages += [text for text in (answers.doubt, *answers.withheld) if text and text not in messages]
        if ood_aspects := self.list_differences(answers.seen if answers else data["video"]):
            listed = " and ".join(filter(None, (", ".join(ood_aspects[:-1]), ood_aspects[-1])))
            messages.append(
                f"The video is unlike the model's training images in {listed}: the prediction may be wrong."
            )
        num_frames = len(data["video"])
        if num_black := sum(frame.max() <= _MAX_BLACK_VALUE for frame in data["video"]):
            messages.append(
                f"{num_black} of the {num_frames} frames are black, and the model predicts for them as for any other."
            )
        num_seen = self.clip.get("windows", 0) * self.clip["frames"] * self.clip["stride"]
        has_video_level_output = any(output["of"] == "clip" for output in self.about["outputs"])
        if 0 < 2 * num_seen < num_frames and has_video_level_output:
            messages.append(
                f"The model did not see most of the video: its windows span {num_seen} of the {num_frames} frames."
            )
        if frame_rate_problem := self._check_frame_rate(data):
            messages.append(frame_rate_problem)
        return messages

    def _check_frame_rate(self, data: Mapping[str, Array]) -> str:
        """Return a warning if the frame rate of subsampled data is unknown or does not suit the model; else ""."""
        training_fps = self.clip.get("fps")
        times_s = data.get("time_s", np.zeros(1))
        num_intervals = len(times_s) - 1
        duration_s = times_s[-1] - times_s[0]
        if self.clip.get("rate"):  # the model subsamples videos to a fixed frame rate
            needed_fps = min([self.clip["rate"], *training_fps])
            if "time_s" not in data:
                return f"The frame rate is taken to be {self.clip['assumed_fps']:g} fps. If not, give --fps."
            analyses_every_frame = len(data[FRAME_POSITIONS]) == len(data["video"])
            if analyses_every_frame and 1.5 * num_intervals < needed_fps * duration_s:
                return f"The model analyses {needed_fps:.3g} frames a second, far more than the video has."
        elif training_fps and not self.about["preprocess"] and duration_s > 0:
            fps = num_intervals / duration_s
            if not min(training_fps) / 3 <= fps <= 3 * max(training_fps):
                return f"The model was trained at {training_fps[0]:g} to {training_fps[-1]:g} fps, far from {fps:.3g}."
        return ""

    def require_valid_input(self, data: Mapping[str, Array], overlap: int) -> None:
        """Raise a ValueError if the data or the overlap do not fit the model."""
        if missing := [name for name in self.about["streams"] if name not in data]:
            raise ValueError(f"The data lack {', '.join(missing)}. Give an .npz with {list(self.about['streams'])}.")
        video = data["video"]
        require_frames(video)
        for name, kind in self.about["streams"].items():
            if kind != "numbers" and len(data[name]) != len(video):
                raise ValueError(f"{name} has {len(data[name])} frames. Give one for each of the video's {len(video)}.")
            if kind in ("image", "mask") and data[name].dtype != np.uint8:
                raise ValueError(f"{name} is {data[name].dtype}. Give it as uint8, from 0 to 255.")
        if "time_s" in data and data["time_s"].shape != (len(video),):
            raise ValueError(f"time_s is {list(data['time_s'].shape)}. Give one time for each of {len(video)} frames.")
        if self.clip["own_framing"] and list(video.shape[1:3]) != self.clip["size"]:
            raise ValueError(f"Crop and resize the frames to {self.clip['size']} first, as the model's encoder does.")
        reads_times = any(node.name == "time_s" for node in (self.encoder or self.session).get_inputs())
        if reads_times and "time_s" not in data and not self.clip.get("rate"):  # with a rate, there is a caution
            raise ValueError("The model reads the times of frames. Give the frame rate with --fps.")
        max_overlap = 0 if self.clip["blend"] == "centre" else self.clip["frames"] - 1
        if not 0 <= overlap <= max_overlap:
            raise ValueError(f"--overlap must be from 0 to {max_overlap} for this model.")

    def check(self, golden: Path) -> float:
        """Return the largest `difference` from PyTorch's predictions for the stored test video."""
        with np.load(golden) as file:
            stored = dict(file)
        data = {key.removeprefix("in/"): values for key, values in stored.items() if key.startswith("in/")}
        differences = [difference(values, stored[f"out/{name}"]) for name, values in self.run_network(data).items()]
        if any(key.startswith("answer/") for key in stored):
            for name, values in self.compute(data, self.clip["overlap"]).arrays.items():
                expected = stored[f"answer/{name}"]
                is_mask = values.dtype == np.uint8
                if is_mask:
                    mismatched_fraction = float(np.mean(values != expected))
                    if mismatched_fraction > _MAX_MISMATCHED_PIXEL_FRACTION:
                        differences.append(mismatched_fraction)
                else:
                    differences.append(difference(*np.nan_to_num([values, expected])))  # NaN: withheld
        return max(differences)


def _read_original_frames(data: Mapping[str, Array], file: Path | None, frames: list[int]) -> Array:
    """Return frames by their index in the original video. Those that subsampling dropped are decoded from ``file``."""
    if FRAME_POSITIONS not in data:
        return np.asarray(data["video"][np.array(frames, int)])
    positions = data[FRAME_POSITIONS][frames]
    are_all_in_memory = (np.searchsorted(data[FRAME_POSITIONS], positions.round()) == frames).all()
    if file is None or are_all_in_memory:
        return np.asarray(data["video"][positions.astype(int)])
    unique_frames, order = np.unique(frames, return_inverse=True)
    decoded = read_video(file, lambda index, _: index in unique_frames, max_frames=unique_frames[-1] + 1)
    return np.asarray(decoded["video"][order])


def classes(probabilities: Array, size: tuple[int, ...]) -> Array:
    """Return the class of every pixel, uint8 [N,H,W], for probabilities [N,K,h,w] and a height and width."""
    down, across = (
        compute_resize_weights(old, new, False).astype(np.float32)
        for old, new in zip(probabilities.shape[2:], size, strict=True)
    )
    masks = np.zeros((len(probabilities), *size), np.uint8)
    for mask, maps in zip(masks, probabilities, strict=True):  # class by class: argmax is slow on large frames
        best = down @ (maps[0] @ across.T)
        if len(maps) == 1:
            mask[:] = best > 0.5
        for class_index in range(1, len(maps)):
            values = down @ (maps[class_index] @ across.T)
            mask[values > best] = class_index
            np.maximum(best, values, out=best)
    return masks


def convert_to_rgb(frame: Any, reformatter: Any) -> Array:
    """Convert a frame of PyAV by its colour matrix, as numbered in ITU-T H.273, in the way of medvid-run predict."""
    bt601 = 5
    bt2020 = 9
    bt2020_constant_luminance = 10
    matrix = None
    if frame.colorspace not in (0, 1, 2, 4, 5, 6, 7, 9):  # a reserved number states none, and a grey frame needs none
        matrix = bt2020 if frame.colorspace == bt2020_constant_luminance else bt601
    image: Array = reformatter.reformat(frame, format="rgb24", src_colorspace=matrix).to_ndarray()
    is_yuv = not (frame.format.is_rgb or frame.format.has_palette)
    if frame.colorspace in (8, *range(11, 18)) and is_yuv and np.ptp(image, axis=-1).max() > 16:
        raise ValueError(
            f"It stores its colours with the matrix number {frame.colorspace} of ITU-T H.273, which FFmpeg cannot "
            "convert. Export it again with the colours of BT.709 or BT.601."
        )
    return image


def convert_upright(frame: Any, reformatter: Any) -> Array:
    """Return a frame of PyAV as uint8 [H,W,3], rotated and mirrored according to its display matrix."""
    image = convert_to_rgb(frame, reformatter)
    try:
        right_x, right_y, _, down_x, down_y = np.frombuffer(bytes(frame.side_data["DISPLAYMATRIX"]), np.int32)[:5]
    except KeyError:
        return image
    except ValueError:  # PyAV cannot parse other side data of this frame, and then provides only the rotation
        return np.rot90(image, round(frame.rotation / 90))
    if abs(right_y) > abs(right_x):
        image = image.swapaxes(0, 1)
        right_x = down_x
        down_y = right_y
    return image[:: -1 if down_y < 0 else 1, :: -1 if right_x < 0 else 1]


def compute_frame_times(stamps: list[float | None], rate: float) -> dict[str, Array]:
    """Return ``time_s`` from the time stamps. A constant rate is used if they only round it, or are unusable."""
    times = np.sort(np.array(stamps, float))  # AVI has them in the order of decoding
    times -= times[0]
    constant_rate_times = np.arange(len(times)) / rate if rate else np.full(len(times), np.nan)
    are_increasing = (np.diff(times) > 0).all()
    match_constant_rate = np.abs(times - constant_rate_times).max() < max(0.00999, 0.05 / (rate or 1))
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
    slowdown = capture_fps * steps_s.mean()
    is_slowed = capture_fps * np.quantile(steps_s, 0.1) >= 1.5  # in dim light, only the quickest frames keep the rate
    return {"time_s": timing["time_s"] / slowdown} if is_slowed or slowdown <= 1 / 3 else timing


def is_truncated(container: Any, stream: Any, stamps: list[float | None]) -> bool:
    """Return whether the decoded frames end clearly before the duration in the header."""
    times = sorted(stamp for stamp in stamps if stamp is not None)
    if len(times) < 2:
        return False
    if container.format.name == "avi":
        end = stream.frames * stream.time_base
    elif container.format.name.startswith("matroska") and len(container.streams) == 1:
        end = (container.duration or 0) / 1e6
    else:  # an MP4 file lists where its frames are
        return any(entry.pos + entry.size > container.size for entry in getattr(stream, "index_entries", ()))
    return bool(times[-1] + 3 * np.diff(times).max() < end)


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
    stamps: list[float | None] = []
    reformatter = VideoReformatter()
    try:
        with av.open(f"file:{file}") as container:
            stream = _choose_video_stream(container, av.stream.Disposition.attached_pic)
            rate = float(stream.average_rate or 0)
            for frame in itertools.islice(container.decode(stream), max_frames):
                if frame.is_corrupt:
                    raise ValueError("It contains damaged frames. Copy or export it again.")
                if select_frame is None or select_frame(len(stamps), rate):
                    image = convert_upright(frame, reformatter)
                    pixels += image.tobytes()  # stacking a list would take twice the memory
                    shapes.add(image.shape)
                    is_turned = image.shape[:2] != (frame.height, frame.width) or frame.rotation % 180 == 90
                stamps.append(frame.time)
            if max_frames is None and is_truncated(container, stream, stamps):
                raise ValueError("It ends before its header says: it is truncated. Copy or export it again.")
            tags = dict(container.metadata)
            aspect = float(stream.sample_aspect_ratio or 1)
    except av.FFmpegError as error:
        raise ValueError(f"This is no .npy or .npz file, and no video that can be read ({error.strerror}).") from error
    if len(shapes) != 1:
        raise ValueError("It holds no frames, or frames of several sizes.")
    video = np.frombuffer(pixels, np.uint8).reshape(-1, *shapes.pop())
    data: dict[str, Array] = {"video": video}
    if aspect != 1 and 1 / 8 <= aspect <= 8:
        data[ASPECT] = np.array(1 / aspect if is_turned else aspect)
    return data | correct_capture_speed(compute_frame_times(stamps, rate), tags)


def load(file: Path, read: Callable[[Path], dict[str, Array]] = read_video) -> dict[str, Array]:
    """Return the streams in a video, .npy or .npz file, whatever its name; raise a ValueError for any other file."""
    with file.open("rb") as opened:
        start = opened.read(132)
    if start[128:] == b"DICM" and not start.startswith(b"\x93NUMPY"):  # FFmpeg would find JPEG frames in it
        raise ValueError("DICOM is not read. Use medvid-run predict, or store its RGB frames with numpy.save.")
    if not start.startswith((b"\x93NUMPY", b"PK")):
        return read(file)
    loaded = np.load(file, mmap_mode="r")
    return {"video": loaded} if isinstance(loaded, np.ndarray) else dict(loaded)


def rename_with_number(file: Path) -> Path:
    """Rename a file by adding the first free number, as in answers-1.npz; return its new path."""
    names = (file.with_stem(f"{file.stem}-{number}") for number in itertools.count(1))
    return file.rename(next(name for name in names if not name.exists()))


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
    if out.is_dir() or not out.parent.is_dir() or not os.access(out if out.exists() else out.parent, os.W_OK):
        raise ValueError(f"{out} cannot be written. Give --out a file in a folder that exists and is writable.")
    if out.resolve() in [file.resolve() for file in inputs]:
        raise ValueError(f"{out} is an input, and would be overwritten. Choose another --out.")
    return out


def _load_input(model: Model, file: Path, fps: float | None) -> dict[str, Array]:
    """Return the streams in the user's file, with the frame times that ``fps`` gives, if it is set."""
    read_subsampled = functools.partial(model.read_subsampled, fps=fps)
    data = load(file, read_subsampled if model.clip.get("rate") else read_video)
    if fps and "video" in data and FRAME_POSITIONS not in data:
        data["time_s"] = np.arange(len(data["video"])) / fps
    has_fan_mask = any(other.stem == f"{file.stem}_fan" for other in file.parent.glob("*_fan.*"))
    if model.clip.get("fan_crop") == "auto" and model.answering and has_fan_mask:
        raise ValueError("medvid crops it with the fan mask beside it. Crop it yourself, and add --prepared.")
    return data


def _print_predictions(model: Model, predictions: Mapping[str, Array], decisions: Mapping[str, Array]) -> None:
    for output in model.about["outputs"]:
        values = predictions[output["name"]]
        shown = values.round(4).tolist() if output["of"] == "clip" else f"shape {list(values.shape)}"
        print(f"{output['name']} ({', '.join(output['labels'])}): {shown}")
    for name in (key.removeprefix("decision/") for key in decisions if key.startswith("decision/")):
        verdict = "positive" if decisions[f"decision/{name}"] else "negative"
        print(f"{name}: {verdict} at the threshold {decisions[f'threshold/{name}']:.3g}")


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
        answers = model.answer(data, arguments.overlap, arguments.frames)
    except (OSError, ValueError, zipfile.BadZipFile) as error:
        parser.exit(2, f"error: {arguments.frames}: {error}\n")

    if answers.adaptation:
        print(f"note: The video was {answers.adaptation} for the model.", file=sys.stderr)
    decisions = model.decisions(answers.arrays)
    _print_predictions(model, answers.arrays, decisions)
    results = answers.arrays | decisions
    if cautions := model.cautions(data, answers):
        print(*(f"caution: {text}" for text in cautions), sep="\n", file=sys.stderr)
        results["cautions"] = np.array(cautions)
    if out.exists() and not arguments.out:  # it may be another video's
        print(f"kept the earlier {out} as {rename_with_number(out)}")
    np.savez_compressed(out, **results)  # type: ignore[arg-type]
    print(f"wrote {out}")


if __name__ == "__main__":
    main()
