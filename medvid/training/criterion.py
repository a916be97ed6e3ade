"""The model selection criterion: the first validation metric, with a penalty for failures that it would ignore.

Means skip undefined (NaN) values. A distance such as HD95 is undefined if a structure is missed altogether, so without
a penalty, a checkpoint that misses the hard lesions would get the better mean. For example, with two lesions::

    checkpoint   HD95 of the lesions   reported mean   criterion
    A            2 mm, 8 mm            5 mm            5 mm
    B            2 mm, missed (NaN)    2 mm            mean of 2 mm and the distance to the farthest pixel

`count_failures` wraps the metric for the validations of a run. The wrapper reports the same scores as the metric, and
only its ``criterion``, the number that selects the best checkpoint, is penalised. There are two wrappers:
`_MaskCriterion` for metrics of masks, and `_CaseCriterion` for all others.

A *column* is one named value of a metric, such as ``hd95`` or ``hd95/liver``. A *row* holds the columns of one case,
and the *summary* holds them over all cases.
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
from medvid.training.resume import ResumeState
from medvid_core.arrays import Array, Floats
from medvid_core.cases import UNLABELLED, Case
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import CaseRow, summarise
from medvid_core.io import checkpoint
from medvid_core.metrics.base import CaseMetric, Metric, Row, compute_frame_values, mean
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import ScoredCase
from medvid_core.training.trainer import Trainer
from medvid_core.training.validate import score_and_record

PENALTY = 1e6
"""The error assigned to a failure that the metric cannot measure. It makes the checkpoint with fewer failures win."""


def rescore_earlier_best(trainer: Trainer, resume_state: ResumeState | None) -> None:
    """Recompute a best value that an earlier release stored without penalties, so that new values are comparable."""
    is_best_unpenalised = resume_state is not None and not resume_state.is_best_penalised
    if is_best_unpenalised and not math.isnan(trainer.state.best):
        network = copy_module(trainer.strategy.gather_weights(trainer.scored_network))
        weights, _ = checkpoint.read(trainer.run.directory / StoredRun.BEST)
        network.load_state_dict(weights, strict=trainer.base is None)
        with suppress(DataError):  # the next validation reports this error
            rows = score_and_record(trainer, trainer.scorer, network, trainer.validation_cases, "validation")
            value = trainer.scorer.metrics[0].criterion(trainer.scorer.summarise(rows))
            if not math.isnan(value):
                trainer.state.best = value
                trainer.save()
    trainer.run.update(counts_failures=True)


def count_failures(metric: Metric | CaseMetric, higher_is_better: bool) -> Metric | CaseMetric:
    """Wrap a metric: it reports the same values, but its ``criterion`` penalises the last scoring's failures."""
    penalty = -PENALTY if higher_is_better else PENALTY
    if isinstance(metric, CaseMetric):
        return _CaseCriterion(metric, penalty)
    has_custom_criterion = type(metric).criterion is not Metric.criterion
    return metric if has_custom_criterion else _MaskCriterion(metric, penalty)


class _MaskCriterion(Metric):
    """Wraps a mask metric with a second, penalised set of values, in which a miss counts as a distant prediction.

    The scorer calls the methods in this order:

    1. `per_frame` returns each of the metric's columns twice: as it is, and penalised, under a prefixed name.
    2. `per_case` returns the metric's row. If any frame was penalised, the penalised row is attached to it.
    3. `across` detaches the penalised rows, and stores their summary in this object.
    4. `summarise` returns the metric's own summary, which is reported.
    5. `criterion` reads the stored, penalised summary.
    """

    def __init__(self, metric: Metric, penalty: float) -> None:
        super().__init__(metric.outputs)
        self.name = metric.name
        self.every_frame = metric.every_frame
        self.thread_safe = thread_safe(metric)
        self._metric = metric
        self._penalty = penalty
        self._prefix = f"{metric.name}//charged/"  # marks the penalised values; no column of a metric begins like this
        self._penalised_summary: dict[str, float] = {}

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        values = compute_frame_values(self._metric, frames)
        penalised = {name: column.double().clone() for name, column in values.items() if column.ndim == 1}
        true_positives, false_positives, false_negatives, _ = frames.confusion.unbind(-1)  # each [frame, class]
        is_class_missed = (true_positives + false_positives == 0) & (false_negatives > 0)
        has_miss = is_class_missed.any(1).tolist()
        for position in frames.labelled.nonzero()[:, 0].tolist():
            undefined_columns = self._find_undefined_columns(penalised, frames, position, has_miss[position])
            if not undefined_columns:
                continue
            for name, value in self._score_failure(frames, position, undefined_columns).items():
                if name in penalised:
                    penalised[name][position] = value
        return {**values, **{self._prefix + name: column for name, column in penalised.items()}}

    def _find_undefined_columns(
        self, columns: Mapping[str, Tensor], frames: ScoredFrames, position: int, has_miss: bool
    ) -> set[str]:
        """Return the names of the columns that fail to measure the error of the frame at ``position``."""
        if undefined := {name for name, column in columns.items() if self._is_undefined(float(column[position]))}:
            return undefined
        if has_miss and self._ignores_misses(frames, position, frames.mask_array[position]):
            # The frame's value is defined only because it is a mean over the classes that skips the missed one.
            return {self.name} & columns.keys()
        return set()

    def _is_undefined(self, value: float) -> bool:
        """Return whether a value is NaN, or infinite in the bad direction."""
        worst_value = math.copysign(math.inf, self._penalty)
        return math.isnan(value) or value == worst_value

    def _ignores_misses(self, frames: ScoredFrames, position: int, true_mask: Array) -> bool:
        """Return whether the metric is undefined for an empty prediction of this mask."""
        return self.name not in self._score(frames, position, np.zeros_like(true_mask), true_mask)

    def _score_failure(self, frames: ScoredFrames, position: int, undefined_columns: set[str]) -> dict[str, float]:
        """Return penalised values for a frame; none if its prediction is not the cause of the undefined columns."""
        true_mask = frames.mask_array[position]
        is_annotated = true_mask != UNLABELLED
        prediction = frames.predicted_array[position] * is_annotated
        perfect_prediction = true_mask * is_annotated
        if np.array_equal(prediction, perfect_prediction):
            return {}
        # Preferably, let the metric measure the error in its own unit.
        values = self._score_with_distant_pixels(frames, position, prediction, is_annotated)
        if undefined_columns & values.keys():
            return values
        # Otherwise give the fixed penalty, but only to the columns that a perfect prediction would define.
        defined_if_perfect = self._score(frames, position, perfect_prediction, true_mask).keys()
        return dict.fromkeys(undefined_columns & defined_if_perfect, self._penalty)

    def _score_with_distant_pixels(
        self, frames: ScoredFrames, position: int, prediction: Array, is_annotated: Array
    ) -> dict[str, float]:
        """Score a frame after giving each mask one distant pixel of every class that only the other mask has.

        A missed lesion is thus scored as if it had been predicted at the far end of the image. If no pixel is added,
        the result is empty.
        """
        true_mask = frames.mask_array[position]
        perfect_prediction = true_mask * is_annotated
        has_missed_class = _lacks_any_class(prediction, perfect_prediction)
        has_spurious_class = _lacks_any_class(true_mask, prediction)
        # Penalise a false positive only if the metric is also undefined for a miss, as a distance is. A metric such as
        # recall is defined for a miss, and ignores false positives on purpose.
        penalises_spurious_class = has_spurious_class and self._ignores_misses(frames, position, prediction)
        if not has_missed_class and not penalises_spurious_class:
            return {}
        if penalises_spurious_class:
            true_mask = _add_distant_pixels(true_mask, prediction, is_annotated)
        completed_prediction = _add_distant_pixels(prediction, perfect_prediction, is_annotated)
        return self._score(frames, position, completed_prediction, true_mask)

    def _score(self, frames: ScoredFrames, position: int, predicted: Array, true_mask: Array) -> dict[str, float]:
        """Return the defined values that one of the frames would have with other masks, uint8 [H,W]."""
        probabilities, *_ = frames.get_tensors()
        num_channels = probabilities.shape[1]
        classes = range(num_channels) if num_channels > 1 else [1]  # a single channel is that of the foreground
        one_hot = torch.from_numpy(np.stack([predicted == class_index for class_index in classes])).float()
        single_frame = ScoredFrames(
            probabilities=one_hot[None],
            mask=torch.from_numpy(true_mask)[None],
            labelled=frames.labelled[position : position + 1],
            spacing=frames.spacing,
            indices=frames.indices[position : position + 1],
            case=frames.case,
            window=frames.window,
        )
        columns = compute_frame_values(self._metric, single_frame)
        values = {name: float(column) for name, column in columns.items() if column.ndim == 1}
        return {name: value for name, value in values.items() if not self._is_undefined(value)}

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        plain = {name: column for name, column in values.items() if not name.startswith(self._prefix)}
        penalised = {name: values.get(self._prefix + name, column) for name, column in plain.items()}
        if all(np.array_equal(plain[name], penalised[name], equal_nan=True) for name in plain):
            return self._metric.per_case(plain)
        # The penalised row is wrapped in a 0-d object array. Arrays in a row are gathered from all processes for
        # `across`, but unlike numbers, they appear in no table.
        row = dict(self._metric.per_case(plain))
        row[self._prefix] = np.array(dict(self._metric.per_case(penalised)))
        return row

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        penalised_values = [self._detach_penalised_values(row) for row in rows]
        self._penalised_summary = {}
        if any(penalised_values):
            penalised_rows = [row | values for row, values in zip(rows, penalised_values, strict=True)]
            self._metric.across(penalised_rows, cases)
            self._penalised_summary = summarise([_drop_arrays(row) for row in penalised_rows], [self._metric])
        self._metric.across(rows, cases)

    def _detach_penalised_values(self, row: dict[str, Any]) -> dict[str, Any]:
        """Remove from a case's row the penalised values that `per_case` has attached, and return them.

        If the case misses a class altogether, and its value is undefined even so, it gets the fixed penalty.
        """
        penalised: dict[str, Any] = row.pop(self._prefix).item() if self._prefix in row else {}
        is_still_undefined = math.isnan((row | penalised).get(self.name, 0.0))
        if is_still_undefined and _misses_a_class(cast(CaseRow, row)):
            penalised[self.name] = self._penalty
        return penalised

    def summarise(self, rows: Sequence[Row]) -> dict[str, float]:
        return self._metric.summarise(rows)

    def criterion(self, summary: Mapping[str, float]) -> float:
        is_defined = not math.isnan(summary.get(self.name, math.nan))
        return self._metric.criterion({**summary, **self._penalised_summary} if is_defined else summary)


def _drop_arrays(row: Mapping[str, Any]) -> CaseRow:
    return CaseRow((name, value) for name, value in row.items() if not isinstance(value, np.ndarray))


def _lacks_class(mask: Array, other: Array, class_index: int) -> bool:
    return bool((other == class_index).any() and not (mask == class_index).any())


def _lacks_any_class(mask: Array, other: Array) -> bool:
    """Return whether ``other`` has a foreground class that ``mask`` has not."""
    return any(_lacks_class(mask, other, class_index) for class_index in range(1, int(other.max()) + 1))


def _add_distant_pixels(mask: Array, other: Array, is_annotated: Array) -> Array:
    """Return ``mask`` with one pixel of each class that only ``other`` has: the annotated one farthest from it."""
    is_available = is_annotated.copy()
    for class_index in range(1, int(other.max()) + 1):
        if _lacks_class(mask, other, class_index):
            row, column = np.argwhere(other == class_index).mean(0)
            rows, columns = np.ogrid[: mask.shape[0], : mask.shape[1]]
            farthest = np.argmax(((rows - row) ** 2 + (columns - column) ** 2) * is_available)
            mask = mask.copy()
            mask.flat[farthest] = class_index
            is_available.flat[farthest] = False
    return mask


def _misses_a_class(row: CaseRow) -> bool:
    """Return whether a case's pixel confusion matrix has a foreground class that is present but never predicted."""
    if row.pixels is None:
        return False
    is_present = row.pixels[1:].any(1)  # rows are true classes, columns predicted ones; class 0 is the background
    is_predicted = row.pixels[:, 1:].any(0)
    return bool(np.any(is_present & ~is_predicted))


class _CaseCriterion(CaseMetric):
    """Wraps a case metric. It penalises NaN predictions, and undefined values that perfect predictions would define.

    `summarise` keeps the scored cases in this object, and `criterion`, which is called after it, reads them::

        criterion = the metric's own + penalty × (number of undefined columns + fraction of failed cases)
    """

    def __init__(self, metric: CaseMetric, penalty: float) -> None:
        super().__init__(metric.outputs)
        self.name = metric.name
        self.of_alarms = metric.of_alarms
        self._metric = metric
        self._penalty = penalty
        self.thread_safe = thread_safe(metric)
        self._cases: Sequence[ScoredCase] = ()
        self._columns = {
            metric.column(output, class_name) for output in self.outputs for class_name in ("", *output.classes)
        }

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        return self._metric.per_case(case)

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        self._cases = cases
        return self._metric.summarise(cases)

    def criterion(self, summary: Mapping[str, float]) -> float:
        if math.isnan(value := self._metric.criterion(summary)):
            return value
        value += self._penalty * self._count_lost_columns(summary)
        return value + self._penalty * mean([float(self._has_failed(case)) for case in self._cases])

    def _count_lost_columns(self, summary: Row) -> int:
        """Count the columns of the summary that are undefined, but would be defined with perfect predictions."""
        undefined_columns = (self._columns & summary.keys()) - self._find_defined_columns(summary)
        if not undefined_columns:
            return 0
        perfect_summary = self._metric.summarise([self._with_perfect_predictions(case) for case in self._cases])
        return len(undefined_columns & self._find_defined_columns(perfect_summary))

    def _has_failed(self, case: ScoredCase) -> bool:
        """Return whether a case has a NaN prediction, or lacks a value that a perfect prediction would give it."""
        if any(np.isnan(case.predicted[output.name]).any() for output in self.outputs):
            return True
        defined_if_perfect = self._find_defined_columns(self.per_case(self._with_perfect_predictions(case)))
        defined = self._find_defined_columns(self.per_case(case))
        return bool(defined_if_perfect - defined)

    def _find_defined_columns(self, values: Row) -> set[str]:
        return {name for name in self._columns if not math.isnan(values.get(name, math.nan))}

    def _with_perfect_predictions(self, case: ScoredCase) -> ScoredCase:
        """Return the case with its predictions replaced by its targets, where it has any."""
        predictions = dict(case.predicted)
        for output in self.outputs:
            prediction = predictions[output.name]
            targets = case.true_frames if task_of(output).belongs_to == "frame" else case.true
            target = targets.get(output.name)
            if target is not None and target.shape == prediction.shape:
                predictions[output.name] = np.where(np.isnan(target), prediction, target)
            elif target is not None and target.shape == prediction.shape[:-1]:
                # Classes have a probability each. Ordinal grades have one fewer: those of exceeding a grade.
                compare = np.equal if prediction.shape[-1] == len(output.classes) else np.greater
                channel_indices = np.arange(prediction.shape[-1])
                predictions[output.name] = compare(target[..., None], channel_indices).astype(np.float64)
        return replace(case, predicted=predictions)
