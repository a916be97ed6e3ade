"""The base classes of metrics: `Metric` for masks, and `CaseMetric` for all other predictions.

A `Metric` gets a few frames at a time (`ScoredFrames`), and its values are reduced in steps::

    per_frame   →   per_case   →   across (optional)   →   summarise

A `CaseMetric` gets all predictions of a case at once (`ScoredCase`), and has only ``per_case`` and ``summarise``.
medvid's evaluation calls these methods. In a user's own loop, both kinds can also be called on batches.

A *case* is one video, and its *row* holds its values by *column*, such as ``{"dice": 0.91, "dice/lv": 0.93}``. An
*output* is one thing that the model predicts: ``self.outputs`` describes those that a metric measures (`OutputSpec`),
and an argument ``outputs`` beside a ``batch`` holds the model's tensors for them, by name. T is the number of frames.

Reports import this module, so it imports torch only where tensors are made.
"""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Floats as Floats
from medvid_core.arrays import Integers as Integers
from medvid_core.cases import UNLABELLED, Batch, Case
from medvid_core.contract import check_arguments, require_mapping
from medvid_core.errors import ConfigError, PluginError
from medvid_core.metrics.batches import PredictedClip, split_into_clips
from medvid_core.metrics.scored_frames import ScoredFrames
from medvid_core.specs import OutputSpec
from medvid_core.tasks.scored_case import ScoredCase

if TYPE_CHECKING:
    from torch import Tensor

Row = Mapping[str, float]
"""The values of one case, by the name of their column."""


class _BatchMetric:
    """The interface for custom loops, as in torchmetrics: call a metric on a batch, or use update, compute and reset.

    Each clip counts as a case, and masks are compared at the clip's size.
    """

    name = ""
    outputs: tuple[OutputSpec, ...]

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, float]:
        """Return the metric's values for one batch, given the model's outputs for it. No state is kept."""
        return self._summarise_clips(self._score_clips(outputs, batch))

    def update(self, outputs: Mapping[str, Tensor], batch: Batch) -> None:
        """Add a batch to those that `compute` summarises, given what the model returned for it."""
        # The list is created here, because a subclass need not call any `__init__` of its base.
        vars(self).setdefault("_updates", []).extend(self._score_clips(outputs, batch))

    def compute(self) -> dict[str, float]:
        """Return the metric's values over all batches since the last `reset`."""
        if "_updates" not in vars(self):
            raise ConfigError(f"The metric {self.name!r} has seen no batch. Call update(outputs, batch) first.")
        return self._summarise_clips(vars(self)["_updates"])

    def reset(self) -> None:
        """Forget all batches."""
        vars(self).pop("_updates", None)

    def criterion(self, summary: Mapping[str, float]) -> float:
        """Return the value that selects a checkpoint. A metric that excludes failed cases can add a penalty here."""
        return summary.get(self.name, math.nan)

    def _score_clips(self, outputs: Mapping[str, Tensor], batch: Batch) -> list[Any]:
        checked_batch = check_arguments(f"The metric {self.name!r}", self.outputs, outputs, batch)
        results = (self._score_clip(clip) for clip in split_into_clips(self.outputs, outputs, checked_batch))
        return [scored for scored in results if scored is not None]

    def _score_clip(self, clip: PredictedClip) -> Any:
        """Return what is kept of a clip; None if it has no annotation."""
        raise NotImplementedError

    def _summarise_clips(self, scored: list[Any]) -> dict[str, float]:
        raise NotImplementedError


class CaseMetric(_BatchMetric):
    """A metric of video-level or frame-level predictions, such as accuracy or the mean absolute error.

    Subclasses implement `per_case`, `summarise`, or both.

    Attributes:
        outputs: what it measures: all outputs whose task its `MetricSpec` names.
        name: the name given by its `MetricSpec`; all its columns begin with it.
        of_alarms: whether it needs the thresholds at which anomaly scores raise an alarm, `ScoredCase.alarms`.
    """

    name = ""
    of_alarms = False

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        self.outputs = outputs

    def column(self, output: OutputSpec, part: str = "") -> str:
        """Return a column name, ``METRIC/OUTPUT/PART``. A single output and an empty ``part`` are omitted."""
        components = [self.name]
        if len(self.outputs) > 1:
            components.append(output.name)
        if part:
            components.append(part)
        return "/".join(components)

    def per_case(self, case: ScoredCase) -> dict[str, float]:
        """Return a case's own values, for its row; NaN where undefined."""
        return {}

    def summarise(self, cases: Sequence[ScoredCase]) -> dict[str, float]:
        """Return the metric over all cases, by default the mean of their own values."""
        rows = [self.per_case(case) for case in cases]
        return _average_columns(rows, _list_columns(rows))

    def _score_clip(self, clip: PredictedClip) -> ScoredCase | None:
        true_targets, true_frame_targets = clip.collect_ground_truth(self.outputs)
        if not true_targets and not true_frame_targets:
            return None
        # A forecast is compared with the patient's last measurement. A history has a row for each earlier visit, the
        # latest first, and the measured value in column 0.
        histories = clip.sample.get("history", {})
        latest_values = {name: history[0, :1].double().numpy() for name, history in histories.items()}
        return ScoredCase(
            case_id=clip.case.case_id,
            group_id=clip.case.group_id,
            predicted={output.name: clip.get_prediction(output) for output in self.outputs},
            true=true_targets,
            true_frames=true_frame_targets,
            fps=float(clip.sample.get("fps", math.nan)),
            spacing=clip.compute_spacing(of_source=True) or (math.nan, math.nan),
            last=latest_values,
        )

    def _summarise_clips(self, scored: list[ScoredCase]) -> dict[str, float]:
        return self.summarise(scored)


class Metric(_BatchMetric):
    """A metric of masks, such as Dice. It is computed per frame, then per case, and then over all cases.

    Subclasses implement `per_frame`; the other two steps take means unless they are overridden. Undefined values are
    NaN, and are excluded from means.

    Attributes:
        name: the name given by its `MetricSpec`; all its columns begin with it.
        every_frame: whether it also gets frames without annotation.

    With the attribute ``thread_safe = True``, `per_frame` runs beside the network, perhaps for several cases at
    once, and may get large frames one by one.
    """

    CURVE = "/curve"
    """Suffix of those arrays kept for `across` that hold a value for each of many thresholds."""

    name = ""
    every_frame = False

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        self.outputs = outputs

    def per_frame(self, frames: ScoredFrames) -> Mapping[str, Tensor]:
        """Return the metric and its components (``dice``, ``dice/lv``) for each frame, [T].

        Values that `per_case` reduces to numbers may have further axes, [T,...].
        """
        raise NotImplementedError

    def per_case(self, values: Mapping[str, Floats]) -> Mapping[str, float | Floats]:
        """Return a case's row from the values of its frames, in order; without frames, the mapping is empty.

        Arrays are kept for `across`, and appear in no table.
        """
        return {name: mean(column) for name, column in values.items()}

    def across(self, rows: Sequence[dict[str, Any]], cases: Sequence[Case]) -> None:
        """Complete, in place, the rows of all cases with values that need several cases, such as two views of an organ.

        Called once, before `summarise`. The row of a case without scored frames lacks the metric's columns.
        """

    def summarise(self, rows: Sequence[Row]) -> dict[str, float]:
        """Return the metric over all cases. The rows may also hold the columns of other metrics."""
        own_columns = [column for column in _list_columns(rows) if column.split("/")[0] == self.name]
        return _average_columns(rows, own_columns)

    def _score_clip(self, clip: PredictedClip) -> tuple[Mapping[str, Any], Case] | None:
        import torch

        mask = clip.sample["mask"].long()
        is_real = clip.sample["frame_real"]  # false for the frames that pad a short video
        has_labelled_pixels = (mask != UNLABELLED).flatten(1).any(1)
        is_labelled = is_real & clip.sample["mask_labelled"] & has_labelled_pixels
        if not is_labelled.any():
            return None

        is_scored = is_real if self.every_frame else is_labelled
        frame_indices = clip.sample.get("frame_index", torch.arange(len(mask)))
        frames = ScoredFrames(
            probabilities=clip.predicted[self.outputs[0].name][is_scored],
            mask=mask[is_scored],
            labelled=is_labelled[is_scored],
            spacing=clip.compute_spacing(),
            indices=frame_indices[is_scored].tolist(),
        )
        values = {name: column.double().numpy() for name, column in compute_frame_values(self, frames).items()}
        return self.per_case(values), clip.case

    def _summarise_clips(self, scored: list[tuple[Mapping[str, Any], Case]]) -> dict[str, float]:
        rows = [dict(row) for row, _ in scored]
        self.across(rows, [case for _, case in scored])
        scalar_rows = [
            {name: value for name, value in row.items() if not isinstance(value, np.ndarray)} for row in rows
        ]
        return self.summarise(scalar_rows)


def compute_frame_values(metric: Metric, frames: ScoredFrames) -> Mapping[str, Tensor]:
    """Call a metric's ``per_frame``, and check its result.

    Raises:
        PluginError: the metric does not return a value for each frame.
    """
    subject = f"per_frame of the metric {metric.name!r}"
    num_frames = len(frames.labelled)
    values = require_mapping(
        metric.per_frame(frames), subject, f"{{{metric.name!r}: tensor [T]}}, a value for each frame"
    )
    for name, column in values.items():
        if tuple(column.shape[:1]) != (num_frames,):
            raise PluginError(
                f"{subject} returned {name!r} as {list(column.shape)}; it must be [T], here [{num_frames}]."
            )
    return values


def _list_columns(rows: Sequence[Row]) -> list[str]:
    """Return the columns that occur in any row, in the order of their first occurrence."""
    return list(dict.fromkeys(column for row in rows for column in row))


def _average_columns(rows: Sequence[Row], columns: Sequence[str]) -> dict[str, float]:
    return {column: mean([row.get(column, math.nan) for row in rows]) for column in columns}


def mean(values: Sequence[float] | npt.NDArray[np.float64]) -> float:
    """Return the mean of the values that are not NaN; NaN if there is none."""
    array = np.asarray(values, np.float64)
    defined = array[~np.isnan(array)]
    return float(defined.mean()) if len(defined) else math.nan


def compute_confusion_matrix(true: npt.NDArray[Any], predicted: npt.NDArray[Any], num_classes: int) -> Integers:
    """Return how often class i was predicted as j, [K,K], from class indices [N]."""
    flat_indices = true.astype(np.int64) * num_classes + predicted.astype(np.int64)  # of cell (i, j) in the matrix
    return np.bincount(flat_indices, minlength=num_classes * num_classes).reshape(num_classes, num_classes)
