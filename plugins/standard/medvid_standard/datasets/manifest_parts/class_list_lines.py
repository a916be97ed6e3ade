"""Parse the lines of a list of videos and classes that has no header. See `class_lists` for the format.

| line                | name of the video | further cells | class |
| ------------------- | ----------------- | ------------- | ----- |
| ``walk/a.mp4 0``    | walk/a.mp4        | 0             | 0     |
| ``my clip.mp4,cat`` | my clip.mp4       | cat           | cat   |
| ``walk/a 120 3``    | walk/a            | 120, 3        | 3     |
| ``b.mp4 -1``        | b.mp4             | -1            | none  |

In the third line, ``walk/a`` is a folder of images, and 120 is the number of its frames.
"""

import re
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from medvid.media.frames import SUFFIXES as IMAGES
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard import limits
from medvid_standard.datasets.auxiliary_streams import drop_other_streams
from medvid_standard.datasets.folders import list_files
from medvid_standard.datasets.manifest_parts.manifest_table import FILE_ALIASES
from medvid_standard.formats.detect import reader_by_name
from medvid_standard.tables.text import decode

_PREVIEW_BYTES = 4096
_PREVIEW_LINES = 5
_WORD = re.compile(r'[^\s,;"]+')
_HEADER = re.compile(rf".*[,;\t].*|(.* )?(file|{'|'.join(FILE_ALIASES)})( .*)?", re.IGNORECASE)
_FRACTION = re.compile(r"-?\d*\.\d*[1-9]\d*")
FORMAT_ADVICE = (
    "Without a header, a line holds a path and one class. For anything else, add a header such as file,label."
)


@dataclass(frozen=True)
class Line:
    """A line of a list: the name of a video, and the cells that follow it."""

    path: Path
    number: int
    name: str
    cells: list[str]

    def make_error(self, problem: str) -> DataError:
        """Return an error that names this line."""
        return DataError(f"{self.path}, line {self.number}: {problem}")


def split_lines(path: Path, data: bytes, notes: list[Note]) -> list[Line]:
    """Split each line into the video's name, which may hold spaces, and the cells after it.

    The name ends with the last word that has a media suffix (``my clip.mp4 cat``), or else with the last word that is
    no integer (``my clip 120 3``), or else with the first word.
    """
    lines = []
    for number, text in enumerate(decode(path, data, notes).splitlines(), 1):
        if words := list(_WORD.finditer(text)):
            media_words = [word for word in words if reader_by_name(word[0])]
            non_integer_words = [word for word in words if not word[0].lstrip("-").isdecimal()]
            last_word_of_name = (media_words or non_integer_words or words[:1])[-1]
            name_end = last_word_of_name.end()
            name = text[words[0].start() : name_end]
            lines.append(Line(path, number, name, _WORD.findall(text, name_end)))
    return lines


def read_first_lines(path: Path) -> list[Line]:
    """Return the first lines of a list; none if the file is something else. A header may stand below a title."""
    with suppress(DataError, OSError), path.open("rb") as file:
        lines = split_lines(path, file.read(_PREVIEW_BYTES), [])[:_PREVIEW_LINES]
        if all(map(_may_name_video, lines)) and path.stat().st_size <= limits.TABLE_BYTES:
            return lines
    return []


def _may_name_video(line: Line) -> bool:
    """Return whether a line starts with a media file's name, or with another name that is no column header."""
    return bool(reader_by_name(line.name) or (line.cells and not _HEADER.fullmatch(line.name)))


def read_label(line: Line, has_frame_count: bool) -> str:
    """Return the class of a line; empty if it has none, or -1."""
    cells = line.cells[1:] if has_frame_count else line.cells
    if len(cells) > 1 or any(map(_FRACTION.fullmatch, cells)):
        raise line.make_error(f"{' '.join(line.cells)!r} is not one class. {FORMAT_ADVICE}")
    return "" if cells in ([], ["-1"]) else cells[0]


def read_frame_count(line: Line, folder: Path) -> str:
    """Return the number of frames that a line specifies.

    It may be less than the folder holds: MMAction2 reads the first frames, and its optical flow has one fewer.
    """
    count = line.cells[0]
    num_files = len(drop_other_streams(list_files(folder, IMAGES)))
    if not count.isdecimal() or (num_files and not 0 < int(count) <= num_files):
        raise line.make_error(
            f"it gives {line.name!r} {count} frames, but the folder holds {num_files}. Extract the frames again, or "
            "correct the number."
        )
    return count
