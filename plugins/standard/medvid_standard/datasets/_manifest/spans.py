"""Ranges of frames or times with a label, as people write them in a cell or in a table for each clip."""

from __future__ import annotations

from pathlib import Path

from medvid_standard.datasets._manifest.events.forms import read_file
from medvid_standard.datasets._manifest.events.spans import CLIP_COLUMN as CLIP_COLUMN
from medvid_standard.datasets._manifest.events.spans import FRAME_COLUMN as FRAME_COLUMN
from medvid_standard.datasets._manifest.events.spans import Place as Place
from medvid_standard.datasets._manifest.events.spans import Span as Span
from medvid_standard.datasets._manifest.events.spans import Timecode as Timecode
from medvid_standard.datasets._manifest.events.spans import frames_in as frames_in
from medvid_standard.datasets._manifest.events.spans import remarks as remarks
from medvid_standard.datasets._manifest.events.spans import require_one_clip as require_one_clip
from medvid_standard.datasets._manifest.events.spans import spans_in_cell as spans_in_cell


def spans_in_table(path: Path, notes: list[str]) -> list[Span]:
    """Read a table with the column label, and frame, or start and end, or time. Rows without a label are skipped.

    Raises:
        DataError: the table cannot be read, or a row does not say which frames it labels.
    """
    return [span for track in read_file(path, None, notes) for span in track.spans]
