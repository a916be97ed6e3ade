"""Choose the test-time normalisation of each temporal segment of a video.

The entry point is `adapt_video`. It splits the video where the image changes lastingly (``timeline``), and then takes
these steps for each segment:

1. Harmonise how the file stores it: its intensity range, and the orientation in its header (``reading``).
2. Compare its appearance with the training videos. This gives the default candidate, a `NormalisationCandidate`
   (``matching``).
3. For a segmentation model, predict a few masks (`Preview`), and estimate their Dice without annotation (``quality``).
4. If that is low, try other candidates: no normalisation, flips and quarter turns, and a smaller scale. One of them
   replaces the default only if it is clearly better.

The model's `QualityFit`, here ``fit``, has three levels of Dice: ``fit.dice`` is the usual one, below ``fit.unsure``
other candidates are tried, and below ``fit.limit`` masks are unreliable.
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.form import wrap_angle
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.matching import TURNS, UPRIGHT, NormalisationCandidate, match_video
from medvid.prediction.adapting.quality import estimate_dice, measure_symptoms
from medvid.prediction.adapting.reading import compose_with_harmonisation, get_storage_statistics, harmonise_video
from medvid.prediction.adapting.timeline import find_timeline, restrict_to_segment
from medvid.prediction.blocks import FrameBlock
from medvid_core.cases import Case
from medvid_core.tasks import task_of

if TYPE_CHECKING:
    from medvid.prediction.windows import Windows
    from medvid_core.models.info import ModelInfo

MIN_DICE_GAIN = 0.02
"""Another candidate must raise the estimated Dice by at least this. It must also meet one of the next two limits."""

_USUAL_DICE_TOLERANCE = 0.06
"""A candidate is convincing if its estimated Dice comes within this of the model's usual Dice."""

_LARGE_DICE_GAIN = 0.1
"""A candidate is also convincing if its estimated Dice leads all others by this."""

_PADDING = 1.4
"""A sector whose masks stay unreliable may be zoomed in. It is padded by this factor if that brings a large gain."""

_DIVIDED_STEP = "divided into temporal segments"

_MAX_ALIGNED_TILT_DEG = 45
"""A sector points the way of the training videos if it is tilted by at most this."""

_NUM_PREVIEW_WINDOWS = 3
"""The number of windows that represent a long video in a preview."""


def adapt_video(info: ModelInfo, video: Case, preview: Preview | None) -> Adaptation:
    """Choose the normalisation that makes a video resemble the training videos.

    ``preview`` predicts masks under any candidate. It is None if no masks are predicted, or if they follow prompts.
    """
    if info.preprocess and info.spec.framing:  # such a model has custom framing for its preprocessed videos
        return Adaptation()
    if info.form.is_unfinished:  # the model is still in training, and has no appearance statistics to match yet
        return compose_with_harmonisation(Adaptation(), video, *harmonise_video(info, video))
    # Only masks and points can be predicted for each temporal segment separately.
    is_divisible = preview is not None or all(task_of(output).located for output in info.outputs)
    if not is_divisible:
        return _adapt_segment(info, video, preview)
    segments = find_timeline(info, video).segments
    if len(segments) == 1:
        return _adapt_segment(info, video, preview)
    # Outputs that need the whole video use one normalisation for all of it. Its steps are reported only if the model
    # has more than one output.
    video_adaptation = _adapt_segment(info, video, None)
    segment_adaptations = tuple(_adapt_segment(info, video, preview, segment) for segment in segments)
    applied = segment_adaptations if len(info.outputs) == 1 else (video_adaptation, *segment_adaptations)
    steps = dict.fromkeys([_DIVIDED_STEP, *(step for adaptation in applied for step in adaptation.steps)])
    return replace(video_adaptation, steps=tuple(steps), segment_adaptations=segment_adaptations)


def _adapt_segment(info: ModelInfo, video: Case, preview: Preview | None, segment: range | None = None) -> Adaptation:
    """Return the normalisation of a whole video, or of one of its temporal segments."""
    harmonised, turn = harmonise_video(info, video)
    match = match_video(info, harmonised, segment)
    # If the sector points the wrong way after the turn that the header asks for, and the right way without it, the
    # header is wrong.
    if turn and abs(_find_tilt(match)) > _MAX_ALIGNED_TILT_DEG:
        unturned = match_video(info, scale_video(video, get_storage_statistics(info).stretches), segment)
        if abs(_find_tilt(unturned)) <= _MAX_ALIGNED_TILT_DEG:
            match = unturned
            turn = None

    def to_adaptation(candidate: NormalisationCandidate) -> Adaptation:
        """Return a candidate as an adaptation of the original video, restricted to the segment."""
        adaptation = compose_with_harmonisation(candidate.adaptation, video, match.video, turn)
        return restrict_to_segment(adaptation, video, segment) if segment else adaptation

    default = to_adaptation(match)  # the preview recognises it by identity, so it must be built only once
    if preview is None or match.appearance.is_blank:
        return default
    # The common case costs nothing: if the first block of masks looks good, prediction simply continues from it.
    fit = match.training_statistics.quality
    if not segment and _estimate_match_dice([preview.segment_start(default)], match) >= fit.unsure:
        return default

    def predict_masks(candidate: NormalisationCandidate) -> list[FrameBlock]:
        return preview.segment_spread(default if candidate is match else to_adaptation(candidate))

    best = _choose_best_match(match, predict_masks)
    return default if best is match else to_adaptation(best)


def _find_tilt(match: NormalisationCandidate) -> float:
    """Return the angle between a video's sector and those of the training videos; 0 if either has none."""
    direction = match.appearance.picture.direction_deg
    training_direction = match.training_statistics.sector_deg
    return 0.0 if direction is None or training_direction is None else wrap_angle(direction - training_direction)


def _estimate_match_dice(blocks: Sequence[FrameBlock], match: NormalisationCandidate) -> float:
    """Return the estimated Dice. Empty masks get 0, since otherwise any candidate that hides a lesion would win."""
    fit = match.training_statistics.quality
    shows_something = any(frame.classes.any() for block in blocks for frame in block.summary)
    return estimate_dice(measure_symptoms(blocks, fit), fit) if shows_something else 0.0


def _choose_best_match(
    match: NormalisationCandidate, predict_masks: Callable[[NormalisationCandidate], Sequence[FrameBlock]]
) -> NormalisationCandidate:
    """Return the default match, unless its estimated Dice is low and another candidate is clearly better."""
    fit = match.training_statistics.quality
    dice = _estimate_match_dice(predict_masks(match), match)
    if dice >= fit.unsure:
        return match
    # An estimate of 0 means that the masks are empty. Unless some connected structure is always visible, the video may
    # just show no lesion, and searching the orientations would favour any that produces a false one.
    expects_anatomy = any(label in fit.always for label in match.training_statistics.in_one_piece)
    may_be_healthy = not (dice or expects_anatomy)
    candidates = [] if may_be_healthy else _list_orientations(match)
    plain = replace(match, keeps_framing_and_brightness=True)
    if plain.adaptation != match.adaptation:
        candidates.append(plain)
    if candidates:
        estimates = [_estimate_match_dice(predict_masks(candidate), candidate) for candidate in candidates]
        if _has_clear_winner(estimates, dice, match):
            return candidates[estimates.index(max(estimates))]
    # The last resort is to show a sector smaller. That needs a class that is always visible, since one that may be
    # absent could simply vanish.
    may_be_zoomed = match.training_statistics.sector_deg is not None and fit.always
    if dice >= fit.limit or may_be_healthy or not may_be_zoomed:
        return match
    smaller = replace(match, padding=_PADDING)
    return smaller if _estimate_match_dice(predict_masks(smaller), smaller) > dice + _LARGE_DICE_GAIN else match


def _has_clear_winner(estimates: Sequence[float], default_dice: float, match: NormalisationCandidate) -> bool:
    """Return whether the best of the other candidates' Dice estimates justifies replacing the default match."""
    fit = match.training_statistics.quality
    best_dice, *other_estimates = sorted(estimates, reverse=True)
    runner_up_dice = max([default_dice, *other_estimates])
    # Among many candidates for a hard image, one looks good by chance. The right one reaches the usual Dice, or stands
    # out from all others.
    is_convincing = best_dice > fit.dice - _USUAL_DICE_TOLERANCE or best_dice > runner_up_dice + _LARGE_DICE_GAIN
    return best_dice > max(default_dice + MIN_DICE_GAIN, fit.limit) and is_convincing


def _list_orientations(match: NormalisationCandidate) -> list[NormalisationCandidate]:
    """Return the other orientations that the network can distinguish, and that the video's sector allows."""
    statistics = match.training_statistics
    turns = [UPRIGHT]
    # Build all combinations of the flips that affect the network. If left and right matter, only up and down may swap.
    for name in statistics.turns:
        if name == "invert" or not statistics.is_sided:
            turns += [turn @ TURNS[name] for turn in turns]
    candidates = [replace(match, turn=turn) for turn in turns[1:]]
    if statistics.sector_deg is None:
        return candidates
    if match.remaining_tilt_deg is None:
        # The video's sector was not found. Allow no quarter turn (``turn[0, 0] == 0``), since a parasternal view that
        # is turned so would pass for an apical one.
        return [candidate for candidate, turn in zip(candidates, turns[1:], strict=True) if turn[0, 0]]
    # If the sector's direction is reliable or already agrees with training, a candidate must not point it elsewhere.
    has_known_direction = match.appearance.picture.has_sharp_flanks or abs(match.remaining_tilt_deg) < 15
    max_tilt_deg = _MAX_ALIGNED_TILT_DEG if has_known_direction else 180
    return [candidate for candidate in candidates if abs(candidate.remaining_tilt_deg or 0) <= max_tilt_deg]


class Preview:
    """Predicts a few masks of a video under candidate normalisations, at the network's resolution.

    Args:
        segment: runs the network over the video's windows.
        video: the video.
        windows: how it is cut without any normalisation.
    """

    def __init__(self, segment: Callable[[Windows], Iterator[FrameBlock]], video: Case, windows: Windows) -> None:
        self._segment = segment
        self._video = video
        self._windows = windows
        # The runs of `segment_start`, each as (its adaptation, its first block, the iterator of its other blocks).
        self._started: list[tuple[Adaptation, FrameBlock, Iterator[FrameBlock]]] = []

    def segment_start(self, adaptation: Adaptation) -> FrameBlock:
        """Return the first block of masks. If this candidate is chosen, prediction continues from it at no cost."""
        for tried, first, _ in self._started:
            if tried is adaptation:
                return first
        blocks = self._segment(self._windows.with_adaptation(adaptation))
        first = next(blocks)
        self._started.append((adaptation, first, blocks))
        return first

    def segment_spread(self, adaptation: Adaptation) -> list[FrameBlock]:
        """Return the masks of a few windows that are spread over the video, or over the adaptation's segment."""
        windows = self._windows.with_adaptation(adaptation)
        starts = windows.starts(len(adaptation.frames) or self._video.frames)
        # The first block covers all of a short video, and may be computed already.
        if len(starts) <= min(_NUM_PREVIEW_WINDOWS, windows.batch_size) and not adaptation.frames:
            return [self.segment_start(adaptation)]
        # The middle window of each third of the video.
        spread_starts = {
            starts[len(starts) * (2 * index + 1) // (2 * _NUM_PREVIEW_WINDOWS)] for index in range(_NUM_PREVIEW_WINDOWS)
        }
        return list(self._segment(replace(windows, only_starts=tuple(sorted(spread_starts)))))

    def take_started(self, adaptation: Adaptation) -> Iterator[FrameBlock] | None:
        """Return all mask blocks if `segment_start` began them with this adaptation. Other runs are discarded."""
        runs = (itertools.chain(iter([first]), rest) for tried, first, rest in self._started if tried is adaptation)
        blocks = next(runs, None)
        self._started.clear()
        return blocks
