"""Keep patients' names out of the errors about a manifest, which logs and the page of ``data check`` quote."""

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from medvid.cohort.concealing import conceal_message
from medvid.media.formats import stem
from medvid_core.data.cases import Case, Source
from medvid_core.errors import DataError
from medvid_standard.datasets.manifest_parts.events.files import MEDIA_COLUMN
from medvid_standard.datasets.manifest_parts.manifest_rows import FILE, KNOWN, PATHS, is_manifest, manifests_in
from medvid_standard.formats.detect import clip_reader
from medvid_standard.tables import open_table


@contextmanager
def concealing_errors(root: Path | None) -> Iterator[None]:
    """If a manifest names its files or cases after patients, let the errors of a block call them by their rows."""
    try:
        yield
    except DataError as error:
        if root is not None and (cases := _list_rows(root)):
            error.args = (conceal_message(str(error), cases, root),)
        raise


def _list_rows(root: Path) -> dict[str, Case]:
    """Return what each row says of its case, by the name of the row; nothing if there is no readable manifest."""
    paths = manifests_in(root) if root.is_dir() else [root] if root.is_file() and is_manifest(root) else []
    if not paths:
        return {}
    try:
        table = open_table(paths[0], optional=dict.fromkeys(KNOWN, ()) | {"file": (*FILE, *MEDIA_COLUMN)})
    except DataError:
        return {}
    return {
        f"row {number}": _sketch_case(cells, table.path.parent) for number, cells in table.rows if cells.get("file")
    }


def _sketch_case(cells: dict[str, str], folder: Path) -> Case:
    """Return the names and files of a row, without reading or checking any of them."""
    files = {column: re.sub(r"[/\\][^/\\]*[*?].*", "", cells[column]) for column in PATHS if cells.get(column)}
    video = Path(files.pop("file"))
    reader = clip_reader(folder / video) if os.path.isfile(folder / video) else ""
    streams = {column: Source(reader="", paths=(str(folder / file),)) for column, file in files.items()}
    name = cells.get("case_id") or (video.parent / stem(video)).as_posix()
    return Case(
        case_id=name,
        group_id=cells.get("group_id") or name,
        study_id=cells.get("study_id", ""),
        frames=1,
        streams={"video": Source(reader=reader, paths=(str(folder / video),)), **streams},
        metadata={column: cell for column, cell in cells.items() if column not in KNOWN},
    )
