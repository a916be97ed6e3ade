"""Read the frames of a NIfTI cine (x, y, t), or of one slice of a stack (x, y, slice, t).

Images are transposed, x to columns and y to rows; the orientation in the header is not applied.

For 8-bit frames, uint8 values are used unchanged. All other types are min-max scaled to 0..255 over the whole file, so
that frames stay comparable; NaN becomes black. The prediction for frame t then depends on later frames: for strictly
causal use, store uint8. (Test-time normalisation reads the original values instead; see
`medvid.prediction.adapting.reading`.)
"""

import functools
from collections.abc import Sequence

import numpy as np

from medvid.audience import name_file
from medvid.media.files import FileVersion, check_range
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.errors import DataError
from medvid_standard.formats.damage import REMEDY, find_extremes, report_damage, scale_to_bytes
from medvid_standard.formats.nifti.opening import (
    MAX_CACHED_HEADERS,
    Volume,
    copy_frames,
    load_header,
    open_volume,
    stat_nifti,
)
from medvid_standard.formats.nifti.summary import probe, probe_slice

_IDENTITY_SCALINGS = ((1, 0), (None, None))  # nibabel's (slope, intercept) of a file whose values are used as stored


def read(path: str, frames: Sequence[int]) -> Array:
    """Read the requested frames of a cine, in any order and with repeats, as uint8 [T,H,W,3]."""
    return _read_rgb(path, frames, slice_index=None)


def read_slice(source: Source, frames: Sequence[int]) -> Array:
    """Read frames of the slice of a stack that ``source.options`` names, as `read` does. Slices are scaled alike."""
    (slice_index,) = source.options
    return _read_rgb(source.paths[0], frames, slice_index)


def _read_rgb(path: str, frames: Sequence[int], slice_index: int | None) -> Array:
    """Read frames as uint8 [T,H,W,3]; ``slice_index`` is None for a cine."""
    version = stat_nifti(path)
    with report_damage("NIfTI", path):
        volume = open_volume(version)
        grey = _pick_frames(volume, path, frames, slice_index)
        if grey.dtype != np.uint8:
            black, white = _find_stored_range(version)
            if volume.slope < 0:  # the largest stored value is the darkest
                black, white = white, black
            grey = scale_to_bytes(grey, black, white)
    return np.stack([grey] * 3, axis=-1)


@functools.lru_cache(maxsize=MAX_CACHED_HEADERS)
def _find_stored_range(version: FileVersion) -> tuple[float, float]:
    """Return the smallest and the largest number in a file, as stored. One image is read at a time."""
    stored = open_volume(version).stored
    _, _, num_slices, num_volumes = stored.shape
    images = (stored[:, :, z, t] for t in range(num_volumes) for z in range(num_slices))
    return find_extremes(images, f"The {name_file('NIfTI file', version.path)}")


def has_high_bit_depth(path: str) -> bool:
    """Whether a file holds anything but unscaled uint8."""
    with report_damage("NIfTI", path):
        header = load_header(stat_nifti(path))
        return bool(header.get_data_dtype() != np.uint8 or header.get_slope_inter() not in _IDENTITY_SCALINGS)


def read_values(path: str, frames: Sequence[int], slice_index: int | None) -> Array:
    """Read frames of a cine, or of a slice of a stack, with their original values, float [T,H,W]."""
    with report_damage("NIfTI", path):
        volume = open_volume(stat_nifti(path))
        stored: Array = _pick_frames(volume, path, frames, slice_index).astype(float)
        return stored * volume.slope + volume.intercept


def _pick_frames(volume: Volume, path: str, frames: Sequence[int], slice_index: int | None) -> Array:
    """Return the stored values of some frames, [T,H,W]. DataError: a frame does not exist, or has no finite value."""
    info = probe(path) if slice_index is None else probe_slice(path)
    check_range(path, sorted(frames), info.frames)
    all_frames = volume.frames if slice_index is None else volume.stored[:, :, slice_index]
    grey = copy_frames(all_frames, frames)
    for frame, image in zip(frames, grey, strict=True):
        if grey.dtype.kind == "f" and not np.isfinite(image).any():
            raise DataError(
                f"The {name_file('NIfTI file', path)} shows nothing: frame {frame} holds only NaN. {REMEDY}"
            )
    return grey
