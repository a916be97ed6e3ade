"""Track the objects of one keyframe (a frame with a manual annotation) through other frames with SAM 2.

The keyframe's `Drawing` has a *mark* for each object: a mask, a box or clicks. A *track* identifies the object, as
(class label, instance id). SAM 2 follows each of its P *prompts* separately. A mask with several connected components
needs a prompt for each, so the outputs for the prompts of a track are merged again::

    tracks     (1, 0)             (2, 0)
    marks      a mask of 2 blobs  a box
    prompts    0, 1               2

``propagation.py`` decides from which keyframes to track, and how far.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch

from medvid.system.current_gpu import use_gpu
from medvid_annotate.drawings import Drawing, ObjectMark, Track
from medvid_annotate.drawings.layering import list_marks_with_hidden_pixels
from medvid_annotate.layers import Size
from medvid_annotate.refining import refine
from medvid_annotate.sam_prompts import SamPrompt, build_box_and_click_prompt, build_prompts
from medvid_annotate.tracking_results import TrackingResult, quantise_logits, upsample_logits
from medvid_core.arrays import Array
from medvid_core.errors import DataError

_FrameReader = Callable[[int], torch.Tensor]
"""Returns the frame with an index, uint8 [H,W,3]."""
_SATURATED_LOGIT = 10.0
"""The magnitude of the logits that stand for a binary mask."""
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


class _KeyframePrompts(NamedTuple):
    """What SAM 2 is given for a keyframe.

    Attributes:
        prompts: all P prompts.
        indices_by_track: the positions in ``prompts`` that belong to each track.
        corrected_masks: for each track whose clicks correct a predicted mask, that mask after the correction.
    """

    prompts: list[SamPrompt]
    indices_by_track: dict[Track, list[int]]
    corrected_masks: dict[Track, Array]


class _PromptOutputs(NamedTuple):
    """SAM 2's output for one frame: mask logits [P,h,w], presence probability [P], and predicted IoU [P]."""

    logits: torch.Tensor
    presence: torch.Tensor
    predicted_iou: torch.Tensor


def track_objects(model: Any, read_frame: _FrameReader, frames: range, drawing: Drawing) -> Iterator[TrackingResult]:
    """Yield the result for each of ``frames``. The first of them is the keyframe, which ``drawing`` annotates."""
    keyframe = _prepare_prompts(model, read_frame, frames, drawing)
    index_groups = list(keyframe.indices_by_track.values())
    for step, outputs in enumerate(_run_tracker(model, read_frame, frames, keyframe.prompts)):
        logits = outputs.logits
        is_keyframe = step == 0
        if is_keyframe and keyframe.corrected_masks:
            logits = _paste_corrected_masks(logits, keyframe)
        track_logits = torch.stack([logits[indices].amax(0) for indices in index_groups])
        scores = [_score_track(outputs, indices) for indices in index_groups]
        yield TrackingResult(quantise_logits(track_logits), np.array(scores, np.float32))


def _prepare_prompts(model: Any, read_frame: _FrameReader, frames: range, drawing: Drawing) -> _KeyframePrompts:
    """Return the prompts for the objects that a drawing shows.

    Clicks that correct a predicted mask are applied to it first, which runs SAM 2. The result becomes a mask prompt.
    """
    marks = [mark for mark in list_marks_with_hidden_pixels(drawing) if mark.is_present]
    prompts: list[SamPrompt] = []
    indices_by_track: dict[Track, list[int]] = {}
    corrected_masks: dict[Track, Array] = {}
    for mark in marks:
        if mark.mask_to_correct is not None:
            segment_keyframe = partial(_segment, model, read_frame, frames[0], mark.mask_to_correct.shape)
            corrected_masks[mark.track] = refine(mark, segment_keyframe)
            mark = replace(mark, mask=corrected_masks[mark.track])
        for prompt in build_prompts(mark):
            indices_by_track.setdefault(mark.track, []).append(len(prompts))
            prompts.append(prompt)
    return _KeyframePrompts(prompts, indices_by_track, corrected_masks)


def _segment(model: Any, read_frame: _FrameReader, frame: int, size: Size, marks: Sequence[ObjectMark]) -> Array:
    """Return SAM 2's mask on one frame for each of N marks with a box or clicks, bool [N,H,W]."""
    prompts = [build_box_and_click_prompt(mark) for mark in marks]
    outputs = next(_run_tracker(model, read_frame, range(frame, frame + 1), prompts))
    return (upsample_logits(outputs.logits, size) > 0).numpy()


def _paste_corrected_masks(logits: torch.Tensor, keyframe: _KeyframePrompts) -> torch.Tensor:
    """Upsample the logits [P,h,w] to the frame's size, and overwrite those of each corrected mask with that mask.

    SAM 2 returns a mask prompt at its own low resolution, which would lose the detail of the user's corrections.
    """
    frame_size = next(iter(keyframe.corrected_masks.values())).shape
    logits = upsample_logits(logits, frame_size)
    for track, mask in keyframe.corrected_masks.items():
        mask_indices = [index for index in keyframe.indices_by_track[track] if "mask" in keyframe.prompts[index]]
        logits[mask_indices] = torch.where(torch.from_numpy(mask), _SATURATED_LOGIT, -_SATURATED_LOGIT)
    return logits


def _score_track(outputs: _PromptOutputs, prompt_indices: list[int]) -> tuple[float, float]:
    """Return the highest presence probability of a track's prompts, and the lowest IoU of the visible ones, or all."""
    visible_indices = [index for index in prompt_indices if outputs.presence[index] > 0.5]
    presence = outputs.presence[prompt_indices].max()
    predicted_iou = outputs.predicted_iou[visible_indices or prompt_indices].min()
    return float(presence), float(predicted_iou)


def _run_tracker(
    model: Any, read_frame: _FrameReader, frames: range, prompts: Sequence[SamPrompt]
) -> Iterator[_PromptOutputs]:
    """Yield SAM 2's output for each frame, on the CPU.

    Raises:
        VagueClickError: some clicks select most of the image.
    """
    keyframe = frames[0]
    # Each prompt gets a class number of its own, so that SAM 2 tracks it as a separate object.
    numbered_prompts = [{"class": number, "frame": keyframe, **prompt} for number, prompt in enumerate(prompts, 1)]
    with _lock_network(model):
        frame_outputs = model.follow(read_frame, frames, numbered_prompts)  # lazy: each `next` computes one frame
    for frame in frames:
        with _lock_network(model):
            output = next(frame_outputs)
            outputs = _PromptOutputs(
                logits=output.logits.float().cpu(),
                presence=output.present.sigmoid().float().cpu(),
                predicted_iou=output.quality.float().cpu(),
            )
        if frame == keyframe:
            _reject_vague_clicks(prompts, outputs.logits, read_frame, keyframe)
        yield outputs


@contextmanager
def _lock_network(model: Any) -> Iterator[None]:
    """Wait until no other thread uses the network, and select its GPU."""
    device = next(model.parameters()).device if isinstance(model, torch.nn.Module) else None
    with _NETWORK_LOCK, use_gpu(device):
        yield


def _reject_vague_clicks(
    prompts: Sequence[SamPrompt], logits: torch.Tensor, read_frame: _FrameReader, keyframe: int
) -> None:
    """Raise a VagueClickError if SAM 2's mask for some clicks without a box covers most of the image."""
    for index, prompt in enumerate(prompts):
        has_only_clicks = "points" in prompt and "box" not in prompt
        if has_only_clicks and _covers_most_of_image(logits[index], read_frame(keyframe)):
            raise VagueClickError(keyframe)


def _covers_most_of_image(logits: torch.Tensor, image: torch.Tensor) -> bool:
    """Return whether a mask covers a third of the frame, or a tenth of it and most of the content inside the margin."""
    brightness = image.numpy().max(-1).astype(int)
    margin_brightness = np.bincount(brightness.ravel()).argmax()
    content = np.abs(brightness - margin_brightness) > _MIN_CONTRAST
    mask = (upsample_logits(logits[None], content.shape)[0] > 0).numpy()
    frame_fraction = mask.mean()
    covers_most_content = 2 * (mask & content).sum() > content.sum()
    return bool(frame_fraction > 1 / 3 or (frame_fraction > 1 / 10 and covers_most_content))
