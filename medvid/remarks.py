"""Deduplication of the warnings and notes (`Remark`) of many cases."""

from collections.abc import Iterable
from dataclasses import replace

from medvid_core.remarks import Note, Remark, as_remark


def merge_remarks(notes_by_case: Iterable[tuple[str, Iterable[Note]]]) -> list[Remark]:
    """Return each distinct remark once, with its cases, given pairs of a case's id and its remarks."""
    cases: dict[Note, dict[str, None]] = {}
    for case_id, notes in notes_by_case:
        for note in notes:
            cases.setdefault(note, {})[case_id] = None
    return [replace(as_remark(note), cases=tuple(ids)) for note, ids in cases.items()]
