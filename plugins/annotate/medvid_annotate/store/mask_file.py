"""The PNG file of one frame's label map. Users may edit it in an image editor.

It is a palette image whose indices are the labels, with these text chunks::

    medvid-annotate     1c291ca3                                   the checksum of the pixels as they were written
    medvid-frame        12                                         the frame for which they were written
    medvid-predicted    {"labels": [1, 2], "stack": ["iVBOR…"]}    the model's prediction, as base64 PNG label maps

The first two show whether someone has edited the file, or copied it from another frame. The third lets the prediction
be restored when a manual annotation is removed. It is omitted if the pixels already equal the prediction.
"""

import io
import json
import zlib
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np
from PIL import Image, PngImagePlugin

from medvid.prediction.colours import palette
from medvid_annotate.layers import ClassLayers, Size
from medvid_annotate.masks import FrameMask
from medvid_annotate.store.base64_png import DAMAGED_FILE_ERRORS, decode_mask, encode_mask
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED
from medvid_core.errors import DataError, raise_if_unavailable
from medvid_core.io.files import atomic_write
from medvid_core.io.json import parse_json

_CHECKSUM_KEY = "medvid-annotate"
_FRAME_KEY = "medvid-frame"
_PREDICTED_KEY = "medvid-predicted"
_COLOURS = np.concatenate([palette(UNLABELLED), np.array([[128, 128, 128]], np.uint8)])
"""The RGB colour of each label. The last, grey, is for unlabelled pixels."""
_WHITE = 0xFFFFFF
_DARKEST_GREY = 0x010101


class StoredMask(NamedTuple):
    """The label map [H,W] in a file, and the checksum in its text chunk, or "" if it has none for this frame."""

    label_map: Array
    embedded_checksum: str

    def is_edited(self, recorded_checksum: str | None) -> bool:
        """Return whether the pixels match neither the file's own checksum nor the one in the video's record."""
        return _compute_checksum(self.label_map) not in (self.embedded_checksum, recorded_checksum)


@dataclass(frozen=True)
class MaskFile:
    """The mask file of a frame.

    Attributes:
        path: where it is, or will be written.
        frame: the index of the frame.
        size: the height and width of the frame.
    """

    path: Path
    frame: int
    size: Size

    def write(self, mask: FrameMask) -> str:
        """Write the label map and its text chunks. Return the checksum."""
        checksum = _compute_checksum(mask.label_map)
        info = PngImagePlugin.PngInfo()
        info.add_text(_CHECKSUM_KEY, checksum)
        info.add_text(_FRAME_KEY, str(self.frame))
        if not mask.equals_prediction:
            stack = [encode_mask(layer) for layer in mask.predicted.stack]
            info.add_text(_PREDICTED_KEY, json.dumps({"labels": sorted(mask.predicted.labels), "stack": stack}))
        image = Image.fromarray(mask.label_map)
        image.putpalette(_COLOURS.tobytes())
        self.path.parent.mkdir(parents=True, exist_ok=True)
        with atomic_write(self.path) as temporary:
            image.save(temporary, "PNG", pnginfo=info)
        return checksum

    def read(self, num_classes: int) -> StoredMask | None:
        """Return the label map and its checksum; None if there is no file.

        Raises:
            DataError: the file is damaged, has another size, or has a colour of no class.
        """
        location = f"{self.path}, the mask of frame {self.frame},"
        height, width = self.size
        try:
            with Image.open(io.BytesIO(self.path.read_bytes())) as image:
                if image.size != (width, height):
                    raise DataError(f"{location} has {image.width} x {image.height} pixels, not {width} x {height}.")
                checksum = self._read_checksum(image)
                if image.mode == "P":
                    palette_indices = np.asarray(image)
                    if _compute_checksum(palette_indices) == checksum:  # the file is as it was written
                        return StoredMask(palette_indices, checksum)
                rgba = np.asarray(image.convert("RGBA")).astype(np.uint32)
        except FileNotFoundError:
            return None
        except (OSError, ValueError, SyntaxError, Image.DecompressionBombError) as error:
            raise_if_unavailable(error, location)
            raise DataError(f"{location} cannot be read ({error}). Save it again, or delete it.") from error
        # Image editors reorder palettes or drop them, so the labels are recovered from the colours.
        return StoredMask(_convert_colours_to_labels(rgba, num_classes, location), checksum)

    def _read_checksum(self, image: Image.Image) -> str:
        is_from_other_frame = image.info.get(_FRAME_KEY, str(self.frame)) != str(self.frame)
        return "" if is_from_other_frame else str(image.info.get(_CHECKSUM_KEY, ""))

    def read_embedded_prediction(self, labels: set[int]) -> ClassLayers | None:
        """Return these classes of the prediction in the text chunk; None if there is no such chunk for this frame.

        Raises:
            DataError: the file is damaged.
            FileNotFoundError: there is no file.
        """
        try:
            with Image.open(self.path) as image:
                is_of_this_frame = image.info.get(_FRAME_KEY) == str(self.frame)
                text = image.info.get(_PREDICTED_KEY)
            if text is None or not is_of_this_frame:
                return None
            content = parse_json(text.encode())
            top, *lower = (np.asarray(decode_mask(layer), np.uint8).reshape(self.size) for layer in content["stack"])
            return ClassLayers(frozenset(content["labels"]), (top, *lower)).select(labels)
        except FileNotFoundError:
            raise
        except DAMAGED_FILE_ERRORS as error:
            raise_if_unavailable(error, str(self.path))
            raise DataError(f"{self.path}, the mask of frame {self.frame}, is damaged. Delete it.") from error


def _compute_checksum(label_map: Array) -> str:
    return f"{zlib.crc32(label_map.tobytes()):08x}"


def _convert_colours_to_labels(rgba: Array, num_classes: int, location: str) -> Array:
    """Return the label map [H,W] of an image [H,W,4]. Transparent pixels are background. ``location`` begins errors."""
    label_by_colour = _list_accepted_colours(num_classes)
    is_opaque = rgba[..., 3] > 0
    pixel_colours = np.where(is_opaque, _pack_rgb(rgba), 0)
    colours, colour_indices = np.unique(pixel_colours, return_inverse=True)
    unknown_colours = [colour for colour in colours.tolist() if colour not in label_by_colour]
    if unknown_colours:
        raise DataError(
            f"{location} has the colour #{unknown_colours[0]:06x}, which belongs to no class. Paint with the "
            "colours of the other masks and a hard pencil, or delete the file."
        )
    colour_labels = np.array([label_by_colour[colour] for colour in colours.tolist()], np.uint8)
    return colour_labels[colour_indices].reshape(pixel_colours.shape)


def _list_accepted_colours(num_classes: int) -> dict[int, int]:
    """Return the label of each colour 0xRRGGBB that a mask may have.

    These are a grey value that equals the label, the colour of the class, and, if there is only one class, white.
    """
    labels = range(num_classes + 1)
    label_by_colour = {label * _DARKEST_GREY: label for label in labels}
    for label in (*labels, UNLABELLED):
        class_colour = int(_pack_rgb(_COLOURS[label].astype(np.uint32)))
        label_by_colour[class_colour] = label
    if num_classes == 1:
        label_by_colour[_WHITE] = 1
    return label_by_colour


def _pack_rgb(colours: Array) -> Array:
    """Convert colours [...,3 or 4] to integers 0xRRGGBB."""
    packed: Array = colours[..., 0] << 16 | colours[..., 1] << 8 | colours[..., 2]
    return packed
