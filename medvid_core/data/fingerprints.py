"""Fingerprints of a whole data set, by which a run recognises its data."""

from __future__ import annotations

import hashlib
import os
import struct
from collections.abc import Mapping
from json.encoder import encode_basestring_ascii as quote
from typing import Any

import numpy as np

from medvid_core.data.cases import Case, Index
from medvid_core.data.hashes import hash_of_texts, text_of
from medvid_core.data.identity import is_keyed

_FLOAT64 = struct.Struct("d").pack
_NO_NUMBERS = text_of(np.empty(0))


def fingerprint(index: Index) -> str:
    """Return a hash of the cases: ids, groups, frames and everything known about them.

    Paths and the recordings themselves (see `recordings`) do not count: if a recording is damaged between two runs, the
    data remain the same. Of files beside the videos, the sizes count.
    """
    first = {case.group_id: case.case_id for case in reversed(index.cases) if is_keyed(case)}  # whatever the key
    return hash_of_texts(_known(case, first.get(case.group_id, case.group_id)) for case in index.cases)


def _known(case: Case, patient: str) -> str:
    """Return the `text_of` what is known about a case; numbers as arrays, because as text they would take seconds."""
    streams, sizes = [], []
    for name in sorted(case.streams):
        source = case.streams[name]
        if name != "video" or not source.paths:
            streams.append(f"{quote(name)}: {text_of(source)}")
            sizes.append(f"{quote(name)}: {list(map(_size, source.paths)) if source.paths else '[]'}")
    points, times_s = f'"points": {text_of(case.points)}, ' if case.points else "", case.stated_timing[1]
    return (
        f'{{"case": {text_of((case.case_id, patient, case.frames, case.labelled))}, '
        f'"frame_targets": {{{_arrays(case.frame_targets)}}}, "history": {{{_arrays(case.history)}}}, {points}'
        f'"sizes": {{{", ".join(sizes)}}}, "streams": {{{", ".join(streams)}}}, '
        f'"targets": {{{_arrays(case.targets)}}}, "times_s": {_array(times_s) if len(times_s) else _NO_NUMBERS}}}'
    )


def _arrays(named: Mapping[str, Any]) -> str:
    return ", ".join([f"{quote(name)}: {_array(named[name])}" for name in sorted(named)]) if named else ""


def _array(value: Any) -> str:
    """Return the `text_of` a value as an array of float64."""
    if type(value) is float or type(value) is int:
        return f'["float64", [], "{hashlib.sha256(_FLOAT64(value)).hexdigest()}"]'
    return text_of(np.asarray(value, np.float64))


def _size(path: str) -> int:
    try:
        return os.path.getsize(path)
    except (OSError, ValueError):
        return 0


def recordings(index: Index) -> str:
    """Return a hash of the content of all cases' videos."""
    return hashlib.sha256("".join(sorted(case.recording for case in index.cases)).encode()).hexdigest()
