"""The files of one video in the output folder: masks, drawings, and the record of both. Each is replaced atomically."""

import base64
import io
import json
import zlib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from PIL import Image, PngImagePlugin

from medvid.prediction.colours import palette
from medvid_annotate.drawings import Drawing, Mark
from medvid_annotate.layers import Layers, Size
from medvid_annotate.masks import FrameMask
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED
from medvid_core.errors import DataError, raise_if_unavailable
from medvid_core.io.files import atomic_write
from medvid_core.io.json import parse_json, read_json, write_json
from medvid_standard.annotated import AnnotatedFolder

_STAMP = "medvid-annotate"
"""Under this key, a PNG file holds the checksum of the mask that we wrote: if its pixels differ, someone edited it."""
_PLACE = "medvid-frame"
"""Under this one, it holds its frame: a file that someone copied from another frame is a correction too."""
_PREDICTED = "medvid-predicted"
"""Under this one, it holds the model's whole mask of each class, unless its pixels show just those."""
_COLOURS = np.concatenate([palette(UNLABELLED), np.array([[128, 128, 128]], np.uint8)])
_WHITE = 0xFFFFFF


class Record(msgspec.Struct):
    """What is known about the masks of a video. `AnnotatedFolder.record_file` explains the first six fields.

    Attributes:
        key_before_edits: the ``key`` from before edits emptied it. It holds again if they are all taken back.
        has_old_labels: whether its masks may still have the labels from before a class was deleted.
        checksums: by frame, those of the masks as they were written here.
        doubts: by frame, the doubt about the model's masks from 0 to 1, a space, and the main reason.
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


@dataclass(frozen=True)
class Store:
    """The files of one video.

    Attributes:
        folder: the output folder.
        name: the name of the video in it.
        size: height and width of its frames.
    """

    folder: AnnotatedFolder
    name: str
    size: Size

    @property
    def work(self) -> Path:
        """The folder of what SAM 2 has computed. It may be deleted."""
        return self.folder.path / "work" / self.name

    @property
    def proposal_file(self) -> Path:
        """The file of the masks that a trained model has proposed."""
        return self.folder.path / "proposed" / f"{self.name}.zip"

    @property
    def record_file(self) -> Path:
        """The file of its `Record`, which also says from which files and by which model the masks were made."""
        return self.folder.record_file(self.name)

    def record(self) -> Record:
        """Return the record, which is blank if there are no masks yet. DataError: it is damaged."""
        try:
            return msgspec.convert(read_json(self.record_file), Record, str_keys=True)
        except msgspec.ValidationError as error:
            raise DataError(f"{self.record_file} is damaged: {error}. Remove it to go on without it.") from error

    def update_record(self, **entries: Any) -> None:
        """Replace some entries of the record. A new ``key`` ends the ``key_before_edits``, unless that is given too."""
        if "key" in entries:
            entries.setdefault("key_before_edits", "")
        self.record_file.parent.mkdir(parents=True, exist_ok=True)
        write_json(self.record_file, read_json(self.record_file) | entries)

    def forget_proposal(self) -> None:
        """Remove what a trained model has proposed; the masks that were made of it stay."""
        if self.record().proposal:
            self.update_record(key="", proposal=None)
        self.proposal_file.unlink(missing_ok=True)

    def masked(self) -> list[int]:
        """Return the frames that have a file with a mask."""
        return _frames(self.folder.mask_file(self.name, 0).parent, "png")

    def read_mask(self, frame: int, classes: int = 0) -> tuple[Array, str] | None:
        """Return the classes [H,W] in the file of a frame, and the checksum that we left in it; None: there is none.

        Image editors reorder palettes or drop them, so colours count. ``classes`` is their number, if the file was
        written with another than the folder has.

        Raises:
            DataError: it is damaged, has another size, or has a colour of no class.
        """
        path, classes = self.folder.mask_file(self.name, frame), classes or len(self.folder.classes)
        where, height, width = f"{path}, the mask of frame {frame},", *self.size
        try:
            with Image.open(io.BytesIO(path.read_bytes())) as image:
                if image.size != (width, height):
                    raise DataError(f"{where} has {image.width} x {image.height} pixels, not {width} x {height}.")
                stamp = str(image.info.get(_STAMP, "")) if image.info.get(_PLACE, str(frame)) == str(frame) else ""
                if image.mode == "P" and checksum(mask := np.asarray(image)) == stamp:
                    return mask, stamp
                rgba = np.asarray(image.convert("RGBA")).astype(np.uint32)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
            raise_if_unavailable(error, where)
            raise DataError(f"{where} cannot be read ({error}). Save it again, or delete it.") from error
        known = {0x010101 * label: label for label in range(classes + 1)}  # grey class numbers
        known |= {int(_packed(_COLOURS[label].astype(np.uint32))): label for label in (*range(classes + 1), UNLABELLED)}
        if classes == 1:
            known[_WHITE] = 1
        colours, places = np.unique(np.where(rgba[..., 3] > 0, _packed(rgba), 0), return_inverse=True)
        if strange := [colour for colour in colours.tolist() if colour not in known]:
            raise DataError(
                f"{where} has the colour #{strange[0]:06x}, which belongs to no class. Paint with the colours of the "
                "other masks and a hard pencil, or delete the file."
            )
        return np.array([known[colour] for colour in colours.tolist()], np.uint8)[places].reshape(self.size), stamp

    def read_predicted(self, frame: int, record: Record, outlined: Collection[int] = (), classes: int = 0) -> Layers:
        """Return the model's masks of a frame, each whole. They speak of no class if there are none.

        Args:
            frame: its number.
            record: that of the video.
            outlined: the classes that are drawn on the frame.
            classes: as in `read_mask`, whose errors it raises.
        """
        nothing = Layers.of_masks({}, self.size)
        found = None if record.has_old_labels else self.read_mask(frame, classes)
        if found is None:
            return nothing
        path = self.folder.mask_file(self.name, frame)
        labels = set(range(1, (classes or len(self.folder.classes)) + 1))
        try:
            with Image.open(path) as image:
                text = image.info.get(_PREDICTED) if image.info.get(_PLACE) == str(frame) else None
            if text is not None:
                content = parse_json(text.encode())
                stack = [np.asarray(_decoded(layer), np.uint8).reshape(self.size) for layer in content["stack"]]
                return Layers(frozenset(content["labels"]), (stack[0], *stack[1:])).select(labels)
        except FileNotFoundError:
            return nothing
        except (OSError, ValueError, KeyError, TypeError, IndexError, Image.DecompressionBombError) as error:
            raise_if_unavailable(error, str(path))
            raise DataError(f"{path}, the mask of frame {frame}, is damaged. Delete it.") from error
        if frame not in record.model_labelled or checksum(found[0]) not in (found[1], record.checksums.get(frame)):
            return nothing
        return Layers.of(labels, [found[0]]).select(labels.difference(record.unknown, outlined))

    def write_mask(self, frame: int, mask: FrameMask) -> str:
        """Write the picture of a frame together with the model's masks, and return the checksum of the picture."""
        path = self.folder.mask_file(self.name, frame)
        info = PngImagePlugin.PngInfo()
        info.add_text(_STAMP, checksum(mask.picture))
        info.add_text(_PLACE, str(frame))
        if not mask.is_plain:
            predicted = {"labels": sorted(mask.predicted.labels), "stack": list(map(_encoded, mask.predicted.stack))}
            info.add_text(_PREDICTED, json.dumps(predicted))
        image = Image.fromarray(mask.picture)
        image.putpalette(_COLOURS.tobytes())
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(path) as temporary:
            image.save(temporary, "PNG", pnginfo=info)
        return checksum(mask.picture)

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
                self.folder.mask_file(self.name, frame).unlink(missing_ok=True)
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

    def edited(self, frame: int, checksums: dict[int, str]) -> Array | None:
        """Return the mask of a frame if someone else has changed or added its file. Errors: as in `read_mask`."""
        found = self.read_mask(frame)
        return None if found is None or checksum(found[0]) in (found[1], checksums.get(frame)) else found[0]

    def drawn(self) -> list[int]:
        """Return the frames whose drawings are kept here."""
        return _frames(self._drawing_file(0).parent, "json")

    def _drawing_file(self, frame: int) -> Path:
        return self.folder.path / "drawn" / self.name / f"{frame:06d}.json"

    def read_drawing(self, frame: int) -> tuple[Drawing, str] | None:
        """Return the drawing of a frame, and the hash of what the user's files had there at the time; None for none.

        Raises:
            DataError: it is damaged, or does not fit the frame.
        """
        path = self._drawing_file(frame)
        try:
            content = parse_json(path.read_bytes())
            marks, ignored = tuple(map(_mark, content["marks"])), _decoded(content.get("ignored"))
            covered = tuple(np.asarray(_decoded(layer), np.uint8) for layer in content.get("covered", ()))
            drawing = Drawing(marks, _decoded(content["mask"]), None if ignored is None else ignored > 0, covered)
            drawing.check(self.size, len(self.folder.classes), f"{path}, frame {frame}")
            return drawing, str(content["over"])
        except FileNotFoundError:
            return None
        except (OSError, ValueError, KeyError, TypeError, IndexError, Image.DecompressionBombError) as error:
            raise_if_unavailable(error, str(path))
            raise DataError(f"{path}, the drawing of frame {frame}, is damaged. Restore it, or delete it.") from error

    def write_drawing(self, frame: int, drawing: Drawing | None, over: str = "") -> None:
        """Keep the drawing of a frame; None removes it."""
        path = self._drawing_file(frame)
        if drawing is None:
            return path.unlink(missing_ok=True)
        marks = [asdict(m) | {"mask": _encoded(m.mask), "corrects": _encoded(m.corrects)} for m in drawing.marks]
        path.parent.mkdir(parents=True, exist_ok=True)
        masks = {"mask": _encoded(drawing.mask), "ignored": _encoded(drawing.ignored)}
        return write_json(
            path, {"marks": marks, **masks, "covered": list(map(_encoded, drawing.covered)), "over": over}
        )


def checksum(mask: Array) -> str:
    """Return a checksum of the pixels."""
    return f"{zlib.crc32(mask.tobytes()):08x}"


def _packed(colours: Array) -> Array:
    packed: Array = colours[..., 0] << 16 | colours[..., 1] << 8 | colours[..., 2]
    return packed


def _frames(folder: Path, ending: str) -> list[int]:
    names: Iterator[str] = (path.stem for path in folder.glob(f"*.{ending}"))
    return sorted(int(name) for name in names if name.isdecimal() and name == f"{int(name):06d}")


def _encoded(mask: Array | None) -> str | None:
    if mask is None:
        return None
    Image.fromarray(mask.astype(np.uint8)).save(file := io.BytesIO(), "PNG")
    return base64.b64encode(file.getvalue()).decode()


def _decoded(text: str | None) -> Array | None:
    return None if text is None else np.asarray(Image.open(io.BytesIO(base64.b64decode(text)), formats=["PNG"]))


def _mark(content: dict[str, Any]) -> Mark:
    mask, box, corrects = _decoded(content["mask"]), content["box"], _decoded(content.get("corrects"))
    return Mark(
        int(content["label"]),
        int(content["object"]),
        None if mask is None else mask > 0,
        None if box is None else (float(box[0]), float(box[1]), float(box[2]), float(box[3])),
        tuple((float(x), float(y)) for x, y in content["points"]),
        tuple(map(bool, content["positive"])),
        bool(content["stays_away"]),
        None if corrects is None else corrects > 0,
    )
