"""Masks in one NIfTI or DICOM file for each frame, such as the stacks drawn at end diastole and end systole in MR."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from medvid_core.data.cases import Source
from medvid_core.errors import DataError
from medvid_standard.datasets.folders import called_frame, make_sparse_error
from medvid_standard.datasets.masks.mask_places import OtherSliceError, Placed, images_of, on_stack, place
from medvid_standard.formats import dicom, nifti, series
from medvid_standard.formats.planes import Turn, turn_between

if TYPE_CHECKING:
    from medvid_standard.datasets.clips import Media

_OTHER_TIMES = "the masks have other trigger times than the frames of their clip: they are paired in order"


def is_one_per_frame(masks: Media, frames: int = 0) -> bool:
    """Whether NIfTI masks hold one time each: they are several, or one is named after its frame among so many."""
    if masks.reader != "nifti" or len(masks.paths) > 1:
        return masks.reader == "nifti"
    slices, times = nifti.layout(str(masks.paths[0])).shape[2:]
    return bool(called_frame(masks.paths)) and times == 1 and frames not in (1, slices)


def place_volumes(paths: Sequence[str], video: Source, size: tuple[int, int]) -> Placed:
    """Find the slice of a clip in NIfTI masks of one time each.

    Args:
        paths: the mask of each frame; empty for a frame without one.
        video: the clip.
        size: height and width of its frames.

    Raises:
        DataError: a mask holds several times or lies elsewhere, or the masks differ in their geometry.
    """
    found: dict[Placed, str] = {}
    for path, image in zip(paths, images_of(video, len(paths)), strict=True):
        if path and (times := nifti.layout(path).shape[3]) > 1:
            raise DataError(f"The mask {path} holds {times} times. Give one file for all frames, or one for each.")
        if path:
            found.setdefault(on_stack(path, video, 1) or place(path, [image._replace(number=1, frames=1)], size), path)
    if len(found) > 1:
        one, other, *_ = found.values()
        raise DataError(f"The masks {one} and {other} differ in extent or orientation. Save both in the clip's.")
    (placed,) = found
    return placed._replace(places=placed.places * len(paths))


def pair_dicom(
    masks: Media, video: Source, frames: int, size: tuple[int, int], *, sparse: bool
) -> tuple[tuple[str, ...], Placed]:
    """Pair masks that are ordinary DICOM images with the frames of a clip: by trigger time, or else in order.

    Returns:
        The file of each frame's mask, empty for a frame without one; and how the masks lie on the frames.

    Raises:
        DataError: they lie elsewhere, or it is unknown which frames they belong to.
    """
    notes, drawn = masks.notes, series.frames_of(masks.source())
    masks.measure()
    timed = series.frames_of(video) if video.reader in series.DICOM_READERS else ()
    times = {frame.trigger_ms: number for number, frame in enumerate(timed) if frame.trigger_ms is not None}
    chosen = {times[mask.trigger_ms]: mask for mask in drawn if mask.trigger_ms in times}
    turn = _turn(masks, video, frames, size)
    if len(times) < frames or len(chosen) < len(drawn):
        if len(drawn) != frames:
            raise DataError(
                f"{masks}: {len(drawn)} masks do not match the {frames} frames of their clip. Give one mask per frame, "
                "or give each the TriggerTime of its frame."
            )
        notes += (_OTHER_TIMES,) if len(times) == frames and any(mask.trigger_ms for mask in drawn) else ()
        chosen = dict(enumerate(drawn))
    if len(chosen) < frames and not sparse:
        raise make_sparse_error(f"{masks}: {frames - len(chosen)} of {frames} frames have no mask. Add the masks")
    paths = tuple(chosen[frame].path if frame in chosen else "" for frame in range(frames))
    places = tuple((0, chosen[frame].stored if frame in chosen else 0) for frame in range(frames))
    return paths, Placed(places, turn=turn, notes=notes)


def _turn(masks: Media, video: Source, frames: int, size: tuple[int, int]) -> Turn:
    """Return what lays DICOM masks on their clip: by their planes, or pixel on pixel without them."""
    plane, own = images_of(video, frames)[0].plane, images_of(masks.source(), len(masks.paths))[0].plane
    if plane is None or own is None:
        return Turn()
    own_size = dicom.size(str(masks.paths[0]))
    if not plane.holds(own, own_size):
        raise OtherSliceError(f"The masks {masks} lie on another slice than their clip, by the headers of both.")
    turn = turn_between(plane.steps_of(own)[:2], own_size, size)
    if turn is None:
        raise DataError(f"The masks {masks} do not lie where their clip does. Export them with the clip's geometry.")
    return turn
