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
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from medvid.cohort.new_data import NewData
from medvid.faults import SettingNeededError
from medvid.formatting import counted
from medvid.media import frames as frame_files
from medvid.media.formats import strip_media_suffix
from medvid_core.caller import spell_option
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size, read_masks
from medvid_core.data.readers.formats import get_format_spec, load_format
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark, as_remark, has_code
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import find_labelled_frames, make_sparse_error, pair_masks_with_frames
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy, join_masks
from medvid_standard.datasets.masks.mask_alignment import (
    MaskAlignment,
    OtherSliceError,
    align_nifti_mask,
    align_with_stack,
    read_frame_geometry,
)
from medvid_standard.datasets.masks.mask_files import is_one_per_frame, pair_dicom, place_volumes
from medvid_standard.datasets.masks.mask_names import find_owners
from medvid_standard.datasets.masks.mask_nrrd import place_nrrd
from medvid_standard.datasets.masks.mask_numbers import (
    COUNTED_FROM_0,
    infer_first_frame,
    infer_frame_numbers,
    pair_by_frame_number,
)
from medvid_standard.datasets.masks.mask_segments import assign_segment_classes, make_segments_source
from medvid_standard.datasets.masks.mask_values import adopt_only_value, fit_to_model
from medvid_standard.datasets.masks.masks import ABSENT_IN_IMAGES, MaskConfig, MaskPlan, check_masks, read_mask_chunks
from medvid_standard.datasets.masks.masks import make_mask_plan as plan_masks
from medvid_standard.datasets.masks.model_masks import apply_model_masks, are_predicted
from medvid_standard.formats import class_masks, dicom, dicom_seg, nifti, nrrd_segments, nrrd_storage, series
from medvid_standard.formats.placed_masks import (
    DICOM_FILES,
    NIFTI_FILES,
    PAGES,
    SEGMENTS,
    SLICES,
    VOLUME,
    MaskStack,
    NrrdMaskVolume,
    count_pages,
)
from medvid_standard.formats.planes import InPlaneTransform

if TYPE_CHECKING:
    from medvid_standard.datasets.clips import Media

_MAX_SPECK_PIXELS = 8  # a speck is a mark too small to be an outline
_MIN_OUTLINE_TO_SPECK_RATIO = 30  # of their areas
_MAX_OUTLINE_AREA_RATIO = 4  # of the largest outline in a clip to the smallest, for specks to count as stray
_FRAME_RATE_TOLERANCE = 0.01
_EXIF_WARNING = (
    "the frames are rotated or mirrored by their EXIF orientation and the masks are not: masks made in a program that "
    "ignores EXIF are not aligned with them. Look at the masks on the page of data check"
)
_NOT_ON_SLICE_NOTE = Remark("note", "the masks of the stack do not cover this slice, so it is unlabelled")
_FRAME_RATE_NOTE = Remark(
    "note", "the video of masks has as many frames as its clip, but another frame rate: they are paired frame by frame"
)
_EMPTY_FILES_NOTE = Remark(
    "note",
    "every frame has a mask file, so dataset.mask_sparse=true makes the empty ones unlabelled: set "
    "dataset.mask_empty=absent if they mean that the object is absent",
)
_EMPTY_SCORED_WARNING = (
    "empty masks are scored as frames without the object. If nobody annotated these frames, set "
    "dataset.mask_sparse=true"
)
_SHARED_MASKS_WARNING = "clips of different patients have the very same mask files: give each clip its own"


class _Match(NamedTuple):
    """The masks of a case, its labelled frames (None for all), warnings, and the frames that a model labelled."""

    source: Source
    labelled: tuple[int, ...] | None = None
    notes: tuple[Note, ...] = ()
    model_frames: tuple[int, ...] = ()


def require_readable(masks: Media) -> None:
    """Raise `DataError` if the header of a file of masks cannot be read."""
    if masks.reader == "nifti":
        for path in masks.paths:
            nifti.read_geometry(str(path))
    elif masks.reader == "nrrd":
        nrrd_storage.header(str(masks.paths[0]))
    elif _are_segmentations(masks):
        for path in masks.paths:
            dicom_seg.read_segmentation_header(str(path))
    else:
        masks.read_header()


def _are_segmentations(masks: Media) -> bool:
    return masks.reader in series.DICOM_READERS and all(dicom.is_segmentation(str(path)) for path in masks.paths)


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
        source, labelled, notes, model_frames = _match(images, case.frames, masks, plan)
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


def _match(images: Media, num_frames: int, masks: Media, plan: MaskPlan) -> _Match:
    """Match masks to the frames of a clip, by the method that suits their file format."""
    video = images.source()
    paths = tuple(map(str, masks.paths))
    if _are_segmentations(masks):
        distinct_paths = list(dict.fromkeys(paths))
        geometries = read_frame_geometry(video, num_frames)
        source, labelled, notes = make_segments_source(distinct_paths, geometries, image_size(video), plan)
        return _Match(source, labelled, notes)
    if _has_dicom_file_per_frame(masks, num_frames):
        size = image_size(video)
        paths, alignment = pair_dicom(masks, video, num_frames, size, sparse=plan.sparse)
        return _match_files(DICOM_FILES, paths, alignment, size, plan)
    if masks.reader == "nrrd":
        return _match_nrrd(video, num_frames, paths[0], plan)
    if is_one_per_frame(masks, num_frames):  # NIfTI files
        paths, notes = _pair_by_name(images, num_frames, masks, plan)
        size = image_size(video)
        alignment = place_volumes(paths, video, size)
        return _match_files(NIFTI_FILES, paths, alignment._replace(notes=(*notes, *alignment.notes)), size, plan)
    if masks.reader == "nifti" and (images.reader != "nifti" or _has_several_slices_and_times(paths[0])):
        return _match_nifti(video, num_frames, paths[0], plan)
    if masks.reader == "frames":
        return _match_images(images, num_frames, masks, plan)
    return _match_frame_by_frame(images, num_frames, masks, plan)


def _has_dicom_file_per_frame(masks: Media, num_frames: int) -> bool:
    """Return whether masks are a DICOM series, or a single DICOM image for a longer clip."""
    if masks.reader == series.READER:
        return True
    return masks.reader == "dicom" and masks.read_header().frames == 1 and num_frames > 1


def _has_several_slices_and_times(nifti_path: str) -> bool:
    return min(nifti.read_geometry(nifti_path).shape[2:]) > 1


def _match_images(images: Media, num_frames: int, masks: Media, plan: MaskPlan) -> _Match:
    """Match masks in image files: one file for each labelled frame, or one TIFF stack with a page for each frame."""
    paths = tuple(map(str, masks.paths))
    num_pages = count_pages(paths[0]) if len(paths) == 1 else 1
    if num_pages == 1:
        paths, notes = _pair_by_name(images, num_frames, masks, plan)
        return _Match(plan.source("frames", paths), find_labelled_frames(paths), notes)
    _require_count(images, num_frames, masks, num_pages)
    stack = MaskStack(plan.source("frames", ()), image_size(images.source()))
    return _Match(_make_stack_source(PAGES, paths, stack, plan))


def _match_frame_by_frame(images: Media, num_frames: int, masks: Media, plan: MaskPlan) -> _Match:
    """Match a file that holds one mask for each frame in the same order, such as a video."""
    _require_count(images, num_frames, masks, masks.read_header().frames)
    paths = tuple(map(str, masks.paths))
    if images.reader == masks.reader and get_format_spec(masks.reader).located:
        # The format stores positions, and its reader aligns the mask with the clip given as a further path.
        paths = (*paths, str(images.paths[0]))
        load_format(masks.reader).size(*paths)  # raises if the mask is at another position
    has_other_rate = masks.reader == "video" and _describe_rate_mismatch(images, masks)
    return _Match(plan.source(masks.reader, paths), notes=(_FRAME_RATE_NOTE,) if has_other_rate else ())


def _describe_rate_mismatch(images: Media, masks: Media) -> str:
    """Return a sentence on the frame rates of a clip and its masks if they differ."""
    mask_fps = masks.read_header().fps
    clip_fps = images.read_header().fps
    are_different = mask_fps and clip_fps and abs(mask_fps / clip_fps - 1) > _FRAME_RATE_TOLERANCE
    return f" The masks have {mask_fps:.4g} frames a second, the clip {clip_fps:.4g}." if are_different else ""


def _require_count(images: Media, num_frames: int, masks: Media, num_masks: int) -> None:
    """Raise if a file holds more or fewer masks than there are frames."""
    if num_masks == num_frames:
        return
    rates = _describe_rate_mismatch(images, masks)
    raise SettingNeededError(
        f"{masks}: {num_masks} masks do not match the {num_frames} frames of {images}.{rates} Give one mask per frame; "
        "if only some are annotated, leave the others empty or save the masks as numbered images, and set "
        "dataset.mask_sparse=true.",
        "dataset.mask_sparse",
    )


def _make_stack_source(reader: str, paths: tuple[str, ...], stack: MaskStack, plan: MaskPlan) -> Source:
    """Return a source that yields class indices, for masks that ``stack`` locates in their files and decodes."""
    values = tuple(range(max(2, len(plan.classes))))
    return Source(reader=reader, paths=paths, values=values, ignore=UNLABELLED, configured=True, options=stack)


def _match_nifti(video: Source, num_frames: int, path: str, plan: MaskPlan) -> _Match:
    """Match a NIfTI mask by its position."""
    size = image_size(video)
    shape = nifti.read_geometry(path).shape
    alignment = align_with_stack(path, video, num_frames)
    if alignment is None:
        alignment = align_nifti_mask(path, read_frame_geometry(video, num_frames), size)
    positions, depth_axis, transform, notes = alignment
    file_order = tuple((slice_index, time) for slice_index in range(shape[2]) for time in range(shape[3]))
    is_already_aligned = positions == file_order and depth_axis == 2 and transform == InPlaneTransform()
    if is_already_aligned:
        return _Match(plan.source("nifti", (path,)), notes=notes)
    stack = MaskStack(plan.source("nifti", ()), size, positions, depth_axis, transform)
    return _Match(_make_stack_source(SLICES, (path,), stack, plan), notes=notes)


def _match_nrrd(video: Source, num_frames: int, path: str, plan: MaskPlan) -> _Match:
    """Match an NRRD label map or segmentation, whose values are read like those of any other mask."""
    header = nrrd_storage.header(path)
    size = image_size(video)
    segments = nrrd_segments.read_segment_list(header)
    if any(segment.layer for segment in segments):
        raise DataError(
            f"The segments of {path} overlap, so their values are no classes. "
            f"Give {spell_option('data')} a folder without a "
            "manifest, in which each segmentation has the name of its clip: each segment's name is then a class."
        )
    volume = NrrdMaskVolume(plan.source("nrrd", ()), size, placement=place_nrrd(header, video, num_frames, size))
    source = _make_stack_source(VOLUME, (path,), volume, plan)
    if not segments:  # the frames between the items of a sequence are unlabelled
        has_gaps = nrrd_segments.time_axis(header) is not None and len(volume.placement.frames) < num_frames
        return _Match(source, tuple(sorted(volume.placement.frames)) if has_gaps else None)
    is_predicted_by_frame = {
        frame: is_predicted
        for frame, _, is_predicted in nrrd_segments.iter_labelled_frames(header, volume.placement, num_frames)
    }
    are_all_labelled = len(is_predicted_by_frame) == num_frames or plan.empty_meaning == "absent"
    labelled = None if are_all_labelled else tuple(is_predicted_by_frame)
    model_frames = tuple(frame for frame, is_predicted in is_predicted_by_frame.items() if is_predicted)
    return _Match(source, labelled, model_frames=model_frames)


def _match_files(
    reader: str, paths: tuple[str, ...], alignment: MaskAlignment, size: tuple[int, int], plan: MaskPlan
) -> _Match:
    """Return masks that have a NIfTI or DICOM file for each frame."""
    stack = MaskStack(
        plan.source("frames", ()), size, alignment.slice_time_indices, alignment.depth_axis, alignment.turn
    )
    return _Match(_make_stack_source(reader, paths, stack, plan), find_labelled_frames(paths), alignment.notes)


def _pair_by_name(
    images: Media, num_frames: int, masks: Media, plan: MaskPlan
) -> tuple[tuple[str, ...], tuple[Note, ...]]:
    """Return the mask file of each frame, and notes: image files are paired by name, other frames by number."""
    if images.reader == "frames":
        if num_frames == len(masks.paths) == 1:
            return (str(masks.paths[0]),), ()
        return pair_masks_with_frames(images.paths, masks.paths, str(masks), sparse=plan.sparse), ()
    if are_predicted(masks.paths) and all(path.stem.isdecimal() for path in masks.paths):
        first = max(plan.first_frame_number, 0)  # predict numbers its masks from 0, so there is nothing to guess
        paths, _ = pair_by_frame_number(masks.paths, num_frames, images.origin, sparse=plan.sparse, first=first)
        return paths, ()
    if paths := _pair_by_dicom_name(images.paths, masks.paths):
        if not plan.sparse and "" in paths:
            raise make_sparse_error(f"{masks}: {paths.count('')} of {num_frames} frames have no mask. Add the masks")
        return paths, ()
    return pair_by_frame_number(
        masks.paths, num_frames, images.origin, sparse=plan.sparse, first=plan.first_frame_number
    )


def _pair_by_dicom_name(files: Sequence[Path], masks: Sequence[Path]) -> tuple[str, ...]:
    """Return the mask of each frame if all are named after DICOM files, as IM3_gt.png is after IM3.dcm; else ()."""
    frame_by_name = {name: frame for frame, path in enumerate(files) for name in (path.name, strip_media_suffix(path))}
    has_distinct_names = len({strip_media_suffix(path) for path in files}) == len(files)
    if len(files) < 2 or not has_distinct_names:
        return ()
    mask_by_frame = {}
    for mask in masks:
        # "IM3_gt.png" has the prefixes "IM3" and "IM3_gt". The longest one that names a frame counts.
        prefixes = [mask.name[:end] for end, letter in enumerate(mask.name) if letter in "._- "]
        frame = next((frame_by_name[prefix] for prefix in reversed(prefixes) if prefix in frame_by_name), None)
        if frame is None or frame in mask_by_frame:
            return ()
        mask_by_frame[frame] = str(mask)
    return tuple(mask_by_frame.get(frame, "") for frame in range(len(files)))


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
        plan = replace(plan_masks(config), sparse=config.mask_sparse)
    cases = _unify_first_frame(cases)
    cases, plan = assign_segment_classes(cases, plan, config)
    cases, plan, predicted_indices = apply_model_masks(cases, plan, config)
    if len(plan.values) == 2 and not config.mask_values:
        cases = adopt_only_value(cases, plan)

    manual_cases = [case for index, case in enumerate(cases) if _has_masks(case) and index not in predicted_indices]
    # Mask values that the user gave, now or for training, switch the checks off. Values that were inferred do not.
    uses_training_values = trained_model and config.mask_values == trained_model.run_settings.get("mask_values")
    checked_config = config if uses_training_values else user_config
    check_masks([case for case in manual_cases if case.streams["mask"].reader != SEGMENTS], checked_config)

    omits_unlabelled = _omits_unlabelled_files(manual_cases, trained_model)
    for index, case in enumerate(cases):
        if not _has_masks(case):
            continue
        is_empty_absent = index in predicted_indices or _is_empty_absent(case, plan, omits_unlabelled)
        cases[index] = _interpret_empty_masks(case, plan, is_empty_absent, trained_model)
        if _has_exif_mismatch(case):
            cases[index] = replace(cases[index], notes=(*cases[index].notes, _EXIF_WARNING))
    return _add_shared_mask_warnings(cases), [plan.output()]


def _has_masks(case: Case) -> bool:
    """Return whether a case has masks, other than the implicit empty ones of a clip that is declared healthy."""
    return "mask" in case.streams and not is_declared_healthy(case)


def _omits_unlabelled_files(cases: Sequence[Case], trained_model: NewData | None) -> bool:
    """Return whether the data mark unlabelled frames by having no mask file for them."""
    if trained_model:
        cases = [case for case in cases if case.mask_count]
    return any(case.labelled is not None and _has_file_per_frame(case) for case in cases)


def _is_empty_absent(case: Case, plan: MaskPlan, omits_unlabelled: bool) -> bool:
    """Return whether an empty mask means "no object" in this case, even if only some frames are annotated.

    ``omits_unlabelled`` is whether the data set marks unlabelled frames by leaving out their mask files.
    """
    if omits_unlabelled and _has_file_per_frame(case):  # an empty file is then deliberate
        return True
    if plan.empty_meaning == ABSENT_IN_IMAGES and _are_images(case):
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
    areas = _measure_areas(case)
    updated = case if areas is None else label_outlined_frames(case, areas, _find_stray_marks(case, areas))
    has_lost_frames = updated.labelled != case.labelled
    needs_note = has_lost_frames and not plan.empty_meaning and _are_images(case)
    model_frames = tuple(filter(updated.is_labelled, case.model_labelled))
    notes = (*updated.notes, _EMPTY_FILES_NOTE) if needs_note else updated.notes
    return replace(updated, model_labelled=model_frames, notes=notes)


def _may_be_sparse(case: Case, trained_model: NewData) -> bool:
    """Return whether empty masks may mean unlabelled: they did in training, or at most half of the masks are filled."""
    areas = _measure_areas(case)
    if areas is None or len(areas) == case.mask_count:
        return False
    run_settings = trained_model.run_settings
    was_sparse = run_settings.get("mask_sparse") or run_settings.get("mask_empty", "").startswith("unlabel")
    return bool(was_sparse) or 0 < len(areas) <= case.mask_count / 2


def _add_shared_mask_warnings(cases: Sequence[Case]) -> list[Case]:
    """Warn of mask files that several patients share, unless they are empty or Segmentations, which identify clips."""
    indices_by_files: dict[tuple[str, ...], list[int]] = {}
    for index, case in enumerate(cases):
        source = case.streams.get("mask")
        if source and source.reader != SEGMENTS and any(source.paths):
            mask_files = source.paths[:1] if source.reader == "nifti" else source.paths  # a second NIfTI is the clip
            indices_by_files.setdefault(mask_files, []).append(index)
    sharing_cases: set[int] = set()
    for indices in indices_by_files.values():
        clips = {cases[index].streams["video"].paths for index in indices}
        patients = {cases[index].group_id for index in indices}
        if len(clips) > 1 and len(patients) > 1:
            are_empty = _measure_areas(cases[indices[0]]) == {}
            if not are_empty:
                sharing_cases.update(indices)
    return [
        replace(case, notes=(*case.notes, _SHARED_MASKS_WARNING)) if index in sharing_cases else case
        for index, case in enumerate(cases)
    ]


def _are_images(case: Case) -> bool:
    """Return whether the masks of a case are image files."""
    return "mask" in case.streams and case.streams["mask"].reader in ("frames", class_masks.READER)


def _has_file_per_frame(case: Case) -> bool:
    """Return whether each mask of a case is a file of its own: an image, a NIfTI file or a DICOM file."""
    return _are_images(case) or ("mask" in case.streams and case.streams["mask"].reader in (NIFTI_FILES, DICOM_FILES))


def _unify_first_frame(cases: Sequence[Case]) -> list[Case]:
    """Resolve cases whose mask numbers may start at 0 or at 1 like the other cases, if those agree.

    Masks 3 and 7 of a clip are ambiguous. If another clip of 20 frames has a mask 20, both clips count from 1.
    """
    if not any(has_code(case.notes, COUNTED_FROM_0.code) for case in cases):
        return list(cases)
    first_numbers = {_infer_first_number(case) for case in cases} - {None}
    trained_model = NewData.get_current()
    if not first_numbers and trained_model and trained_model.run_settings.get("mask_first_frame") in (0, 1):
        first_numbers = set(trained_model.inherit("mask_first_frame").values())
    if len(first_numbers) != 1:
        return list(cases)
    counts_from_one = first_numbers == {1}
    return [
        _apply_first_frame(case, counts_from_one) if has_code(case.notes, COUNTED_FROM_0.code) else case
        for case in cases
    ]


def _infer_first_number(case: Case) -> int | None:
    """Return whether a case's mask names count from 0 or 1; None if unclear, or if they are not paired by number."""
    if not _has_file_per_frame(case) or case.streams["mask"].reader == DICOM_FILES:
        return None
    video = case.streams["video"]
    if video.reader in ("frames", series.READER) or case.frames <= 1:
        return None
    mask_paths = [Path(path) for path in case.streams["mask"].paths if path]
    numbers = infer_frame_numbers(mask_paths, case.frames, strip_media_suffix(Path(video.paths[0])))
    return infer_first_frame(numbers, case.frames) if numbers else None


def _apply_first_frame(case: Case, counts_from_one: bool) -> Case:
    """Return the case without its warning `COUNTED_FROM_0`, and with its masks shifted if they count from 1."""
    source = case.streams["mask"]
    paths = (*source.paths[1:], "") if counts_from_one else source.paths
    return replace(
        case,
        streams={**case.streams, "mask": replace(source, paths=paths)},
        labelled=find_labelled_frames(paths),
        notes=tuple(note for note in case.notes if as_remark(note).code != COUNTED_FROM_0.code),
    )


def _measure_areas(case: Case) -> dict[int, int] | None:
    """Return the mask area in pixels of each frame with an object; None if unreadable, which is reported later."""
    areas: dict[int, int] = {}
    try:
        for frames, masks in read_mask_chunks(case, case.streams["mask"]):
            has_object = ((masks != 0) & (masks != UNLABELLED)).any((1, 2))
            areas |= {
                frame: int((masks[position] != 0).sum())
                for position, frame in enumerate(frames)
                if has_object[position]
            }
    except DataError:
        return None
    return areas


def _find_stray_marks(case: Case, areas: dict[int, int]) -> list[int]:
    """Return the frames that hold only a speck, although the object is large in all others.

    An object that enters or leaves the view is really small. So a speck is not stray if the areas in the other frames
    vary widely, or if it touches the edge of the image.
    """
    outline_areas = [area for area in areas.values() if area > _MAX_SPECK_PIXELS]
    if not outline_areas or min(outline_areas) < max(outline_areas) / _MAX_OUTLINE_AREA_RATIO:
        return []
    max_speck_area = min(_MAX_SPECK_PIXELS, min(outline_areas) / _MIN_OUTLINE_TO_SPECK_RATIO)
    speck_frames = [frame for frame, area in areas.items() if area <= max_speck_area]
    if not speck_frames:
        return []
    masks = read_masks(case.streams["mask"], speck_frames, image_size(case.streams["video"]))
    interiors = masks[:, 1:-1, 1:-1]  # without the pixels at the edge
    return [frame for frame, mask in zip(speck_frames, interiors, strict=True) if (mask != 0).sum() == areas[frame]]


def label_outlined_frames(case: Case, marked: Collection[int], strays: Collection[int]) -> Case:
    """Return a case in which the marked frames are labelled, except those that hold only a stray mark."""
    labelled = tuple(frame for frame in marked if frame not in strays)
    note = Remark("note", f"a stray mark alone counts as unlabelled, which affects {counted(len(strays), 'frame')}")
    notes = (*case.notes, note) if strays else case.notes
    return replace(case, labelled=None if len(labelled) == case.frames else labelled, notes=notes)


def _has_exif_mismatch(case: Case) -> bool:
    """Return whether EXIF rotates or flips a frame but not its mask, in a way that keeps their sizes equal."""
    video = case.streams["video"]
    masks = case.streams["mask"]
    if video.reader != "frames" or not _are_images(case) or not any(masks.paths):
        return False
    try:
        first_labelled = case.labelled[0] if case.labelled else 0
        orientation = frame_files.read_exif_orientation(video.paths[first_labelled])
        is_flipped = 2 <= orientation <= 4  # mirrored, or rotated by 180 degrees
        is_transposed = orientation >= 5  # only a square image keeps its size
        keeps_size = is_flipped or (is_transposed and len(set(image_size(video))) == 1)
        first_mask = next(filter(None, masks.paths))
        return keeps_size and frame_files.read_exif_orientation(first_mask) == 1  # 1: shown as stored
    except DataError:
        return False
