"""Read what NIfTI, NRRD and DICOM hold beyond 8-bit images: original grey values, and orientation in the patient.

See `medvid.media.recorded.MetadataReader`. The functions raise a `DataError` if the file cannot be read.
"""

from collections.abc import Sequence

import numpy as np

from medvid.media.recorded import ImageOrientation
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case, Source
from medvid_standard.formats import dicom, nifti, nrrd, nrrd_storage, series
from medvid_standard.formats.ultrasound import read_stage

_NIFTI = ("nifti", nifti.SLICE_READER)
VOLUME_READERS = (*_NIFTI, "nrrd")
READERS = (*VOLUME_READERS, *series.DICOM_READERS)


def has_deep_values(video: Case, ignore_windows: bool) -> bool:
    """Whether a file holds values of high bit depth, and does not define which of them are black and white.

    The grey window of a DICOM file defines that, except in MR, whose values have no absolute scale.
    """
    source = video.streams["video"]
    if source.reader in series.DICOM_READERS:
        return (video.modality == "MR" or ignore_windows) and dicom.has_high_bit_depth(source.paths[0])
    if source.reader in _NIFTI:
        return nifti.has_high_bit_depth(source.paths[0])
    return source.reader == "nrrd" and nrrd.has_high_bit_depth(source.paths[0])


def read_values(source: Source, frames: Sequence[int]) -> Floats:
    """Return the original, unwindowed values of some frames, [T,H,W,1] or [T,H,W,3]."""
    if source.reader == "nrrd":
        return nrrd.read_values(source.paths[0], frames)
    if source.reader in _NIFTI:
        plane = source.options[0] if source.reader == nifti.SLICE_READER else None
        return nifti.read_values(source.paths[0], frames, plane)[..., None]
    return series.read_values(source, frames)[..., None]


def find_pose(video: Case) -> ImageOrientation | None:
    """Return the orientation in the patient according to the file's header; None if it has none."""
    source = video.streams["video"]
    pixel_axes = None  # [2,3]: the displacement to the next column, and to the next row
    origin = None
    if source.reader in _NIFTI and (affines := nifti.read_geometry(source.paths[0]).affines):
        pixel_axes = affines[0][:3, :2].T
        origin = affines[0][:3, 3]
    elif source.reader == "nrrd" and (header := nrrd_storage.header(source.paths[0])).affine is not None:
        axes = [header.spatial_axes.index(axis) for axis in nrrd.identify_axes(header)[:2]]
        pixel_axes = header.affine[:3, axes].T
        origin = header.affine[:3, 3]
    elif source.reader in series.DICOM_READERS and video.modality != "US":
        cosines = series.list_frames_metadata(source)[0].orientation
        pixel_axes = np.reshape(cosines, (2, 3)) if len(cosines) == 6 else None
    if pixel_axes is None or not np.linalg.norm(np.cross(*pixel_axes)) > 0:
        return None
    directions = pixel_axes / np.linalg.norm(pixel_axes, axis=1, keepdims=True)
    # Programs that know no orientation write an affine whose image axes are the patient's x and y, at z = 0. Any other
    # geometry is real. Such an affine is the untouched placeholder if it has no offset and its axes are not swapped.
    has_default_axes = np.allclose(np.abs(directions).sum(0), (1, 1, 0))
    if origin is None or origin[2] != 0 or not has_default_axes:
        return ImageOrientation(directions, is_placeholder=False, is_made_up=False)
    are_axes_swapped = directions[0, 1].round() != 0
    return ImageOrientation(directions, is_placeholder=not (origin.any() or are_axes_swapped), is_made_up=True)


def read_stress_stage(case: Case) -> str:
    """Return the stage of stress that a DICOM file states; empty at rest."""
    source = case.streams["video"]
    if source.reader not in series.DICOM_READERS:
        return ""
    with dicom.open_elements(source.paths[0], ("StageCodeSequence", "StageName", "StageNumber")) as dataset:
        stage, is_at_rest = read_stage(dataset)
    return "" if is_at_rest else stage
