"""The trivial baselines that any trained model must beat."""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.media.fan import find_crop
from medvid.media.sizes import frame_size
from medvid.statistics.forecasting import extend_line, list_courses
from medvid.statistics.mixed_model import fit
from medvid_core.arrays import Floats
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size, read_case_masks
from medvid_core.data.transforms import fractions, positions
from medvid_core.errors import DataError
from medvid_core.inference.running import Answers
from medvid_core.specs import OutputSpec
from medvid_core.tasks import Task, task_of, without_masks

MOST_READ = 10_000
"""Most training cases, spread evenly, whose files are read for a constant prediction: a million would take hours."""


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
        for number, value in enumerate(values.values()):
            self.register_buffer(f"value{number}", value)

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the same outputs for every clip."""
        clips, frames = batch["video"].shape[:2]
        found = {}
        for number, name in enumerate(self.names):
            value = self.get_buffer(f"value{number}")
            repeats = (clips, frames) if name in self.per_frame else (clips,)
            found[name] = value.expand(*repeats, *value.shape)
        return found


class ConstantAnswers(Constant, Answers):
    """A constant prediction without masks or points, for which no video needs to be decoded."""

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

    Masks: see `constant_mask`. Classes: the logarithm of each one's share. Labels and grades: the log-odds of each.
    Numbers and points: the mean. Anomalies: the same score for all. None if a task has no constant prediction.
    """
    if any(task.belongs_to != "pixel" and type(task).constant is Task.constant for task in map(task_of, outputs)):
        return None
    values: dict[str, Tensor] = {}
    some = training[:: max(1, -(-len(training) // MOST_READ))]
    for output in outputs:
        task = task_of(output)
        if task.belongs_to == "pixel":
            values[output.name] = constant_mask(some, output, clip)
            continue
        located = any(output.name in case.points for case in training)
        known = known_points(some, output, clip) if located else task.known_values(training, output)
        values[output.name] = torch.from_numpy(task.constant(output, known)).float()
    frames = [output.name for output in outputs if task_of(output).belongs_to != "clip"]
    if any(task.belongs_to == "pixel" or task.located for task in map(task_of, outputs)):
        return Constant(values, frames)
    return ConstantAnswers(values, frames, outputs)


def known_points(cases: Sequence[Case], output: OutputSpec, clip: ClipConfig) -> Floats:
    """Return the positions of points in the clips that show them [n,K,2], as fractions; NaN if unknown."""
    found = [np.empty((0, len(output.classes), 2))]
    for case in cases:
        if output.name not in case.points:
            continue
        with contextlib.suppress(DataError):  # damaged since training read it
            places = case.positions(output.name)[list(case.points[output.name])]
            box = seen_box(case, clip, image_size(case.streams["video"]))
            found.append(fractions(positions(places, box, clip.size), clip.size).numpy())
    return np.concatenate(found)


def seen_box(case: Case, clip: ClipConfig, size: tuple[int, int]) -> Box:
    """Return the region that clips show of a recording with a given height and width."""
    return find_crop(case, clip) or Box(0, 0, *size)


def best_threshold(frequency: Tensor) -> float:
    """Return the t for which the region ``frequency >= t`` has the largest expected Dice with the masks.

    Expected overlap and size are sums of the frequencies [H,W], so Dice is 2 Σ_region f / (|region| + Σ f), taken as
    the ratio of expectations.
    """
    falling = frequency.flatten().sort(descending=True).values
    sizes = torch.arange(1, len(falling) + 1)
    dice = 2 * falling.cumsum(0) / (sizes + falling.sum()).clamp(min=1e-12)
    return float(falling[dice.argmax()])


def constant_mask(cases: Sequence[Case], output: OutputSpec, clip: ClipConfig) -> Tensor:
    """Return the logits [K,H,W] of the best constant mask, from up to eight labelled frames of each training case.

    A pixel belongs to a class if that occurred there often enough for the largest expected Dice; if two classes claim
    it, to the one that exceeds its threshold the most.
    """
    classes = max(2, len(output.classes))
    total = torch.zeros(classes, *clip.size)
    for case in cases:
        known = [frame for frame in range(case.frames) if case.is_labelled(frame)]
        frames = [known[i] for i in np.linspace(0, len(known) - 1, min(8, len(known))).astype(int)]
        if not frames:
            continue
        try:
            size = frame_size(case)
            masks, _ = read_case_masks(case, frames, size)
        except DataError:  # damaged since training read it
            continue
        seen = seen_box(case, clip, size).cut(torch.from_numpy(masks))
        small = F.interpolate(seen[:, None], size=tuple(clip.size), mode="nearest-exact")[:, 0]
        total += torch.stack([(small == number).float().sum(0) for number in range(classes)])
    frequencies = (total / total.sum(0).clamp(min=1))[1:]
    thresholds = torch.tensor([max(best_threshold(frequency), 1e-6) for frequency in frequencies])
    excess = frequencies / thresholds[:, None, None]
    chosen = torch.where((excess >= 1).any(0), excess.argmax(0) + 1, 0)
    count = len(output.classes)
    # confident, but finite
    return torch.stack([chosen == number for number in (range(count) if count > 1 else (1,))]).float() * 40 - 20


class FromHistory(Answers):
    """Predicts what anyone could forecast from the measurements at a patient's earlier visits.

    Args:
        outputs: numbers for which every case has a history.
        foresee: returns the value of an output for a case.
    """

    def __init__(self, outputs: Sequence[OutputSpec], foresee: Callable[[Case, str], float]) -> None:
        super().__init__()
        self.outputs = outputs
        self.foresee = foresee

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return the forecast [1] for each output."""
        found = {output.name: self.foresee(case, output.name) for output in self.outputs}
        return {name: torch.tensor([value], dtype=torch.float64) for name, value in found.items()}


def _foresee(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], foresee: Callable[[Case, str], float]
) -> FromHistory | None:
    """Build a forecast if all outputs but masks are single numbers, of which every case has a history."""
    numbers = without_masks(outputs)
    are_single = all(task_of(output).numeric and len(output.classes) == 1 for output in numbers)
    have_history = all(case.history.get(output.name) for case in cases for output in numbers)
    return FromHistory(numbers, foresee) if numbers and are_single and have_history else None


def carry_forward(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> FromHistory | None:
    """Build the predictor that repeats the last value."""
    return _foresee(scored, outputs, lambda case, name: case.history[name][-1][1])


def trend(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> FromHistory | None:
    """Build the predictor that extends each patient's straight line to ``visit_time``, or repeats a single value."""
    return _foresee(scored, outputs, lambda case, name: extend_line(case.history[name], float(case.visit_time)))


def mixed_model(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> FromHistory | None:
    """Build the forecast of a linear mixed model; None if too few training patients have several measurements."""
    names = [output.name for output in without_masks(outputs)]
    fitted = {name: model for name in names if (model := fit(list_courses(training, name)))}

    def forecast(case: Case, name: str) -> float:
        return fitted[name].forecast(case.history[name], float(case.visit_time))

    return _foresee(scored, outputs, forecast) if len(fitted) == len(names) else None
