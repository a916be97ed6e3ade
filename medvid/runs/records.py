"""Read the files of a run that only the program needs, and prepare them for resuming."""

import json
from collections.abc import Mapping, Sequence
from typing import Any

from medvid_core.caller import spell_option
from medvid_core.errors import DataError
from medvid_core.io.files import write_text
from medvid_core.io.json import read_json
from medvid_core.io.tables import read_rows
from medvid_core.runs.record import Run
from medvid_core.runs.stored import StoredRun, is_unreleased

VALIDATED_WITH = "validated_with"
"""A key in the record of a rescored run. It holds the first ``metric`` and the evaluation settings of its training."""

IS_SCORING = "is_scoring"
"""A key that is in the record of a finished run while its result tables are being replaced."""


def require_resumable(run: StoredRun) -> StoredRun:
    """Return the run, or raise a `DataError` if it is older than the first release, or of a later version."""
    if run.training_record and is_unreleased(run.training_record):
        raise DataError(
            f"{run} was begun by an earlier version of medvid. It can be evaluated and used for predictions, but "
            f"not resumed or joined by new runs. Start a new run in another folder ({spell_option('out')})."
        )
    return run


def read_unlabelled(run: StoredRun) -> list[str]:
    """Return the ids of the videos without masks that a run was trained on."""
    return list(read_json(run / run.SPLITS).get("unlabelled", ())) if run.splits else []


def read_omitted(run: StoredRun) -> frozenset[str]:
    """Return the ids of the cases in a run's splits that were neither trained on nor scored."""
    return frozenset(read_json(run / run.SPLITS).get("omitted", ()))


def read_identities(run: StoredRun) -> dict[str, Any]:
    """Return the identifiers of a run's recordings, for `Memory.from_dict`; empty for a run that stored none."""
    return read_json(run / run.IDENTITIES)


def read_validation_metric(record: Mapping[str, Any]) -> str:
    """Return the metric that selected a run's best checkpoint. The best value in its record refers to this metric."""
    return str(record.get(VALIDATED_WITH, {}).get("metric") or next(iter(record.get("metrics", ())), ""))


def count_frames_per_class(run: StoredRun, classes: Sequence[str]) -> list[int]:
    """Return how many annotated frames, over all cases, contain each of the mask's classes."""
    frame_counts = [0] * len(classes)
    try:
        for row in read_rows(run / run.PIXELS):
            frame_counts[classes.index(row["true"])] += int(row["frames"])
    except (FileNotFoundError, KeyError, ValueError) as error:
        raise DataError(f"{run / run.PIXELS} is damaged: {error}. {run.how_to_rescore}") from error
    return frame_counts


def truncate_log(run: Run, step: int) -> None:
    """Drop the result, and log lines later than ``step``: a resumed run writes them again."""
    if run.main and run.has_begun:
        kept_lines = [line for line in run.stored.log if line["step"] <= step and line.get("kind") != "result"]
        write_text(run.directory / StoredRun.LOG, "".join(f"{json.dumps(line)}\n" for line in kept_lines))
