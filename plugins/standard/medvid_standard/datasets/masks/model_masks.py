"""Read the masks that ``predict`` wrote as pseudo-labels: give them the data set's classes, and allow corrections.

`apply_model_masks` sets up the cases of a data set. It asks `prediction_traces.find_origin` for the model's classes and
for the *model-labelled* frames, which nobody has corrected. `read_corrected` reads a clip with both kinds of masks.

A model and a data set may order or name their classes differently. For a model with (background, atrium, ventricle)
and data with (background, ventricle), the *class table* is (0, 0, 1): the data's class for each class of the model.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np

from medvid.media.frames import read_raw_mask
from medvid.settings.parsing import quote_setting
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size
from medvid_core.data.readers.masks import fit_mask_to_frame, to_classes
from medvid_core.errors import DataError
from medvid_standard.datasets.masks.joined_masks import MaskUnion, is_declared_healthy
from medvid_standard.datasets.masks.mask_provenance import mark_nifti_predictions
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan
from medvid_standard.datasets.masks.prediction_traces import (
    Classes,
    MaskOrigin,
    decode_colours,
    find_origin,
    read_marked_classes,
)

READER = f"{__name__}:read_corrected"

_UNMARKED_WARNING = (
    "The masks have the colours that predict gives them, but were saved by another program or an earlier release: they "
    "count as manual annotations."
)


@dataclass(frozen=True)
class Corrected:
    """The ``options`` of a `Source` that mixes predicted masks with manually corrected ones.

    Attributes:
        table: the data set's class index for each class of the model.
        drawn: how to read the manually annotated files, which do not have the model's colours.
        size: height and width of the frames.
    """

    table: tuple[int, ...]
    drawn: Source
    size: tuple[int, int]


def apply_model_masks(
    cases: Sequence[Case], mask_plan: MaskPlan, config: MaskConfig
) -> tuple[list[Case], MaskPlan, set[int]]:
    """Set up predicted masks to be read as class indices, and record which frames are model-labelled.

    Returns:
        The cases; the plan, with the model's classes if the settings name none; and the indices of the cases whose
        masks were predicted.

    Raises:
        DataError: the model's classes do not fit those of the data set.
    """
    origins = [find_origin(case) for case in cases]
    classes_by_index = {index: origin.classes for index, origin in enumerate(origins) if origin and origin.classes}
    if classes_by_index and not config.classes:
        cases_with_masks = [case for case in cases if "mask" in case.streams and not is_declared_healthy(case)]
        are_all_predicted = len(classes_by_index) == len(cases_with_masks)
        mask_plan = _adopt_model_classes(mask_plan, list(classes_by_index.values()), config, are_all_predicted)
    updated_cases = [_mark_other_files(case) for case in cases]
    for index, (case, origin) in enumerate(zip(cases, origins, strict=True)):
        if origin is None:
            continue
        if origin.classes:
            source = _make_predicted_source(case, origin, mask_plan, has_mask_values=bool(config.mask_values))
            streams = {**case.streams, "mask": source}
            updated_cases[index] = replace(case, streams=streams, model_labelled=origin.model_frames)
        else:
            updated_cases[index] = _apply_unnamed_origin(case, origin, mask_plan, config)
    return updated_cases, mask_plan, set(classes_by_index)


def _apply_unnamed_origin(case: Case, origin: MaskOrigin, mask_plan: MaskPlan, config: MaskConfig) -> Case:
    """Set up masks that have medvid's palette but no list of classes: from ``annotate``, or saved again elsewhere."""
    has_default_binary_values = mask_plan.values == (0, 255) and not config.mask_values
    if has_default_binary_values:  # in that palette, the object has the index 1
        source = replace(case.streams["mask"], values=(0, 1))
        notes = case.notes if origin.model_frames else (*case.notes, _UNMARKED_WARNING)
        case = replace(case, streams={**case.streams, "mask": source}, notes=notes)
    return replace(case, model_labelled=case.model_labelled or origin.model_frames)


def _mark_other_files(case: Case) -> Case:
    """Record a model's frames in NIfTI files, and in masks that are joined from several files."""
    source = case.streams.get("mask")
    if source is None or not isinstance(source.options, MaskUnion):
        return mark_nifti_predictions(case)
    files = zip(source.paths, source.options.files, strict=True)
    model_frames = {frame for path, (frame, _) in files if read_marked_classes(path)}
    return replace(case, model_labelled=tuple(sorted(model_frames)))


def _get_foreground(classes: Classes) -> Classes:
    """Return the classes without the background, which a binary task does not name."""
    return classes[1:] or classes


def _adopt_model_classes(
    mask_plan: MaskPlan, class_lists: Sequence[Classes], config: MaskConfig, are_all_predicted: bool
) -> MaskPlan:
    """Return the plan with the classes of the predicted cases. Their number changes only if all are predicted."""
    foreground = tuple(dict.fromkeys(name for classes in class_lists for name in _get_foreground(classes)))
    do_models_agree = len(set(class_lists)) == 1
    classes = class_lists[0] if do_models_agree else ("background", *foreground)
    if are_all_predicted and not config.mask_values and not config.mask_nonzero:
        return make_mask_plan(replace(config, classes=classes))
    has_same_number = len(foreground) == len(_get_foreground(mask_plan.classes))
    return replace(mask_plan, classes=classes) if has_same_number else mask_plan


def _make_class_table(case: Case, classes: Classes, mask_plan: MaskPlan) -> tuple[int, ...]:
    """Return the data set's class for each of a model's: by name, or else in order."""
    model_names = _get_foreground(classes)
    data_names = _get_foreground(mask_plan.classes)
    if mask_plan.nonzero:
        return (0, *(1 for _ in model_names))
    is_one_a_subset = {*model_names} <= {*data_names} or {*data_names} <= {*model_names}
    if is_one_a_subset:  # a class that the data lack becomes background
        return (0, *(data_names.index(name) + 1 if name in data_names else 0 for name in model_names))
    fit_in_order = len(model_names) == len(data_names) and all(
        model_name == data_name or model_name not in data_names
        for model_name, data_name in zip(model_names, data_names, strict=True)
    )
    if fit_in_order:  # no name that both have is at different positions
        return tuple(range(len(data_names) + 1))
    raise DataError(
        f"The masks of case {case.case_id!r} were predicted for the classes {list(classes)}, but the data have "
        f"{list(mask_plan.classes)}. Set {quote_setting('dataset.classes', classes)}, or dataset.mask_nonzero=true "
        "for one class."
    )


def _make_predicted_source(case: Case, origin: MaskOrigin, mask_plan: MaskPlan, *, has_mask_values: bool) -> Source:
    """Return the simplest stream that reads a case's predicted masks as the classes of the data set.

    ``has_mask_values`` is whether ``dataset.mask_values`` is set. It applies only to the corrected files.
    """
    source = case.streams["mask"]
    class_table = _make_class_table(case, origin.classes, mask_plan)
    num_classes = len(_get_foreground(mask_plan.classes)) + 1
    is_binary = num_classes == 2
    has_corrections = len(origin.model_frames) < case.mask_count

    # 1. Every non-zero pixel is the one foreground class.
    drops_a_class = 0 in class_table[1:]
    needs_mask_values = has_mask_values and has_corrections
    if is_binary and not drops_a_class and not needs_mask_values:
        return replace(source, values=(), nonzero=True)

    # 2. The pixel values are already the class indices of the data set.
    class_indices = tuple(range(num_classes))
    index_source = replace(source, values=class_indices, nonzero=False, ignore=UNLABELLED)
    if class_table == class_indices and not has_corrections:
        return index_source

    # 3. `read_corrected` translates each file.
    is_nonzero_foreground = mask_plan.nonzero or (is_binary and not has_mask_values)
    manual_source = replace(mask_plan.source("frames", paths=()), nonzero=is_nonzero_foreground)
    options = Corrected(table=class_table, drawn=manual_source, size=image_size(case.streams["video"]))
    return replace(index_source, reader=READER, options=options)


def read_corrected(source: Source, frames: Sequence[int]) -> Array:
    """Read the masks of some frames as classes of the data set, uint8 [T,H,W]; see `Corrected`.

    Raises:
        DataError: a file cannot be read, has another size, or holds a colour or value of no class.
    """
    options: Corrected = source.options
    class_table = np.full(256, UNLABELLED, np.uint8)
    class_table[: len(options.table)] = options.table
    masks = np.full((len(frames), *options.size), UNLABELLED, np.uint8)
    for position, frame in enumerate(frames):
        path = source.paths[frame]
        if not path:
            continue
        raw = read_raw_mask(path)
        model_classes = decode_colours(path, raw, num_classes=len(options.table))
        is_in_colour = raw.ndim == 3
        if model_classes is not None:
            classes = class_table[model_classes]
        elif is_in_colour and not options.drawn.nonzero:
            raise DataError(
                f"The mask {path} holds colours of no class. Correct it with the colours that it had, and with a "
                "pencil: a brush blends them."
            )
        else:
            classes = to_classes(raw, options.drawn, path)
        masks[position] = fit_mask_to_frame(classes, options.size, options.drawn, path, frame)
    return masks
