"""Follow what a user points at through a whole video, for models with prompts (`medvid_standard.prompts.read`)."""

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
from medvid_core.inference.cutting import WindowBatch
from medvid_core.metrics import to_classes
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.prompts.read import ModelPrompt, Prompt, from_mask, read_prompts

_TOGETHER = 16
"""Masks that are read at once."""


@dataclass(frozen=True)
class Prompted:
    """The prompts of one video, and what is doubtful about them, see `Case.notes`."""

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
        first = min(self.frames, default=0)
        home = next(place for place, start in enumerate(starts) if first in _frames(start, case, windows.clips))
        by_frame: dict[int, list[tuple[int, Prompt]]] = {}
        for order, prompt in enumerate(self.prompts):
            by_frame.setdefault(prompt.frame, []).append((order, prompt))
        labels: set[int] = set()  # the classes prompted so far
        found: dict[int, Tensor] = {}
        for place in (*range(home, -1, -1), *range(home + 1, len(starts))):
            start = starts[place]
            windows.watch(start, case.frames)
            sample = windows.read(case, start)
            frames = _frames(start, case, windows.clips)
            size = sample["video"].shape[-2:]
            for prompt in self.prompts if place == home else ():
                prompt.check(*sample["source_size"].tolist())
            within = sorted(pair for frame in set(frames) for pair in by_frame.get(frame, ()))
            own = [p.to_model(frames.index(p.frame), sample["affine"], size) for _, p in within]
            neighbour = place + 1 if place < home else place - 1
            if place != home:
                there = _frames(starts[neighbour], case, windows.clips)
                carried = _carried(found[neighbour], output, there, frames, labels)
                here = {(prompt["class"], prompt["frame"]) for prompt in own}
                own += [prompt for prompt in carried if (prompt["class"], prompt["frame"]) not in here]
            labels |= {prompt["class"] for prompt in own}
            with torch.inference_mode():
                outputs = model(to_device(collate([{**sample, "prompts": own}]), windows.device))
            found[place] = outputs[output.name][0].float()
            if place != home:
                found = {key: value for key, value in found.items() if key in (home, place)}
            later = [*starts[max(place, home) + 1 : max(place, home) + 2], case.frames]
            following = 0 if 0 < place <= home else later[0]  # 0: on the way back to the beginning
            yield WindowBatch([start], [sample], outputs, following)

    def for_video(self, sample: Sample) -> list[ModelPrompt]:
        """Return all prompts in the pixels of a sample, for a network that follows the whole video.

        Raises:
            DataError: a prompt does not fit the picture.
        """
        found = []
        for prompt in self.prompts:
            prompt.check(*sample["source_size"].tolist())
            found.append(prompt.to_model(prompt.frame, sample["affine"], sample["video"].shape[-2:]))
            if prompt.mask is not None:
                found[-1]["mask"] = found[-1]["mask"].bool()  # all are held at once
        return found


def read(path: Path, cases: Sequence[Case], output: OutputSpec) -> dict[str, Prompted]:
    """Read a file of prompts; return those of each case that has any. Raises the errors of `read_prompts`."""
    notes: dict[str, str] = {}
    found = read_prompts(path, cases, output, notes=notes)
    return {name: Prompted(prompts, notes=(notes[name],) if name in notes else ()) for name, prompts in found.items()}


def annotated(case: Case, kind: str) -> Prompted | None:
    """Return a point, box or mask for each class, in the first annotated frame that shows it; None without masks.

    Raises:
        DataError: a frame cannot be read.
    """
    if "mask" not in case.streams:
        return None
    frames = range(case.frames) if case.labelled is None else case.labelled
    size = image_size(case.streams["video"])
    found: dict[int, Prompt] = {}
    for some in batched(frames, _TOGETHER, strict=False):
        for frame, mask in zip(some, read_case_masks(case, some, size)[0], strict=True):
            if set(np.bincount(mask.ravel()).nonzero()[0].tolist()) - {0, UNLABELLED, *found}:
                for prompt in from_mask(mask, frame, kind):
                    found.setdefault(prompt.label, prompt)
    return Prompted(tuple(found.values()))


def _frames(start: int, case: Case, clips: ClipPlan) -> list[int]:
    """Source frames of a window; frames that are only repeated are -1."""
    indices, real = clips.window(case, start)
    return [int(index) if is_real else -1 for index, is_real in zip(indices, real, strict=True)]


def _carried(
    found: Tensor, output: OutputSpec, there: Sequence[int], here: Sequence[int], labels: Set[int]
) -> list[ModelPrompt]:
    """Return a neighbouring window's prediction for each class as prompts, at the nearest frames of the two.

    If the windows share no frame, the mask shows where the object was, not where it is. The prompt then also holds
    that frame's logits [K,h,w] as ``neighbour``, so that a model can treat the seam like any step to a next frame.

    Args:
        found: logits of the neighbour, [T,K,h,w].
        output: what they stand for.
        there: its source frames.
        here: source frames of the prompted window.
        labels: the classes.
    """
    pairs = [(abs(a - b), i, j) for i, a in enumerate(here) for j, b in enumerate(there) if a >= 0 and b >= 0]
    distance, frame, nearest = min(pairs)
    classes = to_classes(task_of(output).activate(found[None, nearest : nearest + 1])[0])[0].cpu()
    hint = {"neighbour": found[nearest].cpu()} if distance else {}
    return [{"class": label, "frame": frame, "mask": (classes == label).float(), **hint} for label in sorted(labels)]
