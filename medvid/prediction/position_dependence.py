"""A label-free check of shift invariance: does a frame's prediction depend on its position in the window?

A network that is trained on sparsely labelled videos may learn to predict well only at the window positions at which it
saw labels. Its predictions for a whole video then jump from frame to frame.

`measure_disagreement` probes a few time points. At each, it runs three windows that are shifted against each other, and
compares their predictions for the frames that they share. With windows of 8 frames:

    first window      0 1 2 3 4 5 6 7
    shifted by 1        1 2 3 4 5 6 7 8              compared with the first in the frames 1 and 7
    shifted by 4              4 5 6 7 8 9 10 11      compared with the first in the frames 4 and 7

That gives four *pairs* of positions. The differences of each are pooled over the probes, and the worst pair counts.
"""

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

from medvid.prediction.capabilities import Capabilities, detect_capabilities
from medvid.prediction.pipeline import subsample_and_normalise
from medvid.prediction.stages.base import RecordedVideo
from medvid.prediction.windows import Windows
from medvid_core.data.batches import collate, to_device
from medvid_core.data.cases import Case
from medvid_core.data.sampling import list_labelled_frames
from medvid_core.errors import DataError
from medvid_core.metrics import to_classes
from medvid_core.models.build import get_model_info
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

DISAGREEMENT_THRESHOLD = 0.25
"""From this value of `measure_disagreement` on, a model depends on position. For masks, it is a Dice of 0.75."""

_NUM_PROBES = 6
"""The number of time points that are probed across the videos, each with three shifted windows."""

_MAX_POINT_DISTANCE = 0.2
"""Two points count as fully different if they lie this fraction of the frame apart."""

_MIN_CLASS_AREA = 0.004
"""A class counts as covering at least this fraction of the frame, so that a few stray pixels decide nothing."""


def depends_on_position(model: nn.Module | Capabilities, cases: Sequence[Case], windows: Windows) -> bool | None:
    """Return whether shifted windows give different predictions for the same frames; None if none can be shifted."""
    disagreement = measure_disagreement(model, cases, windows)
    return None if disagreement is None else disagreement >= DISAGREEMENT_THRESHOLD


def measure_disagreement(model: nn.Module | Capabilities, cases: Sequence[Case], windows: Windows) -> float | None:
    """Return how much the predictions at two window positions differ, from 0 to 1, for the pair that differs most.

    It is None if the model does not cut these videos into windows that could be shifted.
    """
    capabilities = detect_capabilities(model).members[0]  # all folds were trained alike
    network = capabilities.network
    clip = windows.clip
    outputs = [output for output in get_model_info(network).outputs if _can_be_compared(output)]
    follows_video = (
        capabilities.is_tracker or capabilities.uses_temporal_stage(windows) or capabilities.revises_predictions
    )
    # Position cannot matter for single frames, if only each window's centre is used, or if the network links the whole
    # video itself.
    if not outputs or clip.frames == 1 or clip.blend == "centre" or follows_video:
        return None
    # A model may rightly rely on positions if it keeps a state, or if one window holds the whole video.
    # It is then checked only on videos with few labels, which leave most positions untrained.
    min_frames = math.inf if capabilities.carries_state(windows) else clip.frames * clip.stride + 1
    videos = [video for case in cases for video in case.videos if video.frames >= min_frames or _has_few_labels(video)]
    if not videos:
        return None

    @functools.lru_cache(1)
    def prepare_video(index: int) -> RecordedVideo:
        return subsample_and_normalise(get_model_info(network), videos[index], windows)

    differences = defaultdict[tuple[OutputSpec, int], list[Tensor]](list)
    for probe in range(_NUM_PROBES):
        with suppress(DataError):  # scoring and prediction report a video that cannot be read
            recording = prepare_video(probe * len(videos) // _NUM_PROBES)
            for (output, pair_index), pair in _predict_shifted_pairs(
                network, outputs, recording, (probe + 0.5) / _NUM_PROBES
            ):
                differences[output, pair_index].append(_compare_predictions(output, *pair))
    # Sum the differences and their largest possible values over the probes, and divide. Masks have one ratio per class.
    totals = (torch.stack(probes).sum(0) for probes in differences.values())
    return max((float((difference / weight).max()) for difference, weight in totals), default=None)


def _has_few_labels(video: Case) -> bool:
    return any(2 * len(frames) < video.frames for frames in list_labelled_frames(video))


def _can_be_compared(output: OutputSpec) -> bool:
    """Return whether an output is masks, points or frame classes. Anomaly scores have no scale to compare on."""
    task = task_of(output)
    return task.belongs_to == "pixel" or (task.belongs_to == "frame" and (task.located or task.exclusive))


def _predict_shifted_pairs(
    model: nn.Module, outputs: Sequence[OutputSpec], recording: RecordedVideo, relative_position: float
) -> Iterator[tuple[tuple[OutputSpec, int], tuple[Tensor, Tensor]]]:
    """Yield two predictions of the same frame from shifted windows, keyed by the output and the index of the pair.

    The first window lies at ``relative_position`` (0 to 1) in the video, the second one frame later, and the third half
    a window later. The first and last frames of their overlaps cover both ends of a window, and its middle.
    """
    video = recording.video
    windows = replace(recording.windows, clips=recording.windows.clips.adapt_to(model))
    clip = windows.clip
    length = len(range(0, video.frames, clip.stride))
    window_length = min(length, clip.frames)
    if window_length < 2:
        return
    slack = length - window_length  # if it is 0, the shifted windows reach beyond the video, and are padded
    shifts = (1, min(window_length // 2, slack or window_length))
    start = round(relative_position * max(0, slack - shifts[1]))
    by_shift = {}
    for shift in sorted({0, *shifts}):
        batch = to_device(collate([windows.read(video, clip.stride * (start + shift))]), windows.device)
        with torch.inference_mode():
            raw = model(batch)
            by_shift[shift] = {
                output: task_of(output).activate(raw[output.name].float())[0].cpu() for output in outputs
            }
    for output in outputs:
        for pair_index, (shift, end) in enumerate(itertools.product(shifts, (0, -1))):
            unshifted_overlap = by_shift[0][output][shift:window_length]
            shifted_overlap = by_shift[shift][output][: window_length - shift]
            yield (output, pair_index), (unshifted_overlap[end], shifted_overlap[end])


def _compare_predictions(output: OutputSpec, first: Tensor, second: Tensor) -> Tensor:
    """Return the difference between two predictions for a frame, stacked with the largest value it could have."""
    # Masks: 1 - Dice of each class, as its numerator and denominator. Points: their distance. Classes: the total
    # variation distance between the two distributions.
    if task_of(output).belongs_to == "pixel":
        masks = F.one_hot(to_classes(torch.stack([first, second])).long(), len(output.mask_classes))[..., 1:]
        areas = masks.sum((0, 1, 2))  # of each class, so that a large one does not hide the failure of a small one
        return torch.stack([(masks[0] != masks[1]).sum((0, 1)), areas.clamp(min=_MIN_CLASS_AREA * first[0].numel())])
    if task_of(output).located:
        return torch.tensor([((first - second).norm(dim=-1) / _MAX_POINT_DISTANCE).clamp(max=1).mean(), 1])
    return torch.tensor([(first - second).abs().sum() / 2, 1])
