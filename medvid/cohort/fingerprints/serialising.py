"""Write cases as the text from which their fingerprints are hashed. Runs store the hashes, so it must never change.

The text is what `to_canonical_json` would write. It is assembled by hand, one *column* (one field of many cases) at a
time, because `hash_value` takes ten times as long for a million cases. A case looks like this, on one line::

    {"case": [ID, GROUP, FRAMES, LABELLED], "frame_targets": {}, "history": {}, "sizes": {"mask": [812, 790]},
     "streams": {"mask": SOURCE}, "targets": {"ef": ARRAY}, "times_s": ARRAY}

An ARRAY is ``["float64", SHAPE, SHA256]``: numbers are hashed, since formatting them as text would take seconds.
"""

import functools
import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from json.encoder import encode_basestring_ascii as quote
from typing import Any

import numpy as np

from medvid.media.files import FileVersion
from medvid.system.hashes import to_canonical_json, to_canonical_json_items
from medvid_core.data.cases import Case, Source

_pack_float64 = struct.Struct("d").pack
_EMPTY_ARRAY_JSON = to_canonical_json(np.empty(0))


def serialise_cases(cases: Sequence[Case], first_case_id_by_group: Mapping[str, str]) -> Iterator[str]:
    """Yield each case's JSON. A group in ``first_case_id_by_group`` is written as that case id."""
    streams = [_select_hashed_streams(case) for case in cases]
    identities = [
        (case.case_id, first_case_id_by_group.get(case.group_id, case.group_id), case.frames, case.labelled)
        for case in cases
    ]
    columns = (
        to_canonical_json_items(identities),
        _serialise_mappings([case.frame_targets for case in cases], _serialise_arrays),
        _serialise_mappings([case.history for case in cases], _serialise_arrays),
        _serialise_mappings(streams, _serialise_file_sizes),
        _serialise_mappings(streams, to_canonical_json_items),
        _serialise_mappings([case.targets for case in cases], _serialise_arrays),
    )
    for case, identity, frame_targets, history, sizes, sources, targets in zip(cases, *columns, strict=True):
        points_entry = f'"points": {to_canonical_json(case.points)}, ' if case.points else ""
        model_labelled_entry = ""
        if case.model_labelled:
            model_labelled_entry = f'"model_labelled": {to_canonical_json(case.model_labelled)}, '
        _, times_s = case.stated_timing
        times = _serialise_array(times_s) if len(times_s) else _EMPTY_ARRAY_JSON
        yield (
            f'{{"case": {identity}, '
            f'"frame_targets": {{{frame_targets}}}, '
            f'"history": {{{history}}}, '
            f"{model_labelled_entry}"
            f"{points_entry}"
            f'"sizes": {{{sizes}}}, '
            f'"streams": {{{sources}}}, '
            f'"targets": {{{targets}}}, '
            f'"times_s": {times}}}'
        )


def _select_hashed_streams(case: Case) -> dict[str, Source]:
    """Return the streams of a case, except for a video in files, whose content has a fingerprint of its own."""
    return {name: source for name, source in case.streams.items() if name != "video" or not source.paths}


def serialise_labels(cases: Sequence[Case], unused_outputs: Set[str]) -> Iterator[str]:
    """Yield a text with all labels of each case, except those of the unused outputs."""

    def select[T](labels: Mapping[str, T]) -> Mapping[str, T]:
        if not unused_outputs:
            return labels
        return {name: value for name, value in labels.items() if name not in unused_outputs}

    columns = (
        _serialise_mappings([select(case.targets) for case in cases], _serialise_arrays),
        _serialise_mappings([select(case.frame_targets) for case in cases], _serialise_arrays),
        _serialise_mappings([select(case.history) for case in cases], _serialise_arrays),
        _serialise_mappings([select(case.points) for case in cases], to_canonical_json_items),
    )
    return map(";".join, zip(*columns, strict=True))


def _serialise_mappings[T](
    mappings: Sequence[Mapping[str, T]], serialise: Callable[[list[T]], Iterable[str]]
) -> list[str]:
    """Return the JSON of each mapping without its braces. ``serialise`` gets all values of one key in one call.

    For example, ``[{"b": 2, "a": 1}, {}]`` gives the texts ``'"a": 1, "b": 2'`` and ``''``.
    """
    texts = [""] * len(mappings)
    for name in sorted(set[str]().union(*mappings)):
        key = quote(name)
        values = iter(serialise([mapping[name] for mapping in mappings if name in mapping]))
        texts = [
            f"{text}{', ' if text else ''}{key}: {next(values)}" if name in mapping else text
            for text, mapping in zip(texts, mappings, strict=True)
        ]
    return texts


def _serialise_file_sizes(sources: Iterable[Source]) -> list[str]:
    return [str([FileVersion.of(path).size for path in source.paths]) if source.paths else "[]" for source in sources]


def _serialise_arrays(values: Iterable[Any]) -> Iterable[str]:
    return map(_serialise_array, values)


def _serialise_array(value: Any) -> str:
    """Return what `to_canonical_json` gives for a value as an array of float64. Plain numbers take a shortcut."""
    if type(value) is float:
        return f'["float64", [], "{hashlib.sha256(_pack_float64(value)).hexdigest()}"]'
    if type(value) is int:
        return _serialise_integer(value)
    return to_canonical_json(np.asarray(value, np.float64))


@functools.lru_cache(maxsize=4096)  # classes recur
def _serialise_integer(value: int) -> str:
    return _serialise_array(float(value))
