"""Breast ultrasound videos (BUV): one folder of frames per lesion, by diagnosis, with masks in the same structure.

``rawframes/<diagnosis>/<case>/*.png`` with ``masks/<diagnosis>/<case>/*.png``. The level of the diagnosis, ``benign``
or ``malignant``, may be missing. ``train.txt`` and ``test.txt``, with one case per line, fix the split.

Data sets in the layout of VTUS, or with ``JPEGImages`` and ``Annotations``, are read by ``vtus.py`` and ``vos.py``.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from medvid.cohort import NewData, UnlabelledRemark
from medvid_core.data import Case, Index
from medvid_core.data.readers.frames import SUFFIXES
from medvid_core.errors import DataError, together
from medvid_core.specs import OutputSpec
from medvid_standard.datasets._layouts.vos import read_splits
from medvid_standard.datasets._masks.masks import MaskConfig, MaskPlan, plan
from medvid_standard.datasets._masks.matching import settle
from medvid_standard.datasets.folders import (
    labelled_frames,
    list_files,
    list_folders,
    make_index,
    pair,
    require_folder,
)

LAYOUT = "rawframes/[benign|malignant/]<case>/*.png with masks/[benign|malignant/]<case>/*.png"
DIAGNOSES = ("benign", "malignant")


@dataclass(frozen=True, kw_only=True)
class BUVConfig(MaskConfig):
    """All non-black pixels of a mask are the lesion."""

    classes: tuple[str, ...] = ("lesion",)
    mask_nonzero: bool = True


def can_read(root: Path) -> bool:
    """Whether both folders exist."""
    return (root / "rawframes").is_dir() and (root / "masks").is_dir()


def index(root: Path | None, config: BUVConfig) -> Index:
    """List the cases; no file is opened. The group of a case is the case. Outputs are ``mask`` and ``diagnosis``.

    Raises:
        DataError: if the folder is missing or empty, masks and frames do not match, a split file names an unknown case,
            or no clip is usable.
        ConfigError: if class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    if not can_read(root):
        raise DataError(f"{root} has no folders rawframes and masks. Expected: {LAYOUT}.")
    masks = plan(config)
    found = _folders(root / "rawframes")
    splits = read_splits(root, [name for name, _ in found], root / "rawframes")
    skipped: dict[str, str] = {}
    cases = []
    with together() as checked:
        for name, diagnosis in found:
            if not (frames := list_files(root / "rawframes" / name, SUFFIXES)):
                skipped[name] = "the folder holds no images"
                continue
            if not (root / "masks" / name).is_dir() and not NewData.get_current():
                skipped[name] = UnlabelledRemark(f"it has no masks: there is no folder {root / 'masks' / name}")
                continue
            with checked():
                cases.append(_case(root, name, diagnosis, frames, splits.get(name), masks))
    cases, outputs = settle(cases, masks, config)
    if any(case.targets for case in cases):
        outputs.append(OutputSpec(name="diagnosis", task="classification", classes=DIAGNOSES))
    return make_index(cases, tuple(outputs), skipped, root, LAYOUT)


def _folders(frames: Path) -> list[tuple[str, str]]:
    """The path of each case below ``rawframes``, and its diagnosis, empty if unknown."""
    found = []
    for folder in list_folders(frames):
        if folder.name.lower() in DIAGNOSES:
            found += [(f"{folder.name}/{case.name}", folder.name.lower()) for case in list_folders(folder)]
        else:
            found.append((folder.name, ""))
    return found


def _case(root: Path, name: str, diagnosis: str, frames: list[Path], split: str | None, masks: MaskPlan) -> Case:
    """One lesion, some or all of its frames annotated."""
    folder = root / "masks" / name
    paths = pair(frames, list_files(folder, SUFFIXES) if folder.is_dir() else [], str(folder), sparse=True)
    return Case(
        case_id=name,
        group_id=name,
        frames=len(frames),
        split=split,
        stratum=diagnosis,
        labelled=labelled_frames(paths),
        targets={"diagnosis": DIAGNOSES.index(diagnosis)} if diagnosis else {},
        streams=masks.streams(frames, paths),
    )
