"""Give each frame of a case its mask, by what the files say. Every layout with masks goes through here.

`with_masks` matches the masks of one case: images by name or number, NIfTI by position, a DICOM Segmentation by its
references, and videos and TIFF stacks frame by frame. `settle` then decides what needs the whole data set: the classes
of segments, where frame numbers begin, which masks a model made, and whether empty masks were drawn.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from medvid.cohort.new_data import NewData
from medvid.faults import SettingNeededError
from medvid.formatting import counted
from medvid.media import frames as frame_files
from medvid.media.formats import stem
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size, read_masks
from medvid_core.data.readers.formats import format_named, format_spec
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark, as_remark, has_code
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import labelled_frames, make_sparse_error, pair
from medvid_standard.datasets.masks.joined_masks import is_declared_healthy, join_masks
from medvid_standard.datasets.masks.mask_files import is_one_per_frame, pair_dicom, place_volumes
from medvid_standard.datasets.masks.mask_names import find_owners
from medvid_standard.datasets.masks.mask_nrrd import place_nrrd
from medvid_standard.datasets.masks.mask_numbers import COUNTED_FROM_0, by_number, first_frame, frame_numbers
from medvid_standard.datasets.masks.mask_places import OtherSliceError, Placed, images_of, on_stack, place
from medvid_standard.datasets.masks.mask_segments import segments_source, with_classes
from medvid_standard.datasets.masks.masks import ABSENT_IN_IMAGES, MaskConfig, MaskPlan, check_masks, read_in_portions
from medvid_standard.datasets.masks.masks import plan as plan_masks
from medvid_standard.datasets.masks.model_masks import are_predicted, with_model_masks
from medvid_standard.datasets.masks.new_masks import adopt_only_value, fit_to_model
from medvid_standard.formats import class_masks, dicom, dicom_seg, nifti, nrrd_segments, nrrd_storage, series
from medvid_standard.formats.placed_masks import (
    DICOM_FILES,
    NIFTI_FILES,
    PAGES,
    SEGMENTS,
    SLICES,
    VOLUME,
    Stack,
    Volume,
    count_pages,
)
from medvid_standard.formats.planes import Turn

if TYPE_CHECKING:
    from medvid_standard.datasets.clips import Media

_SPECK = 8  # pixels: too few to be an outline
_TURNED = (
    "the frames are turned or mirrored by their EXIF orientation and the masks are not: masks drawn in a program that "
    "ignores EXIF do not lie on them. Look at the masks on the page of data check"
)
_NOT_ON_SLICE = Remark("note", "the masks of a stack of slices have nothing on this one: it is unlabelled")
_OTHER_RATE = Remark(
    "note", "the video of masks has as many frames as its clip, but another frame rate: they are paired frame by frame"
)
_EMPTY_FILES = Remark(
    "note",
    "every frame has a mask file, so dataset.mask_sparse=true makes the empty ones unlabelled: set "
    "dataset.mask_empty=absent if they mean that the object is absent",
)
_EMPTY_SCORED = (
    "empty masks are scored as frames without the object. If nobody drew on these frames, set dataset.mask_sparse=true"
)
_SHARED = "clips of different patients have the very same mask files: give each clip its own"


class _Match(NamedTuple):
    """The masks of a case, the frames that have one (None for all), what was assumed, and a model's frames."""

    source: Source
    labelled: tuple[int, ...] | None = None
    notes: tuple[Note, ...] = ()
    by_model: tuple[int, ...] = ()


def require_readable(masks: Media) -> None:
    """Raise `DataError` if the header of a file of masks cannot be read."""
    if masks.reader == "nifti":
        for path in masks.paths:
            nifti.layout(str(path))
    elif masks.reader == "nrrd":
        nrrd_storage.header(str(masks.paths[0]))
    elif _are_segmentations(masks):
        for path in masks.paths:
            dicom_seg.header(str(path))
    else:
        masks.measure()


def _are_segmentations(masks: Media) -> bool:
    return masks.reader in series.DICOM_READERS and all(dicom.is_segmentation(str(path)) for path in masks.paths)


def with_masks(case: Case, masks: Media, plan: MaskPlan, images: Media, *, optional: bool = False) -> Case:
    """Return a case with its masks; pass all cases of a data set through `settle` afterwards.

    Args:
        case: without masks.
        masks: their files.
        plan: how they are read.
        images: the files of its frames.
        optional: whether the masks may lie on other slices only, as those of a whole stack do.

    Raises:
        DataError: if they do not match its frames.
    """
    if set(images.paths) <= set(masks.paths):
        raise DataError(f"{images} is both the clip and its mask. Name the files of the masks instead.")
    has_several = images.reader == masks.reader == "frames" and len(masks.paths) > case.frames == 1
    if has_several and len(find_owners(images.paths, masks.paths)) == len(masks.paths):
        return join_masks(case, [masks.paths], plan)
    try:
        source, labelled, notes, by_model = _match(images, case.frames, masks, plan)
    except OtherSliceError:
        if not optional:
            raise
        return replace(case, notes=(*case.notes, _NOT_ON_SLICE))
    streams = {**case.streams, "mask": source}
    return replace(case, streams=streams, labelled=labelled, model_labelled=by_model, notes=(*case.notes, *notes))


def _match(images: Media, frames: int, masks: Media, plan: MaskPlan) -> _Match:
    video, paths = images.source(), tuple(map(str, masks.paths))
    if _are_segmentations(masks):
        return _Match(*segments_source(list(dict.fromkeys(paths)), images_of(video, frames), image_size(video), plan))
    if masks.reader == series.READER or (masks.reader == "dicom" and masks.measure().frames == 1 < frames):
        size = image_size(video)
        return _of_files(DICOM_FILES, *pair_dicom(masks, video, frames, size, sparse=plan.sparse), size, plan)
    if masks.reader == "nrrd":
        return _of_nrrd(video, frames, paths[0], plan)
    if is_one_per_frame(masks, frames):
        paths, notes = _by_name(images, frames, masks, plan)
        placed = place_volumes(paths, video, size := image_size(video))
        return _of_files(NIFTI_FILES, paths, placed._replace(notes=(*notes, *placed.notes)), size, plan)
    if masks.reader == "nifti" and (images.reader != "nifti" or min(nifti.layout(paths[0]).shape[2:]) > 1):
        return _of_volume(video, frames, paths[0], plan)
    pages = count_pages(paths[0]) if masks.reader == "frames" and len(paths) == 1 else 1
    if masks.reader == "frames" and pages == 1:
        paths, notes = _by_name(images, frames, masks, plan)
        return _Match(plan.source("frames", paths), labelled_frames(paths), notes)
    _require_count(images, frames, masks, pages if pages > 1 else masks.measure().frames)
    if pages > 1:
        return _Match(_stacked(PAGES, paths, Stack(plan.source("frames", ()), image_size(video)), plan))
    if images.reader == masks.reader and format_spec(masks.reader).located:
        paths = (*paths, str(images.paths[0]))
        format_named(masks.reader).size(*paths)  # refuses a mask at another position
    other_rate = masks.reader == "video" and _other_rates(images, masks)
    return _Match(plan.source(masks.reader, paths), notes=(_OTHER_RATE,) if other_rate else ())


def _other_rates(images: Media, masks: Media) -> str:
    """Return a sentence on the frame rates of a clip and its masks if they differ."""
    ours, theirs = masks.measure().fps, images.measure().fps
    differ = ours and theirs and abs(ours / theirs - 1) > 0.01
    return f" The masks have {ours:.4g} frames a second, the clip {theirs:.4g}." if differ else ""


def _require_count(images: Media, frames: int, masks: Media, count: int) -> None:
    """Refuse a file that holds more or fewer masks than there are frames."""
    if count == frames:
        return
    rates = _other_rates(images, masks)
    raise SettingNeededError(
        f"{masks}: {count} masks do not match the {frames} frames of {images}.{rates} Give one mask per frame; if only "
        "some are drawn, leave the others empty or save the masks as numbered images, and set "
        "dataset.mask_sparse=true.",
        "dataset.mask_sparse",
    )


def _stacked(reader: str, paths: tuple[str, ...], stack: Stack, plan: MaskPlan) -> Source:
    values = tuple(range(max(2, len(plan.classes))))
    return Source(reader=reader, paths=paths, values=values, ignore=UNLABELLED, configured=True, options=stack)


def _of_volume(video: Source, frames: int, path: str, plan: MaskPlan) -> _Match:
    """Match a NIfTI mask by its position."""
    size, shape = image_size(video), nifti.layout(path).shape
    places, across, turn, notes = on_stack(path, video, frames) or place(path, images_of(video, frames), size)
    as_stored = tuple((number, time) for number in range(shape[2]) for time in range(shape[3]))
    if (places, across, turn) == (as_stored, 2, Turn()):
        return _Match(plan.source("nifti", (path,)), notes=notes)
    stack = Stack(plan.source("nifti", ()), size, places, across, turn)
    return _Match(_stacked(SLICES, (path,), stack, plan), notes=notes)


def _of_nrrd(video: Source, frames: int, path: str, plan: MaskPlan) -> _Match:
    """Match an NRRD label map or segmentation, whose values are read like those of any other mask."""
    found, size = nrrd_storage.header(path), image_size(video)
    segments = nrrd_segments.segments(found)
    if any(segment.layer for segment in segments):
        raise DataError(
            f"The segments of {path} overlap, so their values are no classes. Give --data a folder without a "
            "manifest, in which each segmentation has the name of its clip: each segment's name is then a class."
        )
    volume = Volume(plan.source("nrrd", ()), size, placement=place_nrrd(found, video, frames, size))
    source = _stacked(VOLUME, (path,), volume, plan)
    if not segments:  # the frames between the items of a sequence were never drawn on
        has_gaps = nrrd_segments.time_axis(found) is not None and len(volume.placement.frames) < frames
        return _Match(source, tuple(sorted(volume.placement.frames)) if has_gaps else None)
    drawn = {frame: by_model for frame, _, by_model in nrrd_segments.labelled(found, volume.placement, frames)}
    labelled = None if len(drawn) == frames or plan.empty == "absent" else tuple(drawn)
    return _Match(source, labelled, by_model=tuple(frame for frame in drawn if drawn[frame]))


def _of_files(reader: str, paths: tuple[str, ...], placed: Placed, size: tuple[int, int], plan: MaskPlan) -> _Match:
    """Return masks that have a NIfTI or DICOM file for each frame."""
    stack = Stack(plan.source("frames", ()), size, placed.places, placed.across, placed.turn)
    return _Match(_stacked(reader, paths, stack, plan), labelled_frames(paths), placed.notes)


def _by_name(images: Media, frames: int, masks: Media, plan: MaskPlan) -> tuple[tuple[str, ...], tuple[Note, ...]]:
    """Return the mask file of each frame, and notes: image files are paired by name, other frames by number."""
    notes: tuple[Note, ...] = ()
    if images.reader == "frames" and frames == len(masks.paths) == 1:
        return (str(masks.paths[0]),), notes
    if images.reader == "frames":
        paths = pair(images.paths, masks.paths, str(masks), sparse=plan.sparse)
    elif are_predicted(masks.paths) and all(path.stem.isdecimal() for path in masks.paths):
        first = max(plan.first, 0)  # as predict counts
        paths, _ = by_number(masks.paths, frames, images.origin, sparse=plan.sparse, first=first)
    elif named := _by_file(images.paths, masks.paths):
        if not plan.sparse and "" in named:
            raise make_sparse_error(f"{masks}: {named.count('')} of {frames} frames have no mask. Add the masks")
        paths = named
    else:
        paths, notes = by_number(masks.paths, frames, images.origin, sparse=plan.sparse, first=plan.first)
    return paths, notes


def _by_file(files: Sequence[Path], masks: Sequence[Path]) -> tuple[str, ...]:
    """Return the mask of each frame if all masks are named after DICOM files of one frame each; else nothing."""
    frames = {name: frame for frame, path in enumerate(files) for name in (path.name, stem(path))}
    if not 1 < len({stem(path) for path in files}) == len(files):
        return ()
    found = {}
    for mask in masks:
        ends = [end for end, letter in enumerate(mask.name) if letter in "._- "]
        frame = next((frames[mask.name[:end]] for end in reversed(ends) if mask.name[:end] in frames), None)
        if frame is None or frame in found:
            return ()
        found[frame] = str(mask)
    return tuple(found.get(frame, "") for frame in range(len(files)))


def settle(cases: Sequence[Case], plan: MaskPlan | None, config: MaskConfig) -> tuple[list[Case], list[OutputSpec]]:
    """Check the masks of a data set as a whole; return its cases, and the output for masks if there are any.

    Raises:
        DataError: the masks would be misread, or segments do not fit the classes.
    """
    if plan is None:
        return list(cases), []
    new, asked = NewData.get_current(), config
    if new:
        if not new.list_classes("segmentation"):  # the masks are not used
            return list(cases), [plan.output()]
        cases, config = fit_to_model(cases, config, new)
        plan = replace(plan_masks(config), sparse=config.mask_sparse)
    cases, plan = with_classes(_counted_alike(cases), plan, config)
    cases, plan, predicted = with_model_masks(cases, plan, config)
    if len(plan.values) == 2 and not config.mask_values:
        cases = adopt_only_value(cases, plan)
    others = [case for number, case in enumerate(cases) if "mask" in case.streams and number not in predicted]
    others = [case for case in others if not is_declared_healthy(case)]
    checked = config if new and config.mask_values == new.of_run.get("mask_values") else asked
    check_masks([case for case in others if case.streams["mask"].reader != SEGMENTS], checked)
    # where frames that were not drawn have no file, an empty file was drawn
    annotated = [case for case in others if case.mask_count] if new else others
    omits = any(case.labelled is not None and _has_file_per_frame(case) for case in annotated)
    for number, case in enumerate(cases):
        if "mask" not in case.streams or is_declared_healthy(case):
            continue
        declared = (omits and _has_file_per_frame(case)) or (plan.empty == ABSENT_IN_IMAGES and _are_images(case))
        declared |= case.labelled is not None and case.streams["mask"].reader == SEGMENTS
        declared |= number in predicted or bool(case.model_labelled)  # a model has seen every frame
        if plan.empty == "unlabelled" or (plan.sparse and plan.empty != "absent" and not declared):
            areas = _measure_areas(case)
            drawn = case if areas is None else label_outlined_frames(case, areas, _find_stray_marks(case, areas))
            implied = not plan.empty and _are_images(case) and drawn.labelled != case.labelled
            by_model = tuple(filter(drawn.is_labelled, case.model_labelled))
            notes = (*drawn.notes, _EMPTY_FILES) if implied else drawn.notes
            cases[number] = replace(drawn, model_labelled=by_model, notes=notes)
        elif new and not (declared or plan.empty) and _may_be_sparse(case, new):
            cases[number] = replace(case, notes=(*case.notes, _EMPTY_SCORED))
        if _is_turned_alone(case):
            cases[number] = replace(cases[number], notes=(*cases[number].notes, _TURNED))
    return _with_shared_noted(cases), [plan.output()]


def _may_be_sparse(case: Case, new: NewData) -> bool:
    """Whether empty masks may be undrawn: those of the run were, or the object is on half of the frames at most."""
    if (drawn := _measure_areas(case)) is None or len(drawn) == case.mask_count:
        return False
    in_run = new.of_run.get("mask_sparse") or new.of_run.get("mask_empty", "").startswith("unlabel")
    return bool(in_run) or 0 < len(drawn) <= case.mask_count / 2


def _with_shared_noted(cases: Sequence[Case]) -> list[Case]:
    """Note masks that serve several patients, unless they are empty, or Segmentations, which name their own clips."""
    users: dict[tuple[str, ...], list[int]] = {}
    for number, case in enumerate(cases):
        if (source := case.streams.get("mask")) and source.reader != SEGMENTS and any(source.paths):
            users.setdefault(source.paths[:1] if source.reader == "nifti" else source.paths, []).append(number)
    shared: set[int] = set()
    for numbers in users.values():
        clips = {cases[number].streams["video"].paths for number in numbers}
        if len(clips) > 1 and len({cases[number].group_id for number in numbers}) > 1:
            shared.update(numbers if _measure_areas(cases[numbers[0]]) != {} else ())
    return [replace(case, notes=(*case.notes, _SHARED)) if n in shared else case for n, case in enumerate(cases)]


def _are_images(case: Case) -> bool:
    return "mask" in case.streams and case.streams["mask"].reader in ("frames", class_masks.READER)


def _has_file_per_frame(case: Case) -> bool:
    return _are_images(case) or ("mask" in case.streams and case.streams["mask"].reader in (NIFTI_FILES, DICOM_FILES))


def _counted_alike(cases: Sequence[Case]) -> list[Case]:
    """Where the numbers of a case's masks may count from 0 or from 1, follow the other cases if those agree."""
    if not any(has_code(case.notes, COUNTED_FROM_0.code) for case in cases):
        return list(cases)
    firsts = set()
    for case in cases:
        by_numbers = _has_file_per_frame(case) and case.streams["mask"].reader != DICOM_FILES
        if by_numbers and case.streams["video"].reader not in ("frames", series.READER) and case.frames > 1:
            files = [Path(path) for path in case.streams["mask"].paths if path]
            numbers = frame_numbers(files, case.frames, stem(Path(case.streams["video"].paths[0])))
            firsts.add(first_frame(numbers, case.frames) if numbers else None)
    known = firsts - {None}
    if not known and (new := NewData.get_current()) and new.of_run.get("mask_first_frame") in (0, 1):
        known = set(new.inherit("mask_first_frame").values())
    if len(known) != 1:
        return list(cases)
    return [_counted_from(case, known == {1}) if has_code(case.notes, COUNTED_FROM_0.code) else case for case in cases]


def _counted_from(case: Case, one: bool) -> Case:
    source = case.streams["mask"]
    paths = (*source.paths[1:], "") if one else source.paths
    return replace(
        case,
        streams={**case.streams, "mask": replace(source, paths=paths)},
        labelled=labelled_frames(paths),
        notes=tuple(note for note in case.notes if as_remark(note).code != COUNTED_FROM_0.code),
    )


def _measure_areas(case: Case) -> dict[int, int] | None:
    """Count the marked pixels of each frame that holds an object. None: unreadable masks, which are refused later."""
    areas: dict[int, int] = {}
    try:
        for frames, masks in read_in_portions(case, case.streams["mask"]):
            holds = ((masks != 0) & (masks != UNLABELLED)).any((1, 2))
            areas |= {frame: int((masks[place] != 0).sum()) for place, frame in enumerate(frames) if holds[place]}
    except DataError:
        return None
    return areas


def _find_stray_marks(case: Case, areas: dict[int, int]) -> list[int]:
    """Return the frames that hold only a speck, although the object is large in all others.

    An object that enters or leaves the view is really small. So no mark is stray if the other outlines dwindle, nor one
    at the edge of the picture.
    """
    outlines = [area for area in areas.values() if area > _SPECK]
    if not outlines or min(outlines) < max(outlines) / 4:
        return []
    specks = [frame for frame, area in areas.items() if area <= min(_SPECK, min(outlines) / 30)]
    if not specks:
        return []
    inner = read_masks(case.streams["mask"], specks, image_size(case.streams["video"]))[:, 1:-1, 1:-1]
    return [frame for frame, mask in zip(specks, inner, strict=True) if (mask != 0).sum() == areas[frame]]


def label_outlined_frames(case: Case, marked: Collection[int], strays: Collection[int]) -> Case:
    """Return a case in which the marked frames are labelled, except those that hold only a stray mark."""
    kept = tuple(frame for frame in marked if frame not in strays)
    note = Remark("note", f"{counted(len(strays), 'frame')} with only a stray mark, taken as unlabelled")
    notes = (*case.notes, note) if strays else case.notes
    return replace(case, labelled=None if len(kept) == case.frames else kept, notes=notes)


def _is_turned_alone(case: Case) -> bool:
    """Whether EXIF turns a frame and not its mask, in a way that their sizes do not betray."""
    video, masks = case.streams["video"], case.streams["mask"]
    if video.reader != "frames" or not _are_images(case) or not any(masks.paths):
        return False
    try:
        turn = frame_files.orientation(video.paths[(case.labelled or (0,))[0]])
        hidden = 1 < turn < 5 or (turn >= 5 and len(set(image_size(video))) == 1)
        return hidden and frame_files.orientation(next(filter(None, masks.paths))) == 1
    except DataError:
        return False
