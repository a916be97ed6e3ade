"""The registry of annotation formats, and the search for annotation files in folders and zip archives.

Files are found in three steps, each more costly than the last: `iter_candidate_files` selects them by name,
`iter_annotation_files` recognises their format from their first bytes or their JSON keys, and `read_annotation_file`
parses them with the module of that format.
"""

import importlib
import os
import re
import zipfile
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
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
_MAX_KEYS = 10_000  # no format of annotations has nearly so many different ones
_KEY = re.compile(rb'"[A-Za-z_]{1,24}"\s*:')
_UNREADABLE = (OSError, EOFError, zipfile.BadZipFile, zlib.error)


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
        """Open it for reading. DataError: it or its archive is past a limit."""
        with zipfile.ZipFile(self.path) if self.member else nullcontext() as archive:
            size = archive.getinfo(self.member).file_size if archive else self.path.stat().st_size
            limits.check_bytes(str(self), size, limits.ANNOTATION_BYTES, "Export fewer videos into each file.")
            if archive and (excess := _explain_archive_refusal(archive)):
                raise DataError(f"{self.path} {excess}. Unpack it.")
            with archive.open(self.member) if archive else self.path.open("rb") as stream:
                yield stream

    def __str__(self) -> str:
        return f"{self.path}/{self.member}" if self.member else str(self.path)


@contextmanager
def report_damage_in(file: AnnotationFile, location: str = "") -> Iterator[None]:
    """Turn errors from missing or wrong values into a `DataError` that names the file and a location in it."""
    try:
        yield
    except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError, OSError) as error:
        raise_if_unavailable(error, str(file))
        cause = f"{error} is missing" if isinstance(error, KeyError) else str(error).rstrip(".")
        at_location = f" at {location}" if location else ""
        raise DataError(
            f"{file} is damaged{at_location}: {cause}. Correct it in its tool, or export it again."
        ) from error


class FormatReader(Protocol):
    """The interface of a format's module. It imports its library only when it reads."""

    def recognises(self, file: AnnotationFile, head: bytes) -> bool:
        """Whether a file with one of its endings is in this format, given its first `HEAD_BYTES`; never raises.

        Of a longer JSON file, ``head`` may instead hold the keys that have been read so far.
        """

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
        current = pending_folders.popleft()
        try:
            if not include_outputs and is_output_folder(current):
                continue
            with os.scandir(current) as listing:
                entries = [entry for entry in listing if not entry.name.startswith(".")]
        except OSError:  # reported when the videos are listed
            continue
        for entry in sorted(entries, key=lambda entry: entry.name):
            if not entry.is_dir():
                if entry.name.lower().endswith(".zip") or _list_possible_formats(entry.name):
                    yield Path(entry.path)
            elif recursive and (real_path := Path(entry.path).resolve()) not in visited:
                visited.add(real_path)
                pending_folders.append(Path(entry.path))


def _list_possible_formats(name: str) -> list[str]:
    """Return the formats that a file of this name may have."""
    by_suffix = [
        format_name for format_name, suffixes in FORMATS.items() if name.lower().endswith(tuple(filter(None, suffixes)))
    ]
    if by_suffix:
        return by_suffix
    return [format_name for format_name, suffixes in FORMATS.items() if "" in suffixes and not reader_by_name(name)]


def iter_annotation_files(path: Path) -> Iterator[RecognisedFile]:
    """Yield a file with its format if it holds annotations; of a zip archive, the members that do.

    Raises:
        DataError: if it cannot be opened.
    """
    try:
        if path.suffix.lower() != ".zip":
            with path.open("rb") as stream:
                yield from _detect_format(AnnotationFile(path), stream)
            return
        with zipfile.ZipFile(path) as archive:
            refusal = _explain_archive_refusal(archive)
            for member in sorted(archive.namelist()):
                file = AnnotationFile(path, member)
                is_folder_or_hidden = member.endswith("/") or file.name.startswith(".")
                if refusal:
                    # Nothing is unpacked. Any text file is passed on, so that reading it reports the refusal.
                    if member.lower().endswith(_TEXT_SUFFIXES):
                        yield file, _list_possible_formats(file.name)[0]
                elif not is_folder_or_hidden and _list_possible_formats(file.name):
                    with archive.open(member) as member_stream:
                        yield from _detect_format(file, member_stream)
    except (*_UNREADABLE, RuntimeError) as error:  # zipfile's error for passwords and unknown compressions
        raise_if_unavailable(error, str(path))
        raise DataError(f"{path} cannot be read ({error}). Export or copy it again.") from error


def _explain_archive_refusal(archive: zipfile.ZipFile) -> str:
    """Return why the annotation files of an archive are not unpacked; empty if they are."""
    text_members = [member for member in archive.infolist() if member.filename.lower().endswith(_TEXT_SUFFIXES)]
    if sum(member.file_size for member in text_members) > limits.UNPACKED_BYTES:
        return f"unpacks to more than the limit of {limits.UNPACKED_BYTES:,} bytes"
    if any(member.compress_type in (zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA) for member in archive.infolist()):
        return "is compressed with bzip2 or LZMA, whose unpacked size cannot be limited"
    return ""


def _detect_format(file: AnnotationFile, stream: IO[bytes]) -> list[RecognisedFile]:
    """Return the file with the first format that recognises it, as a list of one; empty if none does."""
    heads = _iter_key_sets(stream) if file.name.lower().endswith(".json") else [stream.read(HEAD_BYTES)]
    for head in heads:
        if names := [name for name in _list_possible_formats(file.name) if import_format(name).recognises(file, head)]:
            return [(file, names[0])]
    return []


def _iter_key_sets(stream: IO[bytes]) -> Iterator[bytes]:
    """Yield the keys seen so far in a JSON file, whenever new ones appear. One long outline could fill a fixed head."""
    keys: set[bytes] = set()
    overlap = b""  # the end of the previous block, in case a key spans two
    while stream.tell() < limits.ANNOTATION_BYTES and len(keys) < _MAX_KEYS and (block := stream.read(HEAD_BYTES)):
        text = overlap + block.replace(b"\0", b"")  # editors on Windows may have saved it as UTF-16
        if new_keys := set(_KEY.findall(text)) - keys:
            keys |= new_keys
            yield b"".join(keys)
        overlap = text[-100:]


@retry_reads
def read_annotation_file(file: AnnotationFile, format_name: str, *, landmarks: bool = False) -> list[VideoAnnotation]:
    """Read all annotations of a file. With ``landmarks``, skeletons become single points and other shapes are dropped.

    Raises:
        DataError: if it is damaged.
    """
    options = {"landmarks": True} if landmarks and format_name in ("cvat", "coco") else {}
    try:
        return list(import_format(format_name).read(file, **options))
    except (*_UNREADABLE, MemoryError) as error:
        raise_if_unavailable(error, str(file))
        raise DataError(f"{file} cannot be read ({error}). Export or copy it again.") from error
