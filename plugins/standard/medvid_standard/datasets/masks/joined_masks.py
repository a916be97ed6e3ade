"""Masks that are joined from any number of files for a frame: one for each lesion, or none for healthy tissue."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from medvid.cohort.new_data import NewData
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size, read_masks
from medvid_core.remarks import Remark
from medvid_standard.datasets.masks.mask_names import find_suffix
from medvid_standard.datasets.masks.masks import MaskPlan
from medvid_standard.datasets.name_words import split_words
from medvid_standard.formats.placed_masks import Stack

READER = f"{__name__}:read_mask_union"
_JOINED = Remark(
    "note", "several mask files of one picture are joined: if they are versions of one outline, keep only one"
)


@dataclass(frozen=True)
class Layers(Stack):
    """For each file of a source, its frame and the class that its suffix names; 0 if its values give the classes."""

    files: tuple[tuple[int, int], ...] = ()


def join_masks(case: Case, masks: Sequence[Sequence[Path]], plan: MaskPlan, all_suffixes: Collection[str] = ()) -> Case:
    """Return a case with the mask files of each of its pictures. Without any file, no frame shows any class.

    If the classes are named after suffixes, of these files or among ``all_suffixes`` of the data set, each file holds
    its class, and files with other suffixes are left out.
    """
    video, new = case.streams["video"], NewData.get_current()
    classes = (new.list_classes("segmentation") if new and plan.classes == ("foreground",) else ()) or plan.classes
    numbers = {"_".join(split_words(name)): number for number, name in enumerate(classes[1:] or classes, 1)}
    frames = {path: frame for frame, own in enumerate(masks) for path in own}
    suffixes = {path: find_suffix(Path(video.paths[frame]), path) for path, frame in frames.items()}
    are_named = not numbers.keys().isdisjoint({*suffixes.values(), *all_suffixes})
    if are_named:
        frames = {path: frame for path, frame in frames.items() if suffixes[path] in ("", *numbers)}
        if unused := " and ".join(sorted(set(suffixes.values()) - {"", *numbers})):
            case = replace(
                case, notes=(*case.notes, Remark("note", f"the masks called {unused} are no class, and left out"))
            )
    elif len(kinds := sorted({suffix or "mask" for suffix in suffixes.values()})) > 1:
        note = f"the masks called {' and '.join(kinds)} are joined: name those that are classes in dataset.classes"
        case = replace(case, notes=(*case.notes, note))
    if len({(frame, suffixes[path]) for path, frame in frames.items()}) < len(frames):
        case = replace(case, notes=(*case.notes, _JOINED))
    if not are_named and max(map(len, masks), default=0) == 1:
        source = plan.source("frames", tuple(str(own[0]) if own else "" for own in masks))
    else:
        files = {str(path): (frame, numbers.get(suffixes[path], 0)) for path, frame in frames.items()}
        layers = Layers(plan.source("frames", ()), image_size(video), files=tuple(files.values()))
        values = tuple(range(max(2, len(classes))))
        source = Source(reader=READER, paths=tuple(files), values=values, ignore=UNLABELLED, options=layers)
    labelled = None if all(masks) else tuple(frame for frame, own in enumerate(masks) if own)
    return replace(case, streams={**case.streams, "mask": source}, labelled=labelled)


def is_declared_healthy(case: Case) -> bool:
    """Whether the user has said, without drawing, that no frame shows any class."""
    return "mask" in case.streams and case.streams["mask"].reader == READER and not case.streams["mask"].paths


def read_mask_union(source: Source, frames: Sequence[int]) -> Array:
    """Return class indices, uint8 [T,H,W]. Where files overlap, the later class wins. DataError: see `read_masks`."""
    layers: Layers = source.options
    masks = np.zeros((len(frames), *layers.size), np.uint8)
    if layers.files:
        masks[~np.isin(frames, [frame for frame, _ in layers.files])] = UNLABELLED
    for path, (frame, number) in zip(source.paths, layers.files, strict=True):
        for place in np.flatnonzero(np.equal(frames, frame)):
            stored = replace(layers.stored, values=(), nonzero=True, ignore=-1) if number else layers.stored
            layer = read_masks(replace(stored, paths=(path,)), [0], layers.size)[0]
            masks[place] = np.maximum(masks[place], layer * (number or 1))
    return masks


read_mask_union.by_frame = read_mask_union.thread_safe = True  # type: ignore[attr-defined]
