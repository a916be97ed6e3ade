"""Masks that ``predict`` wrote, used as pseudo-labels: find their classes, and which of them were corrected by hand.

``predict`` leaves three traces (see `medvid.prediction.writing.write_masks`), which editing may remove:

| trace | where | a file that has it |
| --- | --- | --- |
| the *mark* | a private PNG chunk that lists the model's classes | is model-labelled |
| the *record* | ``masks.json`` beside the folder: classes and checksums | is model-labelled if its checksum matches |
| the *palette* | the colours of the PNG file | may be corrected, and counts as a manual annotation |

`apply_model_masks` applies these rules to a data set. `read_corrected` reads a clip with both kinds of masks.

A model and a data set may order or name their classes differently. For a model with (background, atrium, ventricle)
and data with (background, ventricle), the *class table* is (0, 0, 1): the data's class for each class of the model.
"""

import struct
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from medvid.cohort.pseudonymisation.file_names import number_frames
from medvid.media.frames import read_class_colours, read_raw_mask
from medvid.prediction.colours import palette
from medvid.settings.parsing import quote_setting
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size, read_masks
from medvid_core.data.readers.masks import fit_mask_to_frame, to_classes
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json, read_json
from medvid_standard.datasets.masks.joined_masks import MaskUnion, is_declared_healthy
from medvid_standard.datasets.masks.mask_provenance import ANNOTATE_MARK, is_propagated, mark_nifti_predictions
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, make_mask_plan

READER = f"{__name__}:read_corrected"

_CHUNK_TYPE = b"mdVD"
_FIRST_CHUNK_OFFSET = 33  # bytes of a PNG file before the chunk that follows its header
_COLOURS = palette(1).tobytes()
_UNMARKED_WARNING = (
    "The masks have the colours that predict gives them, but were saved by another program or an earlier release: they "
    "count as manual annotations."
)

Classes = tuple[str, ...]


class _Origin(NamedTuple):
    """The classes of the model that made a case's masks (empty if unknown), and the frames that are uncorrected."""

    classes: Classes
    frames: tuple[int, ...]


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


def _read_marked_classes(path: str | Path) -> Classes | None:
    """Return the model's classes according to the first chunk of a PNG file.

    Returns:
        The classes, if the file has the mark of ``predict``. An empty tuple if it comes from medvid but names no
        classes: it has only the palette, or the mark of ``annotate``. None for any other file.
    """
    with suppress(OSError, ValueError, TypeError, struct.error), open(path, "rb") as file:
        file.seek(_FIRST_CHUNK_OFFSET)
        length, kind = struct.unpack(">I4s", file.read(8))
        if kind == _CHUNK_TYPE:
            return tuple(map(str, parse_json(file.read(min(length, 2**20))))) or None
        if kind == b"PLTE" and file.read(len(_COLOURS)) == _COLOURS:
            return ()
        if kind == b"tEXt" and file.read(len(ANNOTATE_MARK)) == ANNOTATE_MARK.encode():
            return ()
    return None


def _read_record(path: str | Path) -> dict[str, object]:
    """Return the content of ``masks.json`` next to a mask's folder; empty unless ``predict`` wrote that folder."""
    folder = Path(path).parent
    is_prediction_folder = folder.name == "masks" and folder.with_name("made.json").is_file()
    record = read_json(folder.with_name("masks.json")) if is_prediction_folder else {}
    return record if isinstance(record.get("classes"), list) and isinstance(record.get("crc32"), dict) else {}


def are_numbered(mask: Path, frames: int) -> bool:
    """Return whether ``predict`` has named a mask and the others of its video by the numbers of their frames."""
    checksums = _read_record(mask).get("crc32")
    return isinstance(checksums, dict) and checksums.keys() == set(number_frames(frames))


def are_predicted(paths: Iterable[str | Path]) -> bool:
    """Return whether ``predict`` wrote some of these masks, whatever has been corrected since."""
    files = [path for path in paths if path]
    return bool(files and (_read_record(files[0]) or any(map(_read_marked_classes, files))))


def _find_origin(case: Case) -> _Origin | None:
    """Return the origin of a case's masks, or None if it is no model. Classes are empty if only the palette matches."""
    source = case.streams.get("mask")
    if source is None or source.reader != "frames" or not any(source.paths):
        return None
    classes_by_frame = {frame: _read_marked_classes(path) for frame, path in enumerate(source.paths) if path}
    record = _read_record(next(filter(None, source.paths)))
    recorded_classes = record.get("classes")
    class_lists = {classes for classes in classes_by_frame.values() if classes}
    if isinstance(recorded_classes, list):
        class_lists.add(tuple(recorded_classes))
    if not class_lists:
        frames_from_medvid = [frame for frame, classes in classes_by_frame.items() if classes is not None]
        if not frames_from_medvid:
            return None
        propagated_frames = tuple(frame for frame in frames_from_medvid if is_propagated(source.paths[frame]))
        return _Origin(classes=(), frames=propagated_frames)
    if len(class_lists) > 1:
        first, second, *_ = map(list, sorted(class_lists))
        raise DataError(
            f"The masks of case {case.case_id!r} were predicted by models with different classes, {first} and "
            f"{second}. Keep those of one model."
        )
    (classes,) = class_lists
    recorded_checksums = record.get("crc32")
    checksums = recorded_checksums if isinstance(recorded_checksums, dict) else {}
    model_frames = tuple(
        frame
        for frame, marked_classes in classes_by_frame.items()
        if marked_classes or _is_unchanged(source.paths[frame], classes, checksums)
    )
    return _Origin(classes, model_frames)


def _is_unchanged(path: str, classes: Classes, checksums: dict[str, int]) -> bool:
    """Return whether a mask still matches its checksum. Read errors are ignored here, and reported at loading."""
    name = Path(path).stem
    if name not in checksums:
        return False
    with suppress(DataError):
        mask = _decode_colours(path, read_raw_mask(path), max(2, len(classes)))
        if mask is None:  # the file holds class indices, or is black and white
            is_binary = len(classes) < 3
            source = Source(reader="frames", paths=(path,), values=tuple(range(len(classes))), nonzero=is_binary)
            mask = read_masks(source, [0])[0]
        return zlib.crc32(mask.tobytes()) == checksums[name]
    return False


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
    origins = {index: origin for index, case in enumerate(cases) if (origin := _find_origin(case))}
    classes_by_index = {index: origin.classes for index, origin in origins.items() if origin.classes}
    if classes_by_index and not config.classes:
        cases_with_masks = [case for case in cases if "mask" in case.streams and not is_declared_healthy(case)]
        are_all_predicted = len(classes_by_index) == len(cases_with_masks)
        mask_plan = _adopt_model_classes(mask_plan, list(classes_by_index.values()), config, are_all_predicted)
    updated_cases = [_mark_other_files(case) for case in cases]
    for index, origin in origins.items():
        case = cases[index]
        if origin.classes:
            source = _make_predicted_source(case, origin, mask_plan, bool(config.mask_values))
            updated_cases[index] = replace(case, streams={**case.streams, "mask": source}, model_labelled=origin.frames)
        else:
            updated_cases[index] = _apply_unnamed_origin(case, origin, mask_plan, config)
    return updated_cases, mask_plan, set(classes_by_index)


def _apply_unnamed_origin(case: Case, origin: _Origin, mask_plan: MaskPlan, config: MaskConfig) -> Case:
    """Set up masks that have medvid's palette but no list of classes: from ``annotate``, or saved again elsewhere."""
    has_default_binary_values = mask_plan.values == (0, 255) and not config.mask_values
    if has_default_binary_values:  # in that palette, the object has the index 1
        source = replace(case.streams["mask"], values=(0, 1))
        notes = case.notes if origin.frames else (*case.notes, _UNMARKED_WARNING)
        case = replace(case, streams={**case.streams, "mask": source}, notes=notes)
    return replace(case, model_labelled=case.model_labelled or origin.frames)


def _mark_other_files(case: Case) -> Case:
    """Record a model's frames in NIfTI files, and in masks that are joined from several files."""
    source = case.streams.get("mask")
    if source is None or not isinstance(source.options, MaskUnion):
        return mark_nifti_predictions(case)
    files = zip(source.paths, source.options.files, strict=True)
    model_frames = {frame for path, (frame, _) in files if _read_marked_classes(path)}
    return replace(case, model_labelled=tuple(sorted(model_frames)))


def _get_foreground(classes: Classes) -> Classes:
    """Return the classes without the background, which a binary task does not name."""
    return classes[1:] or classes


def _adopt_model_classes(
    mask_plan: MaskPlan, models: Sequence[Classes], config: MaskConfig, are_all_predicted: bool
) -> MaskPlan:
    """Return the plan with the classes of these models. Their number may change only if all masks are predicted."""
    names = tuple(dict.fromkeys(name for classes in models for name in _get_foreground(classes)))
    classes = models[0] if len(set(models)) == 1 else ("background", *names)
    if are_all_predicted and not config.mask_values and not config.mask_nonzero:
        return make_mask_plan(replace(config, classes=classes))
    has_same_number = len(names) == len(_get_foreground(mask_plan.classes))
    return replace(mask_plan, classes=classes) if has_same_number else mask_plan


def _map_model_classes(case: Case, classes: Classes, mask_plan: MaskPlan) -> tuple[int, ...]:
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


def _make_predicted_source(case: Case, origin: _Origin, mask_plan: MaskPlan, has_values: bool) -> Source:
    """Return the stream of predicted masks: a plain one if possible, or else one for `read_corrected`."""
    source = case.streams["mask"]
    class_table = _map_model_classes(case, origin.classes, mask_plan)
    num_classes = len(_get_foreground(mask_plan.classes)) + 1
    has_corrections = len(origin.frames) < case.mask_count
    is_every_class_foreground = num_classes == 2 and all(class_table[1:])
    needs_mask_values = has_values and has_corrections  # the corrected files are read by dataset.mask_values
    if is_every_class_foreground and not needs_mask_values:
        return replace(source, values=(), nonzero=True)
    index_source = replace(source, values=tuple(range(num_classes)), nonzero=False, ignore=UNLABELLED)
    has_same_indices = class_table == index_source.values
    if has_same_indices and not has_corrections:
        return index_source
    is_nonzero_foreground = mask_plan.nonzero or (num_classes == 2 and not has_values)
    manual_source = replace(mask_plan.source("frames", ()), nonzero=is_nonzero_foreground)
    options = Corrected(class_table, manual_source, image_size(case.streams["video"]))
    return replace(index_source, reader=READER, options=options)


def _decode_colours(path: str, raw: Array, num_classes: int) -> Array | None:
    """Return the model's class of each pixel [H,W] by its colour; None if the file is grey or has other colours."""
    colours = palette(num_classes)
    if raw.ndim == 3:  # paint programs save colours, not their numbers
        mask = np.full(raw.shape[:2], UNLABELLED, np.uint8)
        for class_index, colour in enumerate(colours):
            mask[(raw == colour).all(-1)] = class_index
        return None if (mask == UNLABELLED).any() else mask
    index_by_colour = {colour.tobytes(): index for index, colour in enumerate(colours)}
    file_colours = read_class_colours(path)
    if not file_colours or not index_by_colour.keys() >= set(file_colours.values()):
        return None
    class_by_pixel_value = np.full(256, UNLABELLED, np.uint8)
    class_by_pixel_value[list(file_colours)] = [index_by_colour[colour] for colour in file_colours.values()]
    classes: Array = class_by_pixel_value[raw]
    return classes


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
        if not (path := source.paths[frame]):
            continue
        raw = read_raw_mask(path)
        mask = _decode_colours(path, raw, len(options.table))
        if mask is None and raw.ndim == 3 and not options.drawn.nonzero:
            raise DataError(
                f"The mask {path} holds colours of no class. Correct it with the colours that it had, and with a "
                "pencil: a brush blends them."
            )
        classes = to_classes(raw, options.drawn, path) if mask is None else class_table[mask]
        masks[position] = fit_mask_to_frame(classes, options.size, options.drawn, path, frame)
    return masks
