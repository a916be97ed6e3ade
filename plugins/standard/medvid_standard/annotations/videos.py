"""Find the videos of a folder, and give each what was drawn on it."""

import functools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.pseudonyms import pseudonym
from medvid.media.formats import stem
from medvid.media.frames import SUFFIXES as IMAGES
from medvid_core.data.cases import Case, Index
from medvid_core.data.readers import image_size
from medvid_core.errors import ConfigError, DataError, few
from medvid_core.remarks import Note
from medvid_standard.annotations.config import AnnotationsConfig
from medvid_standard.annotations.drawings import NO_CLASSES, Drawing, normalise_label
from medvid_standard.annotations.evidence import place_by_pictures
from medvid_standard.annotations.files import FORMATS, AnnotationFile, Found, candidates, read_drawings, recognised
from medvid_standard.annotations.joining import joined
from medvid_standard.annotations.names import Finder, Part
from medvid_standard.annotations.picture_clips import divide_folder, join_splits, parse_picture_name
from medvid_standard.annotations.shapes import Size
from medvid_standard.datasets.clips import Media, list_clips
from medvid_standard.datasets.folders import is_result, list_files, list_folders
from medvid_standard.datasets.layouts.unlabelled import listed
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.stills import Stills, divide_stills, join_namesakes
from medvid_standard.formats.dicom import is_segmentation
from medvid_standard.tables.spellings import listed as list_spellings
from medvid_standard.tables.spellings import spellings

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


def read_annotated_videos(listing: Listing, config: AnnotationsConfig) -> list[AnnotatedVideo]:
    """Return every video with what was drawn on it, also those on which nothing was.

    Args:
        listing: its root is a folder, one video, or one annotation file, whose videos are looked for in its folder. It
            receives the videos that cannot be read or are not there, and notes on what belongs to no video.
        config: the settings.

    Raises:
        DataError: if an annotation file is damaged, does not fit its video, or fits several; or none fits any.
    """
    root = listing.root
    is_annotation = holds_annotations(root)
    is_one_video = root.is_file() and not is_annotation  # the files beside it may well be those of other videos
    index = list_videos(root, config.stills is True if config.landmarks else config.stills)
    listing.skipped |= index.skipped
    listing.paths |= index.paths
    is_given = bool(config.annotations) or is_annotation
    if is_given:
        files = _list_given_files(_locate(config.annotations, root) if config.annotations else root)
    elif is_one_video:
        files = _find_files(candidates(root.parent, deep=False), Listing(root.parent, listing.layout))
    else:
        files = _find_files(candidates(root), listing)

    finder = Finder(index.cases, config.mask_first_frame, alone=is_given or not is_one_video)
    parts: list[Part] = []
    strays: list[tuple[AnnotationFile, Drawing]] = []
    for file, format_name in files:
        drawings = read_drawings(file, format_name, landmarks=config.landmarks)
        of_blank = dict.fromkeys(note for drawing in drawings if drawing.is_blank for note in drawing.notes)
        listing.notes += [note for note in of_blank if note not in listing.notes]
        placed, lost = finder.place(file, drawings)
        parts += placed
        strays += [(file, drawing) for drawing in lost]
    if strays and finder.alone and all(part.drawing.is_blank for part in parts):
        raise DataError(_explain_stray(strays[0][1], index, root))
    for file, drawing in () if is_one_video else strays:
        _skip_stray(file, drawing, index, listing)

    asked = (*config.classes, *config.labels)
    meant = _choose_spellings([part.drawing for part in parts], asked, listing.notes)
    videos = _join_parts(parts, finder, meant, listing)
    drawings = [video.drawing for video in videos]
    meant |= _choose_spellings(drawings, [*asked, *meant.values()], listing.notes)  # some need their video to be read
    classes = tuple(dict.fromkeys(meant.get(name, name) for name in _list_classes(drawings)))
    return [replace(video, drawing=replace(video.drawing.rename(meant), classes=classes)) for video in videos]


def _join_parts(parts: Sequence[Part], finder: Finder, meant: dict[str, str], listing: Listing) -> list[AnnotatedVideo]:
    """Return each video that can be read with its drawing."""
    sizes: dict[int, Size] = {}
    for number, case in enumerate(finder.cases):
        with listing.skipping(case.case_id):
            sizes[number] = image_size(case.streams["video"])
    by_name = _group(part for part in parts if part.video in sizes)
    trusts_numbers = finder.first_frame >= 0
    placed = _group(p for n, own in by_name.items() for p in place_by_pictures(own, finder.cases[n], trusts_numbers))
    saved = {part.on_picture.video for part in parts if part.on_picture} - placed.keys()  # copies of a video's frames
    firsts = set(map(finder.counted_from, placed.values())) - {None}
    usual = firsts.pop() if len(firsts) == 1 else None
    return [
        AnnotatedVideo(case, sizes[n], joined(finder.numbered(placed.get(n, []), usual), case, sizes[n], meant))
        for n, case in enumerate(finder.cases)
        if n in sizes and n not in saved
    ]


def _group(parts: Iterable[Part]) -> dict[int, list[Part]]:
    groups: dict[int, list[Part]] = {}
    for part in parts:
        groups.setdefault(part.video, []).append(part)
    return groups


def _choose_spellings(drawings: Sequence[Drawing], given: Sequence[str], notes: list[Note]) -> dict[str, str]:
    """Return what each class and tag stands for: its given spelling, or else the commonest."""
    meant: dict[str, str] = {}
    shapes = [shape.label for drawing in drawings for shape in drawing.shapes]
    shapes = [label for label in shapes if normalise_label(label) not in NO_CLASSES]
    for texts in ([*shapes, *_list_classes(drawings)], [tag.label for drawing in drawings for tag in drawing.tags]):
        for group in spellings([*texts, *given]):
            named, written = [text for text in group if text in given], [text for text in group if text in texts]
            if len(named) < 2:
                meant |= dict.fromkeys(written, name := (named or group)[0])
                if len(written) > 1 and (note := _describe_spellings(written, name)) not in notes:
                    notes.append(note)
    return meant


def _describe_spellings(written: Sequence[str], name: str) -> str:
    return (
        f"{list_spellings(sorted(written))} are taken for one, {name!r}; if they are classes of their own, list all in "
        "dataset.classes, or tags in dataset.labels"
    )


def _skip_stray(file: AnnotationFile, drawing: Drawing, index: Index, listing: Listing) -> None:
    """Say why a drawing has no video. Beside DICOM files, which are often named after patients, names are hidden."""
    video = drawing.video or drawing.image
    name = f"{video} in {file.name}" if video and not drawing.uids else pseudonym("file", file.name)
    if drawing.uids:
        listing.skipped[name] = "it is a Segmentation of DICOM files that are not there"
        listing.paths[name] = str(file)
    elif index.paths:
        name = pseudonym("file", name)
        listing.skipped[name] = _NO_VIDEO
        listing.paths[name] = f"{file} ({video})" if video else str(file)
    else:
        listing.skipped.setdefault(name, _explain_stray(drawing, index, listing.root))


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


def list_videos(path: Path, stills: Stills = None) -> Index:
    """List the videos of a folder, of an annotation file's folder, or of one file, under the names `predict` uses.

    Raises:
        DataError: if there is none.
    """
    root = folder_of(path) if holds_annotations(path) else path
    divide = functools.partial(_find_clips, root=root, stills=stills)
    is_frames = root.is_dir() and bool(list_files(root, IMAGES)) and not list_clips(root, volumes=True)
    try:
        index = listed(root, nested=True, volumes=True, divide=divide, by_recording=False)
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
        index = listed(root, divide=divide, by_recording=False)
        cases = list(index.cases)
    elif is_frames and any(holds_annotations(image.with_suffix(".json")) for image in list_files(root, IMAGES)):
        cases = [*listed(root, divide=divide, by_recording=False).cases, *cases]  # but not if they were drawn on
    return replace(
        index, cases=tuple(join_namesakes(join_splits(cases, root), root, stills) if root.is_dir() else cases)
    )


def _find_clips(media: Media, root: Path, stills: Stills) -> list[Media]:
    """Return the clips in a file or a folder of pictures. A DICOM Segmentation is an annotation, and holds none."""
    if media.reader == "frames":
        return [each for clip in divide_folder(media) for each in divide_stills(clip, root, stills)]
    return [] if media.reader == "dicom" and is_segmentation(str(media.paths[0])) else [media]


def _in_result(file: Path, root: Path) -> bool:
    return any(is_result(root / folder) for folder in file.relative_to(root).parents[:-1])


def _locate(text: str, root: Path) -> Path:
    """Return the file or folder that ``dataset.annotations`` names."""
    given = Path(text).expanduser()
    places = {place.resolve() for place in ((root if root.is_dir() else root.parent) / given, given) if place.exists()}
    if len(places) > 1:
        raise ConfigError(
            f"dataset.annotations={text} may be {' or '.join(sorted(map(str, places)))}. Give the full path."
        )
    if not places:
        raise DataError(f"There is no file or folder {given.absolute()} with annotations. Check the path.")
    return places.pop()


def _list_given_files(place: Path) -> list[Found]:
    """Return the annotation files in a file, archive or folder that the user has named."""
    paths = candidates(place, results=True) if place.is_dir() else [place]
    if files := [file for path in paths for file in recognised(path)]:
        return files
    raise DataError(f"{place} holds no annotations in a known format ({', '.join(FORMATS)}).")


def _find_files(paths: Iterable[Path], listing: Listing) -> list[Found]:
    """Return the annotation files among some paths, and tell of those that cannot be opened or have no known format."""
    hides_names = bool(listing.paths)
    files: list[Found] = []
    unknown = []
    for path in paths:
        try:
            found = list(recognised(path))
        except DataError as error:
            name = path.name if path.name not in listing.skipped else f"{path.parent.name}/{path.name}"
            if hides_names:
                name = pseudonym("file", path.name)
                listing.paths[name] = str(path)
            listing.skipped[name] = _UNREADABLE if hides_names else str(error)
            continue
        files += found
        if not found and path.suffix.lower() in (".json", ".xml", ".zip"):
            unknown.append(path.relative_to(listing.root).as_posix())
    if unknown:
        named = f"{len(unknown)} file(s)" if hides_names else few(unknown)
        listing.inform(f"{named}: not read, since they are in no known format of annotations")
    return files


def _explain_stray(drawing: Drawing, index: Index, path: Path) -> str:
    """Return why a drawing has no video: that cannot be read, or is not there."""
    named = Path((drawing.video or drawing.image).replace("\\", "/"))
    names = {stem(named), named.parent.name, *(parse_picture_name(stem(named)) or ())[:1]} - {""}
    for video, why in index.skipped.items():
        if stem(Path(video)) in names:
            return f"{drawing.file} has shapes on {named.name}, whose video cannot be read: {why}"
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


def _list_classes(drawings: Sequence[Drawing]) -> tuple[str, ...]:
    """Return the declared classes in the order of their files, then all others in alphabetical order."""
    declared = [name for classes in dict.fromkeys(drawing.classes for drawing in drawings) for name in classes]
    used = {shape.label for drawing in drawings for shape in drawing.shapes}
    return tuple(name for name in dict.fromkeys((*declared, *sorted(used))) if normalise_label(name) not in NO_CLASSES)
