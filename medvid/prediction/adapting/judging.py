"""Say which masks of a video should not be trusted, frame by frame and class by class.

Arrays have the axes T for frames and K for classes. A penalty lowers the logarithm of a mask's estimated Dice.
"""

import itertools
import math
import statistics
from dataclasses import dataclass

import numpy as np

from medvid.measuring.mask_quality import Estimate, Quality
from medvid.measuring.vocabulary import term
from medvid.prediction.adapting.appearance import measure_video, spread_frames
from medvid.prediction.adapting.form import read_form
from medvid.prediction.adapting.levels import scale_video
from medvid.prediction.adapting.quality import Symptoms, apply_penalties, remove_strays, weigh_symptoms
from medvid.prediction.adapting.timeline import FLOW, Timeline, find_timeline
from medvid.prediction.blocks import FrameBlock
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.data.cases import Case
from medvid_core.models.info import ModelInfo
from medvid_core.models.training_videos import Span
from medvid_core.tasks import masks_of

_UNSURE = "the model is unsure of the outlines"
_POOR = "the model's masks are poor even in videos like those of its training"
_BROKEN = "a structure is missing or falls into pieces"
_JUMPING = "the outlines jump from frame to frame"
_TOO_LARGE = "far more of the picture is marked than in any training frame"
_BLANK = "the video shows nothing"
_FROZEN = "the video is frozen"

_FAILED_DICE = 0.7
"""A mask or a frame with a lower estimate has failed."""

_FAILED_FRAMES_FOR_CAUTION = 3
"""So many failed frames in a row give the whole video a caution."""

_UNFITTED_LIMIT = 0.75
"""The highest limit of doubt without validation patients. The usual symptoms are then those of patients whom the
network has learnt by heart, and even good masks of others exceed them."""

_DICE_TOLERANCE = 0.05
"""In a doubtful frame, a class is still trusted if its estimate lies within this of the usual Dice."""

_LEAST_PROBABILITY = 1 / 3
"""In a frame without any mask, a class that is not expected is judged only if some pixel reaches this probability."""

_LEAST_AREA_SHARE = 0.05
"""In other frames, such a class is judged only if it makes up this share of the marked area."""

_IMPOSSIBLE_MASK_PENALTY = 2.0
"""The penalty of a mask that cannot be right, however sure the network is."""

_UNKNOWN_AREA = Span(0.0, 0.0, 0.8)
"""The share of the frame that a class is taken to cover in training if the model file does not say."""


@dataclass(frozen=True)
class _Assessment:
    """What speaks against each mask of a video. All arrays are [T,K].

    Attributes:
        penalties: the sum of the mask's penalties.
        reasons: the main cause of that sum, in words.
        is_judged: whether the mask can fail by itself. A speck beside larger masks cannot, nor can a mask that is
            empty and probably rightly so.
    """

    penalties: Floats
    reasons: Array
    is_judged: Bools


class MaskJudge:
    """Estimates the Dice of a video's masks, and names its doubts.

    Only known anatomy, such as a ventricle, must be in one piece, and may leave the view only for a whole stretch. A
    lesion may be absent, or one of several.
    """

    def __init__(self, info: ModelInfo, video: Case) -> None:
        self._info = info
        self._video = video
        self._form = read_form(info)
        self._fit = self._form.quality
        self._limit = self._fit.limit if self._fit.patients else min(self._fit.limit, _UNFITTED_LIMIT)
        # A poor model's usual errors alone raise a doubt. A symptom is then named only if it weighs more than they do.
        self._least_penalty = -math.log(max(self._fit.dice, 0.1)) if self._fit.dice < _FAILED_DICE else -math.inf
        self._symptoms = Symptoms()
        self._names = output.mask_classes[1:] if (output := masks_of(info.outputs)) else ()
        self._labels = np.arange(len(self._names)) + 1

    def review(self, block: FrameBlock) -> FrameBlock:
        """Take in some frames, and remove stray pieces. The estimate is of the masks as the network drew them."""
        self._symptoms.add(block)
        return remove_strays(block, self._form.in_one_piece) if self._form.in_one_piece else block

    def conclude(self) -> Quality:
        """Return the estimates. Each doubt names a fault of the picture, or else the symptom that weighs most."""
        timeline = self._find_timeline()
        masks = self._assess_masks(timeline)
        mask_dice = apply_penalties(masks.penalties, self._fit)
        frame_dice = apply_penalties(masks.penalties.mean(1), self._fit)
        has_estimate = masks.is_judged | (self._symptoms.areas > 0)

        has_failed = masks.is_judged & (mask_dice < _FAILED_DICE)
        is_below_usual = has_estimate & (mask_dice < self._fit.dice - _DICE_TOLERANCE)
        is_in_doubtful_frame = (frame_dice < self._limit)[:, None]
        doubts = np.where(has_failed | (is_below_usual & is_in_doubtful_frame), masks.reasons, "")
        doubts[timeline.has_flow] = FLOW

        video_dice, video_doubt = self._judge_video(timeline, masks.penalties.mean())
        if video_doubt:
            doubts[:] = video_doubt
        is_failed_frame = (frame_dice < _FAILED_DICE) | np.isin(doubts, (_TOO_LARGE, _BLANK)).any(1)
        is_cautioned = video_doubt or video_dice < self._limit or timeline.has_flow.any() or _persists(is_failed_frame)

        classes = _list_estimates(np.where(has_estimate, mask_dice, np.nan), doubts, timeline)
        return Quality(video_dice, self._summarise(doubts) if is_cautioned else "", classes)

    def _find_timeline(self) -> Timeline:
        """Return the video's timeline, or a blank one if only some of its windows were computed."""
        if (count := len(self._symptoms.areas)) == self._video.frames:
            return find_timeline(self._info, self._video)
        return Timeline([range(count)], np.zeros(count, bool), np.zeros(count, bool))

    def _assess_masks(self, timeline: Timeline) -> _Assessment:
        areas = self._symptoms.areas
        marked_area = areas.sum(1, keepdims=True)
        is_marked = marked_area > 0
        is_anatomy = np.array([term(name, "structure") is not None for name in self._names])
        is_in_view = ~_find_out_of_view(~is_marked[:, 0], timeline)
        is_expected = is_in_view[:, None] & is_anatomy & np.isin(self._labels, self._fit.always)

        uncertainty, fragments = np.moveaxis(self._symptoms.tabulate(is_expected), -1, 0)
        is_nearly_drawn = uncertainty >= _LEAST_PROBABILITY  # an empty mask's uncertainty is its highest probability
        is_judged = is_expected | np.where(is_marked, areas >= _LEAST_AREA_SHARE * marked_area, is_nearly_drawn)

        no_symptom = np.full_like(areas, np.nan)  # flicker belongs to the whole video, and lesions may be several
        symptoms = np.stack([uncertainty, np.where(is_anatomy, fragments, no_symptom), no_symptom], axis=-1)
        by_uncertainty, by_fragments, _ = np.moveaxis(weigh_symptoms(symptoms, self._fit), -1, 0)
        penalties = np.where(is_judged | is_marked, by_uncertainty + by_fragments, 0.0)
        is_broken = (is_expected & (areas == 0)) | (by_fragments > by_uncertainty)
        reasons = np.where(is_broken, _BROKEN, _UNSURE).astype(object)
        reasons[(penalties < self._least_penalty) & ~(is_expected & (areas == 0))] = _POOR

        largest_areas = [self._form.spans.get(f"area/{label}", _UNKNOWN_AREA).high for label in self._labels]
        is_too_large = areas > np.sqrt(largest_areas).clip(min=1 / 3)
        is_on_blank_frame = timeline.is_empty[:, None] & (areas > 0)
        penalties[is_too_large | is_on_blank_frame] = _IMPOSSIBLE_MASK_PENALTY
        reasons[is_too_large] = _TOO_LARGE
        reasons[is_on_blank_frame] = _BLANK
        return _Assessment(penalties, reasons, is_judged)

    def _judge_video(self, timeline: Timeline, mask_penalty: float) -> tuple[float, str]:
        """Return the video's estimated Dice, and a doubt that applies to all its masks or else an empty string."""
        fault = self._find_fault(timeline)
        if fault == _BLANK:
            return 0.0, fault
        _, _, flicker_penalty = weigh_symptoms(np.array([np.nan, np.nan, self._symptoms.flicker.share]), self._fit)
        dice = float(apply_penalties(flicker_penalty + mask_penalty, self._fit))
        if not fault and dice < self._limit and flicker_penalty > mask_penalty:
            return dice, _POOR if flicker_penalty < self._least_penalty else _JUMPING
        return dice, fault

    def _find_fault(self, timeline: Timeline) -> str:
        """Say if the whole video is blank or frozen: a network can be sure of its masks for both."""
        if self._video.frames <= 2 or timeline.moves:
            return ""
        video = scale_video(self._video, stretches=False)
        appearance = measure_video(video, spread_frames(video, 8), self._info.clip_config())
        if appearance.is_blank:
            return _BLANK
        return _FROZEN if self._form.moves and not appearance.moves else ""

    def _summarise(self, doubts: Array) -> str:
        """Return the commonest of the doubts [T,K], and say if it concerns only some frames or some classes."""
        is_doubted = doubts != ""
        summary: str = statistics.mode(doubts[is_doubted].tolist() or [_UNSURE])
        if 0 < is_doubted.any(1).mean() < 0.5:
            summary += " in some frames"
        names = list(itertools.compress(self._names, is_doubted.any(0)))
        if 0 < len(names) < len(self._names):
            summary += f" ({', '.join(names)})"
        return summary


def _list_estimates(dice: Floats, doubts: Array, timeline: Timeline) -> tuple[Estimate, ...]:
    """Return an estimate for each class, given the Dice and the doubts of all masks, [T,K]."""
    cuts = tuple(stretch.start for stretch in timeline.stretches[1:])
    by_class = zip(dice.T.round(3).tolist(), doubts.T.tolist(), strict=True)
    return tuple(Estimate(tuple(class_dice), tuple(class_doubts), cuts) for class_dice, class_doubts in by_class)


def _find_out_of_view(is_unmarked: Bools, timeline: Timeline) -> Bools:
    """Return which unmarked frames [T] lie in a stretch that is mostly unmarked, unless every stretch is."""
    is_mostly_unmarked = [is_unmarked[stretch.start : stretch.stop].mean() > 0.5 for stretch in timeline.stretches]
    if all(is_mostly_unmarked):
        return np.zeros_like(is_unmarked)
    return np.asarray(is_unmarked & np.repeat(is_mostly_unmarked, [len(stretch) for stretch in timeline.stretches]))


def _persists(is_failed_frame: Bools) -> bool:
    """Whether `_FAILED_FRAMES_FOR_CAUTION` frames in a row have failed, or all frames of a shorter video."""
    count = min(_FAILED_FRAMES_FOR_CAUTION, len(is_failed_frame))
    return bool(np.lib.stride_tricks.sliding_window_view(is_failed_frame, count).all(1).any())
