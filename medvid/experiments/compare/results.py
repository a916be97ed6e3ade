"""The results of a comparison of models, as `medvid.experiments.compare.compare` computes them.

A *row* is one model, with one *run* for each seed. A run is a training or a whole cross-validation;
``run.training_runs`` gives its folds, or else the run itself. The *headline* metric is the first.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid.evaluation.analysis.finished import FinishedRun
from medvid.evaluation.results import (
    ResultRow,
    Results,
)
from medvid.experiments.compare.cost import Cost
from medvid.formatting import metric_name, number
from medvid_core.remarks import Remark


@dataclass(frozen=True)
class UnbeatenBaseline:
    """A trivial baseline that a model does not beat on its test split, with both values of the headline metric."""

    baseline: str
    metric: str
    model_value: float
    baseline_value: float

    def __str__(self) -> str:
        return (
            f"in its own test, its {metric_name(self.metric)} of {number(self.model_value)} does not beat the "
            f"{self.baseline} ({number(self.baseline_value)})"
        )


@dataclass(frozen=True, kw_only=True)
class ComparisonRow(ResultRow):
    """A row of a comparison: a model, with one run for each seed.

    Attributes:
        name: the name of the row. Its `label` is this name, followed by "(no result)" if `unbeaten_baseline` is set.
        runs: one run per seed, with the scores that are compared; in a cross-validation, those of all folds.
        trained: one actual training that represents the row: the first seed's run, or its first fold. It keeps the
            scores of its original test split, even if ``runs`` were evaluated on other data.
        directory: the folder of the first run or cross-validation (not of an evaluation on other data).
        unbeaten_baseline: the trivial baseline that the model does not beat; None if it beats them all.
        cost: the inference cost of the first run; None if it was not measured.
    """

    name: str
    runs: Sequence[FinishedRun]
    trained: FinishedRun
    directory: Path
    unbeaten_baseline: UnbeatenBaseline | None
    cost: Cost | None = None

    def find_run(self, case_id: str) -> Path:
        """Return the folder of the first seed's run, fold or evaluation that has tested a case."""
        return next(run.directory for run in self.runs[0].training_runs if case_id in run.rows)


@dataclass(frozen=True, kw_only=True)
class ComparisonResults(Results[ComparisonRow]):
    """The results of several models on the same cases, beside the baselines that ignore the video.

    Attributes:
        reference: the name of the row with which the others are compared: the first.
        differing_settings: each setting in which the rows differ, with its value by the name of the row.
        notes: warnings and notes on how to interpret the results.
        resamples: number of resamples for bootstrap and permutations.
    """

    reference: str
    differing_settings: Mapping[str, Mapping[str, str]]
    notes: Sequence[Remark] = ()
    resamples: int

    @property
    def first_run(self) -> FinishedRun:
        """The first run of the first row. All runs have the same test data, so it represents them."""
        return self.rows[0].runs[0]

    @property
    def folds(self) -> int:
        """The number of folds whose test cases are pooled; 0 for a single split, and for other data."""
        return len(self.first_run.training_runs) if self.first_run.stored.kind == "cv" else 0
