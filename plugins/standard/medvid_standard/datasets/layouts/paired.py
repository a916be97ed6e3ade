"""The layout ``paired``: stills, frames or videos, with masks of the same names beside them or in a sibling folder.

For example, ``images/a.png`` with ``masks/a.png``, or ``a.png`` with ``a_mask.png``. The module `pairing` matches the
files, and this one builds the index.
"""

import itertools
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.formatting import counted
from medvid.measuring.vocabulary import is_organ_name
from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, join_truncated
from medvid_core.plugins import registry
from medvid_core.specs import DatasetSpec
from medvid_standard.datasets.clips import Media
from medvid_standard.datasets.folders import fits_another_layout, is_output_folder, require_folder
from medvid_standard.datasets.layouts.healthy import declare_healthy, index_with_masks
from medvid_standard.datasets.layouts.pairing import PairedFolder, list_cases, walk_pairs
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.layouts.videos import VideosConfig
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.mask_pairing import make_sparse_error
from medvid_standard.datasets.mask_paths import locate_masks
from medvid_standard.datasets.masks.joined_masks import join_masks
from medvid_standard.datasets.masks.mask_names import (
    describe_foreign_masks,
    describe_spare_masks,
    find_suffix,
    is_healthy,
)
from medvid_standard.datasets.masks.masks import MaskPlan, make_mask_plan
from medvid_standard.datasets.masks.matching import attach_masks
from medvid_standard.datasets.stills import divide_stills
from medvid_standard.formats.series import DICOM_READERS

LAYOUT = "images/NAME.png with masks/NAME.png, or NAME.png with NAME_mask.png, in any subfolders"
_MAX_PROBED_FOLDERS = 200


def can_read(root: Path) -> bool:
    """Return whether something in the first folders has a mask, and no other layout fits."""
    if not root.is_dir() or find_manifests(root) or is_output_folder(root):
        return False
    if not any(folder.masks for folder in itertools.islice(walk_pairs(root), _MAX_PROBED_FOLDERS)):
        return False
    return not fits_another_layout(root, can_read, registry().specs(DatasetSpec))


def index(root: Path | None, config: VideosConfig) -> Index:
    """List the clips that have masks or are healthy.

    Raises:
        DataError: a mask belongs to no image, masks and frames do not match, or no clip is usable.
    """
    root = require_folder(root, LAYOUT)
    folders = list(walk_pairs(root))
    masks = {path: mask_files for folder in folders for path, mask_files in folder.masks.items()}
    _reject_orphan_masks(folders, used_masks={mask for mask_files in masks.values() for mask in mask_files})
    suffixes = {find_suffix(path, mask) for path, mask_files in masks.items() for mask in mask_files}
    mask_plan = make_mask_plan(config)
    listing = Listing(root, LAYOUT)
    clip_files = [path for folder in folders for path in (*folder.images, *folder.videos)]
    listing.notes += describe_foreign_masks(clip_files, masks) or describe_spare_masks(masks)

    has_organs = any(map(is_organ_name, mask_plan.classes))  # healthy people have organs, so their masks are not empty
    cases = []
    for case, media in list_cases(listing, folders, config.stills):
        if any(path in masks for path in media.paths):
            masks_per_file = [masks.get(path, []) for path in media.paths]
            cases.append(_add_masks(case, media, masks_per_file, mask_plan, suffixes))
        elif not has_organs and _is_in_healthy_folder(media, root):
            cases.append(declare_healthy(case, mask_plan.classes))
        else:
            listing.skip_unannotated(case.case_id, "it has no mask")
    return index_with_masks(listing, _resolve_splits(cases), mask_plan, config)


def _reject_orphan_masks(folders: Sequence[PairedFolder], used_masks: set[Path]) -> None:
    """Raise `DataError` if a mask file belongs to no image or video."""
    all_masks = {path for folder in folders for path in folder.mask_candidates}
    if orphans := sorted(all_masks - used_masks):
        raise DataError(
            f"No image was found for {counted(len(orphans), 'mask')}: "
            f"{join_truncated(list(map(str, orphans)), 3)}. Begin the name of each with that of its image, "
            "remove them, or pair the files in a manifest."
        )


def _is_in_healthy_folder(media: Media, root: Path) -> bool:
    folder_names = media.paths[0].parent.relative_to(root).parts
    return any(map(is_healthy, folder_names))


def _resolve_splits(cases: Sequence[Case]) -> list[Case]:
    """Keep the splits that the folders name if there are training cases and others; otherwise clear them."""
    splits = {case.split or "train" for case in cases}
    has_fixed_split = "train" in splits and len(splits) > 1
    if has_fixed_split:
        return [replace(case, split=case.split or "train") for case in cases]
    return [replace(case, split=None) for case in cases]


def list_unlabelled(root: Path | None, config: VideosConfig) -> Index:
    """List all clips without their masks; DICOM files get pseudonyms. Raises `DataError` if there is no clip."""
    root = require_folder(root, LAYOUT)
    listing = Listing(root, LAYOUT)
    cases = [case for case, _ in list_cases(listing, list(walk_pairs(root)), config.stills)]
    if any(case.streams["video"].reader in DICOM_READERS for case in cases):
        return list_videos_at(root, nested=True, divide=lambda media: divide_stills(media, root, config.stills))
    return listing.make_index(cases)


def _add_masks(
    case: Case, media: Media, masks: Sequence[Sequence[Path]], mask_plan: MaskPlan, suffixes: set[str]
) -> Case:
    """Return a case with the masks of each of its files."""
    files = [path for frame_masks in masks for path in frame_masks]
    are_images = all(path.suffix.lower() in SUFFIXES for path in files)
    are_in_several_folders = len({path.parent for path in files}) > 1
    are_several_videos = len(files) > 1 and not are_images
    if are_in_several_folders or are_several_videos:
        raise DataError(
            f"{media} has masks in several places: {join_truncated(list(map(str, files)), 3)}. Keep only one set."
        )
    if media.reader != "frames" or not are_images:
        mask_media = Media("frames", tuple(files)) if are_images else locate_masks(files[0].parent, files[0].name)
        return attach_masks(case, mask_media, mask_plan, media)
    if not all(masks) and not mask_plan.sparse:
        raise make_sparse_error(f"The frame {media.paths[masks.index([])]} has no mask. Add the masks")
    return join_masks(case, masks, mask_plan, suffixes)
