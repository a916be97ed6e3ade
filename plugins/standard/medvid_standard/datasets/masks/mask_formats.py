"""Find the mask of each frame of one clip. `match_masks` chooses the method by the format of the masks.

| masks | matched to frames |
| --- | --- |
| DICOM Segmentation | by its references to the source images |
| NIfTI, NRRD, DICOM series | by position in the patient |
| an image file for each frame | by name or number: ``frame_12.png`` belongs to frame 12 |
| video, TIFF stack | in order |

A `Media` is the files of a clip or of its masks; a `Source` adds how to decode them. Both have a ``reader``, the name
of their format, where ``"frames"`` means image files. In a tuple with a mask path for each frame, ``""`` means no mask.

If the n-th stored image is not simply the mask of frame n, the source gets a special reader (`SLICES`, `PAGES`,
`VOLUME`, `NIFTI_FILES` or `DICOM_FILES`), and a `MaskStack` that tells this reader where each frame's mask is.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from medvid.faults import SettingNeededError
from medvid.media.formats import strip_media_suffix
from medvid_core.caller import spell_option
from medvid_core.data.cases import UNLABELLED, Source
from medvid_core.data.readers import image_size
from medvid_core.data.readers.formats import get_format_spec, load_format
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.mask_pairing import find_labelled_frames, make_sparse_error, pair_masks_with_frames
from medvid_standard.datasets.masks.mask_alignment import (
    MaskAlignment,
    align_nifti_mask,
    align_with_stack,
    read_frame_geometry,
)
from medvid_standard.datasets.masks.mask_files import is_one_per_frame, pair_dicom, place_volumes
from medvid_standard.datasets.masks.mask_nrrd import place_nrrd
from medvid_standard.datasets.masks.mask_numbers import pair_by_frame_number
from medvid_standard.datasets.masks.mask_segments import make_segments_source
from medvid_standard.datasets.masks.masks import MaskPlan
from medvid_standard.datasets.masks.prediction_traces import are_predicted
from medvid_standard.formats import dicom, nifti, nrrd_segments, nrrd_storage, series
from medvid_standard.formats.placed_masks import (
    DICOM_FILES,
    NIFTI_FILES,
    PAGES,
    SLICES,
    VOLUME,
    MaskStack,
    NrrdMaskVolume,
    count_pages,
)
from medvid_standard.formats.planes import InPlaneTransform

if TYPE_CHECKING:
    from medvid_standard.datasets.clips import Media

_FRAME_RATE_TOLERANCE = 0.01
_FRAME_RATE_NOTE = Remark(
    "note", "The video of masks has as many frames as its clip, but another frame rate: they are paired frame by frame."
)


class MaskMatch(NamedTuple):
    """The masks of a case, its labelled frames (None for all), warnings, and the frames that a model labelled."""

    source: Source
    labelled: tuple[int, ...] | None = None
    notes: tuple[Note, ...] = ()
    model_frames: tuple[int, ...] = ()


def match_masks(images: Media, num_frames: int, masks: Media, plan: MaskPlan) -> MaskMatch:
    """Match masks to the frames of a clip, by the method that suits their file format."""
    video = images.source()
    paths = tuple(map(str, masks.paths))
    if are_segmentations(masks):
        distinct_paths = list(dict.fromkeys(paths))
        geometries = read_frame_geometry(video, num_frames)
        source, labelled, notes = make_segments_source(distinct_paths, geometries, image_size(video), plan)
        return MaskMatch(source, labelled, notes)
    if _has_dicom_file_per_frame(masks, num_frames):
        return _match_dicom_files(video, num_frames, masks, plan)
    if masks.reader == "nrrd":
        return _match_nrrd(video, num_frames, paths[0], plan)
    if masks.reader == "nifti":
        if is_one_per_frame(masks, num_frames):
            return _match_nifti_files(images, num_frames, masks, plan)
        if images.reader != "nifti" or _has_several_slices_and_times(paths[0]):
            return _match_nifti(video, num_frames, paths[0], plan)
    if masks.reader == "frames":
        return _match_images(images, num_frames, masks, plan)
    return _match_frame_by_frame(images, num_frames, masks, plan)  # also a NIfTI cine with its NIfTI mask


def are_segmentations(masks: Media) -> bool:
    """Return whether all files are DICOM Segmentations."""
    return masks.reader in series.DICOM_READERS and all(dicom.is_segmentation(str(path)) for path in masks.paths)


def _has_dicom_file_per_frame(masks: Media, num_frames: int) -> bool:
    """Return whether masks are a DICOM series, or a single DICOM image for a longer clip."""
    if masks.reader == series.READER:
        return True
    return masks.reader == "dicom" and masks.read_header().frames == 1 and num_frames > 1


def _has_several_slices_and_times(nifti_path: str) -> bool:
    num_slices, num_times = nifti.read_geometry(nifti_path).shape[2:]
    return num_slices > 1 and num_times > 1


def _match_dicom_files(video: Source, num_frames: int, masks: Media, plan: MaskPlan) -> MaskMatch:
    """Match masks that are ordinary DICOM images."""
    size = image_size(video)
    paths, alignment = pair_dicom(masks, video, num_frames, size, sparse=plan.sparse)
    return _match_files(DICOM_FILES, paths, alignment, size, plan)


def _match_nifti_files(images: Media, num_frames: int, masks: Media, plan: MaskPlan) -> MaskMatch:
    """Match NIfTI masks that hold one time point each."""
    video = images.source()
    paths, pairing_notes = _pair_by_name(images, num_frames, masks, plan)
    size = image_size(video)
    alignment = place_volumes(paths, video, size)
    alignment = alignment._replace(notes=(*pairing_notes, *alignment.notes))
    return _match_files(NIFTI_FILES, paths, alignment, size, plan)


def _match_images(images: Media, num_frames: int, masks: Media, plan: MaskPlan) -> MaskMatch:
    """Match masks in image files: one file for each labelled frame, or one TIFF stack with a page for each frame."""
    paths = tuple(map(str, masks.paths))
    num_pages = count_pages(paths[0]) if len(paths) == 1 else 1
    if num_pages == 1:
        paths, notes = _pair_by_name(images, num_frames, masks, plan)
        return MaskMatch(plan.source("frames", paths), find_labelled_frames(paths), notes)
    _require_count(images, num_frames, masks, num_pages)
    stack = MaskStack(plan.source("frames", paths=()), image_size(images.source()))
    return MaskMatch(_make_stack_source(PAGES, paths, stack, plan))


def _match_frame_by_frame(images: Media, num_frames: int, masks: Media, plan: MaskPlan) -> MaskMatch:
    """Match a file that holds one mask for each frame in the same order, such as a video."""
    _require_count(images, num_frames, masks, masks.read_header().frames)
    paths = tuple(map(str, masks.paths))
    have_positions = images.reader == masks.reader and get_format_spec(masks.reader).located
    if have_positions:  # the reader then aligns the mask with the clip, which it gets as a further path
        paths = (*paths, str(images.paths[0]))
        load_format(masks.reader).size(*paths)  # raises if the mask is at another position
    has_other_rate = masks.reader == "video" and _describe_rate_mismatch(images, masks)
    notes = (_FRAME_RATE_NOTE,) if has_other_rate else ()
    return MaskMatch(plan.source(masks.reader, paths), notes=notes)


def _match_nifti(video: Source, num_frames: int, path: str, plan: MaskPlan) -> MaskMatch:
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
        return MaskMatch(plan.source("nifti", (path,)), notes=notes)
    stack = MaskStack(plan.source("nifti", paths=()), size, positions, depth_axis, transform)
    return MaskMatch(_make_stack_source(SLICES, (path,), stack, plan), notes=notes)


def _match_nrrd(video: Source, num_frames: int, path: str, plan: MaskPlan) -> MaskMatch:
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
    volume = NrrdMaskVolume(plan.source("nrrd", paths=()), size, placement=place_nrrd(header, video, num_frames, size))
    source = _make_stack_source(VOLUME, (path,), volume, plan)
    if segments:
        return _match_nrrd_segments(source, header, volume.placement, num_frames, plan)
    is_sequence = nrrd_segments.time_axis(header) is not None  # it has a time axis, and may skip frames
    if is_sequence and len(volume.placement.frames) < num_frames:
        return MaskMatch(source, labelled=tuple(sorted(volume.placement.frames)))
    return MaskMatch(source)


def _match_nrrd_segments(
    source: Source, header: nrrd_storage.NrrdHeader, placement: nrrd_segments.Placement, num_frames: int, plan: MaskPlan
) -> MaskMatch:
    """Find the frames that an NRRD segmentation labels, and those of them that a model predicted."""
    is_predicted_by_frame = {
        frame: is_predicted
        for frame, _, is_predicted in nrrd_segments.iter_labelled_frames(header, placement, num_frames)
    }
    are_all_labelled = len(is_predicted_by_frame) == num_frames or plan.empty_meaning == "absent"
    labelled = None if are_all_labelled else tuple(is_predicted_by_frame)
    model_frames = tuple(frame for frame, is_predicted in is_predicted_by_frame.items() if is_predicted)
    return MaskMatch(source, labelled, model_frames=model_frames)


def _match_files(
    reader: str, paths: tuple[str, ...], alignment: MaskAlignment, size: tuple[int, int], plan: MaskPlan
) -> MaskMatch:
    """Return masks that have a NIfTI or DICOM file for each frame."""
    stack = MaskStack(
        plan.source("frames", paths=()), size, alignment.slice_time_indices, alignment.depth_axis, alignment.turn
    )
    return MaskMatch(_make_stack_source(reader, paths, stack, plan), find_labelled_frames(paths), alignment.notes)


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
        frame = _find_named_frame(mask.name, frame_by_name)
        if frame is None or frame in mask_by_frame:
            return ()
        mask_by_frame[frame] = str(mask)
    return tuple(mask_by_frame.get(frame, "") for frame in range(len(files)))


def _find_named_frame(mask_name: str, frame_by_name: Mapping[str, int]) -> int | None:
    """Return the frame named by the longest prefix of a mask's name: ``IM3_gt.png`` tries ``IM3_gt``, then ``IM3``."""
    prefixes = [mask_name[:end] for end, letter in enumerate(mask_name) if letter in "._- "]
    for prefix in reversed(prefixes):
        if prefix in frame_by_name:
            return frame_by_name[prefix]
    return None


def _make_stack_source(reader: str, paths: tuple[str, ...], stack: MaskStack, plan: MaskPlan) -> Source:
    """Return a source that yields class indices, for masks that ``stack`` locates in their files and decodes."""
    values = tuple(range(max(2, len(plan.classes))))
    return Source(reader=reader, paths=paths, values=values, ignore=UNLABELLED, configured=True, options=stack)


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


def _describe_rate_mismatch(images: Media, masks: Media) -> str:
    """Return a sentence on the frame rates of a clip and its masks if they differ."""
    mask_fps = masks.read_header().fps
    clip_fps = images.read_header().fps
    are_different = mask_fps and clip_fps and abs(mask_fps / clip_fps - 1) > _FRAME_RATE_TOLERANCE
    return f" The masks have {mask_fps:.4g} frames a second, the clip {clip_fps:.4g}." if are_different else ""
