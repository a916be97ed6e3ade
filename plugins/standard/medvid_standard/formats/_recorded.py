"""What NIfTI, NRRD and DICOM record beyond 8-bit pictures: their own grey values, and directions in the patient."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from medvid_core.arrays import Floats
from medvid_core.data import Case, Source
from medvid_standard.formats import dicom, nifti, nrrd, series

_NIFTI = ("nifti", nifti.SLICE_READER)
VOLUME_READERS = (*_NIFTI, "nrrd")


def has_deep_values(video: Case, ignore_windows: bool = False) -> bool:
    """Whether a file holds other numbers than bytes, and leaves open which of them are black and white.

    The grey window of a DICOM file counts as saying so, except in MR, whose values have no absolute scale.

    Raises:
        DataError: its header cannot be read.
    """
    source = video.streams["video"]
    if source.reader in series.DICOM_READERS:
        is_open = video.modality == "MR" or (ignore_windows and video.modality != "US")
        return is_open and dicom.is_deep(source.paths[0])
    if source.reader in _NIFTI:
        return nifti.is_deep(source.paths[0])
    return source.reader == "nrrd" and nrrd.is_deep(source.paths[0])


def read_values(source: Source, frames: Sequence[int]) -> Floats:
    """Return the deep values of some frames, [T,H,W,1] or [T,H,W,3]. DataError: they cannot be read."""
    if source.reader == "nrrd":
        return nrrd.read_values(source.paths[0], frames)
    if source.reader in _NIFTI:
        plane = source.options[0] if source.reader == nifti.SLICE_READER else None
        return nifti.read_values(source.paths[0], frames, plane)[..., None]
    return series.read_values(source, frames)[..., None]


def find_directions(video: Case) -> Floats | None:
    """Return the unit vectors [2,3], in LPS, of a step to the right and a step down in the picture.

    None if the file states none, or only those that programs write by default: steps of 1 mm from the origin.

    Raises:
        DataError: its header cannot be read.
    """
    source, steps = video.streams["video"], None
    if source.reader in _NIFTI:
        layout = nifti.layout(source.paths[0])
        steps = None if layout.is_default else layout.affines[0][:3, :2].T
    elif source.reader == "nrrd":
        steps = nrrd.find_steps(source.paths[0])
    elif source.reader in series.DICOM_READERS and video.modality != "US":
        stated = series.frames_of(source)[0].orientation
        steps = np.reshape(stated, (2, 3)) if len(stated) == 6 else None
    if steps is None or not np.linalg.norm(np.cross(*steps)) > 0:
        return None
    return np.asarray(steps / np.linalg.norm(steps, axis=1, keepdims=True))
