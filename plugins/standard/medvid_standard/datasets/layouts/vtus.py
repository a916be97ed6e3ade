"""The layout of VTUS, the thyroid ultrasound videos of Vivim.

``Train/<case>/*.jpg`` with ``Train_GT/<case>/*.png``, and the same for ``Test/`` with ``Test_GT/``: the split is fixed.
"""

from dataclasses import dataclass
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.faults import collect_data_errors
from medvid_core.data.cases import Index
from medvid_core.errors import DataError
from medvid_standard.datasets.folders import list_folders, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.mask_pairing import pair_with_folder
from medvid_standard.datasets.masks.masks import MaskConfig, make_mask_plan

LAYOUT = "Train/<case>/*.jpg with Train_GT/<case>/*.png, and Test/ with Test_GT/ likewise"
_SPLITS = {"Train": "train", "Test": "test"}


@dataclass(frozen=True, kw_only=True)
class VTUSConfig(MaskConfig):
    """Masks are 0 and 255; the one class is the nodule."""

    classes: tuple[str, ...] = ("nodule",)


def can_read(root: Path) -> bool:
    """Return whether a split and its masks exist."""
    return any((root / name).is_dir() and (root / f"{name}_GT").is_dir() for name in _SPLITS)


def index(root: Path | None, config: VTUSConfig) -> Index:
    """List the cases without opening any file. Each case is its own group.

    Raises:
        DataError: if the folder is missing or empty, masks and frames do not match, or no clip is usable.
        ConfigError: if class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    mask_plan = make_mask_plan(config)
    listing = Listing(root, LAYOUT)
    cases = []
    with collect_data_errors() as checked:
        for split_folder, split in _SPLITS.items():
            if not (root / split_folder).is_dir():
                continue
            for folder in list_folders(root / split_folder):
                mask_folder = root / f"{split_folder}_GT" / folder.name
                frames = listing.list_frames(f"{split_folder}/{folder.name}", folder)
                if not frames:
                    continue
                if mask_folder.is_dir() or NewData.get_current():
                    with checked():
                        paths = pair_with_folder(frames, mask_folder, sparse=mask_plan.sparse)
                        cases.append(mask_plan.make_case(folder.name, frames, paths, split))
                elif split == "train":
                    listing.skip_unannotated(folder.name, f"it has no masks: there is no folder {mask_folder}")
                else:
                    raise DataError(
                        f"The masks of {folder} are missing: there is no folder {mask_folder}. Add it, or remove the "
                        "case."
                    )
    return index_with_masks(listing, cases, mask_plan, config)
