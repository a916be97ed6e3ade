"""Write the folder of a run: its record (settings, data and results) and its log. `StoredRun` reads the folder."""

import errno
import json
import warnings
from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from medvid_core.io.json import to_json_values, write_json
from medvid_core.runs.stored import StoredRun


@dataclass
class Run:
    """A run directory and its record (``run.json``).

    Attributes:
        directory: where everything is written.
        record: what ``run.json`` holds.
        main: whether this process writes; the others only compute.
    """

    directory: Path
    record: dict[str, Any] = field(default_factory=dict)
    main: bool = True

    @property
    def stored(self) -> StoredRun:
        """What has been written so far."""
        return StoredRun(self.directory)

    @property
    def checkpoints(self) -> Path:
        """Folder of the training checkpoints."""
        return (self.directory / StoredRun.LAST).parent

    @property
    def has_begun(self) -> bool:
        """Whether training has logged anything yet."""
        return (self.directory / StoredRun.LOG).exists()

    @property
    def damaged(self) -> Mapping[str, str]:
        """The cases of any split that could not be read, as case id → reason."""
        damaged: Mapping[str, str] = self.record.get("damaged", {})
        return damaged

    def update(self, **values: Any) -> None:
        """Add to the record, and write all of it."""
        self.record.update(values)
        if self.main:
            write_json(self.directory / StoredRun.RECORD, self.record)

    def add_damaged(self, problems: Mapping[str, str], readable: Container[str] = ()) -> None:
        """Record cases that could not be read, by id, with the reason; forget others that are ``readable`` again."""
        damaged = {case_id: reason for case_id, reason in self.damaged.items() if case_id not in readable}
        damaged.update(problems)
        if damaged != self.damaged:
            self.update(damaged=damaged)

    def log(self, **values: Any) -> None:
        """Append one line to ``metrics.jsonl``. A failed write only warns, unless it is a score or the disk is full."""
        if not self.main:
            return
        try:
            with open(self.directory / StoredRun.LOG, "a", encoding="utf-8") as file:
                file.write(json.dumps(to_json_values(values)) + "\n")
        except OSError as error:
            # Only lines with scores have a `split`.
            if error.errno in (errno.ENOSPC, errno.EDQUOT) or "split" in values:
                raise
            warnings.warn(f"A line is missing from {StoredRun.LOG}: {error.strerror}.", stacklevel=2)
