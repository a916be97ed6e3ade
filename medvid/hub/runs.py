"""Which of a run's weights its folder stands for."""

from __future__ import annotations

import os
from pathlib import Path

from medvid_core.models.build import model_file
from medvid_core.runs.stored import StoredRun


def choose_model_file(run_or_file: os.PathLike[str] | str) -> Path:
    """Return a run's model file, or its best checkpoint if it has not finished. CheckpointError: it has neither."""
    run = StoredRun(run_or_file)
    return run / run.BEST if _has_only_checkpoint(run) else model_file(run_or_file)


def warn_if_unfinished(folder: Path | None) -> list[str]:
    """Return a note if the folder is that of a run which has only a checkpoint so far."""
    if folder is None or not _has_only_checkpoint(StoredRun(folder)):
        return []
    return ["the run has not finished: this is its best checkpoint so far, without its final fit and calibration"]


def _has_only_checkpoint(run: StoredRun) -> bool:
    return not run.model_file.is_file() and (run / run.BEST).is_file()
