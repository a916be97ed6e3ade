"""Puts the results of `SAM2Tracker.track_both_directions` in frame order.

The tracker visits frames out of order, such as 20 … 36, 19 … 0, 37 … 99. If objects have their first prompts on
different frames, it also visits a frame twice: forwards for some objects, and backwards for the others. Results wait in
a temporary file until it is their turn, so that a long video does not fill the memory.
"""

import os
import tempfile
from collections.abc import Iterable, Iterator
from typing import IO

import torch
from torch import Tensor

from medvid_medivista_sam.sam2_tracking import TrackedFrame


def reorder_by_frame(steps: Iterable[TrackedFrame], num_objects: int) -> Iterator[dict[int, Tensor]]:
    """Yield for frame 0, 1, … the logits [h,w] of all its objects, by object id."""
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
