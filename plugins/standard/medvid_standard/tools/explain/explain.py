"""Explain the prediction of a trained model for a video: where and when it sees the evidence."""

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from safetensors.torch import save_file
from torch import Tensor, nn

from medvid.own.copying import copy_module
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.cautions import note_adapted, unlike_training
from medvid.prediction.gate import Withheld
from medvid.prediction.pipeline import thin_and_adapt
from medvid.prediction.predictor import Predictor
from medvid.prediction.windows import Windows
from medvid.settings.datasets import check_words
from medvid.system.progress import Progress
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Case
from medvid_core.data.geometry import resize_affine
from medvid_core.errors import ConfigError, did_you_mean, quoted
from medvid_core.inference.blending import Blend
from medvid_core.io.json import write_json
from medvid_core.metrics import WEIGHTED
from medvid_standard.tools.explain.attribution import (
    CLOSED,
    COARSE,
    METHODS,
    Asked,
    Method,
    Question,
    ask,
    differentiable,
    explained_output,
    predicted_question,
)

MAPS_FILE, RECORD_FILE = "explanation.safetensors", "explanation.json"

_MOST_VALUES = 2**25
"""For a model with a rate, the maps of a long recording are reduced until they hold no more values than this."""


@dataclass(frozen=True)
class Explanation:
    """The evidence for an answer in a video.

    Attributes:
        question: what was asked.
        answer: its probability, or the number; NaN if it is withheld.
        predicted: whether the question is about the model's prediction, rather than a class asked for by name.
        maps: by stream, float [T,h,w] in model pixels, or fewer for a long recording.
        affine: [3,3], from the pixels of the source to those of the maps.
        source_size: height and width of the video in pixels.
        windows: how many windows the video was cut into.
        attributed: sum of all maps, the mean over windows; None if it has no meaning.
        difference: what that sum should be; None if it has no meaning.
        gap: the largest difference between the two in any window.
        largest_difference: the largest size of what the sum should be in any window. In the mean, signs may cancel.
        map_sizes: by stream, frames, height and width of a window's maps before they were enlarged to the size of the
            clip; empty if they were not.
        adaptation: what was done to the video for the network; ``affine`` includes it.
        withheld: why the answer is not given; empty if it is.
    """

    question: Question
    answer: float
    predicted: bool
    maps: Mapping[str, Tensor]
    affine: Tensor
    source_size: tuple[int, int]
    windows: int
    attributed: float | None = None
    difference: float | None = None
    gap: float | None = None
    map_sizes: Mapping[str, tuple[int, int, int]] = field(default_factory=dict)
    largest_difference: float = field(default=0.0, kw_only=True)
    adaptation: Adaptation = field(default_factory=Adaptation, kw_only=True)
    withheld: str = field(default="", kw_only=True)

    @property
    def coarse(self) -> list[str]:
        """Height and width of maps that are too coarse to localise, each once."""
        sizes = dict.fromkeys((height, width) for _, height, width in self.map_sizes.values())
        return [f"{height}x{width}" for height, width in sizes if min(height, width) < COARSE]


def explain(
    model_or_run: nn.Module | Path | str,
    path: Path | str,
    out: Path | str = "explanations",
    *,
    wanted: str = "",
    output: str = "",
    method: str = "grad-cam",
    overlap: int = 0,
    cache: Path | str = "",
    settings: Sequence[str] = (),
) -> list[Path]:
    """Explain a model's predictions for a video, a folder of frames, a folder of either, or a data set.

    Each case gets a folder with, for each stream, a video and a sheet of stills that show the evidence for what is
    asked, ``explanation.json`` and ``explanation.safetensors`` (the maps).

    Args:
        model_or_run: a model made by medvid, a run directory, or a model file.
        path: what to explain.
        out: folder to write to.
        wanted: the class asked for, see `medvid_standard.tools.explain.attribution.ask`; empty: the class predicted
            for each video.
        output: the output to explain; empty: the only one that can be explained.
        method: ``grad-cam`` or ``integrated-gradients``.
        overlap: frames that neighbouring windows share; 0 for as many as in the model's run.
        cache: folder of prepared videos, for models whose videos are prepared; empty: the user's own.
        settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``, if the layout alone does not determine how ``path`` is
            read; ``clip.adapt=false`` to show the videos to the network as they are.

    Returns:
        The folder of each case.

    Raises:
        ConfigError: the model, output, class or method do not fit; or several
            data sets know the layout of ``path``, or a setting does not fit.
        CheckpointError: the model cannot be loaded. DataError: nothing to explain; or ``out`` holds explanations of
            some of the cases; or, raised after all others are written, some cases cannot be read.
    """
    check_words([word for word in settings if not word.startswith("clip.adapt=")])  # before the model is loaded
    predictor = _one_model(model_or_run)
    info, progress = predictor.info, predictor.progress
    chosen = explained_output(info, output)
    constants = Withheld.for_model(predictor.model)
    if constants.covers(chosen):
        raise ConfigError(f"There is no answer to explain. {' '.join(constants.select(chosen).describe())}")
    if wanted == "" and chosen.task == "regression" and len(chosen.classes) > 1:
        raise ConfigError(
            f"Output {chosen.name!r} has several numbers: say which with --class ({', '.join(chosen.classes)})."
        )
    question = ask(chosen, wanted) if wanted else None
    if method not in METHODS:
        raise ConfigError(
            f"--method {method}: there is no such method.{did_you_mean(method, METHODS)} Known: {', '.join(METHODS)}."
        )
    asked = Asked(predictor.model)
    how = METHODS[method](asked, info)
    videos = predictor.open(path, settings=settings, overlap=overlap, cache=cache)
    predictor = videos.predictor  # with the crop that the settings ask for

    def write(case: Case, folder: Path) -> None:
        adaptation = _choose_adaptation(predictor, case, videos.windows)
        windows = replace(videos.windows, batch_size=1).with_adaptation(adaptation)
        answers = predictor.answers(case, windows, [chosen])
        predicted = answers[chosen.name]
        asked.question = question or predicted_question(chosen, answers.get(chosen.name + WEIGHTED, predicted))
        thinned = thin_and_adapt(predictor.info, case, windows)
        found = explain_case(asked, how, thinned.video, thinned.windows, predicted, question is None, progress)
        withheld = predictor.predict(case, videos.windows).withheld if chosen.task == "regression" else constants
        found = _withhold_answer(found, withheld)
        progress.say(f"{case.case_id}: {answer_line(found)}{_size_words(found)}")
        for line in _list_notes(case, found):
            progress.note(f"{case.case_id}: {line}")
        if unlike := unlike_training(predictor.info, case, [adaptation]).caution:
            progress.say(f"caution  {case.case_id}: {unlike}")
        cautions = [*predictor.cautions(decides=False), *filter(None, [unlike])]
        more = {"model": info.name, "overlap": overlap, "cautions": cautions}
        write_explanation(folder, thinned.video, found, how, method, more)

    made = {"overlap": overlap, "data": list(settings), "output": output, "wanted": wanted, "method": method}
    return videos.write_folders(out, "explanation", write, **made)


def _choose_adaptation(predictor: Predictor, case: Case, windows: Windows) -> Adaptation:
    """Return the adaptation that ``predict`` chooses. If the model has masks too, they decide the orientation."""
    first = next(predictor.masks(case, windows), None) if predictor.info.form or windows.clip.adapt else None
    adaptation = first.adaptation if first else predictor.choose_adaptations(case, windows)[0]
    return replace(adaptation, stretches=())  # an explanation covers the video as a whole


def _withhold_answer(found: Explanation, withheld: Withheld) -> Explanation:
    """Return the explanation without its answer, if ``predict`` does not give that. The maps stay."""
    names = Withheld.name_answers(found.question.output)
    reason = withheld.get(names[found.question.number if len(names) > 1 else 0])
    return replace(found, answer=math.nan, withheld=reason) if reason else found


def _list_notes(case: Case, found: Explanation) -> list[str]:
    return list(filter(None, [note_adapted(case, found.adaptation.summary), *doubts(found)]))


def _one_model(model_or_run: nn.Module | Path | str) -> Predictor:
    """Load a private copy of the model, which may be hooked and needs no gradients of its parameters."""
    predictor = Predictor.load(copy_module(model_or_run), progress=True)
    if predictor.is_ensemble:
        remedy = f"Name one run: {quoted(predictor.stored.runs[0])}" if predictor.loaded else "Choose one of them"
        raise ConfigError(f"One model is explained, not the mean of several. {remedy}.")
    predictor.model.requires_grad_(False)
    return predictor


def explain_case(
    asked: Asked,
    method: Method,
    case: Case,
    windows: Windows,
    predicted: Tensor,
    default: bool,
    progress: Progress,
) -> Explanation:
    """Attribute every window of a video, and blend them in time like predictions.

    Args:
        asked: the model, in evaluation mode, and the question.
        method: how to attribute.
        case: the video; for a model with a rate, its analysed frames.
        windows: how it is cut and read.
        predicted: the model's prediction for it, [K].
        default: whether the question is about the predicted answer.
        progress: shows a bar.

    Raises:
        DataError: a frame cannot be read.
    """
    windows = replace(windows, whole_clip=True)
    starts, weights = windows.starts(case.frames), windows.weights
    size = _choose_map_size(case, windows)
    blends: dict[str, Blend] = {}
    sums: list[tuple[float, float]] = []
    sample: dict[str, Any] = {}
    for start in progress.track(starts, f"windows of {case.case_id}"):
        sample = windows.read(case, start)
        with differentiable(asked):
            one = method.attribute(to_device(collate([sample]), windows.device))
        for name, maps in one.maps.items():
            kept = maps if size == windows.clip.size else _reduce(maps, size, keeps_sum=one.attributed is not None)
            blends.setdefault(name, Blend()).add_window(start, kept, weights, case.frames, windows.clip.stride)
        if one.attributed is not None and one.difference is not None:
            sums.append((one.attributed, one.difference))
    height, width = sample["source_size"].tolist()
    return Explanation(
        question=asked.question,
        answer=asked.question.answer(predicted),
        predicted=default,
        maps={name: _all_frames(blend, case, windows.clip.stride) for name, blend in blends.items()},
        affine=resize_affine(windows.clip.size, size) @ sample["affine"],
        source_size=(height, width),
        windows=len(starts),
        map_sizes=one.sizes,
        adaptation=windows.adaptation or Adaptation(),
        attributed=fmean(total for total, _ in sums) if sums else None,
        difference=fmean(expected for _, expected in sums) if sums else None,
        gap=max((abs(total - expected) for total, expected in sums), default=None),
        largest_difference=max((abs(expected) for _, expected in sums), default=0.0),
    )


def _choose_map_size(case: Case, windows: Windows) -> tuple[int, int]:
    height, width = windows.clip.size
    scale = math.sqrt(_MOST_VALUES / (case.frames * height * width))
    if not windows.clip.rate or scale >= 1:
        return windows.clip.size
    return max(1, int(scale * height)), max(1, int(scale * width))


def _reduce(maps: Tensor, size: tuple[int, int], keeps_sum: bool) -> Tensor:
    """Reduce maps [T,H,W]. Each new pixel holds the sum of the pixels that fall into it, or else their mean."""
    if not keeps_sum:
        return F.adaptive_avg_pool2d(maps.cpu(), size)
    rows, columns = (
        F.one_hot(torch.arange(old) * new // old).to(maps) for old, new in zip(maps.shape[1:], size, strict=True)
    )
    return rows.T @ maps @ columns


def _all_frames(blend: Blend, case: Case, stride: int) -> Tensor:
    """Return the blended maps of all frames, [T,h,w].

    With ``clip.windows``, a frame that the stride skips keeps the map before it, and frames between windows have none.
    """
    frames, maps = blend.pop_before(case.frames)
    assert maps is not None  # a case has at least one frame
    found = maps.new_zeros(case.frames, *maps.shape[1:])
    for frame, one in zip(frames, maps, strict=True):
        found[frame : frame + stride] = one
    return found


def answer_line(found: Explanation) -> str:
    """Return what is explained, in words."""
    question = found.question
    if found.withheld:
        return f"{question.output.name}: {question.words} is withheld, because {found.withheld}"
    why = " (predicted)" if found.predicted else ""
    if question.output.task == "regression":
        several = len(question.output.classes) > 1 or question.negated
        name = f"{question.output.name}: {question.words}" if several else question.output.name
        return f"{name} {found.answer:.3g}{why}"
    return f"{question.output.name}: {question.words}, probability {found.answer:.2f}{why}"


def _size_words(found: Explanation) -> str:
    """Return the size of a window's maps, as the end of a line; empty if they were not enlarged."""
    sizes = {stream: "x".join(map(str, size)) for stream, size in found.map_sizes.items()}
    each = [f"{stream} {size}" for stream, size in sizes.items()] if len(set(sizes.values())) > 1 else sizes.values()
    return f", maps {', '.join(dict.fromkeys(each))} (frames x height x width)" if sizes else ""


def doubts(found: Explanation) -> list[str]:
    """Return warnings to read before trusting the maps."""
    lines = []
    if found.coarse:
        lines.append(
            f"maps of {' and '.join(found.coarse)} places (height x width) are too coarse to say where. Train with a "
            "larger clip.size, or use --method integrated-gradients"
        )
    if not any(bool(maps.any()) for maps in found.maps.values()):
        opposite = replace(found.question, negated=not found.question.negated)
        other = quoted(f"--class={opposite.words}")  # a class such as -ve must not become an option
        lines.append(f"nothing speaks for {found.question.words}; ask what speaks against it with {other}")
    elif found.gap is not None and found.gap > CLOSED * found.largest_difference:
        lines.append(
            f"the maps of a window add up to {found.gap:.3g} more or less than they should (the mean is "
            f"{found.difference:.3g}): gradients vary too much between baseline and clip to be reliable"
        )
    return lines


def _unit(question: Question) -> str:
    return question.output.name if question.output.task == "regression" else "log odds"


def _heat_lines(found: Explanation, how: Method, stream: str) -> tuple[list[str], str]:
    """Return the caption of a video, and what its curve shows."""
    of = f" ({stream})" if len(found.maps) > 1 else ""
    maps, question, unit = found.maps[stream], found.question, _unit(found.question)
    pro, con = "speaks for it", "speaks against it"
    if question.output.task == "regression":
        pro, con = ("lowers it", "raises it") if question.negated else ("raises it", "lowers it")
    colours = f"orange {pro}, blue {con}" if how.signed else f"orange {pro}"
    notes = [] if bool(maps.any()) else [f"nothing in this video {pro}"]
    if found.coarse:
        notes.append(f"{' and '.join(found.coarse)} places: too coarse to say where")
    curve = f"what a frame adds, {unit}" if how.signed else "strongest place of a frame"
    return [answer_line(found), f"{how.title}{of}: {colours}", *notes], curve


def write_explanation(
    folder: Path, case: Case, found: Explanation, how: Method, method: str, more: Mapping[str, Any]
) -> None:
    """Write all results of a case.

    Args:
        folder: where to write; created if necessary.
        case: the video.
        found: its explanation.
        how: the method, as configured.
        method: its name.
        more: further entries for the record.

    Raises:
        DataError: a frame cannot be read.
    """
    from medvid.system.file_names import safe_names
    from medvid_standard.tools.explain.heat import Heat, write_heat

    folder.mkdir(parents=True, exist_ok=True)
    question = found.question
    streams: dict[str, Any] = {}
    ends = [f"-{stream}" if len(found.maps) > 1 else "" for stream in found.maps]
    names = safe_names([f"{question.words}-{method}{end}".replace(" ", "-") for end in ends])
    for name, (stream, maps) in zip(names, found.maps.items(), strict=True):
        heat = Heat(maps, how.signed, found.affine, found.source_size, adaptation=found.adaptation)
        words, curve = _heat_lines(found, how, stream)
        write_heat(folder / name, case, heat, words, curve)
        streams[stream] = {
            "video": f"{name}.webm",
            "stills": f"{name}.png",
            "map_size": list(found.map_sizes.get(stream, maps.shape)),
            "unit": float(maps.abs().max()),
            "sum": float(maps.double().sum()),
            "frame_maximum": maps.flatten(1).amax(1).tolist(),
            "frame_sum": maps.double().flatten(1).sum(1).tolist(),
        }
    times = case.times_of(np.arange(case.frames))
    kind = "number" if question.output.task == "regression" else "probability"
    value = {kind: None, "withheld": found.withheld} if found.withheld else {kind: found.answer}
    record = {
        "case_id": case.case_id,
        "frames": case.frames,
        "frame_index": list(case.source_frames) or list(range(case.frames)),
        "time_s": [None if math.isnan(time) else round(time, 6) for time in times.tolist()],
        **more,
        "output": question.output.name,
        "task": question.output.task,
        "class": question.words,
        "is_predicted": found.predicted,
        **value,
        "explains": _unit(question),
        "method": method,
        "settings": how.settings(),
        "windows": found.windows,
        "streams": streams,
        "affine": found.affine.tolist(),
        "notes": _list_notes(case, found),
    }
    if found.gap is not None:
        record["completeness"] = {"sum": found.attributed, "expected": found.difference, "largest_gap": found.gap}
    write_json(folder / RECORD_FILE, record)
    _write_maps(folder / MAPS_FILE, found)


def _write_maps(path: Path, found: Explanation) -> None:
    """Write maps as float16 [T,h,w]: as fractions of their maximum, since single pixels are too small for float16."""
    maps = {name: (value / (value.abs().max() or 1.0)).half().contiguous() for name, value in found.maps.items()}
    units = {f"{name}/unit": str(float(value.abs().max())) for name, value in found.maps.items()}
    save_file(maps, os.fspath(path), metadata={**units, "class": found.question.words})
