"""Inspect the masks that a case already has: their file format, their areas, and signs of mistakes.

The mistakes are a stray click in an otherwise empty mask, frames that EXIF rotates without their masks, and the same
mask files given to several patients.
"""

from collections.abc import Sequence
from dataclasses import replace

from medvid.media import frames as frame_files
from medvid_core.data.cases import UNLABELLED, Case
from medvid_core.data.readers import image_size, read_masks
from medvid_core.errors import DataError
from medvid_standard.datasets.masks.masks import read_mask_chunks
from medvid_standard.formats import class_masks
from medvid_standard.formats.placed_masks import DICOM_FILES, NIFTI_FILES, SEGMENTS

_MAX_SPECK_PIXELS = 8  # a speck is a mark too small to be an outline
_MIN_OUTLINE_TO_SPECK_RATIO = 30  # of their areas
_MAX_OUTLINE_AREA_RATIO = 4  # of the largest outline in a clip to the smallest, for specks to count as stray
_SHARED_MASKS_WARNING = "Clips of different patients have the very same mask files: give each clip its own."


def has_image_masks(case: Case) -> bool:
    """Return whether the masks of a case are image files."""
    return "mask" in case.streams and case.streams["mask"].reader in ("frames", class_masks.READER)


def has_file_per_frame(case: Case) -> bool:
    """Return whether each mask of a case is a file of its own: an image, a NIfTI file or a DICOM file."""
    return has_image_masks(case) or (
        "mask" in case.streams and case.streams["mask"].reader in (NIFTI_FILES, DICOM_FILES)
    )


def measure_areas(case: Case) -> dict[int, int] | None:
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


def find_stray_marks(case: Case, areas: dict[int, int]) -> list[int]:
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


def has_exif_mismatch(case: Case) -> bool:
    """Return whether EXIF rotates or flips a frame but not its mask, in a way that keeps their sizes equal."""
    video = case.streams["video"]
    masks = case.streams["mask"]
    if video.reader != "frames" or not has_image_masks(case) or not any(masks.paths):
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


def add_shared_mask_warnings(cases: Sequence[Case]) -> list[Case]:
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
            are_empty = measure_areas(cases[indices[0]]) == {}
            if not are_empty:
                sharing_cases.update(indices)
    return [
        replace(case, notes=(*case.notes, _SHARED_MASKS_WARNING)) if index in sharing_cases else case
        for index, case in enumerate(cases)
    ]
