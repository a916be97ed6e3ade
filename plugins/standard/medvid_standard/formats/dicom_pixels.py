"""Decoders of DICOM pixels, and their conversion to RGB. In errors, ``which`` describes the file without naming it.

8-bit grey is used as it is, and fewer bits are stretched to 8. More bits, or signed values, are rescaled frame by frame
and pass through the grey window or look-up table of the cine's first frame (PS3.3 C.11.2; one for all, so that they
stay comparable). A file that names none is refused: a guess would silently darken 10- and 12-bit recordings.
MONOCHROME1 is inverted, YBR becomes RGB, a palette is looked up. In masks, pixels keep their raw integers; MONOCHROME1,
whose white is 0, is inverted there too.

pydicom's windowing ignores the windows in functional groups, and its palettes trust a bit depth that files misstate.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.system.packages import install_command
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.dicom_header import numbers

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
            f"The {which} is compressed as {_name(syntax)}, which is not supported. Convert it to "
            ".mp4, or to DICOM without compression."
        ) from None
    if not decoder.is_available:
        raise DataError(
            f"The {which} is compressed as {_name(syntax)}, for which no decoder is installed. "
            f"Install them with: {install_command('medvid-standard[dicom]')}"
        )
    if syntax == _JPEG_12_BIT and bits_of(dataset) > 8:  # Pillow and GDCM offer this syntax, but read only 8 bits
        if "pylibjpeg" not in decoder.available_plugins:
            raise DataError(
                f"The {which} is a JPEG of {bits_of(dataset)} bits, for which no decoder is installed. "
                "Install the packages pylibjpeg and pylibjpeg-libjpeg. The second is under the GPL."
            )
        return ["pylibjpeg"]
    return [name for name in _DECODERS if name in decoder.available_plugins] or [""]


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
        except Exception as error:  # decoders raise nearly anything
            if isinstance(error, MemoryError) or "Unable to allocate" in str(error):  # pydicom keeps only NumPy's text
                raise MemoryError from error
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


@dataclass(frozen=True)
class Window:
    """Which values are black and which white: a centre and a width, or a look-up table from the value ``first`` on."""

    center: float = 0.0
    width: float = 0.0
    function: str = "LINEAR"
    table: Array | None = None
    first: int = 0

    def grey(self, values: Array) -> Array:
        """Return rescaled values as uint8."""
        if self.table is not None:
            return _look_up(self.table, self.first, values)
        shares = _window(values.astype(np.float64), self.center, self.width, self.function)
        return np.round(255 * shares).astype(np.uint8)


def window_of(dataset: Dataset, frame: int = 0) -> Window | None:
    """Return the grey window of a file, else that of one of its stored frames; None if it names none."""
    of_frame = header.of_frame(dataset, frame)

    def value(keyword: str) -> Any:
        return found if (found := dataset.get(keyword)) is not None else of_frame(keyword, "FrameVOILUTSequence")

    if tables := value("VOILUTSequence"):
        count, first, bits = tables[0].LUTDescriptor
        levels = _entries(tables[0].LUTData, count, dataset) * (255 / (2**bits - 1))
        return Window(table=np.round(levels).clip(0, 255).astype(np.uint8), first=first)
    center = numbers(value("WindowCenter"))
    width = numbers(value("WindowWidth"))
    function = str(value("VOILUTFunction") or "LINEAR")
    if not center or not width or width[0] <= 0 or (width[0] < 1 and function == "LINEAR"):
        return None
    return Window(center[0], width[0], function)


def is_shown_as_stored(dataset: Dataset) -> bool:
    """Whether grey values need no window, provided that all frames of the cine are rescaled alike."""
    return bits_of(dataset) <= 8 and not dataset.get("PixelRepresentation")


def needs_window(dataset: Dataset) -> bool:
    """Whether this is deep grey MR. Its values have no absolute scale, so a window may be taken from them."""
    is_grey = dataset.PhotometricInterpretation in _GREY
    return dataset.get("Modality") == "MR" and is_grey and not is_shown_as_stored(dataset)


def cine_window(dataset: Dataset, frame: int, rescales: Iterable[tuple[float, float]]) -> Window | None:
    """Return the window for all frames of a cine; None if they need none, or the file names none.

    Args:
        dataset: the header of the file with its first frame.
        frame: the number of that frame in the file.
        rescales: slope and intercept of each frame; only looked at for pixels of 8 bits or fewer.
    """
    if dataset.PhotometricInterpretation not in _GREY:
        return None
    if not is_shown_as_stored(dataset):
        return window_of(dataset, frame)
    if len(found := set(rescales)) < 2:
        return None
    ends = [slope * end + intercept for slope, intercept in found for end in (0, 2 ** bits_of(dataset) - 1)]
    return window_of(dataset, frame) or Window((min(ends) + max(ends)) / 2, max(ends) - min(ends), "LINEAR_EXACT")


def converter(dataset: Dataset, which: str, window: Window | None) -> Callable[[Array, int], Array]:
    """Return a function that turns a decoded frame, given with its stored number, into uint8 [H,W,3]."""
    kind = str(dataset.PhotometricInterpretation)
    palette = _palette(dataset) if kind == _PALETTE else None

    def convert(pixels: Array, frame: int) -> Array:
        if kind in _GREY:
            grey = _grey(pixels, dataset, frame, window, which)
            return np.stack([255 - grey if kind == "MONOCHROME1" else grey] * 3, axis=-1)
        if palette is not None:
            return _look_up(palette, dataset.RedPaletteColorLookupTableDescriptor[1], pixels)
        if kind not in _COLOUR or pixels.dtype != np.uint8:
            raise DataError(  # the kind is a term of the standard: pydicom has already refused all others
                f"The {which} holds {kind} pixels of {bits_of(dataset)} bits, which are not supported; "
                f"grey, and {', '.join((_PALETTE, *_COLOUR))} of 8 bits are. Convert it to RGB."
            )
        return pixels

    return convert


def _palette(dataset: Dataset) -> Array:
    """Return the colours of a palette, uint8 [N,3].

    Files state 8 bits for entries in words of 16 (PS3.3 C.7.6.3.1.5), and 16 for entries of 8, so the values decide.
    """
    count = dataset.RedPaletteColorLookupTableDescriptor[0]
    if "RedPaletteColorLookupTableData" in dataset:
        tables = (dataset[f"{colour}PaletteColorLookupTableData"].value for colour in ("Red", "Green", "Blue"))
        colours = np.stack([_entries(table, count, dataset) for table in tables], -1)
    else:
        colours = _segmented(dataset, count % 2**16 or 2**16)
    return (colours >> 8 if colours.max() > 255 else colours).astype(np.uint8)


def _segmented(dataset: Dataset, count: int) -> Array:
    """Expand a segmented palette (PS3.3 C.7.9.2) to [N,3]."""
    from pydicom.dataset import Dataset
    from pydicom.pixels.processing import apply_color_lut

    plain = Dataset({each.tag: each for each in dataset.group_dataset(0x0028) if each.keyword.startswith("Segmented")})
    plain.file_meta = dataset.file_meta
    words = dataset.SegmentedRedPaletteColorLookupTableData[:2] == b"\0\0"  # the first opcode is 0, the length is not
    plain.add_new("RedPaletteColorLookupTableDescriptor", "US", [count % 2**16, 0, 16 if words else 8])
    return apply_color_lut(np.arange(count), plain)


def _entries(data: Any, count: int, dataset: Dataset) -> Array:
    """Return the entries of a look-up table, which holds numbers, or bytes with one or two for each entry."""
    count = count % 2**16 or 2**16  # unsigned even among signed pixels; 0 stands for 65,536
    if not isinstance(data, bytes):
        return np.atleast_1d(np.asarray(data, np.int64))[:count]
    words = np.frombuffer(data, "<u2" if dataset.file_meta.TransferSyntaxUID.is_little_endian else ">u2")
    entries = words.astype("<u2").view(np.uint8) if len(words) < count <= len(data) else words
    return entries[:count].astype(np.int64)


def _look_up(table: Array, first: int, values: Array) -> Array:
    """Return the entry of each value; values outside the table get its first or last entry."""
    return np.asarray(table.take(values.astype(np.int64) - first, axis=0, mode="clip"))


def _grey(pixels: Array, dataset: Dataset, frame: int, window: Window | None, which: str) -> Array:
    """Return grey values as uint8 [H,W]: rescaled as their own frame says, then through the window."""
    if window is None and is_shown_as_stored(dataset):
        white = 2 ** bits_of(dataset) - 1
        return np.asarray(pixels if white == 255 else (pixels & white) * np.uint16(255) // white, np.uint8)
    if window is None:
        raise DataError(
            f"The {which} has {bits_of(dataset)} bits per pixel and names no grey window, so it does not "
            "say which value is black and which is white. Give it a WindowCenter and WindowWidth, or convert "
            "it to 8 bits with the window you want."
        )
    return window.grey(rescale_frame(pixels, dataset, frame))


def rescale_frame(pixels: Array, dataset: Dataset, frame: int) -> Array:
    """Return the values of a stored frame that a window refers to."""
    value = header.of_frame(dataset, frame)
    if tables := value("ModalityLUTSequence", "PixelValueTransformationSequence"):
        count, first, _ = tables[0].LUTDescriptor
        return _look_up(_entries(tables[0].LUTData, count, dataset), first, pixels)
    slope, intercept = header.rescale(value)
    return pixels * slope + intercept


def _window(values: Array, center: float, width: float, function: str) -> Array:
    """Map values to 0 (black) to 1 (white) according to PS3.3 C.11.2.1.2 and C.11.2.1.3."""
    if function == "SIGMOID":
        return np.asarray(1 / (1 + np.exp(-4 * (values - center) / width)))
    if function == "LINEAR":
        center, width = center - 0.5, width - 1
    if width == 0:
        return (values > center).astype(np.float64)
    return np.clip((values - center) / width + 0.5, 0, 1)
