"""Attach the masks that ``medvid-run annotate`` has stored for a video to its case.

A *label* is the value of a class in masks: 1 for the first class. A class is *unknown* on a frame if nobody has
annotated it there, so that it may be present although the mask does not show it. A person annotates some frames, and a
model *propagates* those masks to the other frames. Each video's ``record.json`` says which frames are which::

    "recording": "9f2c…"        the fingerprint of the video
    "drawn": [0]                the frames that a person annotated
    "model_labelled": [1, 2]    the frames that a model labelled
    "key": "41d8…"              empty if the manual annotations have changed since the masks were propagated
    "unfinished": false         true while the masks are being replaced
    "unknown": [2]              the labels that were unknown when the masks were propagated
    "unknown_on": {"0": [2]}    the unknown labels of single frames with a manual annotation
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from medvid.cohort.notes import UnannotatedError
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import read_masks
from medvid_core.errors import DataError
from medvid_core.io.json import read_json
from medvid_core.remarks import Note, Remark

INCOMPLETE_MASKS_WARNING = Remark(
    "doubt",
    "The masks that were made without a class are excluded, because other frames show that class.",
    code="incomplete_masks",
)
_STALE_MASKS_NOTE = "The annotations have changed since the masks were propagated: repeat medvid-run annotate."


@dataclass(frozen=True)
class VideoMasks:
    """The stored masks of one video.

    Attributes:
        record_path: the video's ``record.json``.
        get_mask_path: returns the path of a frame's mask, given the frame's number.
        classes: the class names, without the background.
        advice: how the user makes the masks again, for messages.
    """

    record_path: Path
    get_mask_path: Callable[[int], Path]
    classes: Sequence[str]
    advice: str

    def attach_to(self, case: Case) -> Case:
        """Return the video's case with the masks that can be used.

        A class that is unknown on some frames and that no manual annotation shows is ignored in the whole video. A
        mask that lacks any other class is incomplete, and is not used.

        Suppose that frames 0 to 9 were propagated before class 2 was annotated. Class 2 is then ignored, and all ten
        masks are used. Once a person annotates class 2 on frame 4, it is no longer ignored, and only that mask is used.

        Raises:
            DataError: no mask can be used.
        """
        record = read_json(self.record_path)
        self._check_record(record, case)
        model_frames = record.get("model_labelled", [])
        frames_with_masks = {*record.get("drawn", []), *model_frames}
        masks = self._make_stream(frames_with_masks, case.frames)

        unknown_by_frame, annotated_frames = _read_unknown_labels(record)
        ignored_labels = _find_ignored_labels(unknown_by_frame, annotated_frames, masks)
        usable_frames = {frame for frame, unknown in unknown_by_frame.items() if unknown <= ignored_labels}
        unknown_classes = tuple(sorted(ignored_labels))
        if not usable_frames or len(unknown_classes) == len(self.classes):
            raise DataError(f"each of its masks lacks a class: accept a frame, and {self.advice}")

        are_masks_current = bool(record.get("key"))
        notes: list[Note] = [] if are_masks_current else [_STALE_MASKS_NOTE]
        for label in unknown_classes:
            name = self.classes[label - 1]
            notes.append(
                f"The class {name} has not been annotated, so it is neither trained on as background nor scored."
            )
        if usable_frames != frames_with_masks:
            notes.append(INCOMPLETE_MASKS_WARNING)
        return replace(
            case,
            streams={**case.streams, "mask": masks},
            labelled=None if len(usable_frames) == case.frames else tuple(sorted(usable_frames)),
            model_labelled=tuple(sorted(usable_frames.intersection(model_frames))),
            unknown_classes=unknown_classes,
            notes=(*case.notes, *notes),
        )

    def _check_record(self, record: dict[str, Any], case: Case) -> None:
        """Raise a `DataError` if the masks are unfinished, absent or outdated, or their record is damaged."""
        if record.get("unfinished"):
            raise DataError(f"its masks are not finished: {self.advice}")
        manual_frames = record.get("drawn", [])
        model_frames = record.get("model_labelled", [])
        if not manual_frames and not model_frames:
            raise UnannotatedError("it has no masks yet")
        if record.get("recording") != case.recording:
            raise DataError(f"the video has changed since its masks were made: {self.advice}")
        if not _is_frame_list(manual_frames) or not _is_frame_list(model_frames):
            raise DataError(f"{self.record_path} is damaged: remove it, and {self.advice}")

    def _make_stream(self, frames_with_masks: set[int], num_frames: int) -> Source:
        """Return the mask files as a stream, in which a frame without a mask has an empty path."""
        paths = [str(self.get_mask_path(frame)) if frame in frames_with_masks else "" for frame in range(num_frames)]
        class_values = tuple(range(len(self.classes) + 1))
        return Source(reader="frames", paths=tuple(paths), values=class_values, ignore=UNLABELLED)


def _is_frame_list(value: object) -> bool:
    return type(value) is list and all(type(frame) is int for frame in value)


def _read_unknown_labels(record: dict[str, Any]) -> tuple[dict[int, set[int]], set[int]]:
    """Return the unknown labels of each frame that has a mask, and those frames that ``unknown_on`` lists.

    The first rule that applies to a frame gives its unknown labels:

    1. It is listed in ``unknown_on``: the labels listed there.
    2. It is ``drawn``: none.
    3. It is ``model_labelled``: the labels in ``unknown``.
    """
    propagated = {frame: set(record.get("unknown", ())) for frame in record.get("model_labelled", ())}
    drawn: dict[int, set[int]] = {frame: set() for frame in record.get("drawn", ())}
    listed = {int(frame): set(labels) for frame, labels in record.get("unknown_on", {}).items()}
    unknown_by_frame = propagated | drawn
    annotated_frames = unknown_by_frame.keys() & listed.keys()
    unknown_by_frame |= {frame: listed[frame] for frame in annotated_frames}
    return unknown_by_frame, annotated_frames


def _find_ignored_labels(unknown_by_frame: dict[int, set[int]], annotated_frames: set[int], masks: Source) -> set[int]:
    """Return the labels that are unknown on some frame, and that appear in no mask of the ``annotated_frames``."""
    ignored_labels = {label for labels in unknown_by_frame.values() for label in labels}
    for frame in annotated_frames:
        if not ignored_labels:  # no further mask needs to be read
            break
        labels_in_mask = np.unique(read_masks(masks, [frame])).tolist()
        ignored_labels -= set(labels_in_mask)
    return ignored_labels
