"""Explain a trained model's prediction for a video with attribution maps over space and time.

`explain` is the entry point of ``medvid-run explain``. For each video it:

1. predicts as ``predict`` does, and chooses the *target*: the class that the user named, or else the predicted one;
2. cuts the video into windows, attributes each with Grad-CAM or integrated gradients, and blends the maps of
   overlapping windows in time (`explain_case`);
3. writes an overlay video, a sheet of stills, the maps and a JSON record (`write_explanation`).

A prediction is *withheld* if medvid knows it to be unreliable and does not report it; its maps are still written.
The methods are in `medvid_standard.tools.explain.attribution`; captions and file contents are in
`medvid_standard.tools.explain.explanation`.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.own.copying import copy_module
from medvid.prediction.adaptation import Adaptation
from medvid.prediction.cautions import describe_adaptation, detect_distribution_shift
from medvid.prediction.pipeline import subsample_and_normalise
from medvid.prediction.predictor import Predictor
from medvid.prediction.windows import Windows
from medvid.prediction.withholding import Withheld
from medvid.settings.datasets import require_dataset_overrides
from medvid.system.progress import Progress
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Case
from medvid_core.data.geometry import make_resize_affine
from medvid_core.errors import ConfigError, did_you_mean, shell_quote
from medvid_core.inference.blending import WindowBlender
from medvid_core.io.json import write_json
from medvid_core.metrics import WEIGHTED_SUFFIX
from medvid_core.specs import OutputSpec
from medvid_standard.tools.explain.attribution import (
    COMPLETENESS_TOLERANCE,
    METHODS,
    AttributionMethod,
    AttributionTarget,
    TargetScorer,
    choose_predicted_target,
    enable_gradients,
    parse_target,
    select_output,
)
from medvid_standard.tools.explain.explanation import (
    Explanation,
    describe_prediction,
    format_map_sizes,
    make_captions,
    make_record,
    write_maps,
)

MAPS_FILE = "explanation.safetensors"
RECORD_FILE = "explanation.json"

_MAX_MAP_VALUES = 2**25
"""For a model with a fixed frame rate, the maps of a long recording are downscaled to at most this many values."""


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
        wanted: the class to explain, see `attribution.parse_target`; empty: the class predicted for each video.
        output: the output to explain; empty: the only one that can be explained.
        method: ``grad-cam`` or ``integrated-gradients``.
        overlap: frames that neighbouring windows share; 0 for as many as in the model's run.
        cache: folder of prepared videos, for models whose videos are prepared; empty: the user's own.
        settings: ``dataset=NAME`` and ``dataset.KEY=VALUE``, if the layout alone does not determine how ``path`` is
            read; ``clip.adapt=false`` to turn test-time normalisation off.

    Returns:
        The folder of each case.

    Raises:
        ConfigError: the model, output, class or method do not fit; or ``path`` matches several data set layouts; or
            a setting does not fit.
        CheckpointError: the model cannot be loaded. DataError: nothing to explain; or ``out`` holds explanations of
            some of the cases; or, raised after all others are written, some cases cannot be read.
    """
    # Check the settings before the model is loaded, so that a mistake is reported at once.
    require_dataset_overrides([override for override in settings if not override.startswith("clip.adapt=")])
    predictor = _load_single_model(model_or_run)
    output_spec = select_output(predictor.info, output)
    _require_reported_output(predictor, output_spec)
    target = _parse_requested_target(output_spec, wanted)
    if method not in METHODS:
        raise ConfigError(
            f"--method {method}: there is no such method.{did_you_mean(method, METHODS)} Known: {', '.join(METHODS)}."
        )
    scorer = TargetScorer(predictor.model)
    attributor = METHODS[method](scorer, predictor.info)
    videos = predictor.open(path, settings=settings, overlap=overlap, cache=cache)
    explainer = _VideoExplainer(
        predictor=videos.predictor,  # unlike ``predictor``, it crops the videos as the settings say
        windows=videos.windows,
        output=output_spec,
        requested_target=target,
        scorer=scorer,
        attributor=attributor,
        method_name=method,
        extra_record={"model": predictor.info.name, "overlap": overlap},
    )
    options = {"overlap": overlap, "data": list(settings), "output": output, "wanted": wanted, "method": method}
    return videos.write_folders(out, "explanation", explainer.write, **options)


def _load_single_model(model_or_run: nn.Module | Path | str) -> Predictor:
    """Load a private copy of the model, which may be hooked and needs no gradients of its parameters."""
    predictor = Predictor.load(copy_module(model_or_run), progress=True)
    if predictor.is_ensemble:
        remedy = f"Name one run: {shell_quote(predictor.stored.runs[0])}" if predictor.loaded else "Choose one of them"
        raise ConfigError(f"One model is explained, not the mean of several. {remedy}.")
    predictor.model.requires_grad_(False)
    return predictor


def _require_reported_output(predictor: Predictor, output: OutputSpec) -> None:
    """Raise `ConfigError` if the model's predictions for this output are withheld for every video."""
    withheld = Withheld.for_model(predictor.model)
    if withheld.covers(output):
        raise ConfigError(f"There is no prediction to explain. {' '.join(withheld.select(output).describe())}")


def _parse_requested_target(output: OutputSpec, wanted: str) -> AttributionTarget | None:
    """Return the target that ``--class`` names; None if it is empty, so that each video's prediction is explained."""
    if wanted:
        return parse_target(output, wanted)
    if output.task == "regression" and len(output.classes) > 1:
        raise ConfigError(
            f"Output {output.name!r} has several numbers: say which with --class ({', '.join(output.classes)})."
        )
    return None


@dataclass(frozen=True, kw_only=True)
class _VideoExplainer:
    """Explains one video after another, with the same model, method and settings.

    Attributes:
        predictor: the model.
        windows: how videos are cut into windows and read.
        output: the output to explain.
        requested_target: the class that the user named; None for the one predicted for each video.
        scorer: wraps the model for ``attributor``. Its target is set for each video.
        attributor: the attribution method, which the user calls ``method_name``.
        extra_record: further entries for each ``explanation.json``.
    """

    predictor: Predictor
    windows: Windows
    output: OutputSpec
    requested_target: AttributionTarget | None
    scorer: TargetScorer
    attributor: AttributionMethod
    method_name: str
    extra_record: Mapping[str, Any]

    def write(self, case: Case, folder: Path) -> None:
        """Explain a video, print the result and its warnings, and write its files into ``folder``."""
        progress = self.predictor.progress
        adaptation = _choose_adaptation(self.predictor, case, self.windows)
        analysed_video, explanation = self._attribute(case, adaptation)
        explanation = _withhold_prediction(explanation, self._find_withheld(case))

        progress.say(f"{case.case_id}: {describe_prediction(explanation)}{format_map_sizes(explanation)}")
        for line in _list_notes(case, explanation):
            progress.note(f"{case.case_id}: {line}")
        shift_warning = detect_distribution_shift(self.predictor.info, case, [adaptation]).caution
        if shift_warning:
            progress.say(f"caution  {case.case_id}: {shift_warning}")
        cautions = list(self.predictor.cautions(decides=False))
        if shift_warning:
            cautions.append(shift_warning)
        extra_record = {**self.extra_record, "cautions": cautions}
        write_explanation(folder, analysed_video, explanation, self.attributor, self.method_name, extra_record)

    def _attribute(self, case: Case, adaptation: Adaptation) -> tuple[Case, Explanation]:
        """Predict, choose the target, and attribute it. Return the video at the model's frame rate, and its maps."""
        windows = replace(self.windows, batch_size=1).with_adaptation(adaptation)
        predictions = self.predictor.answers(case, windows, [self.output])
        prediction = predictions[self.output.name]
        weighted_prediction = predictions.get(self.output.name + WEIGHTED_SUFFIX, prediction)
        self.scorer.target = self.requested_target or choose_predicted_target(self.output, weighted_prediction)
        subsampled = subsample_and_normalise(self.predictor.info, case, windows)
        explanation = explain_case(
            self.scorer,
            self.attributor,
            subsampled.video,
            subsampled.windows,
            prediction,
            is_predicted_target=self.requested_target is None,
            progress=self.predictor.progress,
        )
        return subsampled.video, explanation

    def _find_withheld(self, case: Case) -> Withheld:
        """Return the predictions that are withheld for this video."""
        if self.output.task == "regression":  # it may be withheld for this video alone, as only a full prediction shows
            return self.predictor.predict(case, self.windows).withheld
        return Withheld.for_model(self.predictor.model)


def _choose_adaptation(predictor: Predictor, case: Case, windows: Windows) -> Adaptation:
    """Return the test-time normalisation that ``predict`` would use for this video.

    If the model also segments, its masks decide the orientation, so the normalisation is taken from its first masks.
    """
    may_normalise = predictor.info.form or windows.clip.adapt
    first_masks = next(predictor.masks(case, windows), None) if may_normalise else None
    adaptation = first_masks.adaptation if first_masks else predictor.choose_adaptations(case, windows)[0]
    # Use one normalisation for the whole video, not one for each segment.
    return replace(adaptation, segment_adaptations=())


def _withhold_prediction(explanation: Explanation, withheld: Withheld) -> Explanation:
    """Return the explanation without its predicted value, if ``predict`` withholds that. The maps are kept."""
    value_names = Withheld.list_value_names(explanation.target.output)
    value_index = explanation.target.index if len(value_names) > 1 else 0
    reason = withheld.get(value_names[value_index])
    return replace(explanation, prediction=math.nan, withheld=reason) if reason else explanation


class _WindowSum(NamedTuple):
    """The sum of one window's maps, and what it should be: the window's score minus the baseline's (completeness)."""

    total: float
    expected: float


def explain_case(
    scorer: TargetScorer,
    method: AttributionMethod,
    case: Case,
    windows: Windows,
    predicted: Tensor,
    is_predicted_target: bool,
    progress: Progress,
) -> Explanation:
    """Attribute every window of a video, and blend them in time like predictions.

    Args:
        scorer: the model, in evaluation mode, and the target.
        method: how to attribute.
        case: the video; for a model with a rate, its analysed frames.
        windows: how it is cut and read.
        predicted: the model's prediction for it, [K].
        is_predicted_target: whether the target is the model's own prediction.
        progress: shows a bar.

    Raises:
        DataError: a frame cannot be read.
    """
    windows = replace(windows, is_video_level=True)
    starts = windows.starts(case.frames)
    weights = windows.weights
    size = _choose_map_size(case, windows)
    blenders: dict[str, WindowBlender] = {}
    window_sums: list[_WindowSum] = []
    sample: dict[str, Any] = {}
    for start in progress.track(starts, f"windows of {case.case_id}"):
        sample = windows.read(case, start)
        with enable_gradients(scorer):
            attribution = method.attribute(to_device(collate([sample]), windows.device))
        for stream, maps in attribution.maps.items():
            if size != windows.clip.size:
                maps = _downscale_maps(maps, size, keeps_sum=attribution.attribution_sum is not None)
            blender = blenders.setdefault(stream, WindowBlender())
            blender.add_window(start, maps, weights, case.frames, windows.clip.stride)
        if attribution.attribution_sum is not None and attribution.expected_sum is not None:
            window_sums.append(_WindowSum(total=attribution.attribution_sum, expected=attribution.expected_sum))
    # The last window's sample and attribution stand for all: sizes and affine are the same in each.
    height, width = sample["source_size"].tolist()
    video_maps = {
        stream: _collect_frame_maps(blender, case, windows.clip.stride) for stream, blender in blenders.items()
    }
    explanation = Explanation(
        target=scorer.target,
        prediction=scorer.target.select_prediction(predicted),
        is_predicted_target=is_predicted_target,
        maps=video_maps,
        affine=make_resize_affine(windows.clip.size, size) @ sample["affine"],
        source_size=(height, width),
        num_windows=len(starts),
        map_sizes=attribution.map_sizes,
        adaptation=windows.adaptation or Adaptation(),
    )
    return _add_completeness(explanation, window_sums) if window_sums else explanation


def _add_completeness(explanation: Explanation, window_sums: Sequence[_WindowSum]) -> Explanation:
    """Return the explanation with the statistics of its completeness check."""
    return replace(
        explanation,
        attribution_sum=fmean(window.total for window in window_sums),
        expected_sum=fmean(window.expected for window in window_sums),
        completeness_error=max(abs(window.total - window.expected) for window in window_sums),
        largest_expected_sum=max(abs(window.expected) for window in window_sums),
    )


def _choose_map_size(case: Case, windows: Windows) -> tuple[int, int]:
    """Return the height and width at which maps are kept: the clip's, or less; see `_MAX_MAP_VALUES`."""
    height, width = windows.clip.size
    scale = math.sqrt(_MAX_MAP_VALUES / (case.frames * height * width))
    if not windows.clip.rate or scale >= 1:
        return windows.clip.size
    return max(1, int(scale * height)), max(1, int(scale * width))


def _downscale_maps(maps: Tensor, size: tuple[int, int], keeps_sum: bool) -> Tensor:
    """Reduce maps [T,H,W]. Each new pixel holds the sum of the pixels that fall into it, or else their mean."""
    if not keeps_sum:
        return F.adaptive_avg_pool2d(maps.cpu(), size)
    # One-hot matrices [old,new] assign each old row and column to a new one, so the products sum the pixels.
    rows, columns = (
        F.one_hot(torch.arange(old) * new // old).to(maps) for old, new in zip(maps.shape[1:], size, strict=True)
    )
    return rows.T @ maps @ columns


def _collect_frame_maps(blender: WindowBlender, case: Case, stride: int) -> Tensor:
    """Return the blended maps of all frames, [T,h,w].

    With ``clip.windows``, a frame that the stride skips keeps the map before it, and frames between windows have none.
    """
    frames, maps = blender.pop_before(case.frames)
    assert maps is not None  # a case has at least one frame
    all_maps = maps.new_zeros(case.frames, *maps.shape[1:])
    for frame, frame_map in zip(frames, maps, strict=True):
        all_maps[frame : frame + stride] = frame_map
    return all_maps


def _list_notes(case: Case, explanation: Explanation) -> list[str]:
    notes = [describe_adaptation(case, explanation.adaptation.summary), *list_map_warnings(explanation)]
    return [note for note in notes if note]


def list_map_warnings(explanation: Explanation) -> list[str]:
    """Return warnings to read before trusting the maps."""
    lines = []
    error = explanation.completeness_error
    is_incomplete = error is not None and error > COMPLETENESS_TOLERANCE * explanation.largest_expected_sum
    are_maps_empty = not any(bool(maps.any()) for maps in explanation.maps.values())
    if explanation.coarse_sizes:
        lines.append(
            f"Maps of {' and '.join(explanation.coarse_sizes)} cells (height x width) are too coarse to say where. "
            "Train with a larger clip.size, or use --method integrated-gradients."
        )
    if are_maps_empty:
        opposite = replace(explanation.target, negated=not explanation.target.negated)
        opposite_option = shell_quote(f"--class={opposite.label}")  # a class such as -ve must not become an option
        lines.append(
            f"Nothing speaks for {explanation.target.label}; ask what speaks against it with {opposite_option}."
        )
    elif is_incomplete:
        lines.append(
            f"The maps of a window add up to {explanation.completeness_error:.3g} more or less than they should (the "
            f"mean is {explanation.expected_sum:.3g}): gradients vary too much between baseline and clip to be "
            "reliable."
        )
    return lines


def write_explanation(
    folder: Path,
    case: Case,
    explanation: Explanation,
    attributor: AttributionMethod,
    method: str,
    extra_record: Mapping[str, Any],
) -> None:
    """Write all results of a case.

    Args:
        folder: where to write; created if necessary.
        case: the video.
        explanation: its explanation.
        attributor: the method, as configured.
        method: its name.
        extra_record: further entries for the record.

    Raises:
        DataError: a frame cannot be read.
    """
    from medvid.system.file_names import make_safe_names
    from medvid_standard.tools.explain.heat_map import HeatMap, write_heat

    folder.mkdir(parents=True, exist_ok=True)
    target = explanation.target
    streams: dict[str, Any] = {}
    suffixes = [f"-{stream}" if len(explanation.maps) > 1 else "" for stream in explanation.maps]
    names = make_safe_names([f"{target.label}-{method}{suffix}".replace(" ", "-") for suffix in suffixes])
    for name, (stream, maps) in zip(names, explanation.maps.items(), strict=True):
        heat = HeatMap(
            maps, attributor.signed, explanation.affine, explanation.source_size, adaptation=explanation.adaptation
        )
        caption_lines, curve = make_captions(explanation, attributor, stream)
        write_heat(folder / name, case, heat, caption_lines, curve)
        streams[stream] = {
            "video": f"{name}.webm",
            "stills": f"{name}.png",
            "map_size": list(explanation.map_sizes.get(stream, maps.shape)),
            "unit": float(maps.abs().max()),
            "sum": float(maps.double().sum()),
            "frame_maximum": maps.flatten(1).amax(1).tolist(),
            "frame_sum": maps.double().flatten(1).sum(1).tolist(),
        }
    notes = _list_notes(case, explanation)
    record = make_record(case, explanation, attributor, method, streams, extra_record, notes)
    write_json(folder / RECORD_FILE, record)
    write_maps(folder / MAPS_FILE, explanation)
