"""Planning rules that depend only on the data and the candidate, and not on the machine or the time budget.

A *candidate* is a network with its training recipe. Each rule is a pure function of the `DatasetStatistics`. Most
return a ``Choice(topic, reason, settings)``: the plan prints the reason, and applies the settings, if there are any.

    choose_validation                            whether there is a validation split, and how large it is
    choose_frame_shape                           the height and width of a frame
    exploit_stillness                            a candidate's settings for structures that do not move
    sample_rare_classes, choose_class_weights    the remedies for class imbalance

The longer rules have their own modules: `clip_shapes` and `augmentation`. ``data.level`` says what a label belongs to:
a ``pixel`` (masks and landmarks), a ``frame``, or a ``clip`` (the whole video).
"""

import math
from collections.abc import Sequence

from medvid.evaluation.findings import has_findings
from medvid.formatting import counted
from medvid.planning.authors import MIN_VALIDATION_PATIENTS
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.plan import Choice
from medvid_core.specs import Candidate
from medvid_core.tasks import find_mask_output

MAX_PIXEL_VALIDATION_PATIENTS = 30
"""With a label for every pixel, more validation patients than these add time and no certainty."""

_MAX_LESION_VALIDATION_PATIENTS = 80
"""A lesion threshold gets only one observation from each patient, so it needs more of them."""


LONG_VIDEO_S = 10.0
"""A video is long if it lasts more than this: most clips of a second or two would miss a brief finding in it."""


SPARSE_LABEL_FRACTION = 0.25
"""With a smaller fraction of labelled frames, a clip consists of one labelled frame and its two neighbours."""

MIN_STILL_DICE = 0.9
"""If the later masks of a video have at least this Dice with its first, the structures stand still."""

MIN_IMBALANCE_RATIO = 1.5
"""From this ratio of the largest class to the smallest, classes are weighted."""

MAX_CLASS_WEIGHT = 10.0
"""The maximum ratio between the weights of two classes."""

RARE_CLASS_FRACTION = 0.02
"""If a class has a smaller fraction of the frames, random clips seldom contain it."""


_MAX_ASPECT_RATIO = 2.0
"""Planned frames are at most this many times as wide as high, or as high as wide."""

_MAX_SHOWN_WEIGHTS = 8


def choose_validation(data: DatasetStatistics, is_required: bool, calibrates: bool, shrinks: bool = False) -> Choice:
    """Choose the fraction of the data that is used for validation.

    Args:
        data: the statistics of the data set.
        is_required: whether the validation split is needed for more than selecting a checkpoint.
        calibrates: whether the run calibrates its probabilities, for which even a few patients are better than none.
        shrinks: whether regression outputs are shrunk towards a baseline, for which a few patients help too.
    """
    num_patients = round(data.val_fraction * data.patients)  # in the validation split, before any change
    patients_phrase = f"about {counted(num_patients, 'validation patient')}"
    if data.is_val_predefined or is_required:
        fraction_phrase = f"{100 * data.val_fraction:.0f} % of the data" if data.val_fraction else "none"
        amount = patients_phrase if num_patients else fraction_phrase
        return Choice("validation", f"{amount}, as the data set or your settings require")

    # Too few patients to select a checkpoint may still serve another purpose.
    has_few_patients = 1 < num_patients < MIN_VALIDATION_PATIENTS
    if calibrates and has_few_patients and any(map(has_findings, data.outputs)):
        return Choice(
            "validation", f"{patients_phrase} calibrate the last weights, but are too few to select a checkpoint"
        )
    if shrinks and num_patients > 1:
        return Choice("validation", f"{patients_phrase} are used to compare the last weights with the baseline")
    if num_patients < MIN_VALIDATION_PATIENTS:
        reason = (
            "none, and the last weights are kept: "
            f"choosing a checkpoint would need {MIN_VALIDATION_PATIENTS} validation patients"
        )
        return Choice("validation", reason, {"split.val": 0.0})
    reduced_split = _limit_validation_patients(data, num_patients)
    return reduced_split or Choice("validation", f"{patients_phrase} are used to select the checkpoint")


def _limit_validation_patients(data: DatasetStatistics, num_patients: int) -> Choice | None:
    """Move the validation patients beyond a useful number to training; None if no such limit applies."""
    if data.has_lesions:
        num_kept = min(num_patients, _MAX_LESION_VALIDATION_PATIENTS)
        reason = f"about {num_kept} patients are used to select the checkpoint and the lesion threshold"
        fraction = min(data.val_fraction, round(num_kept / data.patients, 4))
        return Choice("validation", reason, {"split.val": fraction})
    if data.level == "pixel" and num_patients > MAX_PIXEL_VALIDATION_PATIENTS:
        num_kept = MAX_PIXEL_VALIDATION_PATIENTS
        reason = f"about {num_kept} patients are used to select the checkpoint, which is enough with pixel labels"
        return Choice("validation", reason, {"split.val": round(num_kept / data.patients, 4)})
    return None


def is_for_detail(candidate: Candidate) -> bool:
    """Whether a candidate is meant for masks whose detail the usual frame sizes would lose.

    Such a candidate trains on patches, or lists no frame sizes (``sides``) and takes whichever keeps the detail.
    """
    return bool(candidate.patches) or not candidate.sides


def has_dense_masks(data: DatasetStatistics) -> bool:
    """Whether videos have masks throughout, and not only at a few moments."""
    if find_mask_output(data.outputs) is None:
        return False
    return data.manually_labelled_frames >= max(3, SPARSE_LABEL_FRACTION * data.mean_length)


def has_long_videos(data: DatasetStatistics) -> bool:
    """Whether videos are labelled as a whole, and at least a tenth of them are long."""
    is_long = max(data.length, data.length_p90) > LONG_VIDEO_S * (data.fps or DEFAULT_FPS)
    return data.level == "clip" and data.is_evenly_spaced and is_long


def has_numbers(data: DatasetStatistics) -> bool:
    """Whether videos are labelled with numbers, which plans shrink towards their baseline."""
    return any(output.task == "regression" for output in data.outputs)


def choose_frame_shape(data: DatasetStatistics, candidate: Candidate, side: int, multiple: int) -> tuple[int, int]:
    """Return height and width with about ``side`` squared pixels, in the proportions of the videos.

    Both are multiples of 16 and of ``multiple``. A candidate with a single frame size, and preprocessed videos, get a
    square instead.
    """
    if len(candidate.sides) == 1 or data.is_preprocessed:
        return side, side
    side_multiple = math.lcm(16, multiple)
    aspect = min(_MAX_ASPECT_RATIO, max(1 / _MAX_ASPECT_RATIO, data.aspect))
    # From width / height = aspect and width · height = side².
    exact_height = side / math.sqrt(aspect)
    exact_width = side * math.sqrt(aspect)
    height = side_multiple * max(1, round(exact_height / side_multiple))
    width = side_multiple * max(1, round(exact_width / side_multiple))
    return height, width


def exploit_stillness(data: DatasetStatistics, candidate: Candidate) -> Choice | None:
    """Enable a candidate's settings for static structures (``if_still``), if the masks show that they do not move."""
    if not candidate.if_still or data.detail is None:
        return None
    setting_names = ", ".join(candidate.if_still)
    stillness = data.detail.stillness
    if stillness is None:
        return Choice(
            "stillness", f"{setting_names} stays off: no video has two masks that could show whether structures move"
        )
    evidence = f"later masks of a video have a Dice of {stillness:.2f} with its first"
    if stillness < MIN_STILL_DICE:
        return Choice("stillness", f"{setting_names} stays off, since the structures move: {evidence}")
    reason = f"{setting_names} is on, since the structures stand still: {evidence}"
    return Choice("stillness", reason, candidate.if_still)


def sample_rare_classes(data: DatasetStatistics) -> Choice | None:
    """Oversample rare events, which class weights alone cannot teach; None if no class is that rare."""
    if data.rarest_class_fraction >= RARE_CLASS_FRACTION:
        return None
    reason = (
        "half of the clips are sampled at rare events: "
        f"one class has only {100 * data.rarest_class_fraction:.2g} % of the frames"
    )
    return Choice("classes", reason, {"clip.rare_share": 0.5})


def choose_class_weights(data: DatasetStatistics) -> Choice | None:
    """Weight classes by the inverse of their frequency if they are unbalanced; None if there are no such classes."""
    if not any(data.class_counts):
        return None
    max_count = max(data.class_counts)
    min_count = min(count for count in data.class_counts if count)
    examples = f"{min_count:,} to {max_count:,} {'videos' if data.level == 'clip' else 'frames'} in each class"
    if max_count < MIN_IMBALANCE_RATIO * min_count:
        return Choice("classes", f"equal weights: {examples}")
    weights = _compute_inverse_frequency_weights(data.class_counts)
    weights_text = ", ".join(f"{weight:g}" for weight in weights[:_MAX_SHOWN_WEIGHTS])
    if len(weights) > _MAX_SHOWN_WEIGHTS:
        weights_text += ", …"
    reason = f"weights {weights_text}, to balance the classes in the loss: {examples}"
    return Choice("classes", reason, {"loss.class_weights": weights})


def _compute_inverse_frequency_weights(class_counts: Sequence[int]) -> tuple[float, ...]:
    """Return class weights whose mean over all examples is 1, so that the scale of the loss stays the same."""
    max_count = max(class_counts)
    weights = [min(MAX_CLASS_WEIGHT, max_count / count) if count else 1.0 for count in class_counts]
    total_weight = sum(weight * count for weight, count in zip(weights, class_counts, strict=True))
    mean_weight = total_weight / sum(class_counts)
    return tuple(round(weight / mean_weight, 2) for weight in weights)
