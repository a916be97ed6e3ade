"""DICOM cines, one frame or many, through pydicom, imported only when such a file is read.

No name, id or date of a patient is put into any result, error text, warning or log: in a damaged header any element may
hold them, and pydicom quotes what it cannot read. Nor do errors name the path, as exports name files after patients:
the caller names the case. See also `medvid_standard.formats.dicom_header`.

All functions that take a path raise a `DataError` if the file is missing, truncated, damaged or no DICOM file.
"""

import functools
import itertools
import re
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple

import numpy as np

from medvid.audience import for_commands
from medvid.cohort.known_files import PlainInfo, recall
from medvid.cohort.pseudonyms import key_fingerprint
from medvid.media.fan import looked_at
from medvid.media.files import MOST_DEFLATED, FileVersion, check_limits, check_range, spread
from medvid_core.arrays import Array
from medvid_core.data.readers.info import CineInfo, places_of, stacked
from medvid_core.errors import ConfigError, DataError, UnavailableError, raise_if_unavailable, retry_reads
from medvid_core.remarks import Remark
from medvid_standard import limits
from medvid_standard.formats import dicom_frames, ultrasound
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.damage import REMEDY
from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.dicom_header import text
from medvid_standard.formats.dicom_pixels import (
    Window,
    bits_of,
    cine_window,
    converter,
    decoders_for,
    is_shown_as_stored,
    needs_window,
    rescale_frame,
)
from medvid_standard.formats.dicom_silence import silent
from medvid_standard.formats.dicom_storage import DECODING_TAGS, DEFLATED, at_pixels, decode, frames_held
from medvid_standard.formats.marks import Marks

if TYPE_CHECKING:
    from pydicom.dataset import Dataset
    from pydicom.tag import BaseTag
    from pydicom.uid import UID

__all__ = ["elements", "find_deflated", "recognises"]

_TOO_SMALL_FOR_TEXT = 32  # pixels
_FIRST_ELEMENT = re.compile(rb"[\x02\x08]\0.\0[A-Z]{2}|\x08\0.\0.\0\0\0", re.DOTALL)  # of a file without preamble
_MISSING = "The DICOM file does not exist. Restore it, or remove its case from the data."
_PLACEHOLDER = "the PatientID is a placeholder, such as ANONYMOUS, so all who have it count as one patient"


def recognises(path: Path) -> bool:
    """Whether a file begins like a DICOM file, with or without preamble, and is not the list of files on a disc."""
    if path.name.upper() == "DICOMDIR":
        return False
    try:
        return recall("is DICOM", FileVersion.require(str(path), "file"), bool, lambda: _begins_like_dicom(path))
    except OSError, DataError:
        return False


@retry_reads
def _begins_like_dicom(path: Path) -> bool:
    try:
        with open(path, "rb") as file:
            start = file.read(132)
    except OSError as error:
        raise_if_unavailable(error, "The file")
        raise
    return start[128:] == b"DICM" or _lacks_preamble(start)


def _lacks_preamble(start: bytes) -> bool:
    """Whether a file begins with an element of group 2 or 8, as older programs and raw exports write them."""
    return start[128:] != b"DICM" and _FIRST_ELEMENT.match(start) is not None


def probe(path: str) -> CineInfo:
    """Read the header and check that all frames are there; no frame is decoded.

    Raises:
        DataError: also if the file holds no pixels, or is compressed in a way that nothing installed can read.
    """
    file = stat_dicom(path)
    found = _header(file, key_fingerprint())
    if isinstance(found.info, str):  # the cached text may have been worded for another caller
        found = _read_header(file.path, file.size)
    if isinstance(found.info, str):
        raise DataError(found.info)
    return found.info


@retry_reads
def layout(path: str) -> tuple[Frame, ...]:
    """Return where and when each stored frame of a file was taken; the header is read once for this and `probe`.

    Empty if the file is no image, is a segmentation, or is a video whose header says nothing of single frames.
    """
    return _header(stat_dicom(path), key_fingerprint()).frames


def stored_frames(path: str) -> tuple[Frame, ...]:
    """Return every stored frame of a file, even where `layout` is empty."""
    if found := layout(path):
        return found
    count = probe(path).frames
    with open_header(path) as (dataset, _):
        (first,) = dicom_frames.frames_of(dataset, path, 1)
    return tuple(replace(first, stored=stored, number=stored + 1) for stored in range(count))


def is_segmentation(path: str) -> bool:
    """Whether a file is a DICOM Segmentation; not if its header cannot be read."""
    try:
        return _header(stat_dicom(path), key_fingerprint()).segmentation
    except DataError:
        return False


class _Header(NamedTuple):
    frames: tuple[Frame, ...]
    info: CineInfo | str  # or why the pixels cannot be read
    segmentation: bool


class _PlainHeader(NamedTuple):
    """A `_Header` as plain data without its path, which may name a patient."""

    frames: tuple[Frame, ...]
    info: PlainInfo | str
    segmentation: bool


@functools.lru_cache(maxsize=32768)  # about two kilobytes for each frame that is laid out
def _header(file: FileVersion, key: str) -> _Header:
    def learn() -> _PlainHeader:
        frames, info, segmentation = _read_header(file.path, file.size)
        plain = info if isinstance(info, str) else PlainInfo.pack(info)
        return _PlainHeader(tuple(replace(frame, path="") for frame in frames), plain, segmentation)

    frames, info, segmentation = recall(f"DICOM header {key}", file, _PlainHeader, learn)
    if isinstance(info, str):  # a decoder that was missing may have been installed since
        return _read_header(file.path, file.size)
    return _Header(tuple(replace(frame, path=file.path) for frame in frames), info.unpack(), segmentation)


def _read_header(path: str, size: int) -> _Header:
    with open_header(path) as (dataset, file):
        count = _frames(dataset)
        described = len(dataset.get("PerFrameFunctionalGroupsSequence") or ())
        if described > 1 and described != count:
            raise DataError(
                f"The {_name_file(path)} describes {described} frames, but its NumberOfFrames is {count}. {REMEDY}"
            )
        info: CineInfo | str
        try:
            info = _info(dataset, file, path, size)
        except DataError as error:
            info = str(error)
        masks = dicom_frames.is_segmentation(dataset)
        single = count == 1 and "Rows" in dataset and not masks
        backed = isinstance(info, CineInfo) or count == described  # else the count may be any number
        laid_out = single or (backed and dicom_frames.is_laid_out(dataset))
        return _Header(dicom_frames.frames_of(dataset, path, count) if laid_out else (), info, masks)


def _info(dataset: Dataset, file: BinaryIO, path: str, size: int) -> CineInfo:
    if not at_pixels(file, dataset):
        raise DataError(f"The {_name_file(path)} holds no pixels: it is truncated, or not an image. {REMEDY}")
    decoders_for(dataset, _name_file(path))
    frames = _frames(dataset)
    held = frames_held(file, dataset, size, frames)
    if held < frames:
        raise DataError(
            f"The {_name_file(path)} declares more frames than it holds: it is truncated or damaged. {REMEDY}"
        )
    timed = header.read_timing(dataset, frames)
    declared = ultrasound.declared(dataset)
    notes = [*declared.pop("notes", ()), *timed.notes]
    if held > frames:
        notes.append("the DICOM file holds more frames than its NumberOfFrames says: the further ones are not read")
    if header.is_placeholder(dataset):
        advice = for_commands(". Name the patients in the column group_id of a manifest")
        notes.append(Remark("doubt", _PLACEHOLDER + advice, code=CineInfo.PLACEHOLDER))
    info = replace(timed, patient=header.patient(dataset), study=header.study(dataset), **declared)
    aspect = header.pixel_aspect(dataset, info.spacing)
    return replace(info, notes=tuple(notes), pixel_aspect=aspect, aliases=header.list_aliases(dataset))


def size(path: str) -> tuple[int, int]:
    """Return height and width."""
    with reading(path):
        dataset, _ = _parsed(stat_dicom(path))
        return int(dataset.Rows), int(dataset.Columns)


def find_deflated(path: str) -> int:
    """Return where the deflated part of a file begins; 0 if it has none."""
    from pydicom.filereader import read_dataset, read_preamble

    with reading(path), open(path, "rb") as file:
        read_preamble(file, force=True)  # read_file_meta_info refuses files without one
        meta = read_dataset(file, False, True, stop_when=lambda tag, *_: tag >> 16 != 2)
        return file.tell() if meta.get("TransferSyntaxUID") == DEFLATED else 0


def _check_deflated(path: str, file: BinaryIO) -> None:
    """Refuse a file that unpacks past the limit. It declares no size, and pydicom unpacks all of it for the header."""
    if stat_dicom(path).size * MOST_DEFLATED > limits.UNPACKED_BYTES and (start := find_deflated(path)):
        file.seek(start)
        what = f"What the {_name_file(path)} unpacks to"
        pieces = map(zlib.decompressobj(-zlib.MAX_WBITS).decompress, iter(lambda: file.read(2**14), b""))
        for unpacked in itertools.accumulate(map(len, pieces)):
            limits.check_bytes(what, unpacked, limits.UNPACKED_BYTES, "Export it uncompressed.")


def release() -> None:
    """Forget what was kept of all files: where text is burned in, and parts of their headers."""
    for cached in (_marks, _header, _parsed, _window):
        cached.cache_clear()


def recording(path: str) -> bytes:
    """Return a hash of the pixels as stored, without anything that names a patient."""
    with open_header(path) as (_, file):  # positioned where the pixels begin
        return spread(file)


def read(path: str, frames: Sequence[int]) -> Array:
    """Read frames as `read_as_recorded` does; in ultrasound, text outside the sector is blacked out.

    Raises:
        DataError: as there, and as in `marks`.
    """
    images = read_as_recorded(path, frames)
    return found.black_out(images) if len(images) and (found := marks([path])) else images


def marks(paths: Sequence[str]) -> Marks | None:
    """Return what is burned into a cine, given its one file or those of its frames; None if it is not ultrasound.

    Raises:
        DataError: a file cannot be read; or text cannot be told from tissue, as in a screenshot.
    """
    return _marks(*(stat_dicom(paths[number]) for number in looked_at(len(paths))))


@functools.lru_cache(maxsize=65536)  # about a kilobyte each
def _marks(*files: FileVersion) -> Marks | None:
    first = files[0].path
    with reading(first):
        dataset, _ = _parsed(files[0])
        frames = _frames(dataset)
        if frames == len(files) == 1 and header.is_screenshot(dataset):
            raise DataError(f"The DICOM file is a screenshot: {Marks.UNSAFE}")
        if not ultrasound.is_ultrasound(dataset) or max(dataset.Rows, dataset.Columns) <= _TOO_SMALL_FOR_TEXT:
            return None
        regions = ultrasound.region_boxes(dataset, ultrasound.SECTORS)
        strips = ultrasound.region_boxes(dataset, ultrasound.STRIPS)
    images = [read_through(path, looked_at(frames), window([first])) for path, _, _ in files]
    alike = [each for each in images if each.shape == images[0].shape]
    return Marks.find(np.concatenate(alike) if len(alike) > 1 else alike[0], regions, strips)


def read_identifiers(path: str) -> list[str]:
    """Return the names, numbers and dates by which a file identifies its patient, see `medvid.cohort.identifiers`."""
    with open_header(path, header.IDENTIFIERS) as (dataset, _):
        return [text(dataset, keyword) for keyword in header.IDENTIFIERS]


def read_as_recorded(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames, in any order and with repeats, as uint8 [T,H,W,3]; the others are not decoded.

    Raises:
        DataError: also if the file does not say how to display its values.
    """
    return read_through(path, frames, window([path]))


def window(paths: Sequence[str], stored: Sequence[int] = ()) -> Window | None:
    """Return the grey window of a cine, given the file and stored number of each frame, or just its one file.

    MR that names no window gets one from its values.
    """
    return _window(stat_dicom(paths[0]), tuple(paths), tuple(stored))


@functools.lru_cache(maxsize=256)
def _window(first: FileVersion, paths: tuple[str, ...], stored: tuple[int, ...]) -> Window | None:
    with reading(paths[0]):
        dataset, _ = _parsed(first)
        described = range(len(dataset.get("PerFrameFunctionalGroupsSequence") or ()))
        frames = zip(paths, stored, strict=True) if stored else ((paths[0], number) for number in described)
        rescales = (header.rescale(header.of_frame(_parsed(stat_dicom(path))[0], number)) for path, number in frames)
        found = cine_window(dataset, stored[0] if stored else 0, rescales)
        if found is None and needs_window(dataset):
            every = zip(paths, stored, strict=True) if stored else ((paths[0], n) for n in range(_frames(dataset)))
            return _measure_window(every)
        return found


def _measure_window(frames: Iterable[tuple[str, int]]) -> Window:
    """Return a window from the lowest to the highest value of these frames, each given as its file and number."""
    low, high = np.inf, -np.inf
    for path, own in itertools.groupby(frames, key=lambda frame: frame[0]):
        dataset, start = _parsed(stat_dicom(path))
        numbers = sorted({number for _, number in own})
        for number, pixels in zip(numbers, decode(path, start, dataset, numbers, _name_file(path)), strict=True):
            values = rescale_frame(pixels, dataset, number)
            low, high = min(low, values.min()), max(high, values.max())
    return Window((float(low) + float(high)) / 2, float(high) - float(low) or 1.0, "LINEAR_EXACT")


def is_deep(path: str) -> bool:
    """Whether a file holds grey values that need a window, and no text to hide."""
    with reading(path):
        dataset, _ = _parsed(stat_dicom(path))
        is_grey = str(dataset.PhotometricInterpretation).startswith("MONOCHROME")
        is_screenshot = _frames(dataset) == 1 and header.is_screenshot(dataset)
        return is_grey and not (is_shown_as_stored(dataset) or ultrasound.is_ultrasound(dataset) or is_screenshot)


def read_values(path: str, frame: int) -> Array:
    """Read a grey frame before any window, float [H,W], with larger values brighter."""
    with reading(path):
        dataset, start = _parsed(stat_dicom(path))
        (pixels,) = decode(path, start, dataset, [frame], _name_file(path))
        values = rescale_frame(pixels, dataset, frame).astype(float)
        return -values if dataset.PhotometricInterpretation == "MONOCHROME1" else values


def read_through(path: str, frames: Sequence[int], grey: Window | None) -> Array:
    """Read frames as `read_as_recorded` does, through the window of their cine."""
    with reading(path):
        dataset, _ = _parsed(stat_dicom(path))
        return _gather(path, frames, converter(dataset, _name_file(path), grey))


def read_raw(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames as the integers in the file, [T,H,W], or [T,H,W,3] if they are in colour."""
    with reading(path):
        dataset, _ = _parsed(stat_dicom(path))
        if dataset.PhotometricInterpretation == "MONOCHROME1":
            return _gather(path, frames, lambda pixels, _: 2 ** bits_of(dataset) - 1 - pixels)
        return _gather(path, frames, lambda pixels, _: pixels)


def _gather(path: str, frames: Sequence[int], convert: Callable[[Array, int], Array]) -> Array:
    """Decode and convert each requested frame once, and put it wherever it was requested."""
    dataset, start = _parsed(stat_dicom(path))
    places = places_of(frames)
    wanted = sorted(places)
    check_range("a DICOM file", wanted, _frames(dataset))
    decoded = zip(wanted, decode(path, start, dataset, wanted, _name_file(path)), strict=True)
    return stacked(((places[number], convert(pixels, number)) for number, pixels in decoded), len(frames))


@contextmanager
def elements(path: str, keywords: Sequence[str]) -> Iterator[Dataset]:
    """Yield a header that also holds these elements. Read them inside the block, where no warning quotes them."""
    with open_header(path, keywords) as (dataset, _):
        yield dataset


@contextmanager
def open_header(path: str, more: Sequence[str] = ()) -> Iterator[tuple[Dataset, BinaryIO]]:
    """Read the header and stop where the pixels begin; any failure becomes a `DataError`."""
    from pydicom import dcmread

    with reading(path), open(path, "rb") as file:
        bare = _lacks_preamble(file.read(132))
        _check_deflated(path, file)
        file.seek(0)
        tags: list[Any] = [*_tags(), *more]
        dataset = dcmread(file, stop_before_pixels=True, specific_tags=tags, force=bare)
        if bare and "TransferSyntaxUID" not in dataset.file_meta:
            dataset.file_meta.TransferSyntaxUID = _found_syntax(dataset)
        rows = int(dataset.get("Rows") or 0)
        columns = int(dataset.get("Columns") or 0)
        check_limits(f"The {_name_file(path)}", rows, columns, _frames(dataset))
        if _frames(dataset) < 1:
            raise DataError(f"The {_name_file(path)} declares a negative number of frames. {REMEDY}")
        yield dataset, file


@functools.cache
def _tags() -> tuple[BaseTag, ...]:
    from pydicom.tag import Tag

    return tuple(Tag(keyword) for keyword in (*header.TAGS, *dicom_frames.TAGS, *DECODING_TAGS))


@functools.lru_cache(maxsize=8)
def _parsed(version: FileVersion) -> tuple[Dataset, int]:
    """Return a header and where the pixels begin. It grows with the frames, so it is not parsed for each of them."""
    with open_header(version.path) as (dataset, file):
        return dataset, file.tell()


@contextmanager
def reading(path: str) -> Iterator[None]:
    """Keep pydicom silent, and turn any failure into a `DataError` that quotes nothing of the file."""
    from pydicom.errors import InvalidDicomError

    try:
        with silent():
            yield
    except DataError, ConfigError:
        raise
    except InvalidDicomError as error:
        raise DataError(
            f"The {_name_file(path, 'file')} is not a DICOM file: it does not begin like one. {REMEDY}"
        ) from error
    except Exception as error:  # pydicom and its decoders raise nearly anything on damaged data
        _raise_if_out_of_reach(error)
        # only the type of the error: its text quotes values, which may be names
        raise DataError(
            f"The {_name_file(path)} cannot be decoded ({type(error).__name__}): it is truncated or damaged. {REMEDY}"
        ) from None


def stat_dicom(path: str) -> FileVersion:
    """Return the version of a file. DataError: it does not exist; the message does not name it."""
    try:
        return FileVersion.require(path, "DICOM file")
    except DataError as error:
        _raise_if_out_of_reach(error.__cause__)
        raise DataError(_MISSING) from None


def _raise_if_out_of_reach(error: BaseException | None) -> None:
    """Raise the error for a fault of the file system or the memory, without the path that its cause would show."""
    try:
        raise_if_unavailable(error or DataError(), "The DICOM file")
    except (UnavailableError, MemoryError) as unavailable:
        raise unavailable from None


_GIVES_SIZES = ContextVar("gives_sizes", default=True)


@contextmanager
def omit_sizes_from_errors() -> Iterator[None]:
    """Let files with the same fault raise the same text within the block, for a caller that counts faults."""
    with _GIVES_SIZES.set(False):
        yield


def _name_file(path: str, noun: str = "DICOM file") -> str:
    """Tell a file from the others of its case by its size, since its path may name a patient."""
    return f"{noun} of {stat_dicom(path).size:,} bytes" if _GIVES_SIZES.get() else noun


def _found_syntax(dataset: Dataset) -> UID:
    """The transfer syntax of a file that names none: pydicom has seen how it is written, and it is not compressed."""
    from pydicom import uid

    implicit, little = dataset.original_encoding
    if implicit:
        return uid.ImplicitVRLittleEndian
    return uid.ExplicitVRLittleEndian if little else uid.ExplicitVRBigEndian


def _frames(dataset: Dataset) -> int:
    """Number of frames the header declares, one if it does not say."""
    return int(dataset.get("NumberOfFrames") or 1)
