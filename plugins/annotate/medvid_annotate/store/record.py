"""The content of a video's ``record.json``: who made its masks, and whether they are up to date."""

from typing import Any

import msgspec


class MaskRecord(msgspec.Struct):
    """The stored state of a video's masks. The names of the fields are the keys in the file.

    Attributes:
        key: a hash of the inputs from which the masks were computed; empty if the drawings have changed since.
        unfinished: whether the masks are being replaced, or their replacement was interrupted.
        drawn: the frames whose masks are entirely manual.
        model_labelled: the frames whose masks come partly or wholly from a model.
        unknown: the labels of the classes that nobody had annotated when the masks were propagated.
        unknown_on: the unknown classes of single, manually annotated frames. There, it overrides ``unknown``.
        recording: the fingerprint of the video from which the masks were made.
        key_before_edits: the ``key`` from before edits cleared it. It is valid again if the edits are all undone.
        has_old_labels: whether the masks may still have the labels from before a class was deleted.
        checksums: by frame, the checksum of the label map as it was written, to detect edits in an image editor.
        doubts: by frame, the uncertainty of the prediction and its main reason: "0.31 SAM 2 is unsure of the outline".
        proposal: ``{"model": HASH, "labels": [0, 2]}`` if a trained model has predicted the whole video. The list has
            the project's label for each class of the model.
    """

    key: str = ""
    unfinished: bool = False
    drawn: set[int] = set()
    model_labelled: set[int] = set()
    unknown: list[int] = []
    unknown_on: dict[int, list[int]] = {}
    recording: str | None = None
    key_before_edits: str = ""
    has_old_labels: bool = False
    checksums: dict[int, str] = {}
    doubts: dict[int, str] = {}
    proposal: dict[str, Any] | None = None
