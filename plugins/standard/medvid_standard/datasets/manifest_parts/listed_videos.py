"""Use an event table that lists its videos, such as an export of BORIS, in place of a manifest."""

import functools
import os
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.cohort.new_data import NewData
from medvid_core.errors import DataError
from medvid_standard.datasets.manifest_parts.events.files import COLUMNS, find_time_columns, group_rows, open_time_table
from medvid_standard.datasets.manifest_parts.video_rows import FileFinder, select_rows
from medvid_standard.formats.detect import reader_by_name
from medvid_standard.tables import Table
from medvid_standard.tables.columns import Header

if TYPE_CHECKING:
    from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig


def list_videos(manifest: Table, config: ManifestConfig) -> Table:
    """Return a manifest unchanged. If it is an event table, return one row per video that refers to that table.

    Raises:
        DataError: the rows of a video disagree about its patient or the like, or its name fits several files.
    """
    if not _is_time_table(manifest, config):
        return manifest
    path = manifest.path
    table = open_time_table(path)
    event_columns = {column for key, column in table.found.items() if key not in ("subject", "observer", "fps")}
    if "media duration" in table.found:  # a tool wrote the rate: it is only checked, and does not replace the video's
        event_columns.add(table.found.get("fps", ""))
    video_columns = {
        key: column for key, column in manifest.found.items() if column not in event_columns or key == "group_id"
    }
    get_finder = functools.cache(lambda: index_files(path.parent))
    cells_of = dict(manifest.rows)
    rows = []
    for name, video_rows in group_rows(table, "video").items():
        selected = select_rows(video_rows, "subjects", config.subjects).rows or video_rows.rows
        lines = [cells_of[number] for number, _ in selected if number in cells_of]
        cells = {}
        for key in (
            *video_columns,
            *(column for column in manifest.header if column not in {*event_columns, *video_columns.values()}),
        ):
            values = {line.get(key, "") for line in lines} - {"", "No focal subject"}  # as BORIS writes for none
            if len(values) > 1 and key in video_columns:
                raise DataError(f"{path}: the rows of {name} differ in {video_columns[key]}. Give a video only one.")
            cells[key] = min(values) if len(values) == 1 else ""
        exists = os.path.exists(path.parent / name) and not name.endswith(".eaf")
        file = name if exists else get_finder().find(name, path) or name
        rows.append((video_rows.rows[0][0], cells | {"file": file, "frame_labels": path.name}))
    return replace(manifest, found=video_columns | {"file": table.found["video"]}, rows=rows)


def _is_time_table(table: Table, config: ManifestConfig) -> bool:
    """Return whether the rows are timed events. A manifest of whole videos may have a column such as ``time`` too."""
    header = Header(table.header)
    keys = {column: key for key, column in table.found.items()}
    event_columns = {}
    for key, aliases in COLUMNS.items():
        if matches := header.matches([key, *aliases]):
            event_columns[key] = keys.get(matches[0], matches[0])
    time_columns = find_time_columns(event_columns)
    has_other_targets = (
        table.found.keys() & {"frame_labels", "mask", "points", "anomaly"} or config.label_column != "label"
    )
    if not time_columns or "video" not in event_columns or has_other_targets or config.targets or config.progression:
        return False
    video = "file" if "file" in table.found else event_columns["video"]
    rows = {
        (cells.get(video), cells.get("case_id"), cells.get(event_columns[time_columns[0]])) for _, cells in table.rows
    }
    is_requested = config.unmarked == "background" or config.observers or config.subjects
    if len({row[:2] for row in rows}) < len(rows) or "media duration" in event_columns or is_requested:
        return True
    if new_data := NewData.get_current():
        return bool(new_data.list_classes("frame_classification", "instants"))
    if "label" in event_columns and len({*table.column("label").texts.values(), *config.labels, *config.classes}) < 2:
        return True
    if len(time_columns) == 2:
        table.column(event_columns["start"]).note(
            "it is not used: each label holds for its whole video. For frame labels, set dataset.unmarked=background"
        )
    return False


def index_files(folder: Path, with_frames: bool = False) -> FileFinder:
    """Return a finder of the videos below a folder and, ``with_frames``, also of the images and their folders."""
    readers = {path: reader for path in folder.rglob("*.*") if (reader := reader_by_name(path.name))}
    videos = {path for path, reader in readers.items() if with_frames or reader != "frames"}
    videos |= {path.parent for path in videos if readers[path] == "frames"}
    return FileFinder(path.relative_to(folder).as_posix() for path in videos)
