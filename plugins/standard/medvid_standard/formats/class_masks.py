"""Masks stored as one file per class: each pixel belongs to the class whose file is brightest there."""

from collections.abc import Sequence

import numpy as np

from medvid.media.frames import read_raw_mask
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.data.readers.masks import MIN_WHITE
from medvid_core.errors import DataError

READER = f"{__name__}:read_class_masks"


def read_class_masks(source: Source, frames: Sequence[int]) -> Array:
    """Read the requested frames as class indices.

    Ties go to the earlier class, and pixels that no file covers to the first, the background, as in the ovarian fork of
    Vivim. If the background has no file, its brightness is the frame's maximum minus the sum of the other classes.

    Args:
        source: ``paths`` holds, frame after frame, one file for each of its ``values``; ``""`` is an empty mask.
        frames: frame numbers, each with at least one file.

    Returns:
        uint8 [T,H,W].

    Raises:
        DataError: a file cannot be read, or the files of a frame, or the frames, differ in size.
    """
    num_classes = len(source.values)
    masks = [_merge_class_files(source.paths[frame * num_classes : (frame + 1) * num_classes]) for frame in frames]
    for frame, mask in zip(frames, masks, strict=True):
        if mask.shape != masks[0].shape:
            raise DataError(
                f"The masks of frame {frame} are {_format_size(mask)} pixels while those of frame {frames[0]} are "
                f"{_format_size(masks[0])} ({source.paths[frame * num_classes]}). Give all frames of a case one size."
            )
    return np.stack(masks)


def _merge_class_files(paths: Sequence[str]) -> Array:
    """Return the class index of each pixel of one frame, given one file per class."""
    layers: dict[int, Array] = {}
    for class_index, path in enumerate(paths):
        if not path:
            continue
        layers[class_index] = _scale_to_white(read_raw_mask(path))
    size = next(iter(layers.values())).shape
    for class_index, layer in layers.items():
        if layer.shape != size:
            first = paths[next(iter(layers))]
            raise DataError(
                f"The mask {paths[class_index]} is {_format_size(layer)} pixels while {first} is {size[1]}x{size[0]}: "
                "the masks of a frame must have one size. Export them again."
            )
    empty = np.zeros(size, np.int32)
    stacked = np.stack([layers.get(class_index, empty) for class_index in range(len(paths))])
    if not paths[0]:
        stacked[0] = stacked.max() - stacked[1:].sum(0)
    classes: Array = stacked.argmax(0).astype(np.uint8)
    return classes


def _scale_to_white(raw: Array) -> Array:
    """Scale a mask so that its foreground is 255, even if stored as 1 or 65535, to make the files comparable."""
    grey = (raw.max(axis=-1) if raw.ndim == 3 else raw).astype(np.int64)
    maximum = int(grey.max(initial=1))
    # A mask that is already nearly white keeps its values.
    return grey if MIN_WHITE <= maximum <= 255 else grey * 255 // maximum


def _format_size(mask: Array) -> str:
    return f"{mask.shape[1]}x{mask.shape[0]}"
