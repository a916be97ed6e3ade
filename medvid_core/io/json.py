"""Read and write JSON, including untrusted files, and restore dataclasses from it."""

import gc
import json
import math
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from medvid_core import limits
from medvid_core.errors import DataError, raise_if_unavailable, retry_reads
from medvid_core.io.files import write_text

_CONTAINER_TYPES = (list, dict)


def parse_json(text: str | bytes, *, unique: bool = False) -> Any:
    """Parse JSON with a limit on its nesting. Use this for every file, since ``json.loads`` has no such limit.

    Raises:
        ValueError: it is not JSON, or nested too deeply; with ``unique``, an object has a key twice.
    """
    too_deep = f"it is nested too deeply: the limit is {limits.NESTING} levels"
    try:
        data = json.loads(text, object_pairs_hook=_reject_duplicate_keys) if unique else _decode(text)  # noqa: TID251
    except RecursionError:
        raise ValueError(too_deep) from None
    # Descend one level at a time. If a list or dict is left after the permitted number of levels, it is too deep.
    level = [data]
    for _ in range(limits.NESTING):
        level = gc.get_referents(*level)  # the items of all lists and dicts of this level, without a loop in Python
    if any(type(item) in _CONTAINER_TYPES for item in level):
        raise ValueError(too_deep)
    return data


def _decode(text: str | bytes) -> Any:
    try:
        return msgspec.json.decode(text)  # twice as fast
    except ValueError, msgspec.DecodeError:  # Python also reads NaN and other encodings, and names the faulty line
        return json.loads(text)  # noqa: TID251


def _reject_duplicate_keys(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result: dict[str, Any] = {}
    for key, value in pairs:
        if key in result:
            raise ValueError(f"an object has the key {key!r} twice")
        result[key] = value
    return result


def restore_dataclass[T](dataclass_type: type[T], data: Mapping[str, Any]) -> T:
    """Return a dataclass from its fields as JSON holds them: lists become tuples.

    msgspec is used only to check the types. Its own result is discarded, because it silently drops unknown fields, and
    turns 1 into 1.0, which would change the hashes of stored data. The contents of a field that is a mapping are not
    checked, because stored mappings of numbers also hold booleans and nulls.

    Raises:
        TypeError: a field is missing, unknown or of another type.
    """
    try:
        fields = msgspec.convert(data, dict[str, Any])
        msgspec.convert(
            {name: {} if isinstance(value, dict) else value for name, value in fields.items()}, dataclass_type
        )
    except msgspec.ValidationError as error:
        raise TypeError(str(error)) from error
    return dataclass_type(**{name: tuple(value) if isinstance(value, list) else value for name, value in data.items()})


def to_json_values(value: Any) -> Any:
    """Replace NaN and infinity by None at every level, since JSON has neither."""
    if type(value) is str:
        return value
    if isinstance(value, Mapping):
        return {str(key): to_json_values(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [to_json_values(item) for item in value]
    return None if isinstance(value, float) and not math.isfinite(value) else value


def write_json(path: Path, data: Any) -> None:
    """Write JSON atomically; numbers that are not finite become null."""
    write_text(path, json.dumps(to_json_values(data), indent=2, default=str) + "\n")


@retry_reads
def read_json(path: Path) -> dict[str, Any]:
    """Read a JSON object; an absent file is an empty one.

    Raises:
        DataError: the file is damaged.
    """
    try:
        data = parse_json(path.read_bytes()) if path.exists() else {}
        if not isinstance(data, dict):
            raise ValueError("it holds no JSON object")
    except (OSError, ValueError) as error:
        raise_if_unavailable(error, str(path))
        raise DataError(f"{path} is damaged: {error}. Remove it to go on without it.") from error
    return data
