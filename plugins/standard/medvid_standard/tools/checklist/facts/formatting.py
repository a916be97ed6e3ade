"""The type of a fact, and the phrases that the facts of several topics share."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from medvid.formatting import as_float, counted, format_with_interval
from medvid_core.config.settings import tuples_to_lists
from medvid_standard.tools.checklist.records import Evaluation, RunEvidence

type Facts = Iterator[tuple[str, str]]
"""Pairs of a sentence and the name of the file that supports it."""

_PATH_SEPARATORS = ("/", "\\")


def format_values(values: Mapping[str, Any]) -> str:
    """Return the settings that have a value, without anything that may be a path."""
    entries = []
    for key, value in values.items():
        if value in (None, "", [], (), {}):
            continue
        text = str(tuples_to_lists(value))
        may_be_path = any(separator in text for separator in _PATH_SEPARATORS)
        entries.append(f"{key}={'(not shown)' if may_be_path else text}")
    return ", ".join(entries)


def format_settings(evidence: RunEvidence, *prefixes: str) -> str:
    """Return the run's settings whose keys begin with one of the prefixes, as ``key=value, ...``."""
    return format_values({key: value for key, value in evidence.run.settings.items() if key.startswith(prefixes)})


def format_stored_interval(value_low_high: Sequence[Any]) -> str:
    """Format an estimate and its confidence interval, which records store as ``[value, low, high]``."""
    return format_with_interval(*map(as_float, value_low_high))


def format_scored_counts(evaluation: Evaluation) -> str:
    """Return text such as ``40 videos scored, from 12 patients`` or ``9 of 10 studies scored, from 9 patients``."""
    rows = evaluation.scored_cases
    studies = evaluation.record.get("studies")
    cases = f"{len(rows)} of {studies['studies']} studies" if studies else counted(len(rows), "video")
    patients = {row["group_id"] for row in rows.values()}
    return f"{cases} scored, from {counted(len(patients), 'patient')}"
