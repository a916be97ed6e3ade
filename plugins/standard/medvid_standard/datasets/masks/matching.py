"""Give each case its masks. Every data layout with masks calls these two steps.

1. `attach_masks`, for one case, finds the mask of each frame. The method depends on the file format (``mask_formats``).
2. `resolve_masks`, for the whole data set, decides the classes of segments, whether frame numbers start at 0 or 1,
   which masks are a model's predictions, and what an empty mask means.

An empty mask means either that the object is *absent* (the frame is trained on and scored), or that the frame is
*unlabelled* (it is ignored). The first row that applies decides:

| condition | an empty mask means |
| --- | --- |
| ``dataset.mask_empty`` is ``absent`` or ``unlabelled`` | that |
| a model made the masks, or the data mark unlabelled frames in another way (`_is_empty_absent`) | absent |
| ``dataset.mask_sparse=true`` | unlabelled |
| otherwise | absent |

A `Media` is the files of a clip or of its masks. Its ``reader`` names their format: ``"frames"`` means image files.
The reader `SEGMENTS` is that of DICOM Segmentations. ``case.labelled`` lists the frames that have a mask, or is None if
all do; ``case.model_labelled`` lists those whose mask is a model's prediction.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from medvid.cohort.new_data import NewData
from medvid.formatting import counted
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Remark
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy, join_masks
from medvid_standard.datasets.masks.mask_alignment import OtherSliceError
from medvid_standard.datasets.masks.mask_first_frame import unify_first_frame
from medvid_standard.datasets.masks.mask_fitting import fit_to_model
from medvid_standard.datasets.masks.mask_formats import are_segmentations, match_masks
from medvid_standard.datasets.masks.mask_inspection import (
    add_shared_mask_warnings,
    find_stray_marks,
    has_exif_mismatch,
    has_file_per_frame,
    has_image_masks,
    measure_areas,
)
from medvid_standard.datasets.masks.mask_names import find_owners
from medvid_standard.datasets.masks.mask_values import adopt_only_value
from medvid_standard.datasets.masks.masks import ABSENT_IN_IMAGES, MaskConfig, MaskPlan, check_masks, make_mask_plan
from medvid_standard.datasets.masks.model_masks import apply_model_masks
from medvid_standard.datasets.masks.segment_classes import assign_segment_classes
from medvid_standard.formats import dicom_seg, nifti, nrrd_storage
from medvid_standard.formats.placed_masks import SEGMENTS

if TYPE_CHECKING:
    from medvid_standard.datasets.clips import Media

_EXIF_WARNING = (
    "The frames are rotated or mirrored by their EXIF orientation and the masks are not: masks made in a program that "
    "ignores EXIF are not aligned with them. Look at the masks on the page of data check."
)
_NOT_ON_SLICE_NOTE = Remark("note", "The masks of the stack do not cover this slice, so it is unlabelled.")
_EMPTY_FILES_NOTE = Remark(
    "note",
    "Every frame has a mask file, so dataset.mask_sparse=true makes the empty ones unlabelled: set "
    "dataset.mask_empty=absent if they mean that the object is absent.",
)
_EMPTY_SCORED_WARNING = (
    "Empty masks are scored as frames without the object. If nobody annotated these frames, set "
    "dataset.mask_sparse=true."
)


def require_readable(masks: Media) -> None:
    """Raise `DataError` if the header of a file of masks cannot be read."""
    if masks.reader == "nifti":
        for path in masks.paths:
            nifti.read_geometry(str(path))
    elif masks.reader == "nrrd":
        nrrd_storage.header(str(masks.paths[0]))
    elif are_segmentations(masks):
        for path in masks.paths:
            dicom_seg.read_segmentation_header(str(path))
    else:
        masks.read_header()


def attach_masks(case: Case, masks: Media, plan: MaskPlan, images: Media, *, optional: bool = False) -> Case:
    """Return a case with its masks; pass all cases of a data set through `resolve_masks` afterwards.

    Args:
        case: the case without masks.
        masks: the files of the masks.
        plan: how they are read.
        images: the files of the case's frames.
        optional: whether it is acceptable that all masks lie on other slices, as with the masks of a whole stack.

    Raises:
        DataError: if they do not match its frames.
    """
    if set(images.paths) <= set(masks.paths):
        raise DataError(f"{images} is both the clip and its mask. Name the files of the masks instead.")
    if _has_several_masks_of_one_image(images, case.frames, masks):
        return join_masks(case, [masks.paths], plan)
    try:
        source, labelled, notes, model_frames = match_masks(images, case.frames, masks, plan)
    except OtherSliceError:
        if not optional:
            raise
        return replace(case, notes=(*case.notes, _NOT_ON_SLICE_NOTE))
    streams = {**case.streams, "mask": source}
    return replace(case, streams=streams, labelled=labelled, model_labelled=model_frames, notes=(*case.notes, *notes))


def _has_several_masks_of_one_image(images: Media, num_frames: int, masks: Media) -> bool:
    """Return whether the clip is one image with several masks named after it, such as one for each lesion."""
    if images.reader != "frames" or masks.reader != "frames" or num_frames != 1 or len(masks.paths) < 2:
        return False
    return len(find_owners(images.paths, masks.paths)) == len(masks.paths)


def resolve_masks(
    cases: Sequence[Case], plan: MaskPlan | None, config: MaskConfig
) -> tuple[list[Case], list[OutputSpec]]:
    """Check the masks of a data set as a whole; return its cases, and the output for masks if there are any.

    Raises:
        DataError: the masks would be misread, or segments do not fit the classes.
    """
    if plan is None:
        return list(cases), []
    trained_model = NewData.get_current()  # None unless the data are read for a trained model
    user_config = config
    if trained_model:
        if not trained_model.list_classes("segmentation"):  # the masks are not used
            return list(cases), [plan.output()]
        cases, config = fit_to_model(cases, config, trained_model)
        plan = replace(make_mask_plan(config), sparse=config.mask_sparse)
    cases = unify_first_frame(cases)
    cases, plan = assign_segment_classes(cases, plan, config)
    cases, plan, predicted_indices = apply_model_masks(cases, plan, config)
    is_binary = len(plan.values) == 2
    if is_binary and not config.mask_values:
        cases = adopt_only_value(cases, plan)

    manual_cases = [case for index, case in enumerate(cases) if _has_masks(case) and index not in predicted_indices]
    _check_manual_masks(manual_cases, user_config, config, trained_model)

    omits_unlabelled = _omits_unlabelled_files(manual_cases, trained_model)
    resolved_cases = []
    for index, case in enumerate(cases):
        if not _has_masks(case):
            resolved_cases.append(case)
            continue
        is_empty_absent = index in predicted_indices or _is_empty_absent(case, plan, omits_unlabelled)
        resolved = _interpret_empty_masks(case, plan, is_empty_absent, trained_model)
        if has_exif_mismatch(case):
            resolved = replace(resolved, notes=(*resolved.notes, _EXIF_WARNING))
        resolved_cases.append(resolved)
    return add_shared_mask_warnings(resolved_cases), [plan.output()]


def _check_manual_masks(
    cases: Sequence[Case], user_config: MaskConfig, fitted_config: MaskConfig, trained_model: NewData | None
) -> None:
    """Reject masks that would be misread. ``fitted_config`` is ``user_config`` after `fit_to_model`.

    `check_masks` checks nothing if ``mask_values`` is set. That is right for values that the user gave, now or for
    training. Values that were merely inferred must not switch the checks off, so it does not get to see them.
    """
    uses_training_values = trained_model and fitted_config.mask_values == trained_model.run_settings.get("mask_values")
    config = fitted_config if uses_training_values else user_config
    check_masks([case for case in cases if case.streams["mask"].reader != SEGMENTS], config)


def _has_masks(case: Case) -> bool:
    """Return whether a case has masks, other than the implicit empty ones of a clip that is declared healthy."""
    return "mask" in case.streams and not is_declared_healthy(case)


def _omits_unlabelled_files(cases: Sequence[Case], trained_model: NewData | None) -> bool:
    """Return whether the data mark unlabelled frames by having no mask file for them."""
    if trained_model:
        cases = [case for case in cases if case.mask_count]
    return any(case.labelled is not None and has_file_per_frame(case) for case in cases)


def _is_empty_absent(case: Case, plan: MaskPlan, omits_unlabelled: bool) -> bool:
    """Return whether an empty mask means "no object" in this case, even if only some frames are annotated.

    ``omits_unlabelled`` is whether the data set marks unlabelled frames by leaving out their mask files.
    """
    if omits_unlabelled and has_file_per_frame(case):  # an empty file is then deliberate
        return True
    if plan.empty_meaning == ABSENT_IN_IMAGES and has_image_masks(case):
        return True
    if case.labelled is not None and case.streams["mask"].reader == SEGMENTS:  # it leaves out the unlabelled frames
        return True
    return bool(case.model_labelled)  # a model has processed every frame


def _interpret_empty_masks(case: Case, plan: MaskPlan, is_empty_absent: bool, trained_model: NewData | None) -> Case:
    """Unlabel the frames with empty masks if the settings call for it, or warn if they perhaps should."""
    if plan.empty_meaning == "unlabelled":
        return _unlabel_empty_frames(case, plan)
    if plan.empty_meaning == "absent" or is_empty_absent:
        return case
    if plan.sparse:
        return _unlabel_empty_frames(case, plan)
    if trained_model and not plan.empty_meaning and _may_be_sparse(case, trained_model):
        return replace(case, notes=(*case.notes, _EMPTY_SCORED_WARNING))
    return case


def _unlabel_empty_frames(case: Case, plan: MaskPlan) -> Case:
    """Return the case with frames whose mask is empty, or only a stray mark, as unlabelled."""
    areas = measure_areas(case)
    updated = case
    if areas is not None:  # unreadable masks are reported later
        updated = label_outlined_frames(case, marked=areas.keys(), strays=find_stray_marks(case, areas))
    has_lost_frames = updated.labelled != case.labelled
    if has_lost_frames and not plan.empty_meaning and has_image_masks(case):
        updated = replace(updated, notes=(*updated.notes, _EMPTY_FILES_NOTE))
    model_frames = tuple(frame for frame in case.model_labelled if updated.is_labelled(frame))
    return replace(updated, model_labelled=model_frames)


def _may_be_sparse(case: Case, trained_model: NewData) -> bool:
    """Return whether empty masks may mean unlabelled: they did in training, or at most half of the masks are filled."""
    areas = measure_areas(case)
    if areas is None or len(areas) == case.mask_count:
        return False
    run_settings = trained_model.run_settings
    was_sparse = run_settings.get("mask_sparse") or run_settings.get("mask_empty", "").startswith("unlabel")
    return bool(was_sparse) or 0 < len(areas) <= case.mask_count / 2


def label_outlined_frames(case: Case, marked: Collection[int], strays: Collection[int]) -> Case:
    """Return a case in which the marked frames are labelled, except those that hold only a stray mark."""
    labelled = tuple(frame for frame in marked if frame not in strays)
    note = Remark("note", f"A stray mark alone counts as unlabelled, which affects {counted(len(strays), 'frame')}.")
    notes = (*case.notes, note) if strays else case.notes
    return replace(case, labelled=None if len(labelled) == case.frames else labelled, notes=notes)
