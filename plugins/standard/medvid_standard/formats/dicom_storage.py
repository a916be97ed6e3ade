"""The pixel data of a DICOM file: how many frames it holds, and decoding some without reading the others.

``dataset`` is the parsed header. The pixel data element follows it in the file (lengths in bytes)::

    implicit VR:  tag (4)                        length (4)  value
    explicit VR:  tag (4)  VR (2)  reserved (2)  length (4)  value

Compressed ("encapsulated") pixel data has an undefined length. Its value is a sequence of *items*, each laid out like
an element with implicit VR. The first item is the table of offsets, and the others are *fragments* of frames.

In a *deflated* file, header and pixels are compressed together, so the file can only be read as a whole.
"""

import functools
import os
import struct
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, BinaryIO

import numpy as np

from medvid.media.files import MAX_DEFLATE_RATIO
from medvid_core.arrays import Array
from medvid_standard.formats.dicom_pixels import decode_with_any, list_decoders

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

DEFLATED = "1.2.840.10008.1.2.1.99"  # the transfer syntax Deflated Explicit VR Little Endian
DECODING_TAGS = ("ExtendedOffsetTable", "ExtendedOffsetTableLengths")
"""Elements of the header that decoding needs."""

_TAG_BYTES = 4
_LENGTH_BYTES = 4
_IMPLICIT_HEADER_BYTES = 8  # the bytes before the value of an element with implicit VR, or of an item
_EXPLICIT_HEADER_BYTES = 12
_UNDEFINED_LENGTH = 0xFFFFFFFF
_PIXEL_KEYWORD_BY_ELEMENT = {0x0008: "FloatPixelData", 0x0009: "DoubleFloatPixelData", 0x0010: "PixelData"}
_8_BIT_COLOUR_OPTIONS = {"samples_per_pixel": 3, "bits_allocated": 8, "bits_stored": 8, "pixel_representation": 0}
_YBR = ("YBR_FULL", "YBR_FULL_422")
_YBR_TO_RGB = np.array(
    [
        [1, 1, 1],  # the contribution of Y to R, G and B
        [0, -0.114 * 1.772 / 0.587, 1.772],  # of Cb
        [1.402, -0.299 * 1.402 / 0.587, 0],  # of Cr
    ],
    np.float32,
)
_JPEG_START_MARKERS = (b"\xff\xd8\xff", b"\xff\x4f\xff")  # JPEG and JPEG-LS; JPEG 2000


def is_at_pixel_data(file: BinaryIO, dataset: Dataset) -> bool:
    """Whether pixels begin at the current position of the file."""
    start = file.tell()
    has_element = len(file.read(_IMPLICIT_HEADER_BYTES)) == _IMPLICIT_HEADER_BYTES
    file.seek(start)
    return has_element or dataset.file_meta.TransferSyntaxUID == DEFLATED


def count_stored_frames(file: BinaryIO, dataset: Dataset, file_size: int, num_declared: int) -> int:
    """Return how many frames follow in a file that is positioned at its pixel data.

    If that cannot be determined without decoding, return the declared number, or 0 if the file is too short for it.
    """
    from pydicom.pixels.utils import get_expected_length

    syntax = dataset.file_meta.TransferSyntaxUID
    if syntax == DEFLATED:
        may_hold_all_frames = file_size * MAX_DEFLATE_RATIO >= get_expected_length(dataset)
        return num_declared if may_hold_all_frames else 0
    header_bytes = _IMPLICIT_HEADER_BYTES if syntax.is_implicit_VR else _EXPLICIT_HEADER_BYTES
    file.seek(header_bytes - _LENGTH_BYTES, os.SEEK_CUR)
    (length,) = struct.unpack("<L" if syntax.is_little_endian else ">L", file.read(_LENGTH_BYTES))
    if length == _UNDEFINED_LENGTH:
        return _count_compressed_frames(file, dataset, file_size, num_declared)

    expected_bytes = get_expected_length(dataset)
    present_bytes = min(length, file_size - file.tell())
    if present_bytes < expected_bytes:
        return 0
    # One byte may be padding. Files that declare YBR_FULL_422 are often not subsampled, and thus longer than expected
    # without holding more frames.
    if present_bytes <= expected_bytes + 1 or dataset.PhotometricInterpretation == "YBR_FULL_422":
        return num_declared
    return int(present_bytes * num_declared // expected_bytes)


def _count_compressed_frames(file: BinaryIO, dataset: Dataset, file_size: int, num_declared: int) -> int:
    """Count the frames of encapsulated pixel data; 0 if it is truncated."""
    from pydicom.encaps import parse_fragments

    num_items, item_offsets = parse_fragments(file)
    num_fragments = num_items - 1
    last_item_offset = item_offsets[-1]
    file.seek(last_item_offset + _TAG_BYTES)
    if num_fragments < num_declared:
        return 0
    (last_item_length,) = struct.unpack("<L", file.read(_LENGTH_BYTES))
    data_end = last_item_offset + _IMPLICIT_HEADER_BYTES + last_item_length
    if data_end > file_size:
        return 0
    if num_fragments == num_declared or dataset.file_meta.TransferSyntaxUID.name == "RLE Lossless":
        return num_fragments  # one fragment for each frame
    # A frame may be split into several fragments. If no fragment is recognised as JPEG, the header is believed.
    num_jpeg_images = sum(_begins_jpeg_image(file, fragment_offset) for fragment_offset in item_offsets[1:])
    return num_jpeg_images or num_declared


def _begins_jpeg_image(file: BinaryIO, fragment_offset: int) -> bool:
    file.seek(fragment_offset + _IMPLICIT_HEADER_BYTES)
    return file.read(3) in _JPEG_START_MARKERS


def decode(path: str, start: int, dataset: Dataset, frames: Sequence[int], file_description: str) -> Iterator[Array]:
    """Yield the pixels of some frames, colours as RGB. ``start`` is the byte offset of the pixel data element."""
    from pydicom import dcmread
    from pydicom.pixels.utils import iter_pixels

    syntax = dataset.file_meta.TransferSyntaxUID
    decoders = list_decoders(dataset, file_description)
    if syntax == DEFLATED:  # has to be read completely
        read = functools.partial(iter_pixels, dcmread(path))
    else:
        read = functools.partial(_iter_pixels_from_file, path, start, dataset)
    is_raw_ybr_422 = dataset.PhotometricInterpretation == "YBR_FULL_422" and not syntax.is_encapsulated
    if is_raw_ybr_422:
        # One call for each frame: pydicom 3.0 treats all frames after the first that it yields as not subsampled.
        for frame in frames:
            yield from decode_with_any(decoders, read, [frame])
    elif frames:
        yield from decode_with_any(decoders, read, frames)


def _iter_pixels_from_file(
    path: str, start: int, dataset: Dataset, indices: Sequence[int], decoding_plugin: str
) -> Iterator[Array]:
    """Yield decoded frames like pydicom's ``iter_pixels``, but with a header that is already parsed.

    pydicom's function would parse it again for each clip, which is slow in a file with many frames.
    """
    from pydicom.pixels.decoders.base import get_decoder

    syntax = dataset.file_meta.TransferSyntaxUID
    with open(path, "rb") as file:
        file.seek(start)
        options = _read_decoder_options(file, dataset)
        is_8_bit_colour = all(options.get(name) == value for name, value in _8_BIT_COLOUR_OPTIONS.items())
        if is_8_bit_colour:
            # YBR is converted below by `ybr_to_rgb`, which is faster than pydicom.
            options["as_rgb"] = False
        frames = get_decoder(syntax).iter_array(file, indices=indices, decoding_plugin=decoding_plugin, **options)
        for pixels, properties in frames:  # a JPEG stream may overrule the header
            is_ybr = is_8_bit_colour and properties["photometric_interpretation"] in _YBR
            yield ybr_to_rgb(pixels) if is_ybr else pixels


def _read_decoder_options(file: BinaryIO, dataset: Dataset) -> dict[str, Any]:
    """Return pydicom's options for the pixel data element at the file's position, and advance the file to its value."""
    from pydicom.pixels.utils import as_pixel_options

    syntax = dataset.file_meta.TransferSyntaxUID
    element_header = file.read(_IMPLICIT_HEADER_BYTES if syntax.is_implicit_VR else _EXPLICIT_HEADER_BYTES)
    _group, element = struct.unpack("<HH" if syntax.is_little_endian else ">HH", element_header[:_TAG_BYTES])
    options = as_pixel_options(dataset, transfer_syntax_uid=syntax, pixel_keyword=_PIXEL_KEYWORD_BY_ELEMENT[element])
    if not syntax.is_implicit_VR:
        options["pixel_vr"] = element_header[_TAG_BYTES : _TAG_BYTES + 2].decode()
    return options


def ybr_to_rgb(pixels: Array) -> Array:
    """Convert an image from YBR_FULL (PS3.3 C.7.6.3.1.2), uint8 [H,W,3], with exactly pydicom's results.

    With pydicom's own conversion, a JPEG frame of 800 × 600 takes 12 ms to read, not 7; OpenCV's rounds differently.
    """
    import cv2

    centred = cv2.subtract(pixels, np.array([0.0, 128, 128, 0]), dtype=cv2.CV_32F)
    rgb: Array = centred.reshape(-1, 3) @ _YBR_TO_RGB
    rgb += 0.5  # so that the conversion to integers rounds
    return rgb.clip(0, 255, out=rgb).astype(np.uint8).reshape(pixels.shape)
