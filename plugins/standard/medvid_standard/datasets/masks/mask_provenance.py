"""Tell masks that a model made from manual ones, for the NIfTI files of ``predict`` and the PNG files of ``annotate``.

Both commands write checksums of the pixels into the file itself, so that they survive copying. A frame that still
matches its checksum is model-labelled; a frame that differs was corrected by hand. For example::

    NIfTI of two frames    header description    model-labelled masks
                           header comment        model-labelled masks 1c291ca3 9e83486d
    PNG                    text chunk            medvid-annotate: 0a1b2c3d

For the PNG files of ``predict``, see `prediction_traces`.
"""

import functools
import zlib
from collections.abc import Iterable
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
"""The description in the NIfTI header, and the start of the comment that holds the checksums."""

ANNOTATE_MARK = "medvid-annotate"
"""The keyword of a PNG file's text that holds the checksum of its pixels as written."""


def checksum_frames(volume: Array, frames: int) -> list[bytes]:
    """Return a checksum for each frame of masks whose last axis is time."""
    return [b"%x" % zlib.crc32(frame.astype(np.uint8).tobytes()) for frame in volume.reshape(-1, frames).T]


def mark_nifti_predictions(case: Case) -> Case:
    """Return the case with ``model_labelled`` set to the uncorrected frames of NIfTI masks from ``predict``."""
    predicted_frames = _find_predicted_frames(case)
    if not predicted_frames:
        return case
    return replace(case, model_labelled=tuple(frame for frame in predicted_frames if case.is_labelled(frame)))


def _find_predicted_frames(case: Case) -> tuple[int, ...]:
    """Return the frames of a case whose NIfTI masks are as ``predict`` wrote them."""
    paths = case.streams["mask"].paths if "mask" in case.streams else ()
    if not paths:
        return ()
    has_file_per_frame = len(paths) == case.frames
    if has_file_per_frame:
        return tuple(frame for frame, path in enumerate(paths) if _find_unchanged_cached(path, num_frames=1))
    return _find_unchanged_cached(paths[0], num_frames=case.frames)


def _find_unchanged_cached(path: str, num_frames: int) -> tuple[int, ...]:
    """Return `_find_unchanged`, cached for each version of the file. A file that is not NIfTI has no such frames."""
    if not path.lower().endswith((".nii", ".nii.gz")):
        return ()
    return compute_cached(
        query=f"predicted of {num_frames}",
        file=FileVersion.of(path),
        value_type=tuple[int, ...],
        compute=functools.partial(_find_unchanged, path, num_frames),
    )


def _find_unchanged(path: str, num_frames: int) -> tuple[int, ...]:
    """Return the frames of a NIfTI file that ``predict`` wrote and that nobody is known to have corrected."""
    description, comments = nifti.read_texts(path)
    stored_checksums = _parse_checksums(comments)
    is_from_predict = bool(stored_checksums) or description == NIFTI_MARK
    if not is_from_predict:
        return ()

    # If the checksums cannot be compared, no correction can be shown, so all frames count as unchanged.
    all_frames = tuple(range(num_frames))
    if len(stored_checksums) != num_frames:
        return all_frames
    current_checksums = _compute_file_checksums(path, num_frames)
    if current_checksums is None:
        return all_frames
    return tuple(frame for frame in all_frames if current_checksums[frame] == stored_checksums[frame])


def _parse_checksums(comments: Iterable[bytes]) -> list[bytes]:
    """Return the checksums in the first comment that begins with `NIFTI_MARK`; empty without such a comment."""
    for comment in comments:
        if comment.startswith(NIFTI_MARK):
            return comment.removeprefix(NIFTI_MARK).split()
    return []


def _compute_file_checksums(path: str, num_frames: int) -> list[bytes] | None:
    """Return the checksum of each frame of a NIfTI file; None if its voxels cannot be read."""
    import nibabel  # listing other data does not need it

    image: Any = nibabel.load(path)
    try:
        return checksum_frames(np.asarray(image.dataobj), num_frames)
    except OSError, EOFError, ValueError, zlib.error:  # the reader of the masks reports the damage
        return None


def is_propagated(path: str) -> bool:
    """Return whether the model of ``annotate`` propagated a PNG mask from another frame, and nobody edited it since.

    ``annotate`` also writes a checksum into manual masks. It lists those frames in ``record.json``, beside the masks:
    ``{"drawn": [0, 12]}`` means that ``000000.png`` and ``000012.png`` are manual. Unreadable files give False.
    """
    try:
        with Image.open(path) as image:
            is_unchanged = image.info.get(ANNOTATE_MARK) == f"{zlib.crc32(image.tobytes()):08x}"
        if not is_unchanged:
            return False
        manual_frames = read_json(Path(path).with_name("record.json")).get("drawn", ())
        manual_stems = (f"{frame:06d}" for frame in manual_frames)
        return Path(path).stem not in manual_stems
    except OSError, ValueError:
        return False
