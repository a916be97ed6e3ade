"""Convert between a `Case` and its row in the index of packed data.

A row is one line of JSON::

    {"case": {"case_id": "a", ...}, "streams": {"video": "image"}, "shard": [0, 81920], "table": [512, 90, "3f…"]}

- ``case``: the fields of the `Case`, from `serialise_case`.
- ``streams``: name → kind of each stream whose frames are in the shard.
- ``shard``: the shard's index and size.
- ``table``: offset, length and digest of the case's frame table in the shard.
- Optional: ``dicom`` (the video was DICOM), ``classes`` (the number of mask classes), and ``numbers`` (name → values of
  the streams that are the same in all frames).

Reading runs for every case of a large data set, so it avoids copies and constructors.
"""

import dataclasses
import functools
import re
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from medvid.system.hashes import to_plain_data
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.remarks import Note, Remark, as_remark, has_code
from medvid_standard.shards.layout import READER, PackedLocation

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
_RELATIVE_TIME = re.compile(r"-?\d{1,4}(\.\d*)?")  # such as 30 or -1.5: too short for a date

_STORED_FIELDS = frozenset(field.name for field in dataclasses.fields(Case)) - {"streams"}
_MAPPING_FIELDS = tuple(field.name for field in dataclasses.fields(Case) if field.default_factory is dict)
# A field with a plain default is an attribute of the class, and those in `_MAPPING_FIELDS` default to an empty dict.
_REQUIRED_FIELDS = frozenset(name for name in _STORED_FIELDS if not hasattr(Case, name)).difference(_MAPPING_FIELDS)
_FORMAT_1_FIELDS = (
    *("case_id", "group_id", "frames", "labelled", "split", "study_id", "stratum", "fps", "spacing", "view"),
    *("visit_time", "targets", "frame_targets", "points", "times_s", "history", "metadata", "source_frames"),
    *("study_uid", "recording", "public_name", "clips"),
)


def serialise_case(case: Case) -> dict[str, Any]:
    """Return a case without its streams as JSON data. Fields that have their default value are omitted."""
    stored = replace(case, streams={}, aliases=(), is_still=False, notes=tuple(map(str, case.notes)))
    is_relative_time = case.history or _RELATIVE_TIME.fullmatch(case.visit_time)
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
    """Return stored texts as notes: of the kind "note" if informational, and with a code if their wording has one."""
    notes: list[Note] = []
    for text in texts:
        code = next((code for start, code in _CODE_BY_NOTE_PREFIX.items() if text.lower().startswith(start)), "")
        if text in informational:
            notes.append(Remark("note", text, code=code))
        elif code:
            notes.append(Remark("doubt", text, code=code))
        else:
            notes.append(text)
    return tuple(notes)


def serialise_case_in_format_1(case: Case) -> dict[str, Any]:
    """Return a case as format 1 serialises it, so that ``data pack`` can recognise shards of that format."""
    fps, times_s = case.stated_timing
    fields = to_plain_data(replace(case, streams={}, fps=fps, times_s=times_s))
    return {name: fields[name] for name in _FORMAT_1_FIELDS if name in fields}


def deserialise_case(row: Mapping[str, Any], root: str) -> Case:
    """Return the case for a row of the index. The case takes ownership of the row's dicts, and may modify them.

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
    return _construct_case(fields, streams)


def _construct_case(fields: dict[str, Any], streams: dict[str, Source]) -> Case:
    """Return ``Case(streams=streams, **fields)``, but faster. ``fields`` becomes the case's ``__dict__``."""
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
