"""Find the videos of a folder, and give each what was drawn on it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort import pseudonym
from medvid_core.data import Case, Index, image_size
from medvid_core.data.readers.frames import SUFFIXES as IMAGES
from medvid_core.errors import DataError
from medvid_standard.annotations.drawings import BACKGROUND, Drawing
from medvid_standard.annotations.files import FORMATS, Found, candidates, is_result, read_drawings, recognised
from medvid_standard.annotations.joining import joined
from medvid_standard.annotations.names import Finder, Part
from medvid_standard.annotations.shapes import Size
from medvid_standard.datasets.folders import list_files, list_folders
from medvid_standard.datasets.media import clip_reader, list_clips
from medvid_standard.datasets.unlabelled import listed
from medvid_standard.formats import dicom

_NO_VIDEO = "it has shapes on a video or image that is not there: add that, or name the file after its video"
_UNREADABLE = "it may hold annotations, and cannot be read: export or copy it again"


@dataclass(frozen=True)
class AnnotatedVideo:
    """A video with all that was drawn on it.

    Attributes:
        case: the video, without masks.
        size: its height and width.
        drawing: what all files say, checked against the video; it has no ``frames`` if nothing was drawn. Its
            ``classes`` are those of the whole folder, without the background, and so the same for all videos.
    """

    case: Case
    size: Size
    drawing: Drawing


def annotated_videos(
    path: Path,
    annotations: Sequence[Path] = (),
    *,
    skipped: dict[str, str] | None = None,
    paths: dict[str, str] | None = None,
    first_frame: int = -1,
) -> list[AnnotatedVideo]:
    """Return every video in a folder with what was drawn on it, also those on which nothing was.

    Args:
        path: a folder, one video, or one annotation file, whose videos are looked for in its folder.
        annotations: files, archives or folders to read instead of the annotation files in ``path``.
        skipped: receives the name of each video that cannot be read, or that was drawn on and is not there, with the
            reason. Without it, a video that is not there is an error.
        paths: receives `Index.paths`.
        first_frame: the number of a video's first frame in the names of images; -1: 0 or 1, whichever fits.

    Raises:
        DataError: if an annotation file is damaged, does not fit its video, or fits several; or none fits any.
    """
    path = path.absolute()
    is_annotation = holds_annotations(path)
    given = [*([path] if is_annotation and not annotations else []), *(each.absolute() for each in annotations)]
    one_video = path.is_file() and not is_annotation
    index = list_videos(path)
    problems: dict[Path, str] = {}
    files = _given(given) if given else _discovered(path.parent if one_video else path, not one_video, problems)
    finder = Finder(index.cases, first_frame, alone=bool(given) or not one_video)
    parts: dict[int, list[Part]] = {}
    missing: dict[str, str] = {}
    concealed: dict[str, str] = {}  # DICOM files, and so their annotation files, are often named after patients
    reasons: dict[str, str] = {}
    for file, format_name in files:
        found, lost = finder.place(file, read_drawings(file, format_name))
        for part in found:
            parts.setdefault(part.video, []).append(part)
        for drawing in lost:
            name = drawing.video or drawing.image
            key = f"{name} in {file.name}" if name and not drawing.uids else pseudonym("file", file.name)
            if drawing.uids:
                concealed[key], reasons[key] = str(file), "it is a Segmentation of DICOM files that are not there"
            elif index.paths:
                key = pseudonym("file", key)
                concealed[key], reasons[key] = f"{file} ({name})" if name else str(file), _NO_VIDEO
            missing.setdefault(key, _not_found(drawing, path))
    # the files beside one video may well be those of others
    if missing and ((given and not parts) if one_video else (skipped is None or not parts)):
        raise DataError(next(iter(missing.values())))
    classes = _classes([part.drawing for number in sorted(parts) for part in parts[number]])
    videos, unreadable = [], dict(index.skipped)
    firsts = set(map(finder.counted_from, parts.values())) - {None}
    usual = firsts.pop() if len(firsts) == 1 else None
    for number, case in enumerate(index.cases):
        try:
            size = image_size(case.streams["video"])
        except DataError as error:
            unreadable[case.case_id] = str(error)
            continue
        own = finder.numbered(parts.get(number, []), usual)
        videos.append(AnnotatedVideo(case, size, joined(own, case, size)))
    used = _classes([video.drawing for video in videos])  # some files tell their classes only when they are fitted
    classes = tuple(dict.fromkeys((*classes, *used)))
    for damaged, why in problems.items():
        if index.paths:
            key = pseudonym("file", damaged.name)
            concealed[key], reasons[key] = str(damaged), _UNREADABLE
        else:
            reasons[damaged.name] = why
    if skipped is not None:
        skipped.update(unreadable if one_video else unreadable | missing | reasons)
    if paths is not None:
        paths.update({**index.paths, **concealed})
    return [replace(video, drawing=replace(video.drawing, classes=classes)) for video in videos]


def holds_annotations(path: Path) -> bool:
    """Whether this is an annotation file, or an archive with one.

    Raises:
        DataError: if it is a file that cannot be opened.
    """
    return path.is_file() and next(recognised(path), None) is not None


def folder_of(path: Path) -> Path:
    """Return where the videos of an annotation file are: in its folder or, if that has only such files, one above."""
    folder = path.parent
    is_apart = not (list_folders(folder) or list_clips(folder, volumes=True) or list_files(folder, IMAGES))
    return folder.parent if is_apart and folder.name.lower() in ("annotations", "labels") else folder


def list_videos(path: Path) -> Index:
    """List the videos of a folder, of an annotation file's folder, or of one file, under the names `predict` uses.

    Raises:
        DataError: if there is none.
    """
    root = folder_of(path) if holds_annotations(path) else path
    is_frames = root.is_dir() and bool(list_files(root, IMAGES)) and not list_clips(root, volumes=True)
    try:
        index = listed(root, nested=True, volumes=True)
    except DataError as error:
        if not root.is_dir():
            raise
        if not is_frames:
            raise DataError(
                f"{root} holds no video and no folder of frames. Put the videos beside their annotation files, and "
                "unpack an archive that holds images; or give the folder of the videos, and name the annotations apart."
            ) from error
        index = Index(cases=(), outputs=())
    cases = [case for case in index.cases if not _in_result(Path(case.streams["video"].paths[0]), root)]
    if is_frames and not cases:  # beside other videos, such images are previews or screenshots
        return listed(root)
    if is_frames and any(holds_annotations(image.with_suffix(".json")) for image in list_files(root, IMAGES)):
        cases = [*listed(root).cases, *cases]  # but not if they were drawn on
    skipped = {name: why for name, why in index.skipped.items() if not _is_segmentation(index.paths.get(name, ""))}
    return replace(index, cases=tuple(cases), skipped=skipped)


def _in_result(file: Path, root: Path) -> bool:
    return any(is_result(root / folder) for folder in file.relative_to(root).parents[:-1])


def _is_segmentation(path: str) -> bool:
    return Path(path).is_file() and clip_reader(Path(path)) == "dicom" and dicom.is_segmentation(path)


def _given(places: Sequence[Path]) -> list[Found]:
    """Return the annotation files that the user has named, or whose folders."""
    files: list[Found] = []
    for place in places:
        if not place.exists():
            raise DataError(f"There is no file or folder {place} with annotations. Check the path.")
        inside = candidates(place, results=True) if place.is_dir() else [place]
        if not (found := [each for path in inside for each in recognised(path)]):
            raise DataError(f"{place} holds no annotations in a known format ({', '.join(FORMATS)}).")
        files += found
    return list(dict.fromkeys(files))


def _discovered(folder: Path, deep: bool, problems: dict[Path, str]) -> list[Found]:
    """Return the annotation files of a folder; archives that cannot be opened go into ``problems``."""
    files: list[Found] = []
    for path in candidates(folder, deep=deep):
        try:
            files += recognised(path)
        except DataError as error:
            problems[path] = str(error)
    return files


def _not_found(drawing: Drawing, path: Path) -> str:
    if drawing.uids:
        return f"{drawing.file} was drawn on DICOM files that are not at {path}. Add them."
    if drawing.image:
        return (
            f"{drawing.file} has shapes on the image {drawing.image}, which is no frame of a video at {path}. Add the "
            "images; those of a video file NAME.mp4 must be called NAME/000012.png or NAME_000012.png."
        )
    if name := drawing.video or drawing.task:
        return f"{drawing.file} has shapes on the video {name}, which is not at {path}. Add it under that name."
    return f"{drawing.file} does not say to which video it belongs. Give it the name of the video."


def _classes(drawings: Sequence[Drawing]) -> tuple[str, ...]:
    """Return the declared classes in the order of their files, then all others in alphabetical order."""
    declared = [name for classes in dict.fromkeys(drawing.classes for drawing in drawings) for name in classes]
    used = {shape.label for drawing in drawings for shapes in drawing.frames.values() for shape in shapes}
    return tuple(name for name in dict.fromkeys((*declared, *sorted(used))) if name.lower() != BACKGROUND)
