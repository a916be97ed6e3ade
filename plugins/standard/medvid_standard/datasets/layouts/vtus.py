"""The layout of VTUS, the thyroid ultrasound videos of Vivim.

``Train/<case>/*.jpg`` with ``Train_GT/<case>/*.png``, and the same for ``Test/`` with ``Test_GT/``: the split is fixed.
"""

from dataclasses import dataclass
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.faults import together
from medvid_core.data.cases import Index
from medvid_core.errors import DataError
from medvid_standard.datasets.folders import list_folders, pair_with_folder, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.masks.masks import MaskConfig, plan

LAYOUT = "Train/<case>/*.jpg with Train_GT/<case>/*.png, and Test/ with Test_GT/ likewise"
_SPLITS = {"Train": "train", "Test": "test"}


@dataclass(frozen=True, kw_only=True)
class VTUSConfig(MaskConfig):
    """Masks are 0 and 255; the one class is the nodule."""

    classes: tuple[str, ...] = ("nodule",)


def can_read(root: Path) -> bool:
    """Whether a split and its masks exist."""
    return any((root / name).is_dir() and (root / f"{name}_GT").is_dir() for name in _SPLITS)


def index(root: Path | None, config: VTUSConfig) -> Index:
    """List the cases; no file is opened. The group of a case is the case.

    Raises:
        DataError: if the folder is missing or empty, masks and frames do not match, or no clip is usable.
        ConfigError: if class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    masks = plan(config)
    listing = Listing(root, LAYOUT)
    cases = []
    with together() as checked:
        for part, split in _SPLITS.items():
            for folder in list_folders(root / part) if (root / part).is_dir() else ():
                drawn = root / f"{part}_GT" / folder.name
                if not (frames := listing.list_frames(f"{part}/{folder.name}", folder)):
                    continue
                if drawn.is_dir() or NewData.get_current():
                    with checked():
                        paths = pair_with_folder(frames, drawn, sparse=masks.sparse)
                        cases.append(masks.make_case(folder.name, frames, paths, split))
                elif split == "train":
                    listing.skip_unannotated(folder.name, f"it has no masks: there is no folder {drawn}")
                else:
                    raise DataError(
                        f"The masks of {folder} are missing: there is no folder {drawn}. Add it, or remove the case."
                    )
    return index_with_masks(listing, cases, masks, config)
