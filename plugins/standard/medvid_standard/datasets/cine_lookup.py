"""Find the DICOM *cine*, the time series of one slice, to which a given frame of a file belongs.

The other frames may be in any file of the folder, so all its files must be grouped into cines. A flat DICOM export has
thousands of cines in one folder. The result of that scan is therefore cached until the folder or the cine changes.
"""

import os
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.media.files import FileVersion
from medvid_core.errors import DataError
from medvid_standard.datasets.clip_fragments import join_folders
from medvid_standard.datasets.clips import Media, group_into_clips, list_clips
from medvid_standard.formats import dicom


class FrameInFile(NamedTuple):
    """A frame of a DICOM file, counted from 0."""

    file: Path
    frame_index: int


class _CachedCine(NamedTuple):
    clip: Media
    file_versions: list[FileVersion]


class _FolderScan(NamedTuple):
    """The cine of each frame in a folder, and the folder's modification time when it was scanned."""

    modified_ns: int
    cine_by_frame: dict[FrameInFile, _CachedCine]


_CINE_CACHE: dict[tuple[Path, bool], _FolderScan] = {}
"""The latest scan for each (folder, whether subfolders are included)."""


def find_cine_with_frame(frame: FrameInFile, levels_up: int) -> Media:
    """Return the cine that contains a frame of a DICOM file.

    Args:
        frame: the frame.
        levels_up: 0 searches the file's folder. More starts that many folders higher, and includes all subfolders.

    Raises:
        DataError: if no cine contains it.
    """
    ancestors = frame.file.parents
    folder = ancestors[min(levels_up, len(ancestors) - 1)]
    is_recursive = levels_up > 0
    modified_ns = folder.stat().st_mtime_ns

    scan = _CINE_CACHE.get((folder, is_recursive))
    if scan is not None and scan.modified_ns == modified_ns:
        cached = scan.cine_by_frame.get(frame)
        if cached is not None and cached.file_versions == _get_file_versions(cached.clip):
            return cached.clip

    cine_by_frame = _scan_cines(folder, is_recursive)
    _CINE_CACHE[folder, is_recursive] = _FolderScan(modified_ns, cine_by_frame)
    if frame not in cine_by_frame:
        raise DataError(f"no cine holds frame {frame.frame_index + 1} of {frame.file}")
    return cine_by_frame[frame].clip


def _scan_cines(folder: Path, is_recursive: bool) -> dict[FrameInFile, _CachedCine]:
    """Group all files of a folder into cines, and return the cine of each frame."""
    folders = [Path(subfolder) for subfolder, _, _ in os.walk(folder)] if is_recursive else [folder]
    clips = [clip for subfolder in folders for clip in group_into_clips(list_clips(subfolder))]
    cine_by_frame = {}
    for clip in join_folders(clips):
        frames = _list_frames(clip)
        cine = _CachedCine(replace(clip, label=""), _get_file_versions(clip))
        cine_by_frame.update(dict.fromkeys(frames, cine))
    return cine_by_frame


def _list_frames(clip: Media) -> list[FrameInFile]:
    indices_in_files = clip.frame_indices or (0,) * len(clip.paths)
    frames = [FrameInFile(path, index) for path, index in zip(clip.paths, indices_in_files, strict=True)]
    if _has_frame_layout(clip):  # a whole file has one path for all of its frames
        num_frames = len(dicom.read_frame_layout(str(clip.paths[0])))
        frames += [FrameInFile(clip.paths[0], index) for index in range(num_frames)]
    return frames


def _has_frame_layout(media: Media) -> bool:
    """Return whether this is a whole DICOM file whose header describes each of its frames."""
    try:
        return media.reader == "dicom" and bool(dicom.read_frame_layout(str(media.paths[0])))
    except DataError:
        return False


def _get_file_versions(media: Media) -> list[FileVersion]:
    return [FileVersion.require(str(path), "file") for path in dict.fromkeys(media.paths)]
