"""Masks that ``predict`` wrote, wherever they lie now: their classes, and which of them people have corrected.

See `medvid.prediction.writing.write_masks` for what is recorded. A file is model-labelled if it still has its
mark or, in the folder that it was written to, the same pixels. Any other file among them counts as drawn.
"""

import struct
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np

from medvid.cohort.concealing import number_frames
from medvid.media.frames import class_colours, read_raw_mask
from medvid.prediction.colours import palette
from medvid.settings.parsing import quoted_setting
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size, read_masks
from medvid_core.data.readers.masks import fit, to_classes
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json, read_json
from medvid_standard.datasets.masks.joined_masks import Layers, is_declared_healthy
from medvid_standard.datasets.masks.masks import MaskConfig, MaskPlan, plan
from medvid_standard.datasets.masks.written_masks import ANNOTATE_MARK, is_propagated, mark_nifti_predictions

READER = f"{__name__}:read_corrected"

_MARK = b"mdVD"
_FIRST_CHUNK = 33  # bytes of a PNG file before the chunk that follows its header
_COLOURS = palette(1).tobytes()
_UNMARKED = (
    "the masks have the colours that predict gives them, but were saved by another program or an earlier release: they "
    "count as drawn"
)

Classes = tuple[str, ...]


class _Origin(NamedTuple):
    """The classes of the model that made a case's masks, and the frames whose masks are still the model's."""

    classes: Classes
    frames: tuple[int, ...]


@dataclass(frozen=True)
class Corrected:
    """How to read predicted masks among which there are others: the ``options`` of their `Source`.

    Attributes:
        table: for each of the model's classes, that of the data set.
        drawn: how files without the model's colours are read.
        size: of the frames.
    """

    table: tuple[int, ...]
    drawn: Source
    size: tuple[int, int]


def _head(path: str | Path) -> Classes | None:
    """Return the classes in the mark of a file; none if it only has the colours of a prediction; else None."""
    with suppress(OSError, ValueError, TypeError, struct.error), open(path, "rb") as file:
        file.seek(_FIRST_CHUNK)
        length, kind = struct.unpack(">I4s", file.read(8))
        if kind == _MARK:
            return tuple(map(str, parse_json(file.read(min(length, 2**20))))) or None
        if kind == b"PLTE" and file.read(len(_COLOURS)) == _COLOURS:
            return ()
        if kind == b"tEXt" and file.read(len(ANNOTATE_MARK)) == ANNOTATE_MARK.encode():
            return ()
    return None


def _record(path: str | Path) -> dict[str, object]:
    """Return what is recorded beside the folder of a mask; nothing unless ``predict`` wrote it there."""
    folder = Path(path).parent
    at_home = folder.name == "masks" and folder.with_name("made.json").is_file()
    found = read_json(folder.with_name("masks.json")) if at_home else {}
    return found if isinstance(found.get("classes"), list) and isinstance(found.get("crc32"), dict) else {}


def are_numbered(mask: Path, frames: int) -> bool:
    """Whether ``predict`` has named a mask and the others of its video by the numbers of their frames."""
    checksums = _record(mask).get("crc32")
    return isinstance(checksums, dict) and checksums.keys() == set(number_frames(frames))


def are_predicted(paths: Iterable[str | Path]) -> bool:
    """Whether ``predict`` wrote some of these masks, whatever has been corrected since."""
    files = [path for path in paths if path]
    return bool(files and (_record(files[0]) or any(map(_head, files))))


def _origin(case: Case) -> _Origin | None:
    """Return what is known of the model behind a case's masks: no classes if only their colours are a model's."""
    source = case.streams.get("mask")
    if source is None or source.reader != "frames" or not any(source.paths):
        return None
    heads = {frame: _head(path) for frame, path in enumerate(source.paths) if path}
    record = _record(next(filter(None, source.paths)))
    listed, checksums = record.get("classes"), record.get("crc32")
    found = {head for head in heads.values() if head} | ({tuple(listed)} if isinstance(listed, list) else set())
    if not found:
        unnamed = [frame for frame, head in heads.items() if head == ()]
        return _Origin((), tuple(frame for frame in unnamed if is_propagated(source.paths[frame]))) if unnamed else None
    if len(found) > 1:
        one, other, *_ = map(list, sorted(found))
        raise DataError(
            f"The masks of case {case.case_id!r} were predicted by models with different classes, {one} and {other}. "
            "Keep those of one model."
        )
    (classes,) = found
    known = checksums if isinstance(checksums, dict) else {}
    return _Origin(
        classes, tuple(k for k, head in heads.items() if head or _is_unchanged(source.paths[k], classes, known))
    )


def _is_unchanged(path: str, classes: Classes, checksums: dict[str, int]) -> bool:
    """Whether a file was only saved again. What cannot be read is left to the reader to refuse."""
    with suppress(DataError):
        if (name := Path(path).stem) in checksums:
            mask = _by_colour(path, read_raw_mask(path), max(2, len(classes)))
            if mask is None:
                as_numbers = Source(reader="frames", paths=(path,), values=tuple(range(len(classes))))
                mask = read_masks(replace(as_numbers, nonzero=len(classes) < 3), [0])[0]
            return zlib.crc32(mask.tobytes()) == checksums[name]
    return False


def with_model_masks(
    cases: Sequence[Case], masks: MaskPlan, config: MaskConfig
) -> tuple[list[Case], MaskPlan, set[int]]:
    """Read predicted masks as the class numbers that they are, and record which are model-labelled.

    Returns:
        The cases; the plan, with the model's classes if the settings name none; and the places of the cases whose
        masks were predicted.

    Raises:
        DataError: the model's classes do not fit those of the data set.
    """
    origins = {number: origin for number, case in enumerate(cases) if (origin := _origin(case))}
    predicted = {number for number, origin in origins.items() if origin.classes}
    if predicted and not config.classes:
        alone = len(predicted) == sum("mask" in case.streams and not is_declared_healthy(case) for case in cases)
        masks = _named(masks, [origins[number].classes for number in sorted(predicted)], config, alone)
    found = list(map(_mark_other_files, cases))
    for number, origin in origins.items():
        case = cases[number]
        if origin.classes:
            source = _source(case, origin, masks, bool(config.mask_values))
            found[number] = replace(case, streams={**case.streams, "mask": source}, model_labelled=origin.frames)
            continue
        if masks.values == (0, 255) and not config.mask_values:
            source = replace(case.streams["mask"], values=(0, 1))
            notes = case.notes if origin.frames else (*case.notes, _UNMARKED)
            case = replace(case, streams={**case.streams, "mask": source}, notes=notes)
        found[number] = replace(case, model_labelled=case.model_labelled or origin.frames)
    return found, masks, predicted


def _mark_other_files(case: Case) -> Case:
    """Record a model's frames in NIfTI files, and in masks that are joined from several files."""
    source = case.streams.get("mask")
    if source is None or not isinstance(source.options, Layers):
        return mark_nifti_predictions(case)
    files = zip(source.paths, source.options.files, strict=True)
    return replace(case, model_labelled=tuple(sorted({frame for path, (frame, _) in files if _head(path)})))


def _objects(classes: Classes) -> Classes:
    return classes[1:] or classes


def _named(masks: MaskPlan, models: Sequence[Classes], config: MaskConfig, alone: bool) -> MaskPlan:
    """Return the plan with the classes of these models; their number is given unless theirs are all the masks."""
    names = tuple(dict.fromkeys(name for classes in models for name in _objects(classes)))
    classes = models[0] if len(set(models)) == 1 else ("background", *names)
    if alone and not config.mask_values and not config.mask_nonzero:
        return plan(replace(config, classes=classes))
    return replace(masks, classes=classes) if len(names) == len(_objects(masks.classes)) else masks


def _table(case: Case, classes: Classes, masks: MaskPlan) -> tuple[int, ...]:
    """Return the data set's class for each of a model's: by name, or else in order."""
    theirs, ours = _objects(classes), _objects(masks.classes)
    if masks.nonzero:
        return (0, *(1 for _ in theirs))
    if {*theirs} <= {*ours} or {*ours} <= {*theirs}:
        return (0, *(ours.index(name) + 1 if name in ours else 0 for name in theirs))
    if len(theirs) == len(ours) and all(
        one == other or one not in ours for one, other in zip(theirs, ours, strict=True)
    ):
        return tuple(range(len(ours) + 1))
    raise DataError(
        f"The masks of case {case.case_id!r} were predicted for the classes {list(classes)}, but the data have "
        f"{list(masks.classes)}. Set {quoted_setting('dataset.classes', classes)}, or dataset.mask_nonzero=true for "
        "one class."
    )


def _source(case: Case, origin: _Origin, masks: MaskPlan, has_values: bool) -> Source:
    """Return the stream of predicted masks; a plain one if that reads them all alike."""
    source, table = case.streams["mask"], _table(case, origin.classes, masks)
    count, corrected = len(_objects(masks.classes)) + 1, len(origin.frames) < case.mask_count
    if count == 2 and all(table[1:]) and not (has_values and corrected):
        return replace(source, values=(), nonzero=True)
    numbers = replace(source, values=tuple(range(count)), nonzero=False, ignore=UNLABELLED)
    if table == numbers.values and not corrected:
        return numbers
    drawn = replace(masks.source("frames", ()), nonzero=masks.nonzero or (count == 2 and not has_values))
    return replace(numbers, reader=READER, options=Corrected(table, drawn, image_size(case.streams["video"])))


def _by_colour(path: str, raw: Array, count: int) -> Array | None:
    """Return the model's class of each pixel [H,W] by its colour; None if the file is grey or has other colours."""
    colours = palette(count)
    if raw.ndim == 3:  # paint programs save colours, not their numbers
        mask = np.full(raw.shape[:2], UNLABELLED, np.uint8)
        for number, colour in enumerate(colours):
            mask[(raw == colour).all(-1)] = number
        return None if (mask == UNLABELLED).any() else mask
    numbers, used = {colour.tobytes(): number for number, colour in enumerate(colours)}, class_colours(path)
    if not used or not numbers.keys() >= set(used.values()):
        return None
    table = np.full(256, UNLABELLED, np.uint8)
    table[list(used)] = [numbers[colour] for colour in used.values()]
    looked_up: Array = table[raw]
    return looked_up


def read_corrected(source: Source, frames: Sequence[int]) -> Array:
    """Read the masks of some frames as classes of the data set, uint8 [T,H,W]; see `Corrected`.

    Raises:
        DataError: a file cannot be read, has another size, or holds a colour or value of no class.
    """
    how: Corrected = source.options
    table = np.full(256, UNLABELLED, np.uint8)
    table[: len(how.table)] = how.table
    masks = np.full((len(frames), *how.size), UNLABELLED, np.uint8)
    for place, frame in enumerate(frames):
        if not (path := source.paths[frame]):
            continue
        raw = read_raw_mask(path)
        mask = _by_colour(path, raw, len(how.table))
        if mask is None and raw.ndim == 3 and not how.drawn.nonzero:
            raise DataError(
                f"The mask {path} holds colours of no class. Correct it with the colours that it had, and with a "
                "pencil: a brush blends them."
            )
        classes = to_classes(raw, how.drawn, path) if mask is None else table[mask]
        masks[place] = fit(classes, how.size, how.drawn, path, frame)
    return masks
