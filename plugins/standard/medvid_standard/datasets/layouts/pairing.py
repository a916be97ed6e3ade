"""Pair the images and videos in any folder tree with their masks, and group them into clips and patients.

A *role* is a word in a name that only describes the kind of content, such as ``images`` or ``masks``. Names are
compared without these words (`strip_roles`), so that ``train_images`` matches ``train_masks``.
"""

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.media.formats import strip_media_suffix
from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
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
from medvid_standard.datasets.recordings import drop_other_streams, find_recordings
from medvid_standard.datasets.stills import Stills, divide_stills, find_numbered_folder, merge_same_name_patients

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
    names = {
        (),
        *(strip_roles(strip_media_suffix(path)) for path in (*subfolders, *videos) if not has_mask_word(path.name)),
    }
    mask_subfolders = [path for path in subfolders if has_mask_word(path.name) and strip_roles(path.name) in names]
    # A folder that is only called "masks" serves everything here, and "a_masks" only the folder or video "a".
    generic_mask_folders = [*mask_folders, *(path for path in mask_subfolders if not strip_roles(path.name))]
    nested_mask_folders = [path for parent in generic_mask_folders for path in list_folders(parent)]
    paired = _pair_files(images, videos, generic_mask_folders, [*mask_subfolders, *nested_mask_folders])
    yield paired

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
    owners = find_owners(files, files)
    by_suffix: dict[str, list[Path]] = {}
    for path, owner in owners.items():
        if not has_mask_word(strip_media_suffix(path)):  # a_left_mask does not show that b_left is a mask
            by_suffix.setdefault(find_suffix(owner, path), []).append(path)
    images = set(owners.values()) - owners.keys()
    masks = {path for path in files if owners and has_mask_word(strip_media_suffix(path))} - images
    for suffix, paths in by_suffix.items():
        sample = paths[:: 1 + len(paths) // _NUM_INSPECTED]
        if suffix and any(path in find_masks_among([owners[path], path]) for path in sample):
            masks.update(paths)
    return masks | {path for path, owner in owners.items() if owner in masks}


def list_cases(
    listing: Listing, folders: Sequence[PairedFolder], stills: Stills, others: Sequence[str] = ()
) -> Iterator[tuple[Case, Media]]:
    """Yield each clip as a case, with the patient and split that follow from its folders or from ``cases.csv``.

    ``others`` are the ids of further cases that the table may list.
    """
    root = listing.root
    clips = []
    for undivided in itertools.chain.from_iterable(map(_list_clips, folders)):
        folder = undivided.paths[0].parent
        outermost_first = [ancestor for ancestor in (*reversed(folder.parents), folder) if root in ancestor.parents]
        patient_folder = next(
            filter(None, (find_numbered_folder(ancestor, root) for ancestor in outermost_first)), None
        )
        patient = patient_folder.relative_to(root).as_posix() if patient_folder else ""
        words = split_words(folder.relative_to(root).as_posix())
        split = next((SPLITS[word] for word in words if word in SPLITS), None)
        named_ancestors = itertools.takewhile(lambda ancestor: strip_roles(ancestor.name), outermost_first)
        subset = "/".join(
            ancestor.name
            for ancestor in named_ancestors
            if not (patient_folder and ancestor.is_relative_to(patient_folder))
        )
        # Not for DICOM and other exports, whose folders may be named after patients.
        metadata = {"part": subset} if split and undivided.reader == "frames" else {}
        for media in divide_stills(undivided, root, stills):
            name = get_relative_name(root, media)
            series = (
                undivided.format_name(get_relative_name(root, undivided))
                if undivided.reader == "frames" and undivided.label
                else ""
            )
            with listing.skipping(media.format_name(name)):
                image_size(media.source())
                case = media.case(name, patient or series)
                clips.append((replace(case, split=split, metadata={**case.metadata, **metadata}), media))
    table = read_cases(root, [*(case.case_id for case, _ in clips), *listing.skipped, *others], listing.notes)
    cases = []
    for case, _ in clips:
        row = table.get(case.case_id, {})
        cases.append(replace(case, group_id=row.get("group_id") or case.group_id, stratum=row.get("stratum", "")))
    yield from zip(merge_same_name_patients(cases, root, stills), (media for _, media in clips), strict=True)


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
