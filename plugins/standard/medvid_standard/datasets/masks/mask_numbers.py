"""Match mask files to the frames of a video by the numbers in their names."""

import itertools
import re
from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path

from medvid.media.formats import strip_media_suffix
from medvid_core.errors import DataError, join_truncated
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.folders import make_sparse_error, parse_frame_numbers

COUNTED_FROM_0 = Remark(
    "guess",
    "the numbers of the masks may count frames from 0 or from 1, and are taken to count from 0: say which with "
    "dataset.mask_first_frame=0 or 1",
    code="counted_from_0",
)
_GAPS_WARNING = Remark(
    "guess",
    "there are as many masks as frames, but the numbers in their names have gaps: they are paired in order, which is "
    "wrong if a mask is missing and another is left over. Name each mask after the number of its frame",
)
_RENUMBERED_WARNING = Remark(
    "guess",
    "the masks are numbered without a gap and end in the first half of their clip. If they are its first frames, set "
    "dataset.mask_first_frame=0 or 1; if only every Nth frame was drawn, name each mask after the number of its frame",
)
_UNNUMBERED_WARNING = (
    "the names of the masks hold no frame number: they are paired with the frames in the order of their names"
)
_NUMBER = re.compile(r"[0-9]+")
_DECIMAL = re.compile(r"[0-9]+\.[0-9]+")
_VIEW_OR_PATIENT = re.compile(
    r"(?<![a-z0-9])(?:a?[2-5]ch?(?![a-z0-9])|(?:patient|subject|case|pat|pt|sub|p)[-_ ]?[0-9]+)", re.IGNORECASE
)


def infer_frame_numbers(masks: Sequence[Path], num_frames: int, clip: str) -> list[int] | None:
    """Return the frame number in each mask's name; None if there is none, or it is unclear which number it is.

    In order of preference, it is the number after the word "frame", the last number that differs in all names and is
    small enough for a frame, or the first one that differs in all. Numbers are ignored if they belong to the name of
    the ``clip`` at the start of all names, or to a view or patient that all share, as in ``patient3_2CH_ED``.

    Raises:
        DataError: two masks have the number of one frame.
    """
    if len(masks) > 1 and all(_DECIMAL.search(path.stem) for path in masks):
        times = {_DECIMAL.findall(path.stem)[-1] for path in masks}
        if len(times) == len(masks):
            return None
    names = [path.stem for path in masks]
    if not clip.isdigit() and all(re.match(rf"{re.escape(clip)}[-_. ]", name) for name in names):
        names = [name.removeprefix(clip) for name in names]
    if len({tuple(_VIEW_OR_PATIENT.findall(name)) for name in names}) == 1:
        names = [_VIEW_OR_PATIENT.sub("", name) for name in names]
    rows = [[int(digits) for digits in _NUMBER.findall(name)] for name in names]
    min_length = min(map(len, rows))
    columns = [[row[position] for row in rows] for position in (*range(min_length), *range(-min_length, 0))]
    varied = [column for column in columns if len(set(column)) > 1]
    distinct = [column for column in columns if len(set(column)) == len(masks)]
    explicit_numbers = parse_frame_numbers(masks)
    if explicit_numbers and (len(set(explicit_numbers)) > 1 or not distinct or len(masks) < num_frames):
        numbers = explicit_numbers
    elif distinct:
        fitting = [column for column in distinct if max(column) <= num_frames]
        if len(masks) < num_frames and len({tuple(column) for column in fitting}) > 1:
            return None
        numbers = fitting[-1] if fitting else distinct[0]
    elif not columns or (len(masks) == num_frames and _is_counter(varied, rows)):
        return None
    else:
        numbers = (varied or columns)[0]
    number, count = Counter(numbers).most_common(1)[0]
    if count > 1:
        duplicates = [path.name for path, mask_number in zip(masks, numbers, strict=True) if mask_number == number]
        raise DataError(
            f"{masks[0].parent}: the frame numbers of the masks repeat: "
            f"{join_truncated(duplicates, 3)} all belong to frame {number}. "
            "Merge the masks of each frame into one file, with one value for each class."
        )
    return numbers


def _is_counter(varied: Sequence[Sequence[int]], rows: Sequence[Sequence[int]]) -> bool:
    """Whether several numbers may count together, as seconds and frames do: the first rises slowly, without a gap."""
    if not varied or len({tuple(row) for row in rows}) < len(rows):
        return False
    first = set(varied[0])
    return max(first) - min(first) + 1 == len(first) <= len(rows) / 2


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
    return min(numbers) <= 1 and are_consecutive and 2 < len(numbers) <= (num_frames + 1) // 2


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
    mismatch = (
        f"{masks[0] if len(masks) == 1 else masks[0].parent}: {len(masks)} masks do not match the {num_frames} frames"
    )
    if len(masks) == num_frames and (first < 0 or numbers is None or num_frames == 1):
        return _pair_in_order(masks, numbers)
    if len(masks) > num_frames or numbers is None or (len(masks) < num_frames and not sparse):
        fault = f"{mismatch} of {video}. Give one mask per frame, named by the number of its frame, as in frame_12.png"
        raise make_sparse_error(fault) if len(masks) < num_frames and not sparse else DataError(f"{fault}.")
    known_first = first if first >= 0 else infer_first_frame(numbers, num_frames)
    start = known_first or 0
    if out_of_range := [
        path.name for path, number in zip(masks, numbers, strict=True) if not 0 <= number - start < num_frames
    ]:
        raise DataError(
            f"{mismatch} of {video}, numbered {start} to {start + num_frames - 1}: there is no frame for "
            f"{join_truncated(out_of_range, 3)}. Name each mask after the number of its frame in this video."
        )
    paths = {number - start: str(path) for path, number in zip(masks, numbers, strict=True)}
    notes: tuple[Note, ...] = (COUNTED_FROM_0,) if known_first is None else ()
    if first < 0 and may_be_renumbered(numbers, num_frames):
        notes += (_RENUMBERED_WARNING,)
    return tuple(paths.get(frame, "") for frame in range(num_frames)), notes


def _pair_in_order(masks: Sequence[Path], numbers: Sequence[int] | None) -> tuple[tuple[str, ...], tuple[Note, ...]]:
    """Pair masks with equally many frames, in the order of their numbers, their timestamps or else their names."""
    if len(masks) == 1:
        return (str(masks[0]),), ()
    if numbers is None:
        decimals = [_DECIMAL.findall(path.stem) for path in masks]
        if all(decimals) and len({matches[-1] for matches in decimals}) == len(masks):
            times = [float(matches[-1]) for matches in decimals]
            return tuple(str(path) for _, path in sorted(zip(times, masks, strict=True))), ()
        return tuple(map(str, masks)), (_UNNUMBERED_WARNING,)
    ordered = sorted(zip(numbers, masks, strict=True))
    steps = {later[0] - earlier[0] for earlier, later in itertools.pairwise(ordered)}
    has_gaps = max(steps) >= 2 * min(steps)  # times in ms rise in nearly equal steps
    return tuple(str(path) for _, path in ordered), (_GAPS_WARNING,) if has_gaps else ()
