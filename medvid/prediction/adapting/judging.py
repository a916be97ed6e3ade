"""Flag the unreliable masks of a video, per frame and class, from their estimated Dice (see ``quality``).

The pipeline step `QualityEstimator` passes each block of masks to a `MaskJudge`, which concludes in four steps:

1. Each mask gets a *penalty* for its symptoms of failure, and the reason that a warning would give (``penalties``).
2. The estimate is ``usual Dice * exp(-penalty)``, where the usual Dice is the model's own, measured in training. For
   example, a usual Dice of 0.9 and a penalty of 0.3 give 0.67. A frame has the mean penalty of its masks. The video has
   the mean of all, plus a penalty for flicker.
3. A mask gets a warning if its estimate is low, or if it is below the usual Dice in a frame whose estimate is low.
4. The video gets a warning if its estimate is low, if several consecutive frames fail, or if it is blank, frozen or
   shows colour flow.

Arrays have the axes T for frames and K for the classes without the background. An empty reason means no warning.
"""

import itertools
import statistics
from typing import TYPE_CHECKING

import numpy as np

from medvid.measuring.mask_quality import ClassQuality, Quality
from medvid.prediction.adapting.appearance import choose_spread_frames, measure_video
from medvid.prediction.adapting.form import get_appearance_statistics
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.penalties import (
    FAILED_DICE,
    REASON_BLANK,
    REASON_POOR_MODEL,
    REASON_TOO_LARGE,
    REASON_UNCERTAIN,
    MaskPenalties,
    assess_masks,
    compute_model_penalty,
)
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
from medvid_core.tasks import find_mask_output

if TYPE_CHECKING:
    from medvid_core.models.info import ModelInfo

_REASON_FLICKER = "the outlines jump from frame to frame"
_REASON_FROZEN = "the video is frozen"

_FAILED_FRAMES_FOR_WARNING = 3
"""This many consecutive failed frames give the whole video a warning."""

_MAX_UNVALIDATED_DICE_LIMIT = 0.75
"""The highest Dice limit for a model without validation patients. Such a model's symptoms were measured on patients
that it has memorised, so even good masks of new patients get low estimates."""

_DICE_TOLERANCE = 0.05
"""In an unreliable frame, a class is still trusted if its estimate lies within this of the usual Dice."""

_NUM_INSPECTED_FRAMES = 8
"""The number of frames on which a motionless video is tested for being blank or frozen."""


class MaskJudge:
    """Estimates the Dice of a video's masks, and gives the reason for each unreliable one.

    Call `review` with every block in order, and then `conclude`.
    """

    def __init__(self, info: ModelInfo, video: Case) -> None:
        self._info = info
        self._video = video
        self._training_statistics = get_appearance_statistics(info)
        self._quality_fit = self._training_statistics.quality
        # A frame or a video with a lower estimate is unreliable.
        self._dice_limit = self._quality_fit.limit
        has_validation_patients = bool(self._quality_fit.patients)
        if not has_validation_patients:
            self._dice_limit = min(self._dice_limit, _MAX_UNVALIDATED_DICE_LIMIT)
        self._symptoms = SymptomCollector()
        output = find_mask_output(info.outputs)
        self._class_names = output.mask_classes[1:] if output else ()

    def review(self, block: FrameBlock) -> FrameBlock:
        """Measure a block, and return it without stray components. The estimate is of the masks before that."""
        self._symptoms.add(block)
        connected_classes = self._training_statistics.in_one_piece
        return remove_stray_components(block, connected_classes) if connected_classes else block

    def conclude(self) -> Quality:
        """Return the estimates. Each warning names a fault of the video, or else the symptom with the most weight."""
        timeline = self._find_timeline()
        masks = assess_masks(self._symptoms, timeline, self._class_names, self._training_statistics)
        has_estimate = masks.can_fail | (self._symptoms.areas > 0)
        mask_dice = np.where(has_estimate, apply_penalties(masks.penalties, self._quality_fit), np.nan)
        frame_dice = apply_penalties(masks.penalties.mean(1), self._quality_fit)
        video_dice, video_reason = self._judge_video(timeline, masks.penalties.mean())

        # The reason for each unreliable mask, [T,K]; an empty string for the others.
        reasons = np.where(self._find_unreliable_masks(masks, mask_dice, frame_dice), masks.reasons, "")
        reasons[timeline.has_flow] = FLOW_REASON
        if video_reason:
            reasons[:] = video_reason

        has_impossible_mask = np.isin(reasons, (REASON_TOO_LARGE, REASON_BLANK)).any(1)
        is_failed_frame = (frame_dice < FAILED_DICE) | has_impossible_mask
        is_unreliable_video = (
            video_reason
            or video_dice < self._dice_limit
            or timeline.has_flow.any()
            or _has_persistent_failure(is_failed_frame)
        )
        summary = self._summarise_reasons(reasons) if is_unreliable_video else ""
        return Quality(video_dice, summary, _list_estimates(mask_dice, reasons, timeline))

    def _find_unreliable_masks(self, masks: MaskPenalties, mask_dice: Floats, frame_dice: Floats) -> Bools:
        """Return which masks [T,K] have failed, or are below the usual Dice in an unreliable frame."""
        has_failed = masks.can_fail & (mask_dice < FAILED_DICE)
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

    def _judge_video(self, timeline: ShotTimeline, mask_penalty: float) -> tuple[float, str]:
        """Return the video's estimated Dice, and a warning that applies to all its masks or else an empty string."""
        fault = self._find_fault(timeline)
        if fault == REASON_BLANK:
            return 0.0, fault
        only_flicker = np.array([np.nan, np.nan, self._symptoms.flicker.fraction])  # no uncertainty or fragmentation
        _, _, flicker_penalty = weigh_symptoms(only_flicker, self._quality_fit)
        dice = float(apply_penalties(flicker_penalty + mask_penalty, self._quality_fit))
        if fault:
            return dice, fault
        fails_by_flicker = dice < self._dice_limit and flicker_penalty > mask_penalty
        if not fails_by_flicker:
            return dice, ""
        is_model_to_blame = flicker_penalty < compute_model_penalty(self._quality_fit.dice)
        return dice, REASON_POOR_MODEL if is_model_to_blame else _REASON_FLICKER

    def _find_fault(self, timeline: ShotTimeline) -> str:
        """Return a warning if the whole video is blank or frozen: a network can be confident of its masks for both."""
        if self._video.frames <= 2 or timeline.moves:
            return ""
        video = scale_video(self._video, stretch_contrast=False)
        frames = choose_spread_frames(video, _NUM_INSPECTED_FRAMES)
        appearance = measure_video(video, frames, self._info.clip_config())
        if appearance.is_blank:
            return REASON_BLANK
        is_unexpectedly_still = self._training_statistics.moves and not appearance.moves
        return _REASON_FROZEN if is_unexpectedly_still else ""

    def _summarise_reasons(self, reasons: Array) -> str:
        """Return the most common of the warnings [T,K], noting if it concerns only some frames or some classes."""
        has_warning = reasons != ""
        summary: str = statistics.mode(reasons[has_warning].tolist() or [REASON_UNCERTAIN])
        fraction_of_frames = has_warning.any(1).mean()
        if 0 < fraction_of_frames < 0.5:
            summary += " in some frames"
        names = list(itertools.compress(self._class_names, has_warning.any(0)))
        if 0 < len(names) < len(self._class_names):
            summary += f" ({', '.join(names)})"
        return summary


def _list_estimates(dice: Floats, reasons: Array, timeline: ShotTimeline) -> tuple[ClassQuality, ...]:
    """Return an estimate for each class, given the Dice and the warnings of all masks, [T,K]."""
    cuts = tuple(segment.start for segment in timeline.segments[1:])
    by_class = zip(dice.T.round(3).tolist(), reasons.T.tolist(), strict=True)
    return tuple(ClassQuality(tuple(class_dice), tuple(class_reasons), cuts) for class_dice, class_reasons in by_class)


def _has_persistent_failure(is_failed_frame: Bools) -> bool:
    """Return whether `_FAILED_FRAMES_FOR_WARNING` consecutive frames have failed, or all frames of a shorter video."""
    run_length = min(_FAILED_FRAMES_FOR_WARNING, len(is_failed_frame))
    return bool(np.lib.stride_tricks.sliding_window_view(is_failed_frame, run_length).all(1).any())
