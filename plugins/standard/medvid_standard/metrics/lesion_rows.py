"""The encoding of connected components as numbers, which is all that the steps of a lesion metric can pass on.

Each component is a *row*: three match fields, then its coarse outline. The outline is a bitmap of the ``GRID`` x
``GRID`` cells that it covers, by which it is linked to the next frame::

    is marked (0 or 1) | score | overlaps an annotation (0 or 1) | cells 0-31 | cells 32-63 | ...

Frames differ in their number of components, but a metric's column has one entry per frame. So the column
``<metric>/piece/<n>`` holds the time and the row of each frame's n-th component, or NaN. The column ``<metric>/times``
holds the time of every frame.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid.media.subsampling import get_frame_times_s
from medvid.prediction.lesions.following import GRID, LesionTrack, TrackLinker
from medvid_core.arrays import Bools, Floats
from medvid_core.metrics import ScoredFrames

NUM_MATCH_FIELDS = 3
_CELLS_PER_NUMBER = 32  # float64 holds a 32-bit number exactly
_ROW_LENGTH = NUM_MATCH_FIELDS + GRID**2 // _CELLS_PER_NUMBER


class TrackMaxima(NamedTuple):
    """The maximum of each match field along each of N tracks; every array is [N]."""

    is_marked: Floats
    scores: Floats
    overlaps_annotation: Floats


def make_rows(match_fields: Floats, cells: Bools) -> Floats:
    """Return the rows of N components, given their match fields [N,3] and the cells that they cover [N,GRID²]."""
    packed_cells = np.packbits(cells, axis=1).view(np.uint32)
    return np.hstack([match_fields, packed_cells], dtype=np.float64)


def pack_columns(metric_name: str, frames: ScoredFrames, rows_by_frame: Sequence[Floats]) -> dict[str, Tensor]:
    """Return a metric's columns. There are only as many as some frame has components, which saves memory."""
    num_frames = len(rows_by_frame)
    times_s = get_frame_times_s(frames.case, np.array(frames.indices or range(num_frames)))
    max_components = max(map(len, rows_by_frame))
    columns = np.full((max_components, num_frames, 1 + _ROW_LENGTH), np.nan)
    for index, rows in enumerate(rows_by_frame):
        columns[: len(rows), index, 0] = times_s[index]
        columns[: len(rows), index, 1:] = rows
    component_columns = {f"{metric_name}/piece/{n}": torch.from_numpy(column) for n, column in enumerate(columns)}
    return {f"{metric_name}/times": torch.from_numpy(times_s), **component_columns}


def link_tracks(metric_name: str, columns: Mapping[str, Floats]) -> TrackMaxima:
    """Link the components in the columns of one case over time, into tracks."""
    rows_by_time = _unpack_columns(metric_name, columns)
    linker = TrackLinker()
    maxima_by_track: dict[LesionTrack, Floats] = {}
    for time_s in columns.get(f"{metric_name}/times", ()):
        rows = np.reshape(rows_by_time.pop(time_s, []), (-1, _ROW_LENGTH))
        for track, row in zip(linker.link(_unpack_cells(rows), time_s), rows, strict=True):
            maxima_by_track[track] = np.maximum(row[:NUM_MATCH_FIELDS], maxima_by_track.get(track, 0))
    maxima = np.reshape(list(maxima_by_track.values()), (-1, NUM_MATCH_FIELDS))
    return TrackMaxima(*maxima.T)


def _unpack_columns(metric_name: str, columns: Mapping[str, Floats]) -> dict[float, list[Floats]]:
    """Invert `pack_columns`: return the rows of each frame that has components, by its time."""
    rows_by_time = defaultdict(list)
    for name, column in columns.items():
        if name.startswith(f"{metric_name}/piece/"):
            has_component = ~np.isnan(column[:, 0])
            for time_and_row in column[has_component]:
                rows_by_time[time_and_row[0]].append(time_and_row[1:])
    return rows_by_time


def _unpack_cells(rows: Floats) -> Bools:
    """Return the cells [N,GRID²] that N rows cover."""
    packed_cells = rows[:, NUM_MATCH_FIELDS:].astype(np.uint32)
    return np.unpackbits(packed_cells.view(np.uint8), axis=1).view(bool)
