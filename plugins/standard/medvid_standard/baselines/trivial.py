"""The trivial baseline that any trained model must beat: the same prediction for every video.

`constant` fits it to the training cases. A *raw* value is what a network would output, before any activation: logits
for classes and masks. Masks and points are fitted as clips show them, that is, cropped and resized to ``clip.size``.

Shapes: K classes or points, and clip frames of H x W pixels.
"""

import contextlib
import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.media.fan import find_crop
from medvid.media.sizes import frame_size
from medvid_core.arrays import Floats
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_case_masks
from medvid_core.data.transforms import to_centred_pixels, to_unit_coordinates
from medvid_core.errors import DataError
from medvid_core.inference.running import Answers
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task, task_of

MAX_CASES_READ = 10_000
"""The most training cases, evenly spread, that are read for a constant prediction: a million would take hours."""

_MAX_FRAMES_PER_CASE = 8
"""The most labelled frames of a case, evenly spread, that are read for a constant mask."""

_MASK_LOGIT = 20
"""The magnitude of the logits of a constant mask: confident, but finite."""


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
    """A constant prediction without masks or points. The base `Answers` lets the evaluation skip decoding videos."""

    def __init__(self, values: Mapping[str, Tensor], per_frame: Sequence[str], outputs: Sequence[OutputSpec]) -> None:
        super().__init__(values, per_frame)
        self.outputs = outputs

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return the same probabilities, numbers or scores for every case and frame."""
        video_without_pixels = torch.empty(1, case.frames, 0)  # `forward` reads only the numbers of clips and frames
        raw = self({"video": video_without_pixels})
        return {output.name: task_of(output).activate(raw[output.name])[0].cpu() for output in self.outputs}


def constant(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> Constant | None:
    """Build the best constant prediction from the training cases.

    Masks: see `fit_constant_mask`. Classes: the log-frequency of each. Labels and grades: the log-odds of each.
    Numbers and points: the mean. Anomalies: the same score for all. None if a task has no constant prediction.

    ``scored`` is part of every baseline's signature, and is not needed here.
    """
    tasks = [task_of(output) for output in outputs]
    if not all(map(_has_constant_prediction, tasks)):
        return None
    values = {output.name: _fit_raw_value(training, output, clip) for output in outputs}
    per_frame_outputs = [output.name for output in outputs if task_of(output).belongs_to != "clip"]
    needs_frame_size = any(task.belongs_to == "pixel" or task.located for task in tasks)  # masks and points
    if needs_frame_size:
        return Constant(values, per_frame_outputs)
    return VideoFreeConstant(values, per_frame_outputs, outputs)


def _has_constant_prediction(task: Task) -> bool:
    """Whether a task predicts masks, or overrides `Task.constant`."""
    return task.belongs_to == "pixel" or type(task).constant is not Task.constant


def _fit_raw_value(training: Sequence[Case], output: OutputSpec, clip: ClipConfig) -> Tensor:
    """Return the constant raw value of one output. Masks and points need files, so only a subsample is read."""
    stride = max(1, math.ceil(len(training) / MAX_CASES_READ))
    subsample = training[::stride]
    task = task_of(output)
    if task.belongs_to == "pixel":
        return fit_constant_mask(subsample, output, clip)
    has_points = any(output.name in case.points for case in training)
    targets = collect_point_positions(subsample, output, clip) if has_points else task.known_values(training, output)
    return torch.from_numpy(task.constant(output, targets)).float()


def collect_point_positions(cases: Sequence[Case], output: OutputSpec, clip: ClipConfig) -> Floats:
    """Return the points [n,K,2] of all n annotated frames, as fractions of the clip's size; NaN if unknown."""
    point_arrays = [np.empty((0, len(output.classes), 2))]
    for case in cases:
        if output.name not in case.points:
            continue
        with contextlib.suppress(DataError):  # the file has been damaged since training read it
            annotated_frames = list(case.points[output.name])
            source_points = case.positions(output.name)[annotated_frames]
            box = find_visible_box(case, clip, image_size(case.streams["video"]))
            clip_pixels = to_centred_pixels(source_points, box, clip.size)
            point_arrays.append(to_unit_coordinates(clip_pixels, clip.size).numpy())
    return np.concatenate(point_arrays)


def find_visible_box(case: Case, clip: ClipConfig, size: tuple[int, int]) -> Box:
    """Return the region that clips show of a recording with a given height and width."""
    return find_crop(case, clip) or Box(0, 0, *size)


def find_best_threshold(frequency: Tensor) -> float:
    """Return the t for which the region ``frequency >= t`` has the largest expected Dice with the masks.

    ``frequency`` [H,W] is the fraction f of the masks that cover each pixel. Dice is 2 overlap / (|region| + |mask|).
    On average, a mask has Σ f pixels, and overlaps a region in Σ_region f. These averages are put into the formula,
    for the region of the 1, 2, 3, … most frequent pixels.
    """
    sorted_frequencies = frequency.flatten().sort(descending=True).values
    region_sizes = torch.arange(1, len(sorted_frequencies) + 1)
    mean_overlaps = sorted_frequencies.cumsum(0)
    mean_mask_size = sorted_frequencies.sum()
    dice = 2 * mean_overlaps / (region_sizes + mean_mask_size).clamp(min=1e-12)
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
        except DataError:  # the file has been damaged since training read it
            continue
        cropped = find_visible_box(case, clip, size).cut(torch.from_numpy(masks))
        resized = F.interpolate(cropped[:, None], size=tuple(clip.size), mode="nearest-exact")[:, 0]
        counts += torch.stack([(resized == label).float().sum(0) for label in range(num_classes)])
    return counts


def fit_constant_mask(cases: Sequence[Case], output: OutputSpec, clip: ClipConfig) -> Tensor:
    """Return the logits [K,H,W] of the best constant mask, from up to eight labelled frames of each training case.

    Each foreground class claims the pixels at which its frequency reaches its threshold (`find_best_threshold`). If
    several classes claim a pixel, the highest ratio of frequency to threshold wins. Unclaimed pixels are background.
    """
    is_binary = len(output.classes) <= 1  # the output then has no channel for the background
    counts = _count_class_pixels(cases, num_classes=2 if is_binary else len(output.classes), clip=clip)
    foreground_frequencies = (counts / counts.sum(0).clamp(min=1))[1:]
    thresholds = torch.tensor([max(find_best_threshold(frequency), 1e-6) for frequency in foreground_frequencies])
    ratios = foreground_frequencies / thresholds[:, None, None]
    is_claimed = (ratios >= 1).any(0)
    winning_label = ratios.argmax(0) + 1  # the foreground labels start at 1
    labels = torch.where(is_claimed, winning_label, 0)

    channel_labels = (1,) if is_binary else range(len(output.classes))
    one_hot = torch.stack([labels == label for label in channel_labels]).float()
    return (2 * one_hot - 1) * _MASK_LOGIT
