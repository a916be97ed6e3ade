"""Pair the images and videos in any folder tree with their masks, and group them into clips and patients.

```text
train_images/a.png      with  train_masks/a.png                 a parallel folder
patient1/b.png          with  patient1/b_mask.png               beside the image
c.mp4                   with  c_masks/0001.png, …               a folder per video
```

`walk_pairs` finds the masks of each file, and `list_cases` makes cases of the files, still without their masks. The
*owner* of a mask is the image or video that it belongs to.

A *role* is a word in a name that only describes the kind of content, such as ``images`` or ``masks``. Names are
compared without these words (`strip_roles`), so that ``train_images`` matches ``train_masks``.

A *shared* mask folder, such as ``masks``, holds masks for all files of a folder. A *named* mask folder, such as
``a_masks`` or ``masks/a``, holds those of the one video or subfolder ``a``.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.media.formats import strip_media_suffix
from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_standard.datasets.auxiliary_streams import drop_other_streams
from medvid_standard.datasets.clips import Media, group_into_clips, list_clips
from medvid_standard.datasets.folders import is_output_folder, list_files, list_folders
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.manifest_parts.case_table import read_cases
from medvid_standard.datasets.manifest_parts.manifest_rows import SPLITS
from medvid_standard.datasets.mask_detection import find_masks_among
from medvid_standard.datasets.masks.mask_names import (
    find_owners,
    find_owners_by_number,
    find_suffix,
    is_healthy,
    strip_roles,
)
from medvid_standard.datasets.media import get_relative_name
from medvid_standard.datasets.name_words import has_mask_word, split_words
from medvid_standard.datasets.recordings import find_recordings
from medvid_standard.datasets.same_name_patients import merge_same_name_patients
from medvid_standard.datasets.stills import Stills, divide_stills, find_numbered_folder

_MAX_DEPTH = 6
_MAX_OPENED_PER_SUFFIX = 5


class PairedFolder(NamedTuple):
    """The images and videos of a folder, the masks of each, and all files that were considered as masks."""

    images: list[Path]
    videos: list[Path]
    masks: dict[Path, list[Path]]
    mask_candidates: list[Path]


def walk_pairs(folder: Path, mask_folders: Sequence[Path] = (), depth: int = _MAX_DEPTH) -> Iterator[PairedFolder]:
    """Yield the pairs in a folder and, recursively, in its subfolders.

    Args:
        folder: a folder of images or videos.
        mask_folders: folders elsewhere that hold its masks, in the same directory structure.
        depth: how many more levels to descend.
    """
    subfolders = [path for path in list_folders(folder) if not is_output_folder(path)]
    images = list_files(folder, SUFFIXES)
    videos = list_clips(folder)
    mask_subfolders = _find_mask_subfolders(subfolders, videos)
    generic_mask_subfolders = [path for path in mask_subfolders if not strip_roles(path.name)]  # just called "masks"
    shared_mask_folders = [*mask_folders, *generic_mask_subfolders]
    named_mask_folders = mask_subfolders + [path for parent in shared_mask_folders for path in list_folders(parent)]
    paired = _pair_files(images, videos, shared_mask_folders, named_mask_folders)
    yield paired
    if depth == 0:
        return

    other_subfolders = [path for path in subfolders if path not in mask_subfolders]
    mask_folders_by_subfolder = _assign_mask_folders(
        other_subfolders, shared_mask_folders, named_mask_folders, parent_has_pairs=bool(paired.masks)
    )
    for subfolder, its_mask_folders in mask_folders_by_subfolder.items():
        yield from walk_pairs(subfolder, its_mask_folders, depth - 1)


def _assign_mask_folders(
    subfolders: list[Path], shared_mask_folders: list[Path], named_mask_folders: list[Path], parent_has_pairs: bool
) -> dict[Path, list[Path]]:
    """Return the subfolders to descend into, each with the folders that hold its masks.

    1. A subfolder gets the mask folders of its name: ``a`` gets ``a_masks`` and ``masks/a``.
    2. If there is only one folder of images, and no file beside it has a mask, the names need not match. That folder
       gets the shared mask folders or, without any, the only folder that is named like masks: ``scans`` gets
       ``tumour_masks``.
    """
    mask_folders_by_name: dict[tuple[str, ...], list[Path]] = {}
    for path in named_mask_folders:
        mask_folders_by_name.setdefault(strip_roles(path.name), []).append(path)

    image_folders = [path for path in subfolders if not is_healthy(path.name) and not has_mask_word(path.name)]
    if len(image_folders) == 1 and not parent_has_pairs:
        fallback_mask_folders = shared_mask_folders
        ownerless_mask_folders = [path for path in subfolders if has_mask_word(path.name)]
        if not shared_mask_folders and len(ownerless_mask_folders) == 1:
            fallback_mask_folders = ownerless_mask_folders
            subfolders = [path for path in subfolders if path not in ownerless_mask_folders]
        mask_folders_by_name.setdefault(strip_roles(image_folders[0].name), fallback_mask_folders)
    return {path: mask_folders_by_name.get(strip_roles(path.name), []) for path in subfolders}


def _find_mask_subfolders(subfolders: Sequence[Path], videos: Sequence[Path]) -> list[Path]:
    """Return the subfolders that are called ``masks``, or like ``a_masks`` beside a folder or video ``a``."""
    owner_names = {
        strip_roles(strip_media_suffix(path)) for path in (*subfolders, *videos) if not has_mask_word(path.name)
    }
    owner_names.add(())  # what remains of a folder that is only called "masks"
    return [path for path in subfolders if has_mask_word(path.name) and strip_roles(path.name) in owner_names]


def _pair_files(
    images: list[Path], videos: list[Path], shared_mask_folders: list[Path], named_mask_folders: list[Path]
) -> PairedFolder:
    """Find the masks of a folder's files: among these files, in a shared folder, or as a named folder per video."""
    masks_beside = _find_masks_beside([*images, *videos])
    images = [path for path in images if path not in masks_beside]
    videos = [path for path in videos if path not in masks_beside]
    candidates = sorted(masks_beside)
    for folder in shared_mask_folders:
        candidates += [*list_files(folder, SUFFIXES), *list_clips(folder)]

    owner_by_mask = find_owners([*images, *videos], candidates) | find_owners(videos, named_mask_folders)
    if not owner_by_mask:
        owner_by_mask = find_owners_by_number(images, candidates)  # such as bus_7.png with mask_7.png
    masks_by_owner: dict[Path, list[Path]] = {}
    for mask, owner in owner_by_mask.items():
        masks_by_owner.setdefault(owner, []).append(mask)
    return PairedFolder(images, videos, masks_by_owner, candidates)


def _find_masks_beside(files: Sequence[Path]) -> set[Path]:
    """Return the masks among the files of one folder. There are none unless some name extends another.

    1. ``a_mask.png`` is a mask by its name, unless it only occurs as the owner of other files.
    2. ``a_tumour.png`` beside ``a.png`` is a mask if files with the suffix ``tumour`` look like masks.
    3. ``a_mask_2.png`` is a mask because it extends the name of the mask ``a_mask.png``.
    """
    owner_by_file = find_owners(files, files)  # judging by names only: a_tumour.png → a.png
    if not owner_by_file:
        return set()
    certain_images = set(owner_by_file.values()) - owner_by_file.keys()
    masks_by_name = {path for path in files if has_mask_word(strip_media_suffix(path))} - certain_images
    masks = masks_by_name | _find_masks_by_content(owner_by_file)
    further_masks = {path for path, owner in owner_by_file.items() if owner in masks}
    return masks | further_masks


def _find_masks_by_content(owner_by_file: Mapping[Path, Path]) -> set[Path]:
    """Open a few files of each unknown suffix, such as ``tumour``. If one is a mask, all with that suffix are."""
    paths_by_suffix: dict[str, list[Path]] = {}
    for path, owner in owner_by_file.items():
        if not has_mask_word(strip_media_suffix(path)):  # a_left_mask does not show that b_left is a mask
            paths_by_suffix.setdefault(find_suffix(owner, path), []).append(path)
    masks: set[Path] = set()
    for suffix, paths in paths_by_suffix.items():
        stride = 1 + len(paths) // _MAX_OPENED_PER_SUFFIX
        if suffix and any(path in find_masks_among([owner_by_file[path], path]) for path in paths[::stride]):
            masks.update(paths)
    return masks


def list_cases(
    listing: Listing, folders: Sequence[PairedFolder], stills: Stills, other_case_ids: Sequence[str] = ()
) -> Iterator[tuple[Case, Media]]:
    """Yield each clip as a case, with the patient and split that follow from its folders or from ``cases.csv``.

    Unreadable clips are recorded in ``listing``. ``other_case_ids`` are further cases that the table may list.
    """
    cases = []
    clips = []
    for folder in folders:
        for undivided_clip in _list_clips(folder):
            for case, clip in _read_clip(undivided_clip, listing, stills):
                cases.append(case)
                clips.append(clip)
    known_ids = [*(case.case_id for case in cases), *listing.skipped, *other_case_ids]
    row_by_id = read_cases(listing.root, known_ids, listing.notes)
    cases = [_apply_row(case, row_by_id.get(case.case_id, {})) for case in cases]
    yield from zip(merge_same_name_patients(cases, listing.root, stills), clips, strict=True)


def _read_clip(undivided_clip: Media, listing: Listing, stills: Stills) -> list[tuple[Case, Media]]:
    """Return the case of a clip, or one case per image if its images are separate stills."""
    root = listing.root
    location = _interpret_folder(undivided_clip.paths[0].parent, root)
    are_images = undivided_clip.reader == "frames"
    # The subset is not recorded for DICOM and other exports, whose folders may be named after patients.
    metadata = {"part": location.subset} if location.split and are_images else {}
    patient = location.patient
    is_named_series = are_images and bool(undivided_clip.label)  # such as scan7_01.png, scan7_02.png
    if is_named_series and not patient:
        patient = undivided_clip.format_name(get_relative_name(root, undivided_clip))

    readable = []
    for clip in divide_stills(undivided_clip, root, stills):
        name = get_relative_name(root, clip)
        with listing.skip_on_error(clip.format_name(name)):
            image_size(clip.source())  # raises if the clip is unreadable
            case = clip.case(name, patient)
            case = replace(case, split=location.split, metadata={**case.metadata, **metadata})
            readable.append((case, clip))
    return readable


class _Location(NamedTuple):
    """What the path of a folder shows about its clips. The examples are for ``test/hard/patient7/images``.

    Attributes:
        patient: the path of the outermost numbered folder, ``test/hard/patient7``; empty if there is none.
        split: the split that a folder is named after, ``test``.
        subset: the folders above the patient, and above any that is only named by a role: ``test/hard``.
    """

    patient: str
    split: str | None
    subset: str


def _interpret_folder(folder: Path, root: Path) -> _Location:
    # From the outermost inwards: test, test/hard, test/hard/patient7, test/hard/patient7/images.
    levels = [level for level in (*reversed(folder.parents), folder) if root in level.parents]
    patient_folder = _find_patient_folder(levels, root)
    subset_names = []
    for level in levels:
        is_only_a_role = not strip_roles(level.name)
        is_within_patient = patient_folder is not None and level.is_relative_to(patient_folder)
        if is_only_a_role or is_within_patient:
            break
        subset_names.append(level.name)
    words = split_words(folder.relative_to(root).as_posix())
    return _Location(
        patient=patient_folder.relative_to(root).as_posix() if patient_folder else "",
        split=next((SPLITS[word] for word in words if word in SPLITS), None),
        subset="/".join(subset_names),
    )


def _find_patient_folder(levels: Sequence[Path], root: Path) -> Path | None:
    """Return the first folder that is numbered, as ``patient7`` is beside ``patient8``."""
    for level in levels:
        if numbered_folder := find_numbered_folder(level, root):
            return numbered_folder
    return None


def _apply_row(case: Case, row: Mapping[str, str]) -> Case:
    """Return a case with the patient and the stratum of its row in ``cases.csv``."""
    return replace(case, group_id=row.get("group_id") or case.group_id, stratum=row.get("stratum", ""))


def _list_clips(folder: PairedFolder) -> list[Media]:
    """Return the video files, and the images as one clip or as one per series, such as ``scan7`` in ``scan7_01``."""
    # Images of another stream, such as optical flow, are dropped unless they have a mask.
    wanted_paths = {*drop_other_streams(folder.images), *folder.masks}
    images = [path for path in folder.images if path in wanted_paths]
    series = find_recordings(images, is_collection=True)
    # Series without a number may be classes of stills. If they are recordings, the index divides them.
    if not all(re.search("[0-9]", name) for name in series):
        series = {"": images}
    image_clips = [Media("frames", tuple(paths), label=name) for name, paths in series.items() if paths]
    return [*group_into_clips(folder.videos), *image_clips]
