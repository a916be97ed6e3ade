"""Write the record and the tables of an evaluation. `StoredRun` reads them."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from medvid.prediction.frame_table import write_frame_table
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.io.tables import write_rows
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import OutputSpec
from medvid_core.tasks import find_mask_output, list_non_mask_outputs


def write_tables(directory: Path, rows: Sequence[CaseRow], outputs: Sequence[OutputSpec]) -> None:
    """Write ``cases.csv``; ``frames.csv`` if there are predictions per frame; ``pixels.csv`` if there are masks.

    ``pixels.csv`` holds a line for each case and true class: how many annotated frames contain it, and how many of its
    annotated pixels were predicted as which class. `write_curves` writes ``curves.csv``, which metrics at the best
    threshold need.
    """
    write_curves(directory, rows)
    write_rows(directory / StoredRun.CASES, rows)
    if (masks := find_mask_output(outputs)) is not None:
        pixel_lines = [line for row in rows for line in _list_pixel_lines(row, masks.mask_classes)]
        write_rows(directory / StoredRun.PIXELS, pixel_lines)
    predictions = [row.scored for row in rows if row.scored is not None]
    write_frame_table(directory / StoredRun.FRAMES, predictions, list_non_mask_outputs(outputs))


def _list_pixel_lines(row: CaseRow, classes: Sequence[str]) -> list[dict[str, Any]]:
    """Return a case's lines of ``pixels.csv``: one for each row of its confusion matrix."""
    if row.pixels is None or row.frames_per_class is None:
        return []
    lines = []
    for true_class, num_frames, counts in zip(classes, row.frames_per_class.tolist(), row.pixels.tolist(), strict=True):
        predicted_pixels = {f"pixels/{name}": count for name, count in zip(classes, counts, strict=True)}
        lines.append({"case_id": row["case_id"], "true": true_class, "frames": num_frames, **predicted_pixels})
    return lines


def write_curves(directory: Path, rows: Sequence[CaseRow]) -> None:
    """Write ``curves.csv``, a line for each case and curve: its value at every threshold; ``nan`` where undefined.

    Nothing is written if no metric has curves.
    """
    lines = [
        {
            "case_id": row["case_id"],
            "curve": name,
            **{str(index): str(value) for index, value in enumerate(curve.tolist())},
        }
        for row in rows
        for name, curve in row.curves.items()
    ]
    if lines:
        write_rows(directory / StoredRun.CURVES, lines)
