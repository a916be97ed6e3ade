"""Keep patients' names out of the errors about a manifest, which logs and the page of ``data check`` quote."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from medvid.cohort.pseudonymisation import pseudonymise_message
from medvid.media.formats import strip_media_suffix
from medvid_core.data.cases import Case, Source
from medvid_core.errors import DataError
from medvid_standard.datasets.manifest_parts.events.files import MEDIA_COLUMN
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests, is_manifest
from medvid_standard.datasets.manifest_parts.manifest_table import FILE_ALIASES, KNOWN_COLUMNS, PATH_COLUMNS
from medvid_standard.formats.detect import clip_reader
from medvid_standard.tables import open_table


@contextmanager
def pseudonymise_errors(root: Path | None) -> Iterator[None]:
    """Replace file and case names that may identify patients by row numbers, in any `DataError` of the block."""
    try:
        yield
    except DataError as error:
        if root is not None and (cases := _list_rows(root)):
            error.args = (pseudonymise_message(str(error), cases, root),)
        raise


def _list_rows(root: Path) -> dict[str, Case]:
    """Return a provisional case for each row, keyed by ``row N``; empty if there is no readable manifest."""
    paths = []
    if root.is_dir():
        paths = find_manifests(root)
    elif root.is_file() and is_manifest(root):
        paths = [root]
    if not paths:
        return {}
    try:
        table = open_table(
            paths[0], optional=dict.fromkeys(KNOWN_COLUMNS, ()) | {"file": (*FILE_ALIASES, *MEDIA_COLUMN)}
        )
    except DataError:
        return {}
    return {
        f"row {number}": _make_unchecked_case(cells, table.path.parent)
        for number, cells in table.rows
        if cells.get("file")
    }


def _make_unchecked_case(cells: dict[str, str], folder: Path) -> Case:
    """Return the names and files of a row, without reading or checking any of them."""
    files = {column: re.sub(r"[/\\][^/\\]*[*?].*", "", cells[column]) for column in PATH_COLUMNS if cells.get(column)}
    video = Path(files.pop("file"))
    reader = clip_reader(folder / video) if os.path.isfile(folder / video) else ""
    streams = {column: Source(reader="", paths=(str(folder / file),)) for column, file in files.items()}
    name = cells.get("case_id") or (video.parent / strip_media_suffix(video)).as_posix()
    return Case(
        case_id=name,
        group_id=cells.get("group_id") or name,
        study_id=cells.get("study_id", ""),
        frames=1,
        streams={"video": Source(reader=reader, paths=(str(folder / video),)), **streams},
        metadata={column: cell for column, cell in cells.items() if column not in KNOWN_COLUMNS},
    )
