"""Read the cells of a manifest's column ``frame_labels`` as tracks, which are lists of labelled time spans.

| cell                           | meaning                                                     |
| ------------------------------ | ----------------------------------------------------------- |
| ``0-9:systole;10-24:diastole`` | the spans themselves                                        |
| ``events.csv``                 | a table of events, which several videos may share           |
| ``?``                          | the class of every frame is unknown                         |
"""

import math
from collections.abc import Iterator, Sequence
from pathlib import Path

from medvid.measuring.names import id_key
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.manifest_parts.events.clip_times import MAX_OVERRUN_S
from medvid_standard.datasets.manifest_parts.events.files import is_table_path
from medvid_standard.datasets.manifest_parts.events.marks import UNKNOWN, EventTrack
from medvid_standard.datasets.manifest_parts.events.table_formats import read_cell
from medvid_standard.datasets.manifest_parts.events.time_table import TimeTable, read_time_table
from medvid_standard.datasets.manifest_parts.labels import LabelConfig
from medvid_standard.datasets.manifest_parts.video_events import (
    find_choice_column,
    make_unknown_track,
    read_video_tracks,
)
from medvid_standard.datasets.manifest_parts.video_rows import ManifestVideo


class FrameCellReader:
    """A reader for the cells of ``frame_labels``, which also checks that the tables they refer to are consistent."""

    def __init__(self, manifest_path: Path, config: LabelConfig) -> None:
        self._manifest_path = manifest_path
        self._config = config
        # The names of all observers and subjects in the tables that were read so far.
        self._names_by_setting: dict[str, set[str]] = {"observers": set(), "subjects": set()}
        # By the header of its start column, the latest table whose numbers were read as frames, or as seconds.
        self._frames_table_by_header: dict[str, Path] = {}
        self._seconds_table_by_header: dict[str, Path] = {}

    def read(
        self, text: str, videos: Sequence[ManifestVideo], location: str
    ) -> Iterator[tuple[ManifestVideo, EventTrack]]:
        """Yield the tracks of the videos whose cells hold the same text. A table is read once for all of them."""
        if is_table_path(text):
            yield from self._read_table(self._manifest_path.parent / text, videos)
            return
        for video in videos:
            if text == UNKNOWN:
                yield video, make_unknown_track(video)
            else:
                yield video, read_cell(text, location, video.notes)

    def check_observers_and_subjects(self) -> None:
        """Raise if an observer or subject from the settings occurs in no table. Call it after reading all cells."""
        for setting, names in self._names_by_setting.items():
            keys = set(map(id_key, names))  # equal for similar spellings
            if missing := [name for name in getattr(self._config, setting) if id_key(name) not in keys]:
                raise DataError(
                    f"{self._manifest_path}: no row has {missing[0]!r} of dataset.{setting}. Check the names; the "
                    f"tables have {join_truncated(sorted(names)) or 'none'}."
                )

    def _read_table(self, path: Path, videos: Sequence[ManifestVideo]) -> Iterator[tuple[ManifestVideo, EventTrack]]:
        table = read_time_table(path, description="the table of frame labels")
        self._check_unit_against_earlier_tables(table, videos)
        for setting, names in self._names_by_setting.items():
            column = table.column(find_choice_column(table, setting))
            names.update(column.texts.values())
        yield from read_video_tracks(table, videos, self._config)
        for video in videos:
            video.notes += table.notes

    def _check_unit_against_earlier_tables(self, table: TimeTable, videos: Sequence[ManifestVideo]) -> None:
        """Raise if one header holds seconds in one table, and whole numbers that may be seconds too in another.

        Under the header ``start``, 1.5 is read as seconds, but 2 as a frame. That is wrong for a table whose seconds
        all happen to be whole.
        """
        header = table.found.get("start", "").lower()
        numbers = [value for column in table.time_points for value in column.values() if isinstance(value, int | float)]
        if not header or "frame" in table.found or not numbers:
            return
        longest_s = max(video.clip.frames / (video.clip.fps or math.inf) for video in videos)
        fit_as_seconds = 0 < max(numbers) <= longest_s + MAX_OVERRUN_S
        if not fit_as_seconds:
            return

        were_read_as_frames = isinstance(numbers[0], int)  # seconds are floats
        if were_read_as_frames:
            self._frames_table_by_header[header] = table.path
        else:
            self._seconds_table_by_header[header] = table.path
        frames_table = self._frames_table_by_header.get(header)
        seconds_table = self._seconds_table_by_header.get(header)
        if frames_table and seconds_table:
            raise DataError(
                f"{frames_table}: its whole numbers may be frames, or seconds as in {seconds_table.name}. Call its "
                "columns start_frame and end_frame, or start_s and end_s."
            )
