"""Find videos of any supported kind to predict on, in no data set's layout; some may have masks next to them."""

import functools
import glob
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.pseudonyms import pseudonym
from medvid.formatting import counted
from medvid.media import frames
from medvid.settings.datasets import datasets_for
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case, Index
from medvid_core.data.readers.formats import format_spec
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.remedies import for_path
from medvid_standard.datasets.clips import Media, clips_of, join_folders, list_clips
from medvid_standard.datasets.folders import is_result, list_files, list_folders, require_folder
from medvid_standard.datasets.frame_order import in_frame_order
from medvid_standard.datasets.layouts.ovarian import list_frames
from medvid_standard.datasets.layouts.videos import LAYOUT, VideosConfig
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.lookalikes import masks_among
from medvid_standard.datasets.manifest_parts.manifest_rows import manifests_in
from medvid_standard.datasets.media import are_dicom, join_frames, locate_all, name_in
from medvid_standard.datasets.stills import STILLS, divide_stills
from medvid_standard.formats import series
from medvid_standard.formats.detect import clip_reader

Divide = Callable[[Media], list[Media]]
"""Returns the clips that a file or a folder of pictures holds."""


def index(root: Path | None, config: VideosConfig) -> Index:
    """List the videos of a folder and its subfolders, with or without masks next to them: see `listed`.

    Raises:
        DataError: there are no videos.
    """
    root = require_folder(root, LAYOUT)
    return listed(root, nested=True, divide=functools.partial(divide_stills, root=root, stills=config.stills))


def is_loose(path: Path, settings: Sequence[str]) -> bool:
    """Whether something is there whose layout no data set knows, and no setting ``dataset…`` needs one."""
    named = any(word.startswith("dataset") and not word.startswith("dataset.stills=") for word in settings)
    return not named and path.exists() and not datasets_for(registry(), path, needs_labels=False)


def find_loose(path: Path, stills: bool | None = None, chosen: Sequence[Path] = ()) -> Index:
    """List the videos at a path. Those in subfolders count if there are no others; else a note says so.

    ``stills`` is the setting ``dataset.stills``. For ``chosen``, see `listed`.
    """
    divide = functools.partial(divide_stills, root=_find_base(path), stills=stills)
    if chosen:
        return listed(path, divide=divide, chosen=chosen)
    inside = [] if _is_disc(path) or not path.is_dir() else _list_input_folders(path)
    suffixes = format_spec("video").suffixes + format_spec("nifti").suffixes
    inside = [folder for folder in inside if any(file.name.lower().endswith(suffixes) for file in folder.glob("*"))]
    try:
        found = listed(path, divide=divide)
    except DataError:
        if not inside:
            raise
        return listed(path, nested=True, divide=divide)
    note = f"the videos in {counted(len(inside), 'subfolder')} are left out; predict finds them with dataset=videos"
    return replace(found, notes=(note,)) if inside else found


def listed(
    path: Path,
    nested: bool = False,
    volumes: bool = False,
    divide: Divide = lambda media: [media],
    chosen: Sequence[Path] = (),
    by_recording: bool = True,
) -> Index:
    """List what is at a path: a video, DICOM or NIfTI file, a folder of frames, or a folder of any of these.

    Masks are no videos, see `masks_among`. On a disc from a hospital, or if only subfolders hold DICOM, the DICOM files
    of all subfolders are listed, and nothing else: a disc also holds the pictures of its viewer.

    DICOM files get pseudonyms, since exports name files and folders after patients. A pseudonym stands for the study
    and the path within ``path``, so it stays the same if the folder is moved.

    Args:
        path: where to look; it may hold wildcards.
        nested: whether to search subfolders, whose names become part of the ids. Images beside videos are then ignored.
        volumes: whether NRRD files count even if their folder has other clips.
        divide: returns the clips of a file or a folder of pictures.
        chosen: files, folders or patterns below ``path``; if there are any, only these are listed.
        by_recording: whether to divide folders of several recordings. If not, the caller does so later.

    Raises:
        DataError: nothing exists there, or nothing readable.
    """
    found, unreadable = _find(path, nested, volumes, divide, chosen)
    base = _find_base(path)
    cases, skipped, paths, groups = [], {}, {}, dict[str, str]()

    def conceal(file: Path, media: Media, study: str = "") -> str:
        part = media.label if media.origin == file else ""  # else the file tells the cine from the others
        frame = f"/{media.stored[0]}" if media.stored and media.label else ""
        name = pseudonym("file", f"{study}/{file.relative_to(base).as_posix()}{frame}")
        paths[name] = f"{file.absolute()} ({part})" if part else str(file.absolute())
        return name

    for case, media in found:
        if media.reader in series.DICOM_READERS:
            name = conceal(media.paths[0], media, case.study_uid)
            nameless = media.named(case.group_id) == case.case_id
            group = groups.setdefault(case.group_id, name) if nameless else case.group_id
            case = replace(case, case_id=name, group_id=group)
        cases.append(case)
    for name, (reason, media) in unreadable.items():
        if media.reader in series.DICOM_READERS:
            name = conceal(media.paths[0], media)
        elif (folder := path / name).is_dir() and any(clip_reader(clip) == "dicom" for clip in list_clips(folder)):
            name, reason = conceal(folder, media), "its folder cannot be read as one cine: give its files one by one"
        skipped[name] = reason
    if by_recording:
        cases = Listing(path, LAYOUT, skipped).divide(cases)
    return Index(cases=tuple(cases), outputs=(), skipped=skipped, paths=paths)


def _find(
    path: Path, nested: bool, volumes: bool = False, divide: Divide = lambda media: [media], chosen: Sequence[Path] = ()
) -> tuple[list[tuple[Case, Media]], dict[str, tuple[str, Media]]]:
    """Return the cases of `listed` under their own names, and why others cannot be read; each with its files."""
    disc, base = _is_disc(path), _find_base(path)
    if chosen or not path.exists():
        paths = list(dict.fromkeys(match for each in chosen or [path] for match in _match_pattern(each)))
        clips = [each for media in _list_chosen(paths, searches=bool(chosen)) for each in divide(media)]
    elif path.is_file():
        clips = locate_all(path.parent, path.name)
    elif not nested and not disc and list_files(path, frames.SUFFIXES):
        clips = divide(_of_frames(path))
        return [(media.case(name_in(path, media) if media.is_still else path.name), media) for media in clips], {}
    else:
        clips = [] if disc else list(_videos(path, nested, volumes))
        if all(media.reader in series.DICOM_READERS and media.paths[0].parent != path for media in clips):
            clips = [media for media in _videos(path, nested=True) if media.reader in series.DICOM_READERS]
        if not (clips or disc or volumes):
            clips = list(_videos(path, nested, volumes=True))
        clips = [each for media in clips for each in divide(media)]
    clips = join_folders(clips)
    if not clips:
        raise DataError(
            f"{path} holds no video and no folder of frames to predict on. Give a video (such as MP4, AVI, DICOM or "
            "NIfTI), or its folder."
        )
    found, skipped = [], {}
    for media in clips:
        of_frames = media.reader == "frames" and not path.is_file() and not media.is_still and media.origin != base
        inside = (media.paths[0].parent if of_frames else media.origin).relative_to(base).as_posix()
        try:
            found.append((media.case(inside if of_frames else name_in(base, media)), media))
        except DataError as error:
            if len(clips) == 1 and media.origin == path:
                raise
            skipped[media.named(inside)] = str(error), media
    return found, skipped


def _find_base(path: Path) -> Path:
    """Return the folder from which the clips at a path are named: the last part of it that is a folder."""
    return next((folder for folder in (path, *path.parents) if folder.is_dir()), path)


def _match_pattern(pattern: Path) -> list[Path]:
    """Return what a path names, which may hold wildcards. Windows' shells do not expand these."""
    if pattern.exists():
        return [pattern]
    base = _find_base(pattern)
    names = glob.glob(str(pattern.relative_to(base)), root_dir=base, recursive=True)
    if not names:
        raise DataError(f"There is no file or folder {pattern} to predict on. {for_path(pattern, 'Check the path.')}")
    return [base / name for name in names]


def _list_chosen(paths: Sequence[Path], searches: bool) -> list[Media]:
    """Return the clips among some paths. Pictures and folders of videos count if it ``searches``, or finds no other."""
    paths = sorted(paths, key=lambda path: natural_key(str(path)))
    masks = masks_among(paths)
    files = [path for path in paths if path.is_file() and clip_reader(path) and path not in masks]
    folders = [path for path in paths if path.is_dir() and list_files(path, frames.SUFFIXES) and path not in masks]
    clips = [*clips_of(files), *map(_of_frames, folders)]
    pictures: dict[Path, list[Path]] = {}
    for path in paths if searches or not clips else ():
        if path in masks or path in folders or is_result(path):
            continue
        if manifests_in(path):
            raise DataError(f"{path} has a manifest, which is not read beside other paths. Give it alone.")
        if path.is_dir():
            clips += _videos(path, nested=True)
        elif path.suffix.lower() in frames.SUFFIXES:
            pictures.setdefault(path.parent, []).append(path)
    for own in pictures.values():
        is_still = len(own) == 1
        clips.append(
            Media("frames", tuple(in_frame_order(own)), is_still=is_still, notes=(STILLS,) if is_still else ())
        )
    return list(dict.fromkeys(clips))


def _videos(folder: Path, nested: bool, volumes: bool = False, above: tuple[Path, ...] = ()) -> Iterator[Media]:
    """Yield the clips and folders of frames that are not masks, subfolders last; circular links are not followed."""
    here = folder.resolve()
    if here in above:
        return
    folders, files = _list_input_folders(folder), list_clips(folder, volumes)
    of_frames: dict[Path, list[Media]] = {}
    for inside in folders:
        if not list_files(inside, frames.SUFFIXES):
            clips = _dicom_in(inside)
            if any(media.origin == inside for media in clips):
                of_frames[inside] = clips
        elif not (nested and list_clips(inside, volumes)):
            of_frames[inside] = [_of_frames(inside)]
    masks = masks_among([*files, *folders])
    yield from clips_of([file for file in files if file not in masks])
    for inside, clips in of_frames.items():
        if inside not in masks:
            yield from clips
    for inside in folders if nested else ():
        if inside not in masks and (inside not in of_frames or of_frames[inside][0].reader != "frames"):
            found = _videos(inside, nested, volumes, (*above, here))
            yield from (media for media in found if inside not in of_frames or media.paths[0].parent != inside)


def _list_input_folders(folder: Path) -> list[Path]:
    """List the subfolders, except those of earlier results, whose overlays would pass for videos."""
    return [inside for inside in list_folders(folder) if not is_result(inside)]


def _dicom_in(folder: Path) -> list[Media]:
    """Return the clips of a folder if all are DICOM."""
    files = list_clips(folder)
    return clips_of(files) if are_dicom(files) else []


def _of_frames(folder: Path) -> Media:
    """Return the images of a folder as a clip."""
    files = list_frames(folder) or list_files(folder, frames.SUFFIXES)
    masks = masks_among(files)
    return join_frames(folder, [file for file in files if file not in masks] or files)


def _is_disc(path: Path) -> bool:
    """Whether this is a disc from a hospital, or a copy of one."""
    return path.is_dir() and any(inside.name.upper() == "DICOMDIR" for inside in path.iterdir())
