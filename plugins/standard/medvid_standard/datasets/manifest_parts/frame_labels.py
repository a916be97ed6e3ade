"""Read the column ``anomaly`` of a manifest, and warn of frame labels in the wrong unit or with the wrong origin.

A cell is ``0`` for a normal clip, ``1`` for an abnormal one, or the abnormal frames, such as ``10-20`` or ``4s-9s``.
"""

import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from medvid.measuring.names import id_key
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.manifest_parts.events.clip_times import MAX_OVERRUN_S
from medvid_standard.datasets.manifest_parts.events.marks import EventTrack, paint_frames
from medvid_standard.datasets.manifest_parts.events.span_conversion import convert_track_to_marks
from medvid_standard.datasets.manifest_parts.events.spans import parse_spans

_DATE = re.compile(
    r"\d{4}-\d\d-\d\d"  # 2020-10-20
    r"|\d\d?[./]\d\d?[./]\d{2,4}"  # 20.10.2020 or 10/20/20
    r"|\d\d?[-. ]+[^\W\d]{3}"  # 20-Oct
    r"|[^\W\d]{3}[- ]\d\d"  # Oct-20
)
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
    clip_flag = parse_clip_flag(text)
    if clip_flag == 0:
        return 0, (0.0,) * clip.frames
    if clip_flag == 1:
        return 1, ()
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
    track = EventTrack([span._replace(name="abnormal") for span in spans], kind="bout")
    marks = convert_track_to_marks(track, clip, location, notes)
    return 1, paint_frames(
        marks, values={"abnormal": 1.0}, unmarked=[0.0] * clip.frames, location=location, notes=notes
    )


def parse_clip_flag(text: str) -> int | None:
    """Return 0 or 1 if a cell of ``anomaly`` describes the whole clip, else None."""
    return _CLIP_FLAGS.get(id_key(text))


def check_label_units(cases: Sequence[Case]) -> tuple[Note, ...]:
    """Return warnings if the frame labels of all clips look like seconds, or as if they counted from 1."""
    notes: list[Note] = []
    class_extents = _list_extents(cases, "frame_label", is_labelled=lambda values: ~np.isnan(values))
    if _look_like_seconds(class_extents):
        notes.append(_make_seconds_warning("frame_labels"))
    elif len(class_extents) > 2 and all(extent.first == 1 for extent in class_extents):
        notes.append("The column frame_labels starts at frame 1 in every clip, but frames count from 0.")

    anomaly_extents = _list_extents(cases, "anomaly", is_labelled=lambda values: values == 1)
    if _look_like_seconds(anomaly_extents):
        notes.append(_make_seconds_warning("anomaly"))
    return tuple(notes)


def _list_extents(cases: Sequence[Case], output_name: str, is_labelled: Callable[[Array], Array]) -> list[_LabelExtent]:
    """Return the extent of the labelled frames of each case that has any."""
    extents = []
    for case in cases:
        values = np.asarray(case.frame_targets.get(output_name, ()))
        frames = np.flatnonzero(is_labelled(values))
        if frames.size:
            extents.append(_LabelExtent(int(frames[0]), int(frames[-1]), case.frames, case.fps or 1.0))
    return extents


def _look_like_seconds(extents: Sequence[_LabelExtent]) -> bool:
    """Return whether no clip has a frame number above its duration, as with ``4-9`` in a clip of 10 s at 30 fps."""
    fit_as_seconds = all(
        extent.fps >= _MIN_FPS and extent.last <= extent.num_frames / extent.fps + MAX_OVERRUN_S for extent in extents
    )
    has_evidence = any(extent.last > 1 and extent.num_frames >= _MIN_DURATION_S * extent.fps for extent in extents)
    return fit_as_seconds and has_evidence


def _make_seconds_warning(column: str) -> Remark:
    text = f"The column {column} names only the first few frames of every clip, no more than it has seconds"
    return Remark("guess", f"{text}: if seconds are meant, write them as 4s-9s or 0:04-0:09.")
