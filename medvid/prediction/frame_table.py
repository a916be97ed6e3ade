"""The rows of ``frames.csv``. They are written one by one, since an hour of video has 90,000 of them."""

import math
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from medvid.prediction.class_order import has_segments
from medvid_core.inference.running import CONFIDENCE_SUFFIX
from medvid_core.io.tables import write_rows
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_core.tasks.scored_case import WEIGHTED_SUFFIX, ScoredCase


def write_frame_table(path: Path, cases: Sequence[ScoredCase], outputs: Sequence[OutputSpec]) -> None:
    """Write the values of every frame of some cases; nothing if frames have none."""
    outputs = [output for output in outputs if task_of(output).belongs_to == "frame"]
    # The header needs a first pass. Classes of frames fill the same columns in every row, so one row per case is
    # enough. Other tasks may fill some columns only in some rows.
    max_inspected_rows = 1 if all(map(has_segments, outputs)) else None
    rows = (row for case in cases for row in islice(iterate_frame_rows(case, outputs), max_inspected_rows))
    columns = list(dict.fromkeys(name for row in rows for name in row))
    if columns:
        write_rows(path, (row for case in cases for row in iterate_frame_rows(case, outputs)), columns)


def iterate_frame_rows(case: ScoredCase, outputs: Sequence[OutputSpec]) -> Iterator[dict[str, Any]]:
    """Yield ground truth and prediction for every frame of a case, a row for each; none if frames have no values."""
    tasks = [(output, task_of(output)) for output in outputs if task_of(output).belongs_to == "frame"]
    count = len(case.predicted[tasks[0][0].name]) if tasks else 0
    unknown = np.full(count, math.nan)
    times_s = np.arange(count) / (case.fps or math.nan)
    if case.times_s is not None and len(case.times_s) == count:
        times_s = case.times_s
    for frame, time_s in enumerate(map(float, times_s)):
        row: dict[str, Any] = {"case_id": case.case_id, "frame": frame}
        if not math.isnan(time_s):
            row["time_s"] = round(time_s, 6)
        for output, task in tasks:
            name = output.name
            row |= task.frame_columns(
                output, case.get_weighted(name)[frame], case.true_frames.get(name, unknown)[frame]
            )
            if name + WEIGHTED_SUFFIX in case.predicted:
                for prefix, key in (("p", name), ("weighted", name + WEIGHTED_SUFFIX)):
                    columns = (f"{prefix}/{name}/{label}" for label in output.classes)
                    row |= zip(columns, case.predicted[key][frame].tolist(), strict=True)
            confidence = case.predicted.get(name + CONFIDENCE_SUFFIX)
            if confidence is not None:
                columns = (f"confidence/{name}/{label}" for label in output.classes)
                row |= zip(columns, confidence[frame, :, 0].round(3).tolist(), strict=True)
        yield row
