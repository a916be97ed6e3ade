"""Read manual annotations from the user's source files, and convert them to a `Drawing` for each annotated frame.

`open_project` calls `read_sources`, which reads three kinds of source in this order:

1. Files that an annotation tool exported, with outlines, boxes and clicks.
2. The masks of a segmentation data set. For a video that has them, they replace the first kind.
3. A file of prompts. It adds only the objects that a frame's other annotation lacks.

A *drawing* is the manual annotation of one frame, and that frame is a *keyframe*. Only what a person annotated becomes
one. Pixels are loaded on demand, so each keyframe gets a loader function. ``folder`` is the project's output folder,
which knows the paths of the source files and lists the classes. A class's *label* is its position there, from 1.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import numpy as np

from medvid.prediction.colours import name_foreground_classes
from medvid_annotate.drawings import Drawing, ObjectMark
from medvid_annotate.drawings.merge import merge_drawings
from medvid_annotate.shapes import ShapeConverter
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Index
from medvid_core.data.readers import image_size, read_masks
from medvid_core.errors import DataError
from medvid_core.tasks import find_mask_output
from medvid_standard.annotated import AnnotatedFolder

if TYPE_CHECKING:
    from medvid_standard.prompts.read import Prompt

DrawingLoader = Callable[[], Drawing | None]
"""Loads the drawing of a frame, or returns None if the frame turns out to have none."""
DrawingLoaders = dict[int, DrawingLoader]
"""The loader of each keyframe of a video, by frame index."""


def read_sources(folder: AnnotatedFolder, index: Index, skipped: dict[str, str]) -> dict[str, DrawingLoaders]:
    """Return the drawing loaders of each case, by its id.

    Args:
        folder: the output folder. The classes of the sources are added to ``folder.classes``.
        index: the cases of the input.
        skipped: receives, by case id, the reason why a case is not a video of its own: it is a folder of images that
            were extracted from another video.

    Raises:
        DataError: a file is damaged or does not fit its video.
    """
    loaders_by_case = _read_annotation_files(folder, index, skipped)
    loaders_by_case |= _read_data_set_masks(folder, index)
    cases = [case for case in index.cases if case.case_id in loaders_by_case]
    for case_id, prompts in folder.read_prompts(cases).items():
        folder.source_class_names |= {folder.classes[prompt.label - 1] for prompt in prompts}
        loaders_by_case[case_id] = _add_prompts(loaders_by_case[case_id], prompts, len(folder.classes))
    return loaders_by_case


def _register_classes(folder: AnnotatedFolder, names: Sequence[str]) -> dict[str, int]:
    """Add a source's missing classes to the end of the folder's list, and return the label of each name."""
    project_names = _respell_classes(folder, names)
    folder.classes += [name for name in names if project_names[name] not in folder.classes]
    folder.source_class_names |= set(project_names.values())
    if len(folder.classes) >= UNLABELLED:
        raise DataError(f"Masks can hold at most {UNLABELLED - 1} classes. Choose some with dataset.classes=[…].")
    return {name: folder.classes.index(project_name) + 1 for name, project_name in project_names.items()}


def _respell_classes(folder: AnnotatedFolder, names: Sequence[str]) -> dict[str, str]:
    """Return the project's name for each class of a source.

    If the project has "nodule", then the source's "Nodule" is that class, unless the source has both spellings.
    """
    project_names = {name: name for name in names}
    for name, label in folder.match_labels(names).items():
        has_match = label != 0
        if has_match and name not in folder.classes:
            matching_name = folder.classes[label - 1]
            if matching_name not in names:
                project_names[name] = matching_name
    return project_names


# -- 1. The files of an annotation tool --------------------------------------------------------------------------------


def _read_annotation_files(folder: AnnotatedFolder, index: Index, skipped: dict[str, str]) -> dict[str, DrawingLoaders]:
    """Return loaders for the files of an annotation tool, by case id, and register their classes."""
    videos = folder.read_annotations(skipped)
    if videos is None:  # there are no such files
        return {case.case_id: {} for case in index.cases}
    # A case that the files do not cover is left out, unless the project already has it, or it is skipped.
    project_case_ids = [entry["case_id"] for entry in folder.videos.values()]
    loaders_by_case: dict[str, DrawingLoaders] = {case_id: {} for case_id in (*project_case_ids, *skipped)}
    for video in videos:
        labels = _register_classes(folder, video.annotation.classes)
        converter = ShapeConverter(video, labels)
        loaders_by_case[video.case.case_id] = {
            frame: partial(converter.load_drawing, frame) for frame in converter.list_keyframes()
        }
    return loaders_by_case


# -- 2. The masks of a segmentation data set ---------------------------------------------------------------------------


def _read_data_set_masks(folder: AnnotatedFolder, index: Index) -> dict[str, DrawingLoaders]:
    """Return loaders for the manual masks of a segmentation data set, by case id, and register its classes."""
    mask_output = find_mask_output(index.outputs)
    if mask_output is None:
        return {}
    name_by_mask_value = name_foreground_classes(mask_output.classes)
    labels = _register_classes(folder, list(name_by_mask_value.values()))
    label_mapping = np.arange(256, dtype=np.uint8)  # from the data set's mask values to the project's labels
    for mask_value, name in name_by_mask_value.items():
        label_mapping[mask_value] = labels[name]

    loaders_by_case: dict[str, DrawingLoaders] = {}
    for case in index.cases:
        if "mask" not in case.streams:
            continue
        manual_case = case.drop_model_labels()
        frames = range(manual_case.frames) if manual_case.labelled is None else manual_case.labelled
        loaders_by_case[case.case_id] = {
            frame: partial(_load_mask_drawing, manual_case, frame, label_mapping) for frame in frames
        }
    return loaders_by_case


def _load_mask_drawing(case: Case, frame: int, label_mapping: Array) -> Drawing | None:
    masks = read_masks(case.streams["mask"], [frame], image_size(case.streams["video"]))
    label_map = label_mapping[masks[0]]
    return None if (label_map == UNLABELLED).all() else Drawing(label_map=label_map)


# -- 3. A file of prompts: boxes, clicks or masks of single objects ----------------------------------------------------


def _add_prompts(loaders: DrawingLoaders, prompts: Sequence[Prompt], num_classes: int) -> DrawingLoaders:
    """Return a video's loaders, with those of the prompted frames replaced by ones that add the prompts."""
    prompt_loaders: DrawingLoaders = {}
    for frame in {prompt.frame for prompt in prompts}:
        frame_prompts = [prompt for prompt in prompts if prompt.frame == frame]
        prompt_loaders[frame] = partial(_load_prompt_drawing, frame_prompts, num_classes, loaders.get(frame))
    return loaders | prompt_loaders


def _load_prompt_drawing(prompts: Sequence[Prompt], num_classes: int, load_existing: DrawingLoader | None) -> Drawing:
    """Return a frame's existing drawing, extended by the prompts for the objects that it lacks."""
    prompt_drawing = _convert_prompts(prompts, num_classes)
    existing = load_existing() if load_existing else None
    if existing is None:
        return prompt_drawing
    merged = merge_drawings(upper=existing, lower=prompt_drawing)
    # The merge drops the boxes and clicks of the classes that the frame already annotates. Those that lie beside the
    # existing outlines mark other objects of the class, and are added back.
    prompted_labels = merged.prompted_labels
    dropped_prompts = [mark for mark in prompt_drawing.marks if mark.is_prompt and mark.label not in prompted_labels]
    merged_marks = merged.all_marks()
    new_objects = [mark for mark in dropped_prompts if not mark.is_redundant_with(merged_marks)]
    return Drawing((*merged.marks, *new_objects), merged.label_map)


def _convert_prompts(prompts: Sequence[Prompt], num_classes: int) -> Drawing:
    """Convert a frame's prompts to a drawing. It is fully annotated if the prompts have a mask for every class."""
    marks = tuple(_convert_prompt(prompt) for prompt in prompts)
    outlines = [(mark.label, mark.mask) for mark in marks if mark.mask is not None]
    if len(outlines) != num_classes:
        return Drawing(marks)
    _, first_outline = outlines[0]
    label_map = np.zeros(first_outline.shape, np.uint8)
    for label, outline in outlines:
        label_map[outline] = label
    return Drawing(marks, label_map)


def _convert_prompt(prompt: Prompt) -> ObjectMark:
    if prompt.mask is not None:
        return ObjectMark(prompt.label, mask=prompt.mask)
    return ObjectMark(prompt.label, box=prompt.box, points=prompt.points, positive=prompt.positive)
