"""Score a model case by case. Each case gives one row of values, which is the same for any number of processes.

Validation during training and the final evaluation both take these steps:

1. `score_cases` divides the cases among the processes, and gathers their rows.
2. For each case, a *scorer* (`BaseScorer`, or a subclass of the package ``medvid``) runs the model over the video, and
   returns a `CaseRow`. That becomes a line of ``cases.csv``.
3. `summarise` reduces the rows to a single value for each metric.

Masks are scored by a `Metric`, while the video is still being predicted. All other outputs are small enough to be kept
whole, as a `ScoredCase`, and are scored by a `CaseMetric`. A row of a segmentation looks like this::

    {"case_id": "p01_a4c", "group_id": "p01", "frames": 50, "scored_frames": 2, "dice": 0.91}

A *case* is one video with its labels, and ``group_id`` is its patient. ``scored_frames`` counts the frames that have a
ground truth. If it is 0, the row is left out of the summary. K is the number of mask classes.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from types import MappingProxyType
from typing import Any

import numpy as np
import torch
from accelerate import Accelerator
from torch import nn

from medvid_core import limits
from medvid_core.contract import require_mapping
from medvid_core.data.cases import Case
from medvid_core.data.loader import ClipPlan
from medvid_core.errors import DataError
from medvid_core.evaluation.masks import FrameScorer, MaskScores
from medvid_core.inference.blending import predict_windows, segment_windows
from medvid_core.inference.scored_cases import make_case_columns, make_scored_case
from medvid_core.inference.sliding_windows import SlidingWindows
from medvid_core.metrics.base import CaseMetric, Floats, Integers, Metric, mean
from medvid_core.runtime.processes import create_waiting_group, gather_results
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, has_target, list_non_mask_outputs
from medvid_core.tasks.scored_case import ScoredCase

_CASE_COLUMNS = ("case_id", "group_id", "frames", "fps", "scored_frames")
_NON_METRIC_COLUMNS = (*_CASE_COLUMNS, "problem", "adapted", "doubtful", "estimated_dice")
"""The columns of a row that describe the case or how it was predicted, and that are hidden from the metrics."""


class CaseRow(dict[str, Any]):
    """The row of one case: its ids, number of scored frames, prediction and ground truth, and every metric.

    The dict holds the columns of the table. The attributes hold data that do not fit into its cells.

    Attributes:
        scored: the predictions other than masks, for metrics over several cases; None if there are none.
        pixels: the confusion matrix of the annotated pixels, [K,K], with the true class in the rows; None without
            masks.
        frames_per_class: for masks, the number of annotated frames that contain each class, [K].
        classes: its true classes, as ``output: class``.
        curves: by name, the value at each of N thresholds, [N]; one threshold is then chosen for all cases.
    """

    scored: ScoredCase | None = None
    pixels: Integers | None = None
    frames_per_class: Integers | None = None
    classes: frozenset[str] = frozenset()
    curves: Mapping[str, Floats] = MappingProxyType({})

    @staticmethod
    def create_empty(case: Case) -> CaseRow:
        """Return the row of a case of which nothing is scored yet."""
        return CaseRow(case_id=case.case_id, group_id=case.group_id, frames=case.frames, scored_frames=0)


@dataclass(frozen=True)
class BaseScorer:
    """Scores cases by basic sliding-window inference. A subclass may predict in other ways, by overriding `score`.

    Attributes:
        outputs: the outputs of the model that are scored.
        metrics: the metrics to compute. In validation, the first selects the best weights.
        clip_plan: the clip plan, which says how frames become the network's input.
        device: the device of the network.
    """

    outputs: tuple[OutputSpec, ...]
    metrics: tuple[Metric | CaseMetric, ...]
    clip_plan: ClipPlan
    device: torch.device

    @property
    def masks(self) -> OutputSpec | None:
        """The segmentation that is scored."""
        return find_mask_output(self.outputs)

    @property
    def non_mask_outputs(self) -> tuple[OutputSpec, ...]:
        """All outputs other than masks."""
        return list_non_mask_outputs(self.outputs)

    def prepare_for(self, model: nn.Module) -> BaseScorer:
        """Return the scorer for many cases of one model. A subclass may look at the model here, once."""
        return self

    def score(self, model: nn.Module, case: Case) -> CaseRow:
        """Return the row of one case: its masks, if any are predicted, and everything else."""
        row = CaseRow.create_empty(case)
        windows = SlidingWindows(self.clip_plan, 1, self.device)  # one window at a time
        if self.masks is not None:
            self._add_mask_scores(row, self._score_masks(model, case, self.masks, windows))
        if self.non_mask_outputs:
            predicted = predict_windows(model, self.non_mask_outputs, case, windows)
            self._add_predictions(row, case, make_scored_case(case, self.non_mask_outputs, predicted))
        return row

    def _score_masks(self, model: nn.Module, case: Case, masks: OutputSpec, windows: SlidingWindows) -> MaskScores:
        """Segment a video, and score each block of frames as soon as it is predicted."""
        num_classes = len(masks.mask_classes)
        frame_scorer = FrameScorer(
            case,
            self._mask_metrics,
            num_classes,
            resolution="source",
            prompted_frames=(),
            max_chunk_pixels=limits.FRAME_PIXELS,
        )
        blocks = segment_windows(model, masks, case, windows)
        chunk_scores = [scores for block in blocks for scores in frame_scorer.score(block)]
        return MaskScores.concatenate(num_classes, chunk_scores)

    def schedule(
        self, model: nn.Module, cases: Sequence[Case]
    ) -> AbstractContextManager[Iterator[Callable[[], CaseRow]]]:
        """Return a context that gives for each case, in order, a function that returns its row.

        Functions are given instead of rows so that the caller can catch the error of one case and go on. Here, each
        scores its case when it is called; a subclass may work ahead on the following cases.
        """
        return nullcontext(partial(self.score, model, case) for case in cases)

    def list_problems(self, cases: Sequence[Case], rows: Sequence[CaseRow]) -> list[str]:
        """Return a message for each case that could not be read."""
        return list_unreadable_cases(rows)

    def summarise(self, rows: Sequence[CaseRow]) -> dict[str, float]:
        """Return every metric over all rows that have scored frames."""
        return summarise(rows, self.metrics)

    @property
    def _mask_metrics(self) -> list[Metric]:
        return [metric for metric in self.metrics if isinstance(metric, Metric)]

    def _add_mask_scores(self, row: CaseRow, total: MaskScores) -> None:
        """Reduce the values of a case's frames to its columns. The metric ``dice`` gets ``dice`` and ``dice/…``."""
        row["scored_frames"] = total.frames
        row.pixels = total.pixels
        row.frames_per_class = total.frames_per_class
        for metric in self._mask_metrics:
            columns = {name: values for name, values in total.columns.items() if name.split("/")[0] == metric.name}
            row |= metric.per_case(columns)

    def _add_predictions(self, row: CaseRow, case: Case, scored: ScoredCase) -> None:
        """Add the predictions other than masks to a row, with their ground truth and their metrics."""
        row.scored = scored
        if has_target(case, *self.non_mask_outputs):
            row["scored_frames"] = case.frames
        row |= {"fps": scored.fps, **make_case_columns(scored, self.non_mask_outputs)}
        for metric in self.metrics:
            if isinstance(metric, CaseMetric):
                expectation = f"{{{metric.name!r}: number}}"
                row |= require_mapping(metric.per_case(scored), f"per_case of the metric {metric.name!r}", expectation)


def list_unreadable_cases(rows: Sequence[CaseRow]) -> list[str]:
    """Return a line for each case that could not be read."""
    return [f"The case {row['case_id']} is excluded: {row['problem']}" for row in rows if "problem" in row]


def score_cases(
    model: nn.Module,
    cases: Sequence[Case],
    scorer: BaseScorer,
    accelerator: Accelerator | None = None,
    track: Callable[[Sequence[Case]], Iterable[Case]] = iter,
    cache: MutableMapping[str, CaseRow] | None = None,
) -> list[CaseRow]:
    """Return one row per case, in the order of ``cases``, on every process.

    Each process scores its shard of the cases, and the rows are gathered. A case that cannot be read has no scored
    frames, and the reason under ``problem``.

    Args:
        model: the network.
        cases: the cases to score.
        scorer: turns a case into its row.
        accelerator: gives access to the other processes; None to score in this one alone.
        track: wraps the cases in a progress bar.
        cache: rows by case id. These are not computed again, and each new row is added as soon as it is finished.

    Raises:
        DataError: no case has a readable, annotated frame.
    """
    was_training = model.training
    model.eval()
    scorer = scorer.prepare_for(model)
    rank = accelerator.process_index if accelerator else 0
    num_processes = accelerator.num_processes if accelerator else 1
    process_group = create_waiting_group(num_processes)  # in which the fast processes wait for the slow ones

    cache = {} if cache is None else cache
    earlier_rows = dict(cache)
    remaining_cases = [case for case in cases if case.case_id not in earlier_rows]
    local_cases = remaining_cases[rank::num_processes]
    with scorer.schedule(model, local_cases) as row_getters:
        for case, get_row in zip(track(local_cases), row_getters, strict=True):
            cache[case.case_id] = _score_or_exclude(case, get_row)
    model.train(was_training)

    local_rows = {case.case_id: cache[case.case_id] for case in local_cases}
    rows_by_id = earlier_rows | gather_results(local_rows, num_processes, process_group)
    rows = [rows_by_id[case.case_id] for case in cases]
    _add_cross_case_values(rows, cases, scorer.metrics)
    _require_scored_frames(rows, scorer)
    return rows


def _score_or_exclude(case: Case, get_row: Callable[[], CaseRow]) -> CaseRow:
    """Return a case's row. A corrupt file does not end the run, but gives an empty row with the ``problem``."""
    try:
        return get_row()
    except DataError as error:
        return CaseRow(CaseRow.create_empty(case), problem=str(error))


def _require_scored_frames(rows: Sequence[CaseRow], scorer: BaseScorer) -> None:
    """Raise `DataError` if there are cases, but none of them could be scored."""
    if rows and not any(row["scored_frames"] for row in rows):
        reason = next((f" First problem: {row['problem']}" for row in rows if "problem" in row), "")
        requirement = "an annotated frame" if scorer.masks is not None else "a known target"
        raise DataError(f"None of the {len(rows)} cases to evaluate has {requirement}.{reason}")


def _add_cross_case_values(
    rows: Sequence[CaseRow], cases: Sequence[Case], metrics: Sequence[Metric | CaseMetric]
) -> None:
    """Let each mask metric add to the rows, in place, the values that depend on all cases."""
    for metric in metrics:
        if isinstance(metric, Metric):
            metric.across(rows, cases)
    for row in rows:
        _remove_array_columns(row)


def _remove_array_columns(row: CaseRow) -> None:
    """Remove the arrays that metrics have kept in a row for `Metric.across`, since they do not fit into a table.

    Arrays that hold a value for each threshold move to `CaseRow.curves`. They are needed again if the case is pooled
    with others, as in cross-validation, since the best threshold may then differ.
    """
    array_names = [name for name, value in row.items() if isinstance(value, np.ndarray)]
    row.curves = {name: row[name] for name in array_names if name.endswith(Metric.CURVE)}
    for name in array_names:
        del row[name]


def summarise(rows: Sequence[CaseRow], metrics: Sequence[Metric | CaseMetric]) -> dict[str, float]:
    """Return every metric over all rows that have scored frames."""
    scored_rows = [row for row in rows if row["scored_frames"]]
    metric_rows = [
        {name: value for name, value in row.items() if name not in _NON_METRIC_COLUMNS} for row in scored_rows
    ]
    scored_cases = [row.scored for row in scored_rows if row.scored is not None]
    summary: dict[str, float] = {}
    for metric in metrics:
        if isinstance(metric, Metric):
            summary |= metric.summarise(metric_rows)
        else:
            summary |= metric.summarise(scored_cases)
        # With several outputs, a metric has a value for each. Add their mean, by which a checkpoint can be selected.
        if isinstance(metric, CaseMetric) and len(metric.outputs) > 1:
            per_output = [summary.get(f"{metric.name}/{output.name}", math.nan) for output in metric.outputs]
            summary[metric.name] = mean(per_output)
    return summary
