"""Describe a NIfTI file without decoding its voxels: frame count, timing, geometry, texts and a hash.

A *cine* has the axes (x, y, t) or (x, y, 1, t). A *stack* has the axes (x, y, slice, t), and a cine for each slice.
"""

import functools
import os
from dataclasses import dataclass

from medvid.audience import name_file
from medvid.media.files import FileVersion, hash_sampled_blocks
from medvid_core.arrays import Array
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_standard.formats.damage import REMEDY, report_damage
from medvid_standard.formats.nifti.opening import (
    MAX_CACHED_HEADERS,
    load_header,
    read_header,
    stat_nifti,
)
from medvid_standard.formats.nifti_header import (
    MAX_FRAME_INTERVAL_S,
    find_data_end,
    has_default_spacing,
    is_default_affine,
    is_truncated,
    read_affine,
    read_cine_shape,
    read_frame_rate,
    read_lps_affines,
    read_spacing_mm,
    read_valid_affines,
    read_volume_shape,
)
from medvid_standard.formats.planes import describe_volume

_HEADER_BYTES = 352
_GZIP_TRAILER_BYTES = 8  # the checksum and size with which a gzip file ends
_COMMENT_EXTENSION_CODE = 6  # the ``ecode`` of a header extension that holds plain text


@dataclass(frozen=True)
class NiftiGeometry:
    """The voxel grid of a NIfTI file, and its position in the patient.

    Attributes:
        shape: the number of voxels along x, y, z and time.
        affines: from a voxel index to its position in LPS coordinates. A header can hold two, the sform and the qform;
            the qform is listed only if it differs. Empty if the header gives no position.
        is_default: whether the affine is the identity (up to signs), as written by programs that ignore positions.
    """

    shape: tuple[int, ...]
    affines: tuple[Array, ...]
    is_default: bool


def probe(path: str) -> CineInfo:
    """Read the header of a cine. DataError: also if the file holds several slices."""
    return _probe(stat_nifti(path), is_stack=False)


def probe_slice(path: str) -> CineInfo:
    """Read the header of a stack (x, y, slice, time), and describe one of its slices as a cine."""
    return _probe(stat_nifti(path), is_stack=True)


@functools.lru_cache(maxsize=MAX_CACHED_HEADERS)
def _probe(file: FileVersion, is_stack: bool) -> CineInfo:
    """Return the frame count, frame rate and pixel spacing, with notes on header values that are implausible."""
    path = file.path
    with report_damage("NIfTI", path):
        header = load_header(file)
        _, _, num_slices, num_volumes = read_volume_shape(header, path)
        num_frames = num_volumes if is_stack else read_cine_shape(header, path).frames
        if is_truncated(file, header):
            raise DataError(
                f"The {name_file('NIfTI file', path)} ends before its {num_frames} frames do: it is truncated. {REMEDY}"
            )
        spacing, spacing_notes = read_spacing_mm(header)
        fps, timing_notes = read_frame_rate(header, num_frames)
        notes = spacing_notes + timing_notes if has_default_spacing(header) else timing_notes + spacing_notes

        # By the standard the third axis is z, so a file with its frames along that axis may really be a 3D volume.
        has_frames_along_z = not is_stack and num_slices > 1
        if has_frames_along_z:
            notes += describe_volume(read_affine(header))
        return CineInfo(num_frames, fps, spacing, notes=tuple(notes))


def count_cines(path: str) -> int:
    """Return the number of slices in a stack of cines; 1 for any other file, such as volumes taken seconds apart."""
    try:
        _, _, num_slices, num_volumes = read_geometry(path).shape
        if num_slices == 1 or num_volumes == 1:
            return 1
        fps = probe_slice(path).fps
    except DataError:
        return 1
    is_too_slow_for_cine = fps and fps * MAX_FRAME_INTERVAL_S <= 1
    return 1 if is_too_slow_for_cine else num_slices


def read_geometry(path: str) -> NiftiGeometry:
    """Return the voxel grid and the position of a cine, or of a volume with slices."""
    with report_damage("NIfTI", path):
        header = load_header(stat_nifti(path))
        lps_affines = read_lps_affines(header)
        is_default = is_default_affine(read_valid_affines(header))
        return NiftiGeometry(read_volume_shape(header, path), lps_affines, is_default)


def read_texts(path: str) -> tuple[bytes, list[bytes]]:
    """Return the description in a header, and the comments in its extensions."""
    with report_damage("NIfTI", path):
        header = load_header(stat_nifti(path))
        has_extensions = header.get_data_offset() != header.single_vox_offset
        extensions = read_header(path).extensions if has_extensions else ()
        comments = [
            bytes(extension.get_content())
            for extension in extensions
            if extension.get_code() == _COMMENT_EXTENSION_CODE
        ]
        return header["descrip"].item(), comments


def unpacked_bytes(path: str) -> int:
    """Return the size of the uncompressed file according to its header."""
    with report_damage("NIfTI", path):
        return find_data_end(load_header(stat_nifti(path)))


def recording(path: str) -> bytes:
    """Return a hash of the voxels as stored; for a compressed file, the checksum of its whole content."""
    with open(path, "rb") as file:
        if path.endswith(".gz"):
            file.seek(os.path.getsize(path) - _GZIP_TRAILER_BYTES)
        else:
            file.seek(_HEADER_BYTES)
        return hash_sampled_blocks(file)
