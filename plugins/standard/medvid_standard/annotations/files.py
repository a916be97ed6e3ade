"""The registry of annotation formats, and the search for annotation files in folders and zip archives.

Files are found in three steps, each more costly than the last:

1. `iter_candidate_files` selects files by their names.
2. `iter_annotation_files` recognises the format of each from its *head*. The head is the first `HEAD_BYTES` of the
   file. For JSON, in which one long outline could fill those, it is the keys instead: ``"images":"annotations":``.
3. `read_annotation_file` parses a file with the module of its format.

Zip archives are read in place. An archive that might unpack to too much data is *refused*: opening any of its members
raises a `DataError`.
"""

import importlib
import os
import re
import zipfile
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO, Protocol, cast

from medvid_core.errors import DataError, raise_if_unavailable, retry_reads
from medvid_standard import limits
from medvid_standard.annotations.video_annotation import VideoAnnotation
from medvid_standard.datasets.folders import is_output_folder
from medvid_standard.formats.detect import reader_by_name

FORMATS: dict[str, tuple[str, ...]] = {
    "cvat": (".xml",),
    "label_studio": (".json",),
    "labelme": (".json",),
    "coco": (".json",),
    "seg_nrrd": (".nrrd",),
    "dicom_seg": (".dcm", ".dicom", ""),
}
"""The module of each format in this package (see `FormatReader`) → the endings of its files, in lower case.

The ending ``""`` stands for files without a known one, as DICOM files often are.
"""
HEAD_BYTES = 65536

_TEXT_SUFFIXES = (".json", ".xml")
_MAX_JSON_KEYS = 10_000  # no format of annotations has nearly so many different ones
_JSON_KEY = re.compile(rb'"[A-Za-z_]{1,24}"\s*:')  # such as "image_id":
_BLOCK_OVERLAP_BYTES = 100  # searched again with the next block, in case a key spans both
_READ_ERRORS = (OSError, EOFError, zipfile.BadZipFile, zlib.error)


@dataclass(frozen=True)
class AnnotationFile:
    """A file on disk or, with ``member``, in a zip archive. It can be sent to other processes."""

    path: Path
    member: str = ""

    @property
    def name(self) -> str:
        """Its name without folders."""
        return PurePosixPath(self.member).name if self.member else self.path.name

    @contextmanager
    def open(self) -> Iterator[IO[bytes]]:
        """Open the file for reading.

        Raises:
            DataError: the file is too large, or its archive is refused.
        """
        if not self.member:
            self._check_size(self.path.stat().st_size)
            with self.path.open("rb") as stream:
                yield stream
            return
        with zipfile.ZipFile(self.path) as archive:
            self._check_size(archive.getinfo(self.member).file_size)
            refusal = _explain_archive_refusal(archive)
            if refusal:
                raise DataError(f"{self.path} {refusal}. Unpack it.")
            with archive.open(self.member) as stream:
                yield stream

    def _check_size(self, num_bytes: int) -> None:
        limits.check_bytes(str(self), num_bytes, limits.ANNOTATION_BYTES, "Export fewer videos into each file.")

    def __str__(self) -> str:
        return f"{self.path}/{self.member}" if self.member else str(self.path)


@contextmanager
def report_damage_in(file: AnnotationFile, location: str = "") -> Iterator[None]:
    """Turn errors from missing or wrong values into a `DataError` that names the file and a location in it."""
    try:
        yield
    except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError, OSError) as error:
        raise_if_unavailable(error, str(file))  # a failure of the storage is no damage to the file
        cause = f"{error} is missing" if isinstance(error, KeyError) else str(error).rstrip(".")
        at_location = f" at {location}" if location else ""
        raise DataError(
            f"{file} is damaged{at_location}: {cause}. Correct it in its tool, or export it again."
        ) from error


class FormatReader(Protocol):
    """The interface of a format's module. It imports its library only when it reads."""

    def recognises(self, file: AnnotationFile, head: bytes) -> bool:
        """Whether a file with one of this format's endings is in this format, given its head; never raises."""

    def read(self, file: AnnotationFile) -> Iterable[VideoAnnotation]:
        """Return an annotation for each video or image that the file names.

        Raises:
            DataError: if the file is damaged; the message names the file and, where there is one, the frame.
        """


def import_format(name: str) -> FormatReader:
    """Return the module of one of `FORMATS`."""
    return cast(FormatReader, importlib.import_module(f"{__package__}.{name}"))


RecognisedFile = tuple[AnnotationFile, str]
"""A file and the name of its format."""


def iter_candidate_files(folder: Path, *, recursive: bool = True, include_outputs: bool = False) -> Iterator[Path]:
    """Yield the files that may hold annotations, judging by their names, breadth first.

    Args:
        folder: where to look; hidden files and folders are skipped, and circular links are not followed.
        recursive: whether to search subfolders.
        include_outputs: whether to search the folders of runs and predictions.
    """
    pending_folders = deque([folder])
    visited = {folder.resolve()}
    while pending_folders:
        for entry in _list_visible_entries(pending_folders.popleft(), include_outputs):
            path = Path(entry.path)
            if entry.is_dir():
                if not recursive:
                    continue
                real_path = path.resolve()
                if real_path not in visited:
                    visited.add(real_path)
                    pending_folders.append(path)
            elif entry.name.lower().endswith(".zip") or _list_possible_formats(entry.name):
                yield path


def _list_visible_entries(folder: Path, include_outputs: bool) -> list[os.DirEntry[str]]:
    """Return the entries of a folder that are not hidden, sorted by name; none if the folder is to be skipped."""
    try:
        if not include_outputs and is_output_folder(folder):
            return []
        with os.scandir(folder) as listing:
            entries = [entry for entry in listing if not entry.name.startswith(".")]
    except OSError:  # reported when the videos are listed
        return []
    return sorted(entries, key=lambda entry: entry.name)


def _list_possible_formats(file_name: str) -> list[str]:
    """Return the formats that a file may have: ``a.xml`` → cvat; ``IM0001`` → dicom_seg; ``a.mp4`` → none."""
    lower_name = file_name.lower()
    formats_with_this_ending = [
        format_name
        for format_name, endings in FORMATS.items()
        if any(lower_name.endswith(ending) for ending in endings if ending != "")
    ]
    if formats_with_this_ending:
        return formats_with_this_ending
    has_media_ending = bool(reader_by_name(file_name))
    if has_media_ending:
        return []
    return [format_name for format_name, endings in FORMATS.items() if "" in endings]


def iter_annotation_files(path: Path) -> Iterator[RecognisedFile]:
    """Yield a file with its format if it holds annotations; of a zip archive, the members that do.

    Raises:
        DataError: if it cannot be opened.
    """
    try:
        if path.suffix.lower() == ".zip":
            yield from _iter_archive_members(path)
            return
        file = AnnotationFile(path)
        with path.open("rb") as stream:
            format_name = _detect_format(file, stream)
            if format_name is not None:
                yield file, format_name
    except (*_READ_ERRORS, RuntimeError) as error:  # zipfile's error for passwords and unknown compressions
        raise_if_unavailable(error, str(path))
        raise DataError(f"{path} cannot be read ({error}). Export or copy it again.") from error


def _iter_archive_members(path: Path) -> Iterator[RecognisedFile]:
    """Yield the members of a zip archive that hold annotations, with their formats."""
    with zipfile.ZipFile(path) as archive:
        files = [AnnotationFile(path, member) for member in sorted(archive.namelist())]
        if _explain_archive_refusal(archive):
            # Nothing is unpacked. Each text file is passed on with a guessed format, so that reading it reports why.
            for file in files:
                if file.member.lower().endswith(_TEXT_SUFFIXES):
                    yield file, _list_possible_formats(file.name)[0]
            return
        for file in files:
            is_folder_or_hidden = file.member.endswith("/") or file.name.startswith(".")
            if is_folder_or_hidden or not _list_possible_formats(file.name):
                continue
            with archive.open(file.member) as stream:
                format_name = _detect_format(file, stream)
                if format_name is not None:
                    yield file, format_name


def _explain_archive_refusal(archive: zipfile.ZipFile) -> str:
    """Return why the annotation files of an archive are not unpacked; empty if they are."""
    text_members = [member for member in archive.infolist() if member.filename.lower().endswith(_TEXT_SUFFIXES)]
    if sum(member.file_size for member in text_members) > limits.UNPACKED_BYTES:
        return f"unpacks to more than the limit of {limits.UNPACKED_BYTES:,} bytes"
    if any(member.compress_type in (zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA) for member in archive.infolist()):
        return "is compressed with bzip2 or LZMA, whose unpacked size cannot be limited"
    return ""


def _detect_format(file: AnnotationFile, stream: IO[bytes]) -> str | None:
    """Return the name of the first format that recognises a file; None if no format does."""
    is_json = file.name.lower().endswith(".json")
    heads = _iter_json_heads(stream) if is_json else [stream.read(HEAD_BYTES)]
    for head in heads:
        matches = [name for name in _list_possible_formats(file.name) if import_format(name).recognises(file, head)]
        if matches:
            return matches[0]
    return None


def _iter_json_heads(stream: IO[bytes]) -> Iterator[bytes]:
    """Read a JSON file block by block. After each block with a new key, yield all keys so far, joined in any order."""
    keys: set[bytes] = set()
    overlap = b""
    while stream.tell() < limits.ANNOTATION_BYTES and len(keys) < _MAX_JSON_KEYS:
        block = stream.read(HEAD_BYTES)
        if not block:
            return
        text = overlap + block.replace(b"\0", b"")  # editors on Windows may have saved it as UTF-16
        new_keys = set(_JSON_KEY.findall(text)) - keys
        if new_keys:
            keys |= new_keys
            yield b"".join(keys)
        overlap = text[-_BLOCK_OVERLAP_BYTES:]


@retry_reads
def read_annotation_file(file: AnnotationFile, format_name: str, *, landmarks: bool = False) -> list[VideoAnnotation]:
    """Read all annotations of a file. With ``landmarks``, skeletons become single points and other shapes are dropped.

    Raises:
        DataError: if it is damaged.
    """
    options = {"landmarks": True} if landmarks and format_name in ("cvat", "coco") else {}
    try:
        return list(import_format(format_name).read(file, **options))
    except (*_READ_ERRORS, MemoryError) as error:
        raise_if_unavailable(error, str(file))
        raise DataError(f"{file} cannot be read ({error}). Export or copy it again.") from error
