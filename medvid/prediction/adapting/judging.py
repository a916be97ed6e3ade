"""Flag the unreliable masks of a video, per frame and class, from their estimated Dice (see ``quality``).

The pipeline step `QualityEstimator` passes each block of masks to a `MaskJudge`, which concludes in four steps:

1. Each mask gets a *penalty* from its *symptoms*: uncertain probabilities, and fragments. A mask that cannot be right,
   such as one on a blank frame, gets a fixed high penalty.
2. A penalty is subtracted from the log of the model's usual Dice, which gives the estimate. A frame has the mean
   penalty of its masks. The video has the mean of all, plus a penalty for flicker.
3. A mask gets a warning if its estimate is low, or if it is below the usual Dice in a frame whose estimate is low.
4. The video gets a warning if its estimate is low, if several consecutive frames fail, or if it is blank, frozen or
   shows colour flow.

Arrays have the axes T for frames and K for the classes without the background. ``fit`` is the model's `QualityFit`, and
``form`` its `AppearanceStatistics`.
"""

import itertools
import math
import statistics
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from medvid.measuring.mask_quality import Estimate, Quality
from medvid.measuring.vocabulary import find_term
from medvid.prediction.adapting.appearance import choose_spread_frames, measure_video
from medvid.prediction.adapting.form import get_scanner_form
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.quality import Symptoms, apply_penalties, remove_strays, weigh_symptoms
from medvid.prediction.adapting.timeline import FLOW_REASON, ShotTimeline, find_timeline
from medvid.prediction.blocks import FrameBlock
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.cases import Case
from medvid_core.models.training_videos import ValueRange
from medvid_core.tasks import find_mask_output

if TYPE_CHECKING:
    from medvid_core.models.info import ModelInfo

_UNSURE = "the model is unsure of the outlines"
_POOR = "the model's masks are poor even in videos like those of its training"
_BROKEN = "a structure is missing or falls into pieces"
_JUMPING = "the outlines jump from frame to frame"
_TOO_LARGE = "far more of the picture is marked than in any training frame"
_BLANK = "the video shows nothing"
_FROZEN = "the video is frozen"

_FAILED_DICE = 0.7
"""A mask or a frame with a lower estimate has failed."""

_FAILED_FRAMES_FOR_WARNING = 3
"""This many consecutive failed frames give the whole video a warning."""

_UNFITTED_LIMIT = 0.75
"""The highest Dice limit for a model without validation patients. Its usual symptoms then come from patients that the
network has memorised, and even good masks of other patients exceed them."""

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


@dataclass(frozen=True)
class _Assessment:
    """The penalty of each mask of a video. All arrays are [T,K].

    Attributes:
        penalties: the sum of the mask's penalties.
        reasons: the message for the main cause of that sum.
        is_judged: whether the mask can fail by itself. A speck beside larger masks cannot, nor can a mask that is
            empty and probably rightly so.
    """

    penalties: Floats
    reasons: Array
    is_judged: Bools


class MaskJudge:
    """Estimates the Dice of a video's masks, and gives the reason for each unreliable one.

    Call `review` with every block in order, and then `conclude`. Only known anatomy, such as a ventricle, must be
    connected, and may leave the view only for a whole temporal segment. A lesion may be absent, or one of several.
    """

    def __init__(self, info: ModelInfo, video: Case) -> None:
        self._info = info
        self._video = video
        self._form = get_scanner_form(info)
        self._fit = self._form.quality
        self._dice_limit = self._fit.limit if self._fit.patients else min(self._fit.limit, _UNFITTED_LIMIT)
        # If even the model's usual Dice counts as failed, a warning blames the model (`_POOR`). It names a symptom only
        # if that symptom's penalty exceeds the one that the usual Dice stands for.
        self._min_named_penalty = -math.log(max(self._fit.dice, 0.1)) if self._fit.dice < _FAILED_DICE else -math.inf
        self._symptoms = Symptoms()
        output = find_mask_output(info.outputs)
        self._class_names = output.mask_classes[1:] if output else ()
        self._labels = np.arange(len(self._class_names)) + 1

    def review(self, block: FrameBlock) -> FrameBlock:
        """Measure a block, and return it without stray components. The estimate is of the masks before that."""
        self._symptoms.add(block)
        return remove_strays(block, self._form.in_one_piece) if self._form.in_one_piece else block

    def conclude(self) -> Quality:
        """Return the estimates. Each warning names a fault of the video, or else the symptom with the most weight."""
        timeline = self._find_timeline()
        masks = self._assess_masks(timeline)
        mask_dice = apply_penalties(masks.penalties, self._fit)
        frame_dice = apply_penalties(masks.penalties.mean(1), self._fit)
        has_estimate = masks.is_judged | (self._symptoms.areas > 0)

        has_failed = masks.is_judged & (mask_dice < _FAILED_DICE)
        is_below_usual = has_estimate & (mask_dice < self._fit.dice - _DICE_TOLERANCE)
        is_in_unreliable_frame = (frame_dice < self._dice_limit)[:, None]
        warnings = np.where(has_failed | (is_below_usual & is_in_unreliable_frame), masks.reasons, "")
        warnings[timeline.has_flow] = FLOW_REASON

        video_dice, video_warning = self._judge_video(timeline, masks.penalties.mean())
        if video_warning:
            warnings[:] = video_warning
        is_failed_frame = (frame_dice < _FAILED_DICE) | np.isin(warnings, (_TOO_LARGE, _BLANK)).any(1)
        needs_warning = (
            video_warning
            or video_dice < self._dice_limit
            or timeline.has_flow.any()
            or _has_persistent_failure(is_failed_frame)
        )

        classes = _list_estimates(np.where(has_estimate, mask_dice, np.nan), warnings, timeline)
        return Quality(video_dice, self._summarise(warnings) if needs_warning else "", classes)

    def _find_timeline(self) -> ShotTimeline:
        """Return the video's timeline, or a blank one if only some of its windows were computed."""
        count = len(self._symptoms.areas)
        if count == self._video.frames:
            return find_timeline(self._info, self._video)
        return ShotTimeline([range(count)], np.zeros(count, bool), np.zeros(count, bool))

    def _assess_masks(self, timeline: ShotTimeline) -> _Assessment:
        """Compute each mask's penalty from its symptoms. Masks that are far too large or on blank frames fail."""
        areas = self._symptoms.areas
        marked_area = areas.sum(1, keepdims=True)
        is_marked = marked_area > 0
        is_anatomy = np.array([find_term(name, "structure") is not None for name in self._class_names])
        is_in_view = ~_find_out_of_view(~is_marked[:, 0], timeline)
        # A class is expected if it is known anatomy that nearly all training frames show, unless it is out of view.
        is_expected = is_in_view[:, None] & is_anatomy & np.isin(self._labels, self._fit.always)

        uncertainty, fragments = np.moveaxis(self._symptoms.tabulate(is_expected), -1, 0)
        # For an empty mask, the value in `uncertainty` is the highest probability of its class.
        is_nearly_predicted = uncertainty >= _MIN_PEAK_PROBABILITY
        is_judged = is_expected | np.where(is_marked, areas >= _MIN_AREA_FRACTION * marked_area, is_nearly_predicted)

        # The three symptoms are uncertainty, fragments and flicker, and NaN means that one does not apply. Flicker is
        # judged for the whole video. Fragments count only for anatomy, since there may be several lesions.
        no_symptom = np.full_like(areas, np.nan)
        symptoms = np.stack([uncertainty, np.where(is_anatomy, fragments, no_symptom), no_symptom], axis=-1)
        by_uncertainty, by_fragments, _ = np.moveaxis(weigh_symptoms(symptoms, self._fit), -1, 0)
        penalties = np.where(is_judged | is_marked, by_uncertainty + by_fragments, 0.0)
        is_broken = (is_expected & (areas == 0)) | (by_fragments > by_uncertainty)
        reasons = np.where(is_broken, _BROKEN, _UNSURE).astype(object)
        reasons[(penalties < self._min_named_penalty) & ~(is_expected & (areas == 0))] = _POOR

        largest_areas = [self._form.spans.get(f"area/{label}", _UNKNOWN_AREA).high for label in self._labels]
        # Areas are fractions of the frame, so the root widens the limit: at most 25 % in training allows 50 %.
        is_too_large = areas > np.sqrt(largest_areas).clip(min=1 / 3)
        is_on_blank_frame = timeline.is_empty[:, None] & (areas > 0)
        penalties[is_too_large | is_on_blank_frame] = _IMPOSSIBLE_MASK_PENALTY
        reasons[is_too_large] = _TOO_LARGE
        reasons[is_on_blank_frame] = _BLANK
        return _Assessment(penalties, reasons, is_judged)

    def _judge_video(self, timeline: ShotTimeline, mask_penalty: float) -> tuple[float, str]:
        """Return the video's estimated Dice, and a warning that applies to all its masks or else an empty string."""
        fault = self._find_fault(timeline)
        if fault == _BLANK:
            return 0.0, fault
        _, _, flicker_penalty = weigh_symptoms(np.array([np.nan, np.nan, self._symptoms.flicker.fraction]), self._fit)
        dice = float(apply_penalties(flicker_penalty + mask_penalty, self._fit))
        if not fault and dice < self._dice_limit and flicker_penalty > mask_penalty:
            return dice, _POOR if flicker_penalty < self._min_named_penalty else _JUMPING
        return dice, fault

    def _find_fault(self, timeline: ShotTimeline) -> str:
        """Return a warning if the whole video is blank or frozen: a network can be confident of its masks for both."""
        if self._video.frames <= 2 or timeline.moves:
            return ""
        video = scale_video(self._video, stretches=False)
        appearance = measure_video(video, choose_spread_frames(video, 8), self._info.clip_config())
        if appearance.is_blank:
            return _BLANK
        return _FROZEN if self._form.moves and not appearance.moves else ""

    def _summarise(self, warnings: Array) -> str:
        """Return the most common of the warnings [T,K], noting if it concerns only some frames or some classes."""
        has_warning = warnings != ""
        summary: str = statistics.mode(warnings[has_warning].tolist() or [_UNSURE])
        if 0 < has_warning.any(1).mean() < 0.5:
            summary += " in some frames"
        names = list(itertools.compress(self._class_names, has_warning.any(0)))
        if 0 < len(names) < len(self._class_names):
            summary += f" ({', '.join(names)})"
        return summary


def _list_estimates(dice: Floats, warnings: Array, timeline: ShotTimeline) -> tuple[Estimate, ...]:
    """Return an estimate for each class, given the Dice and the warnings of all masks, [T,K]."""
    cuts = tuple(segment.start for segment in timeline.stretches[1:])
    by_class = zip(dice.T.round(3).tolist(), warnings.T.tolist(), strict=True)
    return tuple(Estimate(tuple(class_dice), tuple(class_warnings), cuts) for class_dice, class_warnings in by_class)


def _find_out_of_view(is_unmarked: Bools, timeline: ShotTimeline) -> Bools:
    """Return which frames [T] have no mask and lie in a segment mostly without masks, unless every segment does."""
    is_mostly_unmarked = [is_unmarked[segment.start : segment.stop].mean() > 0.5 for segment in timeline.stretches]
    if all(is_mostly_unmarked):
        return np.zeros_like(is_unmarked)
    return np.asarray(is_unmarked & np.repeat(is_mostly_unmarked, [len(segment) for segment in timeline.stretches]))


def _has_persistent_failure(is_failed_frame: Bools) -> bool:
    """Return whether `_FAILED_FRAMES_FOR_WARNING` consecutive frames have failed, or all frames of a shorter video."""
    count = min(_FAILED_FRAMES_FOR_WARNING, len(is_failed_frame))
    return bool(np.lib.stride_tricks.sliding_window_view(is_failed_frame, count).all(1).any())
