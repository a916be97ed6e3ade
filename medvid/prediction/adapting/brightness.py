"""Choose the gain that gives a video the brightness of the training videos.

Brightness is measured twice: as the median of the grey values, and as their 99th percentile (the *peak*). Grey values
range from 0 to 1.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from medvid.prediction.adapting.appearance import Appearance
from medvid.prediction.adapting.form import BRIGHTNESS_KEYS
from medvid_core.models.training_videos import AppearanceStatistics
from medvid_core.tasks import list_non_mask_outputs, task_of

if TYPE_CHECKING:
    from medvid_core.specs import OutputSpec

# How far the brightness may exceed the training range before it is corrected.
_TONE_FACTOR = 1.15
_TONE_MARGIN = 0.01

_MIN_GREY = 1 / 255
"""Darker grey values are raised to this one, so that their ratio is defined."""

_MAX_GAIN = 4.0
"""The largest gain. A darker image holds mostly noise."""


def choose_tone_correction(
    appearance: Appearance, training: AppearanceStatistics, outputs: Sequence[OutputSpec]
) -> tuple[float, ...]:
    """Return the (gain, gamma) that restores the brightness of training; empty for no change. The gamma is always 1.

    It applies only to grey models of masks and points, since a class or a number may depend on the brightness.
    """
    has_recorded_brightness = BRIGHTNESS_KEYS[0] in training.spans
    has_only_masks_and_points = all(task_of(output).located for output in list_non_mask_outputs(outputs))
    if not (has_recorded_brightness and training.is_grey and has_only_masks_and_points):
        return ()

    median, peak = appearance.tone
    median_range, peak_range = (training.spans[name] for name in BRIGHTNESS_KEYS)
    is_median_usual = median_range.holds(median, _TONE_FACTOR, margin=_TONE_MARGIN)
    is_peak_usual = peak_range.holds(peak, _TONE_FACTOR, margin=_TONE_MARGIN)
    if is_median_usual and is_peak_usual:
        return ()

    gain = _choose_gain(_compute_gain(median, median_range.usual), _compute_gain(peak, peak_range.usual))
    is_negligible = 1 / _TONE_FACTOR < gain < _TONE_FACTOR
    if is_negligible:
        return ()
    return round(min(gain, _MAX_GAIN), 3), 1.0


def _compute_gain(grey: float, target_grey: float) -> float:
    return max(target_grey, _MIN_GREY) / max(grey, _MIN_GREY)


def _choose_gain(median_gain: float, peak_gain: float) -> float:
    """Return the gain that is nearer to 1; or 1 if one of them would brighten and the other darken.

    A scanner's gain moves both the median and the brightest values, whereas a lesion or fluid moves only one of them.
    """
    lower_gain, higher_gain = sorted((median_gain, peak_gain))
    if lower_gain > 1:
        return lower_gain
    if higher_gain > 1:
        return 1
    return higher_gain
