"""The formats of annotation files, and the files of a folder that are in one of them."""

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
from medvid_standard.annotations.drawings import Drawing
from medvid_standard.datasets.folders import is_result
from medvid_standard.formats.detect import reader_by_name

FORMATS: dict[str, tuple[str, ...]] = {
    "cvat": (".xml",),
    "label_studio": (".json",),
    "labelme": (".json",),
    "coco": (".json",),
    "seg_nrrd": (".nrrd",),
    "dicom_seg": (".dcm", ".dicom", ""),
}
"""The module of each format in this package (see `Format`) → the endings of its files, in lower case.

The ending ``""`` stands for files without a known one, as DICOM files often are.
"""
HEAD_BYTES = 65536

_TEXTS = (".json", ".xml")
_MOST_KEYS = 10_000  # no format of annotations has nearly so many different ones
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
            if archive and (excess := _describe_excess(archive)):
                raise DataError(f"{self.path} {excess}. Unpack it.")
            with archive.open(self.member) if archive else self.path.open("rb") as stream:
                yield stream

    def __str__(self) -> str:
        return f"{self.path}/{self.member}" if self.member else str(self.path)


@contextmanager
def checked(file: AnnotationFile, place: str = "") -> Iterator[None]:
    """Turn what missing and wrong values raise into a `DataError` that names the file and a place, such as a frame."""
    try:
        yield
    except (LookupError, TypeError, ValueError, AttributeError, ArithmeticError, OSError) as error:
        raise_if_unavailable(error, str(file))
        cause = f"{error} is missing" if isinstance(error, KeyError) else str(error).rstrip(".")
        where = f" at {place}" if place else ""
        raise DataError(f"{file} is damaged{where}: {cause}. Correct it in its tool, or export it again.") from error


class Format(Protocol):
    """The module of a format. It imports its library only when it reads."""

    def recognises(self, file: AnnotationFile, head: bytes) -> bool:
        """Whether a file with one of its endings is in this format, given its first `HEAD_BYTES`; never raises.

        Of a longer JSON file, ``head`` may instead hold the keys that have been read so far.
        """

    def read(self, file: AnnotationFile) -> Iterable[Drawing]:
        """Return a drawing for each video or image that the file names.

        Raises:
            DataError: if the file is damaged; the message names the file and, where there is one, the frame.
        """


def format_named(name: str) -> Format:
    """Return the module of one of `FORMATS`."""
    return cast(Format, importlib.import_module(f"{__package__}.{name}"))


Found = tuple[AnnotationFile, str]
"""A file and the name of its format."""


def candidates(folder: Path, *, deep: bool = True, results: bool = False) -> Iterator[Path]:
    """Yield the files whose names allow that they hold annotations, those of upper folders first.

    Args:
        folder: where to look; hidden files and folders are left out, and circular links are not followed.
        deep: whether to search subfolders.
        results: whether to search the folders of runs and predictions.
    """
    waiting, seen = deque([folder]), {folder.resolve()}
    while waiting:
        inside = waiting.popleft()
        try:
            if not results and is_result(inside):
                continue
            with os.scandir(inside) as listing:
                entries = sorted((each for each in listing if not each.name.startswith(".")), key=lambda e: e.name)
        except OSError:  # listing the videos reports it
            continue
        for entry in entries:
            if not entry.is_dir():
                if entry.name.lower().endswith(".zip") or _formats_for(entry.name):
                    yield Path(entry.path)
            elif deep and (real := Path(entry.path).resolve()) not in seen:
                seen.add(real)
                waiting.append(Path(entry.path))


def _formats_for(name: str) -> list[str]:
    """Return the formats in which a file of this name may be."""
    known = [each for each, endings in FORMATS.items() if name.lower().endswith(tuple(filter(None, endings)))]
    return known or [each for each, endings in FORMATS.items() if "" in endings and not reader_by_name(name)]


def recognised(path: Path) -> Iterator[Found]:
    """Yield a file if it holds annotations; of a zip archive, the members that do.

    Raises:
        DataError: if it cannot be opened.
    """
    try:
        if path.suffix.lower() != ".zip":
            with path.open("rb") as stream:
                yield from _recognised(AnnotationFile(path), stream)
            return
        with zipfile.ZipFile(path) as archive:
            excess = _describe_excess(archive)
            for member in sorted(archive.namelist()):
                file = AnnotationFile(path, member)
                if excess and member.lower().endswith(_TEXTS):  # without a look into it: reading it is refused
                    yield file, _formats_for(file.name)[0]
                elif not (excess or member.endswith("/") or file.name.startswith(".")) and _formats_for(file.name):
                    with archive.open(member) as inside:
                        yield from _recognised(file, inside)
    except (*_UNREADABLE, RuntimeError) as error:  # zipfile's error for passwords and unknown compressions
        raise_if_unavailable(error, str(path))
        raise DataError(f"{path} cannot be read ({error}). Export or copy it again.") from error


def _describe_excess(archive: zipfile.ZipFile) -> str:
    """Return why the annotation files of an archive are not unpacked; empty if they are."""
    texts = [member for member in archive.infolist() if member.filename.lower().endswith(_TEXTS)]
    if sum(member.file_size for member in texts) > limits.UNPACKED_BYTES:
        return f"unpacks to more than the limit of {limits.UNPACKED_BYTES:,} bytes"
    if any(member.compress_type in (zipfile.ZIP_BZIP2, zipfile.ZIP_LZMA) for member in archive.infolist()):
        return "is compressed with bzip2 or LZMA, which cannot be held to a limit"
    return ""


def _recognised(file: AnnotationFile, stream: IO[bytes]) -> list[Found]:
    for head in _read_keys(stream) if file.name.lower().endswith(".json") else [stream.read(HEAD_BYTES)]:
        if names := [name for name in _formats_for(file.name) if format_named(name).recognises(file, head)]:
            return [(file, names[0])]
    return []


def _read_keys(stream: IO[bytes]) -> Iterator[bytes]:
    """Yield the keys of a JSON file whenever there are new ones: one outline may fill any number of bytes."""
    keys, rest = set[bytes](), b""
    while stream.tell() < limits.ANNOTATION_BYTES and len(keys) < _MOST_KEYS and (block := stream.read(HEAD_BYTES)):
        text = rest + block.replace(b"\0", b"")  # editors on Windows may have saved it as UTF-16
        if new := set(_KEY.findall(text)) - keys:
            keys |= new
            yield b"".join(keys)
        rest = text[-100:]


@retry_reads
def read_drawings(file: AnnotationFile, format_name: str, *, landmarks: bool = False) -> list[Drawing]:
    """Return all that a file says. With ``landmarks``, formats that have skeletons give single points alone.

    Raises:
        DataError: if it is damaged.
    """
    options = {"landmarks": True} if landmarks and format_name in ("cvat", "coco") else {}
    try:
        return list(format_named(format_name).read(file, **options))
    except (*_UNREADABLE, MemoryError) as error:
        raise_if_unavailable(error, str(file))
        raise DataError(f"{file} cannot be read ({error}). Export or copy it again.") from error
