"""Choose a decoder for DICOM pixel data, and convert decoded frames to 8-bit RGB.

- Unsigned grey of up to 8 bits is stretched to 0..255.
- Grey of more bits, or signed values, is rescaled frame by frame, and then passes through the VOI window or look-up
  table (PS3.3 C.11.2). All frames use that of the cine's first frame, so that they stay comparable. A file that has
  none is refused: a guess would silently darken 10- and 12-bit recordings.
- MONOCHROME1, whose white is 0, is inverted. Palette colours are looked up.

pydicom's own functions are not used for this: its windowing ignores the windows in functional groups, and its palettes
trust a bit depth that files misstate. A parameter ``file_description`` stands for the file in error messages.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from medvid.system.packages import install_command
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.dicom_header import parse_numbers

if TYPE_CHECKING:
    from pydicom.dataset import Dataset
    from pydicom.uid import UID

_GREY_INTERPRETATIONS = ("MONOCHROME1", "MONOCHROME2")
_COLOUR_INTERPRETATIONS = ("RGB", "YBR_FULL", "YBR_FULL_422", "YBR_ICT", "YBR_RCT")
_PALETTE = "PALETTE COLOR"
_JPEG_12_BIT = "1.2.840.10008.1.2.4.51"
_DECODERS = ("pydicom", "pillow", "pylibjpeg", "pyjpegls", "gdcm")  # in the same order everywhere: same pixels


def list_decoders(dataset: Dataset, file_description: str) -> list[str]:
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
            f"The {file_description} is compressed as {_syntax_name(syntax)}, which is not supported. Convert it to "
            ".mp4, or to DICOM without compression."
        ) from None
    if not decoder.is_available:
        raise DataError(
            f"The {file_description} is compressed as {_syntax_name(syntax)}, for which no decoder is installed. "
            f"Install them with: {install_command('medvid-standard[dicom]')}"
        )
    if syntax == _JPEG_12_BIT and bits_stored(dataset) > 8:  # Pillow and GDCM offer this syntax, but read only 8 bits
        if "pylibjpeg" not in decoder.available_plugins:
            raise DataError(
                f"The {file_description} is a JPEG of {bits_stored(dataset)} bits, for which no decoder is installed. "
                "Install the packages pylibjpeg and pylibjpeg-libjpeg. The second is under the GPL."
            )
        return ["pylibjpeg"]
    return [name for name in _DECODERS if name in decoder.available_plugins] or [""]


def _syntax_name(syntax: UID) -> str:
    """Return the name of a transfer syntax. Other text is not quoted: in a damaged file it may be a person's name."""
    return str(syntax.name) if syntax.is_transfer_syntax else "something unknown"


def decode_with_any(
    decoders: Sequence[str], read: Callable[..., Iterator[Array]], indices: Sequence[int]
) -> Iterator[Array]:
    """Yield frames from the first decoder; only those that it cannot read come from the next one."""
    decoder, *fallbacks = decoders
    num_decoded = 0
    while num_decoded < len(indices):
        try:
            for pixels in read(indices=indices[num_decoded:], decoding_plugin=decoder):
                yield pixels
                num_decoded += 1
            return
        except Exception as error:  # decoders raise nearly anything
            if isinstance(error, MemoryError) or "Unable to allocate" in str(error):  # pydicom keeps only NumPy's text
                raise MemoryError from error
            if not fallbacks:
                raise
            yield from decode_with_any(fallbacks, read, indices[num_decoded : num_decoded + 1])
            num_decoded += 1


def bits_stored(dataset: Dataset) -> int:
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
    """A VOI (values of interest) transform, from rescaled values to display grey levels.

    Attributes:
        center: WindowCenter.
        width: WindowWidth.
        function: VOILUTFunction: ``LINEAR``, ``LINEAR_EXACT`` or ``SIGMOID``.
        table: a look-up table, uint8 [N], which is used instead of the three above.
        first_mapped_value: the input value that the table's first entry maps.
    """

    center: float = 0.0
    width: float = 0.0
    function: str = "LINEAR"
    table: Array | None = None
    first_mapped_value: int = 0

    def to_uint8(self, values: Array) -> Array:
        """Return rescaled values as uint8."""
        if self.table is not None:
            return _look_up(self.table, self.first_mapped_value, values)
        fractions = _apply_window(values.astype(np.float64), self.center, self.width, self.function)
        return np.round(255 * fractions).astype(np.uint8)


def read_window(dataset: Dataset, frame: int = 0) -> Window | None:
    """Return the grey window of a file, else that of one of its stored frames; None if it has none."""
    lookup = header.frame_lookup(dataset, frame)

    def read_element(keyword: str) -> Any:
        value = dataset.get(keyword)
        return lookup(keyword, "FrameVOILUTSequence") if value is None else value

    if tables := read_element("VOILUTSequence"):
        num_entries, first_mapped_value, bits = tables[0].LUTDescriptor
        levels = _read_lut_entries(tables[0].LUTData, num_entries, dataset) * (255 / (2**bits - 1))
        return Window(table=np.round(levels).clip(0, 255).astype(np.uint8), first_mapped_value=first_mapped_value)
    center = parse_numbers(read_element("WindowCenter"))
    width = parse_numbers(read_element("WindowWidth"))
    function = str(read_element("VOILUTFunction") or "LINEAR")
    if not center or not width:
        return None
    is_valid_width = width[0] >= 1 if function == "LINEAR" else width[0] > 0
    return Window(center[0], width[0], function) if is_valid_width else None


def is_shown_as_stored(dataset: Dataset) -> bool:
    """Whether grey values need no window, provided that all frames of the cine are rescaled alike."""
    return bits_stored(dataset) <= 8 and not dataset.get("PixelRepresentation")


def needs_window(dataset: Dataset) -> bool:
    """Whether this is grey MR of high bit depth. It has no absolute scale, so a window may come from its values."""
    is_grey = dataset.PhotometricInterpretation in _GREY_INTERPRETATIONS
    return dataset.get("Modality") == "MR" and is_grey and not is_shown_as_stored(dataset)


def cine_window(dataset: Dataset, frame: int, rescales: Iterable[tuple[float, float]]) -> Window | None:
    """Return the window for all frames of a cine; None if they need none, or the file names none.

    Args:
        dataset: the header of the file with its first frame.
        frame: the number of that frame in the file.
        rescales: slope and intercept of each frame; only looked at for pixels of 8 bits or fewer.
    """
    if dataset.PhotometricInterpretation not in _GREY_INTERPRETATIONS:
        return None
    if not is_shown_as_stored(dataset):
        return read_window(dataset, frame)
    distinct_rescales = set(rescales)
    if len(distinct_rescales) < 2:
        return None
    # The frames have at most 8 bits, but are rescaled differently, so their stored values are not comparable. Unless
    # the file names a window, use one that spans every value that any of the rescales can give.
    stored_range = (0, 2 ** bits_stored(dataset) - 1)
    ends = [slope * end + intercept for slope, intercept in distinct_rescales for end in stored_range]
    lowest = min(ends)
    highest = max(ends)
    full_range = Window(center=(lowest + highest) / 2, width=highest - lowest, function="LINEAR_EXACT")
    return read_window(dataset, frame) or full_range


def make_rgb_converter(dataset: Dataset, file_description: str, window: Window | None) -> Callable[[Array, int], Array]:
    """Return a function that turns a decoded frame, given with its stored number, into uint8 [H,W,3]."""
    photometric = str(dataset.PhotometricInterpretation)
    palette = _read_palette(dataset) if photometric == _PALETTE else None

    def convert(pixels: Array, frame: int) -> Array:
        if photometric in _GREY_INTERPRETATIONS:
            grey = _to_grey_bytes(pixels, dataset, frame, window, file_description)
            return np.stack([255 - grey if photometric == "MONOCHROME1" else grey] * 3, axis=-1)
        if palette is not None:
            first_mapped_value = dataset.RedPaletteColorLookupTableDescriptor[1]
            return _look_up(palette, first_mapped_value, pixels)
        if photometric not in _COLOUR_INTERPRETATIONS or pixels.dtype != np.uint8:
            raise DataError(  # quoting the value is safe: pydicom has already refused all that are not in the standard
                f"The {file_description} holds {photometric} pixels of {bits_stored(dataset)} bits, which are not "
                f"supported; grey, and {', '.join((_PALETTE, *_COLOUR_INTERPRETATIONS))} of 8 bits are. "
                "Convert it to RGB."
            )
        return pixels

    return convert


def _read_palette(dataset: Dataset) -> Array:
    """Return the colours of a palette, uint8 [N,3].

    Files declare 8 bits for 16-bit entries (PS3.3 C.7.6.3.1.5), and the reverse, so the values decide the bit depth.
    """
    num_entries = dataset.RedPaletteColorLookupTableDescriptor[0]
    if "RedPaletteColorLookupTableData" in dataset:
        tables = (dataset[f"{colour}PaletteColorLookupTableData"].value for colour in ("Red", "Green", "Blue"))
        colours = np.stack([_read_lut_entries(table, num_entries, dataset) for table in tables], -1)
    else:
        colours = _expand_segmented_palette(dataset, _count_lut_entries(num_entries))
    return (colours >> 8 if colours.max() > 255 else colours).astype(np.uint8)


def _expand_segmented_palette(dataset: Dataset, num_entries: int) -> Array:
    """Expand a segmented palette (PS3.3 C.7.9.2) to [N,3]."""
    from pydicom.dataset import Dataset
    from pydicom.pixels.processing import apply_color_lut

    palette_only = Dataset(
        {element.tag: element for element in dataset.group_dataset(0x0028) if element.keyword.startswith("Segmented")}
    )
    palette_only.file_meta = dataset.file_meta
    # The data begins with the opcode 0 and a length that is not 0. So two zero bytes are a single 16-bit opcode.
    is_16_bit = dataset.SegmentedRedPaletteColorLookupTableData[:2] == b"\0\0"
    palette_only.add_new("RedPaletteColorLookupTableDescriptor", "US", [num_entries % 2**16, 0, 16 if is_16_bit else 8])
    return apply_color_lut(np.arange(num_entries), palette_only)


def _count_lut_entries(declared: int) -> int:
    """Return the length of a table from its descriptor: unsigned even among signed pixels, with 0 for 65,536."""
    return declared % 2**16 or 2**16


def _read_lut_entries(data: Any, num_entries: int, dataset: Dataset) -> Array:
    """Return the entries of a look-up table, which holds numbers, or bytes with one or two for each entry."""
    num_entries = _count_lut_entries(num_entries)
    if not isinstance(data, bytes):
        return np.atleast_1d(np.asarray(data, np.int64))[:num_entries]
    words = np.frombuffer(data, "<u2" if dataset.file_meta.TransferSyntaxUID.is_little_endian else ">u2")
    # If there are too few 16-bit words for the entries, but enough bytes, each word packs two 8-bit entries.
    entries = words.astype("<u2").view(np.uint8) if len(words) < num_entries <= len(data) else words
    return entries[:num_entries].astype(np.int64)


def _look_up(table: Array, first_mapped_value: int, values: Array) -> Array:
    """Return the entry of each value; values outside the table get its first or last entry."""
    return np.asarray(table.take(values.astype(np.int64) - first_mapped_value, axis=0, mode="clip"))


def _to_grey_bytes(pixels: Array, dataset: Dataset, frame: int, window: Window | None, file_description: str) -> Array:
    """Return grey values as uint8 [H,W], by applying the frame's rescale and then the window."""
    if window is None and is_shown_as_stored(dataset):
        white = 2 ** bits_stored(dataset) - 1
        return np.asarray(pixels if white == 255 else (pixels & white) * np.uint16(255) // white, np.uint8)
    if window is None:
        raise DataError(
            f"The {file_description} has {bits_stored(dataset)} bits per pixel and names no grey window, so it does "
            "not say which value is black and which is white. Give it a WindowCenter and WindowWidth, or convert "
            "it to 8 bits with the window you want."
        )
    return window.to_uint8(rescale_frame(pixels, dataset, frame))


def rescale_frame(pixels: Array, dataset: Dataset, frame: int) -> Array:
    """Apply the Modality LUT, or rescale slope and intercept, to a stored frame."""
    lookup = header.frame_lookup(dataset, frame)
    if tables := lookup("ModalityLUTSequence", "PixelValueTransformationSequence"):
        num_entries, first_mapped_value, _ = tables[0].LUTDescriptor
        return _look_up(_read_lut_entries(tables[0].LUTData, num_entries, dataset), first_mapped_value, pixels)
    slope, intercept = header.read_rescale(lookup)
    return pixels * slope + intercept


def _apply_window(values: Array, center: float, width: float, function: str) -> Array:
    """Map values to 0 (black) to 1 (white) according to PS3.3 C.11.2.1.2 and C.11.2.1.3."""
    if function == "SIGMOID":
        return np.asarray(1 / (1 + np.exp(-4 * (values - center) / width)))
    if function == "LINEAR":
        center -= 0.5
        width -= 1
    if width == 0:
        return (values > center).astype(np.float64)
    return np.clip((values - center) / width + 0.5, 0, 1)
