"""Run the exported model in this folder on a video. Needs numpy and onnxruntime; for video files, PyAV (av) too.

    python predict.py clip.mp4 --out answers.npz
    python predict.py frames.npy
    python predict.py --check

It gives the answers of medvid-run predict, or refuses the video with exit code 2. Like predict, it adapts a video to
the training videos; that needs OpenCV (opencv-python-headless), and adapting.zip in this folder. Damaged and truncated
files are refused, though medvid's own checks find more. DICOM and NIfTI are not read.

frames.npy holds all frames of a video: uint8, RGB [N,H,W,3] (OpenCV gives BGR) or grey [N,H,W]. They must be upright,
as a player shows them: PyAV alone does not apply the rotation that phones record. If the model reads more, give an .npz
with ``video`` and the other streams by name: images uint8 [N,H,W,3], masks uint8 [N,H,W] (0 to 255), vectors [N,2,H,W]
and points [N,K,2] (x and y, in pixels), numbers as they are; ``time_s`` [N] may replace --fps.

answers.npz has an entry for each output: masks as classes, uint8 [N,H,W]; points as x and y in pixels [N,K,2];
probabilities or numbers of the video [K], or of each frame [N,K]. A withheld answer is NaN. After training with class
weights, medvid chooses classes by ``NAME:weighted``. A calibrated model adds ``decision/…`` (true if positive) and
``threshold/…`` for each finding and rule; ``cautions``, if there are any, say why the answers may be wrong. A model
with a rate analyses only some frames, and the answers for the others are interpolated. All settings come from the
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

ENCODER, ENCODED, CHUNK = "encoder.onnx", "encoded", 8
"""If the encoder is a graph of its own: its file, its output, and the number of new frames that it gets at a time."""

FOLLOWING, USUAL_FPS = "following.py", 25.0
"""The module that follows lesions through a video, and the frame rate that it is given if none is known."""

PLACES = "frame/places"
"""In data that hold only the analysed frames: where each frame of the video lies among them, [N]."""

ASPECT = "pixel/aspect"
"""In data from a video file with oblong pixels: their width over their height."""

WEIGHTED = ":weighted"
"""After the name of an output that was trained with class weights: its probabilities before they are corrected."""

ARCHIVE = "adapting.zip"
"""The copies of medvid's own modules that adapt a video and judge its masks."""

_OTHER_PIXELS = 0.01
"""The share of pixels whose class may differ in a check: where two classes are equally likely, rounding decides."""


class Answers(NamedTuple):
    """What a model says about a video.

    Attributes:
        arrays: each output, as in answers.npz.
        seen: `sample_frames` of the video as the network saw it.
        adaptation: what was done to the video, in words that continue "The video was …"; empty if nothing was.
        doubt: why the masks cannot be trusted, as a sentence; empty if they can be.
        withheld: a sentence for each answer that is NaN, since it is known to be wrong.
    """

    arrays: dict[str, Array]
    seen: Array
    adaptation: str = ""
    doubt: str = ""
    withheld: tuple[str, ...] = ()


@functools.lru_cache(maxsize=16)
def taps(old: int, new: int, antialias: bool) -> Array:
    """Return the weights [new,old] of bilinear resizing along one axis."""
    scale = old / new
    distance = np.abs(np.arange(old) + 0.5 - scale * (np.arange(new)[:, None] + 0.5))
    weights = np.maximum(0, 1 - distance / (max(scale, 1) if antialias else 1))
    return np.asarray(weights / weights.sum(1, keepdims=True))


def resize(images: Array, size: tuple[int, ...], antialias: bool = True) -> Array:
    """Resize [...,H,W] to float32; uint8 is rounded as by PyTorch, which uses 16-bit weights, the width first."""
    rounded = images.dtype == np.uint8
    for new in size[::-1]:
        weights = taps(images.shape[-1], new, antialias).T
        if rounded:
            unit = 2.0 ** max(bits for bits in range(23) if weights.max() * 2**bits + 0.5 < 2**15)
            images = np.floor(images @ np.floor(weights * unit + 0.5) / unit + 0.5).clip(0, 255)
        else:
            images = images @ weights.astype(np.float32)
        images = images.swapaxes(-1, -2)
    return images.astype(np.float32)


def difference(found: Array, wanted: Array) -> float:
    """Return the largest difference; relative to the largest value, if that is above 1. NaN counts as infinite."""
    if found.shape != wanted.shape or not (np.isfinite(found).all() and np.isfinite(wanted).all()):
        return np.inf
    return float(np.abs(found - wanted).max() / max(1, np.abs(wanted).max()))


def sample_frames(video: Array) -> Array:
    """Return the three frames by which a video is compared with the training pictures."""
    return video[sorted({len(video) * sixths // 6 for sixths in (1, 3, 5)})]


def statistics(video: Array) -> dict[str, Array]:
    """Describe three frames of a video, uint8 [N,H,W,3] or [N,H,W], as medvid described the training pictures."""
    frames = sample_frames(video)
    r, g, b = resize(np.moveaxis(frames, -1, 0) if frames.ndim == 4 else np.stack([frames] * 3), (64, 64)) / 255
    grey, red, yellow = 0.299 * r + 0.587 * g + 0.114 * b, r - g, (r + g) / 2 - b
    level, texture = (grey - grey.mean()) / (grey.std() + 0.02), []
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
    count, height, width = shape[:3]
    if video.ndim == 4 and height in (1, 3):
        raise ValueError(f"In {shape}, it is unclear which axis holds the colours. Give [N,H,W,3].")
    if video.ndim == 3 and (width <= 4 or count == 3):
        raise ValueError(f"{shape} looks like one picture. Give [N,H,W,3], such as picture[None].")
    if video.ndim == 3 and width < min(count, height) and (count == height or 2 * width < height):
        raise ValueError(f"If {shape} is [H,W,N], move the last axis to the front; else give [N,H,W,3].")


def count_ticks(elapsed_s: Array | float, rate: float) -> Array:
    """Return the tick of 1 / rate seconds in which each frame lies. It may be a little early, since times jitter."""
    return np.asarray(np.floor(elapsed_s * rate + min(0.0149 * rate, 0.449)))


def blend_passes(probabilities: Array, stride: int, follows_stream: bool = False) -> Array:
    """Average [N,K] over one stride around each frame near which the class changes more than once.

    With ``follows_stream``, the first pass takes the place of the mean, since a stream makes only that one.
    """
    padded = np.pad(probabilities, ((stride // 2, stride // 2), (0, 0)), "edge")
    means: Array = np.lib.stride_tricks.sliding_window_view(padded, stride, 0).mean(-1)
    changes = np.pad(np.diff(probabilities.argmax(1)) != 0, stride)
    flickers = np.lib.stride_tricks.sliding_window_view(changes, 2 * stride).sum(1, keepdims=True) > 1
    steady = means if stride % 2 else (means[:-1] + means[1:]) / 2
    if follows_stream:
        first = probabilities[::stride]
        steady = interpolate(first, np.minimum(np.arange(len(probabilities)) / stride, len(first) - 1))
    return np.where(flickers, steady, probabilities)


def gather_peaks(probabilities: Array) -> Array:
    """Gather the probability of each peak in [N,K] on its median frame. Class 0 is the background."""
    gathered = np.zeros_like(probabilities)
    for curve, found in zip(probabilities.T[1:], gathered.T[1:], strict=True):
        highest_nearby = np.lib.stride_tricks.sliding_window_view(np.pad(curve, 4), 9).max(1)
        is_high = curve > np.maximum(0.02, 0.2 * highest_nearby)
        for first, after in np.flatnonzero(np.diff(np.pad(is_high, 1))).reshape(-1, 2):
            totals = curve[first:after].cumsum()
            if curve[first:after].max() >= 0.05:
                found[first + totals.searchsorted(totals[-1] / 2)] = totals[-1]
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


def interpolate(values: Array, places: Array) -> Array:
    """Return values [n,...] at some places [N]: 2.5 is halfway from the third to the fourth."""
    before, after = values[places.astype(int)], values[np.ceil(places).astype(int)]
    return np.asarray(before + ((after - before).T * (places % 1)).T, values.dtype)


def load_following(file: Path) -> Any:
    """Return the export's copy of `FOLLOWING` as a module; raise a ValueError if it or SciPy is missing."""
    if not file.is_file():
        raise ValueError(f"{file} is missing. Copy the whole folder of the export.")
    module = sys.modules["exported_following"] = ModuleType("exported_following")  # dataclasses look it up there
    try:
        exec(compile(file.read_bytes(), file, "exec"), vars(module))  # an import would leave a cache in the folder
    except ImportError:
        raise ValueError("This model follows lesions, which needs SciPy: pip install scipy") from None
    return module


def load_answering(archive: Path, crops: bool) -> Any:
    """Return the module ``answering`` of an export's `ARCHIVE`; raise a ValueError if it, or a library, is missing."""
    if not archive.is_file():
        raise ValueError(f"{archive} is missing. Copy the whole folder of the export.")
    package = ModuleType(f"_exported_{uuid.uuid4().hex}")  # a program may load exports of several releases
    package.__path__ = [str(archive.resolve())]
    sys.modules[package.__name__] = package
    try:
        if crops:
            importlib.import_module("scipy")
        return importlib.import_module(f"{package.__name__}.answering")
    except ImportError as error:
        needed = "opencv-python-headless scipy" if crops else "opencv-python-headless"
        raise ValueError(f"A library is missing that adapts videos ({error}): pip install {needed}") from None


class Model:
    """An exported model, and the settings in its metadata. ``is_prepared`` stands for the option --prepared."""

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
            self.answering = load_answering(Path(file).with_name(ARCHIVE), self.clip["fan_crop"] != "none")
        self.lesions = {each["name"]: each["lesions"] for each in self.about["outputs"] if each.get("lesions")}
        self.following: Any = load_following(Path(file).with_name(FOLLOWING)) if self.lesions else None
        self.encoder: Any = None
        if self.about.get("split"):
            if not (encoder := Path(file).with_name(ENCODER)).is_file():
                raise ValueError(f"{encoder} is missing. Copy the whole folder of the export.")
            self.encoder = onnxruntime.InferenceSession(str(encoder), options, providers=["CPUExecutionProvider"])

    def choose_frames(self, count: int, times_s: Array | None) -> tuple[Array, Array]:
        """Return the numbers of the frames that a model with a rate analyses, the first of each tick, and `PLACES`."""
        elapsed_s = np.arange(count) / self.clip["assumed_fps"] if times_s is None else times_s - times_s[0]
        if not (np.diff(elapsed_s, prepend=0) >= 0).all():
            raise ValueError("The times in time_s must rise. Correct them, or give --fps.")
        kept = np.flatnonzero(np.diff(count_ticks(elapsed_s, self.clip["rate"]), prepend=-1))
        return kept, np.interp(elapsed_s, elapsed_s[kept], np.arange(len(kept)))

    def thin(self, data: Mapping[str, Array]) -> Mapping[str, Array]:
        """Return the data with only the frames that the model analyses."""
        if not self.clip.get("rate") or PLACES in data:
            return data
        kept, places = self.choose_frames(len(data["video"]), data.get("time_s"))
        of_frames = ["time_s", *(name for name, kind in self.about["streams"].items() if kind != "numbers")]
        return {**data, **{name: data[name][kept] for name in of_frames if name in data}, PLACES: places}

    def read_thinned(self, file: Path, fps: float | None) -> dict[str, Array]:
        """Read only the analysed frames of a video file. If its frame rate turns out to vary, it is read twice."""
        guessed = []

        def begins_tick(number: int, stated_fps: float) -> bool:
            times_s = np.array([number - 1, number]) / (fps or stated_fps or self.clip["assumed_fps"])
            guessed.append(not number or bool(np.ptp(count_ticks(times_s, self.clip["rate"]))))
            return guessed[-1]

        data = read_video(file, begins_tick)
        times_s = np.arange(len(guessed)) / fps if fps else data.get("time_s")
        kept, places = self.choose_frames(len(guessed), times_s)
        if (wanted := set(kept)) != set(np.flatnonzero(guessed)):
            data.clear()
            data = read_video(file, lambda number, _: number in wanted)
        data.pop("time_s", None)
        return {**data, PLACES: places, **({} if times_s is None else {"time_s": times_s[kept]})}

    def windows(self, count: int, overlap: int) -> list[Array]:
        """Return the frame numbers of each window of a video; they may lie outside of it."""
        length, stride = self.clip["frames"], self.clip["stride"]
        if margin := self.clip.get("margin"):
            return [np.arange(max(0, n - margin), min(count, n + length + margin)) for n in range(0, count, length)]
        steps = stride * np.arange(length)
        if self.clip["blend"] == "centre":
            return [frame + steps - steps[(length - 1) // 2] for frame in range(count)]
        found = []
        for phase in range(min(stride, count)):
            last = max(0, len(range(phase, count, stride)) - length)
            found += [phase + stride * start + steps for start in (*range(0, last, length - overlap), last)]
        return found

    def spread(self, count: int, overlap: int) -> list[Array]:
        """Return the few windows, evenly spread, that give the answers about a whole video if the model limits them."""
        length, stride = self.clip["frames"], self.clip["stride"]
        last = max(0, len(range(0, count, stride)) - length)
        number = min(self.clip["windows"], len(range(0, last, length - overlap)) + 1)
        starts = [last * i // (number - 1) for i in range(number)] if number > 1 else [last // 2]
        return [stride * (start + np.arange(length)) for start in starts]

    def stream(self, kind: str, values: Array, source: tuple[int, ...]) -> Array:
        """Return some frames of a stream as the network takes them; ``source`` is the video's height and width."""
        size = self.clip["size"]
        if kind == "points":
            fractions = (values + 0.5) / source[::-1]
            return np.where(((fractions >= 0) & (fractions <= 1)).all(-1, keepdims=True), fractions, np.nan)
        if kind == "vector":
            return np.asarray(resize(values, size) * np.divide(size, values.shape[2:])[::-1, None, None])
        if kind == "mask":
            return resize(values[:, None] / np.float32(255), size)
        colours = values if values.ndim == 4 else np.stack([values] * 3, -1)
        return np.asarray(np.stack([resize(frame.transpose(2, 0, 1), size) for frame in colours]) / 255)

    def inputs(self, data: Mapping[str, Array], window: Array) -> dict[str, Array]:
        """Return the graph's inputs for one window, without the batch axis."""
        frames = window.clip(0, len(data["video"]) - 1)
        real = frames == window
        times_s = data["time_s"][frames] if "time_s" in data else np.full(len(frames), np.nan)
        found = {"frame_real": real, "time_s": times_s.astype(float)}
        for name, kind in self.about["streams"].items():
            x = data[name] if kind == "numbers" else self.stream(kind, data[name][frames], data["video"].shape[1:3])
            if name == "video":
                if self.clip["channels"] == 1:
                    x = (x * np.reshape([0.299, 0.587, 0.114], (3, 1, 1))).sum(1, keepdims=True)
                x = (x - np.reshape(self.clip["mean"], (-1, 1, 1))) / np.reshape(self.clip["std"], (-1, 1, 1))
            if kind == "vector":  # it leads to the next frame of the window
                x[np.append(np.diff(frames) != 1, True)] = 0
            if self.clip["padding"] == "zero" and kind not in ("points", "numbers"):
                x[~real] = 0
            found[name] = np.asarray(x, np.float32)
        return found

    def encode(self, batch: Mapping[str, Array]) -> Array:
        """Run the encoder's own graph on a batch; return [B,T,D]."""
        feed = {wanted.name: batch[wanted.name] for wanted in self.encoder.get_inputs()}
        return np.asarray(self.encoder.run(None, feed)[0])

    def encode_window(self, data: Mapping[str, Array], window: Array) -> dict[str, Array]:
        """Like `inputs`, for a graph that follows an encoder. Each chunk begins a frame early, to show the motion."""
        parts = []
        for start in range(0, len(window), CHUNK):
            early = min(start, 1)
            inputs = self.inputs(data, window[start - early : start + CHUNK])
            parts.append(self.encode({name: value[None] for name, value in inputs.items()})[0, early:])
        return {ENCODED: np.concatenate(parts), "frame_real": (window >= 0) & (window < len(data["video"]))}

    def joined(self, data: Mapping[str, Array], outputs: list[Any], windows: list[Array]) -> dict[str, Array]:
        """Run windows; return the mean of their answers, for each frame weighted towards the middle of a window."""
        count, sums, shares = len(data["video"]), dict[str, Array](), np.zeros(len(data["video"]), np.float32)
        for number, window in enumerate(windows if outputs else ()):
            place = np.arange(len(window))
            centred = self.clip["blend"] == "centre"
            weights = place == (len(window) - 1) // 2 if centred else np.minimum(place, place[::-1]) + 1
            if self.clip.get("margin"):  # a temporal stage sees the margins, but only the section between them counts
                weights = window // self.clip["frames"] == number
            weights = (weights * (window >= 0) * (window < count)).astype(np.float32)
            used, inputs = weights > 0, (self.encode_window if self.encoder else self.inputs)(data, window)
            feed = {wanted.name: inputs[wanted.name][None] for wanted in self.session.get_inputs()}
            shares[window[used]] += weights[used]
            for output, (value,) in zip(outputs, self.session.run([o["name"] for o in outputs], feed), strict=True):
                name = output["name"]
                if output["of"] == "clip":
                    sums[name] = sums.get(name, 0) + value
                else:
                    total = sums.setdefault(name, np.zeros((count, *value.shape[1:]), np.float32))
                    total[window[used]] += (value[used].T * weights[used]).T
        return {o["name"]: (sums[o["name"]].T / (len(windows) if o["of"] == "clip" else shares)).T for o in outputs}

    def answer(self, data: Mapping[str, Array], overlap: int | None = None, file: Path | None = None) -> Answers:
        """Return what medvid-run predict answers. If the data are from `read_thinned`, give their ``file``.

        Raises:
            ValueError: the data or the overlap do not fit the model, or predict would answer otherwise.
        """
        if self.preparation:
            raise ValueError(f"{self.preparation} Use medvid-run predict, or do so yourself and add --prepared.")
        self.require(data, overlap or 0)
        if self.about.get("lacks_state") and not overlap and len(self.thin(data)["video"]) > self.clip["frames"]:
            raise ValueError(
                "medvid carries this model's state through the whole video, and the graph cannot. Use medvid-run "
                "predict, or add --overlap 1 for its answers under that option."
            )
        return self.compute(data, self.clip["overlap"] if overlap is None else overlap, file)

    def compute(self, data: Mapping[str, Array], overlap: int, file: Path | None = None) -> Answers:
        """Like `answer`, for data that it does not refuse."""
        thinned = self.thin(data)

        def read(frames: list[int]) -> Array:
            places = data[PLACES][frames] if PLACES in data else np.array(frames)
            if file is None or PLACES not in data or (np.searchsorted(data[PLACES], places.round()) == frames).all():
                return np.asarray(data["video"][places.astype(int)])
            wanted, order = np.unique(frames, return_inverse=True)
            return np.asarray(read_video(file, lambda number, _: number in wanted, wanted[-1] + 1)["video"][order])

        if self.answering:
            return self.withhold(self.answering.answer(self, thinned, read, overlap))
        arrays = self.predict(thinned, overlap)
        for name in (output["name"] for output in self.about["outputs"] if output["of"] == "pixel"):
            arrays[name] = classes(arrays[name], data["video"].shape[1:3])
        numbers = np.arange(len(thinned.get(PLACES, thinned["video"])))
        return self.withhold(Answers(arrays, read(sample_frames(numbers).tolist())))

    def withhold(self, answers: Answers) -> Answers:
        """Put NaN in place of constants, impossible numbers and the numbers of a distrusted video, as medvid does."""
        doubt = "the video is unlike the model's training pictures" if self.list_differences(answers.seen) else ""
        doubt = "the masks cannot be trusted" if answers.doubt else doubt
        withheld = []
        for output in self.about["outputs"]:
            rules = output.get("withholding", ())
            for place, rule in enumerate(rules):
                columns = place if len(rules) > 1 else slice(None)  # all classes are withheld together
                reason = rule["constant"]
                if not reason and output["numeric"] and output["of"] == "clip":
                    low, high = rule["possible"] or (-np.inf, np.inf)
                    is_possible = low < answers.arrays[output["name"]][place] < high
                    reason = doubt or ("" if is_possible else "the value is impossible")
                if reason:
                    withheld.append(f"{rule['name']} is withheld, because {reason}.")
                    for name in answers.arrays.keys() & {output["name"], output["name"] + WEIGHTED}:
                        answers.arrays[name][..., columns] = np.nan
        return answers._replace(withheld=tuple(withheld))

    def list_differences(self, video: Array) -> list[str]:
        """Return the aspects, such as colour, in which a video is unlike the training pictures."""
        own = statistics(video)
        return [
            aspect
            for aspect, known in self.about.get("pictures", {}).items()
            if np.sqrt(np.square(np.dot(known["whitening"], own[aspect] - known["mean"])).mean()) > known["limit"]
        ]

    def predict(self, data: Mapping[str, Array], overlap: int | None = None) -> dict[str, Array]:
        """Return every output for a video as it is; masks as probabilities [N,K,h,w] at the model's size.

        Raises:
            ValueError: the data or the overlap do not fit the model.
        """
        self.require(data, overlap or 0)
        return {name: self.erase_lesions(name, each, data) for name, each in self.run_network(data, overlap).items()}

    def erase_lesions(self, name: str, maps: Array, data: Mapping[str, Array]) -> Array:
        """Erase the lesions below an output's threshold, if it has one, in its probabilities; return these."""
        if rule := self.lesions.get(name):
            times_s = data.get("time_s", np.arange(len(maps)) / USUAL_FPS)
            follower = self.following.LesionFollower(**rule, gap_s=self.following.measure_gap(times_s))
            frames = ((number, time_s, maps[number], None) for number, time_s in enumerate(times_s))
            for number, (erased, _) in enumerate(follower.follow(frames)):
                maps[number] = erased
        return maps

    def run_network(self, data: Mapping[str, Array], overlap: int | None = None) -> dict[str, Array]:
        """Like `predict` for data that fit the model, but lesions below the threshold stay in the masks."""
        overlap = self.clip["overlap"] if overlap is None else overlap
        speed = max(1, self.clip["stride"] / self.about["clip"]["stride"])  # above 1 if adapted to a faster video
        data = self.thin(data)
        has_decoder = self.clip.get("decoder")  # it takes neither windows nor padding
        count, stride, outputs = len(data["video"]), self.clip["stride"], self.about["outputs"]
        causal = [output for output in outputs if output["one_pass"] and (has_decoder or not overlap)]
        end = count if has_decoder else max(count, stride * self.clip["frames"])
        found = self.joined(data, causal, [np.arange(phase, end, stride) for phase in range(min(stride, count))])
        if few := [output for output in outputs if output["of"] == "clip" and self.clip.get("windows")]:
            found |= self.joined(data, few, self.spread(count, overlap))
        found |= self.joined(data, [o for o in outputs if o not in causal + few], self.windows(count, overlap))
        for output in outputs:
            name = output["name"]
            if output["positions"]:
                found[name] = found[name] * data["video"].shape[2:0:-1] - 0.5
            if fit := output["calibration"]:
                found[name] = rescale_odds(found[name], output["activation"], fit["slope"], fit["intercept"])
            if output.get("blends_passes"):
                found[name] = blend_passes(found[name], stride, speed > 1 and self.about["streaming"])
            if PLACES in data and output["of"] == "frame":
                found[name] = interpolate(found[name], data[PLACES])
            if output.get("instants"):
                found[name] = gather_peaks(found[name] / speed)
            if weights := output.get("class_weights"):
                found[name + WEIGHTED] = found[name]
                found[name] = rescale_odds(found[name], output["activation"], 1, -np.log(weights))
        return found

    def decisions(self, found: Mapping[str, Array]) -> dict[str, Array]:
        """Return ``decision/<output>/<label>/<rule>`` and ``threshold/…`` for the answers of `predict`."""
        made = {}
        for output in self.about["outputs"]:
            for label, rules in output.get("decisions", {}).items():
                probability = found[output["name"]][output["labels"].index(label)]
                for rule, threshold in () if np.isnan(probability) else rules.items():
                    made[f"decision/{output['name']}/{label}/{rule}"] = np.array(probability >= threshold)
                    made[f"threshold/{output['name']}/{label}/{rule}"] = np.array(threshold)
        return made

    def cautions(self, data: Mapping[str, Array], answers: Answers | None = None) -> list[str]:
        """Return why the answers for a video may be wrong, in sentences."""
        data = self.thin(data)
        found = list(self.about.get("cautions", ()))
        found += [text for text in (answers.doubt, *answers.withheld) if text and text not in found] if answers else []
        if far := self.list_differences(answers.seen if answers else data["video"]):
            listed = " and ".join(filter(None, (", ".join(far[:-1]), far[-1])))
            found.append(f"The video is unlike the model's training pictures in {listed}: the answer may be wrong.")
        count, seen = len(data["video"]), self.clip.get("windows", 0) * self.clip["frames"] * self.clip["stride"]
        if black := sum(frame.max() <= 4 for frame in data["video"]):
            found.append(f"{black} of the {count} frames are black, and the model answers for them as for any other.")
        if 0 < 2 * seen < count and any(output["of"] == "clip" for output in self.about["outputs"]):
            found.append(f"The model did not see most of the video: its windows span {seen} of the {count} frames.")
        rates, times = self.clip.get("fps"), data.get("time_s", np.zeros(1))
        if self.clip.get("rate"):
            needed = min([self.clip["rate"], *rates])
            if "time_s" not in data:
                found.append(f"The frame rate is taken to be {self.clip['assumed_fps']:g} fps. If not, give --fps.")
            elif 1.5 * (len(times) - 1) < needed * (times[-1] - times[0]) and len(data[PLACES]) == count:
                found.append(f"The model analyses {needed:.3g} frames a second, far more than the video has.")
        elif rates and not self.about["preprocess"] and times[-1] > times[0]:
            rate = (len(times) - 1) / (times[-1] - times[0])
            if not min(rates) / 3 <= rate <= 3 * max(rates):
                found.append(f"The model was trained at {rates[0]:g} to {rates[-1]:g} fps, far from {rate:.3g}.")
        return found

    def require(self, data: Mapping[str, Array], overlap: int) -> None:
        """Raise a ValueError for what the model cannot take."""
        if missing := [name for name in self.about["streams"] if name not in data]:
            raise ValueError(f"The data lack {', '.join(missing)}. Give an .npz with {list(self.about['streams'])}.")
        require_frames(video := data["video"])
        for name, kind in self.about["streams"].items():
            if kind != "numbers" and len(data[name]) != len(video):
                raise ValueError(f"{name} has {len(data[name])} frames. Give one for each of the video's {len(video)}.")
            if kind in ("image", "mask") and data[name].dtype != np.uint8:
                raise ValueError(f"{name} is {data[name].dtype}. Give it as uint8, from 0 to 255.")
        if "time_s" in data and data["time_s"].shape != (len(video),):
            raise ValueError(f"time_s is {list(data['time_s'].shape)}. Give one time for each of {len(video)} frames.")
        if self.clip["own_framing"] and list(video.shape[1:3]) != self.clip["size"]:
            raise ValueError(f"Crop and resize the frames to {self.clip['size']} first, as the model's encoder does.")
        reads_times = any(each.name == "time_s" for each in (self.encoder or self.session).get_inputs())
        if reads_times and "time_s" not in data and not self.clip.get("rate"):  # with a rate, there is a caution
            raise ValueError("The model reads the times of frames. Give the frame rate with --fps.")
        most = 0 if self.clip["blend"] == "centre" else self.clip["frames"] - 1
        if not 0 <= overlap <= most:
            raise ValueError(f"--overlap must be from 0 to {most} for this model.")

    def check(self, golden: Path) -> float:
        """Return the largest `difference` from the answers that PyTorch gave for a stored video."""
        with np.load(golden) as file:
            stored = dict(file)
        data = {key[3:]: values for key, values in stored.items() if key.startswith("in/")}
        apart = [difference(values, stored[f"out/{name}"]) for name, values in self.run_network(data).items()]
        if any(key.startswith("answer/") for key in stored):
            for name, values in self.compute(data, self.clip["overlap"]).arrays.items():
                if values.dtype != np.uint8:
                    apart.append(difference(*np.nan_to_num([values, stored[f"answer/{name}"]])))  # NaN: withheld
                elif (share := np.mean(values != stored[f"answer/{name}"])) > _OTHER_PIXELS:
                    apart.append(float(share))
        return max(apart)


def classes(probabilities: Array, size: tuple[int, ...]) -> Array:
    """Return the class of every pixel, uint8 [N,H,W], for probabilities [N,K,h,w] and a height and width."""
    down, across = (
        taps(old, new, False).astype(np.float32) for old, new in zip(probabilities.shape[2:], size, strict=True)
    )
    found = np.zeros((len(probabilities), *size), np.uint8)
    for mask, maps in zip(found, probabilities, strict=True):  # class by class: argmax is slow on large frames
        best = down @ (maps[0] @ across.T)
        if len(maps) == 1:
            mask[:] = best > 0.5
        for number in range(1, len(maps)):
            values = down @ (maps[number] @ across.T)
            mask[values > best] = number
            np.maximum(best, values, out=best)
    return found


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


def upright(frame: Any, reformatter: Any) -> Array:
    """Return a frame of PyAV as uint8 [H,W,3], rotated and mirrored as its display matrix says."""
    picture = convert_to_rgb(frame, reformatter)
    try:
        right_x, right_y, _, down_x, down_y = np.frombuffer(bytes(frame.side_data["DISPLAYMATRIX"]), np.int32)[:5]
    except KeyError:
        return picture
    except ValueError:  # PyAV does not know some other data of this frame; it then tells the rotation only
        return np.rot90(picture, round(frame.rotation / 90))
    if abs(right_y) > abs(right_x):
        picture, right_x, down_y = picture.swapaxes(0, 1), down_x, right_y
    return picture[:: -1 if down_y < 0 else 1, :: -1 if right_x < 0 else 1]


def frame_times(stamps: list[float | None], rate: float) -> dict[str, Array]:
    """Return ``time_s``: the time stamps in seconds, unless they are a constant rate's, rounded, or are unusable."""
    times = np.sort(np.array(stamps, float))  # AVI has them in the order of decoding
    times -= times[0]
    even = np.arange(len(times)) / rate if rate else np.full(len(times), np.nan)
    if (np.diff(times) > 0).all() and not np.abs(times - even).max() < max(0.00999, 0.05 / (rate or 1)):
        even = times
    return {"time_s": even} if np.isfinite(even).all() else {}


def correct_pace(timed: dict[str, Array], tags: Mapping[str, str]) -> dict[str, Array]:
    """Return the true ``time_s`` of Android's slow motion or time lapse, by the rule of medvid-run predict."""
    try:
        taken_fps = float(tags["com.android.capture.fps"])
        steps_s = np.diff(timed["time_s"])
    except KeyError, ValueError:
        return timed
    if not len(steps_s) or not 0 < taken_fps < np.inf:
        return timed
    slowing = taken_fps * steps_s.mean()
    is_slowed = taken_fps * np.quantile(steps_s, 0.1) >= 1.5  # in dim light, only the quickest frames keep the rate
    return {"time_s": timed["time_s"] / slowing} if is_slowed or slowing <= 1 / 3 else timed


def is_cut_short(container: Any, stream: Any, stamps: list[float | None]) -> bool:
    """Whether the times of the decoded frames end clearly before the header says that the video does."""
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


def read_video(
    file: Path, keeps: Callable[[int, float], bool] | None = None, most: int | None = None
) -> dict[str, Array]:
    """Return the upright frames of a video file and the times of all; raise a ValueError if it cannot be read.

    ``keeps`` chooses frames, given the number of each and the frame rate that the file states. It is asked about
    at ``most`` so many.
    """
    try:
        import av
        from av.video.reformatter import VideoReformatter
    except ImportError:
        raise ValueError("This is no .npy or .npz file. To read video files, install PyAV: pip install av") from None
    pixels, shapes, stamps, reformatter = bytearray(), set(), list[float | None](), VideoReformatter()
    try:
        with av.open(f"file:{file}") as container:
            streams = [each for each in container.streams.video if each.codec_context]
            if not streams:
                raise ValueError("It holds no video.")
            cover = av.stream.Disposition.attached_pic
            stream = next((each for each in streams if not each.disposition & cover and each.frames != 1), streams[0])
            pixel_format = stream.codec_context.format
            if pixel_format and max(component.bits for component in pixel_format.components) >= 16:
                raise ValueError("It has 16 bits, and does not say which value is white. Convert it to 8 bits.")
            rate = float(stream.average_rate or 0)
            for frame in itertools.islice(container.decode(stream), most):
                if frame.is_corrupt:
                    raise ValueError("It contains damaged frames. Copy or export it again.")
                if keeps is None or keeps(len(stamps), rate):
                    picture = upright(frame, reformatter)
                    pixels += picture.tobytes()  # stacking a list would take twice the memory
                    shapes.add(picture.shape)
                    is_turned = picture.shape[:2] != (frame.height, frame.width) or frame.rotation % 180 == 90
                stamps.append(frame.time)
            if most is None and is_cut_short(container, stream, stamps):
                raise ValueError("It ends before its header says: it is truncated. Copy or export it again.")
            tags = dict(container.metadata)
            aspect = float(stream.sample_aspect_ratio or 1)
    except av.FFmpegError as error:
        raise ValueError(f"This is no .npy or .npz file, and no video that can be read ({error.strerror}).") from error
    if len(shapes) != 1:
        raise ValueError("It holds no frames, or frames of several sizes.")
    video = np.frombuffer(pixels, np.uint8).reshape(-1, *shapes.pop())
    oblong = {ASPECT: np.array(1 / aspect if is_turned else aspect)} if aspect != 1 and 1 / 8 <= aspect <= 8 else {}
    return {"video": video, **oblong, **correct_pace(frame_times(stamps, rate), tags)}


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


def set_aside(file: Path) -> Path:
    """Rename a file by adding the first free number, as in answers-1.npz; return its new path."""
    names = (file.with_stem(f"{file.stem}-{number}") for number in itertools.count(1))
    return file.rename(next(name for name in names if not name.exists()))


def main() -> None:
    """Carry out the command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    what = parser.add_mutually_exclusive_group(required=True)
    what.add_argument("frames", nargs="?", type=Path, help="a video, .npy or .npz file")
    what.add_argument("--check", action="store_true", help="compare with the answers of PyTorch in golden.npz")
    parser.add_argument(
        "--out", type=Path, help="a file to write or replace; default: answers.npz, keeping earlier ones"
    )
    parser.add_argument("--overlap", type=int, help="frames that neighbouring windows share")
    parser.add_argument("--fps", type=float, help="frames per second, in place of the file's own")
    parser.add_argument("--prepared", action="store_true", help="the video is cropped or preprocessed already")
    arguments, here = parser.parse_args(), Path(__file__).parent
    if arguments.fps is not None and not 0 < arguments.fps < np.inf:
        parser.exit(2, "error: --fps must be a number above 0: frames per second.\n")
    try:
        model = Model(here / "model.onnx", is_prepared=arguments.prepared)
    except ValueError as error:
        parser.exit(2, f"error: {error}\n")
    if arguments.check:
        apart, allowed = model.check(here / "golden.npz"), model.about["tolerance"]
        print(f"{'ok' if apart <= allowed else 'MISMATCH'}: {apart:.1e} from PyTorch; {allowed:.0e} is allowed")
        sys.exit(int(apart > allowed))
    out = arguments.out or Path("answers.npz")
    if out.suffix != ".npz":
        out = Path(f"{out}.npz")
    if out.is_dir() or not out.parent.is_dir() or not os.access(out if out.exists() else out.parent, os.W_OK):
        parser.exit(2, f"error: {out} cannot be written. Give --out a file in a folder that exists and is writable.\n")
    if out.resolve() in (arguments.frames.resolve(), (here / "golden.npz").resolve()):
        parser.exit(2, f"error: {out} is an input, and would be overwritten. Choose another --out.\n")
    for note in model.about["notes"]:
        print(f"note: {note}", file=sys.stderr)
    try:
        read_thinned = functools.partial(model.read_thinned, fps=arguments.fps)
        data = load(arguments.frames, read_thinned if model.clip.get("rate") else read_video)
        if arguments.fps and "video" in data and PLACES not in data:
            data["time_s"] = np.arange(len(data["video"])) / arguments.fps
        fan_masks = [
            file for file in arguments.frames.parent.glob("*_fan.*") if file.stem[:-4] == arguments.frames.stem
        ]
        if model.clip.get("fan_crop") == "auto" and model.answering and fan_masks:
            raise ValueError("medvid crops it with the fan mask beside it. Crop it yourself, and add --prepared.")
        answers = model.answer(data, arguments.overlap, arguments.frames)
    except (OSError, ValueError, zipfile.BadZipFile) as error:
        parser.exit(2, f"error: {arguments.frames}: {error}\n")
    if answers.adaptation:
        print(f"note: The video was {answers.adaptation} for the model.", file=sys.stderr)
    found = answers.arrays
    for output in model.about["outputs"]:
        name = output["name"]
        shown = found[name].round(4).tolist() if output["of"] == "clip" else f"shape {list(found[name].shape)}"
        print(f"{name} ({', '.join(output['labels'])}): {shown}")
    found |= (decisions := model.decisions(found))
    for name in (name.removeprefix("decision/") for name in decisions if name.startswith("decision/")):
        answer = "positive" if decisions[f"decision/{name}"] else "negative"
        print(f"{name}: {answer} at the threshold {decisions[f'threshold/{name}']:.3g}")
    if cautions := model.cautions(data, answers):
        print(*(f"caution: {text}" for text in cautions), sep="\n", file=sys.stderr)
        found["cautions"] = np.array(cautions)
    if out.exists() and not arguments.out:  # it may be another video's
        print(f"kept the earlier {out} as {set_aside(out)}")
    np.savez_compressed(out, **found)  # type: ignore[arg-type]
    print(f"wrote {out}")


if __name__ == "__main__":
    main()
