"""The layout of the ovarian, multi-class fork of Vivim: one folder per clinical case, with frames and their masks.

``<case>/<number>_frame.png`` with ``<number>_<class>.png``, one file per class (``0001_background.png``,
``0001_solid.png``, ``0001_non-solid.png``), or with ``<number>_mask.png``, one file of class numbers. A fan mask
``<case>/fan.png`` marks the sector (`medvid.media.fan`). Frames without any mask are unlabelled.

A table ``cases.csv`` may be next to the cases, with the columns ``case_id``, and ``group_id`` (the patient) or
``stratum`` (balanced over folds, such as the histological type). Without it, every case is a separate patient, and
``clip.max_numerosity``, which counts clips per patient, counts them per case, as the fork does.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.faults import together
from medvid.media.frames import SUFFIXES
from medvid.settings.parsing import quoted_setting
from medvid_core.data.cases import Case, Index, Source
from medvid_core.errors import DataError, did_you_mean
from medvid_standard.datasets.folders import labelled_frames, list_files, list_folders, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.case_table import apply_case_row, read_cases
from medvid_standard.datasets.masks.mask_names import is_healthy
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, plan
from medvid_standard.formats import class_masks

LAYOUT = "<case>/<number>_frame.png with <number>_<class>.png for each class, or <number>_mask.png"
_FRAME, _INDEX = "frame", "mask"


@dataclass(frozen=True, kw_only=True)
class OvarianConfig(MaskConfig):
    """The classes are the endings of the mask files, background first; with one name, that of the foreground.

    Attributes:
        classes: any number of class names. A pixel that is marked in several mask files gets the class whose mask is
            brightest there, or the first such class in a tie. A pixel that is marked in no file is background.
    """

    classes: tuple[str, ...] = ("background", "solid", "non-solid")


@dataclass(frozen=True)
class _Files:
    """The files of one case: frames by number, and masks by number and kind."""

    frames: Mapping[str, Path]
    masks: Mapping[str, Mapping[str, Path]]

    @property
    def kinds(self) -> set[str]:
        """The kinds of masks that exist."""
        return {kind for masks in self.masks.values() for kind in masks}


def can_read(root: Path) -> bool:
    """Whether the first folder with files in it contains a ``…_frame`` image."""
    for folder in list_folders(root) if root.is_dir() else ():
        if list_files(folder, SUFFIXES) and _is_case(folder):
            return bool(list_frames(folder))
    return False


def _is_case(folder: Path) -> bool:
    return not is_healthy(folder.name) or bool(list_frames(folder))


def list_frames(folder: Path) -> list[Path]:
    """List the ``…_frame`` images of a folder in natural order: the images of a case that are not masks."""
    return [path for path in list_files(folder, SUFFIXES) if path.stem.endswith(f"_{_FRAME}")]


def index(root: Path | None, config: OvarianConfig) -> Index:
    """List the cases; no mask is opened. The group of a case is the case itself, or that in ``cases.csv``.

    Raises:
        DataError: if the folder is missing or empty, a mask belongs to no frame or no class, a class has no mask
            although there are masks, the table does not fit, or no clip is usable.
        ConfigError: if class names and mask values do not fit.
    """
    root = require_folder(root, LAYOUT)
    files = {folder.name: _files(folder) for folder in list_folders(root) if _is_case(folder)}
    kinds = {kind for found in files.values() for kind in found.kinds} - {_INDEX}
    if kinds and (new := NewData.get_current()) and config.classes == OvarianConfig.classes:
        known, objects = new.list_classes("segmentation"), sorted(kinds - {"background"})
        config = replace(config, classes=known if {*objects} <= {*known} else ("background", *objects))
    masks = plan(config)
    names = masks.classes if len(masks.classes) > 1 else ("background", *masks.classes)
    _check_kinds(files, names, root)
    listing = Listing(root, LAYOUT)
    table = read_cases(root, list(files), listing.notes)
    cases = []
    with together() as checked:
        for name, found in files.items():
            if not found.frames:
                listing.skipped[name] = "the folder holds no <number>_frame images"
                continue
            with checked():
                cases.append(apply_case_row(_case(name, found, names, masks), table.get(name, {})))
    return index_with_masks(listing, cases, masks, config)


def _files(folder: Path) -> _Files:
    """Sort the images of a case by number and kind.

    Raises:
        DataError: a mask without a frame.
    """
    frames: dict[str, Path] = {}
    masks: dict[str, dict[str, Path]] = {}
    for path in list_files(folder, SUFFIXES):
        number, _, kind = path.stem.partition("_")
        if kind == _FRAME:
            frames[number] = path
        elif kind:
            masks.setdefault(number, {})[kind] = path
    stray = [path for number, found in masks.items() if number not in frames for path in found.values()]
    if stray:
        raise DataError(
            f"{folder}: the mask {stray[0].name} belongs to no frame: there is no "
            f"{stray[0].stem.partition('_')[0]}_frame image. Number masks like their frames, or add the frame."
        )
    return _Files(frames, masks)


def _check_kinds(files: Mapping[str, _Files], names: Sequence[str], root: Path) -> None:
    """Refuse masks of unnamed classes, and foreground classes without any file.

    Raises:
        DataError: naming one class.
    """
    found = {kind for case in files.values() for kind in case.kinds}
    unknown = {kind: name for name, case in files.items() for kind in sorted(case.kinds - {*names, _INDEX})}
    if unknown:
        kind, name = next(iter(unknown.items()))
        raise DataError(
            f"{root / name} holds masks of {kind!r}, which is not a class.{did_you_mean(kind, names)} Name all "
            f"classes, background first: {quoted_setting('dataset.classes', [*names, *unknown])}."
        )
    if _INDEX in found or not found or NewData.get_current():  # only training needs every class
        return
    for name in names[1:]:
        if name not in found:
            raise DataError(
                f"No case in {root} has a mask of {name!r} (<number>_{name}.png).{did_you_mean(name, sorted(found))} "
                f"Found: {', '.join(sorted(found)) or 'no mask'}. Correct dataset.classes."
            )


def _case(name: str, files: _Files, names: Sequence[str], masks: MaskPlan) -> Case:
    """One clinical case.

    Raises:
        DataError: some of its masks contain class numbers, and some are separate files per class.
    """
    indexed = _INDEX in files.kinds
    if indexed and (other := min(files.kinds - {_INDEX}, default="")):
        folder = next(iter(files.frames.values())).parent
        raise DataError(f"{folder} has masks of class numbers (…_mask) and of one class (…_{other}). Keep one kind.")
    of_frame = [files.masks.get(number, {}) for number in files.frames]
    case = masks.make_case(name, [*files.frames.values()], tuple(str(own.get(_INDEX, "")) for own in of_frame), None)
    if indexed:
        return case
    source = Source(
        reader=class_masks.READER,
        paths=tuple(str(own.get(kind, "")) for own in of_frame for kind in names),
        values=tuple(range(len(names))),
        configured=True,
        options="resize" if masks.resize else None,
    )
    labelled = labelled_frames(["labelled" if own else "" for own in of_frame])
    return replace(case, streams={**case.streams, "mask": source}, labelled=labelled)
