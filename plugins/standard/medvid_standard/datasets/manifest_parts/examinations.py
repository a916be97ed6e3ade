"""Group the clips of one patient into visits, and the visits into examinations.

A *visit* is the clips that have exactly the same time. An *examination* is one or more visits that are only hours
apart. Without this grouping, a measurement could be forecast from an earlier clip of the examination that measured it.

```text
2020-01-10 09:00   a.mp4, b.mp4    visit 1    examination 1
2020-01-10 09:20   c.mp4           visit 2    examination 1
2021-01-15 14:00   d.mp4           visit 3    examination 2
```

Throughout, ``target`` is the name of the measurement, and ``column`` is the manifest's ``visit_time``, which collects
warnings for the user.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from medvid.statistics.forecasting import DAY_S
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_standard.datasets.manifest_parts.visit_times import YEAR_S
from medvid_standard.tables import TableColumn
from medvid_standard.tables.columns import format_rows

_MAX_EXAMINATION_S = DAY_S / 2
_LONG_GAP_S = 15 * YEAR_S  # a longer gap between visits gets a warning
_MAX_GAP_S = 40 * YEAR_S  # a longer one is an error


class TimedClip(NamedTuple):
    """A clip with its visit time in seconds and the number of its row in the manifest."""

    time_s: float
    row: int
    clip: Case


@dataclass(frozen=True)
class Visit:
    """One visit of a patient.

    Attributes:
        time_s: time in seconds from an arbitrary start.
        clips: its recordings, in the order of their times, then of the table.
        value: the measured number; None if unknown.
    """

    time_s: float
    clips: tuple[Case, ...]
    value: float | None


def group_examinations(
    timed_clips: Sequence[TimedClip], target: str, is_hourly: bool, column: TableColumn
) -> list[list[Visit]]:
    """Return the visits of a series, grouped by examination. With ``is_hourly``, each visit is an examination.

    Only the first measured visit of an examination keeps its value.
    """
    examinations: list[list[Visit]] = []
    starts = _find_examination_starts(timed_clips)
    for _, simultaneous_clips in itertools.groupby(timed_clips, key=lambda timed_clip: timed_clip.time_s):
        visit = _make_visit(list(simultaneous_clips), target, column)
        starts_examination = is_hourly or starts[visit.time_s] == visit.time_s
        if starts_examination:
            examinations.append([visit])
            continue
        column.add_note(
            f"a patient's clips that are only hours apart count as one visit, whose {target} is forecast "
            "only from earlier visits"
        )
        is_measured = any(earlier.value is not None for earlier in examinations[-1])
        examinations[-1].append(replace(visit, value=None) if is_measured else visit)
    return examinations


def _make_visit(timed_clips: Sequence[TimedClip], target: str, column: TableColumn) -> Visit:
    """Return the `Visit` of clips with the same time. Raises `DataError` if their measurements differ."""
    values = _collect_values(timed_clips, target)
    if len(values) > 1:
        raise DataError(
            f"{column.table}, {format_rows(timed_clip.row for timed_clip in timed_clips)}: "
            f"the clips of one patient and visit_time differ in {target}: "
            f"{' and '.join(f'{value:g}' for value in sorted(values))}. A visit has one. "
            "If they show two eyes or lesions, name the column that says which with dataset.series_column."
        )
    clips = tuple(timed_clip.clip for timed_clip in timed_clips)
    return Visit(timed_clips[0].time_s, clips, values.pop() if values else None)


def detect_hourly_changes(clips_by_series: Mapping[str, Sequence[TimedClip]], target: str, column: TableColumn) -> bool:
    """Return whether the measurement changes within hours for any patient, as in intensive care, and warn if so."""
    for timed_clips in clips_by_series.values():
        starts = _find_examination_starts(timed_clips)
        measured_clips = [timed_clip for timed_clip in timed_clips if _collect_values([timed_clip], target)]
        for earlier, later in itertools.pairwise(measured_clips):
            are_hours_apart = starts[later.time_s] <= earlier.time_s < later.time_s
            if are_hours_apart and len(_collect_values([earlier, later], target)) > 1:
                column.add_note(
                    f"{format_rows((earlier.row, later.row))} are only hours apart but differ in {target}, "
                    "so each time of day counts as a visit. If such clips are of one examination, "
                    "its measurement would be forecast from itself: give them one date and one value"
                )
                return True
    return False


def _find_examination_starts(timed_clips: Sequence[TimedClip]) -> dict[float, float]:
    """Map each visit time to the start of its examination, which lasts 12 hours, or 24 if only the day is given."""
    starts = {}
    start_s = -math.inf
    end_s = -math.inf
    for timed_clip in timed_clips:
        time_s = timed_clip.time_s
        if time_s >= end_s:
            has_time_of_day = time_s % DAY_S != 0
            start_s = time_s
            end_s = time_s + (_MAX_EXAMINATION_S if has_time_of_day else DAY_S)
        starts[time_s] = start_s
    return starts


def _collect_values(timed_clips: Sequence[TimedClip], target: str) -> set[float]:
    """Return the distinct values measured in these clips."""
    values = (timed_clip.clip.targets.get(target) for timed_clip in timed_clips)
    return {value for value in values if isinstance(value, float)}


def check_gaps(timed_clips: Sequence[TimedClip], column: TableColumn) -> None:
    """Reject visits that are decades apart: one is a placeholder such as 1900-01-01, or in another format."""
    for earlier, later in itertools.pairwise(timed_clips):
        gap_s = later.time_s - earlier.time_s
        if gap_s > _LONG_GAP_S:
            text = (
                f"a patient's visits in {format_rows((earlier.row, later.row))} are {gap_s / YEAR_S:.0f} years "
                "apart: if one is a placeholder for an unknown date, empty it, and write all in one form, "
                "with the full year"
            )
            if gap_s > _MAX_GAP_S:
                raise DataError(f"{column.table}, column {column.name}: {text}.")
            column.add_note(text)
