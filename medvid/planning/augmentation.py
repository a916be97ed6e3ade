"""Choose the random transforms that preserve the labels of a data set, and the reasons that the plan prints for them.

They are chosen in groups, whose settings are merged and whose reasons are joined. For example::

    "changes of position, size and brightness"                   {"rotation_deg": 10.0, "scale": 0.12, ...}
    "some clips differ in depth, tilt, as at other hospitals"    {"wide": 0.4}
    "mirrored, since a lesion may lie on either side"            {"horizontal_flip": 0.5}

A candidate `is_for_detail` if it is meant for thin structures, and works on patches or at full resolution.
"""

from collections.abc import Iterator
from typing import NamedTuple

from medvid.formatting import counted
from medvid.measuring.vocabulary import find_term, has_laterality
from medvid.planning.authors import FEW_PATIENTS, MIN_VALIDATION_PATIENTS
from medvid.planning.dataset_statistics import DatasetStatistics
from medvid.planning.rules import is_for_detail
from medvid_core.plan import Choice
from medvid_core.specs import Candidate, Settings
from medvid_core.tasks import find_mask_output, list_non_mask_outputs, task_of

FREE_TURNING_DEG = 90.0
"""Landmarks that rotate by more than this, as on an animal seen from above, may appear in any orientation."""

_MIRRORING = {"horizontal_flip": 0.5}
_POSITION_AUGMENTATION = {"rotation_deg": 10.0, "translate": 0.05}
_INTENSITY_AUGMENTATION = {"brightness": 0.2, "contrast": 0.2, "gamma": 0.2}
_AUGMENTATION_NAMES = {
    "wide": "depth, tilt",
    "sector": "sector width",
    "deform": "shape",
    "scanner": "gain, smoothing and clutter",
}


class _Augmentation(NamedTuple):
    """A group of random transforms: the reason for them, and their settings without the prefix ``augment.``."""

    reason: str
    settings: Settings


_SIDE_MATTERS = _Augmentation("not mirrored, since a label may depend on left and right", {})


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
    ventricles = (find_term("lv"), find_term("rv"))
    has_ventricle = any(find_term(name) in ventricles for output in data.outputs for name in output.classes)
    has_one_mask_per_video = data.detail is not None and data.detail.stillness is None  # stillness needs two masks
    return has_ventricle and data.length > 1 and has_one_mask_per_video


def _imitate_scanners(data: DatasetStatistics, factor: int) -> dict[str, float]:
    """Return the ``augment`` probabilities that imitate other scanners, operators and patients.

    `_AUGMENTATION_NAMES` says what each key changes. ``factor`` scales the probabilities for masks and landmarks.
    """
    if data.level != "pixel":  # a finding may lie in a structure's shape, or in a region that a large shift cuts off
        return {"scanner": 0.2} if data.shows_sectors else {}
    probabilities = {"wide": 0.4 * factor}
    has_only_masks = not list_non_mask_outputs(data.outputs) and not data.has_other_streams
    if has_only_masks:
        if data.shows_sectors:
            probabilities["sector"] = 0.8
        probabilities["deform"] = 0.3 * factor
    probabilities["scanner"] = 0.3 * factor
    return probabilities


def _choose_mirroring(data: DatasetStatistics, candidate: Candidate, patients: int) -> _Augmentation:
    """Choose the random flips, for this number of training patients. Only pure segmentation tasks get any."""
    mask_output = find_mask_output(data.outputs) if len(data.outputs) == 1 else None
    if mask_output is None:
        return _SIDE_MATTERS

    # Grey lesions are mirrored however many patients there are. Polyps, which are filmed in colour, gain nothing.
    names_a_side = has_laterality(data.outputs)
    forbids_mirroring = names_a_side or data.has_other_streams
    has_grey_lesions = data.has_lesions and not data.has_colour
    if has_grey_lesions and not forbids_mirroring:
        return _Augmentation("mirrored, since a lesion may lie on either side", _MIRRORING)
    if patients >= FEW_PATIENTS:
        return _Augmentation(f"not mirrored, since {counted(patients, 'patient')} show enough variety", {})

    # With few patients, flips add variety, provided that left and right do not matter.
    if forbids_mirroring or data.has_sided_masks:
        return _SIDE_MATTERS
    has_very_few_patients = data.patients < MIN_VALIDATION_PATIENTS
    if has_very_few_patients and not data.shows_sectors:
        cause = "since so few patients do not show every orientation of the anatomy"
        if is_for_detail(candidate):
            return _Augmentation(f"mirrored, {cause}", _MIRRORING)
        return _Augmentation(f"mirrored and sometimes upside down, {cause}", _MIRRORING | {"vertical_flip": 0.25})
    has_single_class = len(task_of(mask_output).classes(mask_output)) == 1
    if has_single_class:
        return _Augmentation("mirrored, since with a single class, left and right cannot be confused", _MIRRORING)
    return _SIDE_MATTERS
