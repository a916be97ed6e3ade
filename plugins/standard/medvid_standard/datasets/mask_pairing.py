"""Pair the mask files of a video with its frame files, by their names.

`pair_masks_with_frames` uses the first of these keys under which some mask matches a frame:

| key | frame | mask |
| --- | --- | --- |
| the name without its ending | ``img_007.png`` | ``img_007.tif`` |
| the number after the word "frame" | ``frame7_cam2.png`` | ``mask_frame7.png`` |
| else the last number that differs between the files | ``img_007_ch0.png`` | ``mask7.png`` |
| all numbers together | ``rec2_007.png`` | ``mask_2_7.png`` |
"""

import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from medvid.faults import SettingNeededError
from medvid.media.frames import SUFFIXES
from medvid.system.file_names import DIGITS
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.folders import list_files

_FRAME_NUMBER = re.compile(r"(?<![a-z])(?:frames?|frm)[-_ =]?([0-9]+)(?!\.?[0-9])", re.IGNORECASE)
"""Captures the 7 in ``frame7``, ``Frames_7`` or ``frm=7``, and nothing in ``keyframe7`` or ``frame7.5``."""

_PathByKey = dict[Any, Path]
"""Files by one of the keys in the table above."""


def pair_with_folder(frames: Sequence[Path], mask_folder: Path, *, sparse: bool = True) -> tuple[str, ...]:
    """Return the mask of each frame (see `pair_masks_with_frames`) from a folder of masks, which need not exist."""
    masks = list_files(mask_folder, SUFFIXES) if mask_folder.is_dir() else []
    return pair_masks_with_frames(frames, masks, location=str(mask_folder), sparse=sparse)


def pair_masks_with_frames(
    frames: Sequence[Path], masks: Sequence[Path], location: str, *, sparse: bool
) -> tuple[str, ...]:
    """Find the mask of each frame by the names of the files; see the table at the top.

    If one of the two counts from 0 and the other from 1, equally many masks and frames are matched in order.

    Args:
        frames: the frame files.
        masks: the mask files.
        location: the case, for the error message.
        sparse: whether a frame may lack a mask.

    Returns:
        One path per frame, ``""`` for a frame without a mask.

    Raises:
        DataError: if a mask matches no frame, or a frame lacks one although ``sparse`` is off.
    """
    frame_by_key, mask_by_key = _index_by_shared_key(frames, masks)
    unmatched_masks = [path for key, path in mask_by_key.items() if key not in frame_by_key]
    if unmatched_masks:
        offset = _find_numbering_offset(frames, masks)
        if offset and len(masks) == len(frames):
            return _pair_with_offset(frames, masks, offset)
        raise DataError(f"{location}: {_explain_unmatched(unmatched_masks, masks, len(frames), offset)}")
    mask_per_frame = tuple(str(mask_by_key[key]) if key in mask_by_key else "" for key in frame_by_key)
    if not sparse and "" in mask_per_frame:
        raise make_sparse_error(
            f"{location}: {mask_per_frame.count('')} of {len(frames)} frames have no mask, first "
            f"{frames[mask_per_frame.index('')].name}. Add the masks, or remove the frames"
        )
    return mask_per_frame


def make_sparse_error(message: str) -> SettingNeededError:
    """Return the error for frames without a mask. ``message`` ends with advice, to which one more option is added."""
    setting = "dataset.mask_sparse"
    return SettingNeededError(f"{message}, or set {setting}=true if only some frames are annotated.", setting)


def find_labelled_frames(masks: Sequence[str]) -> tuple[int, ...] | None:
    """Return the indices of the frames that have a mask file, or None if all have one."""
    return None if all(masks) else tuple(index for index, path in enumerate(masks) if path)


def _index_by_shared_key(frames: Sequence[Path], masks: Sequence[Path]) -> tuple[_PathByKey, _PathByKey]:
    """Index frames and masks by the first key under which some match: the stem, one number, or all numbers."""
    frame_by_stem = _index_by_stem(frames)
    mask_by_stem = _index_by_stem(masks)
    if frame_by_stem.keys() & mask_by_stem.keys():
        return frame_by_stem, mask_by_stem
    frame_by_number = _index_by_number(frames, counterparts=masks)
    mask_by_number = _index_by_number(masks, counterparts=frames)
    if frame_by_number.keys() & mask_by_number.keys():
        return frame_by_number, mask_by_number
    # In a folder of several recordings, no single number identifies a file.
    frame_by_numbers = _index_by_all_numbers(frames)
    mask_by_numbers = _index_by_all_numbers(masks)
    if frame_by_numbers.keys() & mask_by_numbers.keys():
        return frame_by_numbers, mask_by_numbers
    return frame_by_stem, mask_by_stem


def _index_by_stem(paths: Sequence[Path]) -> dict[str, Path]:
    """Map names without the ending to files.

    Raises:
        DataError: if two files differ only in their ending.
    """
    path_by_stem: dict[str, Path] = {}
    for path in paths:
        if path.stem in path_by_stem:
            raise DataError(
                f"{path_by_stem[path.stem]} and {path.name} differ only in their ending. Remove one of them."
            )
        path_by_stem[path.stem] = path
    return path_by_stem


def _index_by_number(paths: Sequence[Path], counterparts: Sequence[Path]) -> dict[int, Path]:
    """Map the frame number in each file name to its file; empty if no number tells the files apart.

    ``counterparts`` are the frames if ``paths`` are masks, and vice versa.
    """
    if _is_numbered_after_word_frame(paths, counterparts):
        frame_numbers = parse_frame_numbers(paths)
        are_unique = len(set(frame_numbers)) == len(paths)
        return dict(zip(frame_numbers, paths, strict=True)) if are_unique else {}
    position = _find_counter_position(paths, counterparts)
    if position is None:
        return {}
    return {int(DIGITS.findall(path.stem)[position]): path for path in paths}


def _is_numbered_after_word_frame(paths: Sequence[Path], counterparts: Sequence[Path]) -> bool:
    """Whether the number after the word "frame" counts these files. In ``frame1_001``, ``frame1_002`` it does not."""
    frame_numbers = parse_frame_numbers(paths)
    if not frame_numbers:
        return False
    if len(set(frame_numbers)) > 1:
        return True
    # It is the same in all names. It may still count, as for the one mask ``frame7.png`` of many frames.
    is_constant_in_counterparts = len(set(parse_frame_numbers(counterparts))) == 1
    return len(paths) < len(counterparts) and not is_constant_in_counterparts


def parse_frame_numbers(paths: Sequence[Path]) -> list[int]:
    """Return the number that follows the word "frame" in each file name; empty unless all have exactly one."""
    matches = [_FRAME_NUMBER.findall(path.stem) for path in paths]
    if any(len(numbers) != 1 for numbers in matches):
        return []
    return [int(numbers[0]) for numbers in matches]


def _find_counter_position(paths: Sequence[Path], counterparts: Sequence[Path]) -> int | None:
    """Return which number of the names counts the frames, as a negative index: -2 for ``img3_ch0``, ``img4_ch0``.

    A single name with several numbers does not show that. Its counterparts do, if they have as many numbers.
    """
    numbers_per_file = [DIGITS.findall(path.stem) for path in paths]
    is_single_ambiguous_file = len(paths) == 1 and len(numbers_per_file[0]) > 1
    if is_single_ambiguous_file and len(counterparts) > 1:
        numbers_per_counterpart = [DIGITS.findall(path.stem) for path in counterparts]
        if len(numbers_per_counterpart[0]) != len(numbers_per_file[0]):
            return None
        numbers_per_file = numbers_per_counterpart
    num_positions = min(map(len, numbers_per_file), default=0)
    for position in range(-1, -num_positions - 1, -1):
        values = {int(numbers[position]) for numbers in numbers_per_file}
        if len(values) == len(numbers_per_file):
            return position
    return None


def _index_by_all_numbers(paths: Sequence[Path]) -> dict[str, Path]:
    """Map all the numbers of each name to its file; empty unless they distinguish the files."""
    by_numbers = {" ".join(str(int(digits)) for digits in DIGITS.findall(path.stem)): path for path in paths}
    return by_numbers if len(by_numbers) == len(paths) and "" not in by_numbers else {}


def _find_numbering_offset(frames: Sequence[Path], masks: Sequence[Path]) -> int:
    """Return what to add to the numbers of the masks so that each matches a frame.

    That is 1 if masks count from 0 and frames from 1, and -1 if it is the other way round. It is 0 if neither helps.
    """
    frame_numbers = set(_index_by_number(frames, counterparts=masks))
    mask_numbers = set(_index_by_number(masks, counterparts=frames))
    if not frame_numbers or not mask_numbers:
        return 0
    first_frame = min(frame_numbers)
    first_mask = min(mask_numbers)
    if {first_frame, first_mask} != {0, 1}:
        return 0
    offset = first_frame - first_mask
    do_all_match = all(number + offset in frame_numbers for number in mask_numbers)
    return offset if do_all_match else 0


def _pair_with_offset(frames: Sequence[Path], masks: Sequence[Path], offset: int) -> tuple[str, ...]:
    """Return the mask of each frame, where a frame's number is that of its mask plus ``offset``."""
    mask_by_number = _index_by_number(masks, counterparts=frames)
    frame_by_number = _index_by_number(frames, counterparts=masks)
    return tuple(str(mask_by_number[number - offset]) for number in frame_by_number)


def _explain_unmatched(unmatched_masks: Sequence[Path], masks: Sequence[Path], num_frames: int, offset: int) -> str:
    """Return the error message for masks that match no frame. For ``offset``, see `_find_numbering_offset`."""
    mask_numbers = parse_frame_numbers(masks)
    if len(mask_numbers) > len(set(mask_numbers)):
        repeated_number = Counter(mask_numbers).most_common(1)[0][0]
        return f"the frame numbers of the masks repeat: frame {repeated_number} has several. Merge them."
    first_frame_number = 1 if offset > 0 else 0
    remedy = f"number the masks from {first_frame_number}, as the frames are" if offset else "remove these masks"
    return (
        f"{len(unmatched_masks)} of {len(masks)} masks match none of the {num_frames} frames, first "
        f"{join_truncated([path.name for path in unmatched_masks], 3)}. "
        f"Give mask and frame files the same names (except the ending), or {remedy}."
    )
