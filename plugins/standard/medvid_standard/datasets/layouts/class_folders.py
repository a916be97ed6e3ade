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

`class_clips` finds the clips in each folder, and `patient_folders` rejects folders that are patients, not classes.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from medvid.cohort.new_data import NewData
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES as IMAGES
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, did_you_mean
from medvid_core.remarks import Remark
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.clips import group_into_clips, list_clips
from medvid_standard.datasets.folders import list_files, list_folders, order_for_model, require_folder
from medvid_standard.datasets.layouts import buv, camus, cardiac_udc, echonet, ovarian, polyps, videos, vos, vtus
from medvid_standard.datasets.layouts.class_clips import ClassClipFinder
from medvid_standard.datasets.layouts.patient_folders import (
    MASKS_ADVICE,
    format_examples,
    reject_hospital_export,
    reject_numbered_folders_with_masks,
)
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.masks.mask_names import are_parallel
from medvid_standard.datasets.media import get_relative_name, is_one_series
from medvid_standard.datasets.same_name_patients import merge_same_name_patients
from medvid_standard.datasets.stills import Stills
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
    num_folders_with_clips = sum(count > 0 for count in counts)
    return num_folders_with_clips > 1 and max(counts) > 1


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
        has_video_file = bool(readers - {"", "frames"})  # "" is the reader of an unknown file, "frames" of an image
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
    are_classes_confirmed = bool(config.classes) or _does_model_know_any(folders)
    if not are_classes_confirmed:
        reject_numbered_folders_with_masks(root, folders, cases_by_class.values(), finder.masks)

    listing = Listing(root, LAYOUT, skipped=finder.skipped)
    empty_folders = [name for name, cases in cases_by_class.items() if not cases and name not in config.classes]
    for name in empty_folders:
        listing.skipped[name] = "no clip in this folder can be read: it is not treated as a class"
        del cases_by_class[name]
    class_names = tuple(cases_by_class)
    is_for_trained_model = bool(NewData.get_current())
    if len(class_names) == 1 and not is_for_trained_model:
        raise DataError(
            f"{root}: every clip is in the folder {class_names[0]!r}. There must be at least two classes to "
            f"distinguish; expected: {LAYOUT}."
        )
    if not are_classes_confirmed:
        reject_hospital_export(root, cases_by_class.values())

    cases = merge_same_name_patients(_label_cases(cases_by_class), root, config.stills)
    if is_for_trained_model:
        for clip in group_into_clips(list_clips(root)):
            listing.skipped[get_relative_name(root, clip)] = "it is not in a class folder"
    unused_folders = [f"{name}/*" for name in folders if name not in candidate_classes]
    listing.unread_files = dict.fromkeys((*unused_folders, *map(str, finder.masks)), "")  # "": do not report them
    if finder.masks:
        listing.notes.append(_describe_ignored_masks(finder.masks, root, config))
    task = "ordinal" if config.ordinal else "classification"
    return listing.make_index(cases, [OutputSpec(name="label", task=task, classes=class_names)])


def _does_model_know_any(folder_names: Collection[str]) -> bool:
    """Return whether the data are read for a trained model, and one of its classes has a folder."""
    trained_model = NewData.get_current()
    if not trained_model:
        return False
    return any(name in folder_names for name in trained_model.list_classes("classification", "ordinal"))


def _label_cases(cases_by_class: dict[str, list[Case]]) -> list[Case]:
    """Return all cases, each with the index of its class as its target."""
    return [
        replace(case, targets={"label": label}, stratum=name)
        for label, (name, cases) in enumerate(cases_by_class.items())
        for case in cases
    ]


def _describe_ignored_masks(masks: Sequence[Path], root: Path, config: ClassFoldersConfig) -> Remark:
    examples = format_examples(masks, root)
    text = (
        f"The class folders hold {counted(len(masks), 'mask')} among the clips ({examples}). Masks are ignored, since "
        "each folder is a class"
    )
    return Remark("note" if config.classes else "doubt", f"{text}. {MASKS_ADVICE}")


def _find_cases(class_folders: Sequence[Path], stills: Stills) -> tuple[ClassClipFinder, dict[str, list[Case]]]:
    """Return the finder, with what it skipped, and the cases by class. NRRD files count only without other clips."""
    for includes_nrrd in (False, True):
        finder = ClassClipFinder(includes_nrrd)
        cases_by_class = {folder.name: finder.list_cases(folder, stills) for folder in class_folders}
        if any(cases_by_class.values()):
            break
    return finder, cases_by_class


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
    for folder in list_folders(root):
        if any(clip.media.reader in DICOM_READERS for clip in finder.find_clips(folder)):
            return True
    if finder.masks:  # recorded during the search above
        return True
    if not NewData.get_current():
        return False
    has_clips_outside_classes = bool(list_clips(root))
    return has_clips_outside_classes or finder.found_empty_folder
