"""Helpers for layouts that read folders: sorted listings, and the pairing of mask files with frame files.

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
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.faults import SettingNeededError
from medvid.media.frames import SUFFIXES
from medvid.system.file_names import DIGITS
from medvid.system.file_names import natural_key as natural_key
from medvid_core.caller import spell_option
from medvid_core.errors import DataError, join_truncated
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.frame_order import sort_frame_paths

_FRAME_NUMBER = re.compile(r"(?<![a-z])(?:frames?|frm)[-_ =]?([0-9]+)(?!\.?[0-9])", re.IGNORECASE)
_NUMBER = re.compile(r"[-+]?[0-9]+([.,][0-9]+)?")


def is_output_folder(folder: Path) -> bool:
    """Return whether a folder is medvid's output (a run, a prediction or an evaluation), and so is not input data."""
    return any((folder / name).is_file() for name in StoredRun.MARKS)


def fits_another_layout(root: Path, excluded_check: Callable[[Path], bool], layouts: Iterable[DatasetSpec]) -> bool:
    """Return whether any layout can read a folder, apart from the one whose ``can_read`` is ``excluded_check``.

    Generic layouts search the whole folder, which is slow, so they are tried last.
    """
    ordered = sorted(layouts, key=lambda spec: spec.generic or spec.fallback)
    checks = (resolve(spec.can_read) for spec in ordered if spec.can_read)
    return any(check(root) for check in checks if check is not excluded_check)


def list_files(folder: Path, suffixes: Sequence[str]) -> list[Path]:
    """List the files with one of these suffixes, without hidden files and fan masks.

    Images are sorted by `sort_frame_names`, and other files in natural order.
    """
    files = [
        path
        for path in folder.iterdir()
        if path.suffix.lower() in suffixes
        and not path.name.startswith(".")
        and not is_fan_mask(path)
        and path.is_file()
    ]
    files.sort(key=lambda path: natural_key(path.name))
    return sort_frame_paths(files) if set(suffixes) <= set(SUFFIXES) else files


def is_fan_mask(path: Path) -> bool:
    """Return whether a file is named like the mask of an ultrasound fan: ``fan.png`` or ``clip_fan.png``."""
    return (path.stem == "fan" or path.stem.endswith("_fan")) and path.suffix.lower() in SUFFIXES


def sort_class_names(names: Iterable[str]) -> tuple[str, ...]:
    """Sort class names: by value if all are numbers, such as grades, and otherwise in natural order."""
    classes = sorted(names, key=natural_key)
    if all(map(_NUMBER.fullmatch, classes)):
        classes.sort(key=lambda name: float(name.replace(",", ".")))
    return tuple(classes)


def order_for_model(names: Iterable[str]) -> tuple[str, ...]:
    """Sort class names in the order of the trained model that is being applied, if it has them all.

    Otherwise they are sorted by `sort_class_names`.
    """
    trained_model = NewData.get_current()
    classes = sort_class_names(names)
    if trained_model:
        for output in trained_model.outputs:
            if set(classes) <= set(output.classes):
                return tuple(sorted(classes, key=output.classes.index))
    return classes


def list_folders(folder: Path) -> list[Path]:
    """List the subfolders in natural order, without hidden ones and those that macOS adds to archives."""
    folders = [path for path in folder.iterdir() if path.is_dir() and not path.name.startswith((".", "__MACOSX"))]
    return sorted(folders, key=lambda path: natural_key(path.name))


def require_folder(root: Path | None, layout: str) -> Path:
    """Return the data set's folder.

    Args:
        root: the folder named by the user.
        layout: the expected content, for the error message.

    Raises:
        DataError: if none was named, it does not exist, or it is empty.
    """
    if root is None:
        raise DataError(f"No folder was given. Name one with {spell_option('data', 'PATH')}; it must hold {layout}.")
    if not root.is_dir():
        problem = "is a file" if root.exists() else "does not exist"
        raise DataError(f"The folder {root} {problem}. Name with {spell_option('data')} a folder that holds {layout}.")
    if not any(root.iterdir()):
        raise DataError(f"The folder {root} is empty. Put the data there: it must hold {layout}.")
    return root


def reject_folder(root: Path | None, name: str) -> None:
    """Raise if a folder is given for a synthetic data set, which reads no files.

    Raises:
        DataError: a folder was named.
    """
    if root is not None:
        raise DataError(f"The data set {name} is generated, not read from files. Omit the folder {root}.")


def make_sparse_error(message: str) -> SettingNeededError:
    """Return the error for frames without a mask. ``message`` ends with advice, to which one more option is added."""
    setting = "dataset.mask_sparse"
    return SettingNeededError(f"{message}, or set {setting}=true if only some frames are annotated.", setting)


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


def _index_by_shared_key(frames: Sequence[Path], masks: Sequence[Path]) -> tuple[dict[str, Path], dict[str, Path]]:
    """Index frames and masks by the first key under which some match: the stem, one number, or all numbers."""
    frame_by_stem = _index_by_stem(frames)
    mask_by_stem = _index_by_stem(masks)
    if frame_by_stem.keys() & mask_by_stem.keys():
        return frame_by_stem, mask_by_stem
    frame_by_number = _index_by_number(frames, masks)
    mask_by_number = _index_by_number(masks, frames)
    if frame_by_number.keys() & mask_by_number.keys():
        return frame_by_number, mask_by_number
    # In a folder of several recordings, no single number identifies a file.
    frame_by_numbers = _index_by_all_numbers(frames)
    mask_by_numbers = _index_by_all_numbers(masks)
    if frame_by_numbers.keys() & mask_by_numbers.keys():
        return frame_by_numbers, mask_by_numbers
    return frame_by_stem, mask_by_stem


def _pair_with_offset(frames: Sequence[Path], masks: Sequence[Path], offset: int) -> tuple[str, ...]:
    """Return the mask of each frame, where a frame's number is that of its mask plus ``offset``."""
    mask_by_number = {int(number) + offset: path for number, path in _index_by_number(masks, frames).items()}
    return tuple(str(mask_by_number[int(number)]) for number in _index_by_number(frames, masks))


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


def pair_with_folder(frames: Sequence[Path], mask_folder: Path, *, sparse: bool = True) -> tuple[str, ...]:
    """Return the mask of each frame (see `pair_masks_with_frames`) from a folder of masks, which need not exist."""
    return pair_masks_with_frames(
        frames, list_files(mask_folder, SUFFIXES) if mask_folder.is_dir() else [], str(mask_folder), sparse=sparse
    )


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


def _index_by_number(paths: Sequence[Path], counterparts: Sequence[Path]) -> dict[str, Path]:
    """Map the frame number in each file name to its file; empty if no number tells the files apart.

    ``counterparts`` are the frames if ``paths`` are masks, and vice versa.
    """
    if _is_numbered_after_word_frame(paths, counterparts):
        frame_numbers = parse_frame_numbers(paths)
        are_unique = len(set(frame_numbers)) == len(paths)
        return dict(zip(map(str, frame_numbers), paths, strict=True)) if are_unique else {}
    position = _find_counter_position(paths, counterparts)
    if position is None:
        return {}
    return {str(int(DIGITS.findall(path.stem)[position])): path for path in paths}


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
    return next(iter(_find_distinguishing_positions(numbers_per_file)), None)


def _index_by_all_numbers(paths: Sequence[Path]) -> dict[str, Path]:
    """Map all the numbers of each name to its file; empty unless they distinguish the files."""
    by_numbers = {" ".join(str(int(digits)) for digits in DIGITS.findall(path.stem)): path for path in paths}
    return by_numbers if len(by_numbers) == len(paths) and "" not in by_numbers else {}


def parse_frame_numbers(paths: Sequence[Path]) -> list[int]:
    """Return the number that follows the word "frame" in each file name; empty unless all have exactly one."""
    matches = [_FRAME_NUMBER.findall(path.stem) for path in paths]
    if any(len(numbers) != 1 for numbers in matches):
        return []
    return [int(numbers[0]) for numbers in matches]


def _find_distinguishing_positions(rows: Sequence[Sequence[str]]) -> list[int]:
    """Return the negative indices, last first, at which every row of numbers has a different value."""
    min_length = min(map(len, rows), default=0)
    positions = range(-1, -1 - min_length, -1)
    return [position for position in positions if len({int(row[position]) for row in rows}) == len(rows)]


def _find_numbering_offset(frames: Sequence[Path], masks: Sequence[Path]) -> int:
    """Return the offset to add to mask numbers if masks count from 0 and frames from 1, or vice versa; else 0."""
    frame_numbers = set(map(int, _index_by_number(frames, masks)))
    mask_numbers = set(map(int, _index_by_number(masks, frames)))
    if not frame_numbers or not mask_numbers or {min(frame_numbers), min(mask_numbers)} != {0, 1}:
        return 0
    offset = min(frame_numbers) - min(mask_numbers)
    return offset if {number + offset for number in mask_numbers} <= frame_numbers else 0


def find_labelled_frames(masks: Sequence[str]) -> tuple[int, ...] | None:
    """Return the indices of the frames that have a mask file, or None if all have one."""
    return None if all(masks) else tuple(index for index, path in enumerate(masks) if path)
