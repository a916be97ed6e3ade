"""Pair the pictures and videos of any tree of folders with their masks, and tell their clips and patients."""

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.media.formats import stem
from medvid.media.frames import SUFFIXES
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_standard.datasets.clips import Media, clips_of, list_clips
from medvid_standard.datasets.folders import is_result, list_files, list_folders
from medvid_standard.datasets.listing import Listing
from medvid_standard.datasets.lookalikes import masks_among
from medvid_standard.datasets.manifest_parts.case_table import read_cases
from medvid_standard.datasets.manifest_parts.manifest_rows import SPLITS
from medvid_standard.datasets.masks.mask_names import (
    find_owners,
    find_owners_by_number,
    find_suffix,
    is_healthy,
    strip_roles,
)
from medvid_standard.datasets.media import name_in
from medvid_standard.datasets.name_words import has_mask_word, split_words
from medvid_standard.datasets.recordings import drop_other_streams, find_recordings
from medvid_standard.datasets.stills import Stills, divide_stills, find_numbered_folder, join_namesakes

_DEPTH = 6
_LOOKED_AT = 5


class PairedFolder(NamedTuple):
    """The pictures and video files of a folder, the masks of each, and the mask files that were looked at."""

    pictures: list[Path]
    videos: list[Path]
    masks: dict[Path, list[Path]]
    offered: list[Path]


def walk_pairs(folder: Path, mask_folders: Sequence[Path] = (), depth: int = _DEPTH) -> Iterator[PairedFolder]:
    """Yield a folder and those below it, given the folders that hold its masks in the same arrangement."""
    inside = [each for each in list_folders(folder) if not is_result(each)]
    pictures, videos = list_files(folder, SUFFIXES), list_clips(folder)
    names = {(), *(strip_roles(stem(each)) for each in (*inside, *videos) if not has_mask_word(each.name))}
    of_masks = [each for each in inside if has_mask_word(each.name) and strip_roles(each.name) in names]
    general = [*mask_folders, *(each for each in of_masks if not strip_roles(each.name))]
    below = [each for above in general for each in list_folders(above)]
    own = _pair_files(pictures, videos, general, [*of_masks, *below])
    yield own
    by_name: dict[tuple[str, ...], list[Path]] = {}
    for each in (*of_masks, *below):
        by_name.setdefault(strip_roles(each.name), []).append(each)
    others = [each for each in inside if each not in of_masks]
    drawn = [each for each in others if not is_healthy(each.name) and not has_mask_word(each.name)]
    if len(drawn) == 1 and not own.masks:  # a single pair of folders may have any further words in their names
        unmatched = [each for each in others if has_mask_word(each.name)]
        if not general and len(unmatched) == 1:
            general = unmatched
            others.remove(*unmatched)
        by_name.setdefault(strip_roles(drawn[0].name), general)
    for each in others if depth else ():
        yield from walk_pairs(each, by_name.get(strip_roles(each.name), ()), depth - 1)


def _pair_files(
    pictures: list[Path], videos: list[Path], mask_folders: list[Path], of_videos: list[Path]
) -> PairedFolder:
    """Find the masks of a folder's files: among them, in ``mask_folders``, or as one of the folders ``of_videos``."""
    beside = _find_masks_beside([*pictures, *videos])
    pictures = [path for path in pictures if path not in beside]
    videos = [path for path in videos if path not in beside]
    offered = sorted(beside)
    offered += [path for folder in mask_folders for path in (*list_files(folder, SUFFIXES), *list_clips(folder))]
    owners = find_owners([*pictures, *videos], offered) | find_owners(videos, of_videos)
    masks: dict[Path, list[Path]] = {}
    for mask, owner in (owners or find_owners_by_number(pictures, offered)).items():
        masks.setdefault(owner, []).append(mask)
    return PairedFolder(pictures, videos, masks, offered)


def _find_masks_beside(files: Sequence[Path]) -> set[Path]:
    """Return the masks among some files. For a suffix such as ``_tumour``, a few of its files are looked at."""
    owners = find_owners(files, files)
    by_suffix: dict[str, list[Path]] = {}
    for path, owner in owners.items():
        if not has_mask_word(stem(path)):  # a_left_mask does not show that b_left is a mask
            by_suffix.setdefault(find_suffix(owner, path), []).append(path)
    pictures = set(owners.values()) - owners.keys()
    found = {path for path in files if owners and has_mask_word(stem(path))} - pictures
    for suffix, paths in by_suffix.items():
        if suffix and any(path in masks_among([owners[path], path]) for path in paths[:: 1 + len(paths) // _LOOKED_AT]):
            found.update(paths)
    return found | {path for path, owner in owners.items() if owner in found}


def list_cases(
    listing: Listing, folders: Sequence[PairedFolder], stills: Stills, others: Sequence[str] = ()
) -> Iterator[tuple[Case, Media]]:
    """Yield each clip with the patient and the split that its folders, or ``cases.csv``, give it.

    That table may also name the ``others``.
    """
    root = listing.root
    found = []
    for whole in itertools.chain.from_iterable(map(_list_clips, folders)):
        folder = whole.paths[0].parent
        outermost_first = [each for each in (*reversed(folder.parents), folder) if root in each.parents]
        numbered = next(filter(None, (find_numbered_folder(each, root) for each in outermost_first)), None)
        patient = numbered.relative_to(root).as_posix() if numbered else ""
        words = split_words(folder.relative_to(root).as_posix())
        split = next((SPLITS[word] for word in words if word in SPLITS), None)
        above = itertools.takewhile(lambda each: strip_roles(each.name), outermost_first)
        part = "/".join(each.name for each in above if not (numbered and each.is_relative_to(numbered)))
        metadata = {"part": part} if split and whole.reader == "frames" else {}  # exports name folders after patients
        for media in divide_stills(whole, root, stills):
            name = name_in(root, media)
            series = whole.named(name_in(root, whole)) if whole.reader == "frames" and whole.label else ""
            with listing.skipping(media.named(name)):
                image_size(media.source())
                case = media.case(name, patient or series)
                found.append((replace(case, split=split, metadata={**case.metadata, **metadata}), media))
    table = read_cases(root, [*(case.case_id for case, _ in found), *listing.skipped, *others], listing.notes)
    cases = []
    for case, _ in found:
        row = table.get(case.case_id, {})
        cases.append(replace(case, group_id=row.get("group_id") or case.group_id, stratum=row.get("stratum", "")))
    yield from zip(join_namesakes(cases, root, stills), (media for _, media in found), strict=True)


def _list_clips(folder: PairedFolder) -> list[Media]:
    """Return the video files, and the pictures as one clip, or one for each name like ``scan7`` in ``scan7_01``."""
    frames = {*drop_other_streams(folder.pictures), *folder.masks}
    images = [path for path in folder.pictures if path in frames]
    series = find_recordings(images, is_collection=True)
    # Series without a number may be classes of stills. If they are recordings, the index divides them.
    if not all(re.search("[0-9]", name) for name in series):
        series = {"": images}
    pictures = [Media("frames", tuple(paths), label=name) for name, paths in series.items() if paths]
    return [*clips_of(folder.videos), *pictures]
