"""The value that chooses a checkpoint: the first metric, with the failures counted that it would leave out.

Means skip undefined values. With a distance that is undefined for a miss, missing the hard lesions would pay.
"""

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from medvid.own.copying import copy_module
from medvid.system.background import thread_safe
from medvid_core.arrays import Array, Floats
from medvid_core.cases import UNLABELLED, Case
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import CaseRow, summarise
from medvid_core.io import checkpoint
from medvid_core.metrics.base import CaseMetric, Metric, Row, ScoredFrames, mean, values_of_frames
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase
from medvid_core.training.trainer import Trainer
from medvid_core.training.validate import score_and_record

PENALTY = 1e6
"""The error of a failure that the metric cannot measure: so large that the checkpoint with fewer failures wins."""


def rescore_earlier_best(trainer: Trainer) -> None:
    """Make the best value that an earlier release has stored comparable with those of `count_failures`."""
    if not trainer.run.record.get("counts_failures") and not math.isnan(trainer.state.best):
        network = copy_module(trainer.strategy.gather_weights(trainer.scored_network))
        weights, _ = checkpoint.read(trainer.run.directory / StoredRun.BEST)
        network.load_state_dict(weights, strict=trainer.base is None)
        with suppress(DataError):  # the next validation says why it is not possible
            rows = score_and_record(trainer, trainer.scorer, network, trainer.validation_cases, "validation")
            if not math.isnan(value := trainer.scorer.metrics[0].criterion(trainer.scorer.summarise(rows))):
                trainer.state.best = value
                trainer.save()
    trainer.run.update(counts_failures=True)


def count_failures(metric: Metric | CaseMetric, higher_is_better: bool) -> Metric | CaseMetric:
    """Return a metric that reports the same values, and whose ``criterion`` counts the failures of the last scoring."""
    worst = -PENALTY if higher_is_better else PENALTY
    if isinstance(metric, CaseMetric):
        return _CaseCriterion(metric, worst)
    charges_itself = type(metric).criterion is not Metric.criterion
    return metric if charges_itself else _MaskCriterion(metric, worst)


class _MaskCriterion(Metric):
    """Keeps a second set of values, in which a missed structure is scored as if it had been found far away."""

    def __init__(self, metric: Metric, worst: float) -> None:
        super().__init__(metric.outputs)
        self.name, self.every_frame, self.thread_safe = metric.name, metric.every_frame, thread_safe(metric)
        self._metric, self._worst, self._prefix = metric, worst, f"{metric.name}//charged/"
        self._charged: dict[str, float] = {}

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        values = values_of_frames(self._metric, frames)
        charged = {name: column.double().clone() for name, column in values.items() if column.ndim == 1}
        hits, extra, lacking, _ = frames.confusion.unbind(-1)
        has_miss = ((hits + extra == 0) & (lacking > 0)).any(1).tolist()
        for place in frames.labelled.nonzero()[:, 0].tolist():
            undefined = {name for name, column in charged.items() if self._is_undefined(float(column[place]))}
            if not undefined and has_miss[place] and self._leaves_out_misses(frames, place, frames.mask_array[place]):
                undefined = {self.name} & charged.keys()  # its mean over the classes hides the gap
            if undefined:
                for name, value in self._score_failure(frames, place, undefined).items():
                    if name in charged:
                        charged[name][place] = value
        return {**values, **{self._prefix + name: column for name, column in charged.items()}}

    def _is_undefined(self, value: float) -> bool:
        return math.isnan(value) or value * self._worst == math.inf

    def _leaves_out_misses(self, frames: ScoredFrames, place: int, true: Array) -> bool:
        return self.name not in self._score(frames, place, np.zeros_like(true), true)

    def _score_failure(self, frames: ScoredFrames, place: int, undefined: set[str]) -> dict[str, float]:
        """Return other values for a frame if the prediction is to blame for ``undefined`` ones; else nothing."""
        true = frames.mask_array[place]
        valid = true != UNLABELLED
        predicted, perfect = frames.predicted_array[place] * valid, true * valid
        if np.array_equal(predicted, perfect):
            return {}
        distant, extended = _add_distant_pixels(predicted, perfect, valid), _add_distant_pixels(true, predicted, valid)
        # A distance lacks a value for misses and false alarms alike. Recall ignores false alarms on purpose.
        if extended is not true and not self._leaves_out_misses(frames, place, predicted):
            extended = true
        if distant is not predicted or extended is not true:
            values = self._score(frames, place, distant, extended)
            if undefined & values.keys():
                return values
        return dict.fromkeys(undefined & self._score(frames, place, perfect, true).keys(), self._worst)

    def _score(self, frames: ScoredFrames, place: int, predicted: Array, true: Array) -> dict[str, float]:
        """Return the defined values that one of the frames would have with other masks, uint8 [H,W]."""
        channels, one = frames.get_tensors()[0].shape[1], slice(place, place + 1)
        classes = range(channels) if channels > 1 else [1]
        certain = torch.from_numpy(np.stack([predicted == number for number in classes])).float()
        context = frames.labelled[one], frames.spacing, frames.indices[one], frames.case, frames.window
        columns = values_of_frames(self._metric, ScoredFrames(certain[None], torch.from_numpy(true)[None], *context))
        values = {name: float(column) for name, column in columns.items() if column.ndim == 1}
        return {name: value for name, value in values.items() if not self._is_undefined(value)}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        plain = {name: column for name, column in values.items() if not name.startswith(self._prefix)}
        charged = {name: values.get(self._prefix + name, column) for name, column in plain.items()}
        if all(np.array_equal(plain[name], charged[name], equal_nan=True) for name in plain):
            return self._metric.per_case(plain)
        # As an array, the second row reaches `across` from every process, and appears in no table.
        return {**self._metric.per_case(plain), self._prefix: np.array(dict(self._metric.per_case(charged)))}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        charges: list[dict[str, Any]] = [row.pop(self._prefix).item() if self._prefix in row else {} for row in rows]
        for row, charge in zip(rows, charges, strict=True):
            if math.isnan((row | charge).get(self.name, 0.0)) and _misses_a_class(cast(CaseRow, row)):
                charge[self.name] = self._worst
        self._charged = {}
        if any(charges):
            charged = [row | charge for row, charge in zip(rows, charges, strict=True)]
            self._metric.across(charged, cases)
            numbers = [CaseRow(item for item in row.items() if not isinstance(item[1], np.ndarray)) for row in charged]
            self._charged = summarise(numbers, [self._metric])
        self._metric.across(rows, cases)

    def summarise(self, rows: Sequence[Row]) -> dict[str, float]:
        return self._metric.summarise(rows)

    def criterion(self, summary: Mapping[str, float]) -> float:
        is_defined = not math.isnan(summary.get(self.name, math.nan))
        return self._metric.criterion({**summary, **self._charged} if is_defined else summary)


def _add_distant_pixels(mask: Array, other: Array, valid: Array) -> Array:
    """Return a mask with one pixel of each class that only the other has, far from it; the same array if none."""
    free = valid.copy()
    for number in range(1, int(other.max()) + 1):
        if (other == number).any() and not (mask == number).any():
            row, column = np.argwhere(other == number).mean(0)
            rows, columns = np.ogrid[: mask.shape[0], : mask.shape[1]]
            farthest = np.argmax(((rows - row) ** 2 + (columns - column) ** 2) * free)
            mask = mask.copy()
            mask.flat[farthest], free.flat[farthest] = number, False
    return mask


def _misses_a_class(row: CaseRow) -> bool:
    return row.pixels is not None and bool(np.any(row.pixels[1:].any(1) & ~row.pixels[:, 1:].any(0)))


class _CaseCriterion(CaseMetric):
    """Charges for answers that are no numbers, and for undefined values that perfect answers would have."""

    def __init__(self, metric: CaseMetric, worst: float) -> None:
        super().__init__(metric.outputs)
        self.name, self.of_alarms, self._metric, self._worst = metric.name, metric.of_alarms, metric, worst
        self.thread_safe = thread_safe(metric)
        self._cases: Sequence[ScoredCase] = ()
        self._columns = {metric.column(output, part) for output in self.outputs for part in ("", *output.classes)}

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        return self._metric.per_case(case)

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        self._cases = cases
        return self._metric.summarise(cases)

    def criterion(self, summary: Mapping[str, float]) -> float:
        if math.isnan(value := self._metric.criterion(summary)):
            return value
        value += self._worst * self._count_lost_columns(summary)
        return value + self._worst * mean([float(self._has_failed(case)) for case in self._cases])

    def _count_lost_columns(self, summary: Row) -> int:
        """Count the outputs and classes that the metric's mean lacks because of the answers."""
        if not (undefined := (self._columns & summary.keys()) - self._find_defined(summary)):
            return 0
        perfect = self._metric.summarise([self._answer_perfectly(case) for case in self._cases])
        return len(undefined & self._find_defined(perfect))

    def _has_failed(self, case: ScoredCase) -> bool:
        if any(np.isnan(case.predicted[output.name]).any() for output in self.outputs):
            return True
        possible = self._find_defined(self.per_case(self._answer_perfectly(case)))
        return not possible <= self._find_defined(self.per_case(case))

    def _find_defined(self, values: Row) -> set[str]:
        return {name for name in self._columns if not math.isnan(values.get(name, math.nan))}

    def _answer_perfectly(self, case: ScoredCase) -> ScoredCase:
        answers = dict(case.predicted)
        for output in self.outputs:
            task, answer = task_of(output), answers[output.name]
            true = (case.true_frames if task.belongs_to == "frame" else case.true).get(output.name)
            if true is not None and true.shape == answer.shape:
                answers[output.name] = np.where(np.isnan(true), answer, true)
            elif true is not None and true.shape == answer.shape[:-1]:
                # Classes have a probability each. Grades have one fewer: those of lying above a grade.
                compare = np.equal if answer.shape[-1] == len(output.classes) else np.greater
                answers[output.name] = compare(true[..., None], np.arange(answer.shape[-1])).astype(np.float64)
        return replace(case, predicted=answers)
