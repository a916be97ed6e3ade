"""SAM 2's results for the frames of a pass, and the files that cache them.

A *pass* tracks the objects of one keyframe (a frame with a manual annotation) forwards or backwards. A *track* is one
of these objects, as (class label, instance id). The file of a pass is a ZIP archive with one member for each frame.
A member is named by the frame's distance from the keyframe ("0", "1", …), and holds two arrays in NumPy's format.
"""

import io
import zipfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from medvid.system.abandoned import remove_abandoned
from medvid_annotate.drawings import Track
from medvid_annotate.layers import Size
from medvid_core.arrays import Array
from medvid_core.errors import DataError, raise_if_unavailable
from medvid_core.io.files import atomic_write

PassKey = tuple[int, int]
"""Identifies a pass: the index of its keyframe, and its direction, which is 1 or -1."""
_MAX_FRAME_BYTES = 2**28
"""The limit for one frame's uncompressed arrays: several times the largest mask."""
_LOGIT_STEP = 0.25
"""Logits are stored as multiples of this, in a byte."""


@dataclass(frozen=True)
class TrackingResult:
    """SAM 2's output for one frame, for each of the N tracks that the keyframe shows.

    Attributes:
        logits: int8 [N,h,w], in steps of 0.25, over the whole frame.
        scores: float32 [N,2]: the probability that the object is there, and the IoU that SAM 2 expects of its mask.
    """

    logits: Array
    scores: Array

    def probability(self, track_indices: Sequence[int], size: Size) -> Array:
        """Return for each pixel [H,W] the probability that it belongs to one of these tracks."""
        logits = torch.from_numpy(self.logits[list(track_indices)].astype(np.float32) * _LOGIT_STEP)
        return upsample_logits(logits, size).amax(0).sigmoid().numpy()

    def masks(self, tracks: Sequence[Track], size: Size) -> dict[int, Array]:
        """Return the mask [H,W] of each class, by its label, given the N tracks."""
        masks = {}
        for label in dict.fromkeys(label for label, _ in tracks):
            track_indices = [index for index, (track_label, _) in enumerate(tracks) if track_label == label]
            masks[label] = self.probability(track_indices, size) > 0.5
        return masks


def quantise_logits(logits: torch.Tensor) -> Array:
    """Convert logits to int8. They are rounded away from zero, so that no foreground pixel is lost."""
    steps = (logits / _LOGIT_STEP).abs().ceil() * logits.sign()
    return steps.clamp(-127, 127).to(torch.int8).numpy()


def upsample_logits(logits: torch.Tensor, size: Size) -> torch.Tensor:
    """Resize logits [N,h,w] to [N,H,W]."""
    return torch.nn.functional.interpolate(logits[None], size, mode="bilinear")[0]


# -- Cache files -------------------------------------------------------------------------------------------------------


def write_pass(path: Path, results: Iterable[TrackingResult]) -> None:
    """Write the results of a pass to its cache file as they are computed."""
    write_arrays(path, ((result.logits, result.scores) for result in results))


def write_arrays(path: Path, frames: Iterable[tuple[Array, Array]]) -> None:
    """Write two arrays for each frame into an archive, which appears once it is complete."""
    path.parent.mkdir(parents=True, exist_ok=True)
    remove_abandoned(path.parent)
    with atomic_write(path) as temporary, zipfile.ZipFile(temporary, "w", zipfile.ZIP_DEFLATED) as archive:
        for index, (first, second) in enumerate(frames):
            content = io.BytesIO()
            np.save(content, first)
            np.save(content, second)
            archive.writestr(str(index), content.getvalue())


def count_pass_frames(path: Path) -> int:
    """Return the number of frames in the cache file of a pass; 0 if it is missing or truncated."""
    try:
        with zipfile.ZipFile(path) as archive:
            return len(archive.namelist())
    except OSError, zipfile.BadZipFile:
        return 0


def read_arrays(archive: zipfile.ZipFile, name: str) -> tuple[Array, Array]:
    """Return the two arrays that an archive holds for one frame. ValueError: they are cut off, or past the limit."""
    with archive.open(name) as member:
        content = io.BytesIO(member.read(_MAX_FRAME_BYTES))
    return np.load(content), np.load(content)


class PassReader:
    """Reads the files of passes, each by its keyframe and direction. It keeps a file open until that is released."""

    def __init__(self, files: Mapping[PassKey, Path]) -> None:
        self._files = files
        self._archives: dict[PassKey, zipfile.ZipFile] = {}

    def read(self, frame: int, direction: int, step: int) -> TrackingResult:
        """Return the result ``step`` frames from a keyframe, in a direction. Errors: as in `read_step`."""
        if (frame, direction) not in self._archives:
            self._archives[frame, direction] = zipfile.ZipFile(self._files[frame, direction])
        return read_step(self._archives[frame, direction], step)

    def release(self, is_needed: Callable[[PassKey], bool]) -> None:
        """Close the files that are not needed any more."""
        unneeded = [key for key in self._archives if not is_needed(key)]
        for key in unneeded:
            self._archives.pop(key).close()

    def close(self) -> None:
        """Close all files."""
        self.release(lambda _: False)


def read_step(archive: zipfile.ZipFile, step: int) -> TrackingResult:
    """Return the result ``step`` frames from the keyframe.

    Raises:
        DataError: the file is damaged.
    """
    try:
        return TrackingResult(*read_arrays(archive, str(step)))
    except Exception as error:  # of zipfile, zlib and NumPy
        raise_if_unavailable(error, str(archive.filename))
        raise DataError(f"{archive.filename} is damaged. Delete it, and repeat the command.") from error
