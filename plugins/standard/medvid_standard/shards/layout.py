"""The file format of packed data.

| file | holds |
| --- | --- |
| ``medvid-shards.json`` | the header (`ShardsHeader`); written last |
| ``medvid-index.jsonl.gz`` | a line for each case: its metadata, and the position of its frame table |
| ``medvid-000000.tar``, … | for each case ``KEY.json``, a file per frame and stream, and ``KEY.table.json`` |
| ``medvid-000000.rows.gz``, … | the index of one shard, from which an interrupted ``data pack`` resumes |

The frame table of a case gives offset, length and CRC-32 of each frame, so the index does not grow with the videos'
length. The header holds the hash of the index, and the index that of each table.
"""

import dataclasses
import functools
import hashlib
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from medvid.system.hashes import to_plain_data
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json, restore_dataclass
from medvid_core.io.versions import upgrade_header
from medvid_core.remarks import Kind, Note, Remark, as_remark, has_code
from medvid_standard.shards.store import read_file

FORMAT = 2
"""Cases in format 1 have no pixel aspect, regions, modality, view shown, notes or time stamps, and may have dates."""

PREFIX = "medvid-"
HEADER_FILE = f"{PREFIX}shards.json"
INDEX_FILE = f"{PREFIX}index.jsonl.gz"

READER = "medvid_standard.shards.reader:read_packed"
"""The reader named in the `Source` of a packed stream."""

_CODE_BY_NOTE_PREFIX = {
    "the images are read as separate stills": "stills",
    "the images may be separate stills": "guessed_frames",
    "the pictures are read as separate stills": "stills",
    "the pictures may be separate stills": "guessed_frames",
    "the patientid is a placeholder": "placeholder_patient",
    "a tag marks the video as slow motion": "slow_motion",
}
"""The beginning of a stored note, in lower case → its code, which shards do not store.

If a note is reworded, keep its old entry: existing shards hold the old text.
"""

_INTERN_BELOW_LENGTH = 10  # short strings, such as views and vendors, recur in many cases
_CONTAINER_TYPES = frozenset((list, dict))
_FORMAT_1_FIELDS = (
    *("case_id", "group_id", "frames", "labelled", "split", "study_id", "stratum", "fps", "spacing", "view"),
    *("visit_time", "targets", "frame_targets", "points", "times_s", "history", "metadata", "source_frames"),
    *("study_uid", "recording", "public_name", "clips"),
)


@dataclass(frozen=True, kw_only=True)
class ShardsHeader:
    """The metadata of a packed data set as a whole.

    Attributes:
        format: `FORMAT` when they were written.
        dataset: name of the data set that read the original.
        tasks: those of that data set.
        defaults: the settings that it suggests.
        outputs: what there is to predict, each `OutputSpec` as a mapping.
        skipped: a placeholder name for each skipped case → the reason.
        notes: see `Index`.
        remarks: the notes that are informational and need no action.
        original: hash of the original's cases and files; ``data pack`` does not overwrite other data.
        index: `digest` of the index file.
    """

    format: int = 1
    dataset: str
    tasks: tuple[str, ...]
    defaults: Mapping[str, Any]
    outputs: tuple[Mapping[str, Any], ...]
    skipped: Mapping[str, str]
    notes: tuple[str, ...]
    remarks: tuple[str, ...] = ()
    original: str
    index: str


class PackedLocation(NamedTuple):
    """The location of a case's stream in a shard. It is stored as the ``options`` of the stream's `Source`.

    Attributes:
        stream: its name.
        dicom: whether it was read from DICOM, so that burned-in text is blacked out.
        shard: index of the shard.
        size: bytes of the whole shard.
        offset: first byte of the case's table.
        length: bytes of the table.
        digest: `digest` of the table.
    """

    stream: str
    dicom: bool
    shard: int
    size: int
    offset: int
    length: int
    digest: str


def format_shard_name(shard_index: int, extension: str = "tar") -> str:
    """Return the file name of a shard."""
    return f"{PREFIX}{shard_index:06d}.{extension}"


def digest(content: bytes) -> str:
    """Return the first 32 hexadecimal digits of SHA-256."""
    return hashlib.sha256(content).hexdigest()[:32]


def read_header(root: str) -> ShardsHeader | None:
    """Return the header of packed data; None if there is none.

    Raises:
        DataError: it is damaged, or of a later version. StoreError: the store fails.
    """
    content = read_file(f"{root}/{HEADER_FILE}")
    if not content:
        return None
    try:
        fields = parse_json(content)
        if type(fields["format"]) is not int:
            raise TypeError("its format is no number")
        return restore_dataclass(ShardsHeader, upgrade_header("shards", fields, FORMAT, root, DataError))
    except (ValueError, TypeError, KeyError) as error:
        raise DataError(
            f"{root}/{HEADER_FILE} is damaged ({error!r}). Remove it, and repeat medvid-run data pack."
        ) from error


def serialise_case(case: Case) -> dict[str, Any]:
    """Return a case without its streams as JSON data. Fields that have their default value are omitted."""
    stored = replace(case, streams={}, aliases=(), is_still=False, notes=tuple(map(str, case.notes)))
    is_relative_time = case.history or re.fullmatch(r"-?\d{1,4}(\.\d*)?", case.visit_time)
    if not is_relative_time:  # a date may identify the patient
        stored = replace(stored, visit_time="")
    fields: dict[str, Any] = to_plain_data(stored)
    del fields["streams"]
    if informational := list_informational_notes(case.notes):
        fields["remarks"] = informational
    return fields


def list_informational_notes(notes: Sequence[Note]) -> tuple[str, ...]:
    """Return the texts of the notes that need no action. Shards store all notes as texts, and these a second time."""
    return tuple(str(note) for note in notes if not as_remark(note).needs_action)


def restore_notes(texts: Sequence[str], informational: Sequence[str]) -> tuple[Note, ...]:
    """Return stored notes with their kinds and codes."""
    notes: list[Note] = []
    for text in texts:
        code = next((code for start, code in _CODE_BY_NOTE_PREFIX.items() if text.lower().startswith(start)), "")
        kind: Kind = "note" if text in informational else "doubt"
        notes.append(Remark(kind, text, code=code) if code or kind == "note" else text)
    return tuple(notes)


def serialise_case_in_format_1(case: Case) -> dict[str, Any]:
    """Return a case as format 1 serialises it, so that ``data pack`` can recognise shards of that format."""
    fps, times_s = case.stated_timing
    fields = to_plain_data(replace(case, streams={}, fps=fps, times_s=times_s))
    return {name: fields[name] for name in _FORMAT_1_FIELDS if name in fields}


def deserialise_case(row: Mapping[str, Any], root: str) -> Case:
    """Return the case for a row of the index. The case takes ownership of the row's dicts, and may modify them.

    A row looks like this. ``shard`` is the shard's index and size; ``table`` is the offset, length and digest of the
    case's frame table::

        {"case": {"case_id": "a", ...}, "streams": {"video": "image"}, "shard": [0, 81920], "table": [512, 90, "3f…"]}

    This runs for every case of a large data set, so it avoids copies and constructors.

    Raises:
        KeyError, TypeError, ValueError, AttributeError: the line holds something else.
    """
    streams = _deserialise_streams(row, root)
    fields = _convert_lists_to_tuples(row["case"])
    if "notes" in fields:
        fields["notes"] = restore_notes(fields["notes"], fields.pop("remarks", ()))
        if has_code(fields["notes"], "stills"):
            fields["is_still"] = True
    if "points" in fields:
        fields["points"] = {
            name: {int(frame): points for frame, points in points_by_frame.items()}  # JSON keys are strings
            for name, points_by_frame in fields["points"].items()
        }
    has_valid_fields = _REQUIRED_FIELDS <= fields.keys() <= _STORED_FIELDS
    if not has_valid_fields:
        return Case(streams=streams, **fields)  # the constructor's error names the missing or unknown field
    fields["streams"] = streams
    for name in _MAPPING_FIELDS:
        if name not in fields:
            fields[name] = {}
    return _construct_quickly(Case, fields)


def _deserialise_streams(row: Mapping[str, Any], root: str) -> dict[str, Source]:
    """Return the sources of a case's streams: those in its shard, and the constant numbers that its row holds."""
    streams = {}
    table_position = (*row["shard"], *row["table"])  # the fields of a `PackedLocation` from ``shard`` on
    for name, kind in row["streams"].items():
        is_dicom = name == "video" and row.get("dicom", False)
        location = PackedLocation(name, is_dicom, *table_position)
        source_fields: dict[str, Any] = {"reader": READER, "url": root, "options": location}
        if name == "mask":
            source_fields["values"] = _list_class_values(row["classes"])
            source_fields["ignore"] = UNLABELLED
        else:
            source_fields["kind"] = sys.intern(kind)
        streams[name] = _construct_quickly(Source, source_fields)
    for name, numbers in row.get("numbers", {}).items():
        streams[name] = Source(reader="", kind="numbers", options=_convert_lists_to_tuples(numbers))
    return streams


# The fields of `Case`: those that a row may hold, those whose default is an empty dict, and those without a default.
_STORED_FIELDS = frozenset(field.name for field in dataclasses.fields(Case)) - {"streams"}
_MAPPING_FIELDS = tuple(field.name for field in dataclasses.fields(Case) if field.default_factory is dict)
_REQUIRED_FIELDS = frozenset(name for name in _STORED_FIELDS if not hasattr(Case, name)).difference(_MAPPING_FIELDS)


def _construct_quickly[T](cls: type[T], fields: dict[str, Any]) -> T:
    """Create a dataclass instance without ``__init__``, which is ten times faster. Defaults come from the class."""
    instance = object.__new__(cls)
    object.__setattr__(instance, "__dict__", fields)
    return instance


@functools.cache
def _list_class_values(num_classes: int) -> tuple[int, ...]:
    return tuple(range(num_classes))


def _convert_lists_to_tuples(value: Any) -> Any:
    """Return JSON data with tuples instead of lists, and with short strings interned. Dicts are changed in place."""
    if type(value) is list:
        is_flat = _CONTAINER_TYPES.isdisjoint(map(type, value))
        return tuple(value if is_flat else map(_convert_lists_to_tuples, value))
    if type(value) is not dict:
        return value
    for key, item in value.items():
        if type(item) is str:
            if len(item) < _INTERN_BELOW_LENGTH:
                value[key] = sys.intern(item)
        elif type(item) in _CONTAINER_TYPES:
            value[key] = _convert_lists_to_tuples(item)
    return value
