"""Read what NIfTI, NRRD and DICOM hold beyond 8-bit images: original grey values, and orientation in the patient.

The public functions implement `medvid.media.recorded.MetadataReader`. They raise a `DataError` if the file cannot be
read. Positions and directions are in DICOM's patient coordinates (LPS).
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from medvid.media.recorded import ImageOrientation
from medvid_core.arrays import Floats
from medvid_core.data.cases import Case, Source
from medvid_standard.formats import dicom, nifti, nrrd, nrrd_storage, series
from medvid_standard.formats.ultrasound import read_stage

_NIFTI_READERS = ("nifti", nifti.SLICE_READER)
VOLUME_READERS = (*_NIFTI_READERS, "nrrd")
READERS = (*VOLUME_READERS, *series.DICOM_READERS)


class _PixelGrid(NamedTuple):
    """The place of an image in the patient.

    Attributes:
        steps: [2,3], the displacement to the next column, and to the next row.
        origin: [3], the position of the first pixel; None for DICOM, where it is not read.
    """

    steps: Floats
    origin: Floats | None


def has_deep_values(video: Case, ignore_windows: bool) -> bool:
    """Whether a file holds values of high bit depth, and does not define which of them are black and white.

    The grey window of a DICOM file defines that, except in MR, whose values have no absolute scale.
    """
    source = video.streams["video"]
    if source.reader in series.DICOM_READERS:
        return (video.modality == "MR" or ignore_windows) and dicom.has_high_bit_depth(source.paths[0])
    if source.reader in _NIFTI_READERS:
        return nifti.has_high_bit_depth(source.paths[0])
    return source.reader == "nrrd" and nrrd.has_high_bit_depth(source.paths[0])


def read_values(source: Source, frames: Sequence[int]) -> Floats:
    """Return the original, unwindowed values of some frames, [T,H,W,1] or [T,H,W,3]."""
    if source.reader == "nrrd":
        return nrrd.read_values(source.paths[0], frames)
    if source.reader in _NIFTI_READERS:
        slice_index = source.options[0] if source.reader == nifti.SLICE_READER else None
        return nifti.read_values(source.paths[0], frames, slice_index)[..., None]
    return series.read_values(source, frames)[..., None]


def find_pose(video: Case) -> ImageOrientation | None:
    """Return the orientation in the patient according to the file's header; None if it has none."""
    grid = _read_pixel_grid(video)
    if grid is None:
        return None
    spans_a_plane = np.linalg.norm(np.cross(*grid.steps)) > 0
    if not spans_a_plane:
        return None
    directions = grid.steps / np.linalg.norm(grid.steps, axis=1, keepdims=True)

    # Programs that know no orientation write an affine whose image axes are the patient's x and y, at z = 0.
    # Such an affine is "made up". Any other geometry is real.
    runs_along_x_and_y = np.allclose(np.abs(directions).sum(0), (1, 1, 0))
    if grid.origin is None or grid.origin[2] != 0 or not runs_along_x_and_y:
        return ImageOrientation(directions, is_placeholder=False, is_made_up=False)

    # A made-up affine is the untouched placeholder, unless it has an offset or swapped axes.
    are_axes_swapped = directions[0, 1].round() != 0  # a step to the right runs along the patient's y
    was_reoriented = grid.origin.any() or are_axes_swapped
    return ImageOrientation(directions, is_placeholder=not was_reoriented, is_made_up=True)


def _read_pixel_grid(video: Case) -> _PixelGrid | None:
    """Return the place of a video's images, whatever its format; None if the header gives none."""
    source = video.streams["video"]
    if source.reader in _NIFTI_READERS:
        return _read_nifti_grid(source.paths[0])
    if source.reader == "nrrd":
        return _read_nrrd_grid(source.paths[0])
    if source.reader in series.DICOM_READERS and video.modality != "US":
        return _read_dicom_grid(source)
    return None


def _read_nifti_grid(path: str) -> _PixelGrid | None:
    affines = nifti.read_geometry(path).affines
    if not affines:
        return None
    affine = affines[0]
    return _PixelGrid(steps=affine[:3, :2].T, origin=affine[:3, 3])


def _read_nrrd_grid(path: str) -> _PixelGrid | None:
    header = nrrd_storage.header(path)
    affine = header.affine
    if affine is None:
        return None
    axes = nrrd.identify_axes(header)
    affine_columns = [header.spatial_axes.index(axes.x), header.spatial_axes.index(axes.y)]
    return _PixelGrid(steps=affine[:3, affine_columns].T, origin=affine[:3, 3])


def _read_dicom_grid(source: Source) -> _PixelGrid | None:
    cosines = series.list_frames_metadata(source)[0].orientation
    if len(cosines) != 6:
        return None
    return _PixelGrid(steps=np.reshape(cosines, (2, 3)), origin=None)


def read_stress_stage(case: Case) -> str:
    """Return the stage of stress that a DICOM file states; empty at rest."""
    source = case.streams["video"]
    if source.reader not in series.DICOM_READERS:
        return ""
    with dicom.open_elements(source.paths[0], ("StageCodeSequence", "StageName", "StageNumber")) as dataset:
        stage, is_at_rest = read_stage(dataset)
    return "" if is_at_rest else stage
