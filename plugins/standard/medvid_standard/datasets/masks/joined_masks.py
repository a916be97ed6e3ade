"""Masks that are the union of any number of files per frame: one per lesion, or none for healthy tissue.

The image ``a.png`` may have the masks ``a_mask.png`` and ``a_mask_2.png``, which are joined into one. What a mask's
name adds to that of its image, apart from numbers and words such as "mask", is its *suffix*: ``cyst`` for
``a_cyst_2.png``. If ``dataset.classes`` has a class of that name, the file's non-zero pixels get this class.
"""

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
from medvid_standard.formats.placed_masks import MaskStack

READER = f"{__name__}:read_mask_union"
_UNION_NOTE = Remark(
    "note", "Several mask files of one image are joined: if they are versions of one outline, keep only one."
)


@dataclass(frozen=True)
class MaskUnion(MaskStack):
    """The options of a union of masks: the frame and class index of each file.

    The class comes from the suffix of the file's name. It is 0 if the file's pixel values give the classes instead.
    """

    files: tuple[tuple[int, int], ...] = ()


def join_masks(case: Case, masks: Sequence[Sequence[Path]], plan: MaskPlan, all_suffixes: Collection[str] = ()) -> Case:
    """Return the case with masks from a list of files for each frame. Without any file, all masks are empty.

    If classes are named like the suffixes of these files, or like one of ``all_suffixes`` of the data set, each file
    holds the class of its suffix, and files with other suffixes are ignored.
    """
    video = case.streams["video"]
    trained_model = NewData.get_current()  # None unless the data are read for a trained model
    classes = plan.classes
    if trained_model and classes == ("foreground",):
        classes = trained_model.list_classes("segmentation") or classes
    class_by_suffix = {"_".join(split_words(name)): number for number, name in enumerate(classes[1:] or classes, 1)}
    frame_by_path = {path: frame for frame, frame_masks in enumerate(masks) for path in frame_masks}
    suffixes = {path: find_suffix(Path(video.paths[frame]), path) for path, frame in frame_by_path.items()}
    notes = list(case.notes)
    suffixes_name_classes = not class_by_suffix.keys().isdisjoint({*suffixes.values(), *all_suffixes})
    if suffixes_name_classes:
        used_suffixes = {"", *class_by_suffix}
        frame_by_path = {path: frame for path, frame in frame_by_path.items() if suffixes[path] in used_suffixes}
        if unused := " and ".join(sorted(set(suffixes.values()) - used_suffixes)):
            notes.append(Remark("note", f"The masks called {unused} match no class, and are excluded."))
    elif len(kinds := sorted({suffix or "mask" for suffix in suffixes.values()})) > 1:
        notes.append(
            f"The masks called {' and '.join(kinds)} are joined: name those that are classes in dataset.classes."
        )
    repeats_suffix = len({(frame, suffixes[path]) for path, frame in frame_by_path.items()}) < len(frame_by_path)
    if repeats_suffix:
        notes.append(_UNION_NOTE)

    has_single_files = max(map(len, masks), default=0) == 1
    if has_single_files and not suffixes_name_classes:  # there is nothing to join
        source = plan.source("frames", tuple(str(frame_masks[0]) if frame_masks else "" for frame_masks in masks))
    else:
        files = {str(path): (frame, class_by_suffix.get(suffixes[path], 0)) for path, frame in frame_by_path.items()}
        union = MaskUnion(plan.source("frames", ()), image_size(video), files=tuple(files.values()))
        values = tuple(range(max(2, len(classes))))
        source = Source(reader=READER, paths=tuple(files), values=values, ignore=UNLABELLED, options=union)
    labelled = None if all(masks) else tuple(frame for frame, frame_masks in enumerate(masks) if frame_masks)
    return replace(case, streams={**case.streams, "mask": source}, labelled=labelled, notes=tuple(notes))


def is_declared_healthy(case: Case) -> bool:
    """Return whether a case is declared healthy: it has no mask files, and all its masks count as empty."""
    return "mask" in case.streams and case.streams["mask"].reader == READER and not case.streams["mask"].paths


def read_mask_union(source: Source, frames: Sequence[int]) -> Array:
    """Return class indices, uint8 [T,H,W]. Where files overlap, the higher class wins. For errors, see `read_masks`."""
    union: MaskUnion = source.options
    masks = np.zeros((len(frames), *union.size), np.uint8)
    if union.files:
        masks[~np.isin(frames, [frame for frame, _ in union.files])] = UNLABELLED
    for path, (frame, class_index) in zip(source.paths, union.files, strict=True):
        for position in np.flatnonzero(np.equal(frames, frame)):
            file_source = replace(union.stored, values=(), nonzero=True, ignore=-1) if class_index else union.stored
            layer = read_masks(replace(file_source, paths=(path,)), [0], union.size)[0]
            masks[position] = np.maximum(masks[position], layer * (class_index or 1))
    return masks


read_mask_union.by_frame = read_mask_union.thread_safe = True  # type: ignore[attr-defined]
