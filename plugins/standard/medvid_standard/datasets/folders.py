"""What folder adapters share: natural order, listing, and pairing masks with frames."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.faults import SettingNeededError
from medvid.media.frames import SUFFIXES
from medvid.system.file_names import DIGITS
from medvid.system.file_names import natural_key as natural_key
from medvid_core.errors import DataError, few
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import DatasetSpec, resolve
from medvid_standard.datasets.frame_order import in_frame_order

_FRAME = re.compile(r"(?<![a-z])(?:frames?|frm)[-_ =]?([0-9]+)(?!\.?[0-9])", re.IGNORECASE)
_NUMBER = re.compile(r"[-+]?[0-9]+([.,][0-9]+)?")


def is_result(folder: Path) -> bool:
    """Whether medvid wrote a folder as a run, a prediction or an evaluation: its videos and masks are no data."""
    return any((folder / name).is_file() for name in StoredRun.MARKS)


def fits_another(root: Path, asking: Callable[[Path], bool], layouts: Iterable[DatasetSpec]) -> bool:
    """Whether a layout other than the one that is asking reads a folder. General ones search it, so they come last."""
    ordered = sorted(layouts, key=lambda spec: spec.generic or spec.fallback)
    checks = (resolve(spec.can_read) for spec in ordered if spec.can_read)
    return any(check(root) for check in checks if check is not asking)


def list_files(folder: Path, suffixes: Sequence[str]) -> list[Path]:
    """List the files with one of these endings in natural or `frame_order`; hidden files and fan masks are left out."""
    found = [
        path
        for path in folder.iterdir()
        if path.suffix.lower() in suffixes
        and not path.name.startswith(".")
        and not is_fan_mask(path)
        and path.is_file()
    ]
    found.sort(key=lambda path: natural_key(path.name))
    return in_frame_order(found) if set(suffixes) <= set(SUFFIXES) else found


def is_fan_mask(path: Path) -> bool:
    """Whether a file is named like a fan mask, ``fan.png`` or ``clip_fan.png`` (see `medvid.media.fan`)."""
    return (path.stem == "fan" or path.stem.endswith("_fan")) and path.suffix.lower() in SUFFIXES


def class_order(names: Iterable[str]) -> tuple[str, ...]:
    """Return the names of classes in order: numbers by value, as grades rise, all others in natural order."""
    found = sorted(names, key=natural_key)
    if all(map(_NUMBER.fullmatch, found)):
        found.sort(key=lambda name: float(name.replace(",", ".")))
    return tuple(found)


def order_for_model(names: Iterable[str]) -> tuple[str, ...]:
    """Return the classes of new data in the model's order if it knows them all, and any others in `class_order`."""
    new, found = NewData.get_current(), class_order(names)
    known = (output.classes for output in (new.outputs if new else ()) if {*found} <= {*output.classes})
    return tuple(sorted(found, key=next(known, found).index)) if new else found


def list_folders(folder: Path) -> list[Path]:
    """List the subfolders in natural order; hidden ones, and those that a Mac adds to archives, are left out."""
    found = [path for path in folder.iterdir() if path.is_dir() and not path.name.startswith((".", "__MACOSX"))]
    return sorted(found, key=lambda path: natural_key(path.name))


def require_folder(root: Path | None, layout: str) -> Path:
    """Return the data set's folder.

    Args:
        root: the folder named by the user.
        layout: the expected content, for the error text.

    Raises:
        DataError: if none was named, it does not exist, or it is empty.
    """
    if root is None:
        raise DataError(f"No folder was given. Name one with --data PATH; it must hold {layout}.")
    if not root.is_dir():
        what = "is a file" if root.exists() else "does not exist"
        raise DataError(f"The folder {root} {what}. Name with --data a folder that holds {layout}.")
    if not any(root.iterdir()):
        raise DataError(f"The folder {root} is empty. Put the data there: it must hold {layout}.")
    return root


def refuse_folder(root: Path | None, name: str) -> None:
    """Refuse a folder for a data set that is drawn, not read.

    Raises:
        DataError: a folder was named.
    """
    if root is not None:
        raise DataError(f"The data set {name} is generated, not read from files. Leave the folder {root} out.")


def make_sparse_error(fault: str) -> SettingNeededError:
    """Return the error for frames without a mask, given a text that ends with what else the user can do."""
    setting = "dataset.mask_sparse"
    return SettingNeededError(f"{fault}, or set {setting}=true if only some frames are annotated.", setting)


def pair(frames: Sequence[Path], masks: Sequence[Path], where: str, *, sparse: bool) -> tuple[str, ...]:
    """Find the mask of each frame: by file stem or, if no stem matches, by the last number that distinguishes them.

    If one of the two counts from 0 and the other from 1, equally many masks and frames are matched in order.

    Args:
        frames: the frame files.
        masks: the mask files.
        where: the case, for the error text.
        sparse: whether a frame may lack a mask.

    Returns:
        One path per frame, ``""`` for a frame without a mask.

    Raises:
        DataError: if a mask matches no frame, or a frame lacks one although ``sparse`` is off.
    """
    by_key = _by_stem(frames), _by_stem(masks)
    if not by_key[0].keys() & by_key[1].keys():
        numbers = _by_number(frames, masks), _by_number(masks, frames)
        by_key = numbers if numbers[0].keys() & numbers[1].keys() else by_key
    if not by_key[0].keys() & by_key[1].keys():  # in a folder of several recordings, no single number tells them apart
        numbers = _by_all_numbers(frames), _by_all_numbers(masks)
        by_key = numbers if numbers[0].keys() & numbers[1].keys() else by_key
    frame_of, mask_of = by_key
    stray = [path for key, path in mask_of.items() if key not in frame_of]
    shift = _shift(frames, masks) if stray else 0
    if shift and len(masks) == len(frames):
        number_of = {str(int(number) + shift): path for number, path in _by_number(masks, frames).items()}
        return tuple(str(number_of[number]) for number in _by_number(frames, masks))
    if stray and len(called := called_frame(masks)) > len(set(called)):
        twice = Counter(called).most_common(1)[0][0]
        raise DataError(f"{where}: the frame numbers of the masks repeat: frame {twice} has several. Merge them.")
    if stray:
        remedy = f"number the masks from {1 if shift > 0 else 0}, as the frames are" if shift else "remove these masks"
        raise DataError(
            f"{where}: {len(stray)} of {len(masks)} masks match none of the {len(frames)} frames, first "
            f"{few([path.name for path in stray], 3)}. Give mask and frame files the same names (except the ending), "
            f"or {remedy}."
        )
    paired = tuple(str(mask_of[key]) if key in mask_of else "" for key in frame_of)
    if not sparse and "" in paired:
        raise make_sparse_error(
            f"{where}: {paired.count('')} of {len(frames)} frames have no mask, first "
            f"{frames[paired.index('')].name}. Add the masks, or remove the frames"
        )
    return paired


def pair_with_folder(frames: Sequence[Path], masks: Path, *, sparse: bool = True) -> tuple[str, ...]:
    """Return `pair` for the masks in a folder, which need not exist."""
    return pair(frames, list_files(masks, SUFFIXES) if masks.is_dir() else [], str(masks), sparse=sparse)


def _by_stem(paths: Sequence[Path]) -> dict[str, Path]:
    """Map names without the ending to files.

    Raises:
        DataError: if two files differ only in their ending.
    """
    found: dict[str, Path] = {}
    for path in paths:
        if path.stem in found:
            raise DataError(f"{found[path.stem]} and {path.name} differ only in their ending. Remove one of them.")
        found[path.stem] = path
    return found


def _by_number(paths: Sequence[Path], others: Sequence[Path]) -> dict[str, Path]:
    """Map the last number that distinguishes file names to files; empty if none does.

    A number after the word frame comes first. For a single file, the number at the position that distinguishes the
    ``others`` is used.
    """
    called = called_frame(paths)
    if len(set(called)) > 1 or (called and len(others) > len(called) and len(set(called_frame(others))) != 1):
        return dict(zip(map(str, called), paths, strict=True)) if len(set(called)) == len(paths) else {}
    rows = [DIGITS.findall(path.stem) for path in paths]
    places = _telling(rows)
    if len(rows) == 1 < len(rows[0]) and len(others) > 1:
        beside = [DIGITS.findall(path.stem) for path in others]
        places = _telling(beside) if len(beside[0]) == len(rows[0]) else []
    return {str(int(row[places[0]])): path for row, path in zip(rows, paths, strict=True)} if places else {}


def _by_all_numbers(paths: Sequence[Path]) -> dict[str, Path]:
    """Map all the numbers of each name to its file; empty unless they distinguish the files."""
    by_numbers = {" ".join(str(int(digits)) for digits in DIGITS.findall(path.stem)): path for path in paths}
    return by_numbers if len(by_numbers) == len(paths) and "" not in by_numbers else {}


def called_frame(paths: Sequence[Path]) -> list[int]:
    """Return the number that follows the word frame in each name; empty unless all have exactly one."""
    found = [_FRAME.findall(path.stem) for path in paths]
    return [int(each[0]) for each in found] if all(len(each) == 1 for each in found) else []


def _telling(rows: Sequence[Sequence[str]]) -> list[int]:
    """Positions, counted from the end, at which the numbers of all names differ."""
    shared = min(map(len, rows), default=0)
    return [place for place in range(-1, -1 - shared, -1) if len({int(row[place]) for row in rows}) == len(rows)]


def _shift(frames: Sequence[Path], masks: Sequence[Path]) -> int:
    """Offset to add to mask numbers if masks count from 0 and frames from 1, or vice versa; else 0."""
    ours, theirs = (set(map(int, _by_number(*both))) for both in ((frames, masks), (masks, frames)))
    if not ours or not theirs or {min(ours), min(theirs)} != {0, 1}:
        return 0
    shift = min(ours) - min(theirs)
    return shift if {number + shift for number in theirs} <= ours else 0


def labelled_frames(masks: Sequence[str]) -> tuple[int, ...] | None:
    """Numbers of the frames that have a mask file; None for all."""
    return None if all(masks) else tuple(number for number, path in enumerate(masks) if path)
