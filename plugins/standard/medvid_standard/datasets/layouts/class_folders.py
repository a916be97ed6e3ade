"""A classification layout with one folder per class, as in Nerthus (bowel preparation, grades 0 to 3).

```text
<class>/<clip>                   a video, DICOM or NIfTI file, or a folder of frames
<class>/<group>/<clip>           the same, by patient: all clips of a group stay on one side of a split
<class>/<clip>_0001.jpg, …       frames of several clips in one folder: names alike but for the last number are a clip
```

A video as a whole has one class and is never split: frames of one video on both sides of a split would be leakage,
however many frames there are. Without a folder for the group, each clip is a group, and a DICOM file belongs to the
patient it names (as a pseudonym, see `medvid.cohort.pseudonyms`). If patients are listed in a
table, use the ``manifest`` layout.

This module decides whether the folders are classes, and not patients or splits. `class_clips` finds the clips in each.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from medvid.cohort.new_data import NewData
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES as IMAGES
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, did_you_mean, join_truncated
from medvid_core.remarks import Remark
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.clips import group_into_clips, list_clips
from medvid_standard.datasets.folders import list_files, list_folders, order_for_model, require_folder
from medvid_standard.datasets.layouts import buv, camus, cardiac_udc, echonet, ovarian, polyps, videos, vos, vtus
from medvid_standard.datasets.layouts.class_clips import ClassClipFinder
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.datasets.masks.mask_names import are_parallel
from medvid_standard.datasets.media import get_relative_name, is_one_series
from medvid_standard.datasets.same_name_patients import merge_same_name_patients
from medvid_standard.datasets.stills import Stills
from medvid_standard.formats import dicom
from medvid_standard.formats.detect import reader_by_name
from medvid_standard.formats.series import DICOM_READERS

LAYOUT = "<class>/<clip> or <class>/<group>/<clip>, two classes or more; a clip is a file or a folder of frames"
_OTHER_LAYOUTS = (buv, camus, cardiac_udc, echonet, ovarian, polyps, videos, vos, vtus)
_SPLIT_NAMES = ("train", "training", "val", "valid", "validation", "test", "testing")
_CONTENT_WORDS = [
    "image",
    "img",
    "frame",
    "picture",
    "video",
    "clip",
    "mask",
    "label",
    "annotation",
    "segmentation",
    "gt",
]
_NON_CLASS_NAMES = (*_CONTENT_WORDS, *(f"{name}s" for name in _CONTENT_WORDS))
"""Names that describe the kind of files, not their class."""

_MAX_GRADES = 5
_MASKS_ADVICE = "To train on the masks, write a manifest with the columns file, mask and group_id."


@dataclass(frozen=True, kw_only=True)
class ClassFoldersConfig:
    """How the folders are read.

    Attributes:
        classes: the folders to use, in order. Default: all folders, sorted by value if their names are numbers, and
            otherwise in natural order (``a2`` before ``a10``).
        ordinal: the classes are grades in rising order.
        stills: whether the images of a folder are separate stills, or the frames of a video. By default, this is
            inferred from their sizes, names and content. With ``by-name``, each numbered folder is a video of a
            separate patient.
    """

    classes: tuple[str, ...] = ()
    ordinal: bool = False
    stills: bool | Literal["by-name"] | None = None

    OF_FOLDER = frozenset(("classes", "ordinal", "stills"))


def can_read(root: Path) -> bool:
    """Return whether at least two folders contain clips, one of them several, and no other layout fits.

    One clip per folder means one folder per case, and folders called images or test are not classes.
    """
    counts = count_clips(root)
    return sum(count > 0 for count in counts) > 1 and max(counts) > 1


def count_clips(root: Path) -> list[int]:
    """Estimate the number of clips in each folder; an empty list if the folders cannot be classes."""
    trained_model = NewData.get_current()
    if trained_model and trained_model.outputs and not trained_model.list_classes("classification", "ordinal"):
        return []  # the model to be applied is no classifier
    if not root.is_dir() or find_manifests(root) or any(other.can_read(root) for other in _OTHER_LAYOUTS):
        return []

    folders = list_folders(root)
    if any(folder.name.lower() in (*_SPLIT_NAMES, *_NON_CLASS_NAMES) for folder in folders):
        return []
    are_images_and_masks = are_parallel(folders) or any(_holds_only_pairs(folder) for folder in folders)
    if are_images_and_masks:
        return []
    counts = [_count_class_clips(folder) for folder in folders]
    if any(counts):  # NRRD files count only if there are no other clips
        return counts
    return [_count_class_clips(folder, includes_nrrd=True) for folder in folders]


def _holds_only_pairs(folder: Path) -> bool:
    """Return whether a folder holds just ``images`` and ``masks`` folders, which would pass for two clips."""
    subfolders = list_folders(folder)
    return (
        len(subfolders) == 2
        and are_parallel(subfolders)
        and all(list_files(subfolder, IMAGES) for subfolder in subfolders)
    )


def _count_class_clips(folder: Path, includes_nrrd: bool = False) -> int:
    """Estimate the number of clips in a class from file names. The files of a DICOM series count as one."""
    count = 0
    ignored_suffix = ".seg.nrrd" if includes_nrrd else ".nrrd"
    for path in folder.iterdir():
        if path.name.startswith("."):
            continue
        names = [entry.name for entry in path.iterdir()] if path.is_dir() else [path.name]
        readers = {reader_by_name(name) for name in names if not name.lower().endswith(ignored_suffix)}
        has_video_file = bool(readers - {"", "frames"})
        is_frame_folder = path.is_dir() and "frames" in readers
        if has_video_file or is_frame_folder:
            count += 1
    return 1 if count > 1 and is_one_series(folder) else count


def index(root: Path | None, config: ClassFoldersConfig) -> Index:
    """List the cases, reading the header of every clip. An unreadable clip is skipped and reported.

    Raises:
        DataError: if the folder is missing or empty, a class is missing, or there are fewer than two.
    """
    root = require_folder(root, LAYOUT)
    folders = {folder.name: folder for folder in list_folders(root)}
    _check_folder_names(root, folders, config.classes)
    candidate_classes = config.classes or order_for_model(folders)
    finder, cases_by_class = _find_cases([folders[name] for name in candidate_classes], config.stills)
    skipped = finder.skipped
    masks = finder.masks

    # One folder per patient looks the same as one per class, unless the user or a trained model names the classes.
    trained_model = NewData.get_current()
    model_classes = trained_model.list_classes("classification", "ordinal") if trained_model else ()
    are_classes_confirmed = config.classes or any(name in folders for name in model_classes)
    if not are_classes_confirmed and _are_numbered(folders):
        _reject_patients_with_masks(root, [*masks, *_find_masks_across_folders(cases_by_class.values())])

    empty_folders = [name for name, cases in cases_by_class.items() if not cases and name not in config.classes]
    skipped |= dict.fromkeys(empty_folders, "no clip in this folder can be read: it is not treated as a class")
    class_names = tuple(name for name in cases_by_class if name not in empty_folders)
    if len(class_names) == 1 and not trained_model:
        raise DataError(
            f"{root}: every clip is in the folder {class_names[0]!r}. There must be at least two classes to "
            f"distinguish; expected: {LAYOUT}."
        )
    if not are_classes_confirmed:
        _reject_hospital_export(root, [cases_by_class[name] for name in class_names])

    cases = [
        replace(case, targets={"label": label}, stratum=name)
        for label, name in enumerate(class_names)
        for case in cases_by_class[name]
    ]
    cases = merge_same_name_patients(cases, root, config.stills)
    if trained_model:
        for clip in group_into_clips(list_clips(root)):
            skipped[get_relative_name(root, clip)] = "it is not in a class folder"
    unused_folders = [f"{name}/*" for name in folders if name not in candidate_classes]
    listing = Listing(root, LAYOUT, skipped, unread_files=dict.fromkeys((*unused_folders, *map(str, masks)), ""))
    if masks:
        listing.notes.append(_describe_ignored_masks(masks, root, config))
    task = "ordinal" if config.ordinal else "classification"
    return listing.make_index(cases, [OutputSpec(name="label", task=task, classes=class_names)])


def _describe_ignored_masks(masks: Sequence[Path], root: Path, config: ClassFoldersConfig) -> Remark:
    examples = _format_examples(masks, root)
    text = (
        f"The class folders hold {counted(len(masks), 'mask')} among the clips ({examples}). Masks are ignored, since "
        "each folder is a class"
    )
    return Remark("note" if config.classes else "doubt", f"{text}. {_MASKS_ADVICE}")


def _find_cases(class_folders: Sequence[Path], stills: Stills) -> tuple[ClassClipFinder, dict[str, list[Case]]]:
    """Return the finder, with what it skipped, and the cases by class. NRRD files count only without other clips."""
    for includes_nrrd in (False, True):
        finder = ClassClipFinder(includes_nrrd)
        cases_by_class = {folder.name: finder.list_cases(folder, stills) for folder in class_folders}
        if any(cases_by_class.values()):
            break
    return finder, cases_by_class


def _reject_hospital_export(root: Path, cases_per_folder: list[list[Case]]) -> None:
    """Raise `DataError` if the DICOM headers show that the folders are patients."""
    if _are_patients(cases_per_folder):
        raise DataError(
            f"Each folder in {root} holds the DICOM files of one patient: this looks like a hospital export, not like "
            "classes. List its cines with medvid-run data collect (from medvid-clinic). If the folders are classes, "
            "name them with dataset.classes=[…]."
        )


def _check_folder_names(root: Path, folder_names: Collection[str], chosen_classes: Sequence[str]) -> None:
    """Raise `DataError` if a folder is named like a split, or a class of ``dataset.classes`` has no folder."""
    if split_folders := [name for name in folder_names if name.lower() in _SPLIT_NAMES]:
        raise DataError(
            f"{root} holds the folder {split_folders[0]}, which is a split, not a class. Give the folder of one "
            "split, or write a manifest with the columns file, label and split."
        )
    if missing := [name for name in chosen_classes if name not in folder_names]:
        raise DataError(
            f"{root} has no folder {missing[0]!r}, which dataset.classes names."
            f"{did_you_mean(missing[0], folder_names)} Folders found: {', '.join(folder_names)}."
        )


def _find_masks_across_folders(cases_per_class: Iterable[Sequence[Case]]) -> list[Path]:
    """Return the clips that turn out to be masks when all subfolders of a class are compared."""
    masks: list[Path] = []
    for cases in cases_per_class:
        masks += find_masks_among([Path(case.streams["video"].paths[0]) for case in cases])
    return sorted(masks)


def _reject_patients_with_masks(root: Path, masks: Sequence[Path]) -> None:
    """Raise `DataError` if numbered folders hold masks, since they are then probably patients."""
    if masks:
        raise DataError(
            f"The folders in {root} are numbered and hold clips with masks ({_format_examples(masks, root)}): they "
            f"look like patients, not like classes. {_MASKS_ADVICE} If the folders are classes, name them with "
            "dataset.classes=[…]."
        )


def _format_examples(paths: Sequence[Path], root: Path) -> str:
    return join_truncated([path.relative_to(root).as_posix() for path in paths], 3)


def _are_numbered(names: Collection[str]) -> bool:
    """Return whether folder names differ only in a number, and are too many or too long to be grades.

    ``case01``, ``case02`` are numbered; ``grade0`` to ``grade3`` are not.
    """
    have_one_pattern = len({re.sub("[0-9]+", "#", name) for name in names}) == 1
    return have_one_pattern and (len(names) > _MAX_GRADES or all(re.search("[0-9]{2}", name) for name in names))


def _are_patients(folders: list[list[Case]]) -> bool:
    """Return whether no folder holds more than one patient, and there are three patients or more."""
    all_patients: set[str] = set()
    for cases in folders:
        videos = [case.streams["video"] for case in cases]
        patients = {dicom.probe(video.paths[0]).patient if video.reader in DICOM_READERS else "" for video in videos}
        if len(patients) > 1 or "" in patients:
            return False
        all_patients |= patients
    return len(all_patients) > 2


def unlabelled(root: Path | None, config: ClassFoldersConfig) -> Index:
    """List the clips to predict on. DICOM files get pseudonyms: an export with a folder per patient looks the same.

    Raises:
        DataError: as in `index`.
    """
    root = require_folder(root, LAYOUT)
    if not config.classes and _may_not_be_classes(root):
        return list_videos_at(root, nested=True)
    return index(root, config)


def _may_not_be_classes(root: Path) -> bool:
    """Return whether the folders hold DICOM or masks; or, for a trained model, whether `index` would miss clips."""
    finder = ClassClipFinder()
    clips = (clip for folder in list_folders(root) for clip in finder.find_clips(folder))
    if any(clip.media.reader in DICOM_READERS for clip in clips) or finder.masks:
        return True
    return bool(NewData.get_current() and (list_clips(root) or finder.found_empty_folder))
