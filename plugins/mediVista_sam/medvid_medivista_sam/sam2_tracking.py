"""Object tracking with SAM 2: manages each object's memory bank around transformers' single-frame step.

A *memory* is what SAM 2 stores about one object in one frame. There are two kinds:

- *conditioning* memories, of the frames on which the object has a prompt. They are kept to the end;
- *tracked* memories, of the other frames. They are dropped once they are more than ``memory_span`` frames away.

A frame without a prompt is segmented by attending to both kinds. With a prompt on frame 20 of 100 and a span of 16, the
frames are visited in the order 20 … 36, then backwards 19 … 0, then 37 … 99. `reorder_by_frame` sorts the results.
"""

import inspect
import os
import tempfile
import threading
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import IO, Any

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_medivista_sam import wrapping
from medvid_medivista_sam.network.prompting import Prompt
from medvid_medivista_sam.wrapping import Network

MAX_CONDITIONING_FRAMES = 8
"""The maximum number of an object's prompted frames that one frame of a video attends to."""

_BOX_CORNER_LABELS = (2, 3)
"""SAM's labels of the upper left and the lower right corner of a box; those of points are 1 and 0."""

_SESSION_OBJECT_ID = 1
_SESSION_OBJECT_INDEX = 0
"""transformers' inference session holds a single object here. Each step first gives it the memories of one object."""

_Memory = dict[str, Tensor]
"""What transformers stores about one object in one frame, plus the predicted IoU as ``quality``."""


@dataclass(frozen=True)
class TrackedFrame:
    """SAM 2's predictions for one frame. The tensors are float32, on the network's device.

    Attributes:
        frame: the frame's index.
        objects: the ``class`` of each object's prompts, in ascending order.
        logits: [N,h,w], positive inside. They cover the whole frame, at a quarter of ``model.image_size``: enlarge them
            bilinearly (``align_corners=False``). An object that is not present has -1024 everywhere.
        present: [N], the object score, a logit: positive if the object is visible. 10 or -10 for a given mask.
        quality: [N], the IoU that the network predicts for its mask, from 0 to 1. 1 for a given mask.
    """

    frame: int
    objects: tuple[int, ...]
    logits: Tensor
    present: Tensor
    quality: Tensor


class SAM2Tracker:
    """Tracks prompted objects from frame to frame. Objects share a frame's image features, but no memory.

    Args:
        net: the transformers model.
        images: the network's input frames, [3,S,S]; neighbours in time have neighbouring indices.
        prompts: validated prompts, whose frames are indices into ``images``.
        size: height and width that the prompts refer to.
        max_conditioning_frames: the maximum number of an object's prompted frames that a frame attends to.

    Attributes:
        prompts: object → frame → prompt, in ascending order of both.
        prompted_frames: object → the frames on which it has a prompt.
        conditioning_memories: object → prompted frame → memory.
        tracked_memories: object → other frame → memory.
        first_prompted_frame: the first prompted frame of each object, in ascending order of the objects.
        memory_span: the number of past frames that memory attention can use.
    """

    def __init__(
        self,
        net: Network,
        images: wrapping.LazyResizedFrames,
        prompts: Sequence[Prompt],
        size: Sequence[int],
        max_conditioning_frames: int,
    ) -> None:
        modeling = wrapping.import_modeling("sam2_video")
        self.net = net
        self.size = size
        self.max_conditioning_frames = max_conditioning_frames
        self.memory_span: int = max(net.config.num_maskmem, net.config.max_object_pointers_in_encoder)
        self.session = modeling.Sam2VideoInferenceSession(
            inference_device=net.device, inference_state_device=net.device, dtype=net.dtype
        )
        self.session.processed_frames = images
        self.session.obj_id_to_idx(_SESSION_OBJECT_ID)  # registers the object
        self.prompts: dict[int, dict[int, Prompt]] = {}
        for prompt in sorted(prompts, key=lambda prompt: (prompt["class"], prompt["frame"])):
            self.prompts.setdefault(prompt["class"], {})[prompt["frame"]] = prompt
        self.prompted_frames = {object_id: list(frames) for object_id, frames in self.prompts.items()}
        self.first_prompted_frame = {object_id: frames[0] for object_id, frames in self.prompted_frames.items()}
        self.conditioning_memories: dict[int, dict[int, _Memory]] = {object_id: {} for object_id in self.prompts}
        self.tracked_memories: dict[int, dict[int, _Memory]] = {object_id: {} for object_id in self.prompts}

    def step(self, frame: int, objects: Sequence[int], reverse: bool) -> TrackedFrame:
        """Segment ``objects`` in the next frame. With ``reverse``, time runs backwards."""
        attended_frames = {object_id: self._select_conditioning_frames(object_id, frame) for object_id in objects}
        conditioning_frames = {attended for frames in attended_frames.values() for attended in frames}
        # The current frame comes last, because the session caches the image features of only one frame.
        for conditioning_frame in sorted(conditioning_frames, key=lambda attended: attended == frame):
            self._segment_prompted_frame(conditioning_frame)
        memories = []
        for object_id in objects:
            prompted_memory = self.conditioning_memories[object_id].get(frame)
            memories.append(prompted_memory or self._track(object_id, frame, attended_frames[object_id], reverse))
        logits = torch.stack([memory["pred_masks"][0, 0] for memory in memories]).float()
        object_scores = torch.stack([memory["object_score_logits"].reshape(()) for memory in memories]).float()
        predicted_ious = torch.stack([memory["quality"] for memory in memories]).float()
        return TrackedFrame(frame, tuple(objects), logits, object_scores, predicted_ious)

    def track_both_directions(self, num_frames: int) -> Iterator[TrackedFrame]:
        """Track each object from its first prompt forwards to the last frame, and backwards to frame 0.

        Backward tracking uses the memories of the frames after the first prompt, as in transformers. It starts as soon
        as these exist, so that the beginning of a long video is finished early.
        """
        latest_start = max(self.first_prompted_frame.values())
        needs_backward_pass = latest_start > 0
        reversal_frame = min(num_frames - 1, latest_start + self.memory_span)
        for frame in range(min(self.first_prompted_frame.values()), num_frames):
            started_objects = [object_id for object_id, first in self.first_prompted_frame.items() if first <= frame]
            yield self.step(frame, started_objects, reverse=False)
            if needs_backward_pass and frame == reversal_frame:
                yield from self._track_backwards(latest_start)

    def _track_backwards(self, latest_start: int) -> Iterator[TrackedFrame]:
        """Track each object from before its first prompt to frame 0, then restore the memories of forward tracking."""
        forward_memories = {object_id: dict(tracked) for object_id, tracked in self.tracked_memories.items()}
        for frame in reversed(range(latest_start)):
            later_objects = [object_id for object_id, first in self.first_prompted_frame.items() if frame < first]
            yield self.step(frame, later_objects, reverse=True)
        self.tracked_memories = forward_memories

    def _select_conditioning_frames(self, object_id: int, frame: int) -> list[int]:
        """Return the prompted frames that a frame attends to, sorted.

        The nearest one on each side has priority, and then distance decides. For frame 10, with prompts on 0, 11, 12
        and a maximum of two, these are 0 and 11.
        """
        frames = self.prompted_frames[object_id]
        if frame in self.prompts[object_id]:
            return [frame]
        position = bisect_left(frames, frame)
        adjacent = frames[max(0, position - 1) : position + 1]
        nearby = frames[max(0, position - self.max_conditioning_frames) : position + self.max_conditioning_frames]
        by_priority = sorted(nearby, key=lambda other: (other not in adjacent, abs(other - frame)))
        return sorted(by_priority[: self.max_conditioning_frames])

    def _segment_prompted_frame(self, frame: int) -> None:
        """Segment the objects that are prompted on a frame and store their memories, unless that has been done."""
        for object_id, prompts in self.prompts.items():
            if frame not in prompts or frame in self.conditioning_memories[object_id]:
                continue
            self.conditioning_memories[object_id][frame] = self._segment_from_prompt(frame, prompts[frame])

    def _segment_from_prompt(self, frame: int, prompt: Prompt) -> _Memory:
        """Segment one object from its prompt alone, and return its memory."""
        is_mask_prompt = prompt.get("mask") is not None
        if is_mask_prompt:
            mask_input = _prepare_mask_input(prompt["mask"], self.net.image_size)
            self.session.add_mask_inputs(_SESSION_OBJECT_INDEX, frame, mask_input)
        else:
            point_inputs = _prepare_point_inputs(prompt, self.size, self.net.image_size)
            self.session.add_point_inputs(_SESSION_OBJECT_INDEX, frame, point_inputs)
        self.session.obj_with_new_inputs = [_SESSION_OBJECT_ID]
        memory = self._run_step(frame, conditioning={}, tracked={}, reverse=False)
        if is_mask_prompt:
            memory["quality"] = torch.ones_like(memory["quality"])
        self.session.remove_mask_inputs(_SESSION_OBJECT_INDEX, frame)
        self.session.remove_point_inputs(_SESSION_OBJECT_INDEX, frame)
        return memory

    def _track(self, object_id: int, frame: int, attended: Sequence[int], reverse: bool) -> _Memory:
        """Segment an object from its memory bank, and add the new memory to the bank."""
        conditioning = {other: self.conditioning_memories[object_id][other] for other in attended}
        memory = self._run_step(frame, conditioning, self.tracked_memories[object_id], reverse)
        self._remember(object_id, frame, memory, reverse)
        return memory

    def _remember(self, object_id: int, frame: int, memory: _Memory, reverse: bool) -> None:
        """Store a tracked memory, and drop those that neither direction will use again."""
        # Forward tracking also keeps the memories near the first prompt, because backward tracking starts from them.
        anchor_frames = (frame,) if reverse else (frame, self.first_prompted_frame[object_id])

        def is_still_needed(past_frame: int) -> bool:
            return any(abs(past_frame - anchor) <= self.memory_span for anchor in anchor_frames)

        memories = self.tracked_memories[object_id] | {frame: memory}
        self.tracked_memories[object_id] = {
            past_frame: memories[past_frame] for past_frame in memories if is_still_needed(past_frame)
        }

    def _run_step(
        self, frame: int, conditioning: Mapping[int, _Memory], tracked: Mapping[int, _Memory], reverse: bool
    ) -> _Memory:
        """Run the library's step for one object with these memories."""
        memory_bank = {"cond_frame_outputs": dict(conditioning), "non_cond_frame_outputs": dict(tracked)}
        self.session.output_dict_per_obj[_SESSION_OBJECT_INDEX] = memory_bank
        self.session.frames_tracked_per_obj[_SESSION_OBJECT_INDEX] = {}
        step = inspect.unwrap(type(self.net).forward)  # without its inference_mode: gradients may be wanted
        best_ious: list[Tensor] = []

        def record_best_iou(decoder_outputs: Any) -> None:
            predicted_ious = decoder_outputs[1]
            best_ious.append(predicted_ious.detach().max())

        with _capture_outputs(self.net.mask_decoder, record_best_iou):
            step(self.net, self.session, frame_idx=frame, reverse=reverse)
        # The step has added this frame's memory to the bank. Only a prompted frame is run without conditioning.
        is_prompted_frame = not conditioning
        memory = memory_bank["cond_frame_outputs" if is_prompted_frame else "non_cond_frame_outputs"][frame]
        memory.pop("high_res_masks", None)  # large, and used only within the step
        return memory | {"quality": best_ious[-1]}


def reorder_by_frame(steps: Iterable[TrackedFrame], num_objects: int) -> Iterator[dict[int, Tensor]]:
    """Yield the logits of all objects in frame order, from frame 0. Early results are buffered in a temporary file."""
    next_frame = 0
    with tempfile.TemporaryFile() as file:
        buffer = _LogitsBuffer(file)
        for step in steps:
            is_next_and_complete = step.frame == next_frame and len(step.objects) == num_objects
            if is_next_and_complete and buffer.is_empty():
                yield dict(zip(step.objects, step.logits, strict=True))
                next_frame += 1
                continue
            buffer.add(step)
            while buffer.count_objects(next_frame) == num_objects:
                yield buffer.pop(next_frame, like=step.logits[0])
                next_frame += 1


class _LogitsBuffer:
    """Keeps logits in a file until it is their frame's turn."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._offsets: dict[int, dict[int, int]] = {}  # frame → object → byte offset in the file

    def is_empty(self) -> bool:
        return not self._offsets

    def count_objects(self, frame: int) -> int:
        return len(self._offsets.get(frame, ()))

    def add(self, step: TrackedFrame) -> None:
        for object_id, logits in zip(step.objects, step.logits.cpu(), strict=True):
            self._offsets.setdefault(step.frame, {})[object_id] = self._file.seek(0, os.SEEK_END)
            self._file.write(logits.numpy().tobytes())

    def pop(self, frame: int, like: Tensor) -> dict[int, Tensor]:
        """Remove a frame, and return the logits of its objects, with the shape, type and device of ``like``."""
        logits_by_object = {}
        for object_id, offset in self._offsets.pop(frame).items():
            self._file.seek(offset)
            stored = torch.frombuffer(bytearray(self._file.read(like.nbytes)), dtype=like.dtype)
            logits_by_object[object_id] = stored.view(like.shape).to(like.device)
        return logits_by_object


@contextmanager
def _capture_outputs(module: Network, callback: Callable[[Any], None]) -> Iterator[None]:
    """Call ``callback`` with a module's outputs in this thread. transformers' step discards the predicted IoU."""
    thread = threading.get_ident()

    def call_in_this_thread(_module: Any, _inputs: Any, output: Any) -> None:
        if threading.get_ident() == thread:
            callback(output)

    with module.register_forward_hook(call_in_this_thread):
        yield


def _prepare_mask_input(mask: Tensor, side: int) -> Tensor:
    """A mask [H,W] as the library's processor makes it: [1,1,S,S], 0 or 1."""
    resized = F.interpolate(
        torch.as_tensor(mask).float()[None, None], (side, side), mode="bilinear", align_corners=False, antialias=True
    )
    return (resized >= 0.5).float()


def _prepare_point_inputs(prompt: Prompt, size: Sequence[int], side: int) -> dict[str, Tensor]:
    """Box and points as the library's processor makes them: [1,1,N,2] in the network's pixels, and labels [1,1,N]."""
    points = torch.zeros(0, 2)
    labels = torch.zeros(0, dtype=torch.int32)
    if prompt.get("box") is not None:
        points = torch.as_tensor(prompt["box"]).cpu().float().view(2, 2)
        labels = torch.tensor(_BOX_CORNER_LABELS, dtype=torch.int32)
    if prompt.get("points") is not None:
        points = torch.cat([points, torch.as_tensor(prompt["points"]).cpu().float()])
        labels = torch.cat([labels, torch.as_tensor(prompt["labels"]).cpu().int()])
    height, width = size
    scale = torch.tensor([side / width, side / height])
    return {"point_coords": (points * scale)[None, None], "point_labels": labels[None, None]}
