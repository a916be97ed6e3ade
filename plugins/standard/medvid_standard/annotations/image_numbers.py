"""Convert the numbers in the names of annotated images, such as ``scan_000012.png``, to frame indices from 0.

The names may count from 0 or from 1. The first of these that is known decides:

1. the setting ``dataset.mask_first_frame``;
2. the only choice that fits the numbers and the length of this video;
3. the choice that fits the other videos;
4. the setting of the training run, when a trained model is tested.

Otherwise they count from 0, with a note.
"""

import re
from collections.abc import Sequence
from dataclasses import replace

from medvid.cohort.new_data import NewData
from medvid_core.data.cases import Case
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.annotations.names import AnnotationMatch
from medvid_standard.annotations.video_finder import split_path
from medvid_standard.datasets.masks import mask_numbers

_CVAT_FRAME = re.compile(r"frame_[0-9]{6}")


def resolve_frame_numbers(
    matches: Sequence[AnnotationMatch], case: Case, configured_first: int, default_first: int | None
) -> list[AnnotationMatch]:
    """Return the matches of one video, with frame indices in place of the numbers in their image names.

    Args:
        matches: the annotations of the video.
        case: the video.
        configured_first: ``dataset.mask_first_frame``; -1 if it is not set.
        default_first: the number of the first frame in the other videos; None if it is unknown.

    Raises:
        DataError: if the images may be every Nth frame, renumbered.
    """
    if configured_first >= 0:
        return _subtract_first_number(matches, configured_first)

    first_number = detect_first_number(matches, case)
    if first_number is None:
        first_number = default_first
    annotated_matches = [match for match in matches if match.is_frame_from_name and not match.annotation.is_blank]
    if not annotated_matches:
        return _subtract_first_number(matches, first_number or 0)

    if first_number is None and (new_data := NewData.get_current()):
        first_number = new_data.inherit("mask_first_frame").get("mask_first_frame")
    numbers = {match.frame or 0 for match in matches if match.is_frame_from_name}
    _reject_renumbered_images(annotated_matches, case, numbers, first_number)
    notes = (mask_numbers.COUNTED_FROM_0,) if first_number is None else ()
    return _subtract_first_number(matches, first_number or 0, notes)


def detect_first_number(matches: Sequence[AnnotationMatch], case: Case) -> int | None:
    """Return 0 or 1 if only counting from there fits the names of the images of one video; else None."""
    numbers = [match.frame for match in matches if match.is_frame_from_name and match.frame is not None]
    return mask_numbers.infer_first_frame(numbers, case.frames) if numbers else None


def _subtract_first_number(
    matches: Sequence[AnnotationMatch], first_number: int, notes: tuple[Note, ...] = ()
) -> list[AnnotationMatch]:
    """Shift the frames that come from image names so that they count from 0, and add ``notes`` to those matches."""
    resolved = []
    for match in matches:
        if match.is_frame_from_name and match.frame is not None:
            resolved.append(replace(match, frame=match.frame - first_number, notes=(*match.notes, *notes)))
        else:
            resolved.append(match)
    return resolved


def _reject_renumbered_images(
    matches: Sequence[AnnotationMatch], case: Case, numbers: set[int], first_number: int | None
) -> None:
    """Raise a `DataError` if the numbers of a video's images may count the saved images, and not its frames."""
    has_cvat_names = all(_CVAT_FRAME.fullmatch(split_path(match.annotation.image)[-1]) for match in matches)
    are_cvat_frame_numbers = has_cvat_names and first_number == 0
    if mask_numbers.may_be_renumbered(numbers, case.frames) and not are_cvat_frame_numbers:
        raise DataError(
            f"{matches[0].file}: {matches[0].annotation.image} and the other images are numbered without a "
            f"gap, and are too few to be the frames of {case.case_id}. If only every Nth frame was saved, put "
            "the images beside the video. If they are its first frames, set "
            f"dataset.mask_first_frame={min(numbers)}."
        )
