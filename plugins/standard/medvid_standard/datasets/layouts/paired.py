"""The layout ``paired``: stills, frames or videos, with masks of the same names beside them or in a sibling folder."""

import itertools
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.formatting import counted
from medvid.measuring.vocabulary import names_organ
from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, few
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.folders import fits_another, is_result, make_sparse_error, require_folder
from medvid_standard.datasets.layouts.healthy import declare_healthy, index_with_masks
from medvid_standard.datasets.layouts.pairing import list_cases, walk_pairs
from medvid_standard.datasets.layouts.unlabelled import listed
from medvid_standard.datasets.layouts.videos import VideosConfig
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import manifests_in
from medvid_standard.datasets.masks.joined_masks import join_masks
from medvid_standard.datasets.masks.mask_names import (
    describe_foreign_masks,
    describe_spare_masks,
    find_suffix,
    is_healthy,
)
from medvid_standard.datasets.masks.masks import MaskPlan, plan
from medvid_standard.datasets.masks.matching import with_masks
from medvid_standard.datasets.media import locate_masks
from medvid_standard.datasets.stills import divide_stills
from medvid_standard.formats.series import DICOM_READERS

LAYOUT = "images/NAME.png with masks/NAME.png, or NAME.png with NAME_mask.png, in any subfolders"
_MOST_FOLDERS = 200


def can_read(root: Path) -> bool:
    """Whether something in the first folders has a mask, and no other layout fits."""
    if not root.is_dir() or manifests_in(root) or is_result(root):
        return False
    if not any(folder.masks for folder in itertools.islice(walk_pairs(root), _MOST_FOLDERS)):
        return False
    return not fits_another(root, can_read, registry().specs(DatasetSpec))


def index(root: Path | None, config: VideosConfig) -> Index:
    """List the clips that have masks or are healthy.

    Raises:
        DataError: a mask belongs to no picture, masks and frames do not match, or no clip is usable.
    """
    root = require_folder(root, LAYOUT)
    folders = list(walk_pairs(root))
    masks = {path: own for folder in folders for path, own in folder.masks.items()}
    if stray := sorted({path for folder in folders for path in folder.offered}.difference(*masks.values())):
        raise DataError(
            f"No picture was found for {counted(len(stray), 'mask')}: {few(list(map(str, stray)), 3)}. Begin the name "
            "of each with that of its picture, remove them, or pair the files in a manifest."
        )
    suffixes = {find_suffix(path, mask) for path, own in masks.items() for mask in own}
    settled = plan(config)
    listing = Listing(root, LAYOUT)
    cases = []
    pictures = [path for folder in folders for path in (*folder.pictures, *folder.videos)]
    listing.notes += describe_foreign_masks(pictures, masks) or describe_spare_masks(masks)
    has_organs = any(map(names_organ, settled.classes))  # healthy people have them too
    for case, media in list_cases(listing, folders, config.stills):
        if any(path in masks for path in media.paths):
            cases.append(_add_masks(case, media, [masks.get(path, []) for path in media.paths], settled, suffixes))
        elif not has_organs and any(map(is_healthy, media.paths[0].parent.relative_to(root).parts)):
            cases.append(declare_healthy(case, settled.classes))
        else:
            listing.skip_unannotated(case.case_id, "it has no mask")
    parts = {case.split or "train" for case in cases}
    cases = [replace(case, split=(case.split or "train") if {"train"} < parts else None) for case in cases]
    return index_with_masks(listing, cases, settled, config)


def list_unlabelled(root: Path | None, config: VideosConfig) -> Index:
    """List all clips without their masks, and DICOM under pseudonyms. DataError: there is none."""
    root = require_folder(root, LAYOUT)
    listing = Listing(root, LAYOUT)
    cases = [case for case, _ in list_cases(listing, list(walk_pairs(root)), config.stills)]
    if any(case.streams["video"].reader in DICOM_READERS for case in cases):
        return listed(root, nested=True, divide=lambda media: divide_stills(media, root, config.stills))
    return listing.make_index(cases)


def _add_masks(
    case: Case, media: Media, masks: Sequence[Sequence[Path]], settled: MaskPlan, suffixes: set[str]
) -> Case:
    """Return a case with the masks of each of its files."""
    files = [path for own in masks for path in own]
    are_images = all(path.suffix.lower() in SUFFIXES for path in files)
    if len({path.parent for path in files}) > 1 or (len(files) > 1 and not are_images):
        raise DataError(f"{media} has masks in several places: {few(list(map(str, files)), 3)}. Keep those of one.")
    if media.reader != "frames" or not are_images:
        drawn = Media("frames", tuple(files)) if are_images else locate_masks(files[0].parent, files[0].name)
        return with_masks(case, drawn, settled, media)
    if not all(masks) and not settled.sparse:
        raise make_sparse_error(f"The frame {media.paths[masks.index([])]} has no mask. Add the masks")
    return join_masks(case, masks, settled, suffixes)
