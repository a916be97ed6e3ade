"""Match mask files to the frames of a video by the numbers in their names.

The masks ``patient3_frame04.png`` and ``patient3_frame11.png`` belong to frames 4 and 11, or to 3 and 10 if their
numbers count from 1. `infer_frame_numbers` decides which number in a name is the frame, `infer_first_frame` where the
count starts, and `pair_by_frame_number` uses both. As many masks as there are frames are simply paired in order.
"""

import itertools
import re
from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path

from medvid.media.formats import strip_media_suffix
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.mask_pairing import make_sparse_error, parse_frame_numbers

COUNTED_FROM_0 = Remark(
    "guess",
    "The numbers of the masks may count frames from 0 or from 1, and are taken to count from 0: say which with "
    "dataset.mask_first_frame=0 or 1.",
    code="counted_from_0",
)
_GAPS_WARNING = Remark(
    "guess",
    "There are as many masks as frames, but the numbers in their names have gaps: they are paired in order, which is "
    "wrong if a mask is missing and another is left over. Name each mask after the number of its frame.",
)
_RENUMBERED_WARNING = Remark(
    "guess",
    "The masks are numbered without a gap and end in the first half of their clip. If they are its first frames, set "
    "dataset.mask_first_frame=0 or 1; if only every Nth frame was annotated, name each mask after the number of its "
    "frame.",
)
_UNNUMBERED_WARNING = (
    "The names of the masks hold no frame number: they are paired with the frames in the order of their names."
)
_NUMBER = re.compile(r"[0-9]+")
_DECIMAL = re.compile(r"[0-9]+\.[0-9]+")
# A cardiac view, such as 2CH or A4C, or a numbered patient, such as patient3 or sub-07.
_VIEW_OR_PATIENT = re.compile(
    r"(?<![a-z0-9])(?:a?[2-5]ch?(?![a-z0-9])|(?:patient|subject|case|pat|pt|sub|p)[-_ ]?[0-9]+)", re.IGNORECASE
)


def infer_frame_numbers(masks: Sequence[Path], num_frames: int, clip: str) -> list[int] | None:
    """Return the frame number in each mask's name; None if there is none, or it is unclear which number it is.

    Numbers are ignored if they belong to the name of the ``clip`` at the start of all names, or to a view or patient
    that all share, as in ``patient3_2CH_ED``. `_choose_numbers` has the rules for the remaining numbers.

    Raises:
        DataError: two masks have the number of one frame.
    """
    if len(masks) > 1 and _read_timestamps(masks) is not None:
        return None
    numbers = _choose_numbers(masks, num_frames, clip)
    if numbers is None:
        return None
    number, count = Counter(numbers).most_common(1)[0]
    if count > 1:
        duplicates = [path.name for path, mask_number in zip(masks, numbers, strict=True) if mask_number == number]
        raise DataError(
            f"{masks[0].parent}: the frame numbers of the masks repeat: "
            f"{join_truncated(duplicates, 3)} all belong to frame {number}. "
            "Merge the masks of each frame into one file, with one value for each class."
        )
    return numbers


def _read_timestamps(masks: Sequence[Path]) -> list[float] | None:
    """Return the last decimal number in each name, such as 1.25 for ``t_1.25.png``, if all have a different one."""
    decimals = [_DECIMAL.findall(path.stem) for path in masks]
    if not all(decimals):
        return None
    timestamps = [matches[-1] for matches in decimals]
    return [float(text) for text in timestamps] if len(set(timestamps)) == len(masks) else None


def _strip_shared_words(masks: Sequence[Path], clip: str) -> list[str]:
    """Return the names of masks without the clip's name, view and patient, provided that all names have the same."""
    names = [path.stem for path in masks]
    if not clip.isdigit() and all(re.match(rf"{re.escape(clip)}[-_. ]", name) for name in names):
        names = [name.removeprefix(clip) for name in names]
    if len({tuple(_VIEW_OR_PATIENT.findall(name)) for name in names}) == 1:
        names = [_VIEW_OR_PATIENT.sub("", name) for name in names]
    return names


def _choose_numbers(masks: Sequence[Path], num_frames: int, clip: str) -> list[int] | None:
    """Return the likeliest frame number of each mask. The result may hold repeats, which the caller reports.

    The numbers in the names form a table with a row for each mask: ``s1_04`` and ``s1_11`` give the columns [1, 1] and
    [4, 11]. The first rule that applies decides:

    1. The numbers after the word "frame", unless they are all equal and another column can count the frames.
    2. A column in which every mask has a number of its own.
    3. None if the names hold no number, or if there is a mask for each frame and several columns count together.
    4. The first column that varies, or else the very first.
    """
    rows = [[int(digits) for digits in _NUMBER.findall(name)] for name in _strip_shared_words(masks, clip)]
    columns = _list_columns(rows)
    unique_columns = [column for column in columns if len(set(column)) == len(masks)]
    is_sparse = len(masks) < num_frames

    numbers_after_frame_word = parse_frame_numbers(masks)
    if numbers_after_frame_word:
        are_all_equal = len(set(numbers_after_frame_word)) == 1
        can_other_column_count = bool(unique_columns) and not is_sparse
        if not (are_all_equal and can_other_column_count):
            return numbers_after_frame_word
    if unique_columns:
        return _choose_unique_column(unique_columns, num_frames, is_sparse=is_sparse)
    if not columns:
        return None
    varying_columns = [column for column in columns if len(set(column)) > 1]
    if len(masks) == num_frames and _is_counter(varying_columns, rows):
        return None
    return varying_columns[0] if varying_columns else columns[0]


def _list_columns(rows: Sequence[Sequence[int]]) -> list[list[int]]:
    """Return the columns with the rows aligned left, and then with the rows aligned right.

    The two differ only for rows of unequal length: [1, 4] and [11] give the columns [1, 11] and [4, 11].
    """
    min_length = min(map(len, rows))
    left_aligned = [[row[position] for row in rows] for position in range(min_length)]
    right_aligned = [[row[position] for row in rows] for position in range(-min_length, 0)]
    return left_aligned + right_aligned


def _choose_unique_column(columns: Sequence[list[int]], num_frames: int, *, is_sparse: bool) -> list[int] | None:
    """Return the last column whose numbers are small enough for frames, or else the first column.

    If only some frames have a mask and several different columns are small enough, the result is None.
    """
    columns_in_range = [column for column in columns if max(column) <= num_frames]
    if not columns_in_range:
        return columns[0]
    is_ambiguous = len({tuple(column) for column in columns_in_range}) > 1
    if is_sparse and is_ambiguous:
        return None
    return columns_in_range[-1]


def _is_counter(varying_columns: Sequence[Sequence[int]], rows: Sequence[Sequence[int]]) -> bool:
    """Return whether several numbers may count together, as seconds and frames do in 0_00, 0_01, 1_00, 1_01."""
    has_equal_rows = len({tuple(row) for row in rows}) < len(rows)
    if not varying_columns or has_equal_rows:
        return False
    leading_values = set(varying_columns[0])
    are_consecutive = max(leading_values) - min(leading_values) + 1 == len(leading_values)
    return are_consecutive and len(leading_values) <= len(rows) / 2


def infer_first_frame(numbers: Sequence[int], num_frames: int) -> int | None:
    """Return whether frame numbers start at 0 or at 1, if only one of these fits; else None."""
    if min(numbers) == 0:
        return 0
    if max(numbers) == num_frames:
        return 1
    return None


def may_be_renumbered(numbers: Collection[int], num_frames: int) -> bool:
    """Return whether masks of every Nth frame seem to be renumbered: without gaps, and ending in the first half."""
    are_consecutive = len(numbers) == max(numbers) - min(numbers) + 1
    half_of_frames = (num_frames + 1) // 2
    return min(numbers) <= 1 and are_consecutive and 2 < len(numbers) <= half_of_frames


def pair_by_frame_number(
    masks: Sequence[Path], num_frames: int, video: Path, *, sparse: bool, first: int
) -> tuple[tuple[str, ...], tuple[Note, ...]]:
    """Pair mask files with the frames of a video.

    Args:
        masks: the files, in natural order.
        num_frames: the number of frames.
        video: its file or folder.
        sparse: whether a frame may lack a mask.
        first: the number of the first frame in the names; -1 if unknown.

    Returns:
        One path per frame, ``""`` for a frame without a mask; and notes on what was assumed.

    Raises:
        DataError: two masks belong to one frame, one to none, or a frame lacks one although ``sparse`` is off.
    """
    numbers = infer_frame_numbers(masks, num_frames, strip_media_suffix(video))
    is_first_given = first >= 0
    if len(masks) == num_frames:
        must_follow_numbers = is_first_given and numbers is not None and num_frames != 1
        if not must_follow_numbers:
            return _pair_in_order(masks, numbers)

    mismatch = _describe_mismatch(masks, num_frames, video)
    problem = f"{mismatch}. Give one mask per frame, named by the number of its frame, as in frame_12.png"
    if len(masks) < num_frames and not sparse:
        raise make_sparse_error(problem)
    if len(masks) > num_frames or numbers is None:
        raise DataError(f"{problem}.")

    notes: list[Note] = []
    first_number = first if is_first_given else infer_first_frame(numbers, num_frames)
    if first_number is None:
        first_number = 0
        notes.append(COUNTED_FROM_0)
    if not is_first_given and may_be_renumbered(numbers, num_frames):
        notes.append(_RENUMBERED_WARNING)

    valid_numbers = range(first_number, first_number + num_frames)
    path_by_number = dict(zip(numbers, masks, strict=True))
    out_of_range = [path.name for number, path in path_by_number.items() if number not in valid_numbers]
    if out_of_range:
        raise DataError(
            f"{mismatch}, numbered {first_number} to {valid_numbers.stop - 1}: there is no frame for "
            f"{join_truncated(out_of_range, 3)}. Name each mask after the number of its frame in this video."
        )
    return tuple(str(path_by_number.get(number, "")) for number in valid_numbers), tuple(notes)


def _describe_mismatch(masks: Sequence[Path], num_frames: int, video: Path) -> str:
    location = masks[0] if len(masks) == 1 else masks[0].parent
    return f"{location}: {len(masks)} masks do not match the {num_frames} frames of {video}"


def _pair_in_order(masks: Sequence[Path], numbers: Sequence[int] | None) -> tuple[tuple[str, ...], tuple[Note, ...]]:
    """Pair masks with equally many frames, in the order of their numbers, their timestamps or else their names."""
    if len(masks) == 1:
        return (str(masks[0]),), ()
    if numbers is None:
        if (times := _read_timestamps(masks)) is not None:
            return tuple(str(path) for _, path in sorted(zip(times, masks, strict=True))), ()
        return tuple(map(str, masks)), (_UNNUMBERED_WARNING,)
    ordered = sorted(zip(numbers, masks, strict=True))
    steps = {later - earlier for earlier, later in itertools.pairwise(sorted(numbers))}
    has_gaps = max(steps) >= 2 * min(steps)  # the numbers may be times in ms, whose steps are only nearly equal
    notes = (_GAPS_WARNING,) if has_gaps else ()
    return tuple(str(path) for _, path in ordered), notes
