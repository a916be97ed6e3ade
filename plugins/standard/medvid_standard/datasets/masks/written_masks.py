"""Recognise the NIfTI masks of ``predict`` and the PNG masks of ``annotate`` by marks that move with their files."""

import functools
import zlib
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from medvid.cohort.known_files import recall
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.io.json import read_json
from medvid_standard.formats import nifti

NIFTI_MARK = b"model-labelled masks"
"""The description in the header. A comment that begins with it has the `checksum_frames` of the masks as written."""

ANNOTATE_MARK = "medvid-annotate"
"""The keyword of a PNG file's text that holds the checksum of its pixels as written."""


def checksum_frames(volume: Array, frames: int) -> list[bytes]:
    """Return a checksum for each frame of masks whose last axis is time."""
    return [b"%x" % zlib.crc32(frame.astype(np.uint8).tobytes()) for frame in volume.reshape(-1, frames).T]


def mark_nifti_predictions(case: Case) -> Case:
    """Return a case that knows which of its masks are in a NIfTI file of ``predict``, and have not been corrected."""
    paths = case.streams["mask"].paths if "mask" in case.streams else ()
    if len(paths) == case.frames:
        frames = tuple(frame for frame, path in enumerate(paths) if _recall_unchanged(path, 1))
    else:
        frames = _recall_unchanged(paths[0], case.frames) if paths else ()
    return replace(case, model_labelled=tuple(filter(case.is_labelled, frames))) if frames else case


def _recall_unchanged(path: str, frames: int) -> tuple[int, ...]:
    if not path.lower().endswith((".nii", ".nii.gz")):
        return ()
    learn = functools.partial(_find_unchanged, path, frames)
    return recall(f"predicted of {frames}", FileVersion.of(path), tuple[int, ...], learn)


def _find_unchanged(path: str, frames: int) -> tuple[int, ...]:
    """Return the frames that are as they were written; all of a marked file whose corrections cannot be told."""
    description, comments = nifti.read_texts(path)
    written = next((text[len(NIFTI_MARK) :].split() for text in comments if text.startswith(NIFTI_MARK)), [])
    if len(written) == frames:
        import nibabel  # listing other data does not need it

        image: Any = nibabel.load(path)
        with suppress(OSError, EOFError, ValueError, zlib.error):  # the reader of the masks reports damage
            found = checksum_frames(np.asarray(image.dataobj), frames)
            return tuple(frame for frame in range(frames) if found[frame] == written[frame])
    return tuple(range(frames)) if written or description == NIFTI_MARK else ()


def is_propagated(path: str) -> bool:
    """Whether ``annotate`` wrote a mask, nobody has changed it, and no record beside it says that it was drawn."""
    with suppress(OSError, ValueError), Image.open(path) as image:
        if image.info.get(ANNOTATE_MARK) == f"{zlib.crc32(image.tobytes()):08x}":
            drawn = read_json(Path(path).with_name("record.json")).get("drawn", ())
            return Path(path).stem not in (f"{frame:06d}" for frame in drawn)
    return False
