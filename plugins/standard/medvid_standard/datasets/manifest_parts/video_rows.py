"""Assign the rows of an annotation table to their videos, and convert their times to each video's own timeline.

Several rows of a manifest may refer to one table of events or keypoints, whose column ``video`` then divides it::

    video,start,end,label
    C:/study/a.avi,1.5,4.0,cut
    b,0.0,2.5,suture

`match_videos` matches such names loosely: here to the manifest's clips/a.mp4 and clips/b.mp4. `read_table` then yields
the events of each video as an `EventTrack`, a list of labelled time spans.

The event logger BORIS adds three terms: an *observer* is an annotator, a *subject* is whose behaviour is annotated, and
an *observation* is one annotation session, which may play several videos in a row.

Warnings for the user are added to ``video.notes`` or, with ``column.add_note(…)``, to the table's notes.
"""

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
from medvid_standard.datasets.manifest_parts.events.boris_timeline import (
    compare_recordings,
    cut_track,
    lay_out_playlist,
    read_player_values,
)
from medvid_standard.datasets.manifest_parts.events.files import group_rows
from medvid_standard.datasets.manifest_parts.events.marks import UNKNOWN, EventTrack
from medvid_standard.datasets.manifest_parts.events.spans import Span, is_image_name
from medvid_standard.datasets.manifest_parts.events.table_formats import TimeTable, list_other_columns, read_tracks
from medvid_standard.datasets.manifest_parts.labels import LabelConfig
from medvid_standard.tables import ParsedTable, TableColumn
from medvid_standard.tables.columns import format_rows
from medvid_standard.tables.numbers import parse_number_cell


@dataclass(eq=False)
class ManifestVideo:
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
        known_suffixes = (path_suffix for path_suffix in _list_path_suffixes(name) if path_suffix in self._files)
        longest_suffix = next(known_suffixes, None)
        if longest_suffix is None:
            return ""
        files = self._files[longest_suffix]
        if name in files:
            return name
        if len(files) > 1:
            raise DataError(f"{table}: {name!r} may be any of {join_truncated(sorted(files))}. Write its whole path.")
        (file,) = files
        return file


def _list_path_suffixes(path: str) -> list[tuple[str, ...]]:
    """Return the trailing components of a path, the longest first: a/b.mp4 → a/b.mp4, a/b, b.mp4 and b, as tuples."""
    *folders, name = map(id_key, path.replace("\\", "/").rstrip("/").split("/"))
    return [
        (*folders[first:], last)
        for first in range(len(folders) + 1)
        for last in (name, id_key(strip_media_suffix(Path(name))))
    ]


def read_table(
    table: TimeTable, videos: Sequence[ManifestVideo], config: LabelConfig
) -> Iterator[tuple[ManifestVideo, EventTrack]]:
    """Yield the tracks of an event table for the videos that refer to it.

    Raises:
        DataError: if rows match no video, or their times are invalid.
    """
    videos_by_name = match_videos(table, videos)
    selected_table = select_rows(table, "observers", config.observers)
    table_by_name = group_rows(selected_table, "video")
    listed_videos = {video for matches in videos_by_name.values() for video in matches}
    observed_videos = {video for name in table_by_name for video in videos_by_name[name]}
    for video in listed_videos - observed_videos:
        video.notes.append("None of dataset.observers has marked the video, so it is unlabelled.")
        yield video, EventTrack([Span(0, video.clip.frames - 1, UNKNOWN, "")])
    for name, video_table in table_by_name.items():
        if videos_by_name[name]:
            _check_observers_and_subjects(table, video_table, config)
    for observation in group_rows(selected_table, "observation id").values():
        yield from _read_observation(observation, videos_by_name, config.subjects)


def _check_observers_and_subjects(table: ParsedTable, video_table: ParsedTable, config: LabelConfig) -> None:
    """Warn or raise if ``video_table``, the rows of one video in ``table``, mixes several observers or subjects."""
    observer_column = find_choice_column(table, "observers")
    observers = set(video_table.column(observer_column).texts.values())
    if len(observers) > 1:
        if config.unmarked != "unknown" and not config.observers:
            raise DataError(
                f"{table.path}: one video has the marks of several observers or observations: "
                f"{join_truncated(sorted(observers))}. Name those to read with dataset.observers=[…]."
            )
        table.column(observer_column).add_note("the marks of several observers of a video are joined")
    subjects = set(video_table.column("subject").texts.values())
    if len(subjects) > 1 and not config.subjects:
        table.column("subject").add_note(
            "the marks of several subjects of a video are joined: choose with dataset.subjects=[…]"
        )


def find_choice_column(table: ParsedTable, setting: str) -> str:
    """Return the column in which the setting ``observers`` or ``subjects`` chooses rows."""
    if setting == "observers" and "observer" not in table.found and "observation id" in table.found:
        return "observation id"
    return setting.removesuffix("s")


def select_rows[AnyTable: ParsedTable](table: AnyTable, setting: str, names: Collection[str]) -> AnyTable:
    """Keep the rows of the named observers or subjects; all without names. Raises `DataError` without their column."""
    column = find_choice_column(table, setting)
    if not names or not table.rows:
        return table
    if column not in table.found:
        raise DataError(
            f"{table.path}: dataset.{setting} cannot be applied, since no column names the {setting}. Call their "
            f"column {column!r}, or set {quote_setting(f'dataset.{setting}', [])}. Columns found: "
            f"{table.format_columns()}."
        )
    if not all(cells[column] for _, cells in table.rows):
        table.column(column).add_note(f"rows with an empty cell are excluded by dataset.{setting}")
    keys = set(map(id_key, names))
    return replace(table, rows=[(number, cells) for number, cells in table.rows if id_key(cells[column]) in keys])


def match_videos(table: ParsedTable, videos: Sequence[ManifestVideo]) -> dict[str, list[ManifestVideo]]:
    """Return the videos that each text in the column ``video`` refers to, by case id or else by file name.

    A table that names at most one video applies to all ``videos``, unless that name singles out some of them.

    Raises:
        DataError: a row names no video, or an unknown one while another video has no rows.
    """
    by_id = {video.case_id: [video] for video in videos}
    by_file: dict[str, list[ManifestVideo]] = {}
    for video in videos:
        by_file.setdefault(video.file, []).append(video)
    finder = FileFinder(by_file)
    _replace_image_names(table, by_file)
    table_by_name = group_rows(table, "video")
    videos_by_name = {name: by_id.get(name) or by_file.get(finder.find(name, table.path), []) for name in table_by_name}

    has_match = any(videos_by_name.values())
    names_several_videos = len(table_by_name.keys() - {""}) > 1
    applies_to_all = not names_several_videos and (len(videos) == 1 or not has_match)
    column = table.column("video")
    if not applies_to_all:
        if "" in table_by_name:
            first_unnamed_row, _ = table_by_name[""].rows[0]
            raise DataError(f"{column.format_location(first_unnamed_row)}: name the video of this row.")
        _report_unmatched_rows(column, videos_by_name, len(videos))
        return videos_by_name
    if column.texts and not has_match:
        column.add_note("another video is named than in the manifest: check that the two belong together")
    elif len(by_file) > 1 and table.rows and not column.texts:
        _reject_misnamed_video_column(table, finder)
        column.add_note("no video is named, so every row labels all the videos that name this table")
    return {name: list(videos) for name in table_by_name}


def _report_unmatched_rows(
    column: TableColumn, videos_by_name: Mapping[str, Sequence[ManifestVideo]], num_videos: int
) -> None:
    """Warn of rows that name an unknown video. If some video has no rows, a misspelling is likely, so raise instead."""
    unmatched_rows = [row for row, name in column.texts.items() if not videos_by_name[name]]
    if not unmatched_rows:
        return
    matched_videos = {video for matches in videos_by_name.values() for video in matches}
    if len(matched_videos) < num_videos:
        raise DataError(
            f"{column.format_location(unmatched_rows[0])}: the table names several clips, and "
            f"{column.texts[unmatched_rows[0]]!r} is none of the usable videos that name the table in the "
            "manifest. Correct the name, or remove its rows."
        )
    column.add_note(
        f"rows whose video is unusable or does not name this table are excluded: {format_rows(unmatched_rows)}"
    )


def _reject_misnamed_video_column(table: ParsedTable, finder: FileFinder) -> None:
    """Raise `DataError` if a column with an unrecognised header holds the names of several videos."""
    for column in list_other_columns(table):
        names = [text for text in set(column.texts.values()) if not parse_number_cell(text)]
        matched_files = {finder.find(name, table.path) for name in names}
        if len(matched_files - {""}) > 1:
            raise DataError(f"{table.path}: the column {column.name!r} names several videos. Call it 'video'.")


def _replace_image_names(table: ParsedTable, files: Collection[str]) -> None:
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
    table: TimeTable, videos_by_name: Mapping[str, Sequence[ManifestVideo]], subjects: Collection[str]
) -> Iterator[tuple[ManifestVideo, EventTrack]]:
    """Yield the tracks of the rows of one observation. A table without observations counts as one."""
    table_by_name = group_rows(table, "video")
    clip_by_name = {name: videos_by_name[name][0].clip for name in table_by_name if videos_by_name[name]}
    stated_durations = read_player_values(table, "media duration")
    has_several_videos = len(table_by_name) > 1 or len(stated_durations) > 1
    is_playlist = "observation id" in table.found and bool(stated_durations) and has_several_videos
    intervals = lay_out_playlist(table_by_name, clip_by_name, stated_durations) if is_playlist and clip_by_name else {}
    for name, video_table in table_by_name.items():
        for video in videos_by_name[name]:
            if is_playlist:
                rows = table  # an event may run on from one video into the next, so all rows are read and then cropped
            else:
                rows = video_table
                video.notes += compare_recordings(video_table, video.clip)
            offset_s = sum(read_player_values(video_table, "time offset"))
            for track in read_tracks(select_rows(rows, "subjects", subjects), video.clip, video.notes):
                yield video, _shift_to_video(track, video, offset_s, intervals.get(name))


def _shift_to_video(
    track: EventTrack, video: ManifestVideo, offset_s: float, interval_s: tuple[float, float] | None
) -> EventTrack:
    """Return a track on a video's own timeline, given BORIS's time offset and the video's interval in a playlist."""
    if not offset_s and interval_s is None:
        return track
    if offset_s and any(isinstance(span.start, float) and span.start < offset_s for span in track.spans):
        video.notes.append("What is marked before the time offset lies outside the video, and is excluded.")
    start_s, end_s = interval_s or (0.0, math.inf)
    return cut_track(track, offset_s + start_s, offset_s + end_s)
