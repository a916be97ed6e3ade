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
"""

import re
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Literal

from medvid.cohort.new_data import NewData
from medvid.formatting import counted
from medvid.media.frames import SUFFIXES as IMAGES
from medvid.system.file_names import natural_key
from medvid_core.data.cases import Case, Index
from medvid_core.errors import DataError, did_you_mean, join_truncated
from medvid_core.remarks import Remark
from medvid_core.specs import OutputSpec
from medvid_standard.datasets.clips import Media, group_into_clips, join_folders, list_clips
from medvid_standard.datasets.folders import list_files, list_folders, order_for_model, require_folder
from medvid_standard.datasets.layouts import buv, camus, cardiac_udc, echonet, ovarian, polyps, videos, vos, vtus
from medvid_standard.datasets.layouts.unlabelled import list_videos_at
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.manifest_rows import find_manifests
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.datasets.masks.mask_names import are_parallel
from medvid_standard.datasets.media import get_relative_name, is_one_series, join_frames
from medvid_standard.datasets.recordings import drop_other_streams, group_series
from medvid_standard.datasets.stills import Stills, divide_stills, merge_same_name_patients
from medvid_standard.formats import dicom
from medvid_standard.formats.detect import reader_by_name
from medvid_standard.formats.series import DICOM_READERS, READER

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
_MASKS_ADVICE = "To learn from the masks, write a manifest with the columns file, mask and group_id."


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
    new_data = NewData.get_current()
    if new_data and new_data.outputs and not new_data.list_classes("classification", "ordinal"):
        return []
    if not root.is_dir() or find_manifests(root) or any(other.can_read(root) for other in _OTHER_LAYOUTS):
        return []
    folders = list_folders(root)
    if any(folder.name.lower() in (*_SPLIT_NAMES, *_NON_CLASS_NAMES) for folder in folders):
        return []
    if are_parallel(folders) or any(_holds_only_pairs(folder) for folder in folders):
        return []
    counts = [_count_class_clips(folder) for folder in folders]
    return counts if any(counts) else [_count_class_clips(folder, volumes=True) for folder in folders]


def _holds_only_pairs(folder: Path) -> bool:
    """Return whether a folder holds just ``images`` and ``masks`` folders, which would pass for two clips."""
    subfolders = list_folders(folder)
    return (
        len(subfolders) == 2
        and are_parallel(subfolders)
        and all(list_files(subfolder, IMAGES) for subfolder in subfolders)
    )


def _count_class_clips(folder: Path, volumes: bool = False) -> int:
    """Estimate the number of clips in a class from file names. The files of a DICOM series count as one."""
    count = 0
    ignored_suffix = ".seg.nrrd" if volumes else ".nrrd"
    for path in folder.iterdir():
        if path.name.startswith("."):
            continue
        names = [entry.name for entry in path.iterdir()] if path.is_dir() else [path.name]
        readers = {reader_by_name(name) for name in names if not name.lower().endswith(ignored_suffix)}
        if readers - {"", "frames"} or (path.is_dir() and "frames" in readers):
            count += 1
    return 1 if count > 1 and is_one_series(folder) else count


def index(root: Path | None, config: ClassFoldersConfig) -> Index:
    """List the cases, reading the header of every clip. An unreadable clip is skipped and reported.

    Raises:
        DataError: if the folder is missing or empty, a class is missing, or there are fewer than two.
    """
    root = require_folder(root, LAYOUT)
    folders = {folder.name: folder for folder in list_folders(root)}
    split_folders = [name for name in folders if name.lower() in _SPLIT_NAMES]
    if split_folders:
        raise DataError(
            f"{root} holds the folder {split_folders[0]}, which is a part of a split, not a class. Name one of the "
            "parts, or write a manifest with the columns file, label and split."
        )
    absent = [name for name in config.classes if name not in folders]
    if absent:
        raise DataError(
            f"{root} has no folder {absent[0]!r}, which dataset.classes names.{did_you_mean(absent[0], folders)} "
            f"Folders found: {', '.join(folders)}."
        )
    class_names = config.classes or order_for_model(folders)
    for volumes in (False, True):  # NRRD files count only if there are no other clips
        finder = _ClipFinder(volumes)
        cases_by_class = {name: finder.list_cases(folders[name], config.stills) for name in class_names}
        if any(cases_by_class.values()):
            break
    skipped = finder.skipped
    masks = finder.masks
    new_data = NewData.get_current()
    are_classes_confirmed = config.classes or (
        new_data and folders.keys() & new_data.list_classes("classification", "ordinal")
    )
    may_be_patients = not are_classes_confirmed and _are_numbered(folders)
    if may_be_patients:  # a mask may lie in another folder than its image
        masks_across_folders: list[Path] = []
        for class_cases in cases_by_class.values():
            first_files = [Path(case.streams["video"].paths[0]) for case in class_cases]
            masks_across_folders += find_masks_among(first_files)
        masks += sorted(masks_across_folders)
    mask_examples = join_truncated([path.relative_to(root).as_posix() for path in masks], 3)
    if masks and may_be_patients:
        raise DataError(
            f"The folders in {root} are numbered and hold clips with masks ({mask_examples}): they look like patients, "
            f"not like classes. {_MASKS_ADVICE} If the folders are classes, name them with dataset.classes=[…]."
        )
    empty = [name for name, cases in cases_by_class.items() if not cases and name not in config.classes]
    skipped |= {name: "no clip in this folder can be read: it is not treated as a class" for name in empty}
    names = tuple(name for name in cases_by_class if name not in empty)
    if len(names) == 1 and not new_data:
        raise DataError(
            f"{root}: every clip is in the folder {names[0]!r}. There must be at least two classes to "
            f"distinguish; expected: {LAYOUT}."
        )
    if not are_classes_confirmed and _are_patients([cases_by_class[name] for name in names]):
        raise DataError(
            f"Each folder in {root} holds the DICOM files of one patient: this looks like a hospital export, not like "
            "classes. List its cines with medvid-run data collect (from medvid-clinic). If the folders are classes, "
            "name them with dataset.classes=[…]."
        )
    cases = [
        replace(case, targets={"label": label}, stratum=name)
        for label, name in enumerate(names)
        for case in cases_by_class[name]
    ]
    cases = merge_same_name_patients(cases, root, config.stills)
    task = "ordinal" if config.ordinal else "classification"
    if new_data:
        skipped |= {
            get_relative_name(root, media): "it lies in no folder of a class"
            for media in group_into_clips(list_clips(root))
        }
    unused = [f"{name}/*" for name in folders if name not in class_names]
    listing = Listing(root, LAYOUT, skipped, left_out=dict.fromkeys((*unused, *map(str, masks)), ""))
    if masks:
        text = f"{counted(len(masks), 'mask')} among the clips left out ({mask_examples}); each folder is a class"
        listing.notes.append(Remark("note" if config.classes else "doubt", f"{text}. {_MASKS_ADVICE}"))
    return listing.make_index(cases, [OutputSpec(name="label", task=task, classes=names)])


def _are_numbered(names: Collection[str]) -> bool:
    """Return whether folder names differ only in a number, and are too many or too long to be grades."""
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
    finder = _ClipFinder()
    clips = (media for folder in list_folders(root) for _, _, media in finder.find_clips(folder))
    if not config.classes and (any(media.reader in DICOM_READERS for media in clips) or finder.masks):
        return list_videos_at(root, nested=True)
    if not config.classes and NewData.get_current() and (list_clips(root) or finder.found_empty_folder):
        return list_videos_at(root, nested=True)
    return index(root, config)


@dataclass
class _ClipFinder:
    """A finder of the clips in class folders, which records what it skips.

    Attributes:
        volumes: whether NRRD files are clips.
        skipped: name of each clip that cannot be used → the reason.
        masks: the files and folders among the clips that hold masks.
        found_empty_folder: whether some subfolder holds neither frames nor clips.
    """

    volumes: bool = False
    skipped: dict[str, str] = field(default_factory=dict)
    masks: list[Path] = field(default_factory=list)
    found_empty_folder: bool = False

    def list_cases(self, folder: Path, stills: Stills) -> list[Case]:
        """Return the cases of one class."""
        cases = []
        for name, group, media in self.find_clips(folder):
            is_clip = media.origin != folder
            clips = divide_stills(replace(media, label=name.partition("/")[2]), folder, stills, is_clip)
            try:
                if len(clips) > 1:
                    patient = (group or name) if is_clip else ""
                    cases += [still.case(get_relative_name(folder.parent, still), patient) for still in clips]
                else:
                    cases.append(replace(clips[0], label=media.label).case(name, group))
            except DataError as error:
                self.skipped[media.format_name(name)] = str(error)
        return cases

    def find_clips(self, folder: Path) -> Iterator[tuple[str, str, Media]]:
        """Yield name, group (empty for none) and files of the clips of one class, in natural order, folders last."""
        files, images, folders = self._list_folder(folder, self.volumes)
        for media in group_into_clips(files):
            yield f"{folder.name}/{get_relative_name(folder, media)}", "", media
        series = group_series(drop_other_streams(images))
        for series_name in sorted(series, key=natural_key):
            video = re.match(
                r"bowel_[0-9]+(?=_score_)", series_name
            )  # Nerthus files a video's segments under several grades
            yield (
                f"{folder.name}/{series_name or folder.name}",
                video[0] if video else "",
                Media("frames", tuple(series[series_name])),
            )
        for subfolder in folders:
            yield from self._find_in_subfolder(f"{folder.name}/{subfolder.name}", subfolder)

    def _find_in_subfolder(self, name: str, folder: Path) -> Iterator[tuple[str, str, Media]]:
        """Yield the clips of a subfolder of a class, which is either one clip or the folder of a patient."""
        files, images, subfolders = self._list_folder(folder, self.volumes)
        if images:
            yield name, "", join_frames(folder, images)
            return
        clips = group_into_clips(files)
        is_one_cine = all(media.origin == folder or media.fault for media in clips)
        for media in clips:
            clip_name = name if media.origin == folder else f"{name}/{get_relative_name(folder, media)}"
            yield clip_name, "" if is_one_cine else folder.name, media
        frames = {subfolder: self._list_folder(subfolder)[1] for subfolder in subfolders}
        nested_clips = [
            media
            for subfolder in subfolders
            if not frames[subfolder]
            for media in group_into_clips(list_clips(subfolder))
        ]
        cines = [media for media in join_folders(nested_clips) if media.reader == READER or media.label]
        for media in cines:
            yield f"{name}/{get_relative_name(folder, media)}", folder.name, media
        for deeper in filter(frames.get, subfolders):
            yield f"{name}/{deeper.name}", folder.name, join_frames(deeper, frames[deeper])
        if not (clips or cines or any(frames.values())):
            self.skipped[name] = "the folder holds neither frames nor clips"
            self.found_empty_folder = True

    def _list_folder(self, folder: Path, volumes: bool = False) -> tuple[list[Path], list[Path], list[Path]]:
        """Return the files of clips, the images and the subfolders of a folder, without those that hold masks."""
        kinds = list_clips(folder, volumes), list_files(folder, IMAGES), list_folders(folder)
        paths = [path for kind in kinds for path in kind]
        masks = find_masks_among(paths)
        self.masks += [path for path in paths if path in masks]
        clips, images, folders = ([path for path in kind if path not in masks] for kind in kinds)
        return clips, images, folders
