"""`RunData`, the input of every section of a report: the contents of a run's files, which may be incomplete.

`medvid.reports.rundata.reading` builds it. Its terms are:

    record     the JSON file that describes a run and holds its results over all cases
    row        the results of one case, as in ``cases.csv``
    column     the name of one value of a metric, such as ``dice``, ``dice/lv`` or ``bland-altman/edv/bias``
    headline   the column of the run's first metric, which the report shows first
    output     one thing that the model predicts, such as masks, a class or a number
"""

import dataclasses
import functools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

from medvid.evaluation.results import ResultRow, Results, get_metric_name, read_results
from medvid.formatting import as_float, metric_name
from medvid.reports.rundata.case_statistics import add_case_statistics
from medvid_core.arrays import Integers
from medvid_core.metrics import ScoredCase
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

Row = dict[str, Any]


@dataclass(frozen=True)
class RunData:
    """The contents of a run directory, and read-only views of them.

    To look up a column:

        run.values("dice")     its value for each scored case
        run.result("dice")     its value over all cases
        run.results            all columns over all cases, with their intervals and the baselines

    Attributes:
        directory: the run directory.
        record: the parsed record.
        log: the lines of the training log.
        rows: ``cases.csv``: ids and names of classes as text, everything else as numbers, NaN if undefined.
        splits: the case ids of each split.
        config: its settings, as YAML.
        overlays: ``overlays/index.json``.
        predictions: the predictions other than masks, with their ground truth.
        pixel_confusion: confusion matrix of the masks' pixels, [K,K], one row per true class; None if unknown.
        problem: why the predictions and the pixel counts could not be read.
    """

    directory: Path
    record: Mapping[str, Any]
    log: Sequence[Mapping[str, Any]] = ()
    rows: Sequence[Row] = ()
    splits: Mapping[str, Sequence[str]] = field(default_factory=dict)
    config: str = ""
    overlays: Sequence[Mapping[str, Any]] = ()
    predictions: Sequence[ScoredCase] = ()
    pixel_confusion: Integers | None = None
    problem: str = ""

    def with_predictions(self, predictions: Sequence[ScoredCase], pixels: Sequence[Integers]) -> RunData:
        """Return a copy with the predictions that have every output, and the sum of the cases' confusion matrices."""
        complete = [
            prediction
            for prediction in predictions
            if all(prediction.predicted[output.name].size for output in self.non_mask_outputs)
        ]
        return dataclasses.replace(
            self, predictions=complete, pixel_confusion=np.sum(pixels, axis=0) if pixels else None
        )

    @functools.cached_property
    def stored(self) -> StoredRun:
        """The `StoredRun` of the folder. It uses `record`, which is newer than the file while a run is in progress."""
        run = StoredRun(self.directory)
        run.record = dict(self.record)  # assigning these cached properties keeps the file from being read
        run.training_record = run.record
        return run

    # What the model predicts.

    @functools.cached_property
    def outputs(self) -> list[OutputSpec]:
        """The model's outputs. The records of older runs list none, only the classes of their one segmentation."""
        dataset = self.record.get("dataset") or {}
        stored_outputs = [_parse_output(entry) for entry in dataset.get("outputs") or [] if isinstance(entry, Mapping)]
        known_outputs = [output for output in stored_outputs if task_of(output).name]  # an unknown task has no name
        classes = tuple(str(name) for name in dataset.get("classes") or [])
        return known_outputs or [OutputSpec(name="mask", task="segmentation", classes=classes)]

    @property
    def non_mask_outputs(self) -> list[OutputSpec]:
        """All outputs other than masks."""
        return list(list_non_mask_outputs(self.outputs))

    @property
    def has_masks(self) -> bool:
        """Whether masks are predicted."""
        return len(self.non_mask_outputs) < len(self.outputs)

    @property
    def mask_classes(self) -> list[str]:
        """Class names of the masks: one if binary, else background first; empty without masks."""
        masks = find_mask_output(self.outputs)
        return [] if masks is None else list(masks.classes)

    @property
    def absent_classes(self) -> list[str]:
        """The mask classes that are annotated in no scored case."""
        if self.pixel_confusion is None or len(self.mask_classes) < 2:
            return []
        annotated_pixels = self.pixel_confusion.sum(axis=1)
        return [label for label, count in zip(self.mask_classes, annotated_pixels, strict=True) if count == 0]

    # The metrics and their columns.

    @property
    def metrics(self) -> dict[str, bool]:
        """Metric name → whether higher is better; the first is the headline."""
        return dict(self.record.get("metrics") or {})

    @functools.cached_property
    def columns(self) -> dict[str, None]:
        """The names of all result columns, as an ordered set."""
        overall_results = self.record.get("results") or {}
        first_row = self.rows[0] if self.rows else {}
        names = [*overall_results, *first_row]
        return dict.fromkeys(name for name in names if get_metric_name(name) in self.metrics)

    @functools.cached_property
    def headline(self) -> str:
        """The column of the first metric: ``f1``, or ``f1/OUTPUT`` if it is stored by output; empty without metrics."""
        metric = next(iter(self.metrics), "")
        candidates = [metric, *(f"{metric}/{output.name}" for output in self.outputs)]
        return next((column for column in candidates if column in self.columns), metric)

    def higher_is_better(self, name: str) -> bool:
        """Return whether larger values are better, for a metric or one of its columns."""
        return self.metrics.get(get_metric_name(name), True)

    # The results of single cases.

    @functools.cached_property
    def scored_rows(self) -> list[Row]:
        """The rows of cases with an annotated frame. In a table without ``scored_frames``, all rows count."""
        return [row for row in self.rows if row.get("scored_frames", 1)]

    @functools.cached_property
    def patient_ids(self) -> list[str]:
        """The patient of each of `scored_rows`. A case without a group counts as a patient of its own."""
        return [str(row.get("group_id") or row.get("case_id")) for row in self.scored_rows]

    def values(self, name: str) -> list[float]:
        """Return the defined values of a metric over the scored cases."""
        values = [row.get(name, math.nan) for row in self.scored_rows]
        return [value for value in values if isinstance(value, float) and not math.isnan(value)]

    @property
    def ranking_criterion(self) -> str:
        """A description of what sorts the cases from best to worst."""
        if self.values(self.headline) or not self.non_mask_outputs:
            return metric_name(self.headline)
        # A metric such as AUROC has no value for a single case, so the task's own measure of fit is used.
        return task_of(self.non_mask_outputs[0]).fit_meaning

    # The results over all cases.

    @functools.cached_property
    def results(self) -> Results[ResultRow]:
        """The results of the model and of its baselines. Means over cases get a standard deviation and an interval."""
        stored = read_results(self.record, self.metrics, self.outputs, self.patient_ids)
        model, *causal_mode = stored.rows  # a model with a causal (online) mode has a second entry for that mode
        model_values = {column: add_case_statistics(self, column, model[column]) for column in self.columns}
        baselines = dict(stored.baselines)
        if "constant" in baselines and task_of(self.outputs[0]).belongs_to == "pixel":
            baselines["constant"] = dataclasses.replace(baselines["constant"], label="best constant map")
        rows = [ResultRow(model.label, model_values), *causal_mode]
        return dataclasses.replace(stored, rows=rows, baselines=baselines)

    def result(self, name: str) -> float:
        """Return the model's value of a column over all scored cases; NaN if undefined."""
        model = self.results.rows[0]
        return model[name].value

    def is_mean_over_cases(self, name: str) -> bool:
        """Return whether a column's result is the mean of per-case values that are not merely 0 or 1."""
        model = self.results.rows[0]
        return not math.isnan(model[name].deviation)  # `add_case_statistics` gives only such results a deviation

    @property
    def live_results(self) -> dict[str, float]:
        """The results of causal (online) prediction, without later frames; empty if the model has no such mode."""
        return {name: as_float(value) for name, value in (self.record.get("live") or {}).items()}


def _parse_output(entry: Mapping[str, Any]) -> OutputSpec:
    """Return an output as the record describes it."""

    def parse_numbers(key: str) -> tuple[float, ...]:
        return tuple(as_float(value) for value in entry.get(key) or ())

    classes = tuple(str(label) for label in entry.get("classes") or ())
    return OutputSpec(
        name=str(entry.get("name", "")),
        task=str(entry.get("task", "")),
        classes=classes,
        center=parse_numbers("center"),
        scale=parse_numbers("scale"),
        lesions=tuple(entry.get("lesions") or ()),
    )
