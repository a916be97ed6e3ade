"""Subgroup analysis: a model's results by vendor, view, site, or any other column of the data.

For ``--by vendor``, the result has rows like these. The "gap" is the subgroup's score minus that of all other cases::

    vendor    patients   dice   gap
    (all)     84         0.90
    Siemens   4                          too few patients for a number
    GE        50         0.91   +0.03
    Philips   30         0.87   -0.04

A "finding" is a class or label seen as a yes/no question (see `medvid.evaluation.findings`). Its scores are reported
only if enough patients have it, and enough do not. A subgroup that is a whole test set, such as an external hospital,
is the exception: it is scored however small it is.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from medvid.evaluation.analysis.case_results import CaseResults, Metrics
from medvid.evaluation.analysis.contrast import ModelScores
from medvid.evaluation.analysis.subgroup_gaps import estimate_subgroup_gaps
from medvid.evaluation.best_threshold import at_best_thresholds
from medvid.evaluation.class_coverage import list_absent_classes
from medvid.evaluation.findings import MIN_PATIENTS, has_findings, list_findings
from medvid.evaluation.results import MetricValue, ResultRow, Results
from medvid.evaluation.subgroups import UNKNOWN
from medvid.statistics.bootstrap import RESAMPLES
from medvid.statistics.intervals import Interval
from medvid.system.file_names import natural_key
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.metrics import CaseMetric
from medvid_core.specs import OutputSpec

ALL = "(all)"
_SMALL_TEST_SET_WARNING = (
    f"a test set of fewer than {MIN_PATIENTS} patients: its score says little about other patients"
)


@dataclass(frozen=True, kw_only=True)
class Subgroup(ResultRow):
    """The results on the cases whose value in the column is `label`. Values with too few patients are omitted.

    Attributes:
        cases: the rows of the subgroup's cases that could be scored.
        unseen: the classes that occur in none of them, and which the values therefore do not cover.
        gaps: for each metric, the subgroup's value minus that of all other cases, if both have enough patients.
        positive: by ``output/finding``, the number of positive cases; None if there are too few.
        caution: a warning if this is a small test set.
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
class Breakdown(Results[Subgroup]):
    """Results by the values of ``column``: all cases, then the subgroups by rising absolute gap in the first metric."""

    column: str


@dataclass(frozen=True)
class _SubgroupScorer:
    """Scores subsets of the cases. ``score_columns`` are the numeric columns of their rows."""

    metrics: Metrics
    higher_is_better: Mapping[str, bool]
    outputs: Sequence[OutputSpec]
    score_columns: Sequence[str]
    resamples: int

    def collect_results(self, rows: Sequence[CaseRow]) -> list[CaseResults]:
        """Return the results of some cases. Metrics with a best threshold use the one for these cases."""
        scores = [{name: row.get(name, math.nan) for name in self.score_columns} for row in rows]
        scores = at_best_thresholds(self.metrics, scores, [row.curves for row in rows])
        return [
            CaseResults(row["case_id"], row["group_id"], rows=(case_scores,), scored=(row.scored,))
            for row, case_scores in zip(rows, scores, strict=True)
        ]

    def estimate_values(self, cases: Sequence[CaseResults]) -> dict[str, MetricValue]:
        """Return every metric of some cases, with its confidence interval."""
        return ModelScores(cases, self.metrics, self.higher_is_better, self.resamples).estimate_values()

    def score_subgroup(
        self, label: str, rows: Sequence[CaseRow], other_rows: Sequence[CaseRow], is_test_set: bool
    ) -> Subgroup:
        """Return a subgroup's results, and its gaps to all other cases, as far as there are enough patients."""
        num_patients = _count_patients(rows)
        is_small = num_patients < MIN_PATIENTS
        if num_patients == 0 or (is_small and not is_test_set):
            return Subgroup(label, values={}, cases=rows)
        cases = self.collect_results(rows)
        all_scores = self.estimate_values(cases)
        reliable_scores = _drop_rare_findings(all_scores, rows, self.metrics)
        subgroup = _make_subgroup(label, rows, all_scores if is_test_set else reliable_scores, self.outputs)
        if is_small:
            return replace(subgroup, caution=_SMALL_TEST_SET_WARNING)
        if not reliable_scores or _count_patients(other_rows) < MIN_PATIENTS:
            return subgroup
        # A gap is kept only if the metric is reliable both in the subgroup and in the other cases.
        gaps = estimate_subgroup_gaps(cases, self.collect_results(other_rows), self.metrics, self.resamples)
        gaps = _drop_rare_findings(gaps, other_rows, self.metrics)
        return replace(subgroup, gaps={name: gap for name, gap in gaps.items() if name in reliable_scores})


def analyse_subgroups(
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
        values: each case's value in that column, which becomes the label of its subgroup.
        rows: scores of each case.
        metrics: metrics of the rows.
        higher_is_better: by name of the metric.
        resamples: number of bootstrap resamples, for metrics that are not means.
        test_sets: the values that name a whole test set. Such a set is scored even if it has few patients.
    """
    outputs = list({output.name: output for metric in metrics for output in metric.outputs}.values())
    labels = sorted(set(values), key=lambda value: (value == UNKNOWN, natural_key(value)))
    labelled_rows = [(value, row) for value, row in zip(values, rows, strict=True) if row["scored_frames"]]
    all_rows = [row for _, row in labelled_rows]
    score_columns = list(
        dict.fromkeys(name for row in all_rows for name, cell in row.items() if isinstance(cell, float))
    )
    scorer = _SubgroupScorer(metrics, higher_is_better, outputs, score_columns, resamples)

    overall_values = scorer.estimate_values(scorer.collect_results(all_rows))
    all_cases = _make_subgroup(ALL, all_rows, overall_values, outputs)
    directions = {metric.name: higher_is_better[metric.name] for metric in metrics}
    overall = Breakdown(
        column=column,
        rows=[all_cases],
        metrics=directions,
        outputs=outputs,
        cases=len(all_rows),
        patients=all_cases.patients,
    )
    subgroups = []
    for label in labels:
        subgroup_rows = [row for value, row in labelled_rows if value == label]
        other_rows = [row for value, row in labelled_rows if value != label]
        subgroups.append(scorer.score_subgroup(label, subgroup_rows, other_rows, is_test_set=label in test_sets))
    subgroups.sort(key=lambda subgroup: _get_gap_sort_key(subgroup.gaps.get(overall.headline)))
    return replace(overall, rows=[all_cases, *subgroups])


def _count_patients(rows: Sequence[CaseRow]) -> int:
    return len({row["group_id"] for row in rows})


def _get_gap_sort_key(gap: Interval | None) -> float:
    """Return the sort key of a gap: its absolute value, or -1 if it is undefined."""
    return -1 if gap is None or math.isnan(gap.value) else round(abs(gap.value), 12)


def _make_subgroup(
    label: str, rows: Sequence[CaseRow], scores: Mapping[str, MetricValue], outputs: Sequence[OutputSpec]
) -> Subgroup:
    """Return a subgroup with its scores, its counts of positive cases and its absent classes, but without gaps."""
    positive_counts: dict[str, int | None] = {}
    for output in filter(has_findings, outputs):
        for finding in list_findings(output, [row.scored for row in rows if row.scored]):
            is_reported = finding.has_enough_patients or label == ALL
            positive_counts[f"{output.name}/{finding.name}"] = int(finding.y.sum()) if is_reported else None
    absent_classes = list_absent_classes(rows, outputs) if scores else ()
    return Subgroup(label, scores, cases=rows, unseen=absent_classes, positive=positive_counts)


def _drop_rare_findings[T](values: Mapping[str, T], rows: Sequence[CaseRow], metrics: Metrics) -> dict[str, T]:
    """Drop the values of findings with too few patients.

    If the class ``cyst`` is rare, ``auroc/cyst`` is dropped. If all classes are rare, their mean ``auroc`` is too.
    """
    reliable = dict(values)
    case_metrics = [metric for metric in metrics if isinstance(metric, CaseMetric)]
    for metric in case_metrics:
        for output in filter(has_findings, metric.outputs):
            for name in _list_unreliable_names(values, metric, output, rows):
                del reliable[name]
    return reliable


def _list_unreliable_names(
    names: Collection[str], metric: CaseMetric, output: OutputSpec, rows: Sequence[CaseRow]
) -> list[str]:
    """Return those names of one metric and output whose values rest on too few patients."""
    prefix = metric.column(output)  # such as "auroc", or "auroc/diagnosis" if there are several outputs
    output_names = [name for name in names if name == prefix or name.startswith(f"{prefix}/")]
    findings = list_findings(output, [row.scored for row in rows if row.scored])
    rare_suffixes = tuple(f"/{finding.name}" for finding in findings if not finding.has_enough_patients)
    if len(rare_suffixes) == len(findings):
        return output_names
    return [name for name in output_names if name.endswith(rare_suffixes)]
