"""The layout of video object segmentation: DAVIS's, with or without its level ``480p``.

``JPEGImages/<case>/*`` with ``Annotations/<case>/*.png``: palette or grey masks, where 0 is background and 255
unlabelled. Frames without an annotation file are unlabelled. ``ImageSets/{train,val,test}.txt`` (one case per line) fix
the split.
"""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from medvid.cohort.new_data import NewData
from medvid.faults import together
from medvid.media.frames import SUFFIXES, is_lossy, read_raw_mask
from medvid_core.arrays import Array
from medvid_core.data.cases import Index
from medvid_core.data.readers.masks import colour_error, squares
from medvid_core.errors import DataError, did_you_mean
from medvid_standard.datasets.folders import list_files, list_folders, pair, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, default_classes, plan
from medvid_standard.datasets.masks.model_masks import are_predicted
from medvid_standard.datasets.recordings import drop_other_streams
from medvid_standard.datasets.tables import respell_path
from medvid_standard.tables import read_label_file

LAYOUT = "JPEGImages/<case>/*.jpg with Annotations/<case>/*.png"
_SPLITS = ("train", "val", "test")
_RESOLUTIONS = ("480p", "1080p", "Full-Resolution")  # DAVIS has the folders of its cases in these
_DAVIS_FRAME = re.compile(r"^/JPEGImages/[^/]+/([^/]+)/.*")  # DAVIS 2016 lists frames, not cases
_WHITE, _DARK = 255, 32  # values this close to black or white may be noise around it
_NEAR = 3
"""Grey values that are no farther apart than this are different classes only if they fill areas."""
_MOST = 8
"""More grey values than this are hardly classes."""
_SAMPLE = 500
"""Number of masks inspected to distinguish noise from classes."""


@dataclass(frozen=True, kw_only=True)
class VOSConfig(MaskConfig):
    """Mask values are found in the annotations unless ``mask_values`` gives them.

    Finding them decodes every annotation once at indexing (about 1 ms for 256x256 pixels, 10 ms for 1920x1080). Without
    ``classes`` the values found are named class1, class2, … in ascending order. Next to class numbers, 255 means
    unlabelled; if it is the only value besides 0, or ``mask_values`` contains it, it is a class. Grey values at the
    edges of white objects are not classes.
    """

    mask_ignore: int = 255


def can_read(root: Path) -> bool:
    """Whether both folders exist, unless the pictures lie in no folders of cases."""
    images = root / "JPEGImages"
    has_both = images.is_dir() and (root / "Annotations").is_dir()
    return has_both and bool(list_folders(images) or not list_files(images, SUFFIXES))


def index(root: Path | None, config: VOSConfig) -> Index:
    """List the cases. The group of a case is the case.

    Raises:
        DataError: if the folder is missing or empty, masks and frames do not match, a split file names an unknown case,
            the annotations contain values that were not declared, or no clip is usable.
        ConfigError: if class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    if not can_read(root):
        raise DataError(f"{root} has no folders JPEGImages and Annotations with cases. Expected: {LAYOUT}.")
    level = _find_resolution(root / "JPEGImages")
    images = root / "JPEGImages" / level
    frames = {folder.name: drop_other_streams(list_files(folder, SUFFIXES)) for folder in list_folders(images)}
    lists = root / "ImageSets"
    splits = read_splits(lists, list(frames), images)
    listing = Listing(root, LAYOUT)
    if level:
        splits = splits or read_splits(lists / "2017", list(frames), images)
        splits = splits or read_splits(lists / level, list(frames), images)
        listing.unwanted = {name: "no list of a split names them" for name in frames if splits and name not in splits}
        listing.left_out = {f"*/{other}/*": "" for other in _RESOLUTIONS if other != level}
    masks: dict[str, tuple[str, ...]] = {}
    with together() as checked:
        for name in (name for name in frames if name not in listing.unwanted):
            folder = root / "Annotations" / level / name
            annotations = list_files(folder, SUFFIXES) if folder.is_dir() else []
            if not frames[name]:
                listing.skipped[name] = "the folder holds no images"
            elif not annotations and not NewData.get_current():
                listing.skip_unannotated(name, f"no annotations in {folder}")
            else:
                with checked():
                    masks[name] = pair(frames[name], annotations, str(folder), sparse=True)
    if config.mask_ignore in config.mask_values:  # 255 by default, which users who name the values know better
        config = replace(config, mask_ignore=-1)
    settled = plan(config) if config.mask_values or NewData.get_current() else _scan(config, masks, listing)
    cases = [settled.make_case(name, frames[name], masks[name], splits.get(name)) for name in masks]
    return index_with_masks(listing, cases, settled, config)


def _find_resolution(images: Path) -> str:
    """Return the folder between ``JPEGImages`` and the cases, of several the smallest; empty if there is none."""
    return next((name for name in _RESOLUTIONS if any(images.glob(f"{name}/*/"))), "")


def read_splits(folder: Path, cases: Sequence[str], where: Path) -> dict[str, str]:
    """Read which case is in which split from ``train.txt``, ``val.txt`` and ``test.txt``, if they exist.

    Args:
        folder: folder of the lists.
        cases: names of all cases.
        where: the folder of the cases, for error texts.

    Raises:
        DataError: a list names an unknown case, or one that is also in another list.
    """
    found: dict[str, str] = {}
    for split in _SPLITS:
        path = folder / f"{split}.txt"
        lines = read_label_file(path).splitlines() if path.is_file() else []
        names = dict.fromkeys(_DAVIS_FRAME.sub(r"\1", line.strip()) for line in lines)
        for line in (respell_path(where, name) for name in names if name):
            if line not in cases:
                raise DataError(
                    f"{path} names the case {line!r}, which is not in {where}."
                    f"{did_you_mean(line, cases)} Correct the list, or add the case."
                )
            if found.setdefault(line, split) != split:
                raise DataError(
                    f"{path} names the case {line!r}, which is also in {found[line]}.txt. Remove it from one."
                )
    return found


def _scan(config: VOSConfig, masks: dict[str, tuple[str, ...]], listing: Listing) -> MaskPlan:
    """Determine classes from the values in all annotations; a case with a damaged one is skipped."""
    values: set[int] = set()
    beside: set[int] = set()  # values in masks that contain the value that may mean unlabelled
    drawn = [name for name, paths in masks.items() if not are_predicted(paths)]  # the others name their classes
    for name in drawn:
        try:
            for found in _values(masks[name], config.mask_nonzero):
                values |= found
                beside |= found if config.mask_ignore in found else set()
        except DataError as error:
            listing.skipped[name] = str(error)
            del masks[name]
    where = f"The annotations in {listing.root / 'Annotations'}"
    if max(values - {_WHITE}, default=0) > _DARK:
        values = _without_noise(values, [path for name in drawn for path in masks.get(name, ()) if path], where, config)
    if masks and masks.keys() <= {*drawn} and not values - {0}:
        raise DataError(f"{where} are all background. Check that they are the masks.")
    classes, objects = tuple(config.classes), sorted(values - {0, config.mask_ignore})
    if config.mask_ignore in values and not (_are_numbers(objects) and beside & {*objects}):
        if not objects or config.mask_nonzero or len(classes) == len(objects) + 2:
            config, objects = replace(config, mask_ignore=-1), sorted(values - {0})
        elif len(classes) < 2:
            known = ",".join(map(str, (0, *objects)))
            raise DataError(
                f"{where} hold the values {known} and {config.mask_ignore}, which normally means unlabelled. "
                f'Set "dataset.mask_values=[{known},{config.mask_ignore}]" if it is a class here, [{known}] if '
                "it is not, or dataset.mask_nonzero=true if every non-zero pixel is the one class."
            )
    if config.mask_nonzero or not objects:
        return plan(config)
    classes = classes or default_classes(len(objects))
    if objects[-1] < len(classes):  # class numbers, some of them perhaps in no annotation
        objects = list(range(1, len(classes)))
    if max(2, len(classes)) != len(objects) + 1:
        raise DataError(
            f"{where} hold the values 0, {', '.join(map(str, objects))}, which do not fit "
            f"dataset.classes={list(classes)}. Name background and every class, set dataset.mask_values=[…], "
            "or set dataset.mask_nonzero=true to make one class of all."
        )
    return plan(replace(config, classes=classes, mask_values=(0, *objects)))


def _values(paths: Sequence[str], nonzero: bool) -> list[set[int]]:
    """Raw values in each of these masks; for colours the largest channel, if every ``nonzero`` value is one class.

    Raises:
        DataError: if one cannot be read, or is in colour.
    """
    values = []
    for path in filter(None, paths):
        raw = _grey(path, nonzero)
        found = np.flatnonzero(np.bincount(raw.ravel(), minlength=1)) if raw.dtype == np.uint8 else np.unique(raw)
        values.append({int(value) for value in found})
    return values


def _grey(path: str, nonzero: bool) -> Array:
    """Read one mask [H,W] for `_values`."""
    raw = read_raw_mask(path)
    if raw.ndim == 3:
        if not nonzero:
            raise colour_error(path)
        raw = raw.max(axis=-1)
    return raw * np.uint8(_WHITE) if raw.dtype == np.bool_ else raw


def _are_numbers(values: Sequence[int]) -> bool:
    """Whether rising values are class numbers, not greys: some may be missing, but they start low."""
    return len(values) > 0 and values[-1] <= max(_DARK, 8 * len(values))


def _without_noise(values: set[int], paths: Sequence[str], where: str, config: VOSConfig) -> set[int]:
    """Leave out values at the edges of objects, caused by smoothing or JPEG; classes are drawn as areas.

    Areas consist of squares of 2x2 pixels. A sample of the masks is inspected.

    Raises:
        DataError: there are areas of several grey values, not one class, with noise around them.
    """
    pixels, corners = np.zeros((2, _WHITE + 1), np.int64)
    if max(values) > _WHITE:
        return values
    for path in paths[:: 1 + len(paths) // _SAMPLE]:
        raw = _grey(path, nonzero=True).astype(np.uint8)
        pixels += np.bincount(raw.ravel(), minlength=_WHITE + 1)
        corners += np.bincount(raw[1:, 1:][squares(raw)], minlength=_WHITE + 1)
    greys = np.flatnonzero(pixels[1:_WHITE]) + 1
    areas = greys[4 * corners[greys] >= pixels[greys]]
    are_few = len(greys) <= _MOST and np.diff([0, *greys, _WHITE]).min() > _NEAR
    are_sharp = max(2, len(greys) - 1) <= len(areas) <= _DARK and not any(map(is_lossy, paths[:1]))
    if are_sharp or (len(greys) <= 2 * len(areas) + 1 and (are_few or _are_numbers(greys.tolist()))):
        return values
    areas = areas[(areas > _DARK) & (areas < _WHITE - _DARK)]
    if not len(areas):
        return {0, _WHITE}
    if config.mask_nonzero:
        return {0, *map(int, areas), *(values & {_WHITE})}
    raise DataError(
        f"{where} hold {len(values)} values, most of them from smoothing or JPEG compression; the areas have the "
        f"values {', '.join(map(str, areas[:_MOST]))}. Export them again as PNG, without smoothing; or set "
        "dataset.mask_nonzero=true to make them all one class, or dataset.mask_values=[…] if each is a class of its "
        "own."
    )
