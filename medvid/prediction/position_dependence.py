"""A label-free check of shift invariance: does a frame's prediction depend on its position in the window?

A network that is trained on sparsely labelled videos may learn to predict well only at the window positions at which it
saw labels. Its predictions for a whole video then jump from frame to frame.

`measure_disagreement` probes a few time points. At each, it runs three windows that are shifted against each other, and
compares their predictions for the frames that they share. With windows of 8 frames:

    first window      0 1 2 3 4 5 6 7
    shifted by 1        1 2 3 4 5 6 7 8              compared with the first in the frames 1 and 7
    shifted by 4              4 5 6 7 8 9 10 11      compared with the first in the frames 4 and 7

That gives four *pairs* of positions. The differences of each are pooled over the probes, and the worst pair counts.
Frames are counted after the clip's stride has been applied.
"""

import functools
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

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


class _Pair(NamedTuple):
    """Two predictions of one frame. ``number`` says which of the four pairs of window positions they come from."""

    output: OutputSpec
    number: int
    unshifted: Tensor
    shifted: Tensor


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
    outputs = [output for output in get_model_info(network).outputs if _can_be_compared(output)]
    if not outputs or not _can_depend_on_position(capabilities, windows):
        return None
    videos = _select_videos(capabilities, cases, windows)
    if not videos:
        return None

    @functools.lru_cache(1)  # consecutive probes may lie in the same video
    def prepare_video(index: int) -> RecordedVideo:
        return subsample_and_normalise(get_model_info(network), videos[index], windows)

    differences_by_pair = defaultdict[tuple[OutputSpec, int], list[Tensor]](list)
    for probe in range(_NUM_PROBES):
        video_index = probe * len(videos) // _NUM_PROBES
        relative_position = (probe + 0.5) / _NUM_PROBES
        with suppress(DataError):  # scoring and prediction report a video that cannot be read
            for pair in _predict_shifted_pairs(network, outputs, prepare_video(video_index), relative_position):
                differences_by_pair[pair.output, pair.number].append(_compare_predictions(pair))
    return max(map(_pool_probes, differences_by_pair.values()), default=None)


def _can_depend_on_position(capabilities: Capabilities, windows: Windows) -> bool:
    """Return false for single frames, if only each window's centre is used, or if the network links all frames."""
    links_whole_video = (
        capabilities.is_tracker or capabilities.uses_temporal_stage(windows) or capabilities.revises_predictions
    )
    return windows.clip.frames != 1 and windows.clip.blend != "centre" and not links_whole_video


def _select_videos(capabilities: Capabilities, cases: Sequence[Case], windows: Windows) -> list[Case]:
    """Return the videos in which a prediction should not depend on position.

    A model may rightly rely on positions if it keeps a state, or if one window holds the whole video. It is then
    checked only on videos with few labels, which leave most positions untrained.
    """
    videos = [video for case in cases for video in case.videos]
    if capabilities.carries_state(windows):
        return [video for video in videos if _has_few_labels(video)]
    window_span = windows.clip.frames * windows.clip.stride
    return [video for video in videos if video.frames > window_span or _has_few_labels(video)]


def _has_few_labels(video: Case) -> bool:
    return any(2 * len(frames) < video.frames for frames in list_labelled_frames(video))


def _can_be_compared(output: OutputSpec) -> bool:
    """Return whether an output is masks, points or frame classes. Anomaly scores have no scale to compare on."""
    task = task_of(output)
    holds_points_or_classes = task.located or task.exclusive
    return task.belongs_to == "pixel" or (task.belongs_to == "frame" and holds_points_or_classes)


def _predict_shifted_pairs(
    model: nn.Module, outputs: Sequence[OutputSpec], recording: RecordedVideo, relative_position: float
) -> Iterator[_Pair]:
    """Yield the four pairs of each output, for a probe at ``relative_position`` (0 to 1) in a video.

    The first and last frames of the windows' overlaps cover both ends of a window, and its middle.
    """
    video = recording.video
    windows = replace(recording.windows, clips=recording.windows.clips.adapt_to(model))
    stride = windows.clip.stride
    video_length = len(range(0, video.frames, stride))
    window_length = min(video_length, windows.clip.frames)
    if window_length < 2:
        return

    # The large shift is half a window, or as much as the video has room for. If it has no room at all, the shifted
    # windows reach beyond the video, and are padded.
    spare_frames = video_length - window_length
    large_shift = window_length // 2
    if spare_frames:
        large_shift = min(large_shift, spare_frames)
    start = round(relative_position * max(0, spare_frames - large_shift))
    predictions_by_shift = {
        shift: _predict_window(model, outputs, video, windows, first_frame=stride * (start + shift))
        for shift in sorted({0, 1, large_shift})
    }

    for output in outputs:
        pairs = []
        for shift in (1, large_shift):
            unshifted_overlap = predictions_by_shift[0][output][shift:window_length]
            shifted_overlap = predictions_by_shift[shift][output][: window_length - shift]
            pairs.append((unshifted_overlap[0], shifted_overlap[0]))
            pairs.append((unshifted_overlap[-1], shifted_overlap[-1]))
        for number, (unshifted, shifted) in enumerate(pairs):
            yield _Pair(output, number, unshifted, shifted)


def _predict_window(
    model: nn.Module, outputs: Sequence[OutputSpec], video: Case, windows: Windows, first_frame: int
) -> dict[OutputSpec, Tensor]:
    """Return each output's probabilities or points for the frames of one window, [T,...], on the CPU."""
    batch = to_device(collate([windows.read(video, first_frame)]), windows.device)
    with torch.inference_mode():
        raw = model(batch)
        return {output: task_of(output).activate(raw[output.name].float())[0].cpu() for output in outputs}


def _compare_predictions(pair: _Pair) -> Tensor:
    """Return the difference within a pair, stacked with its largest possible value: [2], or [2,K] for masks."""
    task = task_of(pair.output)
    if task.belongs_to == "pixel":
        return _compare_masks(pair.unshifted, pair.shifted, num_classes=len(pair.output.mask_classes))
    if task.located:  # points [K,2]
        distances = (pair.unshifted - pair.shifted).norm(dim=-1)
        difference = (distances / _MAX_POINT_DISTANCE).clamp(max=1).mean()
    else:  # class probabilities [K]: their total variation distance
        difference = (pair.unshifted - pair.shifted).abs().sum() / 2
    return torch.tensor([difference, 1])


def _compare_masks(first: Tensor, second: Tensor, num_classes: int) -> Tensor:
    """Return the numerator and denominator of 1 - Dice for each foreground class, given probabilities [C,H,W]."""
    label_maps = to_classes(torch.stack([first, second])).long()
    masks = F.one_hot(label_maps, num_classes)[..., 1:]  # [2,H,W,K], without the background
    differing_pixels = (masks[0] != masks[1]).sum((0, 1))
    summed_areas = masks.sum((0, 1, 2))
    pixels_per_frame = first[0].numel()
    return torch.stack([differing_pixels, summed_areas.clamp(min=_MIN_CLASS_AREA * pixels_per_frame)])


def _pool_probes(comparisons: list[Tensor]) -> float:
    """Return the summed differences of one pair, as a fraction of their largest possible sum.

    For masks, the worst class counts, so that a large class does not hide the failure of a small one.
    """
    difference, largest_possible = torch.stack(comparisons).sum(0)
    return float((difference / largest_possible).max())
