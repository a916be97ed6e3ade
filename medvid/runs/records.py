"""Read the files of a run that only the program needs, and prepare them for resuming."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from medvid_core.errors import DataError
from medvid_core.io.files import write_text
from medvid_core.io.json import read_json
from medvid_core.io.tables import read_rows
from medvid_core.runs.record import Run
from medvid_core.runs.stored import StoredRun, is_unreleased

VALIDATED_WITH = "validated_with"
"""In the record of a run that was scored again: the first ``metric`` and the settings of scoring of its training."""

IS_SCORING = "is_scoring"
"""In the record of a finished run while its tables are replaced."""


def require_resumable(run: StoredRun) -> StoredRun:
    """Return the run, or raise a `DataError` if it is older than the first release, or of a later version."""
    if run.training_record and is_unreleased(run.training_record):
        raise DataError(
            f"{run} was begun by an earlier version of medvid. It can be evaluated and used for predictions, but "
            "not resumed or joined by new runs. Start a new run in another folder (--out)."
        )
    return run


def read_unlabelled(run: StoredRun) -> list[str]:
    """Return the ids of the videos that a run has learnt from without masks."""
    return list(read_json(run / run.SPLITS).get("unlabelled", ())) if run.splits else []


def read_omitted(run: StoredRun) -> frozenset[str]:
    """Return the ids of the cases in its parts that a run has neither learnt from nor scored."""
    return frozenset(read_json(run / run.SPLITS).get("omitted", ()))


def read_identities(run: StoredRun) -> dict[str, Any]:
    """Return what a run remembers of its recordings, for `Memory.from_dict`; empty if it is older than such records."""
    return read_json(run / run.IDENTITIES)


def read_validation_metric(record: Mapping[str, Any]) -> str:
    """Return the first metric of a run's training, to which the best value in its record belongs."""
    return str(record.get(VALIDATED_WITH, {}).get("metric") or next(iter(record.get("metrics", ())), ""))


def count_frames_holding(run: StoredRun, classes: Sequence[str]) -> list[int]:
    """Return how many annotated frames, over all cases, contain each of the mask's classes."""
    found = [0] * len(classes)
    try:
        for line in read_rows(run / run.PIXELS):
            found[classes.index(line["true"])] += int(line["frames"])
    except (FileNotFoundError, KeyError, ValueError) as error:
        raise DataError(f"{run / run.PIXELS} is damaged: {error}. {run.how_to_rescore}") from error
    return found


def forget_after(run: Run, step: int) -> None:
    """Drop the result, and log lines later than ``step``: a resumed run writes them again."""
    if run.main and run.has_begun:
        kept = [line for line in run.stored.log if line["step"] <= step and line.get("kind") != "result"]
        write_text(run.directory / StoredRun.LOG, "".join(f"{json.dumps(line)}\n" for line in kept))
