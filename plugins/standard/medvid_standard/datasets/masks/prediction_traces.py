"""Recognise the PNG masks that ``predict`` wrote, and tell which of them were corrected by hand since.

``predict`` leaves three traces (see `medvid.prediction.writing.write_masks`), which editing may remove. A mask is
*model-labelled* as long as nobody has corrected it.

| trace | where | a file that has it |
| --- | --- | --- |
| the *mark* | a private PNG chunk that lists the model's classes | is model-labelled |
| the *record* | ``masks.json`` beside the folder ``masks`` | is model-labelled if its checksum matches |
| the *palette* | the colours of the PNG file | may be corrected, and counts as a manual annotation |

The record holds the classes, and a checksum of the class indices for each file name::

    {"classes": ["background", "atrium", "ventricle"], "crc32": {"00000": 472456355, "00001": 2659403885}}
"""

import struct
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from medvid.cohort.pseudonymisation.file_names import number_frames
from medvid.media.frames import read_class_colours, read_raw_mask
from medvid.prediction.colours import palette
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import read_masks
from medvid_core.errors import DataError
from medvid_core.io.json import parse_json, read_json
from medvid_standard.datasets.masks.mask_provenance import ANNOTATE_MARK, is_propagated

_MARK_CHUNK_TYPE = b"mdVD"
_MAX_MARK_BYTES = 2**20
_FIRST_CHUNK_OFFSET = 33  # bytes of a PNG file before the chunk that follows its header
_PALETTE_START = palette(1).tobytes()

Classes = tuple[str, ...]


class MaskOrigin(NamedTuple):
    """What is known about the model that made a case's masks.

    Attributes:
        classes: the model's classes; empty if the masks come from medvid but name none.
        model_frames: the frames that are model-labelled.
    """

    classes: Classes
    model_frames: tuple[int, ...]


class _Record(NamedTuple):
    classes: Classes
    checksum_by_name: dict[str, int]


def are_numbered(mask: Path, frames: int) -> bool:
    """Return whether ``predict`` has named a mask and the others of its video by the numbers of their frames."""
    record = _read_record(mask)
    return record is not None and record.checksum_by_name.keys() == set(number_frames(frames))


def are_predicted(paths: Iterable[str | Path]) -> bool:
    """Return whether ``predict`` wrote some of these masks, whatever has been corrected since."""
    files = [path for path in paths if path]
    if not files:
        return False
    return _read_record(files[0]) is not None or any(read_marked_classes(path) for path in files)


def find_origin(case: Case) -> MaskOrigin | None:
    """Return the origin of a case's masks; None unless they are image files that medvid wrote.

    Raises:
        DataError: they come from models with different classes.
    """
    source = case.streams.get("mask")
    if source is None or source.reader != "frames" or not any(source.paths):
        return None
    path_by_frame = {frame: path for frame, path in enumerate(source.paths) if path}
    mark_by_frame = {frame: read_marked_classes(path) for frame, path in path_by_frame.items()}
    record = _read_record(path_by_frame[min(path_by_frame)])

    class_lists = {classes for classes in mark_by_frame.values() if classes}
    if record is not None:
        class_lists.add(record.classes)
    if not class_lists:
        medvid_paths = {frame: path for frame, path in path_by_frame.items() if mark_by_frame[frame] is not None}
        return _find_unnamed_origin(medvid_paths)
    if len(class_lists) > 1:
        first, second, *_ = map(list, sorted(class_lists))
        raise DataError(
            f"The masks of case {case.case_id!r} were predicted by models with different classes, {first} and "
            f"{second}. Keep those of one model."
        )
    (classes,) = class_lists
    model_frames = tuple(
        frame for frame, path in path_by_frame.items() if mark_by_frame[frame] or _matches_record(path, record)
    )
    return MaskOrigin(classes, model_frames)


def _find_unnamed_origin(path_by_frame: dict[int, str]) -> MaskOrigin | None:
    """Return the origin of masks that come from medvid but name no classes; None if there are no such masks."""
    if not path_by_frame:
        return None
    propagated_frames = tuple(frame for frame, path in path_by_frame.items() if is_propagated(path))
    return MaskOrigin(classes=(), model_frames=propagated_frames)


def read_marked_classes(path: str | Path) -> Classes | None:
    """Return the model's classes according to the first chunk of a PNG file.

    Returns:
        The classes, if the file has the mark of ``predict``. An empty tuple if it comes from medvid but names no
        classes: it has only the palette, or the mark of ``annotate``. None for any other file.
    """
    with suppress(OSError, ValueError, TypeError, struct.error), open(path, "rb") as file:
        file.seek(_FIRST_CHUNK_OFFSET)
        length, kind = struct.unpack(">I4s", file.read(8))
        if kind == _MARK_CHUNK_TYPE:
            class_names = parse_json(file.read(min(length, _MAX_MARK_BYTES)))
            return tuple(map(str, class_names)) or None
        if kind == b"PLTE" and file.read(len(_PALETTE_START)) == _PALETTE_START:
            return ()
        if kind == b"tEXt" and file.read(len(ANNOTATE_MARK)) == ANNOTATE_MARK.encode():
            return ()
    return None


def _read_record(mask: str | Path) -> _Record | None:
    """Return the record beside a mask's folder; None unless ``predict`` wrote that folder."""
    folder = Path(mask).parent
    is_prediction_folder = folder.name == "masks" and folder.with_name("made.json").is_file()
    if not is_prediction_folder:
        return None
    content = read_json(folder.with_name("masks.json"))
    classes = content.get("classes")
    checksums = content.get("crc32")
    if not isinstance(classes, list) or not isinstance(checksums, dict):
        return None
    return _Record(tuple(classes), checksums)


def _matches_record(path: str, record: _Record | None) -> bool:
    """Return whether a mask still matches its checksum. Read errors are ignored here, and reported at loading."""
    name = Path(path).stem
    if record is None or name not in record.checksum_by_name:
        return False
    try:
        mask = _read_class_indices(path, len(record.classes))
    except DataError:
        return False
    return zlib.crc32(mask.tobytes()) == record.checksum_by_name[name]


def _read_class_indices(path: str, num_class_names: int) -> Array:
    """Return the model's class of each pixel [H,W], from a file with its colours, indices, or black and white."""
    mask = decode_colours(path, read_raw_mask(path), num_classes=max(2, num_class_names))
    if mask is not None:
        return mask
    is_binary = num_class_names < 3
    source = Source(reader="frames", paths=(path,), values=tuple(range(num_class_names)), nonzero=is_binary)
    return np.asarray(read_masks(source, [0])[0])


def decode_colours(path: str, raw: Array, num_classes: int) -> Array | None:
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
