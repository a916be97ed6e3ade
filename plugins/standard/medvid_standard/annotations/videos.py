"""Find the videos of a folder, and give each what was drawn on it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from medvid_core.data import Case
from medvid_standard.annotations.drawings import Drawing
from medvid_standard.annotations.shapes import Size


@dataclass(frozen=True)
class AnnotatedVideo:
    """A video with all that was drawn on it.

    Attributes:
        case: the video, without masks.
        size: its height and width.
        drawing: what all files say, checked against the video; it has no ``frames`` if nothing was drawn. Its
            ``classes`` are those of the whole folder, without the background, and so the same for all videos.
        files: the annotation files or archives that it is from.
    """

    case: Case
    size: Size
    drawing: Drawing
    files: tuple[Path, ...] = ()


def annotated_videos(
    path: Path, annotations: Sequence[Path] = (), *, skipped: dict[str, str] | None = None
) -> list[AnnotatedVideo]:
    """Return every video in a folder with what was drawn on it, also those on which nothing was.

    Args:
        path: a folder, one video, or one annotation file, whose videos are looked for in its folder.
        annotations: files, archives or folders to read instead of the annotation files in ``path``.
        skipped: receives the name of each video that cannot be read, with the reason.

    Raises:
        DataError: if an annotation file is damaged, or fits no video or several.
    """
    raise NotImplementedError
