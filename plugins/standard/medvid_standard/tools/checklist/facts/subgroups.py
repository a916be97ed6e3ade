"""Checklist facts about subgroups of patients, which ``evaluate --by COLUMN`` scores separately.

Each ``describe_`` function yields pairs of a sentence and the file that supports it. No sentence may contain a path or
a case id. ``evidence.evaluations`` has the run's own result first; an *external* one used other data than the run.

An evaluation's record has a list of rows for each column: first that of all cases, then one for each group::

    "subgroups": {"site": [{...}, {"site": "a", "patients": 31, "dice": 0.9, "dice:low": 0.88, "dice:high": 0.92}]}
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from medvid.evaluation.findings import MIN_PATIENTS
from medvid.formatting import counted, metric_name
from medvid_core.runs.stored import StoredRun
from medvid_standard.tools.checklist.facts.formatting import Facts, format_stored_interval
from medvid_standard.tools.checklist.records import Evaluation, RunEvidence

SITE_COLUMNS = ("site", "centre", "center", "hospital", "institution")


class _SubgroupTable(NamedTuple):
    """The results of an evaluation by the values of one ``--by`` column.

    Attributes:
        evaluation: the evaluation.
        column: the column's name.
        rows: one for each group with enough patients to be named.
        num_small_groups: the number of other groups.
    """

    evaluation: Evaluation
    column: str
    rows: list[dict[str, Any]]
    num_small_groups: int

    def join_groups(self, descriptions: Sequence[str]) -> str:
        """Join the descriptions of the named groups, and add the number of small ones."""
        if self.num_small_groups:
            small_groups = f"{counted(self.num_small_groups, 'group')} of fewer than {MIN_PATIENTS} patients"
            descriptions = [*descriptions, small_groups]
        return "; ".join(descriptions)


def _iterate_subgroups(evidence: RunEvidence) -> Iterator[_SubgroupTable]:
    """Yield a table for each ``--by`` column of each evaluation."""
    for evaluation in evidence.evaluations:
        for column, (_all_cases_row, *rows) in evaluation.record.get("subgroups", {}).items():
            large_groups = [row for row in rows if row["patients"] >= MIN_PATIENTS]
            yield _SubgroupTable(evaluation, column, large_groups, num_small_groups=len(rows) - len(large_groups))


def describe_characteristics(evidence: RunEvidence) -> Facts:
    """Patients by the columns of ``--by``."""
    for table in _iterate_subgroups(evidence):
        groups = [f"{row[table.column]}: {row['patients']} patients" for row in table.rows]
        yield f"{table.evaluation.name}, by {table.column}: {table.join_groups(groups)}", StoredRun.SUMMARY


def describe_populations(evidence: RunEvidence) -> Facts:
    """Patient characteristics, if some column is known for both the run's data and external data."""
    tables = list(_iterate_subgroups(evidence))
    internal_columns = {table.column for table in tables if not table.evaluation.is_external}
    external_columns = {table.column for table in tables if table.evaluation.is_external}
    if internal_columns & external_columns:
        yield from describe_characteristics(evidence)


def describe_subgroups(evidence: RunEvidence, columns: Sequence[str] = ()) -> Facts:
    """The first metric by subgroup, for the given columns or else for all."""
    for table in _iterate_subgroups(evidence):
        if columns and table.column.lower() not in columns:
            continue
        metric = next(iter(table.evaluation.metrics))
        groups = []
        for row in table.rows:
            interval = [row.get(metric), row.get(f"{metric}:low"), row.get(f"{metric}:high")]
            groups.append(f"{row[table.column]} {format_stored_interval(interval)}")
        heading = f"{table.evaluation.name}, {metric_name(metric)} by {table.column}"
        yield f"{heading}: {table.join_groups(groups)}", StoredRun.SUMMARY


def describe_site_results(evidence: RunEvidence) -> Facts:
    """The first metric by site."""
    yield from describe_subgroups(evidence, SITE_COLUMNS)


def describe_site_method(evidence: RunEvidence) -> Facts:
    """How sites were compared, if they were."""
    if any(describe_site_results(evidence)):
        yield f"Each site of {MIN_PATIENTS} or more patients was scored separately, with intervals", StoredRun.SUMMARY
