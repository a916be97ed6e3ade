"""The pixel data of a DICOM file: how many frames it holds, and decoding some without reading the others."""

import functools
import os
import struct
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, BinaryIO

import numpy as np

from medvid.media.files import MAX_DEFLATE_RATIO
from medvid_core.arrays import Array
from medvid_standard.formats.dicom_pixels import decode_with_any, list_decoders

if TYPE_CHECKING:
    from pydicom.dataset import Dataset

DEFLATED = "1.2.840.10008.1.2.1.99"
DECODING_TAGS = ("ExtendedOffsetTable", "ExtendedOffsetTableLengths")

_UNDEFINED_LENGTH = 0xFFFFFFFF
_PIXEL_KEYWORD_BY_ELEMENT = {0x0008: "FloatPixelData", 0x0009: "DoubleFloatPixelData", 0x0010: "PixelData"}
_DEPTH_OPTIONS = ("samples_per_pixel", "bits_allocated", "bits_stored", "pixel_representation")
_YBR = ("YBR_FULL", "YBR_FULL_422")
_YBR_TO_RGB = np.array([[1, 1, 1], [0, -0.114 * 1.772 / 0.587, 1.772], [1.402, -0.299 * 1.402 / 0.587, 0]], np.float32)
_JPEG_START_MARKERS = (b"\xff\xd8\xff", b"\xff\x4f\xff")  # JPEG and JPEG-LS; JPEG 2000


def is_at_pixel_data(file: BinaryIO, dataset: Dataset) -> bool:
    """Whether pixels begin at the current position of the file."""
    start = file.tell()
    has_element = len(file.read(8)) == 8
    file.seek(start)
    return has_element or dataset.file_meta.TransferSyntaxUID == DEFLATED


def count_stored_frames(file: BinaryIO, dataset: Dataset, file_size: int, num_declared: int) -> int:
    """Return how many frames follow in a file that is positioned at its pixel data.

    If that cannot be determined without decoding, return the declared number, or 0 if the file is too short for it.
    """
    from pydicom.pixels.utils import get_expected_length

    syntax = dataset.file_meta.TransferSyntaxUID
    if syntax == DEFLATED:
        return num_declared if file_size * MAX_DEFLATE_RATIO >= get_expected_length(dataset) else 0
    # Skip the element's tag (and VR) to read its length. An undefined length means that the pixels are compressed.
    file.seek(4 if syntax.is_implicit_VR else 8, os.SEEK_CUR)
    (length,) = struct.unpack("<L" if syntax.is_little_endian else ">L", file.read(4))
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
    """Count the frames of encapsulated pixel data; 0 if it is truncated.

    Such data is a sequence of items, each with a tag and a length of 4 bytes each. The first item is the table of
    offsets, and the others are fragments of frames.
    """
    from pydicom.encaps import parse_fragments

    num_items, item_offsets = parse_fragments(file)
    num_fragments = num_items - 1
    file.seek(item_offsets[-1] + 4)
    if num_fragments < num_declared:
        return 0
    (last_item_length,) = struct.unpack("<L", file.read(4))
    if item_offsets[-1] + 8 + last_item_length > file_size:
        return 0
    if num_fragments == num_declared or dataset.file_meta.TransferSyntaxUID.name == "RLE Lossless":
        return num_fragments  # one fragment for each frame
    num_image_starts = 0  # a frame may be split into several fragments
    for offset in item_offsets[1:]:
        file.seek(offset + 8)
        num_image_starts += file.read(3) in _JPEG_START_MARKERS
    return num_image_starts or num_declared


def decode(path: str, start: int, dataset: Dataset, frames: Sequence[int], file_description: str) -> Iterator[Array]:
    """Yield the pixels of some frames, colours as RGB, given the header and the offset at which it ends."""
    from pydicom import dcmread
    from pydicom.pixels.utils import iter_pixels

    syntax = dataset.file_meta.TransferSyntaxUID
    decoders = list_decoders(dataset, file_description)
    if syntax == DEFLATED:  # has to be read completely
        read = functools.partial(iter_pixels, dcmread(path))
    else:
        read = functools.partial(_iter_pixels_from_file, path, start, dataset)
    batches = [frames] if frames else []
    if dataset.PhotometricInterpretation == "YBR_FULL_422" and not syntax.is_encapsulated:
        # pydicom 3.0 treats the second frame it yields, and all that follow, as not subsampled
        batches = [[number] for number in frames]
    for indices in batches:
        yield from decode_with_any(decoders, read, indices)


def _iter_pixels_from_file(
    path: str, start: int, dataset: Dataset, indices: Sequence[int], decoding_plugin: str
) -> Iterator[Array]:
    """Yield decoded frames like pydicom's ``iter_pixels``, but with a header that is already parsed.

    pydicom's function would parse it again for each clip, which is slow in a file with many frames.
    """
    from pydicom.pixels.decoders.base import get_decoder
    from pydicom.pixels.utils import as_pixel_options

    syntax = dataset.file_meta.TransferSyntaxUID
    with open(path, "rb") as file:
        file.seek(start)
        element_header = file.read(8 if syntax.is_implicit_VR else 12)
        _, element_number = struct.unpack("<HH" if syntax.is_little_endian else ">HH", element_header[:4])
        options = as_pixel_options(
            dataset, transfer_syntax_uid=syntax, pixel_keyword=_PIXEL_KEYWORD_BY_ELEMENT[element_number]
        )
        if not syntax.is_implicit_VR:
            options["pixel_vr"] = element_header[4:6].decode()
        is_8_bit_colour = [options.get(name) for name in _DEPTH_OPTIONS] == [3, 8, 8, 0]
        if is_8_bit_colour:
            # YBR is converted below by `ybr_to_rgb`, which is faster than pydicom.
            options["as_rgb"] = False
        frames = get_decoder(syntax).iter_array(file, indices=indices, decoding_plugin=decoding_plugin, **options)
        for pixels, properties in frames:  # a JPEG stream may overrule the header
            is_ybr = is_8_bit_colour and properties["photometric_interpretation"] in _YBR
            yield ybr_to_rgb(pixels) if is_ybr else pixels


def ybr_to_rgb(pixels: Array) -> Array:
    """Convert an image from YBR_FULL (PS3.3 C.7.6.3.1.2), uint8 [H,W,3], with exactly pydicom's results.

    With pydicom's own conversion, a JPEG frame of 800 × 600 takes 12 ms to read, not 7; OpenCV's rounds differently.
    """
    import cv2

    centred = cv2.subtract(pixels, np.array([0.0, 128, 128, 0]), dtype=cv2.CV_32F)
    rgb: Array = centred.reshape(-1, 3) @ _YBR_TO_RGB
    rgb += 0.5
    return rgb.clip(0, 255, out=rgb).astype(np.uint8).reshape(pixels.shape)
