"""Read the column ``anomaly`` of a manifest, and warn of frame labels in the wrong unit or with the wrong origin.

A cell is ``0`` for a normal clip, ``1`` for an abnormal one, or the abnormal frames, such as ``10-20`` or ``4s-9s``.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from medvid.measuring.names import id_key
from medvid_core.data.cases import Case
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.manifest_parts.events.marks import (
    MAX_OVERRUN_S,
    EventTrack,
    convert_track_to_marks,
    paint_frames,
)
from medvid_standard.datasets.manifest_parts.events.spans import parse_spans

_DATE = re.compile(r"\d{4}-\d\d-\d\d|\d\d?[./]\d\d?[./]\d{2,4}|\d\d?[-. ]+[^\W\d]{3}|[^\W\d]{3}[- ]\d\d")
_CLIP_FLAGS = dict.fromkeys(("0", "false", "no"), 0) | dict.fromkeys(("1", "true", "yes"), 1)
# Frame numbers are suspected of being seconds only at this frame rate or more, and if a clip lasts this long.
_MIN_FPS = 4
_MIN_DURATION_S = 3


class _LabelExtent(NamedTuple):
    """The first and last labelled frame of a clip, with its length and frame rate."""

    first: int
    last: int
    num_frames: int
    fps: float


def read_anomaly(text: str, clip: CineInfo, location: str, notes: list[Note]) -> tuple[int, tuple[float, ...]]:
    """Return whether a clip is abnormal (0 or 1), and the same for each frame (empty if the cell does not specify it).

    A single number must be 0 or 1, for the clip: if 2 meant frame 2, the meaning of 1 would be ambiguous.

    Raises:
        DataError: the cell cannot be read, or does not fit the clip.
    """
    if (abnormal := parse_clip_flag(text)) is not None:
        return abnormal, () if abnormal else (0.0,) * clip.frames
    normalised = id_key(text)
    if re.fullmatch("[0-9]{1,9}", normalised):
        raise DataError(
            f"{location}: {normalised!r} is neither 0 nor 1, which describe the whole clip. If frame {normalised} is "
            f"meant, write {normalised}-{normalised}, and 0-0 or 1-1 for frames 0 or 1."
        )
    if _DATE.fullmatch(normalised):
        raise DataError(
            f"{location}: the cell holds a date, which a spreadsheet makes of a range such as 10-20. Format the column "
            "as text and enter it again."
        )
    if not (spans := parse_spans(text, location, has_labels=False)):
        raise DataError(f"{location}: {text!r} names no frames. Write 0, 1, or frames such as 10-20.")
    marks = convert_track_to_marks(
        EventTrack([span._replace(name="abnormal") for span in spans], "bout"), clip, location, notes
    )
    return 1, paint_frames(marks, {"abnormal": 1.0}, [0.0] * clip.frames, location, notes)


def parse_clip_flag(text: str) -> int | None:
    """Return 0 or 1 if a cell of ``anomaly`` describes the whole clip, else None."""
    return _CLIP_FLAGS.get(id_key(text))


def check_label_units(cases: Sequence[Case]) -> tuple[Note, ...]:
    """Return warnings if the frame labels of all clips look like seconds, or as if they counted from 1."""
    notes: list[Note] = []
    for name, column in (("frame_label", "frame_labels"), ("anomaly", "anomaly")):
        extents = []
        for case in cases:
            values = np.asarray(case.frame_targets.get(name, ()))
            labelled = np.flatnonzero(values == 1 if name == "anomaly" else ~np.isnan(values))
            if labelled.size:
                extents.append(_LabelExtent(int(labelled[0]), int(labelled[-1]), case.frames, case.fps or 1.0))
        fit_as_seconds = all(
            extent.fps >= _MIN_FPS and extent.last <= extent.num_frames / extent.fps + MAX_OVERRUN_S
            for extent in extents
        )
        has_evidence = any(extent.last > 1 and extent.num_frames >= _MIN_DURATION_S * extent.fps for extent in extents)
        if fit_as_seconds and has_evidence:
            text = f"The column {column} names only the first few frames of every clip, no more than it has seconds"
            notes.append(Remark("guess", f"{text}: if seconds are meant, write them as 4s-9s or 0:04-0:09."))
        elif name != "anomaly" and len(extents) > 2 and all(extent.first == 1 for extent in extents):
            notes.append(f"The column {column} starts at frame 1 in every clip, but frames count from 0.")
    return tuple(notes)
