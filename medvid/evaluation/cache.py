"""What an evaluation has scored so far, a file for each case: a stopped evaluation goes on from there."""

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
from medvid.media.fan import fan_mask
from medvid.system.folder import from_main
from medvid.system.hashes import hash_of
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.io.files import atomic_write
from medvid_core.io.json import read_json, write_json
from medvid_core.runs.stored import StoredRun
from medvid_core.tasks.scored_case import ScoredCase

FOLDER = "unfinished"
"""Folder of these files, inside that of the evaluation."""


class RowCache(UserDict[str, CaseRow]):
    """Rows by case id; new ones are also written to a file, except those of cases that could not be read.

    Args:
        folder: of the evaluation. Call `forget` once its tables are written.
        asked: everything that determines the rows. Those of an evaluation that asked for something else are dropped.
        cases: to be scored. The row of a case whose recording, masks or scale have changed is dropped, too.
        accelerator: the processes, each of which must come here.

    Raises:
        DataError: the folder holds the tables of an evaluation that asked for something else.
    """

    def __init__(self, folder: Path, asked: Mapping[str, Any], cases: Sequence[Case], accelerator: Accelerator) -> None:
        super().__init__()
        self.folder = folder / FOLDER
        self._files = {case.case_id: f"{_version(case)}.npz" for case in cases}
        self.data = from_main(accelerator, lambda: self._begin({"asked": hash_of(asked)}))  # all divide the same rest
        self.folder.mkdir(parents=True, exist_ok=True)  # other machines may not see it yet

    def _begin(self, record: Mapping[str, Any]) -> dict[str, CaseRow]:
        """Return the rows that can be used again."""
        if read_json(self.folder / "asked.json") != record:
            if (self.folder.parent / StoredRun.SUMMARY).exists():
                raise DataError(f"{self.folder.parent} already holds another evaluation. Choose another --out.")
            forget(self.folder.parent)
            self.folder.mkdir()
            write_json(self.folder / "asked.json", record)
        found = {}
        for case_id, name in self._files.items():
            with suppress(OSError, ValueError, KeyError, TypeError, EOFError, BadZipFile):  # damaged: scored again
                found[case_id] = _read(self.folder / name)
        return found

    def __setitem__(self, case_id: str, row: CaseRow) -> None:
        super().__setitem__(case_id, row)
        if "problem" not in row:
            _write(self.folder / self._files[case_id], row)


def _version(case: Case) -> str:
    """Return a hash of a case, and of the size and time of each of its files."""
    scales = [case.spacing, case.stated_timing[0], case.view]
    return hash_of([case.case_id, case.recording, scales, CaseFiles(case, fan_mask(case)).hash_times()])[:16]


def forget(folder: Path) -> None:
    """Remove what was kept of an evaluation."""
    shutil.rmtree(folder / FOLDER, ignore_errors=True)


def _write(path: Path, row: CaseRow) -> None:
    """Write a row as JSON, in which ``{"": NAME}`` stands for one of the arrays beside it."""
    arrays: dict[str, Any] = {}

    def encode(value: Any) -> object:
        if isinstance(value, np.ndarray):
            arrays[name := f"array{len(arrays)}"] = value
            return {"": name}
        if isinstance(value, ScoredCase):
            return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        return value.item()  # a scalar of NumPy

    tree = {"row": row, "scored": row.scored, "pixels": row.pixels, "holding": row.holding, "classes": [*row.classes]}
    text = json.dumps(tree, default=encode)
    with atomic_write(path) as temporary, open(temporary, "wb") as file:
        np.savez(file, tree=np.frombuffer(text.encode(), np.uint8), **arrays)


def _read(path: Path) -> CaseRow:
    with np.load(path, allow_pickle=False) as stored:
        decoder = json.JSONDecoder(object_hook=lambda each: stored[each[""]] if each.keys() == {""} else each)
        tree = decoder.decode(stored["tree"].tobytes().decode())
    row = CaseRow(tree["row"])
    row.pixels = tree["pixels"]
    row.holding = tree["holding"]
    row.classes = frozenset(tree["classes"])
    if scored := tree["scored"]:
        row.scored = ScoredCase(**scored | {"spacing": tuple(scored["spacing"])})
    return row
