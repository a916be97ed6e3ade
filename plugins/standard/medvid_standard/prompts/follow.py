"""Propagation of a user's prompts through a whole video, window by window; see `medvid_standard.prompts.read`.

A model sees one *window* of frames at a time. The *anchor*, the first window with a prompt, runs first. Every other
window also receives *carried* prompts: the masks that its *neighbour* towards the anchor has predicted. With five
windows and the anchor 2, the order is::

    window     2  1  0  3  4
    neighbour  -  2  1  2  3
"""

from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field
from itertools import batched
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from medvid.prediction.windows import Windows
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import UNLABELLED, Case, Sample
from medvid_core.data.loader import ClipPlan
from medvid_core.data.readers import image_size, read_case_masks
from medvid_core.inference.sliding_windows import WindowBatch
from medvid_core.metrics import to_classes
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.prompts.read import ModelPrompt, Prompt, read_prompts, simulate_prompts

_MASK_CHUNK_SIZE = 16
"""The number of masks that are read at once."""

_PADDING = -1
"""In a window's list of source frames: a position beyond the video."""


class _WindowPrediction(NamedTuple):
    """The source frames of a window that has run, and its logits [T,K,h,w]."""

    frames: list[int]
    logits: Tensor


@dataclass(frozen=True)
class Prompted:
    """The prompts of one video, with any warnings about them as ``notes`` (see `Case.notes`)."""

    prompts: tuple[Prompt, ...]
    notes: tuple[str, ...] = field(default=(), kw_only=True)

    @property
    def frames(self) -> frozenset[int]:
        """The frames with prompts."""
        return frozenset(prompt.frame for prompt in self.prompts)

    def batches(self, model: nn.Module, output: OutputSpec, case: Case, windows: Windows) -> Iterator[WindowBatch]:
        """Run the model over the windows of a case, one by one: from the anchor back to the start, then to the end.

        Raises:
            DataError: a prompt does not fit the frame.
        """
        starts = windows.starts(case.frames)
        anchor = self._find_anchor(starts, case, windows.clips)
        positions_by_frame = self._index_by_frame()
        prompted_labels: set[int] = set()
        predictions: dict[int, _WindowPrediction] = {}
        for index, neighbour in _order_windows(anchor, len(starts)):
            start = starts[index]
            windows.report_progress(start, case.frames)
            sample = windows.read(case, start)
            frames = _list_window_frames(start, case, windows.clips)
            if index == anchor:  # the size of the video is known only now that a window has been read
                for prompt in self.prompts:
                    prompt.check(*sample["source_size"].tolist())

            model_prompts = self._convert_for_window(sample, frames, positions_by_frame)
            if neighbour is not None:
                carried_prompts = _make_carried_prompts(predictions[neighbour], output, frames, prompted_labels)
                model_prompts = _merge_prompts(model_prompts, carried_prompts)
            prompted_labels |= {prompt["class"] for prompt in model_prompts}

            with torch.inference_mode():
                outputs = model(to_device(collate([{**sample, "prompts": model_prompts}]), windows.device))
            predictions[index] = _WindowPrediction(frames, logits=outputs[output.name][0].float())
            # Only the anchor and this window can still be the neighbour of a later one.
            predictions = {anchor: predictions[anchor], index: predictions[index]}
            next_start = _find_first_pending_frame(starts, index, anchor, case.frames)
            yield WindowBatch(starts=[start], samples=[sample], outputs=outputs, next_start=next_start)

    def _find_anchor(self, starts: Sequence[int], case: Case, clip_plan: ClipPlan) -> int:
        """Return the index of the first window that contains the earliest prompted frame."""
        first_prompted_frame = min(self.frames, default=0)
        return next(
            index
            for index, start in enumerate(starts)
            if first_prompted_frame in _list_window_frames(start, case, clip_plan)
        )

    def _index_by_frame(self) -> dict[int, list[int]]:
        """Return the positions in `prompts` of each frame's prompts."""
        positions_by_frame: dict[int, list[int]] = {}
        for position, prompt in enumerate(self.prompts):
            positions_by_frame.setdefault(prompt.frame, []).append(position)
        return positions_by_frame

    def _convert_for_window(
        self, sample: Sample, frames: list[int], positions_by_frame: dict[int, list[int]]
    ) -> list[ModelPrompt]:
        """Return the prompts on a window's ``frames``, in their given order and in the pixels of its sample."""
        positions = sorted(position for frame in set(frames) for position in positions_by_frame.get(frame, ()))
        prompts = [self.prompts[position] for position in positions]
        size = sample["video"].shape[-2:]
        return [prompt.to_model(frames.index(prompt.frame), sample["affine"], size) for prompt in prompts]

    def for_video(self, sample: Sample) -> list[ModelPrompt]:
        """Return all prompts in the pixels of a sample, for a network that follows the whole video.

        Raises:
            DataError: a prompt does not fit the frame.
        """
        model_prompts = []
        for prompt in self.prompts:
            prompt.check(*sample["source_size"].tolist())
            model_prompt = prompt.to_model(prompt.frame, sample["affine"], sample["video"].shape[-2:])
            if prompt.mask is not None:
                model_prompt["mask"] = model_prompt["mask"].bool()  # saves memory: all masks are held at once
            model_prompts.append(model_prompt)
        return model_prompts


def read(path: Path, cases: Sequence[Case], output: OutputSpec) -> dict[str, Prompted]:
    """Read a file of prompts; return those of each case that has any. Raises the errors of `read_prompts`."""
    notes: dict[str, str] = {}
    prompts_by_case = read_prompts(path, cases, output, notes=notes)
    return {
        case_id: Prompted(prompts, notes=(notes[case_id],) if case_id in notes else ())
        for case_id, prompts in prompts_by_case.items()
    }


def annotated(case: Case, kind: str) -> Prompted | None:
    """Simulate prompts from a case's masks: a point, box or mask per class, in the first frame that shows it.

    The result is None if the case has no masks.

    Raises:
        DataError: a frame cannot be read.
    """
    if "mask" not in case.streams:
        return None
    frames = range(case.frames) if case.labelled is None else case.labelled
    size = image_size(case.streams["video"])
    prompt_by_label: dict[int, Prompt] = {}
    for chunk in batched(frames, _MASK_CHUNK_SIZE, strict=False):
        masks = read_case_masks(case, chunk, size)[0]
        for frame, mask in zip(chunk, masks, strict=True):
            labels_in_frame = set(np.bincount(mask.ravel()).nonzero()[0].tolist())
            new_labels = labels_in_frame - {0, UNLABELLED, *prompt_by_label}
            if new_labels:
                for prompt in simulate_prompts(mask, frame, kind):
                    prompt_by_label.setdefault(prompt.label, prompt)
    return Prompted(tuple(prompt_by_label.values()))


def _order_windows(anchor: int, num_windows: int) -> list[tuple[int, int | None]]:
    """Return the index of each window and that of its neighbour, in the order in which the windows run."""
    backward = [(index, index + 1) for index in reversed(range(anchor))]
    forward = [(index, index - 1) for index in range(anchor + 1, num_windows)]
    return [(anchor, None), *backward, *forward]


def _list_window_frames(start: int, case: Case, clip_plan: ClipPlan) -> list[int]:
    """Return the source frames of a window, with `_PADDING` for padding."""
    indices, are_real = clip_plan.window(case, start)
    return [int(index) if is_real else _PADDING for index, is_real in zip(indices, are_real, strict=True)]


def _merge_prompts(user_prompts: list[ModelPrompt], carried_prompts: list[ModelPrompt]) -> list[ModelPrompt]:
    """Return the user's prompts, then the carried ones for each class and frame that the user has not prompted."""
    taken = {(prompt["class"], prompt["frame"]) for prompt in user_prompts}
    return user_prompts + [prompt for prompt in carried_prompts if (prompt["class"], prompt["frame"]) not in taken]


def _find_first_pending_frame(starts: Sequence[int], index: int, anchor: int, num_frames: int) -> int:
    """Return the earliest frame that a window can still cover after the window ``index`` has run."""
    has_earlier_windows_left = 0 < index <= anchor
    if has_earlier_windows_left:
        return 0
    next_forward_index = max(index, anchor) + 1
    return starts[next_forward_index] if next_forward_index < len(starts) else num_frames


def _make_carried_prompts(
    neighbour: _WindowPrediction, output: OutputSpec, window_frames: Sequence[int], labels: Set[int]
) -> list[ModelPrompt]:
    """Return a mask prompt for each class in ``labels``, from the neighbour's frame that is nearest to the window.

    If the windows share no frame, the mask shows where the object was, not where it is. The prompt then also holds
    that frame's logits [K,h,w] as ``neighbour``, so that a model can treat the gap like any step to a next frame.
    """
    window_position, neighbour_position = _find_nearest_positions(window_frames, neighbour.frames)
    is_same_frame = window_frames[window_position] == neighbour.frames[neighbour_position]
    logits = neighbour.logits[neighbour_position]
    probabilities = task_of(output).activate(logits[None, None])[0]  # [1,K,h,w]: a clip of one frame
    label_map = to_classes(probabilities)[0].cpu()
    neighbour_entry = {} if is_same_frame else {"neighbour": logits.cpu()}
    return [
        {"class": label, "frame": window_position, "mask": (label_map == label).float(), **neighbour_entry}
        for label in sorted(labels)
    ]


def _find_nearest_positions(window_frames: Sequence[int], neighbour_frames: Sequence[int]) -> tuple[int, int]:
    """Return the positions in the two windows whose source frames are nearest; the earliest, if several are."""
    _, window_position, neighbour_position = min(
        (abs(window_frame - neighbour_frame), window_position, neighbour_position)
        for window_position, window_frame in enumerate(window_frames)
        for neighbour_position, neighbour_frame in enumerate(neighbour_frames)
        if window_frame >= 0 and neighbour_frame >= 0  # neither is padding
    )
    return window_position, neighbour_position
