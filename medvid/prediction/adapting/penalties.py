"""Give each predicted mask of a video a penalty, from which ``judging`` estimates its Dice. A higher one is worse.

A mask is penalised for two symptoms of failure: uncertain probabilities, and fragmentation. A mask that cannot be
right, such as one on a blank frame, gets a fixed high penalty.

Known anatomy, such as a ventricle, must be connected, whereas a lesion may be absent, or one of several. A mask is
*expected* if its class is anatomy that nearly all training frames show. It may then be empty only if the anatomy has
left the view for most of a temporal segment.

Arrays have the axes T for frames and K for the classes without the background. Areas are fractions of the frame.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from medvid.measuring.vocabulary import find_term
from medvid.prediction.adapting.quality import SymptomCollector, weigh_symptoms
from medvid.prediction.adapting.timeline import ShotTimeline
from medvid_core.arrays import Array, Bools, Floats
from medvid_core.models.training_videos import AppearanceStatistics, QualityFit, ValueRange

REASON_UNCERTAIN = "the model is unsure of the outlines"
REASON_POOR_MODEL = "the model's masks are poor even in videos like those of its training"
_REASON_FRAGMENTED = "a structure is missing or falls into pieces"
REASON_TOO_LARGE = "far more of the image is marked than in any training frame"
REASON_BLANK = "the video shows nothing"

FAILED_DICE = 0.7
"""A mask or a frame with a lower estimate has failed."""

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


@dataclass(frozen=True)
class MaskPenalties:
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


def assess_masks(
    symptoms: SymptomCollector, timeline: ShotTimeline, class_names: Sequence[str], training: AppearanceStatistics
) -> MaskPenalties:
    """Compute each mask's penalty from its symptoms. Masks that are far too large or on blank frames fail."""
    fit = training.quality
    areas = symptoms.areas
    frame_has_mask = areas.sum(1) > 0
    class_ids = np.arange(len(class_names)) + 1
    is_anatomy = np.array([find_term(name, "structure") is not None for name in class_names])
    is_always_visible = np.isin(class_ids, fit.always)
    is_in_view = ~_find_out_of_view(~frame_has_mask, timeline)
    is_expected = is_in_view[:, None] & is_anatomy & is_always_visible

    uncertainty, fragmentation = np.moveaxis(symptoms.tabulate(is_expected), -1, 0)
    can_fail = is_expected | _find_substantial_masks(areas, uncertainty)
    fragmentation = np.where(is_anatomy, fragmentation, np.nan)  # a lesion may be one of several
    uncertainty_penalty, fragmentation_penalty = _weigh_mask_symptoms(uncertainty, fragmentation, fit)
    penalties = np.where(can_fail | frame_has_mask[:, None], uncertainty_penalty + fragmentation_penalty, 0.0)

    # Each later reason overrides the earlier ones.
    is_mainly_fragmented = fragmentation_penalty > uncertainty_penalty
    reasons = np.where(is_mainly_fragmented, _REASON_FRAGMENTED, REASON_UNCERTAIN).astype(object)
    reasons[penalties < compute_model_penalty(fit.dice)] = REASON_POOR_MODEL
    reasons[is_expected & (areas == 0)] = _REASON_FRAGMENTED

    is_too_large = areas > _compute_area_limits(class_ids, training)
    is_on_blank_frame = timeline.is_empty[:, None] & (areas > 0)
    penalties[is_too_large | is_on_blank_frame] = _IMPOSSIBLE_MASK_PENALTY
    reasons[is_too_large] = REASON_TOO_LARGE
    reasons[is_on_blank_frame] = REASON_BLANK
    return MaskPenalties(penalties, reasons, can_fail)


def _find_out_of_view(has_no_mask: Bools, timeline: ShotTimeline) -> Bools:
    """Return in which frames [T] the anatomy is out of view: those without a mask, in a segment that mostly has none.

    If all segments mostly lack masks, no frame counts as out of view.
    """
    is_mostly_empty = [has_no_mask[segment.start : segment.stop].mean() > 0.5 for segment in timeline.segments]
    if all(is_mostly_empty):
        return np.zeros_like(has_no_mask)
    return np.asarray(has_no_mask & np.repeat(is_mostly_empty, [len(segment) for segment in timeline.segments]))


def _find_substantial_masks(areas: Floats, uncertainty: Floats) -> Bools:
    """Return which masks [T,K] are more than a speck or, in a frame without any mask, were nearly predicted."""
    foreground_area = areas.sum(1, keepdims=True)
    is_large_enough = areas >= _MIN_AREA_FRACTION * foreground_area
    # For an empty mask, `uncertainty` holds the highest probability of its class.
    is_nearly_predicted = uncertainty >= _MIN_PEAK_PROBABILITY
    return np.where(foreground_area > 0, is_large_enough, is_nearly_predicted)


def _weigh_mask_symptoms(uncertainty: Floats, fragmentation: Floats, fit: QualityFit) -> tuple[Floats, Floats]:
    """Return the penalties [T,K] for these two symptoms. A symptom that is NaN gets none."""
    flicker = np.full_like(uncertainty, np.nan)  # it is measured only for the whole video
    penalties = weigh_symptoms(np.stack([uncertainty, fragmentation, flicker], axis=-1), fit)
    uncertainty_penalty, fragmentation_penalty, _ = np.moveaxis(penalties, -1, 0)
    return uncertainty_penalty, fragmentation_penalty


def compute_model_penalty(usual_dice: float) -> float:
    """Return the penalty that a symptom must reach for a warning to blame it, and not the model.

    For a poor model, this is the penalty that turns a Dice of 1 into its usual Dice. A good model is never blamed.
    """
    return -math.log(max(usual_dice, 0.1)) if usual_dice < FAILED_DICE else -math.inf


def _compute_area_limits(class_ids: Array, training: AppearanceStatistics) -> Floats:
    """Return the largest plausible area of each class, [K]: the root of its largest in training."""
    largest_areas = [training.spans.get(f"area/{class_id}", _UNKNOWN_AREA).high for class_id in class_ids]
    return np.asarray(np.sqrt(largest_areas).clip(min=_MIN_AREA_LIMIT))  # so 25 % in training allows 50 %
