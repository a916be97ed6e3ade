"""Content hashes of plain data that stay stable when the code changes.

Data fingerprints and cache keys are computed here. They contain no module path, no class name and no option at its
default, so that neither moving a file nor adding an option invalidates a run or a prepared video. But if you change a
default, or its meaning, the hash stays the same: change the version, too. That is ``version`` of the pipeline step or
`PreprocessorSpec` for prepared videos, and ``FORMAT`` in `medvid_core.runs.stored` for what runs store.

A value is converted to JSON types (`to_plain_data`), encoded as JSON with sorted keys, and hashed with SHA-256.
`hash_value` does all of that. For ``Source(reader="video", paths=("a.mp4",), ignore=255)``, it hashes the text

    {"ignore": 255, "reader": "video"}

The functions from `hash_json_items` on are a faster route for long lists, such as the sources of a million cases. They
assemble the same text piece by piece, so they must give exactly the JSON that `hash_value` would hash.
"""

import dataclasses
import functools
import hashlib
import itertools
import json
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import Enum
from json.encoder import encode_basestring_ascii
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from medvid_core.data.cases import Source
from medvid_core.errors import ConfigError

_encode_json = json.JSONEncoder(sort_keys=True).encode
_SCALAR_TYPES = frozenset((str, int, float, bool, type(None)))
_SCALAR_ENCODERS: dict[type, Callable[[Any], str]] = {
    str: encode_basestring_ascii,
    int: repr,
    bool: {True: "true", False: "false"}.__getitem__,
    type(None): {None: "null"}.__getitem__,
}
"""For these types, faster equivalents of `_encode_json`."""
_type_name = functools.cache(str)  # NumPy takes microseconds to name a type
OUR_PACKAGES = ("medvid", "medvid_core", "medvid_standard")
"""medvid's own packages. Their names are omitted from hashes, so that a reader may move between them."""


@dataclasses.dataclass(frozen=True)
class Prehashed:
    """Base class of data that carry a precomputed content hash, which a fingerprint uses instead of the content."""

    digest: str


def hash_value(value: Any) -> str:
    """Return the hash of plain data (see `to_plain_data`). The order of the keys in a mapping does not affect it."""
    return hashlib.sha256(_encode_json(to_plain_data(value)).encode()).hexdigest()


def to_plain_data(value: Any) -> Any:
    """Convert data to JSON types: a dataclass to its fields that differ from their default, and an array to a hash.

    The class itself is not included. If two classes must be distinguished, give them a field that differs.

    Raises:
        ConfigError: the content of something cannot be determined.
    """
    if type(value) in _SCALAR_TYPES or isinstance(value, str | bool | int | float):
        return value
    if isinstance(value, list | tuple | range):  # may hold thousands of paths or times
        return list(value) if _SCALAR_TYPES.issuperset(map(type, value)) else [to_plain_data(item) for item in value]
    if isinstance(value, Prehashed):
        return value.digest
    if isinstance(value, Source):  # hash how a source is interpreted, not where it is or where it was configured
        value = dataclasses.replace(value, paths=(), configured=False, url="")
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return _get_non_default_fields(value)
    if isinstance(value, Mapping):
        return {str(key): to_plain_data(item) for key, item in value.items()}
    if isinstance(value, set | frozenset):
        return sorted(map(to_plain_data, value), key=repr)
    if isinstance(value, bytes):
        return hashlib.sha256(value).hexdigest()
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, Enum):
        return to_plain_data(value.value)
    if isinstance(value, np.generic):
        return to_plain_data(value.item())
    if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":  # booleans and all kinds of numbers
        digest = hashlib.sha256(np.ascontiguousarray(value).tobytes()).hexdigest()
        return [_type_name(value.dtype), list(value.shape), digest]
    raise ConfigError(
        f"A {type(value).__name__} cannot be used in the settings of a stage or the options of a source, as its "
        "content cannot be compared. Use plain data there: numbers, text, lists, mappings, dataclasses and NumPy "
        "arrays."
    )


def _get_non_default_fields(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass that differ from their default. A field ``reader`` gets its stable name."""
    fields = {}
    for field in dataclasses.fields(value):
        raw_value = getattr(value, field.name)
        plain_value = get_stable_reader_name(raw_value) if field.name == "reader" else to_plain_data(raw_value)
        default = field.default
        if field.default_factory is not dataclasses.MISSING:
            default = field.default_factory()
        if default is dataclasses.MISSING or plain_value != to_plain_data(default):
            fields[field.name] = plain_value
    return fields


@functools.cache
def get_stable_reader_name(reader: str) -> str:
    """Return a reader's name, which does not depend on its module: ``"package:function"``.

    The readers of `OUR_PACKAGES` are named by the function alone, and the name of a file format stays as it is.
    """
    module, separator, function = reader.rpartition(":")
    package = module.partition(".")[0]
    return function if not separator or package in OUR_PACKAGES else f"{package}:{function}"


# The fast route for long lists: hash_json_items(to_canonical_json_items(values)) == hash_value(values)


def hash_json_items(texts: Iterable[str]) -> str:
    """Return the `hash_value` of a list, given the `to_canonical_json` of each item. Few are in memory at a time."""
    digest = hashlib.sha256(b"[")
    separator = b""
    for chunk in itertools.batched(texts, 100, strict=False):
        digest.update(separator + ", ".join(chunk).encode())
        separator = b", "
    digest.update(b"]")
    return digest.hexdigest()


def to_canonical_json(value: Any) -> str:
    """Return the JSON text that `hash_value` hashes: that of the plain data, with sorted keys."""
    encode_scalar = _SCALAR_ENCODERS.get(type(value))
    return encode_scalar(value) if encode_scalar else _encode_json(to_plain_data(value))


def to_canonical_json_items(values: Sequence[Any]) -> Iterable[str]:
    """Apply `to_canonical_json` to all values.

    Sources and short tuples are encoded column by column, which is faster.
    """
    types = set(map(type, values))
    common_type = types.pop() if len(types) == 1 else object
    if common_type in _SCALAR_ENCODERS:
        return map(_SCALAR_ENCODERS[common_type], values)
    if common_type is Source:
        return _encode_sources(values)
    if issubclass(common_type, tuple) and _is_tall_table(values):  # encode each column, then join the rows
        columns = map(to_canonical_json_items, zip(*values, strict=True))
        return [f"[{', '.join(row)}]" for row in zip(*columns, strict=True)]
    return map(to_canonical_json, values)


def _is_tall_table(rows: Sequence[tuple[Any, ...]]) -> bool:
    """Return whether tuples form a table with at least one column, and with more rows than columns."""
    num_columns = len(rows[0])
    return 0 < num_columns < len(rows) and len(set(map(len, rows))) == 1


def _encode_sources(sources: Sequence[Source]) -> list[str]:
    """Apply `to_canonical_json` to sources. Most differ only in their options, so the rest of the text is reused."""
    texts = []
    template = _SourceTemplate(prefix="", suffix="")
    template_fields: tuple[object, ...] | None = None
    encoded_options = to_canonical_json_items([source.options for source in sources])
    for source, options_json in zip(sources, encoded_options, strict=True):
        fields = source.as_recorded, source.ignore, source.kind, source.nonzero, source.reader, source.values
        # Compare by identity: 1 and 1.0 are equal, but their JSON is not.
        if template_fields is None or any(map(operator.is_not, fields, template_fields, strict=False)):
            template = _build_source_template(source)
            template_fields = fields
        options_entry = "" if source.options is None else f'"options": {options_json}, '
        texts.append(f"{template.prefix}{options_entry}{template.suffix}")
    return texts


class _SourceTemplate(NamedTuple):
    """The JSON text of a source around its options.

    Attributes:
        prefix: the fields that sort before ``options``, such as ``{"ignore": 255, ``.
        suffix: the fields that sort after it, such as ``"reader": "video", "values": [0, 1]}``.
    """

    prefix: str
    suffix: str


def _build_source_template(source: Source) -> _SourceTemplate:
    """Encode the fields of a source, other than ``options``, that differ from their default.

    This repeats the defaults of `Source` and the alphabetical order of its fields, and must be kept in step with it.
    """
    prefix = "{"
    if source.as_recorded:
        prefix += f'"as_recorded": {to_canonical_json(source.as_recorded)}, '
    if source.ignore != -1:
        prefix += f'"ignore": {to_canonical_json(source.ignore)}, '
    if source.kind != "image":
        prefix += f'"kind": {to_canonical_json(source.kind)}, '
    if source.nonzero:
        prefix += f'"nonzero": {to_canonical_json(source.nonzero)}, '
    values_json = to_canonical_json(source.values)
    suffix = f'"reader": {encode_basestring_ascii(get_stable_reader_name(source.reader))}'
    if values_json != "[]":
        suffix += f', "values": {values_json}'
    return _SourceTemplate(prefix, suffix + "}")
