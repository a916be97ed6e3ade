"""Decoders of DICOM pixels, and their conversion to RGB. In errors, ``which`` describes the file without naming it.

8-bit grey is used as it is, and fewer bits are stretched to 8. More bits, or signed values,
pass through the grey window or look-up table that the file names (PS3.3 C.11.2; one for all frames, so that they stay
comparable); a file that names none is refused, because a guess would silently darken 10- and 12-bit recordings.
MONOCHROME1 is inverted, YBR becomes RGB, a palette is looked up. In masks, pixels keep their raw integers; MONOCHROME1,
whose white is 0, is inverted there too.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

import numpy as np

from medvid_core.data.cases import Array
from medvid_core.errors import DataError
from medvid_core.packages import install_command
from medvid_standard.formats import dicom_header as header

if TYPE_CHECKING:
    from pydicom.dataset import Dataset
    from pydicom.uid import UID

_GREY = ("MONOCHROME1", "MONOCHROME2")
_COLOUR = ("RGB", "YBR_FULL", "YBR_FULL_422", "YBR_ICT", "YBR_RCT")
_PALETTE = "PALETTE COLOR"
_JPEG_12_BIT = "1.2.840.10008.1.2.4.51"
_DECODERS = ("pydicom", "pillow", "pylibjpeg", "pyjpegls", "gdcm")  # in the same order everywhere: same pixels


def decoders_for(dataset: Dataset, which: str) -> list[str]:
    """Name the decoders that may read a file, the preferred one first; one empty name if pixels are not compressed.

    Raises:
        DataError: if none is installed, or none exists.
    """
    from pydicom.pixels.decoders.base import get_decoder

    syntax = dataset.file_meta.TransferSyntaxUID
    try:
        decoder = get_decoder(syntax)
    except NotImplementedError:
        raise DataError(
            f"The DICOM file {which} is compressed as {_name(syntax)}, which is not supported. Convert it to "
            ".mp4, or to DICOM without compression."
        ) from None
    if not decoder.is_available:
        raise DataError(
            f"The DICOM file {which} is compressed as {_name(syntax)}, for which no decoder is installed. "
            f"Install them with: {install_command('medvid-standard[dicom]')}"
        )
    usable = [name for name in _DECODERS if name in decoder.available_plugins]
    if syntax == _JPEG_12_BIT and bits_of(dataset) > 8 and "pillow" in usable:
        usable.remove("pillow")  # reads 8 bits only
        if not usable:
            raise DataError(
                f"The DICOM file {which} is a JPEG of {bits_of(dataset)} bits, for which no decoder is installed. "
                f"Install one with: {install_command('medvid-standard[dicom]')}"
            )
    return usable or [""]


def _name(syntax: UID) -> str:
    """The name of a transfer syntax; empty for text that is not one: in a damaged file it may be a person's name."""
    return str(syntax.name) if syntax.is_transfer_syntax else "something unknown"


def decode_with_any(
    decoders: Sequence[str], read: Callable[..., Iterator[Array]], indices: Sequence[int]
) -> Iterator[Array]:
    """Yield frames from the first decoder; only those that it cannot read come from the next one."""
    first, *others = decoders
    done = 0
    while done < len(indices):
        try:
            for pixels in read(indices=indices[done:], decoding_plugin=first):
                yield pixels
                done += 1
            return
        except Exception:  # decoders raise nearly anything
            if not others:
                raise
            yield from decode_with_any(others, read, indices[done : done + 1])
            done += 1


def bits_of(dataset: Dataset) -> int:
    """Return the bits per pixel.

    Raises:
        ValueError: if the number is impossible.
    """
    bits = int(dataset.BitsStored)
    if not 1 <= bits <= 64:
        raise ValueError
    return bits


def to_rgb(pixels: Array, dataset: Dataset, which: str) -> Array:
    """Return one decoded frame as uint8 [H,W,3]."""
    from pydicom.pixels.processing import apply_color_lut

    kind = str(dataset.PhotometricInterpretation)
    if kind in _GREY:
        grey = _grey(pixels, dataset, which)
        return np.repeat((255 - grey if kind == "MONOCHROME1" else grey)[..., None], 3, axis=-1)
    if kind == _PALETTE:
        pixels = apply_color_lut(pixels, dataset)
        pixels = (pixels >> 8).astype(np.uint8) if pixels.dtype == np.uint16 else pixels
    elif kind not in _COLOUR or pixels.dtype != np.uint8:
        raise DataError(  # the kind is a term of the standard: pydicom has already refused all others
            f"The DICOM file {which} holds {kind} pixels of {bits_of(dataset)} bits, which are not supported; "
            f"grey, and {', '.join((_PALETTE, *_COLOUR))} of 8 bits are. Convert it to RGB."
        )
    return pixels


def _grey(pixels: Array, dataset: Dataset, which: str) -> Array:
    """Return grey values as uint8 [H,W], through the file's window if they have more than 8 bits."""
    from pydicom.pixels.processing import apply_modality_lut, apply_voi

    if bits_of(dataset) <= 8 and not dataset.get("PixelRepresentation"):
        white = 2 ** bits_of(dataset) - 1
        return np.asarray(pixels if white == 255 else (pixels & white) * np.uint16(255) // white, np.uint8)
    if dataset.get("ModalityLUTSequence"):
        values = apply_modality_lut(pixels, dataset)
    else:
        slope, intercept = (
            header.numbers(header.element(dataset, f"Rescale{part}", "PixelValueTransformationSequence"))
            for part in ("Slope", "Intercept")
        )
        values = pixels * slope[0] + intercept[0] if slope and intercept else pixels
    if dataset.get("VOILUTSequence"):
        levels = 2 ** dataset.VOILUTSequence[0].LUTDescriptor[2] - 1
        return np.asarray(np.round(apply_voi(values.astype(np.int64), dataset) * (255 / levels)), np.uint8)
    center, width = (
        header.numbers(header.element(dataset, f"Window{part}", "FrameVOILUTSequence")) for part in ("Center", "Width")
    )
    if not center or not width or width[0] < 1:
        raise DataError(
            f"The DICOM file {which} has {bits_of(dataset)} bits per pixel and names no grey window, so it does not "
            "say which value is black and which is white. Give it a WindowCenter and WindowWidth, or convert "
            "it to 8 bits with the window you want."
        )
    function = str(header.element(dataset, "VOILUTFunction", "FrameVOILUTSequence") or "LINEAR")
    return np.round(255 * _window(values.astype(np.float64), center[0], width[0], function)).astype(np.uint8)


def _window(values: Array, center: float, width: float, function: str) -> Array:
    """Map values to 0 (black) to 1 (white) according to PS3.3 C.11.2.1.2 and C.11.2.1.3."""
    if function == "SIGMOID":
        return np.asarray(1 / (1 + np.exp(-4 * (values - center) / width)))
    if function == "LINEAR":
        center, width = center - 0.5, width - 1
    if width == 0:
        return (values > center).astype(np.float64)
    return np.clip((values - center) / width + 0.5, 0, 1)
