"""Assign the rows of an annotation table to their videos, and convert their times to each video's own timeline."""

import math
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path, PureWindowsPath

from medvid.measuring.names import id_key
from medvid.media.formats import strip_media_suffix
from medvid.settings.parsing import quote_setting
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note
from medvid_standard.datasets.manifest_parts.events.files import group_rows
from medvid_standard.datasets.manifest_parts.events.marks import OVERRUN_S, UNKNOWN, Track, list_times
from medvid_standard.datasets.manifest_parts.events.spans import Span, is_image_name
from medvid_standard.datasets.manifest_parts.events.table_formats import TimeTable, list_other_columns, read_tracks
from medvid_standard.datasets.manifest_parts.labels import LabelConfig
from medvid_standard.tables import Table
from medvid_standard.tables.columns import format_rows
from medvid_standard.tables.numbers import parse_number_cell


@dataclass(eq=False)
class Video:
    """A case of a manifest: its id, file, row number, header information, and the notes on its labels."""

    case_id: str
    file: str
    row: int
    clip: CineInfo
    notes: list[Note] = field(default_factory=list)


class FileFinder:
    """A fuzzy lookup of files by a table's name for them: a path on another computer, or a name with any suffix."""

    def __init__(self, files: Iterable[str]) -> None:
        self._files: dict[tuple[str, ...], set[str]] = {}
        for file in files:
            for path_suffix in _list_path_suffixes(file):
                self._files.setdefault(path_suffix, set()).add(file)

    def find(self, name: str, table: Path) -> str:
        """Return the file whose path best matches the end of a name, or "". Raises `DataError` if several tie."""
        files = next(
            (self._files[path_suffix] for path_suffix in _list_path_suffixes(name) if path_suffix in self._files), {""}
        )
        if len(files) > 1 and name not in files:
            raise DataError(f"{table}: {name!r} may be any of {join_truncated(sorted(files))}. Write its whole path.")
        return name if name in files else min(files)


def _list_path_suffixes(path: str) -> list[tuple[str, ...]]:
    """Return the trailing components of a path, the longest first, each with and without the file's extension."""
    *folders, name = map(id_key, path.replace("\\", "/").rstrip("/").split("/"))
    return [
        (*folders[first:], last)
        for first in range(len(folders) + 1)
        for last in (name, id_key(strip_media_suffix(Path(name))))
    ]


def read_table(table: TimeTable, videos: Sequence[Video], config: LabelConfig) -> Iterator[tuple[Video, Track]]:
    """Yield the tracks of an event table for the videos that refer to it.

    Raises:
        DataError: if rows match no video, or their times are invalid.
    """
    observer = find_choice_column(table, "observers")
    owners = match_videos(table, videos)
    selected = select_rows(table, "observers", config.observers)
    observed = {video for name in group_rows(selected, "video") for video in owners[name]}
    for video in {video for matches in owners.values() for video in matches} - observed:
        video.notes.append("none of dataset.observers has marked the video, so it is unlabelled")
        yield video, Track([Span(0, video.clip.frames - 1, UNKNOWN, "")])
    for name, rows in group_rows(selected, "video").items():
        if owners[name] and len(observers := set(rows.column(observer).texts.values())) > 1:
            if config.unmarked != "unknown" and not config.observers:
                raise DataError(
                    f"{table.path}: one video has the marks of several observers or observations: "
                    f"{join_truncated(sorted(observers))}. Name those to read with dataset.observers=[…]."
                )
            table.column(observer).note("the marks of several observers of a video are joined")
        if owners[name] and not config.subjects and len(set(rows.column("subject").texts.values())) > 1:
            table.column("subject").note(
                "the marks of several subjects of a video are joined: choose with dataset.subjects=[…]"
            )
    for observation in group_rows(selected, "observation id").values():
        yield from _read_observation(observation, owners, config.subjects)


def find_choice_column(table: Table, setting: str) -> str:
    """Return the column in which the setting ``observers`` or ``subjects`` chooses rows."""
    if setting == "observers" and "observer" not in table.found and "observation id" in table.found:
        return "observation id"
    return setting.removesuffix("s")


def select_rows[AnyTable: Table](table: AnyTable, setting: str, names: Collection[str]) -> AnyTable:
    """Keep the rows of the named observers or subjects; all without names. Raises `DataError` without their column."""
    column = find_choice_column(table, setting)
    if not names or not table.rows:
        return table
    if column not in table.found:
        raise DataError(
            f"{table.path}: dataset.{setting} cannot be applied, since no column names the {setting}. Call their "
            f"column {column!r}, or set {quote_setting(f'dataset.{setting}', [])}. Columns found: {table.listing()}."
        )
    if not all(cells[column] for _, cells in table.rows):
        table.column(column).note(f"dataset.{setting} leaves out the rows in which it is empty")
    keys = set(map(id_key, names))
    return replace(table, rows=[(number, cells) for number, cells in table.rows if id_key(cells[column]) in keys])


def match_videos(table: Table, videos: Sequence[Video]) -> dict[str, list[Video]]:
    """Return the videos that each text in the column ``video`` refers to. Raises `DataError` for unmatched rows."""
    by_id = {video.case_id: [video] for video in videos}
    by_file: dict[str, list[Video]] = {}
    for video in videos:
        by_file.setdefault(video.file, []).append(video)
    finder = FileFinder(by_file)
    _replace_image_names(table, by_file)
    groups = group_rows(table, "video")
    column = table.column("video")
    owners = {name: by_id.get(name) or by_file.get(finder.find(name, table.path), []) for name in groups}
    if len(groups.keys() - {""}) <= 1 and (len(videos) == 1 or not any(owners.values())):
        if column.texts and not any(owners.values()):
            column.note("it names another video than the manifest does: check that the two belong together")
        elif len(by_file) > 1 and table.rows and not column.texts:
            for other in list_other_columns(table):
                matched_files = {
                    finder.find(text, table.path) for text in set(other.texts.values()) if not parse_number_cell(text)
                }
                if len(matched_files - {""}) > 1:
                    raise DataError(f"{table.path}: the column {other.name!r} names several videos. Call it 'video'.")
            column.note("it is missing or empty, so every row labels all the videos that name this table")
        return {name: list(videos) for name in groups}
    if "" in groups:
        raise DataError(f"{column.where(groups[''].rows[0][0])}: name the video of this row.")
    if unmatched_rows := [row for row, name in column.texts.items() if not owners[name]]:
        if len({video for matches in owners.values() for video in matches}) < len(videos):
            raise DataError(
                f"{column.where(unmatched_rows[0])}: the table names several clips, and "
                f"{column.texts[unmatched_rows[0]]!r} is none of the usable videos that name the table in the "
                "manifest. Correct the name, or remove its rows."
            )
        column.note(
            f"left out, because their video is unusable or does not name this table: {format_rows(unmatched_rows)}"
        )
    return owners


def _replace_image_names(table: Table, files: Collection[str]) -> None:
    """Replace image names in the column ``video`` by their clip: the image's folder, or the image itself.

    If none of them matches a clip, the cells are emptied.
    """
    stills = FileFinder(filter(is_image_name, files))
    clips = FileFinder(files)
    clip_by_image = {
        name: stills.find(name, table.path) or clips.find(str(PureWindowsPath(name).parent), table.path)
        for name in filter(is_image_name, set(table.column("video").texts.values()))
    }
    names_clips = any(clip_by_image.values())
    for _, cells in table.rows:
        if (name := cells.get("video", "")) in clip_by_image:
            cells["video"] = (clip_by_image[name] or name) if names_clips else ""


def _read_observation(
    table: TimeTable, owners: Mapping[str, Sequence[Video]], subjects: Collection[str]
) -> Iterator[tuple[Video, Track]]:
    """Yield the tracks of one observation, which is a coding session of the tool BORIS.

    If BORIS played several videos in a row, its times run on through all of them, and are converted here.
    """
    groups = group_rows(table, "video")
    lengths = _read_player_values(table, "media duration")
    is_playlist = "observation id" in table.found and bool(lengths) and max(len(groups), len(lengths)) > 1
    is_wanted = any(owners[name] for name in groups)
    windows = _lay_out_playlist(groups, owners, lengths) if is_playlist and is_wanted else {}
    for name, rows in groups.items():
        for video in owners[name]:
            if not windows:
                _compare_recordings(rows, video)
            offset = sum(_read_player_values(rows, "time offset"))
            start, end = windows.get(name, (0.0, math.inf))
            subject_rows = select_rows(table if windows else rows, "subjects", subjects)
            for track in read_tracks(subject_rows, video.clip, video.notes):
                if offset and any(isinstance(span.start, float) and span.start < offset for span in track.spans):
                    video.notes.append("what is marked before the time offset lies outside the video, and is left out")
                yield video, _cut_track(track, offset + start, offset + end) if offset or windows else track


def _read_player_values(table: Table, column: str) -> list[float]:
    """Return the numbers in the first row of a column, one for each video of BORIS's first player."""
    entries = table.rows[0][1].get(column, "").partition("|")[0].split(";")
    return [number.value for entry in entries if (number := parse_number_cell(entry))]


def _compare_recordings(table: Table, video: Video) -> None:
    """Warn if the table gives another duration or frame rate than the video has."""
    if not (fps := video.clip.fps):
        return
    for column, actual, tolerance in (("media duration", video.clip.frames / fps, OVERRUN_S), ("fps", fps, 0.0)):
        if any(
            abs(table_value - actual) > tolerance + 0.01 * actual for table_value in _read_player_values(table, column)
        ):
            video.notes.append(
                f"the labels were made on a recording of another length or frame rate, says their column "
                f"{table.found[column]}: check that they belong to this video"
            )


def _lay_out_playlist(
    groups: Mapping[str, Table], owners: Mapping[str, Sequence[Video]], lengths: Sequence[float]
) -> dict[str, tuple[float, float]]:
    """Return when each video begins and ends on the clock of its observation, in seconds."""
    table = next(iter(groups.values()))
    key = "start" if "start" in table.found else "time"
    order = sorted(groups, key=lambda name: _read_player_values(groups[name], key))
    location = f"{table.path}, row {table.rows[0][0]}"
    durations = [list_times(owners[name][0].clip, location)[1] for name in order if owners[name]]
    excess = (sum(durations) - sum(lengths)) / len(order)  # BORIS may not count the last frame
    if len(durations) < len(order) or abs(excess) > OVERRUN_S:
        raise DataError(
            f"{location}: the times of this observation run through several videos, {sum(lengths):g} s in all, but "
            f"those with marks last {sum(durations):g} s. List all of them, or make an observation for each video."
        )
    starts = [sum(durations[:index]) - index * excess for index in range(len(order))]
    return dict(zip(order, zip(starts, [*starts[1:], math.inf], strict=True), strict=True))


def _cut_track(track: Track, start: float, end: float) -> Track:
    """Return the track cropped to an interval in seconds, with times relative to its start."""
    spans = []
    for span in track.spans:
        if not isinstance(span.start, float) or not isinstance(span.end, float):
            spans.append(span)
        elif start <= span.start < end or span.start < start < span.end:
            spans.append(span._replace(start=max(span.start, start) - start, end=min(span.end, end) - start))
    return track._replace(spans=spans)
