"""Find the clips that a path refers to, such as the path in a cell of a manifest.

| path | clips |
| --- | --- |
| ``a.mp4``, ``a.dcm``, ``a.nii`` | the file; one clip per slice if it has several |
| ``a/`` or ``a/*.png``, with images | one, whose frames are the images |
| ``a/`` or ``a/*.dcm``, with DICOM frames | one per *cine*, which is the time series of one slice |

A clip is a `Media`: the files of one video, not yet read. `locate_all` and `locate` find clips. Files that exist but
form no valid clip give a `Media` with an ``error_message``, here called its *fault*.
"""

import glob
import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.media import frames as frame_files
from medvid.media.formats import list_clip_suffixes, strip_media_suffix
from medvid.system.file_names import natural_key
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.auxiliary_streams import drop_other_streams
from medvid_standard.datasets.cine_lookup import FrameInFile, find_cine_with_frame
from medvid_standard.datasets.clips import Media, convert_cine, group_into_clips, list_clips
from medvid_standard.datasets.folders import is_fan_mask, list_files, list_folders
from medvid_standard.datasets.frame_order import sort_frame_paths
from medvid_standard.datasets.listing import BESIDE_CINE
from medvid_standard.formats import cines, dicom, series
from medvid_standard.formats.detect import clip_reader, reader_by_name

_FRAME_SELECTOR = re.compile(r"frame-(?P<number>[0-9]{1,9})(?:-up-(?P<levels>[0-9]{1,2}))?")  # "frame-7-up-1"


def locate(base: Path, path_text: str) -> Media:
    """Find the one clip that a path names, see `locate_all`.

    Raises:
        DataError: as there, or if the path holds several cines.
    """
    clips = locate_all(base, path_text)
    if len(clips) > 1:
        raise DataError(
            f"{base / path_text} holds {len(clips)} cines ({join_truncated([media.label for media in clips])}), "
            "where one is needed: give the files of one slice, or use predict, which takes them all"
        )
    return clips[0]


def locate_all(base: Path, text: str, cine: str = "", *, masks: str = "") -> list[Media]:
    """Find the clips that a path names: one, unless it is DICOM or NIfTI with several slices or series.

    Args:
        base: what a relative path starts from.
        text: a video, DICOM or NIfTI file, an image, or a folder or glob of images or of DICOM frames.
        cine: selects one of several cines. It is a label, such as ``slice-03``, or ``frame-N`` for the cine that
            contains the Nth frame of the DICOM file. The other frames of that cine are searched for in the file's
            folder. With ``frame-N-up-K``, the search starts K folders higher and includes all subfolders.
        masks: the file or glob of its masks, which are no frames if they lie in the clip's folder.

    Raises:
        DataError: if nothing exists there, it is none of these, or it has no such cine.
    """
    selector = _FRAME_SELECTOR.fullmatch(cine)
    if selector and (base / text).is_file():
        frame = FrameInFile(base / text, frame_index=int(selector["number"]) - 1)
        return [find_cine_with_frame(frame, levels_up=int(selector["levels"] or 0))]
    clips = _find_clips_at(base, text, masks)
    if not cine or len(clips) == 1:
        return clips
    if matches := [media for media in clips if media.label == cine.lower()]:
        return matches
    raise DataError(f"{base / text} has no cine {cine!r}, but {join_truncated([media.label for media in clips], 20)}")


def _find_clips_at(base: Path, text: str, masks: str) -> list[Media]:
    """Return all clips at a file, folder or glob; see `locate_all`."""
    path = base / text
    if reader_by_name(text) == "video" and os.path.isfile(path):  # a shortcut: a manifest may list a million
        return [Media("video", (path,))]
    if path.is_dir():
        return _find_clips_in_folder(path, base, masks)
    if path.is_file():
        return _group_files([path])
    if not glob.has_magic(text):
        raise DataError(f"there is no file or folder {path}")
    paths = expand_glob(base, text)
    if not paths:
        raise DataError(f"no file matches {path}")
    return _group_files([path for path in paths if path.is_file() and not is_fan_mask(path)])


def expand_glob(base: Path, pattern: str) -> list[Path]:
    """Return the paths that match a pattern, which may be relative to ``base``, in natural order."""
    return [base / name for name in sorted(glob.glob(pattern, root_dir=base), key=natural_key)]


def _find_clips_in_folder(folder: Path, base: Path, masks: str) -> list[Media]:
    """Return the images of a folder as one clip, or else the DICOM cines in it or in its direct subfolders."""
    images = list_files(folder, frame_files.SUFFIXES)
    are_masks_in_folder = masks and (base / masks).parent == folder
    if are_masks_in_folder:
        mask_files = {base / masks, *(base / name for name in glob.glob(masks, root_dir=base))}
        images = sort_frame_paths([image for image in images if image not in mask_files])
    if images:
        return [Media("frames", tuple(drop_other_streams(images)))]
    files = list_clips(folder) or [file for subfolder in list_folders(folder) for file in list_clips(subfolder)]
    if not files:
        raise DataError(f"the folder {folder} holds no images ({', '.join(frame_files.SUFFIXES)})")
    if dicom_clips := _group_dicom_files(files):
        return dicom_clips
    example = files[0].relative_to(folder).as_posix()
    raise DataError(f"the folder {folder} holds no images, but {len(files)} file(s) of clips: name {example} itself")


def _group_files(paths: list[Path]) -> list[Media]:
    """Return the clips in these files, which must be images, exactly one file with a clip, or DICOM frames."""
    if len(paths) == 1 and clip_reader(paths[0]):
        return group_into_clips(paths)
    if paths and {path.suffix.lower() for path in paths} <= set(frame_files.SUFFIXES):
        return [Media("frames", tuple(sort_frame_paths(paths)))]
    if dicom_clips := _group_dicom_files(paths):
        return dicom_clips
    if len(paths) == 1:
        suffixes = ", ".join((*list_clip_suffixes(), *frame_files.SUFFIXES))
        raise DataError(f"{paths[0]} is of unknown type (known endings: {suffixes})")
    raise DataError(
        f"{len(paths)} files are named, and not all of them are images or frames of a cine "
        f"(first: {', '.join(map(str, paths[:1]))})"
    )


def _group_dicom_files(paths: list[Path]) -> list[Media]:
    """Group DICOM files that were given together into cines; empty if one of them is a video of another kind.

    Single frames and static volumes are dropped. If nothing else is there, the result is a clip with a fault.
    """
    if any(clip_reader(path) != "dicom" for path in paths):
        return []
    all_cines, files_in_no_cine = series.arrange(paths, pool_all_files=True)
    if any(map(_is_video, files_in_no_cine)):
        return []
    moving_cines = [cine for cine in all_cines if cine.fault not in (cines.SINGLE_FRAME_FAULT, cines.VOLUME_FAULT)]
    if not moving_cines:
        return _make_faulty_clip(all_cines, paths)

    clips = [convert_cine(cine) for cine in moving_cines]
    are_other_files_masks = all(dicom.is_segmentation(str(path)) for path in files_in_no_cine)
    are_all_files_used = are_other_files_masks and len(moving_cines) == len(all_cines)
    if are_all_files_used:
        return clips
    return [replace(clip, notes=(*clip.notes, BESIDE_CINE)) for clip in clips]


def _make_faulty_clip(static_cines: Sequence[cines.Cine], paths: Sequence[Path]) -> list[Media]:
    """Return one clip whose fault says that the files are unrelated frames or a volume; none if they are neither."""
    are_unrelated_frames = len(static_cines) > 1 and all(
        cine.fault == cines.SINGLE_FRAME_FAULT for cine in static_cines
    )
    if are_unrelated_frames:
        return [Media(series.READER, tuple(paths), error_message=cines.UNRELATED_FAULT)]
    volumes = [replace(convert_cine(cine), label="") for cine in static_cines if cine.fault == cines.VOLUME_FAULT]
    return volumes[:1]


def _is_video(path: Path) -> bool:
    """Return whether a DICOM file is readable, and no segmentation."""
    try:
        dicom.probe(str(path))
    except DataError:
        return False
    return not dicom.is_segmentation(str(path))


def join_frames(folder: Path, frames: Sequence[Path]) -> Media:
    """Return some images of a folder as a clip. It has a fault if the folder also holds clips, which would be lost."""
    fault = ""
    if clips := list_clips(folder):
        images = list_files(folder, frame_files.SUFFIXES)
        fault = (
            f"{folder} holds {len(images)} image(s) (first: {images[0].name}) and {len(clips)} video(s) (first: "
            f"{clips[0].name}): neither one case of frames nor a folder of videos. Move one kind elsewhere."
        )
    return Media("frames", tuple(drop_other_streams(frames)), error_message=fault)


def get_relative_name(folder: Path, media: Media) -> str:
    """Return the path from a folder to a clip's file or folder, without ending; its own name for the folder itself."""
    if media.origin == folder:
        return folder.resolve().name if folder.name in ("", "..") else folder.name
    relative_path = media.origin.relative_to(folder)
    is_file = media.origin in media.paths
    if is_file:
        relative_path = relative_path.with_name(strip_media_suffix(relative_path))
    return relative_path.as_posix()


def are_dicom(paths: list[Path]) -> bool:
    """Return whether these are several DICOM files."""
    return len(paths) > 1 and all(clip_reader(path) == "dicom" for path in paths)


def holds_dicom_cines(folder: Path) -> bool:
    """Return whether a folder holds the DICOM frames of one cine or more, and no images."""
    if list_files(folder, frame_files.SUFFIXES):
        return False
    files = list_clips(folder)
    # The origin of a clip is the folder only if the clip spans several files.
    return are_dicom(files) and any(clip.origin == folder for clip in group_into_clips(files))


def is_one_series(folder: Path) -> bool:
    """Return whether the first and the last clip of a folder are single DICOM frames of one series of MR or CT."""
    files = list_clips(folder)
    try:
        if not are_dicom(files):
            return False
        first_frames = dicom.read_frame_layout(str(files[0]))
        last_frames = dicom.read_frame_layout(str(files[-1]))
    except DataError:
        return False
    are_single_frames = len(first_frames) == 1 and len(last_frames) == 1
    return are_single_frames and bool(first_frames[0].position) and first_frames[0].series == last_frames[0].series
