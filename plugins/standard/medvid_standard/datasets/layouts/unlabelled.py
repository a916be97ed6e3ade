"""Find videos of any supported format for prediction, in folders that follow no data set's layout.

Such videos are called *loose*. Masks that lie next to them are recognised and skipped.
"""

import functools
import glob
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.cohort.pseudonyms import pseudonym
from medvid.formatting import counted
from medvid.media import frames
from medvid.settings.datasets import find_matching_datasets
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case, Index
from medvid_core.data.readers.formats import get_format_spec
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_core.remedies import advise_on_path
from medvid_standard.datasets.clips import Media, group_into_clips, join_folders, list_clips
from medvid_standard.datasets.folders import is_output_folder, list_files, list_folders, require_folder
from medvid_standard.datasets.frame_order import sort_frame_paths
from medvid_standard.datasets.layouts.ovarian import list_frames
from medvid_standard.datasets.layouts.videos import LAYOUT, VideosConfig
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.datasets.media import are_dicom, get_relative_name, join_frames, locate_all
from medvid_standard.datasets.stills import STILLS, divide_stills
from medvid_standard.formats import series
from medvid_standard.formats.detect import clip_reader

Divide = Callable[[Media], list[Media]]
"""A function that divides a file or a folder of images into clips, for example one per still."""


def index(root: Path | None, config: VideosConfig) -> Index:
    """List the videos of a folder and its subfolders, with or without masks next to them: see `list_videos_at`.

    Raises:
        DataError: there are no videos.
    """
    root = require_folder(root, LAYOUT)
    return list_videos_at(root, nested=True, divide=functools.partial(divide_stills, root=root, stills=config.stills))


def has_no_layout(path: Path, settings: Sequence[str]) -> bool:
    """Return whether a path exists, matches no data set's layout, and no ``dataset…`` setting requires a layout."""
    has_dataset_setting = any(
        setting.startswith("dataset") and not setting.startswith("dataset.stills=") for setting in settings
    )
    return (
        not has_dataset_setting and path.exists() and not find_matching_datasets(registry(), path, needs_labels=False)
    )


def find_loose(path: Path, stills: bool | None = None, chosen: Sequence[Path] = ()) -> Index:
    """List the videos at a path. Subfolders are searched only if there are no others; otherwise a note mentions them.

    ``stills`` is the setting ``dataset.stills``. For ``chosen``, see `list_videos_at`.
    """
    divide = functools.partial(divide_stills, root=_find_base(path), stills=stills)
    if chosen:
        return list_videos_at(path, divide=divide, chosen=chosen)
    subfolders = [] if _is_disc(path) or not path.is_dir() else _list_input_folders(path)
    suffixes = get_format_spec("video").suffixes + get_format_spec("nifti").suffixes
    subfolders = [
        folder for folder in subfolders if any(file.name.lower().endswith(suffixes) for file in folder.glob("*"))
    ]
    try:
        video_index = list_videos_at(path, divide=divide)
    except DataError:
        if not subfolders:
            raise
        return list_videos_at(path, nested=True, divide=divide)
    note = f"the videos in {counted(len(subfolders), 'subfolder')} are left out; predict finds them with dataset=videos"
    return replace(video_index, notes=(note,)) if subfolders else video_index


def list_videos_at(
    path: Path,
    nested: bool = False,
    volumes: bool = False,
    divide: Divide = lambda media: [media],
    chosen: Sequence[Path] = (),
    by_recording: bool = True,
) -> Index:
    """List the clips at a path: a video, DICOM or NIfTI file, a folder of frames, or a folder of any of these.

    Masks are skipped, see `find_masks_among`. On a disc from a hospital, or if only subfolders hold DICOM, the DICOM
    files of all subfolders are listed, and nothing else: a disc also holds the images of its viewer program.

    DICOM files get pseudonyms, since exports name files and folders after patients. A pseudonym stands for the study
    and the path within ``path``, so it stays the same if the folder is moved.

    Args:
        path: where to look; it may hold wildcards.
        nested: whether to search subfolders, whose names become part of the ids. Images beside videos are then ignored.
        volumes: whether NRRD files count even if their folder has other clips.
        divide: divides a file or a folder of images into clips.
        chosen: files, folders or patterns below ``path``; if there are any, only these are listed.
        by_recording: whether to divide folders of several recordings. If not, the caller does so later.

    Raises:
        DataError: nothing exists there, or nothing readable.
    """
    readable, unreadable = _find_cases(path, nested, volumes, divide, chosen)
    base = _find_base(path)
    cases = []
    skipped = {}
    paths = {}  # pseudonym → real path
    groups: dict[str, str] = {}

    def pseudonymise(file: Path, media: Media, study: str = "") -> str:
        label = media.label if media.origin == file else ""  # otherwise the file name identifies the cine
        frame = f"/{media.stored[0]}" if media.stored and media.label else ""
        name = pseudonym("file", f"{study}/{file.relative_to(base).as_posix()}{frame}")
        paths[name] = f"{file.absolute()} ({label})" if label else str(file.absolute())
        return name

    for case, media in readable:
        if media.reader in series.DICOM_READERS:
            name = pseudonymise(media.paths[0], media, case.study_uid)
            has_no_patient = media.format_name(case.group_id) == case.case_id
            group = groups.setdefault(case.group_id, name) if has_no_patient else case.group_id
            case = replace(case, case_id=name, group_id=group)
        cases.append(case)
    for name, (reason, media) in unreadable.items():
        if media.reader in series.DICOM_READERS:
            name = pseudonymise(media.paths[0], media)
        elif (folder := path / name).is_dir() and any(clip_reader(clip) == "dicom" for clip in list_clips(folder)):
            name = pseudonymise(folder, media)
            reason = "its folder cannot be read as one cine: give its files one by one"
        skipped[name] = reason
    if by_recording:
        cases = Listing(path, LAYOUT, skipped).divide(cases)
    return Index(cases=tuple(cases), outputs=(), skipped=skipped, paths=paths)


def _find_cases(
    path: Path, nested: bool, volumes: bool = False, divide: Divide = lambda media: [media], chosen: Sequence[Path] = ()
) -> tuple[list[tuple[Case, Media]], dict[str, tuple[str, Media]]]:
    """Return the readable cases, not yet pseudonymised, and the error of each unreadable clip, with their files."""
    disc = _is_disc(path)
    base = _find_base(path)
    if chosen or not path.exists():
        paths = list(dict.fromkeys(match for pattern in chosen or [path] for match in _match_pattern(pattern)))
        clips = [clip for media in _list_chosen(paths, is_explicit=bool(chosen)) for clip in divide(media)]
    elif path.is_file():
        clips = locate_all(path.parent, path.name)
    elif not nested and not disc and list_files(path, frames.SUFFIXES):
        clips = divide(_make_frames_clip(path))
        return [
            (media.case(get_relative_name(path, media) if media.is_still else path.name), media) for media in clips
        ], {}
    else:
        clips = [] if disc else list(_walk_clips(path, nested, volumes))
        if all(media.reader in series.DICOM_READERS and media.paths[0].parent != path for media in clips):
            clips = [media for media in _walk_clips(path, nested=True) if media.reader in series.DICOM_READERS]
        if not (clips or disc or volumes):
            clips = list(_walk_clips(path, nested, volumes=True))
        clips = [clip for media in clips for clip in divide(media)]
    clips = join_folders(clips)
    if not clips:
        raise DataError(
            f"{path} holds no video and no folder of frames to predict on. Give a video (such as MP4, AVI, DICOM or "
            "NIfTI), or its folder."
        )
    readable = []
    skipped = {}
    for media in clips:
        is_frame_folder = (
            media.reader == "frames" and not path.is_file() and not media.is_still and media.origin != base
        )
        relative_path = (media.paths[0].parent if is_frame_folder else media.origin).relative_to(base).as_posix()
        try:
            readable.append((media.case(relative_path if is_frame_folder else get_relative_name(base, media)), media))
        except DataError as error:
            if len(clips) == 1 and media.origin == path:
                raise
            skipped[media.format_name(relative_path)] = str(error), media
    return readable, skipped


def _find_base(path: Path) -> Path:
    """Return the folder to which the names of clips are relative: the path itself or its nearest existing ancestor."""
    return next((folder for folder in (path, *path.parents) if folder.is_dir()), path)


def _match_pattern(pattern: Path) -> list[Path]:
    """Return the paths that match a pattern. Wildcards are expanded here, because Windows' shells do not."""
    if pattern.exists():
        return [pattern]
    base = _find_base(pattern)
    names = glob.glob(str(pattern.relative_to(base)), root_dir=base, recursive=True)
    if not names:
        raise DataError(
            f"There is no file or folder {pattern} to predict on. {advise_on_path(pattern, 'Check the path.')}"
        )
    return [base / name for name in names]


def _list_chosen(paths: Sequence[Path], is_explicit: bool) -> list[Media]:
    """Return the clips among some paths.

    Single images and folders of videos count only if the user chose these paths explicitly, or there are no clips.
    """
    paths = sorted(paths, key=lambda path: natural_key(str(path)))
    masks = find_masks_among(paths)
    files = [path for path in paths if path.is_file() and clip_reader(path) and path not in masks]
    folders = [path for path in paths if path.is_dir() and list_files(path, frames.SUFFIXES) and path not in masks]
    clips = [*group_into_clips(files), *map(_make_frames_clip, folders)]
    images_by_folder: dict[Path, list[Path]] = {}
    if clips and not is_explicit:
        return list(dict.fromkeys(clips))
    for path in paths:
        if path in masks or path in folders or is_output_folder(path):
            continue
        if find_manifests(path):
            raise DataError(f"{path} has a manifest, which is not read beside other paths. Give it alone.")
        if path.is_dir():
            clips += _walk_clips(path, nested=True)
        elif path.suffix.lower() in frames.SUFFIXES:
            images_by_folder.setdefault(path.parent, []).append(path)
    for images in images_by_folder.values():
        is_still = len(images) == 1
        clips.append(
            Media("frames", tuple(sort_frame_paths(images)), is_still=is_still, notes=(STILLS,) if is_still else ())
        )
    return list(dict.fromkeys(clips))


def _walk_clips(folder: Path, nested: bool, volumes: bool = False, ancestors: tuple[Path, ...] = ()) -> Iterator[Media]:
    """Yield the clips and folders of frames that are not masks, subfolders last; circular links are not followed."""
    resolved = folder.resolve()
    if resolved in ancestors:
        return
    folders = _list_input_folders(folder)
    files = list_clips(folder, volumes)
    frame_folders: dict[Path, list[Media]] = {}
    for subfolder in folders:
        if not list_files(subfolder, frames.SUFFIXES):
            clips = _list_dicom_clips(subfolder)
            if any(media.origin == subfolder for media in clips):
                frame_folders[subfolder] = clips
        elif not (nested and list_clips(subfolder, volumes)):
            frame_folders[subfolder] = [_make_frames_clip(subfolder)]
    masks = find_masks_among([*files, *folders])
    yield from group_into_clips([file for file in files if file not in masks])
    for subfolder, clips in frame_folders.items():
        if subfolder not in masks:
            yield from clips
    if not nested:
        return
    for subfolder in folders:
        if subfolder not in masks and (
            subfolder not in frame_folders or frame_folders[subfolder][0].reader != "frames"
        ):
            nested_clips = _walk_clips(subfolder, nested, volumes, (*ancestors, resolved))
            yield from (
                media for media in nested_clips if subfolder not in frame_folders or media.paths[0].parent != subfolder
            )


def _list_input_folders(folder: Path) -> list[Path]:
    """List the subfolders, except those of earlier results, whose overlays would pass for videos."""
    return [subfolder for subfolder in list_folders(folder) if not is_output_folder(subfolder)]


def _list_dicom_clips(folder: Path) -> list[Media]:
    """Return the clips of a folder if all are DICOM."""
    files = list_clips(folder)
    return group_into_clips(files) if are_dicom(files) else []


def _make_frames_clip(folder: Path) -> Media:
    """Return the images of a folder as a clip."""
    files = list_frames(folder) or list_files(folder, frames.SUFFIXES)
    masks = find_masks_among(files)
    return join_frames(folder, [file for file in files if file not in masks] or files)


def _is_disc(path: Path) -> bool:
    """Return whether this is a disc from a hospital, or a copy of one."""
    return path.is_dir() and any(entry.name.upper() == "DICOMDIR" for entry in path.iterdir())
