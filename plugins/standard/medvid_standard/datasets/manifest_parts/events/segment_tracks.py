"""Read the ``segments.csv`` that ``predict`` wrote, after the user corrected it, as tracks of labelled frames.

Each row is a range of frames, with the model's output and the predicted class (``label``). The rows of one output form
one track. The file does not say which kind of annotation an output was trained on, so that is inferred:

| the output                                      | kind      |
| ----------------------------------------------- | --------- |
| has a name that begins with the word `INSTANT`  | "instant" |
| is named after one of its classes               | "action"  |
| has the class "background"                      | "bout"    |
| any other                                       | "phase"   |
"""

import functools
from collections.abc import Iterator

import numpy as np

from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.manifest_parts.events.clip_times import list_times
from medvid_standard.datasets.manifest_parts.events.corrected_segments import read_corrected_segments
from medvid_standard.datasets.manifest_parts.events.files import (
    group_rows,
)
from medvid_standard.datasets.manifest_parts.events.marks import BACKGROUND, EventTrack, Kind
from medvid_standard.datasets.manifest_parts.events.outputs import FRAME_LABEL, INSTANT, name_output
from medvid_standard.datasets.manifest_parts.events.spans import (
    Span,
)
from medvid_standard.tables import ParsedTable


def read_segments(table: ParsedTable, clip: CineInfo, notes: list[Note]) -> Iterator[EventTrack]:
    """Yield a track for each output of a corrected ``segments.csv``."""
    _fill_missing_outputs(table)
    # The times are computed only when needed, since corrections in frames work without a frame rate.
    get_times = functools.cache(lambda: np.append(*list_times(clip, "a corrected cell")).tolist())
    for output, rows in group_rows(table, "output").items():
        labels = rows.column("label").texts
        class_names = set(labels.values())
        kind = _infer_kind(output, class_names)
        ranges = read_corrected_segments(rows, clip.frames, get_times, notes, kind)
        is_tier = kind in ("bout", "phase") and output != FRAME_LABEL and class_names != {BACKGROUND}
        spans = [Span(first, last, labels[row], f"row {row}") for row, first, last in ranges]
        yield EventTrack(spans, kind, tier=output if is_tier else "")


def _fill_missing_outputs(table: ParsedTable) -> None:
    """Give each row that the user added the output of the other rows with its label, or the only one. In place."""
    output_by_label = {cells["label"]: cells["output"] for _, cells in table.rows if cells.get("output")}
    outputs = set(table.column("output").texts.values())
    for row, cells in table.rows:
        label = cells["label"]
        if not label or cells.get("output"):
            continue
        label_identifies_output = label in output_by_label and label != BACKGROUND
        if len(outputs) > 1 and not label_identifies_output:
            raise DataError(f"{table.path}, row {row}: the table has several outputs, so fill the column output.")
        cells["output"] = output_by_label.get(label, min(outputs, default=""))


def _infer_kind(output: str, class_names: set[str]) -> Kind:
    """Return the kind of annotation that a predicted output stands for, by its name (see `name_output`) and classes."""
    if output.partition("_")[0] == INSTANT:
        return "instant"
    if output in map(name_output, class_names):
        return "action"
    return "bout" if BACKGROUND in class_names else "phase"
