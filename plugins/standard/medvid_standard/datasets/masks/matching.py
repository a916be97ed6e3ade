"""Match masks to the frames of each case. Every layout with masks uses this module.

`attach_masks` matches the masks of one case: images by name or number, NIfTI by position, a DICOM Segmentation by its
references, and videos and TIFF stacks frame by frame. `resolve_masks` then decides what depends on the whole data set:
the classes of segments, whether frame numbers start at 0 or 1, which masks are a model's predictions, and whether an
empty mask means that the object is absent or that the frame is unlabelled.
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
from medvid_standard.formats.planes import Turn

if TYPE_CHECKING:
    from medvid_standard.datasets.clips import Media

_MAX_SPECK_PIXELS = 8  # pixels: too few to be an outline
_EXIF_WARNING = (
    "the frames are turned or mirrored by their EXIF orientation and the masks are not: masks drawn in a program that "
    "ignores EXIF do not lie on them. Look at the masks on the page of data check"
)
_NOT_ON_SLICE_NOTE = Remark("note", "the masks of a stack of slices have nothing on this one: it is unlabelled")
_FRAME_RATE_NOTE = Remark(
    "note", "the video of masks has as many frames as its clip, but another frame rate: they are paired frame by frame"
)
_EMPTY_FILES_NOTE = Remark(
    "note",
    "every frame has a mask file, so dataset.mask_sparse=true makes the empty ones unlabelled: set "
    "dataset.mask_empty=absent if they mean that the object is absent",
)
_EMPTY_SCORED_WARNING = (
    "empty masks are scored as frames without the object. If nobody drew on these frames, set dataset.mask_sparse=true"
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
            nifti.layout(str(path))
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
    has_several = images.reader == masks.reader == "frames" and len(masks.paths) > case.frames == 1
    if has_several and len(find_owners(images.paths, masks.paths)) == len(masks.paths):
        return join_masks(case, [masks.paths], plan)
    try:
        source, labelled, notes, model_frames = _match(images, case.frames, masks, plan)
    except OtherSliceError:
        if not optional:
            raise
        return replace(case, notes=(*case.notes, _NOT_ON_SLICE_NOTE))
    streams = {**case.streams, "mask": source}
    return replace(case, streams=streams, labelled=labelled, model_labelled=model_frames, notes=(*case.notes, *notes))


def _match(images: Media, num_frames: int, masks: Media, plan: MaskPlan) -> _Match:
    """Match masks to the frames of a clip, by the method that suits their file format."""
    video = images.source()
    paths = tuple(map(str, masks.paths))
    if _are_segmentations(masks):
        return _Match(
            *make_segments_source(
                list(dict.fromkeys(paths)), read_frame_geometry(video, num_frames), image_size(video), plan
            )
        )
    if masks.reader == series.READER or (masks.reader == "dicom" and masks.read_header().frames == 1 < num_frames):
        size = image_size(video)
        paths, alignment = pair_dicom(masks, video, num_frames, size, sparse=plan.sparse)
        return _match_files(DICOM_FILES, paths, alignment, size, plan)
    if masks.reader == "nrrd":
        return _match_nrrd(video, num_frames, paths[0], plan)
    if is_one_per_frame(masks, num_frames):
        paths, notes = _pair_by_name(images, num_frames, masks, plan)
        size = image_size(video)
        alignment = place_volumes(paths, video, size)
        return _match_files(NIFTI_FILES, paths, alignment._replace(notes=(*notes, *alignment.notes)), size, plan)
    if masks.reader == "nifti" and (images.reader != "nifti" or min(nifti.layout(paths[0]).shape[2:]) > 1):
        return _match_nifti(video, num_frames, paths[0], plan)
    pages = count_pages(paths[0]) if masks.reader == "frames" and len(paths) == 1 else 1
    if masks.reader == "frames" and pages == 1:
        paths, notes = _pair_by_name(images, num_frames, masks, plan)
        return _Match(plan.source("frames", paths), find_labelled_frames(paths), notes)
    _require_count(images, num_frames, masks, pages if pages > 1 else masks.read_header().frames)
    if pages > 1:
        return _Match(_make_stack_source(PAGES, paths, MaskStack(plan.source("frames", ()), image_size(video)), plan))
    if images.reader == masks.reader and get_format_spec(masks.reader).located:
        paths = (*paths, str(images.paths[0]))
        load_format(masks.reader).size(*paths)  # raises if the mask is at another position
    has_other_rate = masks.reader == "video" and _describe_rate_mismatch(images, masks)
    return _Match(plan.source(masks.reader, paths), notes=(_FRAME_RATE_NOTE,) if has_other_rate else ())


def _describe_rate_mismatch(images: Media, masks: Media) -> str:
    """Return a sentence on the frame rates of a clip and its masks if they differ."""
    mask_fps = masks.read_header().fps
    clip_fps = images.read_header().fps
    are_different = mask_fps and clip_fps and abs(mask_fps / clip_fps - 1) > 0.01
    return f" The masks have {mask_fps:.4g} frames a second, the clip {clip_fps:.4g}." if are_different else ""


def _require_count(images: Media, num_frames: int, masks: Media, num_masks: int) -> None:
    """Raise if a file holds more or fewer masks than there are frames."""
    if num_masks == num_frames:
        return
    rates = _describe_rate_mismatch(images, masks)
    raise SettingNeededError(
        f"{masks}: {num_masks} masks do not match the {num_frames} frames of {images}.{rates} Give one mask per frame; "
        "if only some are drawn, leave the others empty or save the masks as numbered images, and set "
        "dataset.mask_sparse=true.",
        "dataset.mask_sparse",
    )


def _make_stack_source(reader: str, paths: tuple[str, ...], stack: MaskStack, plan: MaskPlan) -> Source:
    values = tuple(range(max(2, len(plan.classes))))
    return Source(reader=reader, paths=paths, values=values, ignore=UNLABELLED, configured=True, options=stack)


def _match_nifti(video: Source, num_frames: int, path: str, plan: MaskPlan) -> _Match:
    """Match a NIfTI mask by its position."""
    size = image_size(video)
    shape = nifti.layout(path).shape
    positions, depth_axis, turn, notes = align_with_stack(path, video, num_frames) or align_nifti_mask(
        path, read_frame_geometry(video, num_frames), size
    )
    as_stored = tuple((number, time) for number in range(shape[2]) for time in range(shape[3]))
    if (positions, depth_axis, turn) == (as_stored, 2, Turn()):
        return _Match(plan.source("nifti", (path,)), notes=notes)
    stack = MaskStack(plan.source("nifti", ()), size, positions, depth_axis, turn)
    return _Match(_make_stack_source(SLICES, (path,), stack, plan), notes=notes)


def _match_nrrd(video: Source, num_frames: int, path: str, plan: MaskPlan) -> _Match:
    """Match an NRRD label map or segmentation, whose values are read like those of any other mask."""
    header = nrrd_storage.header(path)
    size = image_size(video)
    segments = nrrd_segments.read_segment_list(header)
    if any(segment.layer for segment in segments):
        raise DataError(
            f"The segments of {path} overlap, so their values are no classes. Give --data a folder without a "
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
    labelled = (
        None if len(is_predicted_by_frame) == num_frames or plan.empty == "absent" else tuple(is_predicted_by_frame)
    )
    return _Match(
        source, labelled, model_frames=tuple(frame for frame in is_predicted_by_frame if is_predicted_by_frame[frame])
    )


def _match_files(
    reader: str, paths: tuple[str, ...], alignment: MaskAlignment, size: tuple[int, int], plan: MaskPlan
) -> _Match:
    """Return masks that have a NIfTI or DICOM file for each frame."""
    stack = MaskStack(plan.source("frames", ()), size, alignment.places, alignment.across, alignment.turn)
    return _Match(_make_stack_source(reader, paths, stack, plan), find_labelled_frames(paths), alignment.notes)


def _pair_by_name(
    images: Media, num_frames: int, masks: Media, plan: MaskPlan
) -> tuple[tuple[str, ...], tuple[Note, ...]]:
    """Return the mask file of each frame, and notes: image files are paired by name, other frames by number."""
    notes: tuple[Note, ...] = ()
    if images.reader == "frames" and num_frames == len(masks.paths) == 1:
        return (str(masks.paths[0]),), notes
    if images.reader == "frames":
        paths = pair_masks_with_frames(images.paths, masks.paths, str(masks), sparse=plan.sparse)
    elif are_predicted(masks.paths) and all(path.stem.isdecimal() for path in masks.paths):
        first = max(plan.first, 0)  # as predict counts
        paths, _ = pair_by_frame_number(masks.paths, num_frames, images.origin, sparse=plan.sparse, first=first)
    elif named_paths := _pair_by_dicom_name(images.paths, masks.paths):
        if not plan.sparse and "" in named_paths:
            raise make_sparse_error(
                f"{masks}: {named_paths.count('')} of {num_frames} frames have no mask. Add the masks"
            )
        paths = named_paths
    else:
        paths, notes = pair_by_frame_number(
            masks.paths, num_frames, images.origin, sparse=plan.sparse, first=plan.first
        )
    return paths, notes


def _pair_by_dicom_name(files: Sequence[Path], masks: Sequence[Path]) -> tuple[str, ...]:
    """Return the mask of each frame if all masks are named after DICOM files of one frame each; else nothing."""
    frames = {name: frame for frame, path in enumerate(files) for name in (path.name, strip_media_suffix(path))}
    if not 1 < len({strip_media_suffix(path) for path in files}) == len(files):
        return ()
    mask_by_frame = {}
    for mask in masks:
        ends = [end for end, letter in enumerate(mask.name) if letter in "._- "]
        frame = next((frames[mask.name[:end]] for end in reversed(ends) if mask.name[:end] in frames), None)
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
    new_data = NewData.get_current()
    user_config = config
    if new_data:
        if not new_data.list_classes("segmentation"):  # the masks are not used
            return list(cases), [plan.output()]
        cases, config = fit_to_model(cases, config, new_data)
        plan = replace(plan_masks(config), sparse=config.mask_sparse)
    cases, plan = assign_segment_classes(_unify_first_frame(cases), plan, config)
    cases, plan, predicted = apply_model_masks(cases, plan, config)
    if len(plan.values) == 2 and not config.mask_values:
        cases = adopt_only_value(cases, plan)

    manual_cases = [case for index, case in enumerate(cases) if "mask" in case.streams and index not in predicted]
    manual_cases = [case for case in manual_cases if not is_declared_healthy(case)]
    has_values_of_run = new_data and config.mask_values == new_data.of_run.get("mask_values")
    checked_config = config if has_values_of_run else user_config
    check_masks([case for case in manual_cases if case.streams["mask"].reader != SEGMENTS], checked_config)

    # If unlabelled frames have no file in this data set, an empty file must be a deliberate "no object".
    annotated = [case for case in manual_cases if case.mask_count] if new_data else manual_cases
    omits_unlabelled = any(case.labelled is not None and _has_file_per_frame(case) for case in annotated)
    for index, case in enumerate(cases):
        if "mask" not in case.streams or is_declared_healthy(case):
            continue
        is_empty_absent = omits_unlabelled and _has_file_per_frame(case)
        is_empty_absent |= plan.empty == ABSENT_IN_IMAGES and _are_images(case)
        is_empty_absent |= case.labelled is not None and case.streams["mask"].reader == SEGMENTS
        is_empty_absent |= index in predicted or bool(case.model_labelled)  # a model has seen every frame
        if plan.empty == "unlabelled" or (plan.sparse and plan.empty != "absent" and not is_empty_absent):
            cases[index] = _unlabel_empty_frames(case, plan)
        elif new_data and not (is_empty_absent or plan.empty) and _may_be_sparse(case, new_data):
            cases[index] = replace(case, notes=(*case.notes, _EMPTY_SCORED_WARNING))
        if _has_exif_mismatch(case):
            cases[index] = replace(cases[index], notes=(*cases[index].notes, _EXIF_WARNING))
    return _add_shared_mask_warnings(cases), [plan.output()]


def _unlabel_empty_frames(case: Case, plan: MaskPlan) -> Case:
    """Return the case with frames whose mask is empty, or only a stray mark, as unlabelled."""
    areas = _measure_areas(case)
    sparse_case = case if areas is None else label_outlined_frames(case, areas, _find_stray_marks(case, areas))
    needs_note = not plan.empty and _are_images(case) and sparse_case.labelled != case.labelled
    model_frames = tuple(filter(sparse_case.is_labelled, case.model_labelled))
    notes = (*sparse_case.notes, _EMPTY_FILES_NOTE) if needs_note else sparse_case.notes
    return replace(sparse_case, model_labelled=model_frames, notes=notes)


def _may_be_sparse(case: Case, new_data: NewData) -> bool:
    """Return whether empty masks may mean unlabelled: they did in training, or at most half of the masks are filled."""
    areas = _measure_areas(case)
    if areas is None or len(areas) == case.mask_count:
        return False
    was_sparse = new_data.of_run.get("mask_sparse") or new_data.of_run.get("mask_empty", "").startswith("unlabel")
    return bool(was_sparse) or 0 < len(areas) <= case.mask_count / 2


def _add_shared_mask_warnings(cases: Sequence[Case]) -> list[Case]:
    """Warn of mask files that several patients share, unless they are empty or Segmentations, which identify clips."""
    cases_by_files: dict[tuple[str, ...], list[int]] = {}
    for index, case in enumerate(cases):
        if (source := case.streams.get("mask")) and source.reader != SEGMENTS and any(source.paths):
            cases_by_files.setdefault(source.paths[:1] if source.reader == "nifti" else source.paths, []).append(index)
    sharing_cases: set[int] = set()
    for indices in cases_by_files.values():
        clips = {cases[index].streams["video"].paths for index in indices}
        if len(clips) > 1 and len({cases[index].group_id for index in indices}) > 1:
            sharing_cases.update(indices if _measure_areas(cases[indices[0]]) != {} else ())
    return [
        replace(case, notes=(*case.notes, _SHARED_MASKS_WARNING)) if index in sharing_cases else case
        for index, case in enumerate(cases)
    ]


def _are_images(case: Case) -> bool:
    return "mask" in case.streams and case.streams["mask"].reader in ("frames", class_masks.READER)


def _has_file_per_frame(case: Case) -> bool:
    return _are_images(case) or ("mask" in case.streams and case.streams["mask"].reader in (NIFTI_FILES, DICOM_FILES))


def _unify_first_frame(cases: Sequence[Case]) -> list[Case]:
    """Resolve cases whose mask numbers may start at 0 or at 1 like the other cases, if those agree."""
    if not any(has_code(case.notes, COUNTED_FROM_0.code) for case in cases):
        return list(cases)
    first_numbers = set()
    for case in cases:
        is_paired_by_number = _has_file_per_frame(case) and case.streams["mask"].reader != DICOM_FILES
        if is_paired_by_number and case.streams["video"].reader not in ("frames", series.READER) and case.frames > 1:
            files = [Path(path) for path in case.streams["mask"].paths if path]
            numbers = infer_frame_numbers(files, case.frames, strip_media_suffix(Path(case.streams["video"].paths[0])))
            first_numbers.add(infer_first_frame(numbers, case.frames) if numbers else None)
    known_firsts = first_numbers - {None}
    if not known_firsts and (new_data := NewData.get_current()) and new_data.of_run.get("mask_first_frame") in (0, 1):
        known_firsts = set(new_data.inherit("mask_first_frame").values())
    if len(known_firsts) != 1:
        return list(cases)
    return [
        _apply_first_frame(case, known_firsts == {1}) if has_code(case.notes, COUNTED_FROM_0.code) else case
        for case in cases
    ]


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
    outlines = [area for area in areas.values() if area > _MAX_SPECK_PIXELS]
    if not outlines or min(outlines) < max(outlines) / 4:
        return []
    specks = [frame for frame, area in areas.items() if area <= min(_MAX_SPECK_PIXELS, min(outlines) / 30)]
    if not specks:
        return []
    inner = read_masks(case.streams["mask"], specks, image_size(case.streams["video"]))[:, 1:-1, 1:-1]
    return [frame for frame, mask in zip(specks, inner, strict=True) if (mask != 0).sum() == areas[frame]]


def label_outlined_frames(case: Case, marked: Collection[int], strays: Collection[int]) -> Case:
    """Return a case in which the marked frames are labelled, except those that hold only a stray mark."""
    labelled = tuple(frame for frame in marked if frame not in strays)
    note = Remark("note", f"{counted(len(strays), 'frame')} with only a stray mark, taken as unlabelled")
    notes = (*case.notes, note) if strays else case.notes
    return replace(case, labelled=None if len(labelled) == case.frames else labelled, notes=notes)


def _has_exif_mismatch(case: Case) -> bool:
    """Return whether EXIF rotates or flips a frame but not its mask, in a way that keeps their sizes equal."""
    video = case.streams["video"]
    masks = case.streams["mask"]
    if video.reader != "frames" or not _are_images(case) or not any(masks.paths):
        return False
    try:
        orientation = frame_files.read_exif_orientation(video.paths[(case.labelled or (0,))[0]])
        # EXIF orientations 2 to 4 flip or rotate by 180 degrees. 5 to 8 swap the axes, which only a square hides.
        keeps_size = 1 < orientation < 5 or (orientation >= 5 and len(set(image_size(video))) == 1)
        return keeps_size and frame_files.read_exif_orientation(next(filter(None, masks.paths))) == 1
    except DataError:
        return False
