"""Tell masks that a model made from manual ones, for the NIfTI files of ``predict`` and the PNG files of ``annotate``.

Both commands write a mark with checksums into the file itself, so it survives copying. A frame that still matches its
checksum is model-labelled; one that differs was corrected by hand. For the PNG files of ``predict``, see `model_masks`.
"""

import functools
import zlib
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from medvid.cohort.file_cache import compute_cached
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.io.json import read_json
from medvid_standard.formats import nifti

NIFTI_MARK = b"model-labelled masks"
"""The description in the NIfTI header. A comment that begins with it holds the original `checksum_frames`."""

ANNOTATE_MARK = "medvid-annotate"
"""The keyword of a PNG file's text that holds the checksum of its pixels as written."""


def checksum_frames(volume: Array, frames: int) -> list[bytes]:
    """Return a checksum for each frame of masks whose last axis is time."""
    return [b"%x" % zlib.crc32(frame.astype(np.uint8).tobytes()) for frame in volume.reshape(-1, frames).T]


def mark_nifti_predictions(case: Case) -> Case:
    """Return the case with ``model_labelled`` set to the uncorrected frames of NIfTI masks from ``predict``."""
    paths = case.streams["mask"].paths if "mask" in case.streams else ()
    if len(paths) == case.frames:
        frames = tuple(frame for frame, path in enumerate(paths) if _find_unchanged_cached(path, 1))
    else:
        frames = _find_unchanged_cached(paths[0], case.frames) if paths else ()
    return replace(case, model_labelled=tuple(filter(case.is_labelled, frames))) if frames else case


def _find_unchanged_cached(path: str, num_frames: int) -> tuple[int, ...]:
    """Return `_find_unchanged` for a NIfTI file, through the cache of file information."""
    if not path.lower().endswith((".nii", ".nii.gz")):
        return ()
    compute = functools.partial(_find_unchanged, path, num_frames)
    return compute_cached(f"predicted of {num_frames}", FileVersion.of(path), tuple[int, ...], compute)


def _find_unchanged(path: str, num_frames: int) -> tuple[int, ...]:
    """Return the frames that still match their checksums; all frames of a marked file without usable checksums."""
    description, comments = nifti.read_texts(path)
    stored_checksums = next((text[len(NIFTI_MARK) :].split() for text in comments if text.startswith(NIFTI_MARK)), [])
    if len(stored_checksums) == num_frames:
        import nibabel  # listing other data does not need it

        image: Any = nibabel.load(path)
        with suppress(OSError, EOFError, ValueError, zlib.error):  # the reader of the masks reports damage
            checksums = checksum_frames(np.asarray(image.dataobj), num_frames)
            return tuple(frame for frame in range(num_frames) if checksums[frame] == stored_checksums[frame])
    return tuple(range(num_frames)) if stored_checksums or description == NIFTI_MARK else ()


def is_propagated(path: str) -> bool:
    """Return whether a mask was propagated by ``annotate``: it is unchanged, and not recorded as manual."""
    with suppress(OSError, ValueError), Image.open(path) as image:
        if image.info.get(ANNOTATE_MARK) == f"{zlib.crc32(image.tobytes()):08x}":
            manual_frames = read_json(Path(path).with_name("record.json")).get("drawn", ())
            return Path(path).stem not in (f"{frame:06d}" for frame in manual_frames)
    return False
