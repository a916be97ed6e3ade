"""The layout of the ovarian, multi-class fork of Vivim: one folder per clinical case, with frames and their masks.

``<case>/<number>_frame.png`` with ``<number>_<class>.png``, one file per class (``0001_background.png``,
``0001_solid.png``, ``0001_non-solid.png``), or with ``<number>_mask.png``, one file of class numbers. A fan mask
``<case>/fan.png`` marks the sector (`medvid.media.fan`). Frames without any mask are unlabelled.
The *kind* of a file is what follows its number: ``frame``, ``mask``, or the name of a class.

A table ``cases.csv`` may be next to the cases, with the columns ``case_id``, and ``group_id`` (the patient) or
``stratum`` (balanced over folds, such as the histological type). Without it, every case is a separate patient, and
``clip.max_numerosity``, which counts clips per patient, counts them per case, as the fork does.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.cohort.new_data import NewData
from medvid.faults import collect_data_errors
from medvid.media.frames import SUFFIXES
from medvid.settings.parsing import quote_setting
from medvid_core.data.cases import Case, Index, Source
from medvid_core.errors import DataError, did_you_mean
from medvid_standard.datasets.folders import list_files, list_folders, require_folder
from medvid_standard.datasets.layouts.healthy import index_with_masks
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.case_table import apply_case_row, read_cases
from medvid_standard.datasets.mask_pairing import find_labelled_frames
from medvid_standard.datasets.masks.mask_names import is_healthy
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan
from medvid_standard.formats import class_masks

LAYOUT = "<case>/<number>_frame.png with <number>_<class>.png for each class, or <number>_mask.png"
_FRAME = "frame"
_INDEX_MASK = "mask"  # the kind of mask file that holds class indices


@dataclass(frozen=True, kw_only=True)
class OvarianConfig(MaskConfig):
    """The classes are the endings of the mask files, background first; with one name, that of the foreground.

    Attributes:
        classes: any number of class names. A pixel that is marked in several mask files gets the class whose mask is
            brightest there, or the first such class in a tie. A pixel that is marked in no file is background.
    """

    classes: tuple[str, ...] = ("background", "solid", "non-solid")


@dataclass(frozen=True)
class _CaseFiles:
    """The files of one case: frames by number, and masks by number and kind (the end of the file name)."""

    frames: Mapping[str, Path]
    masks: Mapping[str, Mapping[str, Path]]

    @property
    def kinds(self) -> set[str]:
        """The kinds of masks that exist."""
        return {kind for masks in self.masks.values() for kind in masks}


def can_read(root: Path) -> bool:
    """Return whether the first folder with files in it contains a ``…_frame`` image."""
    if not root.is_dir():
        return False
    for folder in list_folders(root):
        if list_files(folder, SUFFIXES) and _is_case(folder):
            return bool(list_frames(folder))
    return False


def _is_case(folder: Path) -> bool:
    """Return False only for a folder ``healthy`` without ``…_frame`` images, whose clips are added separately."""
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
    files = {folder.name: _group_files(folder) for folder in list_folders(root) if _is_case(folder)}
    config = _infer_classes_of_new_data(config, files)
    mask_plan = make_mask_plan(config)
    class_names = mask_plan.classes if len(mask_plan.classes) > 1 else ("background", *mask_plan.classes)
    _reject_unknown_kinds(files, class_names, root)
    if not NewData.get_current():  # only training needs every class
        _require_every_class(files, class_names, root)
    listing = Listing(root, LAYOUT)
    table = read_cases(root, list(files), listing.notes)
    cases = []
    with collect_data_errors() as checked:
        for name, case_files in files.items():
            if not case_files.frames:
                listing.skipped[name] = "the folder holds no <number>_frame images"
                continue
            with checked():
                case = _make_case(name, case_files, class_names, mask_plan)
                cases.append(apply_case_row(case, table.get(name, {})))
    return index_with_masks(listing, cases, mask_plan, config)


def _infer_classes_of_new_data(config: OvarianConfig, files: Mapping[str, _CaseFiles]) -> OvarianConfig:
    """When a trained model is applied, replace the default classes with the model's, or else with the files' own."""
    class_names = {kind for case_files in files.values() for kind in case_files.kinds} - {_INDEX_MASK}
    trained_model = NewData.get_current()
    has_default_classes = config.classes == OvarianConfig.classes
    if not (class_names and trained_model and has_default_classes):
        return config
    model_classes = trained_model.list_classes("segmentation")
    foreground = sorted(class_names - {"background"})
    classes = model_classes if set(foreground) <= set(model_classes) else ("background", *foreground)
    return replace(config, classes=classes)


def _group_files(folder: Path) -> _CaseFiles:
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
    orphans = [path for number, by_kind in masks.items() if number not in frames for path in by_kind.values()]
    if orphans:
        raise DataError(
            f"{folder}: the mask {orphans[0].name} belongs to no frame: there is no "
            f"{orphans[0].stem.partition('_')[0]}_frame image. Number masks like their frames, or add the frame."
        )
    return _CaseFiles(frames, masks)


def _reject_unknown_kinds(files: Mapping[str, _CaseFiles], class_names: Sequence[str], root: Path) -> None:
    """Raise `DataError` if a mask file is named after something that is no class."""
    case_by_unknown_kind = {}
    for case_name, case_files in files.items():
        for kind in sorted(case_files.kinds - {*class_names, _INDEX_MASK}):
            case_by_unknown_kind[kind] = case_name
    if not case_by_unknown_kind:
        return
    kind, case_name = next(iter(case_by_unknown_kind.items()))
    suggestion = quote_setting("dataset.classes", [*class_names, *case_by_unknown_kind])
    raise DataError(
        f"{root / case_name} holds masks of {kind!r}, which is not a class.{did_you_mean(kind, class_names)} Name all "
        f"classes, background first: {suggestion}."
    )


def _require_every_class(files: Mapping[str, _CaseFiles], class_names: Sequence[str], root: Path) -> None:
    """Raise `DataError` if the masks are files per class, and some foreground class has no file in any case."""
    present_kinds = sorted({kind for case_files in files.values() for kind in case_files.kinds})
    if not present_kinds or _INDEX_MASK in present_kinds:
        return
    for name in class_names[1:]:
        if name not in present_kinds:
            raise DataError(
                f"No case in {root} has a mask of {name!r} (<number>_{name}.png).{did_you_mean(name, present_kinds)} "
                f"Found: {', '.join(present_kinds)}. Correct dataset.classes."
            )


def _make_case(name: str, files: _CaseFiles, class_names: Sequence[str], mask_plan: MaskPlan) -> Case:
    """Return the case of one folder.

    Raises:
        DataError: some of its masks contain class numbers, and some are separate files per class.
    """
    has_index_masks = _INDEX_MASK in files.kinds
    class_kinds = files.kinds - {_INDEX_MASK}
    if has_index_masks and class_kinds:
        other = min(class_kinds)
        folder = next(iter(files.frames.values())).parent
        raise DataError(f"{folder} has masks of class numbers (…_mask) and of one class (…_{other}). Keep one kind.")
    frame_masks = [files.masks.get(number, {}) for number in files.frames]
    index_mask_paths = tuple(str(by_kind.get(_INDEX_MASK, "")) for by_kind in frame_masks)
    case = mask_plan.make_case(name, [*files.frames.values()], index_mask_paths, split=None)
    if has_index_masks:
        return case
    # One path for each frame and class, frame by frame; "" stands for a missing file.
    source = Source(
        reader=class_masks.READER,
        paths=tuple(str(by_kind.get(kind, "")) for by_kind in frame_masks for kind in class_names),
        values=tuple(range(len(class_names))),
        configured=True,
        options="resize" if mask_plan.resize else None,
    )
    labelled = find_labelled_frames(["labelled" if by_kind else "" for by_kind in frame_masks])
    return replace(case, streams={**case.streams, "mask": source}, labelled=labelled)
