"""Planning rules that depend only on the data and the candidate, and not on the machine or the time budget.

Each rule is a pure function of the `DatasetStatistics`, and most also return the reason that the plan prints:

    choose_validation                            whether there is a validation split, and how large it is
    choose_clip_shape, choose_frame_shape        the frames and the stride of a clip; the height and width of a frame
    choose_augmentation                          the random transforms that preserve these labels
    exploit_stillness                            a candidate's settings for structures that do not move
    sample_rare_classes, choose_class_weights    the remedies for class imbalance

``data.level`` says what a label belongs to: a ``pixel`` (masks and landmarks), a ``frame``, or a ``clip`` (the whole
video).
"""

import math
from collections.abc import Iterator
from typing import NamedTuple

from medvid.evaluation.findings import has_findings
from medvid.formatting import counted
from medvid.measuring.vocabulary import find_term, has_laterality
from medvid.planning.authors import FEW_PATIENTS, MIN_VALIDATION_PATIENTS
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid_core.models.info import DEFAULT_FPS
from medvid_core.plan import Choice
from medvid_core.specs import Candidate, Settings
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

MAX_PIXEL_VALIDATION_PATIENTS = 30
"""With a label for every pixel, more validation patients than these add time and no certainty."""

_MAX_LESION_VALIDATION_PATIENTS = 80
"""A lesion threshold gets only one observation from each patient, so it needs more of them."""

SPAN_S = 2.0
"""The default duration of a clip for a video-level prediction: about two heartbeats or two strides."""

LONG_VIDEO_S = 10.0
"""A video is long if it lasts more than this: most clips of a second or two would miss a brief finding in it."""

WHOLE_VIDEO_FRAMES = 256
"""The target number of frames for a long recording with one label."""

MAX_FRAME_GAP_S = 1.0
"""A network that reads whole videos gets a frame at least this often, so that a finding of two seconds is in two."""

FRAMES_PER_S = 15
"""The target rate for per-frame labels. Frames that are closer together are nearly identical."""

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

FREE_TURNING_DEG = 90.0
"""Landmarks that rotate by more than this, as on an animal seen from above, may appear in any orientation."""

_MAX_ASPECT_RATIO = 2.0
"""Planned frames are at most this many times as wide as high, or as high as wide."""

_MAX_SHOWN_WEIGHTS = 8

_POSITION_AUGMENTATION = {"rotation_deg": 10.0, "translate": 0.05}
_INTENSITY_AUGMENTATION = {"brightness": 0.2, "contrast": 0.2, "gamma": 0.2}
_AUGMENTATION_NAMES = {
    "wide": "depth, tilt",
    "sector": "sector width",
    "deform": "shape",
    "scanner": "gain, smoothing and clutter",
}


class ClipShape(NamedTuple):
    """The number of frames in a clip, the stride between them, and the reason that the plan gives for both."""

    frames: int
    stride: int
    reason: str


class _Augmentation(NamedTuple):
    """A group of random transforms: the reason for them, and their settings without the prefix ``augment.``."""

    reason: str
    settings: Settings


def choose_validation(data: DatasetStatistics, is_required: bool, calibrates: bool, shrinks: bool = False) -> Choice:
    """Choose the fraction of the data that is used for validation.

    Args:
        data: the statistics of the data set.
        is_required: whether the validation split is needed for more than selecting a checkpoint.
        calibrates: whether the run calibrates its probabilities, for which even a few patients are better than none.
        shrinks: whether regression outputs are shrunk towards a baseline, for which a few patients help too.
    """
    num_patients = round(data.val_fraction * data.patients)
    patients_phrase = f"about {counted(num_patients, 'validation patient')}"
    if data.is_val_predefined or is_required:
        fraction_phrase = f"{100 * data.val_fraction:.0f} % of the data" if data.val_fraction else "none"
        amount = patients_phrase if num_patients else fraction_phrase
        return Choice("validation", f"{amount}, as the data set or your settings require")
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
    if data.has_lesions:
        num_patients = min(num_patients, _MAX_LESION_VALIDATION_PATIENTS)
        reason = f"about {num_patients} patients are used to select the checkpoint and the lesion threshold"
        fraction = min(data.val_fraction, round(num_patients / data.patients, 4))
        return Choice("validation", reason, {"split.val": fraction})
    if data.level == "pixel" and num_patients > MAX_PIXEL_VALIDATION_PATIENTS:
        num_patients = MAX_PIXEL_VALIDATION_PATIENTS
        reason = f"about {num_patients} patients are used to select the checkpoint, which is enough with pixel labels"
        return Choice("validation", reason, {"split.val": round(num_patients / data.patients, 4)})
    return Choice("validation", f"{patients_phrase} are used to select the checkpoint")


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


def choose_clip_shape(data: DatasetStatistics, candidate: Candidate) -> ClipShape:
    """Return the length and stride of the clips, and the reason for them.

    A clip is longer than the median video only if it has to cover long videos.
    """
    if data.visit_length:
        return _fit_visits(data, candidate.frames)
    if data.level == "clip" and math.isinf(candidate.span_s):
        return fit_whole_videos(data, candidate.frames)
    if data.anomaly_labels == "videos":
        return fit_whole_videos(data, WHOLE_VIDEO_FRAMES)
    frames = min(candidate.frames, data.length)
    if data.level == "clip" or (candidate.span_s and has_dense_masks(data)):
        return _fit_duration(data, frames, candidate.span_s or SPAN_S)
    can_span_video = data.is_evenly_spaced and 1 < frames < data.length
    if candidate.if_still and _has_static_masks(data) and can_span_video:
        return _fit_static_masks(data, frames)
    return _fit_motion(data, frames)


def fit_whole_videos(data: DatasetStatistics, max_frames: int) -> ClipShape:
    """Return the shape of a clip that spans 90 % of the videos, if ``max_frames`` are enough."""
    length = max(data.length, data.length_p90)
    fps = data.fps or DEFAULT_FPS
    # Skip frames down to about 15 a second. Skip more if the clip must span the video, up to `MAX_FRAME_GAP_S`.
    spanning_stride = min(math.ceil(length / max_frames), int(MAX_FRAME_GAP_S * fps))
    stride = max(1, round(fps / FRAMES_PER_S), spanning_stride)
    frames = min(max_frames, math.ceil(length / stride))
    span = "a whole video" if frames * stride >= length else f"{frames * stride / fps:.0f} s"
    reason = (
        f"nine in ten videos have up to {length:,} frames, and a clip spans {span}. An event shorter than "
        f"{stride / fps:.2g} s may fall between its frames and is then never seen"
    )
    return ClipShape(frames, stride, reason)


def _fit_visits(data: DatasetStatistics, max_frames: int) -> ClipShape:
    """Return the shape of a clip for a forecast from a patient's visits, which are joined into a video.

    The clip spans the longest history and one more visit, since the model will later be given that one too.
    """
    length = data.longest + data.visit_length
    # The stride is at most one visit, so that no visit is skipped.
    stride = min(data.visit_length, max(round((data.fps or 0) / FRAMES_PER_S), math.ceil(length / max_frames)))
    frames = min(max_frames, math.ceil(length / stride))
    reason = f"a clip holds {counted(frames * stride // data.visit_length, 'visit')} of the usual length, in order"
    return ClipShape(frames, stride, reason)


def _fit_duration(data: DatasetStatistics, frames: int, span_s: float) -> ClipShape:
    """Return the shape of a clip that lasts ``span_s``: 16 frames for 2 s at 32 fps → a stride of 4."""
    stride = round(span_s * (data.fps or DEFAULT_FPS) / frames)
    return _limit_stride(data, ClipShape(frames, stride, f"a clip should span {span_s:g} s"))


def _fit_static_masks(data: DatasetStatistics, max_frames: int) -> ClipShape:
    """Return the shape of a clip that is spread over the median video: 8 of 80 frames → a stride of 10."""
    stride = math.ceil(data.length / max_frames)
    reason = f"{_describe_videos(data)}, and a clip spans them, since the masks do not move"
    return ClipShape(math.ceil(data.length / stride), stride, reason)


def _fit_motion(data: DatasetStatistics, frames: int) -> ClipShape:
    """Return the shape of a clip with about `FRAMES_PER_S` frames a second: 60 fps → a stride of 4."""
    stride = round((data.fps or DEFAULT_FPS) / FRAMES_PER_S)
    has_sparse_labels = data.manually_labelled_frames < SPARSE_LABEL_FRACTION * data.mean_length
    if has_sparse_labels:
        frames = min(frames, 3)
        reason = f"only {data.manually_labelled_frames:.3g} of them are labelled"
    else:
        reason = f"about {FRAMES_PER_S} frames a second are enough to show motion"
    return _limit_stride(data, ClipShape(frames, stride, reason))


def _limit_stride(data: DatasetStatistics, ideal: ClipShape) -> ClipShape:
    """Use the ideal stride only if frames can be skipped, and only as far as a clip fits into the median video."""
    frames = ideal.frames
    stride = 1
    if frames == data.length:
        reason = "so one clip holds a whole video"
    elif frames == 1:
        reason = "and this network sees one at a time"
    elif data.rate and (data.fps or DEFAULT_FPS) < FRAMES_PER_S:
        reason = "and they are already subsampled to the analysis rate"
    elif _needs_every_frame(data):
        reason = "and no frame can be skipped"
    else:
        stride = max(1, min(ideal.stride, data.length // frames))
        reason = f"and {ideal.reason}"
    return ClipShape(frames, stride, f"{_describe_videos(data)}, {reason}")


def _needs_every_frame(data: DatasetStatistics) -> bool:
    """Whether a preprocessor has chosen the frames, they are unevenly spaced, or a label marks a single instant."""
    return (
        data.is_preprocessed or not data.is_evenly_spaced or any(task_of(output).is_instant for output in data.outputs)
    )


def _describe_videos(data: DatasetStatistics) -> str:
    if data.is_preprocessed:  # the plan may yet change the preprocessor's rate
        return "the preprocessor chooses the frames"
    rate_phrase = f" at {data.fps:.3g} fps" if data.fps else ""
    return f"videos have {counted(data.length, 'frame')}{rate_phrase}"


def _has_static_masks(data: DatasetStatistics) -> bool:
    return data.detail is not None and (data.detail.stillness or 0.0) >= MIN_STILL_DICE


def choose_frame_shape(data: DatasetStatistics, candidate: Candidate, side: int, multiple: int) -> tuple[int, int]:
    """Return height and width with about ``side`` squared pixels, in the proportions of the videos."""
    if len(candidate.sides) == 1 or data.is_preprocessed:
        return side, side
    step = math.lcm(16, multiple)
    stretch = math.sqrt(min(_MAX_ASPECT_RATIO, max(1 / _MAX_ASPECT_RATIO, data.aspect)))
    height = step * max(1, round(side / stretch / step))
    width = step * max(1, round(side * stretch / step))
    return height, width


def choose_augmentation(
    data: DatasetStatistics, candidate: Candidate, patients: int, is_cached: bool, variants: int
) -> Choice:
    """Choose label-preserving augmentation for this number of training patients.

    ``is_cached`` says that the encoder is frozen, so that training reads only cached features. ``variants`` is then the
    number of augmented copies of each clip that the encoder has the time for.
    """
    augments_without_encoder = candidate.settings.get("augment.skip_encoder")
    if is_cached and not variants and not augments_without_encoder:
        return Choice("augmentation", "none: the frozen encoder's features are computed once")
    groups = [*_choose_transforms(data, candidate, is_cached), _choose_mirroring(data, candidate, patients)]
    if variants:
        reason = f"the frozen encoder's features are cached for {counted(variants, 'variant')} of each clip"
        groups.append(_Augmentation(reason, {"variants": variants}))
    settings = {f"augment.{key}": value for group in groups for key, value in group.settings.items()}
    return Choice("augmentation", "; ".join(group.reason for group in groups), settings)


def _choose_transforms(data: DatasetStatistics, candidate: Candidate, is_cached: bool) -> Iterator[_Augmentation]:
    """Yield the basic augmentation, and then the transforms that imitate other scanners and patients."""
    if is_for_detail(candidate):
        reason = "changes of brightness; no rotation or zoom, which would blur thin structures"
        yield _Augmentation(reason, _INTENSITY_AUGMENTATION)
        return
    basic = _POSITION_AUGMENTATION | _INTENSITY_AUGMENTATION
    if any(task_of(output).numeric for output in data.outputs):
        yield _Augmentation("changes of position and brightness; no zoom, since the target may depend on size", basic)
    else:
        yield _Augmentation("changes of position, size and brightness", basic | {"scale": 0.12})
    if data.turning_deg > FREE_TURNING_DEG:  # ``augment.wide`` triples the angle, so 60° covers the full circle
        reason = f"rotations by any angle, since the landmarks rotate by {data.turning_deg:.0f}°"
        yield _Augmentation(reason, {"rotation_deg": 60.0})
    factor = 2 if is_cached else 1  # cached variants alternate with unchanged clips, so the probabilities are doubled
    probabilities = _imitate_scanners(data, factor)
    if probabilities:
        names = ", ".join(_AUGMENTATION_NAMES[key] for key in probabilities)
        yield _Augmentation(f"some clips differ in {names}, as at other hospitals", probabilities)
    if "deform" in probabilities and _lacks_heartbeat(data) and not data.shows_sectors:  # echocardiograms gain nothing
        reason = "many clips get a simulated contraction, since one mask per video shows no heartbeat"
        yield _Augmentation(reason, {"deform": 0.6, "contraction": 0.65})


def _lacks_heartbeat(data: DatasetStatistics) -> bool:
    """Whether a ventricle is annotated in only one frame of each video, although the videos have more."""
    has_ventricle = any(
        find_term(name) in (find_term("lv"), find_term("rv")) for output in data.outputs for name in output.classes
    )
    return has_ventricle and data.length > 1 and data.detail is not None and data.detail.stillness is None


def _imitate_scanners(data: DatasetStatistics, factor: int) -> dict[str, float]:
    """Return the ``augment`` probabilities that imitate other scanners, operators and patients.

    `_AUGMENTATION_NAMES` says what each key changes. ``factor`` scales the probabilities for masks and landmarks.
    """
    if data.level != "pixel":  # a finding may lie in a structure's shape, or in a region that a large shift cuts off
        return {"scanner": 0.2} if data.shows_sectors else {}
    probabilities = {"wide": 0.4 * factor}
    if not list_non_mask_outputs(data.outputs) and not data.has_other_streams:
        if data.shows_sectors:
            probabilities["sector"] = 0.8
        probabilities["deform"] = 0.3 * factor
    probabilities["scanner"] = 0.3 * factor
    return probabilities


def _choose_mirroring(data: DatasetStatistics, candidate: Candidate, patients: int) -> _Augmentation:
    """Choose the random flips.

    Flips are used only if masks are the single output, and either show lesions in grey videos or come from few
    patients. They are avoided wherever left and right may matter: a class is named after a side, the masks look like
    paired organs, or there are other streams than the video.
    """
    side_matters = _Augmentation("not mirrored, since a label may depend on left and right", {})
    mirroring = {"horizontal_flip": 0.5}
    mask_output = find_mask_output(data.outputs) if len(data.outputs) == 1 else None
    if mask_output is None:
        return side_matters
    may_mirror = not (has_laterality(data.outputs) or data.has_other_streams)
    has_grey_lesions = data.has_lesions and not data.has_colour  # polyps, which are filmed in colour, gain nothing
    if has_grey_lesions and may_mirror:
        return _Augmentation("mirrored, since a lesion may lie on either side", mirroring)
    if patients >= FEW_PATIENTS:
        return _Augmentation(f"not mirrored, since {counted(patients, 'patient')} show enough variety", {})
    if not may_mirror or data.has_sided_masks:
        return side_matters
    if data.patients < MIN_VALIDATION_PATIENTS and not data.shows_sectors:
        cause = "since so few patients do not show every orientation of the anatomy"
        if is_for_detail(candidate):
            return _Augmentation(f"mirrored, {cause}", mirroring)
        return _Augmentation(f"mirrored and sometimes upside down, {cause}", mirroring | {"vertical_flip": 0.25})
    if len(task_of(mask_output).classes(mask_output)) == 1:
        return _Augmentation("mirrored, since with a single class, left and right cannot be confused", mirroring)
    return side_matters


def exploit_stillness(data: DatasetStatistics, candidate: Candidate) -> Choice | None:
    """Enable a candidate's settings for static structures (``if_still``), if the masks show that they do not move."""
    if not candidate.if_still or data.detail is None:
        return None
    setting_names = ", ".join(candidate.if_still)
    if (stillness := data.detail.stillness) is None:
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
    inverse = [min(MAX_CLASS_WEIGHT, max_count / count) if count else 1.0 for count in data.class_counts]
    # Normalise the weights, so that their mean over all examples is 1 and the scale of the loss stays the same.
    total_weight = sum(weight * count for weight, count in zip(inverse, data.class_counts, strict=True))
    mean_weight = total_weight / sum(data.class_counts)
    weights = tuple(round(weight / mean_weight, 2) for weight in inverse)
    weights_text = ", ".join(f"{weight:g}" for weight in weights[:_MAX_SHOWN_WEIGHTS])
    if len(weights) > _MAX_SHOWN_WEIGHTS:
        weights_text += ", …"
    reason = f"weights {weights_text}, to balance the classes in the loss: {examples}"
    return Choice("classes", reason, {"loss.class_weights": weights})
