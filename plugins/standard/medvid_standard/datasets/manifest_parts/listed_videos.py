"""Use an event table that lists its videos, such as an export of the event logger BORIS, in place of a manifest.

A manifest has a row for each video, and an event table a row for each event::

    video,start,end,label,group_id
    a.mp4,1.5,4.0,cut,p1
    a.mp4,6.0,9.5,suture,p1

If this is events.csv, it is converted to one manifest row with ``file=a.mp4``, ``group_id=p1`` and
``frame_labels=events.csv``. The events are read later, like those of any other manifest.

A table's ``found`` maps the key of each recognised column, such as ``file``, to its header, such as ``video``.
"""

import functools
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.cohort.new_data import NewData
from medvid_core.errors import DataError
from medvid_standard.datasets.manifest_parts.events.files import COLUMNS, find_time_columns, group_rows, open_time_table
from medvid_standard.datasets.manifest_parts.video_events import select_rows
from medvid_standard.datasets.manifest_parts.video_rows import FileFinder
from medvid_standard.formats.detect import reader_by_name
from medvid_standard.tables import ParsedTable
from medvid_standard.tables.headers import HeaderIndex

if TYPE_CHECKING:
    from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig

_BORIS_NO_SUBJECT = "No focal subject"  # what BORIS writes in place of an empty cell


def list_videos(manifest: ParsedTable, config: ManifestConfig) -> ParsedTable:
    """Return a manifest unchanged. If it is an event table, return one row per video that refers to that table.

    Raises:
        DataError: the rows of a video disagree about its patient or the like, or its name fits several files.
    """
    if not _is_event_table(manifest, config):
        return manifest
    path = manifest.path
    event_table = open_time_table(path)  # the same file, with the columns of an event table recognised
    event_headers = _find_event_headers(event_table)
    video_columns = {
        key: header for key, header in manifest.found.items() if header not in event_headers or key == "group_id"
    }
    used_headers = {*event_headers, *video_columns.values()}
    metadata_headers = [header for header in manifest.header if header not in used_headers]

    get_finder = functools.cache(lambda: index_files(path.parent))  # the folder is searched only if that is needed
    cells_by_row = dict(manifest.rows)
    rows = []
    for name, video_table in group_rows(event_table, "video").items():
        selected_rows = select_rows(video_table, "subjects", config.subjects).rows or video_table.rows
        events = [cells_by_row[number] for number, _ in selected_rows if number in cells_by_row]
        cells = _merge_events(events, video_columns, metadata_headers, subject=f"{path}: the rows of {name}")
        is_video_path = os.path.exists(path.parent / name) and not name.endswith(".eaf")  # .eaf: ELAN's annotations
        file = name
        if not is_video_path:
            file = get_finder().find(name, path) or name
        first_row, _ = video_table.rows[0]
        rows.append((first_row, cells | {"file": file, "frame_labels": path.name}))
    return replace(manifest, found=video_columns | {"file": event_table.found["video"]}, rows=rows)


def _find_event_headers(event_table: ParsedTable) -> set[str]:
    """Return the headers of the columns that are read with the events, and so stay out of the manifest."""
    found = event_table.found
    headers = {header for key, header in found.items() if key not in ("subject", "observer", "fps")}
    is_boris_export = "media duration" in found
    if is_boris_export:  # the frame rate that a tool wrote is only checked, and does not replace the video's
        headers.add(found.get("fps", ""))
    return headers


def _merge_events(
    events: Sequence[Mapping[str, str]], video_columns: Mapping[str, str], metadata_headers: Sequence[str], subject: str
) -> dict[str, str]:
    """Return the cells on which all events of a video agree.

    If they disagree, a metadata cell stays empty, while a column such as ``group_id`` raises `DataError`.
    """
    cells = {}
    for key in (*video_columns, *metadata_headers):
        values = {event.get(key, "") for event in events} - {"", _BORIS_NO_SUBJECT}
        if len(values) > 1 and key in video_columns:
            raise DataError(f"{subject} differ in {video_columns[key]}. Give a video only one.")
        cells[key] = values.pop() if len(values) == 1 else ""
    return cells


def _is_event_table(table: ParsedTable, config: ManifestConfig) -> bool:
    """Return whether the rows are timed events. A manifest of whole videos may have a column such as ``time`` too."""
    event_columns = _find_event_columns(table)
    time_keys = find_time_columns(event_columns)  # such as ("start", "end") or ("frame",)
    if not time_keys or "video" not in event_columns:
        return False
    has_target_columns = table.found.keys() & {"frame_labels", "mask", "points", "anomaly"}
    has_target_settings = config.label_column != "label" or config.targets or config.progression
    if has_target_columns or has_target_settings:
        return False

    video_column = "file" if "file" in table.found else event_columns["video"]
    if _has_several_times_per_case(table, video_column, time_column=event_columns[time_keys[0]]):
        return True
    is_boris_export = "media duration" in event_columns
    has_event_settings = config.unmarked == "background" or config.observers or config.subjects
    if is_boris_export or has_event_settings:
        return True

    # With one row for each video, both readings are possible.
    if trained_model := NewData.get_current():
        return bool(trained_model.list_classes("frame_classification", "instants"))  # whether it labels frames
    classes = {*table.column("label").texts.values(), *config.labels, *config.classes}
    if "label" in event_columns and len(classes) < 2:  # too few to classify whole videos
        return True
    has_ranges = len(time_keys) == 2
    if has_ranges:
        table.column(event_columns["start"]).add_note(
            "the values are not used: each label holds for its whole video. For frame labels, set "
            "dataset.unmarked=background"
        )
    return False


def _find_event_columns(table: ParsedTable) -> dict[str, str]:
    """Map the columns of an event table to their keys in ``table.rows``: ``{"video": "file", "start": "onset"}``."""
    header_index = HeaderIndex(table.header)
    key_by_header = {header: key for key, header in table.found.items()}
    event_columns = {}
    for event_key, aliases in COLUMNS.items():
        if headers := header_index.matches([event_key, *aliases]):
            best_header = headers[0]
            event_columns[event_key] = key_by_header.get(best_header, best_header)
    return event_columns


def _has_several_times_per_case(table: ParsedTable, video_column: str, time_column: str) -> bool:
    events = {(cells.get(video_column), cells.get("case_id"), cells.get(time_column)) for _, cells in table.rows}
    cases = {(video, case_id) for video, case_id, _ in events}
    return len(events) > len(cases)


def index_files(folder: Path, with_frames: bool = False) -> FileFinder:
    """Return a finder of the videos below a folder and, ``with_frames``, also of the images and their folders."""
    readers = {path: reader for path in folder.rglob("*.*") if (reader := reader_by_name(path.name))}
    videos = {path for path, reader in readers.items() if with_frames or reader != "frames"}
    videos |= {path.parent for path in videos if readers[path] == "frames"}
    return FileFinder(path.relative_to(folder).as_posix() for path in videos)
