"""Tell which video, and which of its frames, an annotation file means by a name.

Tools record the paths of another computer, so names are compared from their end, without ending and ignoring case.
Among videos that fit equally well, the name of the task decides, then the name and place of the annotation file. If
nothing does, that is an error.
"""

from __future__ import annotations

import functools
import os
import re
import unicodedata
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from urllib.parse import unquote

from medvid.cohort import Remark
from medvid_core.data import Case, stem
from medvid_core.errors import DataError, few
from medvid_standard.annotations.drawings import Drawing
from medvid_standard.annotations.files import AnnotationFile
from medvid_standard.datasets import mask_numbers
from medvid_standard.formats import series

Name = tuple[str, ...]
"""The folders of a path, then its last name without ending."""

_NUMBERED = re.compile(r"(.*?)[-_. ]*(?:(?<![a-z])(?:frame|frm|image|img)[-_ ]?)?([0-9]{1,9})")
_ADDED = re.compile(r"[-_. ](xml|json|zip|nrrd|seg|segmentation|annotations?|labels?|masks?|cvat|coco)$")
_BY_PLACE = "the annotation file does not name this video: it was matched by its own name or place"
_OTHER_FOLDER = Remark("the annotation file names another folder for this video: it was matched by the file's name")


@dataclass(frozen=True)
class Part:
    """A drawing with its video.

    Attributes:
        file: where the drawing is from.
        drawing: as the file has it.
        video: the number of its video.
        frame: for the drawing of an image, the frame that it is.
        in_name: whether ``frame`` is a number in the image's name, which may count from 1.
        notes: what was assumed.
    """

    file: AnnotationFile
    drawing: Drawing
    video: int
    frame: int | None = None
    in_name: bool = False
    notes: tuple[str, ...] = ()


class Finder:
    """Finds videos and frames by name.

    Args:
        cases: the videos.
        first_frame: the number of a video's first frame in the names of images; -1: 0 or 1, whichever fits.
        alone: whether these are all the videos that the files can mean.
    """

    def __init__(self, cases: Sequence[Case], first_frame: int, *, alone: bool) -> None:
        self.cases, self.first_frame, self.alone = cases, first_frame, alone
        self.places = [_name(_origin(case)) for case in cases]
        self.ids = [_name(case.case_id) for case in cases]
        self.by_name: dict[str, set[int]] = {}
        for number, names in enumerate(zip(self.places, self.ids, strict=True)):
            for name in filter(None, names):
                self.by_name.setdefault(name[-1], set()).add(number)

    @functools.cached_property
    def _by_image(self) -> dict[Name, list[tuple[int, int, Name]]]:
        """The name of each file that is one frame, with and without its folder → its video, frame and path."""
        found: dict[Name, list[tuple[int, int, Name]]] = {}
        for number, case in enumerate(self.cases):
            if len(set(paths := case.streams["video"].paths)) == case.frames:
                for frame, name in enumerate(map(_name, paths)):
                    for end in {name[-1:], name[-2:]}:
                        found.setdefault(end, []).append((number, frame, name))
        return found

    @functools.cached_property
    def _by_instance(self) -> dict[str, set[int]]:
        found: dict[str, set[int]] = {}
        for number, case in enumerate(self.cases):
            if (source := case.streams["video"]).reader in series.DICOM_READERS:
                with suppress(DataError):  # the video is then reported as unreadable
                    for frame in series.frames_of(source):
                        found.setdefault(frame.instance, set()).add(number)
        return found

    def place(self, file: AnnotationFile, drawings: Sequence[Drawing]) -> tuple[list[Part], list[Drawing]]:
        """Return the drawings of a file with their videos, and those with shapes whose video is not there.

        Raises:
            DataError: if a name fits several videos equally well.
        """
        parts, lost = [], []
        for drawing in drawings:
            is_blank = not drawing.frames and drawing.fit is None
            try:
                found = self._parts(file, drawing, only=len(drawings) == 1)
            except DataError:
                if is_blank:
                    continue
                raise
            parts += found
            if not found and not is_blank:
                lost.append(drawing)
        # if a file has p/1.png and q/2.png, and only the folder p is there, the latter is no frame of it
        fits = [self._common_folders(part) for part in parts]
        most: dict[int, int] = {}
        for part, (common, _) in zip(parts, fits, strict=True):
            most[part.video] = max(common, most.get(part.video, 0))
        own = []
        for part, (common, named) in zip(parts, fits, strict=True):
            if common >= min(named, most[part.video]):
                own.append(part)
            elif part.drawing.frames or part.drawing.fit:
                lost.append(part.drawing)
        return own, lost

    def _common_folders(self, part: Part) -> tuple[int, int]:
        """Return how many of the last folders that a drawing names are its video's, and how many it names."""
        folders, place = _name(part.drawing.image or part.drawing.video)[:-1], self.places[part.video]
        return max(_common_end(folders, place), _common_end(folders, place[:-1])), len(folders)

    def _parts(self, file: AnnotationFile, drawing: Drawing, only: bool) -> list[Part]:
        if drawing.uids:
            videos = {video for uid in drawing.uids for video in self._by_instance.get(uid, ())}
            return [Part(file, drawing, video) for video in sorted(videos)]
        if drawing.image:
            return self._of_image(file, drawing)
        for name in (_name(drawing.video), _name(drawing.task)):
            if named := self._named(name, file, drawing):
                return [Part(file, drawing, video, notes=self._notes(name, video)) for video in named]
        unnamed = not drawing.video
        if only and (own := self._named_like(file, drawing)):
            return [Part(file, drawing, video, notes=() if unnamed else (_BY_PLACE,)) for video in own]
        beside = self._beside(file) if only else []
        if beside and (unnamed or self.places[beside[0]][-1] == "images"):  # as tools export frames
            return [Part(file, drawing, beside[0], notes=(Remark(_BY_PLACE),))]
        return []

    def _of_image(self, file: AnnotationFile, drawing: Drawing) -> list[Part]:
        name = _name(drawing.image)
        likely = (
            [name[-2:]] if len(name) > 1 else [(*each[-1:], *name) for each in (_name(drawing.task), _folder(file))]
        )
        # all folders may have a 0001.png, and are compared only if the likely ones have none
        ends = [*(end for end in likely if len(end) > 1), name[-1:]]
        files = next((self._by_image[end] for end in ends if end in self._by_image), [])
        fitting = [(video, frame) for video, frame, _ in files]
        best = _best([self._rank(name, path, video, file, drawing) for video, _, path in files])
        numbered = _NUMBERED.fullmatch(name[-1]) if name else None
        of_video = (*name[:-1], *_name(numbered[1])) if numbered else ()
        in_folder = bool(best) and _common_end(name, files[best[0]][2]) > 1
        whole = [] if in_folder else self._whole(self._named(of_video, file, drawing))
        if numbered and whole and not (best and _common_end((*_folder(file), *name), files[best[0]][2]) > 1):
            return [Part(file, drawing, whole[0], int(numbered[2]), in_name=True)]
        if len(best) > 1:
            raise self._several(drawing, f"the image {drawing.image}", [fitting[each][0] for each in best])
        if best:
            notes = (_OTHER_FOLDER,) if len(name) > 1 and not in_folder else ()
            return [Part(file, drawing, *fitting[best[0]], notes=notes)]
        if numbered and not numbered[1] and name[:-1] in ((), ("images",)):  # nothing but a number
            videos = self._named(_name(drawing.task), file, drawing) or self._named_like(file, drawing)
            notes = () if videos else (Remark(_BY_PLACE),)
            whole = self._whole(videos or self._beside(file))
            return [Part(file, drawing, video, int(numbered[2]), in_name=True, notes=notes) for video in whole[:1]]
        return []

    def _whole(self, videos: Iterable[int]) -> list[int]:
        """Return the videos whose frames are no images with names of their own."""
        return [video for video in videos if self.cases[video].streams["video"].reader != "frames"]

    def _named(self, name: Name, file: AnnotationFile, drawing: Drawing) -> list[int]:
        """Return the video of this name; for a volume of masks, which places itself, all the slices of that file."""
        videos = sorted(self.by_name.get(name[-1], ())) if name else []
        ranks = [
            max(self._rank(name, path, v, file, drawing) for path in (self.places[v], self.ids[v])) for v in videos
        ]
        best = [videos[each] for each in _best(ranks)]
        is_stack = len({self.places[video] for video in best}) == 1 and file.name.lower().endswith(".nrrd")
        if len(best) > 1 and not is_stack:
            raise self._several(drawing, f"the video {'/'.join(name)}", best)
        return best

    def _named_like(self, file: AnnotationFile, drawing: Drawing) -> list[int]:
        """Return the video after which an annotation file, its archive or its folder is named."""
        for own in (file.name, file.path.name, file.path.parent.name):
            name = "".join(_name(own))
            while name not in self.by_name and (added := _ADDED.search(name)):
                name = "".join(_name(name[: added.start()]))
            if videos := self._named((name,), file, drawing):
                return videos
        return []

    def _beside(self, file: AnnotationFile) -> list[int]:
        """Return the only video in the folder of an annotation file or, if none is there, the only one of all."""
        folder = _folder(file)
        videos = [video for video, place in enumerate(self.places) if place[: len(folder)] == folder]
        videos = videos or list(range(len(self.cases)))
        return videos if self.alone and len(videos) == 1 else []

    def _rank(self, name: Name, path: Name, video: int, file: AnnotationFile, drawing: Drawing) -> tuple[int, ...]:
        """Return how well a name fits the path of a video or frame: more is better."""
        folder, task = _folder(file), _name(drawing.task)
        own = _name(file.path.stem)
        return (
            _common_end(name, path),
            max(_common_end(task, each) for each in (self.ids[video], self.places[video], self.places[video][:-1])),
            max(_common_end((*folder, *name), path), _common_end((*own, *name), path)),
            _common_end(folder[::-1], path[::-1]),
        )

    def _notes(self, name: Name, video: int) -> tuple[str, ...]:
        fits = max(_common_end(name, self.places[video]), _common_end(name, self.ids[video]))
        return (_OTHER_FOLDER,) if fits == 1 < len(name) else ()

    def _several(self, drawing: Drawing, what: str, videos: Sequence[int]) -> DataError:
        return DataError(
            f"{drawing.file}: {what} may belong to any of {few([self.cases[video].case_id for video in videos])}. Put "
            "the file into the folder of its video, or name it after that folder."
        )

    def counted_from(self, parts: Sequence[Part]) -> int | None:
        """Return 0 or 1 if only counting from there fits the names of the images of one video; else None."""
        numbers = [part.frame for part in parts if part.in_name and part.frame is not None]
        return mask_numbers.first_frame(numbers, self.cases[parts[0].video].frames) if numbers else None

    def numbered(self, parts: Sequence[Part], usual: int | None) -> list[Part]:
        """Return the parts of one video, with the numbers in the names of images turned into frames from 0.

        Where they may count from 0 or from 1, they count from ``usual``, as those of the other videos do.
        """
        fitting = self.counted_from(parts)
        first = self.first_frame if self.first_frame >= 0 else usual if fitting is None else fitting
        notes = (mask_numbers.COUNTED_FROM_0,) if first is None else ()
        return [
            replace(part, frame=part.frame - (first or 0), notes=(*part.notes, *notes))
            if part.in_name and part.frame is not None
            else part
            for part in parts
        ]


def _origin(case: Case) -> str:
    """Return the one file of a video, or the folder of its files."""
    source = case.streams["video"]
    is_file = len(set(source.paths)) == 1 and source.reader != "frames"
    return source.paths[0] if is_file else os.path.commonpath(list({os.path.dirname(path) for path in source.paths}))


@functools.lru_cache(maxsize=64)
def _name(text: str) -> Name:
    """Split a path of any system, or a URL."""
    text = unquote(text.partition("?")[0]) if "://" in text else text
    parts = [part for part in re.split(r"[\\/]", unicodedata.normalize("NFC", text).casefold()) if part.strip(".")]
    return (*parts[:-1], stem(Path(parts[-1]))) if parts else ()


@functools.lru_cache(maxsize=1)
def _folder(file: AnnotationFile) -> Name:
    return _name(str(file.path))[:-1]


def _common_end(one: Name, other: Name) -> int:
    pairs = enumerate(zip(reversed(one), reversed(other), strict=False))
    return next((count for count, (ours, theirs) in pairs if ours != theirs), min(len(one), len(other)))


def _best(ranks: Sequence[tuple[int, ...]]) -> list[int]:
    top = max(ranks, default=())
    return [number for number, rank in enumerate(ranks) if rank == top]
