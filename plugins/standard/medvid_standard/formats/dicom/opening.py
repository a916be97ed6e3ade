"""Recognise DICOM files and open their headers, with errors that name no patient.

In a damaged header any element may hold a name, and pydicom quotes what it cannot parse. So all use of pydicom happens
inside `guard_reading`. Exported files are often named after patients, so errors describe a file by its size instead of
its path (`describe_file`), and end with `REMEDY`, the general advice for damaged files.

A `FileVersion` identifies a file in its present state. Caches are keyed by it, so a file that changed is read again.
"""

import functools
import re
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from medvid.cohort.file_cache import compute_cached
from medvid.media.files import MAX_DEFLATE_RATIO, FileVersion, check_limits
from medvid_core.errors import ConfigError, DataError, UnavailableError, raise_if_unavailable, retry_reads
from medvid_standard import limits
from medvid_standard.formats import dicom_frames
from medvid_standard.formats import dicom_header as header
from medvid_standard.formats.damage import REMEDY
from medvid_standard.formats.dicom_silence import silence_pydicom
from medvid_standard.formats.dicom_storage import DECODING_TAGS, DEFLATED

if TYPE_CHECKING:
    from pydicom.dataset import Dataset
    from pydicom.tag import BaseTag
    from pydicom.uid import UID

_PREAMBLE_BYTES = 128
_MAGIC = b"DICM"  # follows the preamble
_FIRST_ELEMENT = re.compile(
    rb"[\x02\x08]\0.\0[A-Z]{2}"  # explicit VR: a tag of group 2 or 8 and two letters, such as 08 00 05 00 "CS"
    rb"|\x08\0.\0.\0\0\0",  # implicit VR: a tag of group 8 and a short length, such as 08 00 05 00 0A 00 00 00
    re.DOTALL,
)
_FILE_META_GROUP = 2
_CHUNK_BYTES = 2**14
_MISSING_FILE_ERROR = "The DICOM file does not exist. Restore it, or remove its case from the data."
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


@contextmanager
def open_elements(path: str, keywords: Sequence[str]) -> Iterator[Dataset]:
    """Yield a header that also holds these elements. Read them inside the block, where no warning quotes them."""
    with open_header(path, keywords) as (dataset, _):
        yield dataset


@functools.lru_cache(maxsize=8)
def load_dataset(version: FileVersion) -> tuple[Dataset, int]:
    """Return a header and the offset of its pixel data. Cached, because a header's size grows with its frames."""
    with open_header(version.path) as (dataset, file):
        return dataset, file.tell()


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
        check_limits(f"The {describe_file(path)}", rows, columns, count_frames(dataset))
        if count_frames(dataset) < 1:
            raise DataError(f"The {describe_file(path)} declares a negative number of frames. {REMEDY}")
        yield dataset, file


@functools.cache
def _tags_to_read() -> tuple[BaseTag, ...]:
    from pydicom.tag import Tag

    return tuple(Tag(keyword) for keyword in (*header.TAGS, *dicom_frames.TAGS, *DECODING_TAGS))


def _infer_transfer_syntax(dataset: Dataset) -> UID:
    """Return the transfer syntax of a file that names none: it is uncompressed, and pydicom detected its encoding."""
    from pydicom import uid

    is_implicit_vr, is_little_endian = dataset.original_encoding
    if is_implicit_vr:
        return uid.ImplicitVRLittleEndian
    return uid.ExplicitVRLittleEndian if is_little_endian else uid.ExplicitVRBigEndian


def _check_deflated(path: str, file: BinaryIO) -> None:
    """Reject a deflated file that exceeds the size limit: it declares no size, and pydicom inflates all of it."""
    may_exceed_limit = stat_dicom(path).size * MAX_DEFLATE_RATIO > limits.UNPACKED_BYTES
    if not may_exceed_limit:
        return
    deflated_offset = find_deflated(path)
    if not deflated_offset:
        return
    file.seek(deflated_offset)
    subject = f"The decompressed content of the {describe_file(path)}"
    decompressor = zlib.decompressobj(-zlib.MAX_WBITS)  # raw deflate, without a zlib header
    num_bytes = 0
    while chunk := file.read(_CHUNK_BYTES):
        num_bytes += len(decompressor.decompress(chunk))
        limits.check_bytes(subject, num_bytes, limits.UNPACKED_BYTES, "Export it uncompressed.")


def find_deflated(path: str) -> int:
    """Return the byte offset of the deflated data set; 0 if the transfer syntax is not a deflated one."""
    from pydicom.filereader import read_dataset, read_preamble

    with guard_reading(path), open(path, "rb") as file:
        read_preamble(file, force=True)  # read_file_meta_info refuses files without one
        # The file meta information is never deflated, and is always explicit VR little endian.
        meta = read_dataset(file, is_implicit_VR=False, is_little_endian=True, stop_when=_is_past_file_meta)
        return file.tell() if meta.get("TransferSyntaxUID") == DEFLATED else 0


def _is_past_file_meta(tag: BaseTag, _vr: str | None, _length: int) -> bool:
    return tag.group != _FILE_META_GROUP


def count_frames(dataset: Dataset) -> int:
    """Return NumberOfFrames; 1 if it is absent."""
    return int(dataset.get("NumberOfFrames") or 1)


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
            f"The {describe_file(path, 'file')} is not a DICOM file: it does not begin like one. {REMEDY}"
        ) from error
    except Exception as error:  # pydicom and its decoders raise nearly anything on damaged data
        _raise_if_unavailable_without_path(error)
        # only the type of the error: its text quotes values, which may be names
        raise DataError(
            f"The {describe_file(path)} cannot be decoded ({type(error).__name__}): it is truncated or damaged. "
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


def describe_file(path: str, noun: str = "DICOM file") -> str:
    """Describe a file for an error message by its size, since its path may name a patient."""
    return f"{noun} of {stat_dicom(path).size:,} bytes" if _ERRORS_INCLUDE_SIZES.get() else noun
