"""Interpret a NIfTI header: its shape, pixel spacing, frame rate and position. No function here opens a file.

``header`` is a header of nibabel, whose *zooms* are the size of a voxel along x, y, z and time (``pixdim``). The shape
(128, 96, 1, 25) with the zooms (1.5, 1.5, 8, 0.04) is a cine of 25 frames at 25 fps, with pixels of 1.5 mm.

A header can hold two affines from voxel indices to the patient, the *sform* and the *qform*. ``path`` is only used in
error messages.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import numpy as np

from medvid.audience import for_commands, name_file
from medvid.media.files import MAX_DEFLATE_RATIO, FileVersion, check_limits
from medvid_core.arrays import Array
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark

_MM_PER_UNIT = {"mm": 1.0, "meter": 1000.0, "micron": 0.001, "unknown": 1.0}
_SECONDS_PER_UNIT = {"sec": 1.0, "msec": 1e-3, "usec": 1e-6, "unknown": 1.0}
_DEFAULT_SPACING_NOTE = (
    "The pixel size is unknown: the NIfTI header has 1 mm and no position, which converters write by default."
)
_MAX_SPACING_MM = 20
"""A larger pixel spacing, in mm, indicates a wrong unit."""
MAX_FRAME_INTERVAL_S = 2
"""A frame interval of at least this many seconds indicates a wrong or missing unit."""


class CineShape(NamedTuple):
    """The number of columns, rows and frames of a cine."""

    width: int
    height: int
    frames: int

    @property
    def image_size(self) -> tuple[int, int]:
        """Height and width."""
        return self.height, self.width


def read_cine_shape(header: Any, path: str) -> CineShape:
    """Return the number of columns, rows and frames.

    Raises:
        DataError: the file holds several slices at each time.
    """
    shape = read_volume_shape(header, path)
    width, height, num_slices, num_volumes = shape
    if len(header.get_data_shape()) > 3 and num_slices != 1:
        alternative = for_commands(
            " In predict, a manifest or class folders, each slice is a cine if the header gives less than "
            f"{MAX_FRAME_INTERVAL_S} s between volumes."
        )
        raise DataError(
            f"The {name_file('NIfTI file', path)} holds {num_slices} slices in each of {num_volumes} volumes (axes "
            f"{shape}): it is not a video of one plane. Save each slice as a file of axes (x, y, time).{alternative}"
        )
    return CineShape(width, height, frames=num_slices * num_volumes)  # one of the two factors is 1


def read_volume_shape(header: Any, path: str) -> tuple[int, ...]:
    """Return the number of voxels along x, y, z and time.

    Raises:
        DataError: if there are other axes, the values are not grey, or the file exceeds the limits.
    """
    shape = tuple(int(side) for side in header.get_data_shape())
    while len(shape) > 4 and shape[-1] == 1:
        shape = shape[:-1]
    if not 2 <= len(shape) <= 4 or min(shape) < 1:
        raise DataError(
            f"The {name_file('NIfTI file', path)} has the axes {shape}; a video has (x, y, time) or (x, y, 1, time)."
        )
    if header.get_data_dtype().kind not in "iuf":
        raise DataError(
            f"The {name_file('NIfTI file', path)} holds {header.get_data_dtype()} values; only grey values are "
            "supported. Convert it to uint8."
        )
    check_limits(f"The {name_file('NIfTI file', path)}", shape[1], shape[0], math.prod(shape[2:]))
    return (*shape, 1, 1)[:4]


def move_slice_axis(header: Any) -> Any:
    """Return a header in which a cine's single slice is the third axis: (1, a, b, t) becomes (a, b, 1, t)."""
    shape = header.get_data_shape()
    has_misplaced_slice_axis = len(shape) == 4 and shape[2] != 1 and 1 in shape[:2]
    if not has_misplaced_slice_axis:
        return header
    # The shape is (1, a, b, t) or (a, 1, b, t). Moving an axis of length 1 leaves the order of the stored bytes valid.
    order = [1, 2, 0, 3] if shape[0] == 1 else [0, 2, 1, 3]
    moved = header.copy()
    moved.set_data_shape(np.take(shape, order).tolist())
    for get_form, set_form in ((header.get_qform, moved.set_qform), (header.get_sform, moved.set_sform)):
        affine, code = get_form(coded=True)
        if code:
            set_form(affine[:, order], code)
    moved.set_zooms(np.take(header.get_zooms(), order))
    return moved


def is_truncated(file: FileVersion, header: Any) -> bool:
    """Whether a file is too small for the voxels that it declares, even at the best possible compression."""
    max_compression_ratio = MAX_DEFLATE_RATIO if file.path.lower().endswith(".gz") else 1
    return file.size * max_compression_ratio < find_data_end(header)


def find_data_end(header: Any) -> int:
    """Where the values of an uncompressed file end, in bytes."""
    num_voxels: int = math.prod(header.get_data_shape())
    return int(header.get_data_offset()) + num_voxels * int(header.get_data_dtype().itemsize)


def read_spacing_mm(header: Any) -> tuple[tuple[float, float] | None, list[Note]]:
    """Return the pixel spacing (between rows, between columns); or None, with a note if the header's is implausible."""
    advice = for_commands(" For lengths and volumes, give spacing_mm in a manifest.")
    if has_default_spacing(header):
        return None, [Remark("note", _DEFAULT_SPACING_NOTE + advice, code=CineInfo.UNSCALED)]
    spacing = _read_stated_spacing_mm(header)
    if spacing and max(spacing) > _MAX_SPACING_MM:
        text = (
            f"The pixel size is unknown: the NIfTI header gives pixels of more than {_MAX_SPACING_MM} mm, so its unit "
            f"is probably wrong.{advice}"
        )
        return None, [Remark("doubt", text, code=CineInfo.UNSCALED)]
    return spacing, []


def has_default_spacing(header: Any) -> bool:
    """Whether pixels are exactly 1 mm and the origin is at 0, as converters write if they know no geometry."""
    return _read_stated_spacing_mm(header) == (1, 1) and not header.get_best_affine()[:3, 3].any()


def _read_stated_spacing_mm(header: Any) -> tuple[float, float] | None:
    unit, _ = header.get_xyzt_units()
    x_mm, y_mm = (_convert_zoom(float(zoom), _MM_PER_UNIT[unit], unit) for zoom in header.get_zooms()[:2])
    return (y_mm, x_mm) if x_mm and y_mm else None


def read_frame_rate(header: Any, num_frames: int) -> tuple[float | None, list[Note]]:
    """Return the frame rate (None if unknown), and a note if the frame interval is implausibly long."""
    _, unit = header.get_xyzt_units()
    zooms = header.get_zooms()
    if len(zooms) < 4 or unit not in _SECONDS_PER_UNIT:
        return None, []
    interval_s = _convert_zoom(float(zooms[3]), _SECONDS_PER_UNIT[unit], unit)
    if not interval_s:
        return None, []
    if num_frames <= 1 or interval_s < MAX_FRAME_INTERVAL_S:
        return 1 / interval_s, []
    if unit == "unknown":
        note = (
            "The NIfTI header gives the time between frames without a unit, and it may be ms: the frame rate counts as "
            f"unknown.{for_commands(' Give fps in a manifest.')}"
        )
        return None, [note]
    note = (
        f"The NIfTI header gives {MAX_FRAME_INTERVAL_S} s or more between frames, which is used; if it means ms, "
        f"correct its unit{for_commands(' or give fps in a manifest')}."
    )
    return 1 / interval_s, [note]


def _convert_zoom(zoom: float, factor: float, unit_name: str) -> float | None:
    """Convert a zoom (pixdim) to mm or s; None if it is invalid, or is the default of 1 without a unit.

    ``factor`` converts from the header's unit, which nibabel calls ``unit_name``.
    """
    is_valid = np.isfinite(zoom) and zoom > 0
    is_default = unit_name == "unknown" and zoom == 1
    return zoom * factor if is_valid and not is_default else None


def read_valid_affines(header: Any) -> list[Array]:
    """The valid affines of a header: the sform, and the qform if it differs."""
    affines: list[Array] = []
    for read in (header.get_sform, header.get_qform):
        with suppress(ValueError):  # a quaternion that is no rotation
            affine, _ = read(coded=True)
            is_valid = affine is not None and np.isfinite(affine).all() and np.linalg.matrix_rank(affine) == 4
            if not is_valid:
                continue
            repeats_sform = bool(affines) and np.allclose(affine, affines[0], atol=1e-3)
            if not repeats_sform:
                affines.append(affine)
    return affines


def read_affine(header: Any) -> Array:
    """Return the first valid affine of a header; without one, an affine that only scales by the voxel size."""
    if affines := read_valid_affines(header):
        return affines[0]
    voxel_size = [float(zoom) for zoom in header.get_zooms()[:3]]
    return np.diag([*voxel_size, 1])


def read_lps_affines(header: Any) -> tuple[Array, ...]:
    """Return the valid affines of a header, from a voxel index to DICOM's patient coordinates (LPS) in mm."""
    ras_to_lps_mm = np.diag([-1.0, -1, 1, 1])  # NIfTI's axes are RAS
    space_unit, _ = header.get_xyzt_units()
    ras_to_lps_mm[:3] *= _MM_PER_UNIT[space_unit]
    return tuple(ras_to_lps_mm @ affine for affine in read_valid_affines(header))


def is_default_affine(affines: Sequence[Array]) -> bool:
    """Whether there is no affine, or the first is the identity up to signs."""
    return not affines or np.array_equal(np.abs(affines[0]), np.eye(4))
