"""Choose the test-time normalisation of each temporal segment of a video.

The entry point is `adapt_video`. It splits the video where the image changes lastingly (``timeline``), and then takes
these steps for each segment:

1. Harmonise how the file stores it: its intensity range, and the orientation in its header (``reading``).
2. Compare its appearance with the training videos. This gives the default candidate, a `NormalisationCandidate`
   (``matching``).
3. For a segmentation model, predict a few masks (`Preview`), and estimate their Dice without annotation (``quality``).
4. If that is low, try other candidates: no normalisation, flips and quarter turns, and a smaller scale. One of them
   replaces the default only if it is clearly better.

A candidate's estimate is compared with three levels of Dice from the model's `QualityFit`, here ``fit``:

    fit.dice      the model's usual Dice                       0.9 by default
    fit.unsure    below this, other candidates are tried       0.87
    fit.limit     below this, masks are unreliable             0.8
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from medvid.prediction.adaptation import Adaptation
from medvid.prediction.adapting.form import wrap_angle
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.matching import NormalisationCandidate, match_video
from medvid.prediction.adapting.orientation import TURNS, UPRIGHT, swaps_axes
from medvid.prediction.adapting.preview import Preview
from medvid.prediction.adapting.quality import estimate_dice, measure_symptoms
from medvid.prediction.adapting.reading import compose_with_harmonisation, get_storage_statistics, harmonise_video
from medvid.prediction.adapting.timeline import find_timeline, restrict_to_segment
from medvid.prediction.adapting.warp import Warp
from medvid.prediction.blocks import FrameBlock
from medvid_core.arrays import Floats
from medvid_core.cases import Case
from medvid_core.models.training_videos import AppearanceStatistics
from medvid_core.tasks import task_of

if TYPE_CHECKING:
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

_MAX_AGREEING_TILT_DEG = 15
"""Below this tilt, a sector's direction is trusted even if its straight edges are faint."""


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
    match, header_turn = _harmonise_and_match(info, video, segment)

    def to_adaptation(candidate: NormalisationCandidate) -> Adaptation:
        """Return a candidate as an adaptation of the original video, restricted to the segment."""
        adaptation = compose_with_harmonisation(candidate.adaptation, video, match.video, header_turn)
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


def _harmonise_and_match(
    info: ModelInfo, video: Case, segment: range | None
) -> tuple[NormalisationCandidate, Warp | None]:
    """Return the default candidate for the harmonised video, and the turn that its header has caused, if any."""
    harmonised, header_turn = harmonise_video(info, video)
    match = match_video(info, harmonised, segment)
    # If the sector points the wrong way after the header's turn, and the right way without it, the header is wrong.
    if header_turn and abs(_find_tilt(match)) > _MAX_ALIGNED_TILT_DEG:
        only_scaled = scale_video(video, stretch_contrast=get_storage_statistics(info).stretches)
        unturned_match = match_video(info, only_scaled, segment)
        if abs(_find_tilt(unturned_match)) <= _MAX_ALIGNED_TILT_DEG:
            return unturned_match, None
    return match, header_turn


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
    training = match.training_statistics
    fit = training.quality

    def estimate(candidate: NormalisationCandidate) -> float:
        return _estimate_match_dice(predict_masks(candidate), candidate)

    default_dice = estimate(match)
    if default_dice >= fit.unsure:
        return match

    # Empty masks may be right: unless some connected structure is always visible, the video may just show no lesion.
    # Searching the orientations would then favour any that produces a false one.
    are_masks_empty = default_dice == 0
    expects_anatomy = any(label in fit.always for label in training.in_one_piece)
    may_be_healthy = are_masks_empty and not expects_anatomy

    # First try the other orientations, and the video without reframing and gain.
    candidates = [] if may_be_healthy else _list_orientations(match)
    uncorrected = replace(match, keeps_framing_and_brightness=True)
    if uncorrected.adaptation != match.adaptation:
        candidates.append(uncorrected)
    estimates = [estimate(candidate) for candidate in candidates]
    if estimates and _has_clear_winner(estimates, default_dice, match):
        return candidates[estimates.index(max(estimates))]

    # The last resort for unreliable masks is to show a sector smaller. That needs a class that is always visible,
    # since one that may be absent could simply vanish.
    if default_dice >= fit.limit or may_be_healthy:
        return match
    is_trained_on_sectors = training.sector_deg is not None
    has_always_visible_class = bool(fit.always)
    if not (is_trained_on_sectors and has_always_visible_class):
        return match
    smaller = replace(match, padding=_PADDING)
    return smaller if estimate(smaller) > default_dice + _LARGE_DICE_GAIN else match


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
    training = match.training_statistics
    turns = _combine_turns(training)
    is_trained_on_sectors = training.sector_deg is not None
    if not is_trained_on_sectors:
        return [replace(match, turn=turn) for turn in turns]

    tilt_deg = match.remaining_tilt_deg
    if tilt_deg is None:
        # The video's sector was not found. Allow no quarter turn, since a parasternal view that is turned so would
        # pass for an apical one.
        return [replace(match, turn=turn) for turn in turns if not swaps_axes(turn)]

    # If the sector's direction is reliable or already agrees with training, a candidate must not point it elsewhere.
    has_known_direction = match.appearance.picture.has_sharp_flanks or abs(tilt_deg) < _MAX_AGREEING_TILT_DEG
    max_tilt_deg = _MAX_ALIGNED_TILT_DEG if has_known_direction else 180
    candidates = [replace(match, turn=turn) for turn in turns]
    return [candidate for candidate in candidates if abs(candidate.remaining_tilt_deg or 0) <= max_tilt_deg]


def _combine_turns(training: AppearanceStatistics) -> list[Floats]:
    """Return all products [2,2] of the flips to which the network is sensitive, without the identity.

    ``mirror`` and ``invert`` give three: each alone, and both. If left and right matter, only up and down may swap.
    """
    turns = [UPRIGHT]
    for name in training.turns:
        if name == "invert" or not training.is_sided:
            turns += [turn @ TURNS[name] for turn in turns]
    return turns[1:]
