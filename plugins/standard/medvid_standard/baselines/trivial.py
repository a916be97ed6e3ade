"""Trivial baselines that any trained model must beat: a constant prediction, and forecasts from earlier visits."""

import contextlib
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.media.fan import find_crop
from medvid.media.sizes import frame_size
from medvid.statistics.forecasting import extrapolate_linearly, list_courses
from medvid.statistics.mixed_model import fit_mixed_model
from medvid_core.arrays import Floats
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_case_masks
from medvid_core.data.transforms import to_centred_pixels, to_unit_coordinates
from medvid_core.errors import DataError
from medvid_core.inference.running import Answers
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task, list_non_mask_outputs, task_of

MAX_CASES_READ = 10_000
"""The most training cases, evenly spread, that are read for a constant prediction: a million would take hours."""

_MAX_FRAMES_PER_CASE = 8
"""The most labelled frames of a case, evenly spread, that are read for a constant mask."""


class Constant(nn.Module):
    """Predicts the same for every video, regardless of its content.

    Args:
        values: name of an output -> its raw value for one clip or, for outputs with a value per frame, for one frame.
        per_frame: names of outputs with a value per frame.
    """

    def __init__(self, values: Mapping[str, Tensor], per_frame: Sequence[str]) -> None:
        super().__init__()
        self.names = tuple(values)
        self.per_frame = frozenset(per_frame)
        for index, value in enumerate(values.values()):
            self.register_buffer(f"value{index}", value)

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the same outputs for every clip."""
        num_clips, num_frames = batch["video"].shape[:2]
        outputs = {}
        for index, name in enumerate(self.names):
            value = self.get_buffer(f"value{index}")
            repeats = (num_clips, num_frames) if name in self.per_frame else (num_clips,)
            outputs[name] = value.expand(*repeats, *value.shape)
        return outputs


class VideoFreeConstant(Constant, Answers):
    """A constant prediction without masks or points. As an `Answers`, it predicts without decoding the video."""

    def __init__(self, values: Mapping[str, Tensor], per_frame: Sequence[str], outputs: Sequence[OutputSpec]) -> None:
        super().__init__(values, per_frame)
        self.outputs = outputs

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return the same probabilities, numbers or scores for every case and frame."""
        raw = self({"video": torch.empty(1, case.frames, 0)})
        return {output.name: task_of(output).activate(raw[output.name])[0].cpu() for output in self.outputs}


def constant(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> Constant | None:
    """Build the best constant prediction from the training cases.

    Masks: see `fit_constant_mask`. Classes: the log-frequency of each. Labels and grades: the log-odds of each.
    Numbers and points: the mean. Anomalies: the same score for all. None if a task has no constant prediction.
    """
    tasks = [task_of(output) for output in outputs]
    if not all(map(_has_constant_prediction, tasks)):
        return None
    values: dict[str, Tensor] = {}
    stride = max(1, math.ceil(len(training) / MAX_CASES_READ))
    subsample = training[::stride]
    for output in outputs:
        task = task_of(output)
        if task.belongs_to == "pixel":
            values[output.name] = fit_constant_mask(subsample, output, clip)
            continue
        has_points = any(output.name in case.points for case in training)
        known = collect_point_positions(subsample, output, clip) if has_points else task.known_values(training, output)
        values[output.name] = torch.from_numpy(task.constant(output, known)).float()
    per_frame_outputs = [output.name for output in outputs if task_of(output).belongs_to != "clip"]
    needs_frame_size = any(task.belongs_to == "pixel" or task.located for task in tasks)  # masks and points
    if needs_frame_size:
        return Constant(values, per_frame_outputs)
    return VideoFreeConstant(values, per_frame_outputs, outputs)


def _has_constant_prediction(task: Task) -> bool:
    """Whether a task predicts masks, or overrides `Task.constant`."""
    return task.belongs_to == "pixel" or type(task).constant is not Task.constant


def collect_point_positions(cases: Sequence[Case], output: OutputSpec, clip: ClipConfig) -> Floats:
    """Return the positions of points in the clips that show them [n,K,2], as fractions; NaN if unknown."""
    point_arrays = [np.empty((0, len(output.classes), 2))]
    for case in cases:
        if output.name not in case.points:
            continue
        with contextlib.suppress(DataError):  # damaged since training read it
            source_points = case.positions(output.name)[list(case.points[output.name])]
            box = find_visible_box(case, clip, image_size(case.streams["video"]))
            clip_pixels = to_centred_pixels(source_points, box, clip.size)
            point_arrays.append(to_unit_coordinates(clip_pixels, clip.size).numpy())
    return np.concatenate(point_arrays)


def find_visible_box(case: Case, clip: ClipConfig, size: tuple[int, int]) -> Box:
    """Return the region that clips show of a recording with a given height and width."""
    return find_crop(case, clip) or Box(0, 0, *size)


def find_best_threshold(frequency: Tensor) -> float:
    """Return the t for which the region ``frequency >= t`` has the largest expected Dice with the masks.

    Expected overlap and size are sums of the frequencies [H,W], so Dice is 2 Σ_region f / (|region| + Σ f), taken as
    the ratio of expectations.
    """
    sorted_frequencies = frequency.flatten().sort(descending=True).values
    sizes = torch.arange(1, len(sorted_frequencies) + 1)
    dice = 2 * sorted_frequencies.cumsum(0) / (sizes + sorted_frequencies.sum()).clamp(min=1e-12)
    return float(sorted_frequencies[dice.argmax()])


def _count_class_pixels(cases: Sequence[Case], num_classes: int, clip: ClipConfig) -> Tensor:
    """Return how often each class occurs at each pixel of a clip, [K,H,W], in a few labelled frames of each case."""
    counts = torch.zeros(num_classes, *clip.size)
    for case in cases:
        labelled_frames = [frame for frame in range(case.frames) if case.is_labelled(frame)]
        if not labelled_frames:
            continue
        num_read = min(_MAX_FRAMES_PER_CASE, len(labelled_frames))
        indices = np.linspace(0, len(labelled_frames) - 1, num_read).astype(int)
        try:
            size = frame_size(case)
            masks, _ = read_case_masks(case, [labelled_frames[index] for index in indices], size)
        except DataError:  # damaged since training read it
            continue
        cropped = find_visible_box(case, clip, size).cut(torch.from_numpy(masks))
        resized = F.interpolate(cropped[:, None], size=tuple(clip.size), mode="nearest-exact")[:, 0]
        counts += torch.stack([(resized == label).float().sum(0) for label in range(num_classes)])
    return counts


def fit_constant_mask(cases: Sequence[Case], output: OutputSpec, clip: ClipConfig) -> Tensor:
    """Return the logits [K,H,W] of the best constant mask, from up to eight labelled frames of each training case.

    A pixel belongs to a class if that occurred there often enough for the largest expected Dice; if two classes claim
    it, to the one that exceeds its threshold the most.
    """
    counts = _count_class_pixels(cases, num_classes=max(2, len(output.classes)), clip=clip)
    frequencies = (counts / counts.sum(0).clamp(min=1))[1:]  # without the background
    thresholds = torch.tensor([max(find_best_threshold(frequency), 1e-6) for frequency in frequencies])
    excess = frequencies / thresholds[:, None, None]
    labels = torch.where((excess >= 1).any(0), excess.argmax(0) + 1, 0)
    channel_labels = range(len(output.classes)) if len(output.classes) > 1 else (1,)
    one_hot = torch.stack([labels == label for label in channel_labels]).float()
    return one_hot * 40 - 20  # logits of ±20: confident, but finite


class HistoryForecast(Answers):
    """A forecast from only the measurements at a patient's earlier visits, without the video.

    Args:
        outputs: numbers for which every case has a history.
        forecast: returns the value of an output for a case.
    """

    def __init__(self, outputs: Sequence[OutputSpec], forecast: Callable[[Case, str], float]) -> None:
        super().__init__()
        self.outputs = outputs
        self.forecast = forecast

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return the forecast [1] for each output."""
        forecasts = {output.name: self.forecast(case, output.name) for output in self.outputs}
        return {name: torch.tensor([value], dtype=torch.float64) for name, value in forecasts.items()}


def _build_forecast(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], forecast: Callable[[Case, str], float]
) -> HistoryForecast | None:
    """Build a forecast if all outputs but masks are single numbers, of which every case has a history."""
    regression_outputs = list_non_mask_outputs(outputs)
    are_single = all(task_of(output).numeric and len(output.classes) == 1 for output in regression_outputs)
    have_history = all(case.history.get(output.name) for case in cases for output in regression_outputs)
    return HistoryForecast(regression_outputs, forecast) if regression_outputs and are_single and have_history else None


def carry_forward(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> HistoryForecast | None:
    """Build the predictor that repeats the last value."""

    def get_last_value(case: Case, name: str) -> float:
        _, value = case.history[name][-1]
        return value

    return _build_forecast(scored, outputs, get_last_value)


def trend(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> HistoryForecast | None:
    """Build the predictor that extends each patient's straight line to ``visit_time``, or repeats a single value."""
    return _build_forecast(
        scored, outputs, lambda case, name: extrapolate_linearly(case.history[name], float(case.visit_time))
    )


def mixed_model(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> HistoryForecast | None:
    """Build the forecast of a linear mixed model; None if too few training patients have several measurements."""
    names = [output.name for output in list_non_mask_outputs(outputs)]
    model_by_output = {}
    for name in names:
        model = fit_mixed_model(list_courses(training, name))
        if model:
            model_by_output[name] = model

    def forecast(case: Case, name: str) -> float:
        return model_by_output[name].forecast(case.history[name], float(case.visit_time))

    return _build_forecast(scored, outputs, forecast) if len(model_by_output) == len(names) else None
