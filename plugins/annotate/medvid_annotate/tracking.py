"""Follow the objects of one keyframe with SAM 2, and keep what it finds in a file."""

import io
import threading
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy import ndimage

from medvid.system.abandoned import remove_abandoned
from medvid.system.cards import use_card
from medvid_annotate.drawings import Drawing, Mark, Track
from medvid_annotate.layers import Size
from medvid_annotate.refining import refine
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import portions, read_images
from medvid_core.errors import DataError, raise_if_unavailable
from medvid_core.io.files import atomic_write

_FRAME_BYTES = 2**28
"""The most that is unpacked for one frame: several times the largest mask."""
_BLOCK_BYTES = 2**27
"""Memory for the frames that are decoded together."""
_SPECK = 0.05
"""A piece of a mask is followed by itself unless it is smaller than this share of the largest."""
_MOST_PIECES = 8
_STEP = 0.25
"""Logits are stored as multiples of this, in a byte."""
_LEAST_CONTRAST = 16
"""A pixel belongs to the picture, and not to its margin, if it differs by more from the commonest brightness."""
_NETWORK = threading.Lock()
"""It is held while SAM 2 computes a frame: PyTorch ends the process if two threads use Apple's GPU at once."""


class VagueClickError(DataError):
    """SAM 2 takes clicks for most of the picture, as it takes a click into a heart for the whole sector."""

    def __init__(self, frame: int) -> None:
        super().__init__(
            f"The click on frame {frame} selects most of the picture, not one object. Drag a box around the object."
        )
        self.frame = frame


@dataclass(frozen=True)
class Found:
    """What SAM 2 finds in one frame, for each of the N tracks that the keyframe shows.

    Attributes:
        logits: int8 [N,h,w], in steps of 0.25, over the whole frame.
        scores: float32 [N,2]: the probability that the object is there, and the IoU that SAM 2 expects of its mask.
    """

    logits: Array
    scores: Array

    def probability(self, places: Sequence[int], size: tuple[int, int]) -> Array:
        """Return for each pixel [H,W] the probability that it belongs to one of these tracks."""
        logits = torch.from_numpy(self.logits[list(places)].astype(np.float32) * _STEP)
        return _enlarge(logits, size).amax(0).sigmoid().numpy()

    def masks(self, tracks: Sequence[Track], size: Size) -> dict[int, Array]:
        """Return the mask [H,W] of each class, by its label, given the N tracks."""
        places = {label: [n for n, track in enumerate(tracks) if track[0] == label] for label, _ in tracks}
        return {label: self.probability(own, size) > 0.5 for label, own in places.items()}


class Frames:
    """The frames of a video, decoded in blocks: going backwards one by one would seek and decode anew for each."""

    def __init__(self, case: Case, size: tuple[int, int], wanted: range) -> None:
        self.source, self.wanted = case.streams["video"], wanted
        self.count = max(1, _BLOCK_BYTES // (3 * size[0] * size[1]))
        self.block: dict[int, Array] = {}

    def __call__(self, frame: int) -> torch.Tensor:
        """Return a frame, uint8 [H,W,3]."""
        if frame not in self.block:
            ahead = self.wanted[self.wanted.index(frame) :][: self.count if self.wanted.step < 0 else 8]
            self.block = {}
            for some in portions(self.source, sorted(ahead)):
                self.block.update(zip(some, read_images(self.source, some), strict=True))
        return torch.tensor(self.block[frame])


def follow(model: Any, image: Callable[[int], torch.Tensor], frames: range, drawing: Drawing) -> Iterator[Found]:
    """Yield what becomes of the objects that are drawn on the first of some frames, frame by frame."""
    prompts: list[dict[str, Any]] = []
    members: dict[Track, list[int]] = {}
    refined: dict[Track, Array] = {}
    for mark in (mark for mark in drawing.list_whole_marks() if mark.is_present):
        if mark.corrects is not None:
            refined[mark.track] = refine(mark, partial(_segment, model, image, frames[0], mark.corrects.shape))
        for prompt in _prompts(mark if mark.corrects is None else replace(mark, mask=refined[mark.track])):
            members.setdefault(mark.track, []).append(len(prompts))
            prompts.append(prompt)
    for step, (logits, present, quality) in enumerate(_run(model, image, frames, prompts)):
        if refined and not step:  # SAM 2 returns a given mask at its own low resolution
            logits = _enlarge(logits, next(iter(refined.values())).shape)
            for track, mask in refined.items():
                given = [number for number in members[track] if "mask" in prompts[number]]
                logits[given] = torch.where(torch.from_numpy(mask), 10.0, -10.0)
        joined = torch.stack([logits[own].amax(0) for own in members.values()])
        steps = ((joined / _STEP).abs().ceil() * joined.sign()).clamp(-127, 127)  # rounding keeps the sign
        scores = []
        for own in members.values():
            visible = [number for number in own if present[number] > 0.5] or own
            scores.append([float(present[own].max()), float(quality[visible].min())])
        yield Found(steps.to(torch.int8).numpy(), np.array(scores, np.float32))


@contextmanager
def _take_turn(model: Any) -> Iterator[None]:
    """Wait until no other thread uses the network, and compute on its card."""
    device = next(model.parameters()).device if isinstance(model, torch.nn.Module) else None
    with _NETWORK, use_card(device):
        yield


def _run(
    model: Any, image: Callable[[int], torch.Tensor], frames: range, prompts: Sequence[dict[str, Any]]
) -> Iterator[list[torch.Tensor]]:
    """Yield for each frame the logits, presence and quality of each prompt's object, on the CPU.

    Raises:
        VagueClickError: some clicks select most of the picture.
    """
    numbered = [{"class": number, "frame": frames[0], **prompt} for number, prompt in enumerate(prompts, 1)]
    with _take_turn(model):
        steps = model.follow(image, frames, numbered)
    clicked = [number for number, prompt in enumerate(prompts) if "points" in prompt and "box" not in prompt]
    for frame in frames:
        with _take_turn(model):
            seen = next(steps)
            found = [each.float().cpu() for each in (seen.logits, seen.present.sigmoid(), seen.quality)]
        if frame == frames[0] and any(_fills_picture(found[0][number], image(frame)) for number in clicked):
            raise VagueClickError(frame)
        yield found


def _fills_picture(logits: torch.Tensor, image: torch.Tensor) -> bool:
    """Whether a mask covers a third of the frame, or a tenth of it with most of the picture inside its margin."""
    brightness = image.numpy().max(-1).astype(int)
    picture = np.abs(brightness - np.bincount(brightness.ravel()).argmax()) > _LEAST_CONTRAST
    mask = (_enlarge(logits[None], picture.shape)[0] > 0).numpy()
    return bool(mask.mean() > 1 / 3 or (mask.mean() > 1 / 10 and 2 * (mask & picture).sum() > picture.sum()))


def _segment(model: Any, image: Callable[[int], torch.Tensor], frame: int, size: Size, hints: Sequence[Mark]) -> Array:
    """Return the mask of each of some boxes or clicks, bool [N,H,W]."""
    logits, _, _ = next(_run(model, image, range(frame, frame + 1), [_prompts(hint)[0] for hint in hints]))
    return (_enlarge(logits, size) > 0).numpy()


def _enlarge(logits: torch.Tensor, size: Size) -> torch.Tensor:
    return torch.nn.functional.interpolate(logits[None], size, mode="bilinear")[0]


def _prompts(mark: Mark) -> list[dict[str, Any]]:
    """Return a prompt for each object of a mark: SAM 2 loses parts of an object that lie far apart."""
    if mark.mask is None:
        clicks = {"points": torch.tensor(mark.points).float(), "labels": torch.tensor(mark.positive).long()}
        return [(clicks if mark.points else {}) | ({"box": torch.tensor(mark.box).float()} if mark.box else {})]
    if mark.object or not mark.mask.any():
        return [{"mask": torch.tensor(mark.mask)}]
    pieces, _ = ndimage.label(mark.mask, np.ones((3, 3)))
    areas = np.bincount(pieces.ravel())[1:]
    kept = [n + 1 for n in np.argsort(-areas, kind="stable")[:_MOST_PIECES] if areas[n] >= _SPECK * areas.max()]
    if len(kept) < len(areas):  # the others go with the nearest
        nearest = ndimage.distance_transform_edt(~np.isin(pieces, kept), return_distances=False, return_indices=True)
        pieces = np.where(mark.mask, pieces[tuple(nearest)], 0)
    return [{"mask": torch.tensor(pieces == number)} for number in kept]


def write_pass(path: Path, found: Iterable[Found]) -> None:
    """Write what was found, as it comes."""
    write_arrays(path, ((each.logits, each.scores) for each in found))


def write_arrays(path: Path, frames: Iterable[tuple[Array, Array]]) -> None:
    """Write two arrays for each frame into an archive, which appears once it is complete."""
    path.parent.mkdir(parents=True, exist_ok=True)
    remove_abandoned(path.parent)
    with atomic_write(path) as temporary, zipfile.ZipFile(temporary, "w", zipfile.ZIP_DEFLATED) as archive:
        for number, (first, second) in enumerate(frames):
            np.save(content := io.BytesIO(), first)
            np.save(content, second)
            archive.writestr(str(number), content.getvalue())


def pass_length(path: Path) -> int:
    """Return the number of frames in such a file; 0 if it is missing or truncated."""
    try:
        with zipfile.ZipFile(path) as archive:
            return len(archive.namelist())
    except OSError, zipfile.BadZipFile:
        return 0


def read_arrays(archive: zipfile.ZipFile, name: str) -> tuple[Array, Array]:
    """Return the two arrays that an archive holds for one frame. ValueError: they are cut off, or past the limit."""
    with archive.open(name) as member:
        content = io.BytesIO(member.read(_FRAME_BYTES))
    return np.load(content), np.load(content)


class PassReader:
    """Reads the files of passes, each by its keyframe and direction. It keeps a file open until that is released."""

    def __init__(self, files: Mapping[tuple[int, int], Path]) -> None:
        self._files = files
        self._archives: dict[tuple[int, int], zipfile.ZipFile] = {}

    def read(self, frame: int, direction: int, step: int) -> Found:
        """Return what was found from a keyframe, in a direction, so many frames away. Errors: as in `read_step`."""
        if (frame, direction) not in self._archives:
            self._archives[frame, direction] = zipfile.ZipFile(self._files[frame, direction])
        return read_step(self._archives[frame, direction], step)

    def release(self, is_needed: Callable[[tuple[int, int]], bool]) -> None:
        """Close the files that are not needed any more."""
        for start in [start for start in self._archives if not is_needed(start)]:
            self._archives.pop(start).close()

    def close(self) -> None:
        """Close all files."""
        self.release(lambda _: False)


def read_step(archive: zipfile.ZipFile, step: int) -> Found:
    """Return what was found so many frames from the keyframe.

    Raises:
        DataError: the file is damaged.
    """
    try:
        return Found(*read_arrays(archive, str(step)))
    except Exception as error:  # of zipfile, zlib and NumPy
        raise_if_unavailable(error, str(archive.filename))
        raise DataError(f"{archive.filename} is damaged. Delete it, and repeat the command.") from error
