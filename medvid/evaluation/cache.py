"""On-disk cache of scored cases, one file per case, from which an interrupted evaluation resumes.

::

    evaluation-camus-test/
        unfinished/
            asked.json              {"asked": HASH}, the hash of the request
            3f9c0e1a7b2d4c58.npz    the row of one case, named by the hash of the case and its files
"""

import dataclasses
import json
import shutil
from collections import UserDict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from zipfile import BadZipFile

import numpy as np
from accelerate import Accelerator

from medvid.cohort.recordings import CaseFiles
from medvid.media.fan import find_fan_mask
from medvid.system.folder import broadcast_from_main
from medvid.system.hashes import hash_value
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.io.files import atomic_write
from medvid_core.io.json import read_json, write_json
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks.scored_case import ScoredCase

FOLDER = "unfinished"
"""The subfolder of an evaluation that holds the cache."""

_REQUEST_FILE = "asked.json"
"""The file in the cache that holds the hash of the request."""


class RowCache(UserDict[str, CaseRow]):
    """Result rows by case id. Each new row is also written to a file, unless its case could not be read.

    Args:
        folder: the output folder of the evaluation. Call `remove_row_cache` once its tables are written.
        request: everything that determines the rows. Rows cached for a different request are discarded.
        cases: the cases to score. A cached row is also discarded if the recording, masks or scale have changed.
        accelerator: the processes. All of them must construct the cache together.

    Raises:
        DataError: the folder already holds the tables of an evaluation with a different request.
    """

    def __init__(
        self, folder: Path, request: Mapping[str, Any], cases: Sequence[Case], accelerator: Accelerator
    ) -> None:
        super().__init__()
        self.folder = folder / FOLDER
        self._files = {case.case_id: f"{_hash_case(case)}.npz" for case in cases}
        # Only the main process reads the cache, so that all processes agree on which cases remain.
        self.data = broadcast_from_main(accelerator, lambda: self._load_rows(request))
        self.folder.mkdir(parents=True, exist_ok=True)  # other machines may not see it yet

    def _load_rows(self, request: Mapping[str, Any]) -> dict[str, CaseRow]:
        """Return the cached rows that are still valid. A cache of a different request is cleared first."""
        record = {"asked": hash_value(request)}
        if read_json(self.folder / _REQUEST_FILE) != record:
            if (self.folder.parent / StoredRun.SUMMARY).exists():
                raise DataError(
                    f"{self.folder.parent} already holds another evaluation. Choose another {spell_option('out')}."
                )
            remove_row_cache(self.folder.parent)
            self.folder.mkdir()
            write_json(self.folder / _REQUEST_FILE, record)
        rows = {}
        for case_id, name in self._files.items():
            with suppress(OSError, ValueError, KeyError, TypeError, EOFError, BadZipFile):  # damaged: scored again
                rows[case_id] = _read_row(self.folder / name)
        return rows

    def __setitem__(self, case_id: str, row: CaseRow) -> None:
        super().__setitem__(case_id, row)
        was_readable = "problem" not in row
        if was_readable:
            _write_row(self.folder / self._files[case_id], row)


def _hash_case(case: Case) -> str:
    """Return a hash of a case, and of the size and time of each of its files."""
    frame_rate, _ = case.stated_timing
    scales = [case.spacing, frame_rate, case.view]
    files = CaseFiles(case, find_fan_mask(case))
    return hash_value([case.case_id, case.recording, scales, files.hash_times()])[:16]


def remove_row_cache(folder: Path) -> None:
    """Delete the cached rows of the evaluation in a folder."""
    shutil.rmtree(folder / FOLDER, ignore_errors=True)


def _write_row(path: Path, row: CaseRow) -> None:
    """Write a row to an ``.npz`` file as JSON text, which is stored as the bytes of the array ``tree``.

    Each NumPy array in the row is stored beside that text, which refers to it by name: ``{"": "array0"}``.
    """
    arrays: dict[str, Any] = {}

    def encode(value: Any) -> object:
        """Convert a value that JSON does not support. An array is moved to ``arrays``."""
        if isinstance(value, np.ndarray):
            name = f"array{len(arrays)}"
            arrays[name] = value
            return {"": name}
        if isinstance(value, ScoredCase):
            return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        return value.item()  # a scalar of NumPy

    tree = {
        "row": row,
        "scored": row.scored,
        "pixels": row.pixels,
        "holding": row.frames_per_class,
        "classes": [*row.classes],
    }
    text = json.dumps(tree, default=encode)
    with atomic_write(path) as temporary, open(temporary, "wb") as file:
        np.savez(file, tree=np.frombuffer(text.encode(), np.uint8), **arrays)


def _read_row(path: Path) -> CaseRow:
    with np.load(path, allow_pickle=False) as stored:

        def decode(entry: dict[str, Any]) -> Any:
            refers_to_array = entry.keys() == {""}
            return stored[entry[""]] if refers_to_array else entry

        tree = json.JSONDecoder(object_hook=decode).decode(stored["tree"].tobytes().decode())
    row = CaseRow(tree["row"])
    row.pixels = tree["pixels"]
    row.frames_per_class = tree["holding"]
    row.classes = frozenset(tree["classes"])
    fields = tree["scored"]
    if fields:
        fields["spacing"] = tuple(fields["spacing"])  # JSON has made it a list
        row.scored = ScoredCase(**fields)
    return row
