"""Find the mask files that a path refers to, such as the path in the column ``mask`` of a manifest.

Masks are returned like clips, as a `Media`: the name of a reader, and the files, which are not read yet.
"""

import glob
from collections.abc import Sequence
from pathlib import Path

from medvid.media import frames as frame_files
from medvid_core.errors import DataError
from medvid_standard.datasets.clips import Media, list_clips
from medvid_standard.datasets.folders import list_files
from medvid_standard.datasets.masks.mask_files import is_one_per_frame
from medvid_standard.datasets.media import expand_glob, locate
from medvid_standard.formats import dicom, nifti
from medvid_standard.formats.detect import clip_reader, reader_by_name


def locate_masks(base: Path, path_text: str) -> Media:
    """Find the masks of a clip at a folder, file or glob, which may be relative to ``base``.

    They are found like a clip (see `locate`), except that several DICOM Segmentations or NIfTI files belong together.
    """
    path = base / path_text
    if path.is_dir():
        return _locate_masks_in_folder(base, path_text)
    if path.is_file() and _are_nifti([path]):
        return Media("nifti", (path,))
    if not path.exists() and glob.has_magic(path_text):
        files = expand_glob(base, path_text)
        if _are_dicom_segmentations(files):
            return Media("dicom", tuple(files))
        if _are_nifti(files):
            return Media("nifti", tuple(files))
    return locate(base, path_text)


def _locate_masks_in_folder(base: Path, path_text: str) -> Media:
    folder = base / path_text
    files = list_clips(folder) or list_clips(folder, volumes=True)  # NRRD files count only if there is nothing else
    if _are_dicom_segmentations(files):
        return Media("dicom", tuple(files))
    has_images = bool(list_files(folder, frame_files.SUFFIXES))
    if has_images:
        return locate(base, path_text)
    if _are_nifti(files):
        return Media("nifti", tuple(files))
    if len(files) == 1:  # such as a video of masks
        return locate(base, str(Path(path_text, files[0].name)))
    return locate(base, path_text)


def _are_dicom_segmentations(files: Sequence[Path]) -> bool:
    return bool(files) and all(clip_reader(file) == "dicom" and dicom.is_segmentation(str(file)) for file in files)


def _are_nifti(files: Sequence[Path]) -> bool:
    return bool(files) and all(reader_by_name(file.name) == "nifti" for file in files)


def has_slice_positions(masks: Media) -> bool:
    """Return whether mask files record the slice of each mask, so that one file can serve a whole stack."""
    if masks.reader != "nifti":
        return masks.reader == "dicom" and dicom.is_segmentation(str(masks.paths[0]))
    try:
        geometry = nifti.read_geometry(str(masks.paths[0]))
    except DataError:
        return False
    has_several_slices = geometry.shape[2] > 1  # the axes are x, y, slice and time
    has_time_axis = geometry.shape[3] > 1
    if geometry.is_default:
        return has_several_slices and (has_time_axis or len(masks.paths) > 1)
    return has_time_axis or is_one_per_frame(masks)
