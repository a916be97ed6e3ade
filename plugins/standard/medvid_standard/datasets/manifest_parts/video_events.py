"""Read the events of each video from an event table that several videos may share.

The column ``video`` divides such a table::

    video,start,end,label,observer
    a.mp4,1.5,4.0,cut,anna
    b.mp4,0.0,2.5,suture,anna

`read_video_tracks` yields the events of each video as an `EventTrack`, a list of labelled time spans.

The event logger BORIS adds these terms: an *observer* is an annotator, a *subject* is whose behaviour is annotated, and
an *observation* is one annotation session. An observation may play several videos in a row, a *playlist*, and its clock
then runs on through all of them.

Warnings for the user are added to ``video.notes`` or, with ``column.add_note(…)``, to the table's notes.
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from medvid.measuring.names import id_key
from medvid.settings.parsing import quote_setting
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.manifest_parts.events.boris_timeline import (
    compare_recordings,
    cut_track,
    lay_out_playlist,
    read_player_values,
)
from medvid_standard.datasets.manifest_parts.events.files import group_rows
from medvid_standard.datasets.manifest_parts.events.marks import UNKNOWN, EventTrack
from medvid_standard.datasets.manifest_parts.events.spans import Span
from medvid_standard.datasets.manifest_parts.events.table_formats import read_tracks
from medvid_standard.datasets.manifest_parts.events.time_table import TimeTable
from medvid_standard.datasets.manifest_parts.labels import LabelConfig
from medvid_standard.datasets.manifest_parts.video_rows import ManifestVideo, match_videos
from medvid_standard.tables import ParsedTable


def read_video_tracks(
    table: TimeTable, videos: Sequence[ManifestVideo], config: LabelConfig
) -> Iterator[tuple[ManifestVideo, EventTrack]]:
    """Yield the tracks of an event table for the videos that refer to it.

    Raises:
        DataError: if rows match no video, or their times are invalid.
    """
    videos_by_name = match_videos(table, videos)  # a name is a text in the column video
    selected_table = select_rows(table, "observers", config.observers)
    table_by_name = group_rows(selected_table, "video")

    listed_videos = {video for matches in videos_by_name.values() for video in matches}
    observed_videos = {video for name in table_by_name for video in videos_by_name[name]}
    for video in listed_videos - observed_videos:
        video.notes.append("None of dataset.observers has marked the video, so it is unlabelled.")
        yield video, make_unknown_track(video)
    for name, video_table in table_by_name.items():
        if videos_by_name[name]:
            _check_observers_and_subjects(table, video_table, config)
    for observation in group_rows(selected_table, "observation id").values():
        yield from _read_observation(observation, videos_by_name, config.subjects)


def make_unknown_track(video: ManifestVideo) -> EventTrack:
    """Return a track which says that the class of every frame of a video is unknown."""
    return EventTrack([Span(start=0, end=video.clip.frames - 1, name=UNKNOWN, description="")])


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
    if setting == "subjects":
        return "subject"
    if "observer" not in table.found and "observation id" in table.found:
        return "observation id"
    return "observer"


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


def _read_observation(
    table: TimeTable, videos_by_name: Mapping[str, Sequence[ManifestVideo]], subjects: Collection[str]
) -> Iterator[tuple[ManifestVideo, EventTrack]]:
    """Yield the tracks of the rows of one observation. A table without observations counts as one."""
    table_by_name = group_rows(table, "video")
    clip_by_name = {name: videos_by_name[name][0].clip for name in table_by_name if videos_by_name[name]}
    stated_durations = read_player_values(table, "media duration")  # BORIS states one for each video that it played
    has_several_videos = len(table_by_name) > 1 or len(stated_durations) > 1
    is_playlist = "observation id" in table.found and bool(stated_durations) and has_several_videos
    interval_by_name: dict[str, tuple[float, float]] = {}  # when each video starts and ends on the playlist's clock
    if is_playlist and clip_by_name:
        interval_by_name = lay_out_playlist(table_by_name, clip_by_name, stated_durations)

    for name, video_table in table_by_name.items():
        for video in videos_by_name[name]:
            if is_playlist:
                rows = table  # an event may run on from one video into the next, so all rows are read and then cropped
            else:
                rows = video_table
                video.notes += compare_recordings(video_table, video.clip)
            offset_s = sum(read_player_values(video_table, "time offset"))
            for track in read_tracks(select_rows(rows, "subjects", subjects), video.clip, video.notes):
                yield video, _shift_to_video(track, video, offset_s, interval_by_name.get(name))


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
