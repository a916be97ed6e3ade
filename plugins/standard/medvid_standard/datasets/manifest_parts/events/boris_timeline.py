"""Convert the times of an observation in BORIS, an event logger, to the timeline of each of its videos.

An *observation* is one annotation session. It may play several videos in a row, a *playlist*, and its times then run
on through all of them. With videos of 10 s and 20 s, an event from 8 s to 13 s becomes one from 8 s to 10 s in the
first video, and one from 0 s to 3 s in the second.
"""

import math
from collections.abc import Mapping, Sequence

from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.manifest_parts.events.clip_times import MAX_OVERRUN_S, list_times
from medvid_standard.datasets.manifest_parts.events.marks import EventTrack
from medvid_standard.tables import ParsedTable
from medvid_standard.tables.numbers import parse_number_cell

_RELATIVE_TOLERANCE = 0.01  # of a duration or frame rate


def read_player_values(table: ParsedTable, column: str) -> list[float]:
    """Return the numbers in the first cell of a column, one for each video of BORIS's first player.

    BORIS separates players by a bar, and videos by a semicolon: ``10;20|30`` gives [10, 20].
    """
    _, first_cells = table.rows[0]
    first_player, _, _ = first_cells.get(column, "").partition("|")
    return [number.value for text in first_player.split(";") if (number := parse_number_cell(text))]


def compare_recordings(table: ParsedTable, clip: CineInfo) -> list[Note]:
    """Return warnings if the table gives another duration or frame rate than the clip has."""
    if not (fps := clip.fps):
        return []
    notes: list[Note] = []
    for column, actual, margin in (("media duration", clip.frames / fps, MAX_OVERRUN_S), ("fps", fps, 0.0)):
        tolerance = margin + _RELATIVE_TOLERANCE * actual
        if any(abs(stated - actual) > tolerance for stated in read_player_values(table, column)):
            notes.append(
                "The labels were made on a recording of another length or frame rate, according to their column "
                f"{table.found[column]}: check that they belong to this video."
            )
    return notes


def lay_out_playlist(
    table_by_name: Mapping[str, ParsedTable],
    clip_by_name: Mapping[str, CineInfo],
    stated_durations: Sequence[float],
) -> dict[str, tuple[float, float]]:
    """Return when each video begins and ends on the clock of its observation, in seconds.

    Videos of 10 s and 20 s get (0, 10) and (10, inf). They are ordered by the time of their first event.
    """
    table = next(iter(table_by_name.values()))
    time_column = "start" if "start" in table.found else "time"
    names = sorted(table_by_name, key=lambda name: read_player_values(table_by_name[name], time_column))
    first_row, _ = table.rows[0]
    location = f"{table.path}, row {first_row}"
    durations = []
    for name in names:
        if name in clip_by_name:
            _, duration = list_times(clip_by_name[name], location)
            durations.append(duration)
    excess_per_video = (sum(durations) - sum(stated_durations)) / len(names)  # BORIS may not count the last frame
    if len(durations) < len(names) or abs(excess_per_video) > MAX_OVERRUN_S:
        raise DataError(
            f"{location}: the times of this observation run through several videos, {sum(stated_durations):g} s in "
            f"all, but those with marks last {sum(durations):g} s. List all of them, or make an observation for each "
            "video."
        )
    starts = [sum(durations[:index]) - index * excess_per_video for index in range(len(names))]
    ends = [*starts[1:], math.inf]
    return {name: (start, end) for name, start, end in zip(names, starts, ends, strict=True)}


def cut_track(track: EventTrack, start: float, end: float) -> EventTrack:
    """Return the track cropped to an interval in seconds, with times relative to its start."""
    spans = []
    for span in track.spans:
        if not isinstance(span.start, float) or not isinstance(span.end, float):  # only floats are seconds
            spans.append(span)
        elif start <= span.start < end or span.start < start < span.end:
            spans.append(span._replace(start=max(span.start, start) - start, end=min(span.end, end) - start))
    return track._replace(spans=spans)
