"""Masks that are the union of any number of files per frame: one per lesion, or none for healthy tissue.

The image ``a.png`` may have the masks ``a_mask.png`` and ``a_mask_2.png``, which are joined into one. What a mask's
name adds to that of its image, apart from numbers and words such as "mask", is its *suffix*: ``cyst`` for
``a_cyst_2.png``. If ``dataset.classes`` has a class of that name, the file's non-zero pixels get this class.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from medvid.cohort.new_data import NewData
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size, read_masks
from medvid_core.remarks import Note, Remark
from medvid_standard.datasets.masks.mask_names import find_suffix
from medvid_standard.datasets.masks.masks import MaskPlan
from medvid_standard.datasets.name_words import split_words
from medvid_standard.formats.placed_masks import MaskStack

READER = f"{__name__}:read_mask_union"
_CLASS_BY_VALUE = 0
_UNION_NOTE = Remark(
    "note", "Several mask files of one image are joined: if they are versions of one outline, keep only one."
)


@dataclass(frozen=True)
class MaskUnion(MaskStack):
    """The `Source.options` of joined masks. The inherited ``stored`` is a `Source` that maps pixel values to classes.

    Attributes:
        files: (frame, class index) for each of `Source.paths`. The class is that of the file's suffix, or
            `_CLASS_BY_VALUE` if the file's pixel values give the classes.
    """

    files: tuple[tuple[int, int], ...] = ()


class _MaskFile(NamedTuple):
    path: Path
    frame: int
    suffix: str


def join_masks(case: Case, masks: Sequence[Sequence[Path]], plan: MaskPlan, all_suffixes: Collection[str] = ()) -> Case:
    """Return the case with masks from a list of files for each frame. Without any file, all masks are empty.

    If classes are named like the suffixes of these files, or like one of ``all_suffixes`` of the data set, each file
    holds the class of its suffix, and files with other suffixes are ignored.
    """
    video = case.streams["video"]
    classes = _choose_classes(plan)
    foreground = classes[1:] or classes  # a binary task does not name its background
    class_by_suffix = {"_".join(split_words(name)): index for index, name in enumerate(foreground, 1)}
    files = _list_files(video, masks)
    suffixes = {file.suffix for file in files}

    notes = list(case.notes)
    suffixes_name_classes = any(suffix in class_by_suffix for suffix in (*suffixes, *all_suffixes))
    if suffixes_name_classes:
        unknown_suffixes = suffixes - {"", *class_by_suffix}
        files = [file for file in files if file.suffix not in unknown_suffixes]
        notes += _describe_excluded(unknown_suffixes)
    else:
        notes += _describe_mixed(suffixes)
    repeats_suffix_in_a_frame = len({(file.frame, file.suffix) for file in files}) < len(files)
    if repeats_suffix_in_a_frame:
        notes.append(_UNION_NOTE)

    max_files_per_frame = max(map(len, masks), default=0)
    if max_files_per_frame == 1 and not suffixes_name_classes:  # there is nothing to join
        source = plan.source("frames", tuple(str(frame_masks[0]) if frame_masks else "" for frame_masks in masks))
    else:
        union = MaskUnion(
            stored=plan.source("frames", paths=()),
            size=image_size(video),
            files=tuple((file.frame, class_by_suffix.get(file.suffix, _CLASS_BY_VALUE)) for file in files),
        )
        paths = tuple(str(file.path) for file in files)
        class_indices = tuple(range(max(2, len(classes))))
        source = Source(reader=READER, paths=paths, values=class_indices, ignore=UNLABELLED, options=union)
    labelled = None if all(masks) else tuple(frame for frame, frame_masks in enumerate(masks) if frame_masks)
    return replace(case, streams={**case.streams, "mask": source}, labelled=labelled, notes=tuple(notes))


def _choose_classes(plan: MaskPlan) -> tuple[str, ...]:
    """Return the plan's classes. If it has only the default name, those of a trained model take its place."""
    trained_model = NewData.get_current()  # None unless the data are read for a trained model
    if trained_model and plan.classes == ("foreground",):
        return trained_model.list_classes("segmentation") or plan.classes
    return plan.classes


def _list_files(video: Source, masks: Sequence[Sequence[Path]]) -> list[_MaskFile]:
    """Return each distinct mask file with its frame and suffix."""
    frame_by_path = {path: frame for frame, frame_masks in enumerate(masks) for path in frame_masks}
    return [
        _MaskFile(path, frame, suffix=find_suffix(Path(video.paths[frame]), path))
        for path, frame in frame_by_path.items()
    ]


def _describe_excluded(unknown_suffixes: Collection[str]) -> list[Note]:
    if not unknown_suffixes:
        return []
    names = " and ".join(sorted(unknown_suffixes))
    return [Remark("note", f"The masks called {names} match no class, and are excluded.")]


def _describe_mixed(suffixes: Collection[str]) -> list[Note]:
    """Return a warning if files with different suffixes are joined."""
    names = sorted({suffix or "mask" for suffix in suffixes})
    if len(names) < 2:
        return []
    return [f"The masks called {' and '.join(names)} are joined: name those that are classes in dataset.classes."]


def is_declared_healthy(case: Case) -> bool:
    """Return whether a case is declared healthy: it has no mask files, and all its masks count as empty."""
    return "mask" in case.streams and case.streams["mask"].reader == READER and not case.streams["mask"].paths


def read_mask_union(source: Source, frames: Sequence[int]) -> Array:
    """Return class indices, uint8 [T,H,W]. Where files overlap, the higher class wins. For errors, see `read_masks`."""
    union: MaskUnion = source.options
    masks = np.zeros((len(frames), *union.size), np.uint8)
    if union.files:  # without any file the case is declared healthy, and all its frames stay background
        frames_with_file = [frame for frame, _ in union.files]
        masks[~np.isin(frames, frames_with_file)] = UNLABELLED
    for path, (frame, class_index) in zip(source.paths, union.files, strict=True):
        for position in np.flatnonzero(np.equal(frames, frame)):  # a frame may be requested several times
            masks[position] = np.maximum(masks[position], _read_file(path, class_index, union))
    return masks


def _read_file(path: str, class_index: int, union: MaskUnion) -> Array:
    """Return the class indices [H,W] of one file."""
    if class_index == _CLASS_BY_VALUE:
        return np.asarray(read_masks(replace(union.stored, paths=(path,)), [0], union.size)[0])
    binary_source = replace(union.stored, paths=(path,), values=(), nonzero=True, ignore=-1)
    return np.asarray(read_masks(binary_source, [0], union.size)[0] * class_index)


read_mask_union.by_frame = read_mask_union.thread_safe = True  # type: ignore[attr-defined]
