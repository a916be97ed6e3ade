"""Let a table of time that names its videos stand in for the manifest."""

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
    """Return a manifest as it is or, if it is a table of time, one row for each video, which names that table.

    Raises:
        DataError: the rows of a video disagree about its patient or the like, or its name fits several files.
    """
    if not _is_time_table(manifest, config):
        return manifest
    path, table = manifest.path, open_time_table(manifest.path)
    used = {column for key, column in table.found.items() if key not in ("subject", "observer", "fps")}
    if "media duration" in table.found:  # a tool has stated the rate, so it is checked and does not replace the video's
        used.add(table.found.get("fps", ""))
    found = {key: column for key, column in manifest.found.items() if column not in used or key == "group_id"}
    get_finder = functools.cache(lambda: index_files(path.parent))
    cells_of, rows = dict(manifest.rows), []
    for name, own in group_rows(table, "video").items():
        chosen = select_rows(own, "subjects", config.subjects).rows or own.rows
        lines = [cells_of[number] for number, _ in chosen if number in cells_of]
        cells = {}
        for key in (*found, *(column for column in manifest.header if column not in {*used, *found.values()})):
            values = {line.get(key, "") for line in lines} - {"", "No focal subject"}  # as BORIS writes for none
            if len(values) > 1 and key in found:
                raise DataError(f"{path}: the rows of {name} differ in {found[key]}. Give a video only one.")
            cells[key] = min(values) if len(values) == 1 else ""
        is_there = os.path.exists(path.parent / name) and not name.endswith(".eaf")
        file = name if is_there else get_finder().find(name, path) or name
        rows.append((own.rows[0][0], cells | {"file": file, "frame_labels": path.name}))
    return replace(manifest, found=found | {"file": table.found["video"]}, rows=rows)


def _is_time_table(table: Table, config: ManifestConfig) -> bool:
    """Whether rows describe times. A manifest of whole videos may have columns such as ``time`` too."""
    header = Header(table.header)
    keys = {column: key for key, column in table.found.items()}
    found = {key: keys.get(own[0], own[0]) for key in COLUMNS if (own := header.matches([key, *COLUMNS[key]]))}
    times = find_time_columns(found)
    has_others = table.found.keys() & {"frame_labels", "mask", "points", "anomaly"} or config.label_column != "label"
    if not times or "video" not in found or has_others or config.targets or config.progression:
        return False
    video = "file" if "file" in table.found else found["video"]
    rows = {(cells.get(video), cells.get("case_id"), cells.get(found[times[0]])) for _, cells in table.rows}
    is_asked_for = config.unmarked == "background" or config.observers or config.subjects
    if len({row[:2] for row in rows}) < len(rows) or "media duration" in found or is_asked_for:
        return True
    if new := NewData.get_current():
        return bool(new.list_classes("frame_classification", "instants"))
    if "label" in found and len({*table.column("label").texts.values(), *config.labels, *config.classes}) < 2:
        return True
    if len(times) == 2:
        table.column(found["start"]).note(
            "it is not used: each label holds for its whole video. For frame labels, set dataset.unmarked=background"
        )
    return False


def index_files(folder: Path, with_frames: bool = False) -> FileFinder:
    """Return a finder of the videos below a folder and, ``with_frames``, of the pictures and their folders."""
    readers = {path: reader for path in folder.rglob("*.*") if (reader := reader_by_name(path.name))}
    videos = {path for path, reader in readers.items() if with_frames or reader != "frames"}
    videos |= {path.parent for path in videos if readers[path] == "frames"}
    return FileFinder(path.relative_to(folder).as_posix() for path in videos)
