"""Find the clips and masks that a path refers to: a video file, a folder of images, one image, or a glob."""

import glob
import os
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.media import frames as frame_files
from medvid.media.files import FileVersion
from medvid.media.formats import list_clip_suffixes, strip_media_suffix
from medvid.system.file_names import natural_key
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.clips import Media, convert_cine, group_into_clips, join_folders, list_clips
from medvid_standard.datasets.folders import is_fan_mask, list_files, list_folders
from medvid_standard.datasets.frame_order import sort_frame_paths
from medvid_standard.datasets.listing import BESIDE_CINE
from medvid_standard.datasets.masks.mask_files import is_one_per_frame
from medvid_standard.datasets.recordings import drop_other_streams
from medvid_standard.formats import cines, dicom, nifti, series
from medvid_standard.formats.detect import clip_reader, reader_by_name


def get_relative_name(folder: Path, media: Media) -> str:
    """Return the path from a folder to a clip's file or folder, without ending; its own name for the folder itself."""
    if media.origin == folder:
        return folder.resolve().name if folder.name in ("", "..") else folder.name
    relative_path = media.origin.relative_to(folder)
    return (
        relative_path.with_name(strip_media_suffix(relative_path)) if media.origin in media.paths else relative_path
    ).as_posix()


def holds_dicom_cines(folder: Path) -> bool:
    """Return whether a folder holds the DICOM frames of one cine or more, and no images."""
    clips = [] if list_files(folder, frame_files.SUFFIXES) else list_clips(folder)
    return are_dicom(clips) and any(media.origin == folder for media in group_into_clips(clips))


def is_one_series(folder: Path) -> bool:
    """Return whether the first and the last clip of a folder are single DICOM frames of one series of MR or CT."""
    clips = list_clips(folder)
    try:
        ends = [dicom.read_frame_layout(str(path)) for path in (clips[0], clips[-1])] if are_dicom(clips) else []
    except DataError:
        return False
    return (
        [len(frames) for frames in ends] == [1, 1]
        and bool(ends[0][0].position)
        and ends[0][0].series == ends[1][0].series
    )


def join_frames(folder: Path, frames: Sequence[Path]) -> Media:
    """Return some images of a folder as a clip. It has a fault if the folder also holds clips, which would be lost."""
    fault = ""
    if clips := list_clips(folder):
        images = list_files(folder, frame_files.SUFFIXES)
        fault = (
            f"{folder} holds {len(images)} image(s) (first: {images[0].name}) and {len(clips)} video(s) (first: "
            f"{clips[0].name}): neither one case of frames nor a folder of videos. Move one kind elsewhere."
        )
    return Media("frames", tuple(drop_other_streams(frames)), fault=fault)


def locate(base: Path, text: str) -> Media:
    """Find the one clip that a path names, see `locate_all`.

    Raises:
        DataError: as there, or if the path holds several cines.
    """
    clips = locate_all(base, text)
    if len(clips) > 1:
        raise DataError(
            f"{base / text} holds {len(clips)} cines ({join_truncated([media.label for media in clips])}), "
            "where one is needed: give the files of one slice, or use predict, which takes them all"
        )
    return clips[0]


def locate_all(base: Path, text: str, cine: str = "", *, masks: str = "") -> list[Media]:
    """Find the clips that a path names: one, unless it is DICOM or NIfTI with several slices or series.

    Args:
        base: what a relative path starts from.
        text: a video, DICOM or NIfTI file, an image, or a folder or glob of images or of DICOM frames.
        cine: which of several cines: its label; or ``frame-N`` for the one that holds the Nth stored frame of the
            file, with the frames that the other files of its folder add; or ``frame-N-up-K`` to look for them in all
            folders below the one that lies K levels higher.
        masks: the file or glob of its masks, which are no frames if they lie in the clip's folder.

    Raises:
        DataError: if nothing exists there, it is none of these, or it has no such cine.
    """
    if (anchor := re.fullmatch(r"frame-([0-9]{1,9})(?:-up-([0-9]{1,2}))?", cine)) and (base / text).is_file():
        return [_find_cine_with_frame(base / text, int(anchor[1]) - 1, int(anchor[2] or 0))]
    clips = _find_clips_at(base, text, masks)
    if not cine or len(clips) == 1:
        return clips
    if matches := [media for media in clips if media.label == cine.lower()]:
        return matches
    raise DataError(f"{base / text} has no cine {cine!r}, but {join_truncated([media.label for media in clips], 20)}")


def _find_clips_at(base: Path, text: str, masks: str) -> list[Media]:
    path = base / text
    if reader_by_name(text) == "video" and os.path.isfile(path):  # a manifest may list a million
        return [Media("video", (path,))]
    if path.is_dir():
        images = list_files(path, frame_files.SUFFIXES)
        if masks and (base / masks).parent == path:
            mask_files = {base / masks, *(base / name for name in glob.glob(masks, root_dir=base))}
            images = sort_frame_paths([image for image in images if image not in mask_files])
        if images:
            return [Media("frames", tuple(drop_other_streams(images)))]
        clips = list_clips(path) or [clip for subfolder in list_folders(path) for clip in list_clips(subfolder)]
        if not clips:
            raise DataError(f"the folder {path} holds no images ({', '.join(frame_files.SUFFIXES)})")
        if dicom_clips := _group_dicom_files(clips):
            return dicom_clips
        first = clips[0].relative_to(path).as_posix()
        raise DataError(f"the folder {path} holds no images, but {len(clips)} file(s) of clips: name {first} itself")
    if path.is_file():
        return _group_files([path])
    if not glob.has_magic(text):
        raise DataError(f"there is no file or folder {path}")
    paths = [base / name for name in sorted(glob.glob(text, root_dir=base), key=natural_key)]
    if not paths:
        raise DataError(f"no file matches {path}")
    return _group_files([path for path in paths if path.is_file() and not is_fan_mask(path)])


_CINE_CACHE: dict[tuple[Path, bool], tuple[int, dict[tuple[Path, int], tuple[Media, list[FileVersion]]]]] = {}
"""(folder, includes subfolders) → (modification time, {(file, frame index) → (cine, versions of its files)}).

A flat DICOM export has thousands of cines in one folder, which the cache lets us scan only once.
"""


def _find_cine_with_frame(file: Path, stored: int, up: int) -> Media:
    """Return the cine that contains frame ``stored`` of a DICOM file, searching from ``up`` folders above it."""
    folder = file.parents[min(up, len(file.parents) - 1)]
    key = (file, stored)
    version = folder.stat().st_mtime_ns
    cached_version, cine_by_frame = _CINE_CACHE.get((folder, up > 0), (0, {}))
    if (
        cached_version != version
        or key not in cine_by_frame
        or cine_by_frame[key][1] != _get_file_versions(cine_by_frame[key][0])
    ):
        cine_by_frame = {}
        folders = [Path(subfolder) for subfolder, _, _ in os.walk(folder)] if up else [folder]
        for media in join_folders(
            [media for subfolder in folders for media in group_into_clips(list_clips(subfolder))]
        ):
            frame_indices = range(len(dicom.read_frame_layout(str(media.paths[0])))) if _has_frame_layout(media) else ()
            frames = [(media.paths[0], number) for number in frame_indices]
            frames += zip(media.paths, media.stored or (0,) * len(media.paths), strict=True)
            cine_by_frame.update(dict.fromkeys(frames, (replace(media, label=""), _get_file_versions(media))))
        _CINE_CACHE[folder, up > 0] = version, cine_by_frame
    if key not in cine_by_frame:
        raise DataError(f"no cine holds frame {stored + 1} of {file}")
    return cine_by_frame[key][0]


def _get_file_versions(media: Media) -> list[FileVersion]:
    return [FileVersion.require(str(path), "file") for path in dict.fromkeys(media.paths)]


def _has_frame_layout(media: Media) -> bool:
    """Return whether this is a whole DICOM file whose header describes each of its frames."""
    try:
        return media.reader == "dicom" and bool(dicom.read_frame_layout(str(media.paths[0])))
    except DataError:
        return False


def are_dicom(paths: list[Path]) -> bool:
    """Return whether these are several DICOM files."""
    return len(paths) > 1 and all(clip_reader(path) == "dicom" for path in paths)


def _group_dicom_files(paths: list[Path]) -> list[Media]:
    """Group DICOM files that were given together into cines; empty if one of them is a video of another kind."""
    if any(clip_reader(path) != "dicom" for path in paths):
        return []
    arranged, other_files = series.arrange(paths, together=True)
    if any(map(_is_video, other_files)):
        return []
    clips = [convert_cine(cine) for cine in arranged if cine.fault not in (cines.SINGLE, cines.VOLUME)]
    if not clips and len(arranged) > 1 and all(cine.fault == cines.SINGLE for cine in arranged):
        return [Media(series.READER, tuple(paths), fault=cines.UNRELATED)]
    if not clips:
        return [replace(convert_cine(cine), label="") for cine in arranged if cine.fault == cines.VOLUME][:1]
    only_masks = all(dicom.is_segmentation(str(path)) for path in other_files)
    notes = (BESIDE_CINE,) if not only_masks or len(clips) < len(arranged) else ()
    return [replace(media, notes=(*media.notes, *notes)) for media in clips]


def _is_video(path: Path) -> bool:
    """Return whether a DICOM file is readable, and no segmentation."""
    try:
        dicom.probe(str(path))
    except DataError:
        return False
    return not dicom.is_segmentation(str(path))


def locate_masks(base: Path, text: str) -> Media:
    """Find masks as `locate` does; a folder or glob may also hold several Segmentations or NIfTI masks of a clip."""
    path = base / text
    files = []
    if path.is_dir():
        files = list_clips(path) or list_clips(path, volumes=True)
    elif not path.exists() and glob.has_magic(text):
        files = [base / name for name in sorted(glob.glob(text, root_dir=base), key=natural_key)]
    if files and all(clip_reader(file) == "dicom" and dicom.is_segmentation(str(file)) for file in files):
        return Media("dicom", tuple(files))
    files = [path] if path.is_file() else files
    beside_images = path.is_dir() and list_files(path, frame_files.SUFFIXES)
    if files and not beside_images and all(reader_by_name(file.name) == "nifti" for file in files):
        return Media("nifti", tuple(files))
    if path.is_dir() and len(files) == 1 and not beside_images:
        return locate(base, str(Path(text, files[0].name)))
    return locate(base, text)


def has_slice_positions(masks: Media) -> bool:
    """Return whether mask files record the slice of each mask, so that one file can serve a whole stack."""
    if masks.reader != "nifti":
        return masks.reader == "dicom" and dicom.is_segmentation(str(masks.paths[0]))
    try:
        layout = nifti.layout(str(masks.paths[0]))
    except DataError:
        return False
    if layout.is_default:
        return layout.shape[2] > 1 and (layout.shape[3] > 1 or len(masks.paths) > 1)
    return layout.shape[3] > 1 or is_one_per_frame(masks)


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
