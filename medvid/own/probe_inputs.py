"""The fixed batches and predictions on which ``probes/`` runs a user's code, to detect later edits to it.

All values come from `draw_noise`, which depends only on a name, so they are the same on every machine. Stored
fingerprints depend on every value here, including those names.

A batch has the entries of medvid's `Batch`, with a video [B,T,C,H,W] and a mask [B,T,H,W]. In an *empty* batch, every
label is the first class, such as the background. A prediction is noise that is shifted towards the target by a
*margin*, in logits.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.own.sketches import draw_noise
from medvid_core.data.cases import UNLABELLED
from medvid_core.specs import ClipSpec, OutputSpec
from medvid_core.tasks import find_mask_output, task_of

_FPS = 25.0

_BLOB_GRID = (5, 5)
"""Synthetic frames and masks are interpolated from a grid of random values of this size."""

_AREA_GROWTH = 1.25
"""The factor by which the disc's area grows from one frame to the next; see `_make_growing_batch`."""

_RANDOM_MARGIN = 0.0
_GOOD_MARGIN = 3.0
_CONFIDENT_MARGIN = 12.0

_NUM_JOINTS = 17

type Example = tuple[dict[str, Tensor], dict[str, Any]]
"""Predictions, and their batch."""


def make_batch(num_clips: int, clip: ClipSpec, outputs: Sequence[OutputSpec], is_empty: bool = False) -> dict[str, Any]:
    """Return a `Batch` in which all classes occur or, if it ``is_empty``, only the first."""
    frames = clip.frames
    frame_index = torch.arange(frames).repeat(num_clips, 1)
    batch: dict[str, Any] = {
        "video": _draw_video("video", num_clips, clip, clip.channels),
        "frame_real": torch.ones(num_clips, frames, dtype=torch.bool),
        "mask": torch.full((num_clips, frames, *clip.size), UNLABELLED),
        "mask_labelled": torch.zeros(num_clips, frames, dtype=torch.bool),
        "targets": {},
        "frame_targets": {},
        "history": {},
        "affine": torch.eye(3).repeat(num_clips, 1, 1),
        "source_size": torch.tensor(clip.size).repeat(num_clips, 1),
        "frame_index": frame_index,
        "case_id": [f"case {index}" for index in range(num_clips)],
        "group_id": [f"patient {index}" for index in range(num_clips)],
        "fps": torch.full((num_clips,), _FPS),
        "time_s": frame_index.double() / _FPS,
        "spacing": torch.tensor([0.5, 0.75]).repeat(num_clips, 1),
    }
    for stream in clip.streams:
        if stream not in batch:
            batch[stream] = _draw_stream(stream, num_clips, clip)
    for output in outputs:
        _add_target(batch, output, clip, is_empty)
    batch["targets_present"] = {name: torch.ones(num_clips, dtype=torch.bool) for name in batch["targets"]}
    batch["frame_targets_present"] = {
        name: torch.ones_like(target, dtype=torch.bool) for name, target in batch["frame_targets"].items()
    }
    return batch


def draw_blobs(name: str, num_clips: int, clip: ClipSpec, channels: int) -> Tensor:
    """Return smooth images [B,T,C,H,W] that change a little from frame to frame."""
    still = draw_noise(name, (num_clips, 1, channels, *_BLOB_GRID))
    motion = draw_noise(f"motion of {name}", (num_clips, clip.frames, channels, *_BLOB_GRID))
    images = F.interpolate((still + 0.3 * motion).flatten(0, 1).double(), clip.size, mode="bilinear")
    return torch.unflatten(images.float(), 0, (num_clips, clip.frames))


def _draw_video(name: str, num_clips: int, clip: ClipSpec, channels: int) -> Tensor:
    blobs = draw_blobs(name, num_clips, clip, channels)
    return 1.5 * blobs + 0.5 * draw_noise(f"texture of {name}", blobs.shape)


def _draw_stream(name: str, num_clips: int, clip: ClipSpec) -> Tensor:
    """Return a synthetic stream of a built-in preprocessor. An unknown stream gets one number per clip."""
    if name == "flow":
        return _draw_video(name, num_clips, clip, channels=2)
    if name == "person_mask":
        return (draw_blobs(name, num_clips, clip, channels=1) > 0).float()
    if name == "joints":
        return draw_noise(name, (num_clips, clip.frames, _NUM_JOINTS, 2)).sigmoid()
    return draw_noise(name, (num_clips, 1))


def _add_target(batch: dict[str, Any], output: OutputSpec, clip: ClipSpec, is_empty: bool) -> None:
    """Add synthetic labels for one output to a batch."""
    task = task_of(output)
    name = output.name
    num_clips = len(batch["video"])
    num_classes = len(output.classes)
    num_used_classes = 1 if is_empty else max(2, num_classes)
    if task.belongs_to == "pixel":
        batch["mask"] = draw_blobs("mask", num_clips, clip, num_used_classes).max(2).indices
        batch["mask"][0, 0, :2] = UNLABELLED  # two rows of one frame, to show how code treats unlabelled pixels
        batch["mask_labelled"] = batch["frame_real"].clone()
    elif task.located:  # points (x, y)
        batch["frame_targets"][name] = draw_noise("points", (num_clips, clip.frames, num_classes, 2)).sigmoid()
    elif task.belongs_to == "frame":
        batch["frame_targets"][name] = _draw_classes((num_clips, clip.frames), num_used_classes).float()
    elif task.numeric:
        numbers = _destandardise(output, draw_noise("numbers", (num_clips, num_classes)))
        batch["targets"][name] = numbers.squeeze(1)
        batch["history"][name] = draw_noise("history", (num_clips, 8, 2)).abs().cumsum(1)
    elif task.several:  # multi-label
        batch["targets"][name] = _draw_classes((num_clips, num_classes), min(2, num_used_classes)).float()
    else:
        batch["targets"][name] = _draw_classes((num_clips,), num_used_classes)


def _draw_classes(shape: tuple[int, ...], classes: int) -> Tensor:
    """Return shuffled class indices. The first class is the most frequent, so that class weighting has an effect."""
    ranks = draw_noise("classes", (math.prod(shape),)).argsort(stable=True)
    indices = ranks % (classes + 1)
    indices[indices == classes] = 0  # the first class also gets the share of one extra class
    return indices.reshape(shape)


def _destandardise(output: OutputSpec, standardised: Tensor) -> Tensor:
    if not output.scale:
        return standardised
    return torch.tensor(output.center) + torch.tensor(output.scale) * standardised


def make_examples(num_clips: int, clip: ClipSpec, outputs: Sequence[OutputSpec]) -> Iterator[Example]:
    """Yield random predictions, good ones, confident ones for empty labels, and good ones for small structures."""
    for margin in (_RANDOM_MARGIN, _GOOD_MARGIN):
        batch = make_batch(num_clips, clip, outputs)
        yield _predict_all(outputs, batch, margin), batch
    empty = make_batch(num_clips, clip, outputs, is_empty=True)
    yield _predict_all(outputs, empty, _CONFIDENT_MARGIN), empty
    if find_mask_output(outputs):
        batch = _make_growing_batch(num_clips, clip, outputs)
        yield _predict_all(outputs, batch, _GOOD_MARGIN), batch


def make_edge_cases(num_clips: int, clip: ClipSpec, outputs: Sequence[OutputSpec]) -> Iterator[Example]:
    """Yield the edge cases of metrics: only false negatives, only false positives, and structures of all sizes."""
    full = make_batch(num_clips, clip, outputs)
    empty = make_batch(num_clips, clip, outputs, is_empty=True)
    yield _predict_all(outputs, empty, _CONFIDENT_MARGIN), full
    yield _predict_all(outputs, full, _CONFIDENT_MARGIN), empty
    if find_mask_output(outputs):
        batch = _make_growing_batch(num_clips, replace(clip, frames=12, size=(64, 64)), outputs)
        shifted = {**batch, "mask": batch["mask"].roll(1, dims=-1)}
        yield _predict_all(outputs, shifted, _CONFIDENT_MARGIN), batch


def _make_growing_batch(num_clips: int, clip: ClipSpec, outputs: Sequence[OutputSpec]) -> dict[str, Any]:
    """Return a batch with one disc per frame. It starts as one pixel and grows, which reveals thresholds on area."""
    batch = make_batch(num_clips, clip, outputs)
    masks = find_mask_output(outputs)
    assert masks is not None
    rows, columns = (torch.arange(side) - side // 2 for side in clip.size)
    distances = rows.unsqueeze(1) ** 2 + columns**2
    # Rank the pixels by their distance from the centre. The first n of them then form a disc of area n.
    ranks = distances.flatten().argsort(stable=True).argsort().reshape(clip.size)
    frame_index = torch.arange(num_clips * clip.frames).reshape(num_clips, clip.frames, 1, 1)
    areas = _AREA_GROWTH ** frame_index.double()
    classes = 1 + frame_index % max(1, len(masks.classes) - 1)
    batch["mask"] = classes * (ranks < areas)
    return batch


def _predict_all(outputs: Sequence[OutputSpec], batch: dict[str, Any], margin: float) -> dict[str, Tensor]:
    return {output.name: _predict(output, batch, margin) for output in outputs}


def _predict(output: OutputSpec, batch: dict[str, Any], margin: float) -> Tensor:
    """Return a synthetic network output. For points and numbers, a larger ``margin`` shrinks the error."""
    task = task_of(output)
    noise = 2 * draw_noise("prediction", task.shape(output, tuple(batch["video"].shape)))
    if task.belongs_to == "pixel":
        is_true = _encode_mask(batch["mask"], num_channels=noise.shape[2])
        return noise + margin * (2 * is_true - 1)
    targets = batch["targets"] if task.belongs_to == "clip" else batch["frame_targets"]
    target: Tensor = targets[output.name]
    if task.located:  # points (x, y)
        return target + 0.1 * noise / (1 + margin)
    if task.numeric:
        # The difference of two destandardised values has the target's unit, but not its mean.
        error = _destandardise(output, noise / (1 + margin)) - _destandardise(output, 0 * noise)
        return target.reshape(noise.shape) + error
    if task.alarms:  # anomaly scores may be errors, which are positive
        return noise.abs() + margin * target
    holds_class_indices = target.shape != noise.shape
    if holds_class_indices:
        target = _encode_classes(target, num_logits=noise.shape[-1], num_classes=len(output.classes))
    return noise + margin * (2 * target - 1)


def _encode_mask(mask: Tensor, num_channels: int) -> Tensor:
    """Return class indices [B,T,H,W] as booleans [B,T,K,H,W]. A single channel stands for class 1."""
    classes = torch.arange(num_channels) if num_channels > 1 else torch.ones(1)
    return mask.unsqueeze(2) == classes.reshape(-1, 1, 1)


def _encode_classes(classes: Tensor, num_logits: int, num_classes: int) -> Tensor:
    """Return class indices as one boolean per logit, on a new last axis."""
    logit_index = torch.arange(num_logits)
    is_ordinal = num_logits < num_classes
    if is_ordinal:  # logit k means "above grade k"
        return classes.unsqueeze(-1) > logit_index
    return classes.unsqueeze(-1) == logit_index
