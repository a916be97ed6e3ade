"""Object tracking with SAM 2: manages each object's memory bank around `SAM2Session`, which segments one frame.

A *memory* is what SAM 2 stores about one object in one frame. There are two kinds:

- *conditioning* memories, of the frames on which the object has a prompt. They are kept to the end;
- *tracked* memories, of the other frames. They are dropped once they are more than ``memory_span`` frames away.

A frame without a prompt is segmented by attending to both kinds. With a prompt on frame 20 of 100 and a span of 16, the
frames are visited in the order 20 … 36, then backwards 19 … 0, then 37 … 99. `reorder_by_frame` sorts the results.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from medvid_medivista_sam.network.prompting import Prompt
from medvid_medivista_sam.sam2_session import Memory, SAM2Session
from medvid_medivista_sam.wrapping import LazyResizedFrames, Network

MAX_CONDITIONING_FRAMES = 8
"""The maximum number of an object's prompted frames that one frame of a video attends to."""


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
        objects: the ids of the objects, in ascending order. An object's id is the ``class`` of its prompts.
        prompts: object → frame → prompt, in ascending order of both.
        prompted_frames: object → the frames on which it has a prompt.
        first_prompted_frame: object → the first of these frames.
        conditioning_memories: object → prompted frame → memory.
        tracked_memories: object → other frame → memory.
        memory_span: the number of past frames that memory attention can use.
    """

    def __init__(
        self,
        net: Network,
        images: LazyResizedFrames,
        prompts: Sequence[Prompt],
        size: Sequence[int],
        max_conditioning_frames: int,
    ) -> None:
        self.session = SAM2Session(net, images, size)
        self.max_conditioning_frames = max_conditioning_frames
        self.memory_span: int = max(net.config.num_maskmem, net.config.max_object_pointers_in_encoder)
        self.prompts: dict[int, dict[int, Prompt]] = {}
        for prompt in sorted(prompts, key=lambda prompt: (prompt["class"], prompt["frame"])):
            self.prompts.setdefault(prompt["class"], {})[prompt["frame"]] = prompt
        self.objects = tuple(self.prompts)
        self.prompted_frames = {object_id: list(frames) for object_id, frames in self.prompts.items()}
        self.first_prompted_frame = {object_id: frames[0] for object_id, frames in self.prompted_frames.items()}
        self.conditioning_memories: dict[int, dict[int, Memory]] = {object_id: {} for object_id in self.prompts}
        self.tracked_memories: dict[int, dict[int, Memory]] = {object_id: {} for object_id in self.prompts}

    def step(self, frame: int, objects: Sequence[int], reverse: bool) -> TrackedFrame:
        """Segment ``objects`` in the next frame. With ``reverse``, time runs backwards."""
        attended_frames = {object_id: self._select_conditioning_frames(object_id, frame) for object_id in objects}
        conditioning_frames = {attended for frames in attended_frames.values() for attended in frames}
        # The current frame comes last, because the session caches the image features of only one frame.
        for conditioning_frame in sorted(conditioning_frames, key=lambda attended: attended == frame):
            self._segment_prompted_frame(conditioning_frame)

        memories = []
        for object_id in objects:
            if frame in self.conditioning_memories[object_id]:
                memories.append(self.conditioning_memories[object_id][frame])
            else:
                memories.append(self._track(object_id, frame, attended_frames[object_id], reverse))
        return TrackedFrame(
            frame=frame,
            objects=tuple(objects),
            logits=torch.stack([memory["pred_masks"][0, 0] for memory in memories]).float(),
            present=torch.stack([memory["object_score_logits"].reshape(()) for memory in memories]).float(),
            quality=torch.stack([memory["quality"] for memory in memories]).float(),
        )

    def track_both_directions(self, num_frames: int) -> Iterator[TrackedFrame]:
        """Track each object from its first prompt forwards to the last frame, and backwards to frame 0.

        Backward tracking uses the memories of the frames after the first prompt, as in transformers. It starts as soon
        as these exist, so that the beginning of a long video is finished early.
        """
        earliest_start = min(self.first_prompted_frame.values())
        latest_start = max(self.first_prompted_frame.values())
        needs_backward_pass = latest_start > 0
        reversal_frame = min(num_frames - 1, latest_start + self.memory_span)
        for frame in range(earliest_start, num_frames):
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
        if frame in self.prompts[object_id]:
            return [frame]
        prompted = self.prompted_frames[object_id]
        limit = self.max_conditioning_frames
        num_before = bisect_left(prompted, frame)
        before = prompted[max(0, num_before - limit) : num_before]
        after = prompted[num_before : num_before + limit]
        nearest_on_each_side = before[-1:] + after[:1]
        by_priority = sorted(before + after, key=lambda other: (other not in nearest_on_each_side, abs(other - frame)))
        return sorted(by_priority[:limit])

    def _segment_prompted_frame(self, frame: int) -> None:
        """Segment the objects that are prompted on a frame and store their memories, unless that has been done."""
        for object_id, prompts in self.prompts.items():
            if frame not in prompts or frame in self.conditioning_memories[object_id]:
                continue
            self.conditioning_memories[object_id][frame] = self.session.segment_from_prompt(frame, prompts[frame])

    def _track(self, object_id: int, frame: int, attended: Sequence[int], reverse: bool) -> Memory:
        """Segment an object from its memory bank, and add the new memory to the bank."""
        conditioning = {other: self.conditioning_memories[object_id][other] for other in attended}
        memory = self.session.segment_from_memories(frame, conditioning, self.tracked_memories[object_id], reverse)
        self._remember(object_id, frame, memory, reverse)
        return memory

    def _remember(self, object_id: int, frame: int, memory: Memory, reverse: bool) -> None:
        """Store a tracked memory, and drop those that neither direction will use again."""
        # Forward tracking also keeps the memories near the first prompt, because backward tracking starts from them.
        anchor_frames = (frame,) if reverse else (frame, self.first_prompted_frame[object_id])

        def is_still_needed(past_frame: int) -> bool:
            return any(abs(past_frame - anchor) <= self.memory_span for anchor in anchor_frames)

        memories = self.tracked_memories[object_id] | {frame: memory}
        self.tracked_memories[object_id] = {
            past_frame: memories[past_frame] for past_frame in memories if is_still_needed(past_frame)
        }
