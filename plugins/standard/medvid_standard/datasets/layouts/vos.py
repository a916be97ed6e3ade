"""The layout of video object segmentation: DAVIS's, with or without its level ``480p``.

``JPEGImages/<case>/*`` with ``Annotations/<case>/*.png``: palette or grey masks, where 0 is background and 255
unlabelled. Frames without an annotation file are unlabelled. ``ImageSets/{train,val,test}.txt`` (one case per line) fix
the split.

Unless the settings list the mask values, `_infer_mask_plan` infers the classes from the values in the annotations:

| values | interpretation |
| --- | --- |
| 0, 1, 2, with 255 in the same masks | two classes; 255 is unlabelled |
| 0, 255 | one class |
| 0, 255, and many greys at the edges of objects | one class; the greys are noise from smoothing or JPEG |
"""

import functools
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np

from medvid.cohort.new_data import NewData
from medvid.faults import collect_data_errors
from medvid.media.frames import SUFFIXES, read_raw_mask
from medvid_core.arrays import Array
from medvid_core.data.cases import Index
from medvid_core.data.readers.masks import make_colour_error
from medvid_core.errors import DataError, did_you_mean
from medvid_standard.datasets.auxiliary_streams import drop_other_streams
from medvid_standard.datasets.folders import list_files, list_folders, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.mask_pairing import pair_masks_with_frames
from medvid_standard.datasets.masks.mask_classes import plan_classes
from medvid_standard.datasets.masks.mask_noise import NOISE_MARGIN, WHITE, drop_noise_values
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan
from medvid_standard.datasets.masks.prediction_traces import are_predicted
from medvid_standard.datasets.tables import respell_path
from medvid_standard.tables import read_label_file

LAYOUT = "JPEGImages/<case>/*.jpg with Annotations/<case>/*.png"
_SPLITS = ("train", "val", "test")
_RESOLUTIONS = ("480p", "1080p", "Full-Resolution")  # DAVIS has the folders of its cases in these
_DAVIS_FRAME = re.compile(r"^/JPEGImages/[^/]+/([^/]+)/.*")
"""Finds the case ``bear`` in ``/JPEGImages/480p/bear/00000.jpg …``: DAVIS 2016 lists frames, not cases."""
_NO_IGNORED_VALUE = -1

_MasksByCase = dict[str, tuple[str, ...]]
"""The name of each case → the mask file of each of its frames, or "" for a frame without one."""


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
    """Return whether both folders exist, and the images are not directly in ``JPEGImages``."""
    images = root / "JPEGImages"
    has_both = images.is_dir() and (root / "Annotations").is_dir()
    return has_both and bool(list_folders(images) or not list_files(images, SUFFIXES))


def index(root: Path | None, config: VOSConfig) -> Index:
    """List the cases. Each case is its own group.

    Raises:
        DataError: if the folder is missing or empty, masks and frames do not match, a split file names an unknown case,
            the annotations contain values that were not declared, or no clip is usable.
        ConfigError: if class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    if not can_read(root):
        raise DataError(f"{root} has no folders JPEGImages and Annotations with cases. Expected: {LAYOUT}.")
    resolution = _find_resolution(root / "JPEGImages")
    images = root / "JPEGImages" / resolution
    frames = {folder.name: drop_other_streams(list_files(folder, SUFFIXES)) for folder in list_folders(images)}
    splits = _read_image_sets(root / "ImageSets", resolution, list(frames), images)
    listing = Listing(root, LAYOUT)
    is_davis = bool(resolution)
    if is_davis:
        listing.excluded = {name: "no list of a split names them" for name in frames if splits and name not in splits}
        listing.unread_files = {f"*/{other}/*": "" for other in _RESOLUTIONS if other != resolution}
    masks = _pair_annotations(frames, root / "Annotations" / resolution, listing)

    if config.mask_ignore in config.mask_values:  # the user's mask values override the default of 255
        config = replace(config, mask_ignore=_NO_IGNORED_VALUE)
    is_for_trained_model = bool(NewData.get_current())
    if config.mask_values or is_for_trained_model:
        mask_plan = make_mask_plan(config)
    else:
        survey = _survey_masks(masks, config)
        listing.skipped |= survey.error_by_case
        masks = {name: paths for name, paths in masks.items() if name not in survey.error_by_case}
        mask_plan = _infer_mask_plan(survey, config, root / "Annotations")
    cases = [mask_plan.make_case(name, frames[name], masks[name], splits.get(name)) for name in masks]
    return index_with_masks(listing, cases, mask_plan, config)


def _read_image_sets(folder: Path, resolution: str, cases: Sequence[str], case_folder: Path) -> dict[str, str]:
    """Return the split of each case. DAVIS keeps its lists one level deeper, in ``2017`` or a folder like ``480p``."""
    list_locations = [folder, folder / "2017", folder / resolution] if resolution else [folder]
    for location in list_locations:
        if splits := read_splits(location, cases, case_folder):
            return splits
    return {}


def _pair_annotations(frames_by_case: dict[str, list[Path]], annotation_root: Path, listing: Listing) -> _MasksByCase:
    """Return the mask files of each case. Unusable cases are recorded in ``listing``."""
    masks: _MasksByCase = {}
    with collect_data_errors() as checked:
        for name, frames in frames_by_case.items():
            if name in listing.excluded:
                continue
            folder = annotation_root / name
            annotations = list_files(folder, SUFFIXES) if folder.is_dir() else []
            if not frames:
                listing.skipped[name] = "the folder holds no images"
            elif not annotations and not NewData.get_current():
                listing.skip_unannotated(name, f"no annotations in {folder}")
            else:
                with checked():
                    masks[name] = pair_masks_with_frames(frames, annotations, str(folder), sparse=True)
    return masks


def _find_resolution(images: Path) -> str:
    """Return the folder between ``JPEGImages`` and the cases, of several the smallest; empty if there is none."""
    return next((name for name in _RESOLUTIONS if any(images.glob(f"{name}/*/"))), "")


def read_splits(folder: Path, cases: Sequence[str], case_folder: Path) -> dict[str, str]:
    """Read which case is in which split from ``train.txt``, ``val.txt`` and ``test.txt``, if they exist.

    Args:
        folder: folder of the lists.
        cases: names of all cases.
        case_folder: the folder of the cases, for error messages.

    Raises:
        DataError: a list names an unknown case, or one that is also in another list.
    """
    splits: dict[str, str] = {}
    for split in _SPLITS:
        path = folder / f"{split}.txt"
        lines = read_label_file(path).splitlines() if path.is_file() else []
        names = dict.fromkeys(_DAVIS_FRAME.sub(r"\1", line.strip()) for line in lines)
        for case_name in (respell_path(case_folder, name) for name in names if name):
            if case_name not in cases:
                raise DataError(
                    f"{path} names the case {case_name!r}, which is not in {case_folder}."
                    f"{did_you_mean(case_name, cases)} Correct the list, or add the case."
                )
            if splits.setdefault(case_name, split) != split:
                raise DataError(
                    f"{path} names the case {case_name!r}, which is also in {splits[case_name]}.txt. "
                    "Remove it from one."
                )
    return splits


@dataclass
class _MaskSurvey:
    """The pixel values in the hand-made masks. Masks that a model predicted are not opened: they store their classes.

    Attributes:
        values: all values that occur.
        values_with_ignore: the values of those masks that also contain ``mask_ignore``.
        paths: the mask files that these values come from.
        error_by_case: the cases with an unreadable mask, which contribute nothing to the above.
        has_manual_case: whether any case with hand-made masks could be read.
        has_predicted_case: whether any case has predicted masks.
    """

    values: set[int] = field(default_factory=set)
    values_with_ignore: set[int] = field(default_factory=set)
    paths: list[str] = field(default_factory=list)
    error_by_case: dict[str, str] = field(default_factory=dict)
    has_manual_case: bool = False
    has_predicted_case: bool = False


def _survey_masks(masks: _MasksByCase, config: MaskConfig) -> _MaskSurvey:
    manual_masks = {name: paths for name, paths in masks.items() if not are_predicted(paths)}
    survey = _MaskSurvey(has_predicted_case=len(manual_masks) < len(masks))
    for name, path_per_frame in manual_masks.items():
        paths = [path for path in path_per_frame if path]
        try:
            values_per_mask = [_list_values(_read_grey_mask(path, config.mask_nonzero)) for path in paths]
        except DataError as error:
            survey.error_by_case[name] = str(error)
            continue
        survey.has_manual_case = True
        survey.paths += paths
        for values in values_per_mask:
            survey.values |= values
            if config.mask_ignore in values:
                survey.values_with_ignore |= values
    return survey


def _infer_mask_plan(survey: _MaskSurvey, config: MaskConfig, annotation_root: Path) -> MaskPlan:
    """Decide which pixel value is which class, as in the table at the top. Raises `DataError` if no class occurs."""
    error_subject = f"The annotations in {annotation_root}"
    values = survey.values
    has_grey_values = max(values - {WHITE}, default=0) > NOISE_MARGIN
    if has_grey_values:
        read_mask = functools.partial(_read_grey_mask, nonzero=True)
        values = drop_noise_values(values, survey.paths, read_mask, error_subject, config)
    is_all_background = values <= {0}
    if is_all_background and survey.has_manual_case and not survey.has_predicted_case:
        raise DataError(f"{error_subject} are all background. Check that they are the masks.")
    return plan_classes(config, values, survey.values_with_ignore, error_subject)


def _list_values(mask: Array) -> set[int]:
    """Return the distinct values of a mask."""
    if mask.dtype != np.uint8:
        return {int(value) for value in np.unique(mask)}
    pixel_counts = np.bincount(mask.ravel(), minlength=1)
    return {int(value) for value in np.flatnonzero(pixel_counts)}


def _read_grey_mask(path: str, nonzero: bool) -> Array:
    """Read one mask [H,W]. A colour mask is an error, unless ``nonzero`` reduces it to its largest channel."""
    raw = read_raw_mask(path)
    if raw.ndim == 3:
        if not nonzero:
            raise make_colour_error(path)
        raw = raw.max(axis=-1)
    return raw * np.uint8(WHITE) if raw.dtype == np.bool_ else raw
