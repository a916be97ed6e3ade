"""Track the objects of one keyframe with SAM 2, and cache the results in a file.

A *pass* starts at a keyframe (a frame with a manual annotation) and runs forwards or backwards through the video:

1. `track_objects` turns the keyframe's outlines, boxes and clicks into prompts, and yields SAM 2's logits per frame.
2. `write_pass` stores them in a ZIP file, with one member per frame, named by its distance from the keyframe.
3. `PassReader` reads them back when the passes are blended into masks.

A *track* is one annotated object, as (class label, instance id). A `Drawing` is the annotation of a keyframe, with a
`ObjectMark` for each track: a mask, a box or clicks. ``propagation.py`` decides which passes to run.
"""

import io
import threading
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from scipy import ndimage

from medvid.system.abandoned import remove_abandoned
from medvid.system.current_gpu import use_gpu
from medvid_annotate.drawings import Drawing, ObjectMark, Track
from medvid_annotate.layers import Size
from medvid_annotate.refining import refine
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_images, split_into_chunks
from medvid_core.errors import DataError, raise_if_unavailable
from medvid_core.io.files import atomic_write

_MAX_FRAME_BYTES = 2**28
"""The limit for one frame's uncompressed arrays: several times the largest mask."""
_BLOCK_BYTES = 2**27
"""Memory for the frames that are decoded together."""
_MIN_COMPONENT_FRACTION = 0.05
"""A connected component of a mask is tracked separately unless it is smaller than this fraction of the largest."""
_MAX_COMPONENTS = 8
_LOGIT_STEP = 0.25
"""Logits are stored as multiples of this, in a byte."""
_SATURATED_LOGIT = 10.0
"""The magnitude of the logits that stand for a binary mask."""
_FORWARD_BLOCK_FRAMES = 8
_MIN_CONTRAST = 16
"""A pixel is image content, and not margin, if it differs by more than this from the commonest brightness."""
_NETWORK_LOCK = threading.Lock()
"""It is held while SAM 2 computes a frame: PyTorch ends the process if two threads use Apple's GPU at once."""


class VagueClickError(DataError):
    """SAM 2's mask for some clicks covers most of the image, as when a click into a heart selects the whole sector."""

    def __init__(self, frame: int) -> None:
        super().__init__(
            f"The click on frame {frame} selects most of the image, not one object. Drag a box around the object."
        )
        self.frame = frame


@dataclass(frozen=True)
class TrackingResult:
    """SAM 2's output for one frame, for each of the N tracks that the keyframe shows.

    Attributes:
        logits: int8 [N,h,w], in steps of 0.25, over the whole frame.
        scores: float32 [N,2]: the probability that the object is there, and the IoU that SAM 2 expects of its mask.
    """

    logits: Array
    scores: Array

    def probability(self, track_indices: Sequence[int], size: tuple[int, int]) -> Array:
        """Return for each pixel [H,W] the probability that it belongs to one of these tracks."""
        logits = torch.from_numpy(self.logits[list(track_indices)].astype(np.float32) * _LOGIT_STEP)
        return _upsample(logits, size).amax(0).sigmoid().numpy()

    def masks(self, tracks: Sequence[Track], size: Size) -> dict[int, Array]:
        """Return the mask [H,W] of each class, by its label, given the N tracks."""
        masks = {}
        for label in dict.fromkeys(label for label, _ in tracks):
            track_indices = [index for index, track in enumerate(tracks) if track[0] == label]
            masks[label] = self.probability(track_indices, size) > 0.5
        return masks


class _PromptOutputs(NamedTuple):
    """SAM 2's output for one frame and P prompts: mask logits [P,h,w], presence probability [P], expected IoU [P]."""

    logits: torch.Tensor
    presence: torch.Tensor
    quality: torch.Tensor


class BufferedFrameReader:
    """Reads frames in blocks, since reading backwards frame by frame would seek and decode again for each.

    ``frames`` is the order in which they will be requested. Going backwards, a block is as long as `_BLOCK_BYTES`
    allows.
    """

    def __init__(self, case: Case, size: tuple[int, int], frames: range) -> None:
        self.source = case.streams["video"]
        self.frames = frames
        self.block_length = max(1, _BLOCK_BYTES // (3 * size[0] * size[1]))
        self.block: dict[int, Array] = {}

    def __call__(self, frame: int) -> torch.Tensor:
        """Return a frame, uint8 [H,W,3]."""
        if frame not in self.block:
            length = self.block_length if self.frames.step < 0 else _FORWARD_BLOCK_FRAMES
            upcoming = self.frames[self.frames.index(frame) :][:length]
            self.block = {}
            for chunk in split_into_chunks(self.source, sorted(upcoming)):
                self.block.update(zip(chunk, read_images(self.source, chunk), strict=True))
        return torch.tensor(self.block[frame])


def track_objects(
    model: Any, read_frame: Callable[[int], torch.Tensor], frames: range, drawing: Drawing
) -> Iterator[TrackingResult]:
    """Track the objects of a drawing on the first of ``frames``, and yield the result for each frame.

    A track may need several prompts, one for each connected component. Their logits are merged by their maximum.
    """
    marks = [mark for mark in drawing.list_marks_with_hidden_pixels() if mark.is_present]
    prompts: list[dict[str, Any]] = []
    prompt_indices: dict[Track, list[int]] = {}
    corrected_masks: dict[Track, Array] = {}
    for mark in marks:
        # Clicks that correct a predicted mask are applied to it first, and the result is then used as a mask prompt.
        if mark.corrects is not None:
            segment_keyframe = partial(_segment, model, read_frame, frames[0], mark.corrects.shape)
            corrected_masks[mark.track] = refine(mark, segment_keyframe)
            mark = replace(mark, mask=corrected_masks[mark.track])
        for prompt in _build_prompts(mark):
            prompt_indices.setdefault(mark.track, []).append(len(prompts))
            prompts.append(prompt)

    for step, outputs in enumerate(_run_tracker(model, read_frame, frames, prompts)):
        logits = outputs.logits
        is_keyframe = step == 0
        if is_keyframe and corrected_masks:
            logits = _paste_masks(logits, corrected_masks, prompts, prompt_indices)
        track_logits = torch.stack([logits[indices].amax(0) for indices in prompt_indices.values()])
        scores = [_score_track(outputs, indices) for indices in prompt_indices.values()]
        yield TrackingResult(_quantise(track_logits), np.array(scores, np.float32))


def _paste_masks(
    logits: torch.Tensor,
    masks: Mapping[Track, Array],
    prompts: Sequence[dict[str, Any]],
    prompt_indices: Mapping[Track, list[int]],
) -> torch.Tensor:
    """Upsample the logits [P,h,w] of all prompts to the size of the masks, and put each mask in place of its own.

    SAM 2 returns a mask prompt at its own low resolution, which would lose the detail of the user's corrections.
    """
    full_size = next(iter(masks.values())).shape
    logits = _upsample(logits, full_size)
    for track, mask in masks.items():
        mask_prompts = [index for index in prompt_indices[track] if "mask" in prompts[index]]
        logits[mask_prompts] = torch.where(torch.from_numpy(mask), _SATURATED_LOGIT, -_SATURATED_LOGIT)
    return logits


def _quantise(logits: torch.Tensor) -> Array:
    """Convert logits to int8. They are rounded away from zero, so that no foreground pixel is lost."""
    steps = (logits / _LOGIT_STEP).abs().ceil() * logits.sign()
    return steps.clamp(-127, 127).to(torch.int8).numpy()


def _score_track(outputs: _PromptOutputs, prompt_indices: list[int]) -> tuple[float, float]:
    """Return the highest presence probability of a track's components, and the lowest IoU of the visible ones."""
    visible = [index for index in prompt_indices if outputs.presence[index] > 0.5] or prompt_indices
    return float(outputs.presence[prompt_indices].max()), float(outputs.quality[visible].min())


@contextmanager
def _lock_network(model: Any) -> Iterator[None]:
    """Wait until no other thread uses the network, and select its GPU."""
    device = next(model.parameters()).device if isinstance(model, torch.nn.Module) else None
    with _NETWORK_LOCK, use_gpu(device):
        yield


def _run_tracker(
    model: Any, read_frame: Callable[[int], torch.Tensor], frames: range, prompts: Sequence[dict[str, Any]]
) -> Iterator[_PromptOutputs]:
    """Yield for each frame the logits, presence and quality of each prompt's object, on the CPU.

    Raises:
        VagueClickError: some clicks select most of the image.
    """
    # Each prompt gets a class number of its own, so that SAM 2 tracks it as a separate object.
    numbered = [{"class": number, "frame": frames[0], **prompt} for number, prompt in enumerate(prompts, 1)]
    with _lock_network(model):
        steps = model.follow(read_frame, frames, numbered)
    # Only clicks without a box can be ambiguous.
    clicked = [number for number, prompt in enumerate(prompts) if "points" in prompt and "box" not in prompt]
    for frame in frames:
        with _lock_network(model):
            output = next(steps)
            outputs = _PromptOutputs(
                logits=output.logits.float().cpu(),
                presence=output.present.sigmoid().float().cpu(),
                quality=output.quality.float().cpu(),
            )
        is_keyframe = frame == frames[0]
        if is_keyframe and any(_covers_most_of_image(outputs.logits[index], read_frame(frame)) for index in clicked):
            raise VagueClickError(frame)
        yield outputs


def _covers_most_of_image(logits: torch.Tensor, image: torch.Tensor) -> bool:
    """Return whether a mask covers a third of the frame, or a tenth of it and most of the content inside the margin."""
    brightness = image.numpy().max(-1).astype(int)
    margin_brightness = np.bincount(brightness.ravel()).argmax()
    content = np.abs(brightness - margin_brightness) > _MIN_CONTRAST
    mask = (_upsample(logits[None], content.shape)[0] > 0).numpy()
    frame_fraction = mask.mean()
    covers_most_content = 2 * (mask & content).sum() > content.sum()
    return bool(frame_fraction > 1 / 3 or (frame_fraction > 1 / 10 and covers_most_content))


def _segment(
    model: Any, read_frame: Callable[[int], torch.Tensor], frame: int, size: Size, marks: Sequence[ObjectMark]
) -> Array:
    """Return the mask of each of some boxes or clicks, bool [N,H,W]."""
    prompts = [_build_prompts(mark)[0] for mark in marks]
    outputs = next(_run_tracker(model, read_frame, range(frame, frame + 1), prompts))
    return (_upsample(outputs.logits, size) > 0).numpy()


def _upsample(logits: torch.Tensor, size: Size) -> torch.Tensor:
    return torch.nn.functional.interpolate(logits[None], size, mode="bilinear")[0]


def _build_prompts(mark: ObjectMark) -> list[dict[str, Any]]:
    """Return a prompt for each object of a mark: SAM 2 loses parts of an object that lie far apart."""
    if mark.mask is None:
        clicks = {"points": torch.tensor(mark.points).float(), "labels": torch.tensor(mark.positive).long()}
        prompt = clicks if mark.points else {}
        if mark.box:
            prompt["box"] = torch.tensor(mark.box).float()
        return [prompt]
    has_instance_id = bool(mark.object)  # the user has then said that this is one object
    if has_instance_id or not mark.mask.any():
        return [{"mask": torch.tensor(mark.mask)}]
    return [{"mask": torch.tensor(component)} for component in _split_into_components(mark.mask)]


def _split_into_components(mask: Array) -> list[Array]:
    """Return a mask for each large connected component. Each small component joins the nearest large one."""
    components, _ = ndimage.label(mask, np.ones((3, 3)))
    areas = np.bincount(components.ravel())[1:]
    largest_first = np.argsort(-areas, kind="stable")[:_MAX_COMPONENTS]
    large_components = [index + 1 for index in largest_first if areas[index] >= _MIN_COMPONENT_FRACTION * areas.max()]
    if len(large_components) < len(areas):
        nearest = ndimage.distance_transform_edt(
            ~np.isin(components, large_components), return_distances=False, return_indices=True
        )
        components = np.where(mask, components[tuple(nearest)], 0)
    return [components == number for number in large_components]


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

    def __init__(self, files: Mapping[tuple[int, int], Path]) -> None:
        self._files = files
        self._archives: dict[tuple[int, int], zipfile.ZipFile] = {}

    def read(self, frame: int, direction: int, step: int) -> TrackingResult:
        """Return the result ``step`` frames from a keyframe, in a direction. Errors: as in `read_step`."""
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
