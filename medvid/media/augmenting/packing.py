"""Pack a batch's pixels and sampled augmentation parameters into one buffer, for a single transfer to the GPU.

The clips that get the same class of augmentation form a `Group`, whose parameters are stacked along the clip axis.
The buffer holds::

    frames | masks | group 1: clip indices, parameter 1, parameter 2, … | group 2: … | …

Groups follow `sampling.ORDER`, so applying them in turn gives each clip its augmentations in the right order. A
`BufferLayout` records where each array lies. `medvid.training.feeding.augmenter` uses it to read the buffer on the GPU.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid.media.augmenting import sampling
from medvid.media.augmenting.changes import ClipAugmentation, choose_dtype, pad_shape
from medvid_core.arrays import Array

MAX_GROUP_PIXELS = 2**21
"""A group has at most this many pixels, or a single clip. That limits the memory of its intermediate results."""

_NUM_GROUP_SIZES = 8
"""Groups are padded to one of about this many sizes, so that a few CUDA graphs serve all batches."""

_ALIGNMENT = 64  # bytes: every array begins at a multiple of this


class Field(NamedTuple):
    """An array in a buffer: the offset of its first byte, its shape, and the name of its type."""

    offset: int
    shape: tuple[int, ...]
    dtype: str

    @property
    def end(self) -> int:
        """The offset just after its last byte."""
        return self.offset + math.prod(self.shape) * np.dtype(self.dtype).itemsize

    def view_array(self, buffer: Array) -> Array:
        """Return the array in a buffer of bytes."""
        return np.ndarray(self.shape, self.dtype, buffer, self.offset)

    def view_tensor(self, buffer: Tensor) -> Tensor:
        """Return the tensor in a buffer of bytes."""
        return buffer[self.offset : self.end].view(getattr(torch, self.dtype)).view(self.shape)


class Group(NamedTuple):
    """Clips that get the same class of augmentation.

    Attributes:
        kind: that class.
        fields: the indices of the clips, then each parameter. Their offsets count from ``start``.
        start: where they begin in the buffer.
    """

    kind: type[ClipAugmentation]
    fields: tuple[Field, ...]
    start: int


class _ClipChange(NamedTuple):
    """One augmentation of one clip of the batch."""

    clip_index: int
    change: ClipAugmentation


class BufferLayout(NamedTuple):
    """What a buffer holds: frames [N,T,C,H,W], masks [N,T,1,H,W], and the groups in their order."""

    frames: Field
    masks: Field
    groups: tuple[Group, ...]
    size: int


def pack_clips(
    videos: Sequence[Tensor],
    masks: Sequence[Tensor],
    changes: Sequence[Sequence[ClipAugmentation]],
    allocate: Callable[[int], Array],
) -> BufferLayout:
    """Write clips and their augmentation parameters into one buffer, and return its layout.

    Args:
        videos: uint8 [T,1 or 3,H,W] for each clip. The batch has a single channel if all of them have.
        masks: uint8 [T,H,W] for each clip.
        changes: the augmentations of each clip.
        allocate: returns the buffer for a number of bytes.
    """
    num_clips = len(videos)
    num_frames, height, width = masks[0].shape
    channels = max(video.shape[1] for video in videos)
    shapes = [(num_clips, num_frames, planes, height, width) for planes in (channels, 1)]
    frame_field, mask_field = _arrange_fields([(shape, "uint8") for shape in shapes])
    # First lay out the groups, since the size of the buffer depends on them.
    rows_by_group = list(_divide_into_groups(changes, num_frames * height * width))
    groups = []
    end = mask_field.end
    for rows in rows_by_group:
        group = _lay_out_group(rows, start=_align(end))
        groups.append(group)
        end = group.start + group.fields[-1].end

    # Then fill the buffer. A grey video in a colour batch is broadcast to three channels.
    buffer = allocate(end)
    np.stack([mask.numpy()[:, None] for mask in masks], out=mask_field.view_array(buffer))
    for packed_video, video in zip(frame_field.view_array(buffer), videos, strict=True):
        packed_video[:] = video.numpy()
    for group, rows in zip(groups, rows_by_group, strict=True):
        _write_group(buffer, group, rows)
    return BufferLayout(frame_field, mask_field, tuple(groups), end)


def _lay_out_group(rows: Sequence[_ClipChange], start: int) -> Group:
    """Return the group for augmentations of one class. Each of its arrays has one row per clip."""
    example = rows[0].change
    clip_indices = ((len(rows),), "int64")
    parameters = [((len(rows), *pad_shape(value)), choose_dtype(value).__name__) for value in example]
    return Group(type(example), _arrange_fields([clip_indices, *parameters]), start)


def _write_group(buffer: Array, group: Group, rows: Sequence[_ClipChange]) -> None:
    """Write the clip indices and the parameters of a group into the buffer."""
    arrays = [field.view_array(buffer[group.start :]) for field in group.fields]
    for row, (clip_index, change) in enumerate(rows):
        for array, value in zip(arrays, (clip_index, *change), strict=True):
            array[row] = value


def _divide_into_groups(changes: Sequence[Sequence[ClipAugmentation]], clip_pixels: int) -> Iterator[list[_ClipChange]]:
    """Yield the rows of each group. Padding repeats the last row, which gives the same result."""
    by_kind: dict[type[ClipAugmentation], list[_ClipChange]] = {kind: [] for kind in sampling.ORDER}
    for clip_index, clip_changes in enumerate(changes):
        for change in clip_changes:
            by_kind[type(change)].append(_ClipChange(clip_index, change))
    max_group_size = min(len(changes), max(1, MAX_GROUP_PIXELS // clip_pixels))
    step = math.ceil(max_group_size / _NUM_GROUP_SIZES)
    for all_rows in by_kind.values():
        for first in range(0, len(all_rows), max_group_size):
            rows = all_rows[first : first + max_group_size]
            padded_size = min(max_group_size, step * math.ceil(len(rows) / step))
            yield rows + rows[-1:] * (padded_size - len(rows))


def _arrange_fields(arrays: Sequence[tuple[tuple[int, ...], str]]) -> tuple[Field, ...]:
    """Return the fields of consecutive, aligned arrays with these shapes and types."""
    fields: list[Field] = []
    for shape, dtype in arrays:
        fields.append(Field(_align(fields[-1].end) if fields else 0, shape, dtype))
    return tuple(fields)


def _align(offset: int) -> int:
    return offset + -offset % _ALIGNMENT
