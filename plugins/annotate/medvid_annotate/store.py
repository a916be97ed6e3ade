"""The files of one video in the output folder: masks, drawings, and a record of both. All are written atomically.

::

    masks/VIDEO/*.png          the final label map of each frame, which training reads
    masks/VIDEO/record.json    which frames are manual or model-labelled, and whether they are up to date (`MaskRecord`)
    drawn/VIDEO/000012.json    the manual annotation of frame 12, with its masks as base64 PNG
    proposed/VIDEO.zip         the masks that a trained model has proposed
    work/VIDEO/*.zip           the cached tracking results of SAM 2

Users may edit a mask file in an image editor. To detect that, each PNG file carries a checksum of its pixels in a text
chunk. Another chunk holds the model's prediction where the label map differs from it, so that the prediction can be
restored when a drawing is removed.
"""

import base64
import io
import json
import zlib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np
from PIL import Image, PngImagePlugin

from medvid.prediction.colours import palette
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.layers import ClassLayers, Size
from medvid_annotate.masks import FrameMask
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED
from medvid_core.errors import DataError, raise_if_unavailable
from medvid_core.io.files import atomic_write
from medvid_core.io.json import parse_json, read_json, write_json
from medvid_standard.annotated import AnnotatedFolder

_CHECKSUM_KEY = "medvid-annotate"
"""PNG text key for the checksum of the mask as it was written. If the pixels differ, someone edited the file."""
_FRAME_KEY = "medvid-frame"
"""PNG text key for the frame index. A file that someone copied from another frame also counts as an edit."""
_PREDICTED_KEY = "medvid-predicted"
"""PNG text key for the predicted layers. It is omitted if the pixels already equal the prediction."""
_COLOURS = np.concatenate([palette(UNLABELLED), np.array([[128, 128, 128]], np.uint8)])
"""The RGB colour of each label. The last, grey, is for unlabelled pixels."""
_WHITE = 0xFFFFFF
_DAMAGED_FILE_ERRORS = (OSError, ValueError, KeyError, TypeError, IndexError, Image.DecompressionBombError)


class MaskRecord(msgspec.Struct):
    """The stored state of a video's masks.

    Attributes:
        key: a hash of the inputs from which the masks were computed; empty if the drawings have changed since.
        unfinished: whether the masks are being replaced, or that was interrupted.
        drawn: the frames whose masks are entirely manual.
        model_labelled: the frames whose masks come partly or wholly from a model.
        unknown: the classes that nobody had annotated when the masks were propagated.
        unknown_on: by frame, what replaces ``unknown`` on a frame with a manual annotation.
        recording: the fingerprint of the video from which the masks were made.
        key_before_edits: the ``key`` from before edits cleared it. It is valid again if they are all undone.
        has_old_labels: whether its masks may still have the labels from before a class was deleted.
        checksums: by frame, those of the masks as they were written here.
        doubts: by frame, the uncertainty of the predicted masks from 0 to 1, a space, and the main reason.
        proposal: the ``model`` and the ``labels`` of a `Proposal`; None if no trained model has proposed masks.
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


class StoredDrawing(NamedTuple):
    """A frame's drawing, and the hash of the annotation that the user's source files had when it was drawn."""

    drawing: Drawing
    source_digest: str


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
        """Update entries of the record. A new ``key`` clears ``key_before_edits``, unless that is given too."""
        if "key" in entries:
            entries.setdefault("key_before_edits", "")
        self.record_file.parent.mkdir(parents=True, exist_ok=True)
        write_json(self.record_file, read_json(self.record_file) | entries)

    def forget_proposal(self) -> None:
        """Remove what a trained model has proposed; the masks that were made of it stay."""
        if self.record().proposal:
            self.update_record(key="", proposal=None)
        self.proposal_file.unlink(missing_ok=True)

    # -- Masks ---------------------------------------------------------------------------------------------------------

    def list_masked_frames(self) -> list[int]:
        """Return the frames that have a file with a mask."""
        return _list_frames(self.folder.mask_path(self.name, 0).parent, "png")

    def read_mask(self, frame: int, num_classes: int = 0) -> tuple[Array, str] | None:
        """Return the label map [H,W] in a frame's file, and the checksum stored in it; None if there is no file.

        Image editors reorder palettes or drop them, so labels are recovered from the colours. Give ``num_classes`` if
        the file was written with another number of classes than the folder has now.

        Raises:
            DataError: it is damaged, has another size, or has a colour of no class.
        """
        path = self.folder.mask_path(self.name, frame)
        num_classes = num_classes or len(self.folder.classes)
        location = f"{path}, the mask of frame {frame},"
        height, width = self.size
        try:
            with Image.open(io.BytesIO(path.read_bytes())) as image:
                if image.size != (width, height):
                    raise DataError(f"{location} has {image.width} x {image.height} pixels, not {width} x {height}.")
                is_same_frame = image.info.get(_FRAME_KEY, str(frame)) == str(frame)
                stored_checksum = str(image.info.get(_CHECKSUM_KEY, "")) if is_same_frame else ""
                # If the file is as it was written, its palette indices are the labels.
                if image.mode == "P" and compute_checksum(mask := np.asarray(image)) == stored_checksum:
                    return mask, stored_checksum
                rgba = np.asarray(image.convert("RGBA")).astype(np.uint32)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
            raise_if_unavailable(error, location)
            raise DataError(f"{location} cannot be read ({error}). Save it again, or delete it.") from error
        return self._convert_colours_to_labels(rgba, num_classes, location), stored_checksum

    def _convert_colours_to_labels(self, rgba: Array, num_classes: int, location: str) -> Array:
        """Return the label map [H,W] of a mask [H,W,4] that another program saved. ``location`` begins any error.

        Three conventions are accepted: a grey value that equals the label, the colour of the class, and, if there is
        only one class, white. Transparent pixels are background.
        """
        label_by_colour = {0x010101 * label: label for label in range(num_classes + 1)}
        for label in (*range(num_classes + 1), UNLABELLED):
            label_by_colour[int(_pack_rgb(_COLOURS[label].astype(np.uint32)))] = label
        if num_classes == 1:
            label_by_colour[_WHITE] = 1
        is_opaque = rgba[..., 3] > 0
        colours, colour_indices = np.unique(np.where(is_opaque, _pack_rgb(rgba), 0), return_inverse=True)
        if unknown_colours := [colour for colour in colours.tolist() if colour not in label_by_colour]:
            raise DataError(
                f"{location} has the colour #{unknown_colours[0]:06x}, which belongs to no class. Paint with the "
                "colours of the other masks and a hard pencil, or delete the file."
            )
        colour_labels = np.array([label_by_colour[colour] for colour in colours.tolist()], np.uint8)
        return colour_labels[colour_indices].reshape(self.size)

    def read_predicted(
        self, frame: int, record: MaskRecord, outlined: Collection[int] = (), num_classes: int = 0
    ) -> ClassLayers:
        """Return a frame's predicted layers. If there is no prediction, they have no labels.

        Args:
            frame: its index.
            record: the video's record.
            outlined: the classes that are drawn on the frame.
            num_classes: as in `read_mask`, whose errors it raises.
        """
        empty_layers = ClassLayers.from_masks({}, self.size)
        stored = None if record.has_old_labels else self.read_mask(frame, num_classes)
        if stored is None:
            return empty_layers
        labels = set(range(1, (num_classes or len(self.folder.classes)) + 1))
        try:
            embedded = self._read_embedded_prediction(frame, labels)
        except FileNotFoundError:
            return empty_layers
        if embedded is not None:
            return embedded
        # The file has no separate prediction, so its pixels are the prediction if a model made them and nobody has
        # edited them.
        label_map, stored_checksum = stored
        if frame not in record.model_labelled:
            return empty_layers
        is_edited_by_hand = compute_checksum(label_map) not in (stored_checksum, record.checksums.get(frame))
        if is_edited_by_hand:
            return empty_layers
        return ClassLayers.from_stack(labels, [label_map]).select(labels.difference(record.unknown, outlined))

    def _read_embedded_prediction(self, frame: int, labels: set[int]) -> ClassLayers | None:
        """Return these classes of the prediction in the text chunk of a frame's PNG file; None if it has none."""
        path = self.folder.mask_path(self.name, frame)
        try:
            with Image.open(path) as image:
                text = image.info.get(_PREDICTED_KEY) if image.info.get(_FRAME_KEY) == str(frame) else None
            if text is None:
                return None
            content = parse_json(text.encode())
            stack = [np.asarray(_decode_mask(layer), np.uint8).reshape(self.size) for layer in content["stack"]]
            return ClassLayers(frozenset(content["labels"]), (stack[0], *stack[1:])).select(labels)
        except FileNotFoundError:
            raise
        except _DAMAGED_FILE_ERRORS as error:
            raise_if_unavailable(error, str(path))
            raise DataError(f"{path}, the mask of frame {frame}, is damaged. Delete it.") from error

    def write_mask(self, frame: int, mask: FrameMask) -> str:
        """Write a frame's label map as a PNG file, with the predicted layers in its text. Return the map's checksum."""
        path = self.folder.mask_path(self.name, frame)
        info = PngImagePlugin.PngInfo()
        info.add_text(_CHECKSUM_KEY, compute_checksum(mask.label_map))
        info.add_text(_FRAME_KEY, str(frame))
        if not mask.equals_prediction:
            predicted = {
                "labels": sorted(mask.predicted.labels),
                "stack": list(map(_encode_mask, mask.predicted.stack)),
            }
            info.add_text(_PREDICTED_KEY, json.dumps(predicted))
        image = Image.fromarray(mask.label_map)
        image.putpalette(_COLOURS.tobytes())
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path) as temporary:
            image.save(temporary, "PNG", pnginfo=info)
        return compute_checksum(mask.label_map)

    def write_masks(self, masks: Iterable[tuple[int, FrameMask]], unknown: Collection[int], **entries: Any) -> None:
        """Replace the masks of some frames, and then record them, the video's ``unknown`` classes and other entries.

        The data set does not use an unlabelled frame, whose file stays only to keep the model's masks.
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

    def read_edited_mask(self, frame: int, checksums: dict[int, str]) -> Array | None:
        """Return the mask of a frame if someone else has changed or added its file. Errors: as in `read_mask`."""
        stored = self.read_mask(frame)
        if stored is None:
            return None
        label_map, stored_checksum = stored
        is_unchanged = compute_checksum(label_map) in (stored_checksum, checksums.get(frame))
        return None if is_unchanged else label_map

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
            marks = tuple(map(_parse_mark, content["marks"]))
            ignored = _decode_mask(content.get("ignored"))
            covered = tuple(np.asarray(_decode_mask(layer), np.uint8) for layer in content.get("covered", ()))
            drawing = Drawing(marks, _decode_mask(content["mask"]), None if ignored is None else ignored > 0, covered)
            drawing.check(self.size, len(self.folder.classes), f"{path}, frame {frame}")
            return StoredDrawing(drawing, source_digest=str(content["over"]))
        except FileNotFoundError:
            return None
        except _DAMAGED_FILE_ERRORS as error:
            raise_if_unavailable(error, str(path))
            raise DataError(f"{path}, the drawing of frame {frame}, is damaged. Restore it, or delete it.") from error

    def write_drawing(self, frame: int, drawing: Drawing | None, source_digest: str = "") -> None:
        """Store the drawing of a frame; None removes it."""
        path = self._drawing_file(frame)
        if drawing is None:
            path.unlink(missing_ok=True)
            return
        marks = [
            asdict(mark) | {"mask": _encode_mask(mark.mask), "corrects": _encode_mask(mark.corrects)}
            for mark in drawing.marks
        ]
        path.parent.mkdir(parents=True, exist_ok=True)
        content = {
            "marks": marks,
            "mask": _encode_mask(drawing.mask),
            "ignored": _encode_mask(drawing.ignored),
            "covered": list(map(_encode_mask, drawing.covered)),
            "over": source_digest,
        }
        write_json(path, content)


def compute_checksum(mask: Array) -> str:
    """Return a checksum of the pixels."""
    return f"{zlib.crc32(mask.tobytes()):08x}"


def _pack_rgb(colours: Array) -> Array:
    """Convert colours [...,3 or 4] to integers 0xRRGGBB."""
    packed: Array = colours[..., 0] << 16 | colours[..., 1] << 8 | colours[..., 2]
    return packed


def _list_frames(folder: Path, extension: str) -> list[int]:
    names: Iterator[str] = (path.stem for path in folder.glob(f"*.{extension}"))
    return sorted(int(name) for name in names if name.isdecimal() and name == f"{int(name):06d}")


def _encode_mask(mask: Array | None) -> str | None:
    if mask is None:
        return None
    file = io.BytesIO()
    Image.fromarray(mask.astype(np.uint8)).save(file, "PNG")
    return base64.b64encode(file.getvalue()).decode()


def _decode_mask(text: str | None) -> Array | None:
    return None if text is None else np.asarray(Image.open(io.BytesIO(base64.b64decode(text)), formats=["PNG"]))


def _parse_mark(content: dict[str, Any]) -> ObjectMark:
    mask = _decode_mask(content["mask"])
    box = content["box"]
    corrects = _decode_mask(content.get("corrects"))
    return ObjectMark(
        label=int(content["label"]),
        object=int(content["object"]),
        mask=None if mask is None else mask > 0,
        box=None if box is None else (float(box[0]), float(box[1]), float(box[2]), float(box[3])),
        points=tuple((float(x), float(y)) for x, y in content["points"]),
        positive=tuple(map(bool, content["positive"])),
        stays_away=bool(content["stays_away"]),
        corrects=None if corrects is None else corrects > 0,
    )
