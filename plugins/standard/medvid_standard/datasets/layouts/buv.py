"""Breast ultrasound videos (BUV): one folder of frames per lesion, by diagnosis.

``rawframes/<diagnosis>/<case>/*.png``, perhaps with ``masks/<diagnosis>/<case>/*.png``. Beside masks, the level of the
diagnosis may be missing. The split is that of ``train.txt`` and ``test.txt``, with one case per line, or else that of
the download's COCO files, of which ``imagenet_vid_val.json`` is the published test set.
"""

import filecmp
import itertools
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from medvid.cohort.new_data import NewData
from medvid.faults import collect_data_errors
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError
from medvid_core.io.json import read_json
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.folders import list_folders, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.layouts.vos import read_splits
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.mask_pairing import pair_with_folder
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan

LAYOUT = "rawframes/benign|malignant/<case>/*.png, perhaps with masks/benign|malignant/<case>/*.png"
DIAGNOSES = ("benign", "malignant")
_DIAGNOSIS = OutputSpec(name="diagnosis", task="classification", classes=DIAGNOSES)
_UNLISTED_REASON = "the lists of the split do not name them"
_CONFLICTING_LABELS_WARNING = (
    "The same frames are filed as benign and as malignant, so one of these diagnoses is wrong."
)


@dataclass(frozen=True, kw_only=True)
class BUVConfig(MaskConfig):
    """All non-black pixels of a mask are the lesion."""

    classes: tuple[str, ...] = ("lesion",)
    mask_nonzero: bool = True


class _FramePair(NamedTuple):
    """The files of two consecutive frames of a video."""

    case_id: str
    files: tuple[str, str]

    def has_same_content(self, other: _FramePair) -> bool:
        file_pairs = zip(self.files, other.files, strict=True)
        return all(filecmp.cmp(file, other_file, shallow=False) for file, other_file in file_pairs)


def can_read(root: Path) -> bool:
    """Return whether there are frames with masks or diagnoses."""
    frames = root / "rawframes"
    return frames.is_dir() and (
        (root / "masks").is_dir() or any(diagnosis for _, diagnosis in _list_case_folders(frames))
    )


def index(root: Path | None, config: BUVConfig) -> Index:
    """List the cases. Outputs are ``diagnosis`` and, if there are masks, ``mask``.

    Raises:
        DataError: if the folder is missing or empty, masks and frames do not match, a split file names an unknown case,
            or no clip is usable.
        ConfigError: if class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    if not can_read(root):
        raise DataError(f"{root} has no folder rawframes with diagnoses or masks. Expected: {LAYOUT}.")
    mask_plan = make_mask_plan(config)
    has_masks = (root / "masks").is_dir()
    case_folders = _list_case_folders(root / "rawframes")
    case_names = [name for name, _ in case_folders]
    splits = read_splits(root, case_names, root / "rawframes") or _read_coco_splits(root)
    listing = Listing(root, LAYOUT)
    for name in sorted(splits.keys() - set(case_names)):
        listing.skipped[name] = f"there is no folder {root / 'rawframes' / name}"
    cases = _read_cases(listing, case_folders, splits, mask_plan, has_masks)
    if splits and not NewData.get_current():
        listing.excluded = {case.case_id: _UNLISTED_REASON for case in cases if not case.split}
    cases = [case for case in _group_overlapping_videos(cases) if case.case_id not in listing.excluded]
    if not has_masks:
        cases = [replace(case, streams={"video": case.streams["video"]}, labelled=None) for case in cases]
    diagnoses = [_DIAGNOSIS] if any(case.targets for case in cases) else []
    return index_with_masks(listing, cases, mask_plan if has_masks else None, config, *diagnoses)


def _read_cases(
    listing: Listing, case_folders: list[tuple[str, str]], splits: dict[str, str], mask_plan: MaskPlan, has_masks: bool
) -> list[Case]:
    """Return a case for each (name, diagnosis). The errors of all cases are raised together as one `DataError`."""
    root = listing.root
    cases = []
    with collect_data_errors() as checked:
        for name, diagnosis in case_folders:
            mask_folder = root / "masks" / name
            frames = listing.list_frames(name, root / "rawframes" / name, mask_folder if has_masks else None)
            if not frames:
                continue
            with checked():
                case = mask_plan.make_case(name, frames, pair_with_folder(frames, mask_folder), splits.get(name))
                targets = {"diagnosis": DIAGNOSES.index(diagnosis)} if diagnosis else {}
                cases.append(replace(case, stratum=diagnosis, targets=targets))
    return cases


def _read_coco_splits(root: Path) -> dict[str, str]:
    """Return the split of each video in the COCO files. Raises `DataError` if one file is missing or damaged."""
    splits: dict[str, str] = {}
    for path in sorted(root.glob("imagenet_vid_*.json")):  # val comes last, so a video in both is only tested on
        try:
            videos = {Path(image["file_name"]).parent.as_posix() for image in read_json(path)["images"]}
        except (KeyError, TypeError) as error:
            raise DataError(f"{path} does not list the file_name of its images. Download it again.") from error
        splits |= dict.fromkeys(videos, "train" if "train" in path.name else "test")
    if len(set(splits.values())) == 1 and not NewData.get_current():
        raise DataError(f"{path} is only one half of the split. Add the other COCO file, or remove this one.")
    return splits


def _group_overlapping_videos(cases: list[Case]) -> list[Case]:
    """Put videos that share frames into one group: the download holds overlapping excerpts of some recordings."""
    group_by_id = {case.case_id: case.case_id for case in cases}
    for first_id, second_id in _find_overlaps(cases):
        members = [case_id for case_id, group in group_by_id.items() if group == group_by_id[first_id]]
        group_by_id |= dict.fromkeys(members, group_by_id[second_id])
    cases = [replace(case, group_id=group_by_id[case.case_id]) for case in cases]

    benign_groups = {case.group_id for case in cases if case.stratum == "benign"}
    malignant_groups = {case.group_id for case in cases if case.stratum == "malignant"}
    conflicting_groups = benign_groups & malignant_groups
    return [
        replace(case, notes=(_CONFLICTING_LABELS_WARNING,)) if case.group_id in conflicting_groups else case
        for case in cases
    ]


def _find_overlaps(cases: list[Case]) -> list[tuple[str, str]]:
    """Return the (later, earlier) ids of videos that share two successive, different frames.

    To avoid reading every file, two frames are only compared with the first two that had the same file sizes.
    """
    overlaps = []
    first_pair_by_sizes: dict[tuple[int, int], _FramePair] = {}
    for case in cases:
        for first_file, second_file in itertools.pairwise(case.streams["video"].paths):
            first_size = Path(first_file).stat().st_size
            second_size = Path(second_file).stat().st_size
            may_be_one_repeated_frame = first_size == second_size
            if may_be_one_repeated_frame:
                continue
            pair = _FramePair(case.case_id, (first_file, second_file))
            earlier = first_pair_by_sizes.setdefault((first_size, second_size), pair)
            overlap = (case.case_id, earlier.case_id)
            if earlier.case_id != case.case_id and overlap not in overlaps and pair.has_same_content(earlier):
                overlaps.append(overlap)
    return overlaps


def _list_case_folders(frames: Path) -> list[tuple[str, str]]:
    """Return the path of each case below ``rawframes``, and its diagnosis (empty if unknown)."""
    case_folders = []
    for folder in list_folders(frames):
        if folder.name.lower() in DIAGNOSES:
            case_folders += [(f"{folder.name}/{case.name}", folder.name.lower()) for case in list_folders(folder)]
        else:
            case_folders.append((folder.name, ""))
    return case_folders
