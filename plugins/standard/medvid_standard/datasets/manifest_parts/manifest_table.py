"""Open a manifest, the table that lists a data set's clips, and recognise its columns.

Headers are matched loosely, and settings may name others. With ``dataset.group_column=patient``, the header::

    Filename,patient,Split,site

gives ``table.found == {"file": "Filename", "group_id": "patient", "split": "Split"}``. In ``table.rows``, recognised
columns have their standard name, and others, such as ``site``, their header. ``column.add_note(…)`` warns the user.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from medvid_core.errors import DataError, did_you_mean
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.manifest_parts.events.files import MEDIA_COLUMN
from medvid_standard.datasets.manifest_parts.labels import make_column_error
from medvid_standard.datasets.manifest_parts.listed_videos import list_videos
from medvid_standard.datasets.manifest_parts.patient_columns import is_trial_arm
from medvid_standard.tables import ParsedTable, open_table

if TYPE_CHECKING:
    from medvid_standard.datasets.manifest_parts.manifest_config import ManifestConfig

FILE_ALIASES = ("filename", "filepath", "path", "video", "videofile", "videopath", "clip")
"""Other names of the column ``file``."""

PATH_COLUMNS = ("file", "mask", "points", "frame_labels")
ID_COLUMNS = {"group_id": "patient", "study_id": "study"}  # column → what it identifies
KNOWN_COLUMNS = (
    *PATH_COLUMNS,
    *ID_COLUMNS,
    "label",
    "anomaly",
    "case_id",
    "split",
    "fps",
    "spacing_mm",
    "stratum",
    "view",
    "visit_time",
)
_SETTING_BY_COLUMN = {"label": "label_column", "group_id": "group_column"}


def open_manifest(path: Path, config: ManifestConfig, numeric_columns: Sequence[str], annotated: bool) -> ParsedTable:
    """Read the table, and check that it has rows and the required columns."""
    custom_headers = _find_custom_headers(config, annotated)
    aliases = _list_aliases(custom_headers, numeric_columns, config.series_column)
    # These cells are kept as written, even if they look like a missing value.
    literal_values = {"label": (*config.labels, *config.classes), "mask": ("none", "None", "NONE")}
    table = open_table(path, optional=aliases, keep=literal_values, literal=True, decimals=(*numeric_columns, "fps"))
    if not table.header:
        raise DataError(f"{path} is empty. It must be a table with a header and one row for each clip.")
    for name, header in custom_headers.items():
        if name not in table.found:
            raise make_column_error(path, header, _SETTING_BY_COLUMN[name], table.header)
    table = list_videos(table, config)  # a table with a row for each event becomes one with a row for each video
    if "file" not in table.found:
        raise DataError(
            f"{path} has no column 'file'.{did_you_mean('file', table.header)} Columns found: "
            f"{table.format_columns()}. Rename the column that holds the path of each clip to 'file'."
        )
    if not table.rows:
        raise DataError(f"{path} has a header and no rows. Add one row for each clip.")
    for name in ("case_id", "study_id", "group_id"):
        is_loose_match = table.found.get(name, name).lower() != name  # such as "Case ID" for case_id
        if not is_loose_match or name in custom_headers:
            continue
        if note := _explain_misleading_column(table, name):
            _demote_to_metadata(table, name, note)
    return table


def _find_custom_headers(config: ManifestConfig, annotated: bool) -> dict[str, str]:
    """Return the columns for which a setting names another header, such as ``{"group_id": "patient"}``."""
    headers = {}
    if annotated and config.label_column != "label":
        headers["label"] = config.label_column
    if config.group_column != "group_id":
        headers["group_id"] = config.group_column
    return headers


def _list_aliases(
    custom_headers: Mapping[str, str], numeric_columns: Sequence[str], series_column: str
) -> dict[str, Sequence[str]]:
    """Return the headers that are accepted for each column.

    Columns are matched in this order, so those that settings name take precedence over the usual ones.
    """
    aliases: dict[str, Sequence[str]] = {"file": ("file", *FILE_ALIASES, *MEDIA_COLUMN)}
    aliases |= {name: (header,) for name, header in custom_headers.items()}
    for name in (*numeric_columns, *KNOWN_COLUMNS, series_column):
        if name:
            aliases.setdefault(name, (name,))
    return aliases


def _explain_misleading_column(table: ParsedTable, name: str) -> Note | None:
    """Return a note for the user if a loosely matched id column is not what its name suggests, else None.

    "Case ID" often identifies a patient or an admission, and stored runs and folds identify the clips by their files.
    A "Study ID" that all rows share is that of a clinical trial, and a "Group ID" may be the trial's arm.
    """
    if name == "case_id":
        return Remark(
            "note",
            "the values are not used: the clips are named by their files. To name them by this column, call it case_id",
        )
    if name == "group_id" and is_trial_arm(table):
        return (
            "the values seem to name groups of patients, and are not used; if they name the patient, call the column "
            "group_id"
        )
    values = table.column(name).texts.values()
    if name == "study_id" and len(values) > 2 and len(set(values)) == 1:
        return f"every row has the same value, so the column is not taken for {name}"
    return None


def _demote_to_metadata(table: ParsedTable, name: str, note: Note) -> None:
    """Turn a recognised column into an ordinary one under its header, in place, and tell the user why."""
    column = table.column(name)
    column.add_note(note)
    del table.found[name]
    for _, cells in table.rows:
        cells[column.name] = cells.pop(name)
