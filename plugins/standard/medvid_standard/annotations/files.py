"""The formats of annotation files, and the files of a folder that are in one of them."""

from __future__ import annotations

import importlib
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import IO, Protocol, cast

from medvid_standard.annotations.drawings import Drawing

FORMATS: dict[str, tuple[str, ...]] = {
    "cvat": (".xml",),
}
"""The module of each format in this package (see `Format`) → the endings of its files, in lower case.

The ending ``""`` stands for files without a known one, as DICOM files often are.
"""
HEAD_BYTES = 65536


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
        """Open it for reading."""
        if self.member:
            with zipfile.ZipFile(self.path) as archive, archive.open(self.member) as stream:
                yield stream
        else:
            with self.path.open("rb") as stream:
                yield stream

    def __str__(self) -> str:
        return f"{self.path}/{self.member}" if self.member else str(self.path)


class Format(Protocol):
    """The module of a format. It imports its library only when it reads."""

    def recognises(self, file: AnnotationFile, head: bytes) -> bool:
        """Whether a file with one of its endings is in this format, given its first `HEAD_BYTES`; never raises."""

    def read(self, file: AnnotationFile) -> Iterable[Drawing]:
        """Return a drawing for each video or image that the file names.

        Raises:
            DataError: if the file is damaged; the message names the file and, where there is one, the frame.
        """


def format_named(name: str) -> Format:
    """Return the module of one of `FORMATS`."""
    return cast(Format, importlib.import_module(f"{__package__}.{name}"))
