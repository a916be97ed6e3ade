"""Reader of NIfTI cines and their masks. nibabel is imported only when such a file is read.

A *cine* is a video of one slice, with the axes (x, y, t) or (x, y, 1, t). A *stack* has the axes (x, y, slice, t), and
holds a cine for each slice. Images are transposed, x to columns and y to rows.

| module    | job                                                          |
| --------- | ------------------------------------------------------------ |
| `opening` | open and cache the header and the voxels of a file           |
| `summary` | frame count, timing and geometry, without reading the voxels |
| `images`  | frames of a cine or stack, as 8-bit RGB or as floats         |
| `masks`   | integer labels, reoriented to their cine                     |

A function that takes a path raises a `DataError` if the file is missing, damaged or no NIfTI file.
"""

from medvid_standard.formats.nifti.images import has_high_bit_depth as has_high_bit_depth
from medvid_standard.formats.nifti.images import read as read
from medvid_standard.formats.nifti.images import read_slice as read_slice
from medvid_standard.formats.nifti.images import read_values as read_values
from medvid_standard.formats.nifti.masks import list_annotated_frames as list_annotated_frames
from medvid_standard.formats.nifti.masks import read_raw as read_raw
from medvid_standard.formats.nifti.masks import read_slices as read_slices
from medvid_standard.formats.nifti.masks import require_matching_mask as require_matching_mask
from medvid_standard.formats.nifti.masks import size as size
from medvid_standard.formats.nifti.opening import release as release
from medvid_standard.formats.nifti.summary import NiftiGeometry as NiftiGeometry
from medvid_standard.formats.nifti.summary import count_cines as count_cines
from medvid_standard.formats.nifti.summary import probe as probe
from medvid_standard.formats.nifti.summary import probe_slice as probe_slice
from medvid_standard.formats.nifti.summary import read_geometry as read_geometry
from medvid_standard.formats.nifti.summary import read_texts as read_texts
from medvid_standard.formats.nifti.summary import recording as recording
from medvid_standard.formats.nifti.summary import unpacked_bytes as unpacked_bytes

__all__ = ["count_cines", "unpacked_bytes"]

SLICE_READER = f"{__name__}:read_slice"
"""Reads one slice of a stack as a cine; the ``options`` of its source are a `SliceOptions`."""


class SliceOptions(tuple[int, ...]):
    """The ``options`` of a source: the number of its slice, from 0."""

    __slots__ = ()
    file_format = "nifti"  # see `medvid.cohort.recordings.video_fingerprint`
