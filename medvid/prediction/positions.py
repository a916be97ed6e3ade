"""Check, without any label, whether a model's answer for a frame depends on the frame's position in its window."""

import functools
import itertools
import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid.prediction.abilities import Abilities, find_abilities
from medvid.prediction.pipeline import thin_and_adapt
from medvid.prediction.stages.base import Recording
from medvid.prediction.windows import Windows
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Case
from medvid_core.data.sampling import list_labelled_frames
from medvid_core.errors import DataError
from medvid_core.metrics import to_classes
from medvid_core.models.build import describe
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

LIMIT = 0.25
"""Answers disagree from this value of `measure_disagreement` on. For masks, that is a Dice of 0.75 between them."""

_PLACES = 6
"""The number of places in the videos that are looked at, each through three windows."""

_FAR = 0.2
"""Two points disagree wholly if they lie this share of the frame apart."""

_SPECK = 0.004
"""A class counts as if it covered at least this share of the frame, so that a few stray pixels decide nothing."""


def depends_on_position(model: nn.Module | Abilities, cases: Sequence[Case], windows: Windows) -> bool | None:
    """Whether shifted windows give other masks, points or classes for the same frames; None if none can shift."""
    disagreement = measure_disagreement(model, cases, windows)
    return None if disagreement is None else disagreement >= LIMIT


def measure_disagreement(model: nn.Module | Abilities, cases: Sequence[Case], windows: Windows) -> float | None:
    """Return how much the answers at two positions differ, from 0 to 1, for the pair that differs most.

    It is None if the model does not cut these videos into windows that could be shifted.
    """
    abilities = find_abilities(model).members[0]  # all folds were trained alike
    network = abilities.network
    clip = windows.clip
    outputs = [output for output in describe(network).outputs if _can_be_compared(output)]
    follows_video = abilities.is_tracker or abilities.uses_temporal_stage(windows) or abilities.revises_answers
    if not outputs or clip.frames == 1 or clip.blend == "centre" or follows_video:
        return None
    # A model may rightly rely on positions if it keeps a state, or if one window holds the whole video.
    # It is then checked only on videos with few labels, which leave most positions untrained.
    shortest = math.inf if abilities.carries_state(windows) else clip.frames * clip.stride + 1
    videos = [video for case in cases for video in case.videos if video.frames >= shortest or _has_few_labels(video)]
    pairs = defaultdict[tuple[OutputSpec, int], list[Tensor]](list)
    adapt = functools.lru_cache(1)(lambda number: thin_and_adapt(describe(network), videos[number], windows))
    for place in range(_PLACES) if videos else ():
        with suppress(DataError):  # scoring and prediction report a video that cannot be read
            thinned = adapt(place * len(videos) // _PLACES)
            for key, pair in _pair_answers(network, outputs, thinned, (place + 0.5) / _PLACES):
                pairs[key].append(_compare_answers(key[0], *pair))
    totals = (torch.stack(each).sum(0) for each in pairs.values())
    return max((float((difference / weight).max()) for difference, weight in totals), default=None)


def _has_few_labels(video: Case) -> bool:
    return any(2 * len(frames) < video.frames for frames in list_labelled_frames(video))


def _can_be_compared(output: OutputSpec) -> bool:
    """Whether it gives masks, points or classes of frames. The score of an anomaly has no scale."""
    task = task_of(output)
    return task.belongs_to == "pixel" or (task.belongs_to == "frame" and (task.located or task.exclusive))


def _pair_answers(
    model: nn.Module, outputs: Sequence[OutputSpec], thinned: Recording, share: float
) -> Iterator[tuple[tuple[OutputSpec, int], tuple[Tensor, Tensor]]]:
    """Yield two answers each for a few frames, under the output and the number of their pair of positions.

    One window lies at a share of the video, the next one frame later, and the third half a window later. The first
    and the last frame that they have in common cover both ends of a window, and its middle.
    """
    video = thinned.video
    windows = replace(thinned.windows, clips=thinned.windows.clips.adapt_to(model))
    clip = windows.clip
    length = len(range(0, video.frames, clip.stride))
    if (count := min(length, clip.frames)) < 2:
        return
    room = length - count  # without any, the shifted windows reach beyond the video, and are padded
    shifts = 1, min(count // 2, room or count)
    first, answers = round(share * max(0, room - shifts[1])), {}
    for shift in sorted({0, *shifts}):
        batch = to_device(collate([windows.read(video, clip.stride * (first + shift))]), windows.device)
        with torch.inference_mode():
            raw = model(batch)
            answers[shift] = {output: task_of(output).activate(raw[output.name].float())[0].cpu() for output in outputs}
    for output in outputs:
        for number, (shift, end) in enumerate(itertools.product(shifts, (0, -1))):
            yield (output, number), (answers[0][output][shift:count][end], answers[shift][output][: count - shift][end])


def _compare_answers(output: OutputSpec, one: Tensor, other: Tensor) -> Tensor:
    """Return the difference between two answers for a frame, and the largest value that it could have."""
    if task_of(output).belongs_to == "pixel":
        masks = F.one_hot(to_classes(torch.stack([one, other])).long(), len(output.mask_classes))[..., 1:]
        areas = masks.sum((0, 1, 2))  # of each class, so that a large one does not hide the failure of a small one
        return torch.stack([(masks[0] != masks[1]).sum((0, 1)), areas.clamp(min=_SPECK * one[0].numel())])
    if task_of(output).located:
        return torch.tensor([((one - other).norm(dim=-1) / _FAR).clamp(max=1).mean(), 1])
    return torch.tensor([(one - other).abs().sum() / 2, 1])
