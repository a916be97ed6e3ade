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
"""

import itertools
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
_NUM_INSPECTED = 5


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
    # A folder that is only called "masks" serves everything here, and "a_masks" only the folder or video "a".
    generic_mask_folders = [*mask_folders, *(path for path in mask_subfolders if not strip_roles(path.name))]
    nested_mask_folders = [path for parent in generic_mask_folders for path in list_folders(parent)]
    paired = _pair_files(images, videos, generic_mask_folders, [*mask_subfolders, *nested_mask_folders])
    yield paired

    # Decide which mask folders to pass down to each subfolder.
    mask_folders_by_name: dict[tuple[str, ...], list[Path]] = {}
    for path in (*mask_subfolders, *nested_mask_folders):
        mask_folders_by_name.setdefault(strip_roles(path.name), []).append(path)
    remaining = [path for path in subfolders if path not in mask_subfolders]
    image_folders = [path for path in remaining if not is_healthy(path.name) and not has_mask_word(path.name)]
    if len(image_folders) == 1 and not paired.masks:  # a single pair of folders matches whatever their other words
        unmatched = [path for path in remaining if has_mask_word(path.name)]
        if not generic_mask_folders and len(unmatched) == 1:
            generic_mask_folders = unmatched
            remaining.remove(unmatched[0])
        mask_folders_by_name.setdefault(strip_roles(image_folders[0].name), generic_mask_folders)
    if depth:
        for subfolder in remaining:
            yield from walk_pairs(subfolder, mask_folders_by_name.get(strip_roles(subfolder.name), ()), depth - 1)


def _find_mask_subfolders(subfolders: Sequence[Path], videos: Sequence[Path]) -> list[Path]:
    """Return the subfolders that are called ``masks``, or like ``a_masks`` beside a folder or video ``a``."""
    owner_names = {
        strip_roles(strip_media_suffix(path)) for path in (*subfolders, *videos) if not has_mask_word(path.name)
    }
    owner_names.add(())  # what remains of a folder that is only called "masks"
    return [path for path in subfolders if has_mask_word(path.name) and strip_roles(path.name) in owner_names]


def _pair_files(
    images: list[Path], videos: list[Path], mask_folders: list[Path], video_mask_folders: list[Path]
) -> PairedFolder:
    """Find the masks of a folder's files: among them, in ``mask_folders``, or as a whole folder per video."""
    local_masks = _find_masks_beside([*images, *videos])
    images = [path for path in images if path not in local_masks]
    videos = [path for path in videos if path not in local_masks]
    candidates = sorted(local_masks)
    candidates += [path for folder in mask_folders for path in (*list_files(folder, SUFFIXES), *list_clips(folder))]
    owners = find_owners([*images, *videos], candidates) | find_owners(videos, video_mask_folders)
    masks: dict[Path, list[Path]] = {}
    for mask, owner in (owners or find_owners_by_number(images, candidates)).items():
        masks.setdefault(owner, []).append(mask)
    return PairedFolder(images, videos, masks, candidates)


def _find_masks_beside(files: Sequence[Path]) -> set[Path]:
    """Return the masks among some files. For an unknown suffix such as ``_tumour``, a few files are opened."""
    owners = find_owners(files, files)  # judging by names only: a_tumour.png → a.png
    paths_by_suffix: dict[str, list[Path]] = {}
    for path, owner in owners.items():
        if not has_mask_word(strip_media_suffix(path)):  # a_left_mask does not show that b_left is a mask
            paths_by_suffix.setdefault(find_suffix(owner, path), []).append(path)
    certain_images = set(owners.values()) - owners.keys()
    masks = {path for path in files if owners and has_mask_word(strip_media_suffix(path))} - certain_images
    for suffix, paths in paths_by_suffix.items():
        sample = paths[:: 1 + len(paths) // _NUM_INSPECTED]
        if suffix and any(path in find_masks_among([owners[path], path]) for path in sample):
            masks.update(paths)
    further_masks = {path for path, owner in owners.items() if owner in masks}  # such as a_mask_2 next to a_mask
    return masks | further_masks


def list_cases(
    listing: Listing, folders: Sequence[PairedFolder], stills: Stills, other_case_ids: Sequence[str] = ()
) -> Iterator[tuple[Case, Media]]:
    """Yield each clip as a case, with the patient and split that follow from its folders or from ``cases.csv``.

    Unreadable clips are recorded in ``listing``. ``other_case_ids`` are further cases that the table may list.
    """
    root = listing.root
    cases = []
    clips = []
    for undivided_clip in itertools.chain.from_iterable(map(_list_clips, folders)):
        location = _interpret_folder(undivided_clip.paths[0].parent, root)
        are_images = undivided_clip.reader == "frames"
        # Not for DICOM and other exports, whose folders may be named after patients.
        metadata = {"part": location.subset} if location.split and are_images else {}
        is_named_series = are_images and undivided_clip.label
        series = undivided_clip.format_name(get_relative_name(root, undivided_clip)) if is_named_series else ""
        for clip in divide_stills(undivided_clip, root, stills):
            name = get_relative_name(root, clip)
            with listing.skip_on_error(clip.format_name(name)):
                image_size(clip.source())  # raises if the clip is unreadable
                case = clip.case(name, location.patient or series)
                cases.append(replace(case, split=location.split, metadata={**case.metadata, **metadata}))
                clips.append(clip)
    row_by_id = read_cases(root, [*(case.case_id for case in cases), *listing.skipped, *other_case_ids], listing.notes)
    cases = [_apply_row(case, row_by_id.get(case.case_id, {})) for case in cases]
    yield from zip(merge_same_name_patients(cases, root, stills), clips, strict=True)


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
    ancestors = [ancestor for ancestor in (*reversed(folder.parents), folder) if root in ancestor.parents]
    numbered_folders = (find_numbered_folder(ancestor, root) for ancestor in ancestors)
    patient_folder = next(filter(None, numbered_folders), None)
    words = split_words(folder.relative_to(root).as_posix())
    subset_names = [
        ancestor.name
        for ancestor in itertools.takewhile(lambda ancestor: strip_roles(ancestor.name), ancestors)
        if not (patient_folder and ancestor.is_relative_to(patient_folder))
    ]
    return _Location(
        patient=patient_folder.relative_to(root).as_posix() if patient_folder else "",
        split=next((SPLITS[word] for word in words if word in SPLITS), None),
        subset="/".join(subset_names),
    )


def _apply_row(case: Case, row: Mapping[str, str]) -> Case:
    """Return a case with the patient and the stratum of its row in ``cases.csv``."""
    return replace(case, group_id=row.get("group_id") or case.group_id, stratum=row.get("stratum", ""))


def _list_clips(folder: PairedFolder) -> list[Media]:
    """Return the video files, and the images as one clip or as one per series, such as ``scan7`` in ``scan7_01``."""
    frames = {*drop_other_streams(folder.images), *folder.masks}
    images = [path for path in folder.images if path in frames]
    series = find_recordings(images, is_collection=True)
    # Series without a number may be classes of stills. If they are recordings, the index divides them.
    if not all(re.search("[0-9]", name) for name in series):
        series = {"": images}
    image_clips = [Media("frames", tuple(paths), label=name) for name, paths in series.items() if paths]
    return [*group_into_clips(folder.videos), *image_clips]
