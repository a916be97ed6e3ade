"""Masks with one NIfTI or DICOM file per frame, such as the annotations of end diastole and end systole in MR."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from medvid_core.data.cases import Source
from medvid_core.errors import DataError
from medvid_standard.datasets.mask_pairing import make_sparse_error, parse_frame_numbers
from medvid_standard.datasets.masks.mask_alignment import (
    MaskAlignment,
    OtherSliceError,
    align_nifti_mask,
    align_with_stack,
    read_frame_geometry,
)
from medvid_standard.formats import dicom, nifti, series
from medvid_standard.formats.planes import InPlaneTransform, find_alignment

if TYPE_CHECKING:
    from medvid_standard.datasets.clips import Media

_TRIGGER_TIME_WARNING = "The masks have other trigger times than the frames of their clip: they are paired in order."


def is_one_per_frame(masks: Media, num_frames: int = 0) -> bool:
    """Return whether NIfTI masks hold one time point each: there are several, or one that is named after its frame."""
    if masks.reader != "nifti":
        return False
    if len(masks.paths) > 1:
        return True
    num_slices, num_times = nifti.read_geometry(str(masks.paths[0])).shape[2:]
    may_cover_whole_clip = num_times != 1 or num_frames in (1, num_slices)
    return bool(parse_frame_numbers(masks.paths)) and not may_cover_whole_clip


def place_volumes(paths: Sequence[str], video: Source, size: tuple[int, int]) -> MaskAlignment:
    """Find the slice of a clip in NIfTI masks of one time each.

    Args:
        paths: the mask of each frame; empty for a frame without one.
        video: the clip.
        size: height and width of its frames.

    Raises:
        DataError: a mask holds several times or lies elsewhere, or the masks differ in their geometry.
    """
    path_by_placement: dict[MaskAlignment, str] = {}
    for path, image in zip(paths, read_frame_geometry(video, len(paths)), strict=True):
        if not path:
            continue
        times = nifti.read_geometry(path).shape[3]
        if times > 1:
            raise DataError(f"The mask {path} holds {times} times. Give one file for all frames, or one for each.")
        single_frame = image._replace(
            frame_number=1, frames=1
        )  # each mask is aligned as if its frame were a whole clip
        placement = align_with_stack(path, video, 1) or align_nifti_mask(path, [single_frame], size)
        path_by_placement.setdefault(placement, path)
    if len(path_by_placement) > 1:
        first, second, *_ = path_by_placement.values()
        raise DataError(f"The masks {first} and {second} differ in extent or orientation. Save both in the clip's.")
    (placement,) = path_by_placement
    return placement._replace(slice_time_indices=placement.slice_time_indices * len(paths))


def pair_dicom(
    masks: Media, video: Source, num_frames: int, size: tuple[int, int], *, sparse: bool
) -> tuple[tuple[str, ...], MaskAlignment]:
    """Pair masks that are ordinary DICOM images with the frames of a clip: by trigger time, or else in order.

    Returns:
        The file of each frame's mask, empty for a frame without one; and the alignment of the masks with the frames.

    Raises:
        DataError: they lie elsewhere, or it is unknown which frames they belong to.
    """
    notes = masks.notes
    mask_frames = series.list_frames_metadata(masks.source())
    masks.read_header()  # raises if the masks are unreadable
    video_frames = series.list_frames_metadata(video) if video.reader in series.DICOM_READERS else ()
    frame_by_time = {
        frame.trigger_ms: number for number, frame in enumerate(video_frames) if frame.trigger_ms is not None
    }
    mask_by_frame = {frame_by_time[mask.trigger_ms]: mask for mask in mask_frames if mask.trigger_ms in frame_by_time}
    turn = _find_orientation(masks, video, num_frames, size)
    are_matched_by_time = len(frame_by_time) >= num_frames and len(mask_by_frame) >= len(mask_frames)
    if not are_matched_by_time:
        if len(mask_frames) != num_frames:
            raise DataError(
                f"{masks}: {len(mask_frames)} masks do not match the {num_frames} frames of their clip. Give one mask "
                "per frame, or give each the TriggerTime of its frame."
            )
        if len(frame_by_time) == num_frames and any(mask.trigger_ms for mask in mask_frames):
            notes += (_TRIGGER_TIME_WARNING,)
        mask_by_frame = dict(enumerate(mask_frames))
    if len(mask_by_frame) < num_frames and not sparse:
        raise make_sparse_error(
            f"{masks}: {num_frames - len(mask_by_frame)} of {num_frames} frames have no mask. Add the masks"
        )
    paths = tuple(mask_by_frame[frame].path if frame in mask_by_frame else "" for frame in range(num_frames))
    # (slice, time) of each mask within its file
    positions = tuple((0, mask_by_frame[frame].stored if frame in mask_by_frame else 0) for frame in range(num_frames))
    return paths, MaskAlignment(positions, turn=turn, notes=notes)


def _find_orientation(masks: Media, video: Source, num_frames: int, size: tuple[int, int]) -> InPlaneTransform:
    """Return the flip or rotation that aligns DICOM masks with their clip; the identity without image planes."""
    plane = read_frame_geometry(video, num_frames)[0].plane
    mask_plane = read_frame_geometry(masks.source(), len(masks.paths))[0].plane
    if plane is None or mask_plane is None:
        return InPlaneTransform()
    mask_size = dicom.size(str(masks.paths[0]))
    if not plane.contains_image(mask_plane, mask_size):
        raise OtherSliceError(f"The masks {masks} lie on another slice than their clip, by the headers of both.")
    turn = find_alignment(plane.map_pixels_of(mask_plane)[:2], mask_size, size)
    if turn is None:
        raise DataError(f"The masks {masks} do not lie where their clip does. Export them with the clip's geometry.")
    return turn
