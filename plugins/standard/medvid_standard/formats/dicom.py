"""Reader of single-frame and multi-frame DICOM files. pydicom is imported only when such a file is read.

This module reads one file at a time; `medvid_standard.formats.series` assembles cines from several files. There are
four ways to read frames, from the least processed to the most:

| function           | result                                                                           |
| ------------------ | -------------------------------------------------------------------------------- |
| `read_raw`         | the stored integers, as masks need them                                          |
| `read_values`      | grey values as floats, after rescale slope and intercept                         |
| `read_as_recorded` | 8-bit RGB, after the grey window or palette                                      |
| `read`             | the same, with the burned-in annotations of ultrasound images blacked out        |

`probe` reads only the header. Headers are read at three levels, and each cache is keyed by `FileVersion`, so a file
that has changed is read again:

| function        | result                                                | cached                |
| --------------- | ----------------------------------------------------- | --------------------- |
| `open_header`   | pydicom's `Dataset`, and the open file                | no                    |
| `_load_dataset` | that `Dataset`, and the byte offset of the pixel data | for the last 8 files  |
| `_load_summary` | timing, calibration and the position of each frame    | in memory and on disk |

No patient name, id or date appears in any result, error message, warning or log: in a damaged header any element may
hold them, and pydicom quotes what it cannot parse. Errors do not name the path either, as exported files are often
named after patients; the caller adds the case id. See also `medvid_standard.formats.dicom_header`.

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
from medvid.cohort.file_cache import SerialisableCineInfo, compute_cached
from medvid.cohort.pseudonyms import key_fingerprint
from medvid.media.fan_estimate import choose_sample_frames
from medvid.media.files import MAX_DEFLATE_RATIO, FileVersion, check_limits, check_range, hash_sampled_blocks
from medvid_core.arrays import Array
from medvid_core.data.readers.info import CineInfo, group_positions_by_frame, stack_images
from medvid_core.errors import ConfigError, DataError, UnavailableError, raise_if_unavailable, retry_reads
from medvid_core.remarks import Remark
from medvid_standard import limits
from medvid_standard.formats import dicom_frames, ultrasound
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.damage import REMEDY
from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.dicom_header import read_text
from medvid_standard.formats.dicom_pixels import (
    Window,
    bits_stored,
    cine_window,
    is_shown_as_stored,
    list_decoders,
    make_rgb_converter,
    needs_window,
    rescale_frame,
)
from medvid_standard.formats.dicom_silence import silence_pydicom
from medvid_standard.formats.dicom_storage import DECODING_TAGS, DEFLATED, count_stored_frames, decode, is_at_pixel_data
from medvid_standard.formats.marks import BurnedInMarks

if TYPE_CHECKING:
    from pydicom.dataset import Dataset
    from pydicom.tag import BaseTag
    from pydicom.uid import UID

__all__ = ["find_deflated", "open_elements", "recognises"]

_PREAMBLE_BYTES = 128
_MAGIC = b"DICM"  # follows the preamble
_MAX_SIDE_WITHOUT_TEXT = 32  # pixels
_FIRST_ELEMENT = re.compile(rb"[\x02\x08]\0.\0[A-Z]{2}|\x08\0.\0.\0\0\0", re.DOTALL)  # of a file without preamble
_MISSING_FILE_ERROR = "The DICOM file does not exist. Restore it, or remove its case from the data."
_PLACEHOLDER_ID_NOTE = "The PatientID is a placeholder, such as ANONYMOUS, so all who have it count as one patient."
_ERRORS_INCLUDE_SIZES = ContextVar("gives_sizes", default=True)


def recognises(path: Path) -> bool:
    """Whether a file begins like a DICOM file, with or without preamble, and is not a DICOMDIR (a disc's index)."""
    if path.name.upper() == "DICOMDIR":
        return False
    try:
        return compute_cached(
            "is DICOM", FileVersion.require(str(path), "file"), bool, lambda: _begins_like_dicom(path)
        )
    except OSError, DataError:
        return False


@retry_reads
def _begins_like_dicom(path: Path) -> bool:
    try:
        with open(path, "rb") as file:
            start = file.read(_PREAMBLE_BYTES + len(_MAGIC))
    except OSError as error:
        raise_if_unavailable(error, "The file")
        raise
    return start[_PREAMBLE_BYTES:] == _MAGIC or _lacks_preamble(start)


def _lacks_preamble(start: bytes) -> bool:
    """Whether a file begins with an element of group 2 or 8, as older programs and raw exports write them."""
    return start[_PREAMBLE_BYTES:] != _MAGIC and _FIRST_ELEMENT.match(start) is not None


# Headers: what a file holds, without decoding its pixels.


def probe(path: str) -> CineInfo:
    """Read the header and check that all frames are there; no frame is decoded.

    Raises:
        DataError: also if the file holds no pixels, or is compressed in a way that nothing installed can read.
    """
    file = stat_dicom(path)
    summary = _load_summary(file, key_fingerprint())
    if isinstance(summary.info, str):  # an error: read again, since its wording depends on who is calling
        summary = _read_header(file.path, file.size)
    if isinstance(summary.info, str):
        raise DataError(summary.info)
    return summary.info


@retry_reads
def read_frame_layout(path: str) -> tuple[Frame, ...]:
    """Return the position and time of each stored frame. The header is read once for this and `probe`.

    Empty if the file is no image, is a segmentation, or is a video without per-frame metadata.
    """
    return _load_summary(stat_dicom(path), key_fingerprint()).frames


def stored_frames(path: str) -> tuple[Frame, ...]:
    """Return every stored frame of a file, even where `read_frame_layout` is empty."""
    if frames := read_frame_layout(path):
        return frames
    num_frames = probe(path).frames
    with open_header(path) as (dataset, _):
        (first_frame,) = dicom_frames.read_frames_metadata(dataset, path, 1)
    return tuple(replace(first_frame, stored=stored, number=stored + 1) for stored in range(num_frames))


def is_segmentation(path: str) -> bool:
    """Whether a file is a DICOM Segmentation; not if its header cannot be read."""
    try:
        return _load_summary(stat_dicom(path), key_fingerprint()).segmentation
    except DataError:
        return False


class _FileSummary(NamedTuple):
    """What listing a data set needs to know about a file.

    Attributes:
        frames: see `read_frame_layout`.
        info: see `probe`; or the error message if the pixels cannot be read.
        segmentation: whether the file is a DICOM Segmentation.
    """

    frames: tuple[Frame, ...]
    info: CineInfo | str
    segmentation: bool


class _StoredSummary(NamedTuple):
    """A summary as the disk cache stores it: plain data without the path, which may name a patient."""

    frames: tuple[Frame, ...]
    info: SerialisableCineInfo | str
    segmentation: bool


@functools.lru_cache(maxsize=32768)  # an entry takes about two kilobytes for each `Frame`
def _load_summary(file: FileVersion, pseudonym_key_fingerprint: str) -> _FileSummary:
    """Return the summary of a file from memory, else from the cache on disk, else from its header.

    A summary holds pseudonyms, so it is cached separately for each pseudonymisation key.
    """

    def read_plain_header() -> _StoredSummary:
        frames, info, segmentation = _read_header(file.path, file.size)
        plain_info = info if isinstance(info, str) else SerialisableCineInfo.pack(info)
        return _StoredSummary(tuple(replace(frame, path="") for frame in frames), plain_info, segmentation)

    frames, info, segmentation = compute_cached(
        f"DICOM header {pseudonym_key_fingerprint}", file, _StoredSummary, read_plain_header
    )
    if isinstance(info, str):  # a decoder that was missing may have been installed since
        return _read_header(file.path, file.size)
    return _FileSummary(tuple(replace(frame, path=file.path) for frame in frames), info.unpack(), segmentation)


def _read_header(path: str, file_size: int) -> _FileSummary:
    """Summarise a header without any cache. If the pixels are unreadable, the reason takes the place of the info."""
    with open_header(path) as (dataset, file):
        num_frames = _count_frames(dataset)
        num_described = _count_per_frame_groups(dataset)
        if num_described > 1 and num_described != num_frames:
            raise DataError(
                f"The {_describe_file(path)} describes {num_described} frames, but its NumberOfFrames is {num_frames}. "
                f"{REMEDY}"
            )
        info: CineInfo | str
        try:
            info = _read_cine_info(dataset, file, path, file_size)
        except DataError as error:
            info = str(error)
        holds_masks = dicom_frames.is_segmentation(dataset)
        is_single_image = num_frames == 1 and "Rows" in dataset and not holds_masks
        # NumberOfFrames may be any number in a damaged file. Trust it if the pixel data or the per-frame groups agree.
        is_count_verified = isinstance(info, CineInfo) or num_frames == num_described
        has_layout = is_single_image or (is_count_verified and dicom_frames.has_frame_layout(dataset))
        frames = dicom_frames.read_frames_metadata(dataset, path, num_frames) if has_layout else ()
        return _FileSummary(frames, info, segmentation=holds_masks)


def _read_cine_info(dataset: Dataset, file: BinaryIO, path: str, file_size: int) -> CineInfo:
    """Return the timing, calibration and pseudonyms of a file that is positioned at its pixel data."""
    if not is_at_pixel_data(file, dataset):
        raise DataError(f"The {_describe_file(path)} holds no pixels: it is truncated, or not an image. {REMEDY}")
    list_decoders(dataset, _describe_file(path))  # only as a check: it raises if no decoder is installed
    num_frames = _count_frames(dataset)
    num_stored = count_stored_frames(file, dataset, file_size, num_frames)
    if num_stored < num_frames:
        raise DataError(
            f"The {_describe_file(path)} declares more frames than it holds: it is truncated or damaged. {REMEDY}"
        )
    timing = header.read_timing(dataset, num_frames)
    calibration = ultrasound.read_calibration(dataset)
    notes = [*calibration.pop("notes", ()), *timing.notes]
    if num_stored > num_frames:
        notes.append("The DICOM file holds more frames than its NumberOfFrames says: the further ones are not read.")
    if header.is_placeholder(dataset):
        advice = for_commands(" Name the patients in the column group_id of a manifest.")
        notes.append(Remark("doubt", _PLACEHOLDER_ID_NOTE + advice, code=CineInfo.PLACEHOLDER))
    info = replace(
        timing, patient=header.patient_pseudonym(dataset), study=header.study_pseudonym(dataset), **calibration
    )
    aspect = header.pixel_aspect(dataset, info.spacing)
    return replace(info, notes=tuple(notes), pixel_aspect=aspect, aliases=header.list_aliases(dataset))


def size(path: str) -> tuple[int, int]:
    """Return height and width."""
    with guard_reading(path):
        dataset, _ = _load_dataset(stat_dicom(path))
        return int(dataset.Rows), int(dataset.Columns)


def find_deflated(path: str) -> int:
    """Return the byte offset of the deflated data set; 0 if the transfer syntax is not a deflated one."""
    from pydicom.filereader import read_dataset, read_preamble

    with guard_reading(path), open(path, "rb") as file:
        read_preamble(file, force=True)  # read_file_meta_info refuses files without one
        # Read only the file meta information (group 2), which is never deflated, and is explicit VR little endian.
        meta = read_dataset(file, is_implicit_VR=False, is_little_endian=True, stop_when=lambda tag, *_: tag >> 16 != 2)
        return file.tell() if meta.get("TransferSyntaxUID") == DEFLATED else 0


def _check_deflated(path: str, file: BinaryIO) -> None:
    """Reject a deflated file that exceeds the size limit: it declares no size, and pydicom inflates all of it."""
    may_exceed_limit = stat_dicom(path).size * MAX_DEFLATE_RATIO > limits.UNPACKED_BYTES
    if not may_exceed_limit:
        return
    deflated_offset = find_deflated(path)
    if not deflated_offset:
        return
    file.seek(deflated_offset)
    subject = f"The decompressed content of the {_describe_file(path)}"
    decompressor = zlib.decompressobj(-zlib.MAX_WBITS)  # raw deflate, without a zlib header
    num_bytes = 0
    while chunk := file.read(2**14):
        num_bytes += len(decompressor.decompress(chunk))
        limits.check_bytes(subject, num_bytes, limits.UNPACKED_BYTES, "Export it uncompressed.")


def release() -> None:
    """Clear the caches of headers, grey windows and burned-in annotations."""
    for cached in (_find_marks, _load_summary, _load_dataset, _cached_window):
        cached.cache_clear()


def recording(path: str) -> bytes:
    """Return a hash of the pixels as stored, without anything that names a patient."""
    with open_header(path) as (_, file):  # positioned where the pixels begin
        return hash_sampled_blocks(file)


# Pixels: frames, their grey window, and their burned-in annotations.


def read(path: str, frames: Sequence[int]) -> Array:
    """Read frames as `read_as_recorded` does; in ultrasound, text outside the sector is blacked out.

    Raises:
        DataError: as there, and as in `find_marks`.
    """
    images = read_as_recorded(path, frames)
    if not len(images):
        return images
    burned_in = find_marks([path])
    return burned_in.black_out(images) if burned_in else images


def find_marks(paths: Sequence[str]) -> BurnedInMarks | None:
    """Return the burned-in annotations of a cine, given its file or those of its frames; None unless ultrasound.

    Raises:
        DataError: a file cannot be read; or text cannot be told from tissue, as in a screenshot.
    """
    return _find_marks(*(stat_dicom(paths[index]) for index in choose_sample_frames(len(paths))))


@functools.lru_cache(maxsize=65536)  # about a kilobyte each
def _find_marks(*files: FileVersion) -> BurnedInMarks | None:
    """Compute the result of `find_marks` from sample frames of these files."""
    first_path = files[0].path
    with guard_reading(first_path):
        dataset, _ = _load_dataset(files[0])
        num_frames = _count_frames(dataset)
        is_single_image = num_frames == 1 and len(files) == 1
        if is_single_image and header.is_screenshot(dataset):
            raise DataError(f"The DICOM file is a screenshot: {BurnedInMarks.UNSAFE}")
        if not ultrasound.is_ultrasound(dataset) or max(dataset.Rows, dataset.Columns) <= _MAX_SIDE_WITHOUT_TEXT:
            return None
        sector_boxes = ultrasound.region_boxes(dataset, ultrasound.SECTOR_FORMATS)
        strip_boxes = ultrasound.region_boxes(dataset, ultrasound.STRIP_FORMATS)
    sample_frames = choose_sample_frames(num_frames)
    clips = [read_windowed(file.path, sample_frames, find_window([first_path])) for file in files]
    same_size_clips = [clip for clip in clips if clip.shape == clips[0].shape]
    images = np.concatenate(same_size_clips) if len(same_size_clips) > 1 else same_size_clips[0]
    return BurnedInMarks.find(images, sector_boxes, strip_boxes)


def read_identifiers(path: str) -> list[str]:
    """Return the names, numbers and dates by which a file identifies its patient, see `medvid.cohort.identifiers`."""
    with open_header(path, header.IDENTIFIERS) as (dataset, _):
        return [read_text(dataset, keyword) for keyword in header.IDENTIFIERS]


def read_as_recorded(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames, in any order and with repeats, as uint8 [T,H,W,3]; the others are not decoded.

    Raises:
        DataError: also if the file does not say how to display its values.
    """
    return read_windowed(path, frames, find_window([path]))


def find_window(paths: Sequence[str], stored_indices: Sequence[int] = ()) -> Window | None:
    """Return the grey window (VOI LUT) of a cine, given each frame's file and index in it, or its only file.

    For MR without a window in the header, the window is computed from the pixel values.
    """
    return _cached_window(stat_dicom(paths[0]), tuple(paths), tuple(stored_indices))


@functools.lru_cache(maxsize=256)
def _cached_window(first_file: FileVersion, paths: tuple[str, ...], stored_indices: tuple[int, ...]) -> Window | None:
    """Compute the result of `find_window`. ``stored_indices`` is empty if the cine is all frames of one file."""
    with guard_reading(paths[0]):
        dataset, _ = _load_dataset(first_file)
        frames_with_rescale = _locate_frames(paths, stored_indices, _count_per_frame_groups(dataset))
        rescales = (_read_rescale(path, index) for path, index in frames_with_rescale)
        first_index = stored_indices[0] if stored_indices else 0
        header_window = cine_window(dataset, first_index, rescales)
        if header_window is None and needs_window(dataset):
            return _measure_window(_locate_frames(paths, stored_indices, _count_frames(dataset)))
        return header_window


def _locate_frames(paths: Sequence[str], stored_indices: Sequence[int], num_frames: int) -> Iterable[tuple[str, int]]:
    """Return the file and stored index of each frame. Without indices, the first ``num_frames`` of the only file."""
    if stored_indices:
        return zip(paths, stored_indices, strict=True)
    return ((paths[0], index) for index in range(num_frames))


def _read_rescale(path: str, index: int) -> tuple[float, float]:
    """Return the rescale slope and intercept of a stored frame."""
    dataset, _ = _load_dataset(stat_dicom(path))
    return header.read_rescale(header.frame_lookup(dataset, index))


def _measure_window(frames: Iterable[tuple[str, int]]) -> Window:
    """Return a window from the minimum to the maximum of these frames, each given as its file and its index there."""
    low = np.inf
    high = -np.inf
    for path, file_frames in itertools.groupby(frames, key=lambda frame: frame[0]):
        dataset, pixel_offset = _load_dataset(stat_dicom(path))
        indices = sorted({index for _, index in file_frames})
        raw_frames = decode(path, pixel_offset, dataset, indices, _describe_file(path))
        for index, pixels in zip(indices, raw_frames, strict=True):
            values = rescale_frame(pixels, dataset, index)
            low = min(low, values.min())
            high = max(high, values.max())
    center = (float(low) + float(high)) / 2
    width = float(high) - float(low)
    return Window(center, width or 1.0, "LINEAR_EXACT")


def has_high_bit_depth(path: str) -> bool:
    """Whether a file holds grey values of high bit depth, which need a window, and no burned-in text to hide."""
    with guard_reading(path):
        dataset, _ = _load_dataset(stat_dicom(path))
        is_grey = str(dataset.PhotometricInterpretation).startswith("MONOCHROME")
        is_screenshot = _count_frames(dataset) == 1 and header.is_screenshot(dataset)
        return is_grey and not (is_shown_as_stored(dataset) or ultrasound.is_ultrasound(dataset) or is_screenshot)


def read_values(path: str, frame: int) -> Array:
    """Read a grey frame before any window, float [H,W], with larger values brighter."""
    with guard_reading(path):
        dataset, pixel_offset = _load_dataset(stat_dicom(path))
        (pixels,) = decode(path, pixel_offset, dataset, [frame], _describe_file(path))
        values = rescale_frame(pixels, dataset, frame).astype(float)
        return -values if dataset.PhotometricInterpretation == "MONOCHROME1" else values


def read_windowed(path: str, frames: Sequence[int], grey_window: Window | None) -> Array:
    """Read frames as `read_as_recorded` does, through the window of their cine."""
    with guard_reading(path):
        dataset, _ = _load_dataset(stat_dicom(path))
        return _decode_frames(path, frames, make_rgb_converter(dataset, _describe_file(path), grey_window))


def read_raw(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames as the integers in the file, [T,H,W], or [T,H,W,3] if they are in colour."""
    with guard_reading(path):
        dataset, _ = _load_dataset(stat_dicom(path))
        if dataset.PhotometricInterpretation == "MONOCHROME1":
            return _decode_frames(path, frames, lambda pixels, _: 2 ** bits_stored(dataset) - 1 - pixels)
        return _decode_frames(path, frames, lambda pixels, _: pixels)


def _decode_frames(path: str, frames: Sequence[int], convert: Callable[[Array, int], Array]) -> Array:
    """Decode and convert each requested frame once, and put it wherever it was requested."""
    dataset, pixel_offset = _load_dataset(stat_dicom(path))
    output_positions = group_positions_by_frame(frames)
    indices = sorted(output_positions)
    check_range("a DICOM file", indices, _count_frames(dataset))
    raw_frames = decode(path, pixel_offset, dataset, indices, _describe_file(path))
    positioned_images = (
        (output_positions[index], convert(pixels, index)) for index, pixels in zip(indices, raw_frames, strict=True)
    )
    return stack_images(positioned_images, len(frames))


# Opening files, with errors that name no patient.


@contextmanager
def open_elements(path: str, keywords: Sequence[str]) -> Iterator[Dataset]:
    """Yield a header that also holds these elements. Read them inside the block, where no warning quotes them."""
    with open_header(path, keywords) as (dataset, _):
        yield dataset


@contextmanager
def open_header(path: str, extra_keywords: Sequence[str] = ()) -> Iterator[tuple[Dataset, BinaryIO]]:
    """Read the header and stop where the pixels begin; any failure becomes a `DataError`."""
    from pydicom import dcmread

    with guard_reading(path), open(path, "rb") as file:
        lacks_preamble = _lacks_preamble(file.read(_PREAMBLE_BYTES + len(_MAGIC)))
        _check_deflated(path, file)
        file.seek(0)
        tags: list[Any] = [*_tags_to_read(), *extra_keywords]
        dataset = dcmread(file, stop_before_pixels=True, specific_tags=tags, force=lacks_preamble)
        if lacks_preamble and "TransferSyntaxUID" not in dataset.file_meta:
            dataset.file_meta.TransferSyntaxUID = _infer_transfer_syntax(dataset)
        rows = int(dataset.get("Rows") or 0)
        columns = int(dataset.get("Columns") or 0)
        check_limits(f"The {_describe_file(path)}", rows, columns, _count_frames(dataset))
        if _count_frames(dataset) < 1:
            raise DataError(f"The {_describe_file(path)} declares a negative number of frames. {REMEDY}")
        yield dataset, file


@functools.cache
def _tags_to_read() -> tuple[BaseTag, ...]:
    from pydicom.tag import Tag

    return tuple(Tag(keyword) for keyword in (*header.TAGS, *dicom_frames.TAGS, *DECODING_TAGS))


@functools.lru_cache(maxsize=8)
def _load_dataset(version: FileVersion) -> tuple[Dataset, int]:
    """Return a header and the offset of its pixel data. Cached, because a header's size grows with its frames."""
    with open_header(version.path) as (dataset, file):
        return dataset, file.tell()


@contextmanager
def guard_reading(path: str) -> Iterator[None]:
    """Keep pydicom silent, and turn any failure into a `DataError` that quotes nothing of the file."""
    from pydicom.errors import InvalidDicomError

    try:
        with silence_pydicom():
            yield
    except DataError, ConfigError:
        raise
    except InvalidDicomError as error:
        raise DataError(
            f"The {_describe_file(path, 'file')} is not a DICOM file: it does not begin like one. {REMEDY}"
        ) from error
    except Exception as error:  # pydicom and its decoders raise nearly anything on damaged data
        _raise_if_unavailable_without_path(error)
        # only the type of the error: its text quotes values, which may be names
        raise DataError(
            f"The {_describe_file(path)} cannot be decoded ({type(error).__name__}): it is truncated or damaged. "
            f"{REMEDY}"
        ) from None


def stat_dicom(path: str) -> FileVersion:
    """Return the version of a file. If it does not exist, raise a `DataError` that does not name it."""
    try:
        return FileVersion.require(path, "DICOM file")
    except DataError as error:
        _raise_if_unavailable_without_path(error.__cause__)
        raise DataError(_MISSING_FILE_ERROR) from None


def _raise_if_unavailable_without_path(error: BaseException | None) -> None:
    """Raise the error for a fault of the file system or the memory, without the path that its cause would show."""
    try:
        raise_if_unavailable(error or DataError(), "The DICOM file")
    except (UnavailableError, MemoryError) as unavailable:
        raise unavailable from None


@contextmanager
def omit_sizes_from_errors() -> Iterator[None]:
    """Omit file sizes from errors within the block, so that a caller can group equal faults by their message."""
    with _ERRORS_INCLUDE_SIZES.set(False):
        yield


def _describe_file(path: str, noun: str = "DICOM file") -> str:
    """Describe a file for an error message by its size, since its path may name a patient."""
    return f"{noun} of {stat_dicom(path).size:,} bytes" if _ERRORS_INCLUDE_SIZES.get() else noun


def _infer_transfer_syntax(dataset: Dataset) -> UID:
    """Return the transfer syntax of a file that names none: it is uncompressed, and pydicom detected its encoding."""
    from pydicom import uid

    is_implicit_vr, is_little_endian = dataset.original_encoding
    if is_implicit_vr:
        return uid.ImplicitVRLittleEndian
    return uid.ExplicitVRLittleEndian if is_little_endian else uid.ExplicitVRBigEndian


def _count_frames(dataset: Dataset) -> int:
    """Return NumberOfFrames; 1 if it is absent."""
    return int(dataset.get("NumberOfFrames") or 1)


def _count_per_frame_groups(dataset: Dataset) -> int:
    """Return the number of frames that an enhanced multi-frame file describes one by one; 0 for other files."""
    return len(dataset.get("PerFrameFunctionalGroupsSequence") or ())
