"""The results of a model in subsets of the cases: by vendor, view, site, or any other column of the data."""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from medvid.evaluation.analysis.contrast import Metrics, RunsCase, Scores, gaps_of
from medvid.evaluation.best_threshold import at_best_thresholds
from medvid.evaluation.findings import FEWEST_PATIENTS, findings, has_findings
from medvid.evaluation.results import Results, Row, Value
from medvid.evaluation.scorer import unseen_classes
from medvid.evaluation.subgroups import UNKNOWN
from medvid.statistics.intervals import RESAMPLES, Interval
from medvid.system.file_names import natural_key
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.metrics import CaseMetric
from medvid_core.specs import OutputSpec

ALL = "(all)"
_SMALL = f"a test set of fewer than {FEWEST_PATIENTS} patients: its score says little about other patients"


@dataclass(frozen=True, kw_only=True)
class Part(Row):
    """The results on the cases whose value in the column is `label`. It lacks those that have too few patients.

    Attributes:
        cases: the rows of those cases that could be scored.
        unseen: the classes missing in all of them, about which the values say nothing.
        gaps: every metric minus that of all other cases, if neither side has too few patients.
        positive: by ``output/finding``, the number of cases that have it; None if there are too few.
        caution: what speaks against the values of a small test set.
    """

    cases: Sequence[CaseRow]
    unseen: Sequence[str] = ()
    gaps: Mapping[str, Interval] = field(default_factory=dict)
    positive: Mapping[str, int | None] = field(default_factory=dict)
    caution: str = ""

    @property
    def patients(self) -> int:
        """The number of patients of these cases."""
        return _count_patients(self.cases)


@dataclass(frozen=True, kw_only=True)
class Breakdown(Results[Part]):
    """Results by the values of a ``column``. All cases come first, and the largest gap in the headline last."""

    column: str


def break_down(
    column: str,
    values: Sequence[str],
    rows: Sequence[CaseRow],
    metrics: Metrics,
    higher_is_better: Mapping[str, bool],
    resamples: int = RESAMPLES,
    test_sets: Collection[str] = (),
) -> Breakdown:
    """Return every metric over all cases and over those of each value, with intervals over patients.

    A subgroup gets no number if it has too few patients: see `medvid.evaluation.findings.TOO_FEW`.

    Args:
        column: the column by which the cases are divided.
        values: value of each case.
        rows: scores of each case.
        metrics: metrics of the rows.
        higher_is_better: by name of the metric.
        resamples: number of bootstrap resamples, for metrics that are not means.
        test_sets: the values that name a whole test set. It is scored however small it is, as it would be alone.
    """
    outputs = list({output.name: output for metric in metrics for output in metric.outputs}.values())
    kinds = sorted(set(values), key=lambda value: (value == UNKNOWN, natural_key(value)))
    scored = [(value, row) for value, row in zip(values, rows, strict=True) if row["scored_frames"]]
    columns = list(dict.fromkeys(name for _, row in scored for name, cell in row.items() if isinstance(cell, float)))

    def list_cases(chosen: Sequence[CaseRow]) -> list[RunsCase]:
        scores = [{name: row.get(name, math.nan) for name in columns} for row in chosen]
        scores = at_best_thresholds(metrics, scores, [row.curves for row in chosen])  # each part has its own
        pairs = zip(chosen, scores, strict=True)
        return [RunsCase(row["case_id"], row["group_id"], (own,), (row.scored,)) for row, own in pairs]

    def score_part(kind: str) -> Part:
        inside = [row for value, row in scored if value == kind]
        outside = [row for value, row in scored if value != kind]
        is_test_set = kind in test_sets
        if _count_patients(inside) < (1 if is_test_set else FEWEST_PATIENTS):
            return Part(kind, {}, cases=inside)
        cases = list_cases(inside)
        scores = Scores(cases, metrics, higher_is_better, resamples).estimate_values()
        reliable = _drop_rare_findings(scores, inside, metrics)
        part = _make_part(kind, inside, scores if is_test_set else reliable, outputs)
        if part.patients < FEWEST_PATIENTS:
            return replace(part, caution=_SMALL)
        if not reliable or _count_patients(outside) < FEWEST_PATIENTS:
            return part
        gaps = _drop_rare_findings(gaps_of(cases, list_cases(outside), metrics, resamples), outside, metrics)
        return replace(part, gaps={name: gap for name, gap in gaps.items() if name in reliable})

    every = [row for _, row in scored]
    of_all = Scores(list_cases(every), metrics, higher_is_better, resamples).estimate_values()
    whole = _make_part(ALL, every, of_all, outputs)
    directions = {metric.name: higher_is_better[metric.name] for metric in metrics}
    overall = Breakdown(
        column=column, rows=[whole], metrics=directions, outputs=outputs, cases=len(every), patients=whole.patients
    )
    parts = sorted(map(score_part, kinds), key=lambda part: _measure_gap(part.gaps.get(overall.headline)))
    return replace(overall, rows=[whole, *parts])


def _count_patients(rows: Sequence[CaseRow]) -> int:
    return len({row["group_id"] for row in rows})


def _measure_gap(gap: Interval | None) -> float:
    return -1 if gap is None or math.isnan(gap.value) else round(abs(gap.value), 12)


def _make_part(value: str, rows: Sequence[CaseRow], values: Mapping[str, Value], outputs: Sequence[OutputSpec]) -> Part:
    positive = {
        f"{output.name}/{one.name}": int(one.y.sum()) if one.enough or value == ALL else None
        for output in filter(has_findings, outputs)
        for one in findings(output, [row.scored for row in rows if row.scored])
    }
    return Part(value, values, cases=rows, unseen=unseen_classes(rows, outputs) if values else (), positive=positive)


def _drop_rare_findings[T](values: Mapping[str, T], rows: Sequence[CaseRow], metrics: Metrics) -> dict[str, T]:
    """Drop the values of a finding with too few patients, and all values of an output that has no other findings."""
    kept = dict(values)
    for metric in (metric for metric in metrics if isinstance(metric, CaseMetric)):
        for output in filter(has_findings, metric.outputs):
            each = findings(output, [row.scored for row in rows if row.scored])
            rare = tuple(f"/{one.name}" for one in each if not one.enough)
            for name in (name for name in values if f"{name}/".startswith(f"{metric.column(output)}/")):
                if len(rare) == len(each) or name.endswith(rare):
                    del kept[name]
    return kept
