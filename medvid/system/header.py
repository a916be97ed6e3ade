"""Format entries of a run's record as the header lines that every command prints before it runs a model."""

from collections.abc import Mapping, Sequence
from typing import Any

from medvid.formatting import counted
from medvid_core.remarks import Note, as_remark
from medvid_core.runtime.display import Display
from medvid_core.specs import RANDOM

_MAX_ROUTINE_NOTES = 3


def show_notes(display: Display, notes: Sequence[Note]) -> None:
    """Show all warnings, and the first few routine notes, which only report what was done. The rest are logged."""
    routine_notes = list(dict.fromkeys(note for note in notes if as_remark(note).kind == "note"))
    omitted_notes = routine_notes[_count_shown(len(routine_notes), _MAX_ROUTINE_NOTES) :]
    for note in notes:
        display.say(f"note     {note}", "detail" if note in omitted_notes else "once")
    if omitted_notes:
        display.note(f"The report and the log have {counted(len(omitted_notes), 'more note')}.")


def _count_shown(num_lines: int, limit: int) -> int:
    """Return how many lines to show. A single line beyond the limit is shown too, since counting it takes a line."""
    return num_lines if num_lines <= limit + 1 else limit


def format_weights_lines(weights: Mapping[str, str] | None) -> list[str]:
    """Return the lines that name a model's initial weights and their licence terms; see `ModelInfo`."""
    if not weights or weights["name"] == RANDOM:
        return [f"weights: {RANDOM}"]
    training_data = f", trained on {weights['trained_on']}" if weights["trained_on"] else ""
    return [f"weights: {weights['name']}{training_data}", f"terms    {weights['terms'] or 'not stated'}"]


def show_scan_backend(display: Display, scan: Mapping[str, Any] | None) -> None:
    """Show the backend of a model's selective scans, if it has any. A routine choice is only logged."""
    if scan is not None:
        display.say(f"scan     {scan['backend']}: {scan['reason']}", "detail" if scan.get("is_routine") else "once")


def format_preparation_lines(record: Mapping[str, Any] | None, max_remarks: int | None = 5) -> list[str]:
    """Return a summary of the preprocessing, with about ``max_remarks`` warnings (None: all); empty without any."""
    if not record:
        return []
    lines = [
        f"prepare  {record['name']}: {', '.join(record['stages'])} of {counted(record['cases'], 'case')}, "
        f"{record['from_cache']} from the cache, {record['computed']} computed in {record['seconds']:.1f} s"
        + (f", {record['left_out']} could not be prepared" if record["left_out"] else "")
    ]
    remarks = [f"note     {name}: {remark}" for name, texts in record["remarks"].items() for remark in texts]
    shown_remarks = remarks if max_remarks is None else remarks[: _count_shown(len(remarks), max_remarks)]
    lines += shown_remarks
    if num_omitted := len(remarks) - len(shown_remarks):
        lines.append(f"note     The JSON record has {num_omitted} more such notes.")
    return lines
