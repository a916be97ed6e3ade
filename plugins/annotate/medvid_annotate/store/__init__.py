"""The files of one video in the output folder: masks, drawings, and a record of both. All are written atomically.

::

    masks/VIDEO/*.png          the final label map of each frame, which training reads
    masks/VIDEO/record.json    which frames are manual or model-labelled, and whether they are up to date (`MaskRecord`)
    drawn/VIDEO/000012.json    the manual annotation of frame 12, with its masks as base64 PNG
    proposed/VIDEO.zip         the masks that a trained model has proposed
    work/VIDEO/*.zip           the cached tracking results of SAM 2

A *drawing* is the manual annotation of a frame. The file formats are in ``mask_file``, ``drawing_json`` and ``record``.
"""

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from medvid_annotate.drawings import Drawing
from medvid_annotate.layers import ClassLayers, Size
from medvid_annotate.masks import FrameMask
from medvid_annotate.store.base64_png import DAMAGED_FILE_ERRORS
from medvid_annotate.store.drawing_json import StoredDrawing, parse_drawing, parse_source_digest, serialise_drawing
from medvid_annotate.store.mask_file import MaskFile
from medvid_annotate.store.record import MaskRecord
from medvid_core.arrays import Array
from medvid_core.errors import DataError, raise_if_unavailable
from medvid_core.io.json import parse_json, read_json, write_json
from medvid_standard.annotated import AnnotatedFolder

__all__ = ["MaskRecord", "StoredDrawing", "VideoStore"]


@dataclass(frozen=True)
class VideoStore:
    """Reads and writes the masks, drawings and record of one video.

    Attributes:
        folder: the output folder.
        name: the name of the video in it.
        size: height and width of its frames.
    """

    folder: AnnotatedFolder
    name: str
    size: Size

    @property
    def cache_folder(self) -> Path:
        """The cache folder for the tracking results of SAM 2. It may be deleted."""
        return self.folder.path / "work" / self.name

    @property
    def proposal_file(self) -> Path:
        """The file of the masks that a trained model has proposed."""
        return self.folder.path / "proposed" / f"{self.name}.zip"

    @property
    def record_file(self) -> Path:
        """The file of its `MaskRecord`, which also records the source files and the model of the masks."""
        return self.folder.record_path(self.name)

    # -- The record ----------------------------------------------------------------------------------------------------

    def record(self) -> MaskRecord:
        """Return the record, which is blank if there are no masks yet. DataError: it is damaged."""
        try:
            return msgspec.convert(read_json(self.record_file), MaskRecord, str_keys=True)
        except msgspec.ValidationError as error:
            raise DataError(f"{self.record_file} is damaged: {error}. Remove it to go on without it.") from error

    def update_record(self, **entries: Any) -> None:
        """Update fields of the `MaskRecord`. A new ``key`` clears ``key_before_edits``, unless that is given too."""
        if "key" in entries:
            entries.setdefault("key_before_edits", "")
        self.record_file.parent.mkdir(parents=True, exist_ok=True)
        write_json(self.record_file, read_json(self.record_file) | entries)

    def forget_proposal(self) -> None:
        """Remove what a trained model has proposed; the masks that were made of it stay."""
        if self.record().proposal:
            self.update_record(key="", proposal=None)  # an empty key marks the masks as out of date
        self.proposal_file.unlink(missing_ok=True)

    # -- Masks ---------------------------------------------------------------------------------------------------------

    def list_masked_frames(self) -> list[int]:
        """Return the frames that have a file with a mask."""
        return _list_frames(self.folder.mask_path(self.name, 0).parent, "png")

    def _mask_file(self, frame: int) -> MaskFile:
        return MaskFile(self.folder.mask_path(self.name, frame), frame, self.size)

    def read_edited_mask(self, frame: int, checksums: dict[int, str]) -> Array | None:
        """Return a frame's label map if someone else has changed or added its file. ``checksums`` are the record's.

        Raises:
            DataError: the file is damaged, has another size, or has a colour of no class.
        """
        stored = self._mask_file(frame).read(len(self.folder.classes))
        if stored is None or not stored.is_edited(checksums.get(frame)):
            return None
        return stored.label_map

    def read_predicted(
        self, frame: int, record: MaskRecord, outlined: Collection[int] = (), num_classes: int | None = None
    ) -> ClassLayers:
        """Return the mask of each class that a model predicted for a frame. Without a prediction, it has no classes.

        Args:
            frame: its index.
            record: the video's record.
            outlined: the classes that are drawn on the frame, so that their pixels in the file are no prediction.
            num_classes: the number of classes when the file was written, if the folder has another number now.

        Raises:
            DataError: the file is damaged, has another size, or has a colour of no class.
        """
        no_prediction = ClassLayers.from_masks({}, self.size)
        if record.has_old_labels:
            return no_prediction
        num_classes = num_classes or len(self.folder.classes)
        file = self._mask_file(frame)
        stored = file.read(num_classes)
        if stored is None:
            return no_prediction

        labels = set(range(1, num_classes + 1))
        try:
            embedded = file.read_embedded_prediction(labels)
        except FileNotFoundError:  # it has just been deleted
            return no_prediction
        if embedded is not None:
            return embedded

        # Without a separate prediction in the file, its pixels count if a model made them and nobody has edited them.
        if frame not in record.model_labelled or stored.is_edited(record.checksums.get(frame)):
            return no_prediction
        predicted_labels = labels.difference(record.unknown, outlined)
        return ClassLayers.from_stack(labels, [stored.label_map]).select(predicted_labels)

    def write_mask(self, frame: int, mask: FrameMask) -> str:
        """Write a frame's mask file, and return the checksum of its label map."""
        return self._mask_file(frame).write(mask)

    def write_masks(self, masks: Iterable[tuple[int, FrameMask]], unknown: Collection[int], **entries: Any) -> None:
        """Replace the masks of some frames, and then update the record.

        Args:
            masks: pairs of a frame and its mask. An unlabelled frame is not used for training, and keeps a file only
                if that has a prediction to store.
            unknown: the labels of the classes that nobody has annotated in this video.
            **entries: other entries of the record.
        """
        record = self.record()
        for frame, mask in masks:
            record.drawn.discard(frame)
            record.model_labelled.discard(frame)
            record.checksums.pop(frame, None)
            if mask.origin == "unlabelled" and not mask.predicted.labels:
                self.folder.mask_path(self.name, frame).unlink(missing_ok=True)
                continue
            record.checksums[frame] = self.write_mask(frame, mask)
            if mask.origin == "drawn":
                record.drawn.add(frame)
            elif mask.origin == "model-labelled":
                record.model_labelled.add(frame)
        self.update_record(
            drawn=sorted(record.drawn),
            model_labelled=sorted(record.model_labelled),
            unknown=sorted(unknown),
            unknown_on=dict.fromkeys(sorted(record.drawn), sorted(unknown)),
            checksums=dict(sorted(record.checksums.items())),
            **entries,
        )

    # -- Drawings ------------------------------------------------------------------------------------------------------

    def list_drawn_frames(self) -> list[int]:
        """Return the frames that have a stored drawing."""
        return _list_frames(self._drawing_file(0).parent, "json")

    def _drawing_file(self, frame: int) -> Path:
        return self.folder.path / "drawn" / self.name / f"{frame:06d}.json"

    def read_drawing(self, frame: int) -> StoredDrawing | None:
        """Return a frame's drawing, and the hash of the source annotation that it was drawn over; None if it has none.

        Raises:
            DataError: it is damaged, or does not fit the frame.
        """
        path = self._drawing_file(frame)
        try:
            content = parse_json(path.read_bytes())
            drawing = parse_drawing(content)
            drawing.check(self.size, len(self.folder.classes), f"{path}, frame {frame}")
            return StoredDrawing(drawing, parse_source_digest(content))
        except FileNotFoundError:
            return None
        except DAMAGED_FILE_ERRORS as error:
            raise_if_unavailable(error, str(path))
            raise DataError(f"{path}, the drawing of frame {frame}, is damaged. Restore it, or delete it.") from error

    def write_drawing(self, frame: int, drawing: Drawing | None, source_digest: str = "") -> None:
        """Store the drawing of a frame; None removes it."""
        path = self._drawing_file(frame)
        if drawing is None:
            path.unlink(missing_ok=True)
            return
        content = serialise_drawing(drawing, source_digest)
        path.parent.mkdir(parents=True, exist_ok=True)
        write_json(path, content)


def _list_frames(folder: Path, extension: str) -> list[int]:
    """Return the frames of the files that are named like ``000012.png``, in ascending order."""
    names: Iterator[str] = (path.stem for path in folder.glob(f"*.{extension}"))
    return sorted(int(name) for name in names if name.isdecimal() and name == f"{int(name):06d}")
