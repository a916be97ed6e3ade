"""Propagation of a user's prompts through a whole video, window by window; see `medvid_standard.prompts.read`."""

from collections.abc import Iterator, Sequence, Set
from dataclasses import dataclass, field
from itertools import batched
from pathlib import Path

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
        """Run the model over the windows of a case, one by one, starting at the first prompt.

        In addition to its own prompts, every other window receives the prediction for each prompted class in the
        nearest frame of the previous window: first back to the beginning of the video, then forward to its end.
        """
        starts = windows.starts(case.frames)
        first_prompted_frame = min(self.frames, default=0)
        anchor = next(  # the index of the window that runs first
            index
            for index, start in enumerate(starts)
            if first_prompted_frame in _list_window_frames(start, case, windows.clips)
        )
        prompts_by_frame: dict[int, list[tuple[int, Prompt]]] = {}
        for order, prompt in enumerate(self.prompts):
            prompts_by_frame.setdefault(prompt.frame, []).append((order, prompt))
        labels: set[int] = set()  # the classes prompted so far
        logits_by_window: dict[int, Tensor] = {}
        for index in (*range(anchor, -1, -1), *range(anchor + 1, len(starts))):
            start = starts[index]
            windows.watch(start, case.frames)
            sample = windows.read(case, start)
            frames = _list_window_frames(start, case, windows.clips)
            size = sample["video"].shape[-2:]
            if index == anchor:
                for prompt in self.prompts:
                    prompt.check(*sample["source_size"].tolist())

            user_prompts = sorted(pair for frame in set(frames) for pair in prompts_by_frame.get(frame, ()))
            model_prompts = [
                prompt.to_model(frames.index(prompt.frame), sample["affine"], size) for _, prompt in user_prompts
            ]
            if index != anchor:
                neighbour = index + 1 if index < anchor else index - 1
                neighbour_frames = _list_window_frames(starts[neighbour], case, windows.clips)
                carried = _make_carried_prompts(logits_by_window[neighbour], output, neighbour_frames, frames, labels)
                prompted = {(prompt["class"], prompt["frame"]) for prompt in model_prompts}
                model_prompts += [prompt for prompt in carried if (prompt["class"], prompt["frame"]) not in prompted]
            labels |= {prompt["class"] for prompt in model_prompts}

            with torch.inference_mode():
                outputs = model(to_device(collate([{**sample, "prompts": model_prompts}]), windows.device))
            logits_by_window[index] = outputs[output.name][0].float()
            if index != anchor:  # only these two can still be a neighbour
                logits_by_window = {key: logits for key, logits in logits_by_window.items() if key in (anchor, index)}

            # The earliest frame that a later window can still cover.
            next_forward_index = max(index, anchor) + 1
            if 0 < index <= anchor:  # still on the way back to the beginning
                next_start = 0
            elif next_forward_index < len(starts):
                next_start = starts[next_forward_index]
            else:
                next_start = case.frames
            yield WindowBatch([start], [sample], outputs, next_start)

    def for_video(self, sample: Sample) -> list[ModelPrompt]:
        """Return all prompts in the pixels of a sample, for a network that follows the whole video.

        Raises:
            DataError: a prompt does not fit the frame.
        """
        model_prompts = []
        for prompt in self.prompts:
            prompt.check(*sample["source_size"].tolist())
            model_prompts.append(prompt.to_model(prompt.frame, sample["affine"], sample["video"].shape[-2:]))
            if prompt.mask is not None:
                model_prompts[-1]["mask"] = model_prompts[-1]["mask"].bool()  # all are held at once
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
        for frame, mask in zip(chunk, read_case_masks(case, chunk, size)[0], strict=True):
            labels_in_frame = set(np.bincount(mask.ravel()).nonzero()[0].tolist())
            if labels_in_frame - {0, UNLABELLED, *prompt_by_label}:
                for prompt in simulate_prompts(mask, frame, kind):
                    prompt_by_label.setdefault(prompt.label, prompt)
    return Prompted(tuple(prompt_by_label.values()))


def _list_window_frames(start: int, case: Case, clips: ClipPlan) -> list[int]:
    """Return the source frames of a window, with -1 for padding."""
    indices, real = clips.window(case, start)
    return [int(index) if is_real else -1 for index, is_real in zip(indices, real, strict=True)]


def _make_carried_prompts(
    neighbour_logits: Tensor,
    output: OutputSpec,
    neighbour_frames: Sequence[int],
    window_frames: Sequence[int],
    labels: Set[int],
) -> list[ModelPrompt]:
    """Return a neighbouring window's prediction for each class as prompts, at the nearest frames of the two.

    If the windows share no frame, the mask shows where the object was, not where it is. The prompt then also holds
    that frame's logits [K,h,w] as ``neighbour``, so that a model can treat the seam like any step to a next frame.

    Args:
        neighbour_logits: logits of the neighbouring window, [T,K,h,w].
        output: the segmentation output that they belong to.
        neighbour_frames: its source frames.
        window_frames: source frames of the prompted window.
        labels: the classes.
    """
    pairs = [
        (abs(window_frame - neighbour_frame), window_index, neighbour_index)
        for window_index, window_frame in enumerate(window_frames)
        for neighbour_index, neighbour_frame in enumerate(neighbour_frames)
        if window_frame >= 0 and neighbour_frame >= 0
    ]
    distance, frame, nearest = min(pairs)
    classes = to_classes(task_of(output).activate(neighbour_logits[None, nearest : nearest + 1])[0])[0].cpu()
    hint = {"neighbour": neighbour_logits[nearest].cpu()} if distance else {}
    return [{"class": label, "frame": frame, "mask": (classes == label).float(), **hint} for label in sorted(labels)]
