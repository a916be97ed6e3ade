"""List the videos at a path, for data without annotations and without the folder structure of a known data set.

This is how ``predict`` reads whatever file, folder or wildcard pattern it is given. For example:

```text
clinic/
    a.mp4                   → case "a"
    a_mask.mp4              skipped: it is the mask of a.mp4
    b/0001.png, 0002.png    → case "b": a folder of images is one video
    smith.dcm               → a case with a pseudonym, since the name of a DICOM file may identify the patient
    2024/c.mp4              → case "2024/c", but only if subfolders are searched (``nested``)
```

`list_videos_at` works in three steps:

1. It groups the files into *clips*. A clip (`Media`) is the file or files of one video, not yet read. The module
   `clip_search` does this for folders, and `clip_patterns` for wildcard patterns.
2. It reads the header of each clip, which gives a `Case`. An unreadable clip is skipped, and the reason is recorded.
3. It replaces the names of DICOM clips with pseudonyms.

Terms:

- A *disc* is a hospital's export of DICOM files, such as a CD, and is recognised by its file ``DICOMDIR``.
- A *still* is an image that is a case of its own, rather than a frame of a video.
- The *base* of a path (`find_base`) is the folder to which the names of cases are relative.
- A clip's ``origin`` is its only file, or the folder of its files. Its ``label``, such as ``slice-03``, tells it apart
  from other clips of that origin.
"""

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.pseudonyms import pseudonym
from medvid.formatting import counted
from medvid.media import frames
from medvid.settings.datasets import find_matching_datasets
from medvid_core.data.cases import Case, Index
from medvid_core.data.readers.formats import get_format_spec
from medvid_core.errors import DataError
from medvid_core.plugins import registry
from medvid_standard.datasets.clip_fragments import join_folders
from medvid_standard.datasets.clips import Media, list_clips
from medvid_standard.datasets.folders import list_files, require_folder
from medvid_standard.datasets.layouts.clip_patterns import find_base, list_matching_clips, list_selected_clips
from medvid_standard.datasets.layouts.clip_search import (
    is_dicom,
    list_input_folders,
    list_nested_dicom_clips,
    make_frames_clip,
    search_folder,
)
from medvid_standard.datasets.layouts.videos import LAYOUT, VideosConfig
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.media import get_relative_name, locate_all
from medvid_standard.datasets.stills import divide_stills
from medvid_standard.formats.detect import clip_reader

Divide = Callable[[Media], list[Media]]
"""A function that may divide a clip into several, such as a folder of unrelated images into one clip per image."""


def _keep_whole(clip: Media) -> list[Media]:
    return [clip]


class _ReadableClip(NamedTuple):
    case: Case
    clip: Media


class _UnreadableClip(NamedTuple):
    reason: str
    clip: Media


def index(root: Path | None, config: VideosConfig) -> Index:
    """List the videos of a folder and its subfolders, ignoring any masks next to them. See `list_videos_at`.

    Raises:
        DataError: there are no videos.
    """
    root = require_folder(root, LAYOUT)
    return list_videos_at(root, nested=True, divide=functools.partial(divide_stills, root=root, stills=config.stills))


def has_no_layout(path: Path, settings: Sequence[str]) -> bool:
    """Return whether a path must be read as plain videos: it exists, but is laid out like no known data set.

    This is never so if the ``key=value`` settings choose or configure a data set. ``dataset.stills`` does not count,
    because it also applies to plain videos.
    """
    has_dataset_setting = any(
        setting.startswith("dataset") and not setting.startswith("dataset.stills=") for setting in settings
    )
    if has_dataset_setting or not path.exists():
        return False
    return not find_matching_datasets(registry(), path, needs_labels=False)


def find_loose(path: Path, stills: bool | None = None, chosen: Sequence[Path] = ()) -> Index:
    """List the *loose* videos at a path, which are those that belong to no known data set.

    Videos in subfolders are listed only if the folder itself has none. Otherwise a note reports that they are skipped.

    Args:
        path: a file, a folder or a wildcard pattern.
        stills: whether the images of a folder are unrelated, rather than the frames of a video. None infers it.
        chosen: files, folders or patterns below ``path``; if there are any, only these are listed.
    """
    divide = functools.partial(divide_stills, root=find_base(path), stills=stills)
    if chosen:
        return list_videos_at(path, divide=divide, selected_paths=chosen)
    subfolders = _list_subfolders_with_videos(path)
    if not subfolders:
        return list_videos_at(path, divide=divide)
    try:
        top_level_index = list_videos_at(path, divide=divide)
    except DataError:  # the folder itself has no videos
        return list_videos_at(path, nested=True, divide=divide)
    note = f"The videos in {counted(len(subfolders), 'subfolder')} are skipped; predict finds them with dataset=videos."
    return replace(top_level_index, notes=(note,))


def _list_subfolders_with_videos(path: Path) -> list[Path]:
    """List the subfolders that directly hold a video or NIfTI file. A disc has none, as it is always read whole."""
    if _is_disc(path) or not path.is_dir():
        return []
    suffixes = get_format_spec("video").suffixes + get_format_spec("nifti").suffixes
    return [
        folder
        for folder in list_input_folders(path)
        if any(file.name.lower().endswith(suffixes) for file in folder.glob("*"))
    ]


def list_videos_at(
    path: Path,
    nested: bool = False,
    volumes: bool = False,
    divide: Divide = _keep_whole,
    selected_paths: Sequence[Path] = (),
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
        volumes: whether NRRD files are listed even if there are other clips. They are often working copies of those.
        divide: divides a file or a folder of images into clips.
        selected_paths: files, folders or patterns below ``path``; if there are any, only these are listed.
        by_recording: whether a folder with the frames of several recordings, such as ``left_1.png`` and
            ``right_1.png``, gives one case per recording. If not, the caller must divide it, see `Listing.divide`.

    Raises:
        DataError: nothing exists there, or nothing readable.
    """
    readable, unreadable = _find_cases(path, nested, volumes, divide, selected_paths)
    pseudonymiser = _DicomPseudonymiser(find_base(path))
    cases = [pseudonymiser.rename_case(case, clip) for case, clip in readable]
    skipped = _list_skipped(unreadable, path, pseudonymiser)
    if by_recording:
        listing = Listing(path, LAYOUT, skipped=skipped)
        cases = listing.divide(cases)  # adds the cases that it cannot divide to `skipped`
    return Index(cases=tuple(cases), outputs=(), skipped=skipped, paths=pseudonymiser.real_paths)


def _list_skipped(
    unreadable: Mapping[str, _UnreadableClip], path: Path, pseudonymiser: _DicomPseudonymiser
) -> dict[str, str]:
    """Return name → reason for the unreadable clips. DICOM files, and folders that hold any, get pseudonyms."""
    skipped = {}
    for name, (reason, clip) in unreadable.items():
        if is_dicom(clip):
            file_pseudonym = pseudonymiser.make_pseudonym(clip.paths[0], clip)
            skipped[file_pseudonym] = reason
        elif _is_folder_with_dicom(path / name):
            folder_pseudonym = pseudonymiser.make_pseudonym(path / name, clip)
            skipped[folder_pseudonym] = "its folder cannot be read as one cine: give its files one by one"
        else:
            skipped[name] = reason
    return skipped


class _DicomPseudonymiser:
    """A generator of pseudonyms for the DICOM clips below one folder.

    Attributes:
        real_paths: each pseudonym made so far → the absolute path that it stands for.
    """

    def __init__(self, base: Path) -> None:
        self.real_paths: dict[str, str] = {}
        self._base = base
        self._group_pseudonyms: dict[str, str] = {}

    def rename_case(self, case: Case, clip: Media) -> Case:
        """Return a DICOM case with a pseudonym as its id, and any other case unchanged."""
        if not is_dicom(clip):
            return case
        case_id = self.make_pseudonym(clip.paths[0], clip, case.study_uid)
        is_group_a_file_name = clip.format_name(case.group_id) == case.case_id
        if not is_group_a_file_name:
            return replace(case, case_id=case_id)
        # The header names no patient, so the group is the name of the file, which must be hidden too.
        # All slices of that file share the pseudonym of the first as their group.
        group_id = self._group_pseudonyms.setdefault(case.group_id, case_id)
        return replace(case, case_id=case_id, group_id=group_id)

    def make_pseudonym(self, path: Path, clip: Media, study_uid: str = "") -> str:
        """Return the pseudonym of a clip, given its first file or its folder, and record it in `real_paths`."""
        identity = f"{study_uid}/{path.relative_to(self._base).as_posix()}"
        if clip.frame_indices and clip.label:  # the slices of one file differ in the index of their first frame
            identity += f"/{clip.frame_indices[0]}"
        name = pseudonym("file", identity)
        is_one_of_several_in_path = bool(clip.label) and clip.origin == path
        label_suffix = f" ({clip.label})" if is_one_of_several_in_path else ""
        self.real_paths[name] = f"{path.absolute()}{label_suffix}"
        return name


def _find_cases(
    path: Path,
    nested: bool,
    volumes: bool = False,
    divide: Divide = _keep_whole,
    selected_paths: Sequence[Path] = (),
) -> tuple[list[_ReadableClip], dict[str, _UnreadableClip]]:
    """Return the readable clips, and the unreadable ones by name. The arguments are those of `list_videos_at`."""
    is_on_disc = _is_disc(path)
    if selected_paths:
        clips = _divide_all(list_selected_clips(selected_paths), divide)
    elif not path.exists():  # a wildcard pattern
        clips = _divide_all(list_matching_clips(path), divide)
    elif path.is_file():
        clips = locate_all(path.parent, path.name)
    elif is_on_disc:
        clips = _divide_all(list_nested_dicom_clips(path), divide)
    elif not nested and _has_images(path):
        return _read_image_folder(path, divide), {}  # with no unreadable clips: an error is raised instead
    else:
        clips = _divide_all(search_folder(path, nested, volumes), divide)
    clips = join_folders(clips)
    if not clips:
        raise DataError(
            f"{path} holds no video and no folder of frames to predict on. Give a video (such as MP4, AVI, DICOM or "
            "NIfTI), or its folder."
        )
    return _read_headers(clips, path)


def _divide_all(clips: Sequence[Media], divide: Divide) -> list[Media]:
    return [divided_clip for clip in clips for divided_clip in divide(clip)]


def _read_image_folder(folder: Path, divide: Divide) -> list[_ReadableClip]:
    """Return the images of a folder as one case named after the folder, or as one case per still."""
    readable = []
    for clip in divide(make_frames_clip(folder)):
        name = get_relative_name(folder, clip) if clip.is_still else folder.name
        readable.append(_ReadableClip(clip.case(name), clip))
    return readable


def _read_headers(clips: Sequence[Media], path: Path) -> tuple[list[_ReadableClip], dict[str, _UnreadableClip]]:
    """Make a case of each clip that was found at a path. Return the readable clips, and the unreadable ones by name.

    Raises:
        DataError: the path itself is the only clip, and is unreadable.
    """
    base = find_base(path)
    readable = []
    unreadable = {}
    for clip in clips:
        # Frames are named after their folder, even if it holds only one image.
        is_image_sequence = clip.reader == "frames" and not clip.is_still
        is_frame_folder = is_image_sequence and not path.is_file() and clip.origin != base
        location = clip.paths[0].parent if is_frame_folder else clip.origin
        relative_path = location.relative_to(base).as_posix()
        try:
            case = clip.case(relative_path if is_frame_folder else get_relative_name(base, clip))
        except DataError as error:
            if len(clips) == 1 and clip.origin == path:
                raise
            unreadable[clip.format_name(relative_path)] = _UnreadableClip(str(error), clip)
        else:
            readable.append(_ReadableClip(case, clip))
    return readable, unreadable


def _has_images(folder: Path) -> bool:
    return bool(list_files(folder, frames.SUFFIXES))


def _is_folder_with_dicom(path: Path) -> bool:
    return path.is_dir() and any(clip_reader(file) == "dicom" for file in list_clips(path))


def _is_disc(path: Path) -> bool:
    """Return whether this is a disc from a hospital, or a copy of one."""
    return path.is_dir() and any(entry.name.upper() == "DICOMDIR" for entry in path.iterdir())
