"""Flag the unreliable masks of a video, per frame and class, from their estimated Dice (see ``quality``).

The pipeline step `QualityEstimator` passes each block of masks to a `MaskJudge`, which concludes in four steps:

1. Each mask gets a *penalty* for two symptoms of failure: uncertain probabilities, and fragmentation. A mask that
   cannot be right, such as one on a blank frame, gets a fixed high penalty.
2. The estimate is ``usual Dice * exp(-penalty)``, where the usual Dice is the model's own, measured in training. For
   example, a usual Dice of 0.9 and a penalty of 0.3 give 0.67. A frame has the mean penalty of its masks. The video has
   the mean of all, plus a penalty for flicker.
3. A mask gets a warning if its estimate is low, or if it is below the usual Dice in a frame whose estimate is low.
4. The video gets a warning if its estimate is low, if several consecutive frames fail, or if it is blank, frozen or
   shows colour flow.

A mask is *expected* if its class is anatomy that nearly all training frames show. It may then not be empty.

Arrays have the axes T for frames and K for the classes without the background. Areas are fractions of the frame.
"""

import itertools
import math
import statistics
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from medvid.measuring.mask_quality import ClassQuality, Quality
from medvid.measuring.vocabulary import find_term
from medvid.prediction.adapting.appearance import choose_spread_frames, measure_video
from medvid.prediction.adapting.form import get_appearance_statistics
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.quality import (
    SymptomCollector,
    apply_penalties,
    remove_stray_components,
    weigh_symptoms,
)
from medvid.prediction.adapting.timeline import FLOW_REASON, ShotTimeline, find_timeline
from medvid.prediction.blocks import FrameBlock
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.cases import Case
from medvid_core.models.training_videos import ValueRange
from medvid_core.tasks import find_mask_output

if TYPE_CHECKING:
    from medvid_core.models.info import ModelInfo

_REASON_UNCERTAIN = "the model is unsure of the outlines"
_REASON_POOR_MODEL = "the model's masks are poor even in videos like those of its training"
_REASON_FRAGMENTED = "a structure is missing or falls into pieces"
_REASON_FLICKER = "the outlines jump from frame to frame"
_REASON_TOO_LARGE = "far more of the image is marked than in any training frame"
_REASON_BLANK = "the video shows nothing"
_REASON_FROZEN = "the video is frozen"

_FAILED_DICE = 0.7
"""A mask or a frame with a lower estimate has failed."""

_FAILED_FRAMES_FOR_WARNING = 3
"""This many consecutive failed frames give the whole video a warning."""

_MAX_UNVALIDATED_DICE_LIMIT = 0.75
"""The highest Dice limit for a model without validation patients. Such a model's symptoms were measured on patients
that it has memorised, so even good masks of new patients get low estimates."""

_DICE_TOLERANCE = 0.05
"""In an unreliable frame, a class is still trusted if its estimate lies within this of the usual Dice."""

_MIN_PEAK_PROBABILITY = 1 / 3
"""In a frame without any mask, a class that is not expected is judged only if some pixel reaches this probability."""

_MIN_AREA_FRACTION = 0.05
"""In other frames, such a class is judged only if it makes up this fraction of the foreground."""

_IMPOSSIBLE_MASK_PENALTY = 2.0
"""The penalty of a mask that cannot be right, however confident the network is."""

_UNKNOWN_AREA = ValueRange(0.0, 0.0, 0.8)
"""The fraction of the frame that a class is assumed to cover in training, if the model file does not record it."""

_MIN_AREA_LIMIT = 1 / 3
"""A mask that covers at most this fraction of the frame is never too large."""

_NUM_INSPECTED_FRAMES = 8
"""The number of frames on which a motionless video is tested for being blank or frozen."""


@dataclass(frozen=True)
class _MaskPenalties:
    """The penalty of each mask of a video. All arrays are [T,K].

    Attributes:
        penalties: the sum of the mask's penalties.
        reasons: the message for the main cause of that sum.
        can_fail: whether the mask can fail by itself. A speck beside larger masks cannot, nor can a mask that is
            empty and probably rightly so.
    """

    penalties: Floats
    reasons: Array
    can_fail: Bools


class MaskJudge:
    """Estimates the Dice of a video's masks, and gives the reason for each unreliable one.

    Call `review` with every block in order, and then `conclude`. Only known anatomy, such as a ventricle, must be
    connected, and may leave the view only for a whole temporal segment. A lesion may be absent, or one of several.
    """

    def __init__(self, info: ModelInfo, video: Case) -> None:
        self._info = info
        self._video = video
        self._training_statistics = get_appearance_statistics(info)
        self._quality_fit = self._training_statistics.quality
        # A frame or a video with a lower estimate is unreliable.
        self._dice_limit = self._quality_fit.limit
        if not self._quality_fit.patients:
            self._dice_limit = min(self._dice_limit, _MAX_UNVALIDATED_DICE_LIMIT)
        self._model_penalty = _compute_model_penalty(self._quality_fit.dice)
        self._symptoms = SymptomCollector()
        output = find_mask_output(info.outputs)
        self._class_names = output.mask_classes[1:] if output else ()
        self._class_ids = np.arange(len(self._class_names)) + 1

    def review(self, block: FrameBlock) -> FrameBlock:
        """Measure a block, and return it without stray components. The estimate is of the masks before that."""
        self._symptoms.add(block)
        connected_classes = self._training_statistics.in_one_piece
        return remove_stray_components(block, connected_classes) if connected_classes else block

    def conclude(self) -> Quality:
        """Return the estimates. Each warning names a fault of the video, or else the symptom with the most weight."""
        timeline = self._find_timeline()
        masks = self._assess_masks(timeline)
        has_estimate = masks.can_fail | (self._symptoms.areas > 0)
        mask_dice = np.where(has_estimate, apply_penalties(masks.penalties, self._quality_fit), np.nan)
        frame_dice = apply_penalties(masks.penalties.mean(1), self._quality_fit)
        video_dice, video_reason = self._judge_video(timeline, masks.penalties.mean())

        # The reason for each unreliable mask, [T,K]; an empty string for the others.
        reasons = np.where(self._find_unreliable_masks(masks, mask_dice, frame_dice), masks.reasons, "")
        reasons[timeline.has_flow] = FLOW_REASON
        if video_reason:
            reasons[:] = video_reason

        has_impossible_mask = np.isin(reasons, (_REASON_TOO_LARGE, _REASON_BLANK)).any(1)
        is_failed_frame = (frame_dice < _FAILED_DICE) | has_impossible_mask
        is_unreliable_video = (
            video_reason
            or video_dice < self._dice_limit
            or timeline.has_flow.any()
            or _has_persistent_failure(is_failed_frame)
        )
        summary = self._summarise_reasons(reasons) if is_unreliable_video else ""
        return Quality(video_dice, summary, _list_estimates(mask_dice, reasons, timeline))

    def _find_unreliable_masks(self, masks: _MaskPenalties, mask_dice: Floats, frame_dice: Floats) -> Bools:
        """Return which masks [T,K] have failed, or are below the usual Dice in an unreliable frame."""
        has_failed = masks.can_fail & (mask_dice < _FAILED_DICE)
        is_below_usual = mask_dice < self._quality_fit.dice - _DICE_TOLERANCE  # false for NaN, which means no estimate
        is_in_unreliable_frame = (frame_dice < self._dice_limit)[:, None]
        return has_failed | (is_below_usual & is_in_unreliable_frame)

    def _find_timeline(self) -> ShotTimeline:
        """Return the video's timeline, or a blank one if only some of its windows were computed."""
        num_frames = len(self._symptoms.areas)
        if num_frames == self._video.frames:
            return find_timeline(self._info, self._video)
        return ShotTimeline(
            [range(num_frames)], is_empty=np.zeros(num_frames, bool), has_flow=np.zeros(num_frames, bool)
        )

    def _assess_masks(self, timeline: ShotTimeline) -> _MaskPenalties:
        """Compute each mask's penalty from its symptoms. Masks that are far too large or on blank frames fail."""
        areas = self._symptoms.areas
        is_anatomy = np.array([find_term(name, "structure") is not None for name in self._class_names])
        is_expected = self._find_expected_masks(is_anatomy, timeline)
        uncertainty, fragmentation = np.moveaxis(self._symptoms.tabulate(is_expected), -1, 0)
        can_fail = is_expected | _find_substantial_masks(areas, uncertainty)

        # Fragmentation counts only for anatomy, since there may be several lesions.
        fragmentation = np.where(is_anatomy, fragmentation, np.nan)
        uncertainty_penalty, fragmentation_penalty = self._weigh_mask_symptoms(uncertainty, fragmentation)
        frame_has_mask = areas.sum(1, keepdims=True) > 0
        penalties = np.where(can_fail | frame_has_mask, uncertainty_penalty + fragmentation_penalty, 0.0)

        # Each later reason overrides the earlier ones.
        is_mainly_fragmented = fragmentation_penalty > uncertainty_penalty
        reasons = np.where(is_mainly_fragmented, _REASON_FRAGMENTED, _REASON_UNCERTAIN).astype(object)
        reasons[penalties < self._model_penalty] = _REASON_POOR_MODEL
        reasons[is_expected & (areas == 0)] = _REASON_FRAGMENTED

        is_too_large = areas > self._compute_area_limits()
        is_on_blank_frame = timeline.is_empty[:, None] & (areas > 0)
        penalties[is_too_large | is_on_blank_frame] = _IMPOSSIBLE_MASK_PENALTY
        reasons[is_too_large] = _REASON_TOO_LARGE
        reasons[is_on_blank_frame] = _REASON_BLANK
        return _MaskPenalties(penalties, reasons, can_fail)

    def _find_expected_masks(self, is_anatomy: Bools, timeline: ShotTimeline) -> Bools:
        """Return where a mask must exist, [T,K]: for anatomy that nearly all training frames show, while in view."""
        frame_has_mask = self._symptoms.areas.sum(1) > 0
        is_in_view = ~_find_out_of_view(~frame_has_mask, timeline)
        is_always_visible = np.isin(self._class_ids, self._quality_fit.always)
        return np.asarray(is_in_view[:, None] & is_anatomy & is_always_visible)

    def _weigh_mask_symptoms(self, uncertainty: Floats, fragmentation: Floats) -> tuple[Floats, Floats]:
        """Return the penalties [T,K] for these two symptoms. A symptom that is NaN gets none."""
        flicker = np.full_like(uncertainty, np.nan)  # it is measured only for the whole video
        penalties = weigh_symptoms(np.stack([uncertainty, fragmentation, flicker], axis=-1), self._quality_fit)
        uncertainty_penalty, fragmentation_penalty, _ = np.moveaxis(penalties, -1, 0)
        return uncertainty_penalty, fragmentation_penalty

    def _compute_area_limits(self) -> Floats:
        """Return the largest plausible area of each class, [K]: the root of its largest in training."""
        largest_areas = [
            self._training_statistics.spans.get(f"area/{class_id}", _UNKNOWN_AREA).high for class_id in self._class_ids
        ]
        return np.asarray(np.sqrt(largest_areas).clip(min=_MIN_AREA_LIMIT))  # so 25 % in training allows 50 %

    def _judge_video(self, timeline: ShotTimeline, mask_penalty: float) -> tuple[float, str]:
        """Return the video's estimated Dice, and a warning that applies to all its masks or else an empty string."""
        fault = self._find_fault(timeline)
        if fault == _REASON_BLANK:
            return 0.0, fault
        only_flicker = np.array([np.nan, np.nan, self._symptoms.flicker.fraction])  # no uncertainty or fragmentation
        _, _, flicker_penalty = weigh_symptoms(only_flicker, self._quality_fit)
        dice = float(apply_penalties(flicker_penalty + mask_penalty, self._quality_fit))
        fails_by_flicker = dice < self._dice_limit and flicker_penalty > mask_penalty
        if fault or not fails_by_flicker:
            return dice, fault
        if flicker_penalty < self._model_penalty:
            return dice, _REASON_POOR_MODEL
        return dice, _REASON_FLICKER

    def _find_fault(self, timeline: ShotTimeline) -> str:
        """Return a warning if the whole video is blank or frozen: a network can be confident of its masks for both."""
        if self._video.frames <= 2 or timeline.moves:
            return ""
        video = scale_video(self._video, stretch_contrast=False)
        frames = choose_spread_frames(video, _NUM_INSPECTED_FRAMES)
        appearance = measure_video(video, frames, self._info.clip_config())
        if appearance.is_blank:
            return _REASON_BLANK
        is_unexpectedly_still = self._training_statistics.moves and not appearance.moves
        return _REASON_FROZEN if is_unexpectedly_still else ""

    def _summarise_reasons(self, reasons: Array) -> str:
        """Return the most common of the warnings [T,K], noting if it concerns only some frames or some classes."""
        has_warning = reasons != ""
        summary: str = statistics.mode(reasons[has_warning].tolist() or [_REASON_UNCERTAIN])
        fraction_of_frames = has_warning.any(1).mean()
        if 0 < fraction_of_frames < 0.5:
            summary += " in some frames"
        names = list(itertools.compress(self._class_names, has_warning.any(0)))
        if 0 < len(names) < len(self._class_names):
            summary += f" ({', '.join(names)})"
        return summary


def _compute_model_penalty(usual_dice: float) -> float:
    """Return the penalty that a symptom must reach for a warning to blame it, and not the model.

    For a poor model, this is the penalty that turns a Dice of 1 into its usual Dice. A good model is never blamed.
    """
    return -math.log(max(usual_dice, 0.1)) if usual_dice < _FAILED_DICE else -math.inf


def _find_substantial_masks(areas: Floats, uncertainty: Floats) -> Bools:
    """Return which masks [T,K] are more than a speck or, in a frame without any mask, were nearly predicted."""
    foreground_area = areas.sum(1, keepdims=True)
    is_large_enough = areas >= _MIN_AREA_FRACTION * foreground_area
    # For an empty mask, `uncertainty` holds the highest probability of its class.
    is_nearly_predicted = uncertainty >= _MIN_PEAK_PROBABILITY
    return np.where(foreground_area > 0, is_large_enough, is_nearly_predicted)


def _list_estimates(dice: Floats, reasons: Array, timeline: ShotTimeline) -> tuple[ClassQuality, ...]:
    """Return an estimate for each class, given the Dice and the warnings of all masks, [T,K]."""
    cuts = tuple(segment.start for segment in timeline.segments[1:])
    by_class = zip(dice.T.round(3).tolist(), reasons.T.tolist(), strict=True)
    return tuple(ClassQuality(tuple(class_dice), tuple(class_reasons), cuts) for class_dice, class_reasons in by_class)


def _find_out_of_view(has_no_mask: Bools, timeline: ShotTimeline) -> Bools:
    """Return in which frames [T] the anatomy is out of view: those without a mask, in a segment that mostly has none.

    If all segments mostly lack masks, no frame counts as out of view.
    """
    is_mostly_empty = [has_no_mask[segment.start : segment.stop].mean() > 0.5 for segment in timeline.segments]
    if all(is_mostly_empty):
        return np.zeros_like(has_no_mask)
    return np.asarray(has_no_mask & np.repeat(is_mostly_empty, [len(segment) for segment in timeline.segments]))


def _has_persistent_failure(is_failed_frame: Bools) -> bool:
    """Return whether `_FAILED_FRAMES_FOR_WARNING` consecutive frames have failed, or all frames of a shorter video."""
    run_length = min(_FAILED_FRAMES_FOR_WARNING, len(is_failed_frame))
    return bool(np.lib.stride_tricks.sliding_window_view(is_failed_frame, run_length).all(1).any())
