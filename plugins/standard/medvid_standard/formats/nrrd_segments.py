"""Reader of 3D Slicer's segmentations (.seg.nrrd), after its developer guide.

Such a file is an integer volume whose header lists *segments* (anatomical structures)::

    Segment0_ID:=Segment_1
    Segment0_Name:=left ventricle
    Segment0_Layer:=0
    Segment0_LabelValue:=1

Segments that overlap are stored in different *layers*, along an axis of their own. A *sequence* has a further axis for
time. A plain *label map* lists no segments: each of its values is a segment.

The volume may be cropped or oriented differently from the clip that it annotates. The caller works that out, and passes
it as a `Placement`.
"""

import itertools
import re
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from medvid.media.files import check_limits
from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_standard.formats.nrrd_storage import NrrdHeader, iter_slices
from medvid_standard.formats.planes import InPlaneTransform

OFFSET = "Segmentation_ReferenceImageExtentOffset"
PARAMETERS = "Segmentation_ConversionParameters"
REFERENCE = "Reference image geometry"
MODEL_TAG = "medvid.ModelLabelled"
"""A tag of predicted segments, which Slicer preserves. It holds each frame's `checksum`, to detect manual edits."""


class SlicerSegment(NamedTuple):
    """A structure: the pixels of one value in one layer. Segments that overlap are in different layers."""

    name: str
    layer: int
    value: int
    tags: Mapping[str, str]


@dataclass(frozen=True)
class Placement:
    """The mapping from the axes of an NRRD volume to the frames of a clip.

    Attributes:
        x: the axis of the file that runs along the rows, before ``turn`` is applied.
        y: the axis that runs down the columns.
        time: the axis that counts frames.
        frames: the clip's frame index for each index along that axis.
        plane: (slice axis, slice index) if the file has several slices at each time.
        turn: the flips, transposition and padding that align a slice with its frame.
    """

    x: int
    y: int
    time: int
    frames: Sequence[int]
    plane: tuple[int, int] | None = None
    turn: InPlaneTransform = field(default_factory=InPlaneTransform)


def make_damage_error(header: NrrdHeader, reason: str) -> DataError:
    """Return the error for a header that contradicts itself."""
    return DataError(f"The segmentation {header.file.path} is damaged: {reason}. Save it again in 3D Slicer.")


def time_axis(header: NrrdHeader) -> int | None:
    """Return the axis that counts the frames of a sequence; None if the file is no sequence.

    An axis that is not spatial counts either time or layers. It is time if it has index values or the kind ``time``, if
    it is the last of several such axes, or if the file lists no segments and so has no layers.
    """
    non_spatial_axes = [axis for axis, size in enumerate(header.sizes) if axis not in header.spatial_axes and size > 1]
    for axis in reversed(non_spatial_axes):
        if f"axis {axis} index values" in header.fields or header.kinds[axis] == "time":
            return axis
    num_layer_axes = 1 if "Segment0_ID" in header.fields else 0
    return non_spatial_axes[-1] if len(non_spatial_axes) > num_layer_axes else None


def read_times(header: NrrdHeader) -> Array | None:
    """Return the index values of a sequence; None if it has none, or they are no numbers."""
    axis = time_axis(header)
    try:
        values = np.array(header.fields[f"axis {axis} index values"].split(), float)
    except KeyError, ValueError:
        return None
    return values if axis is not None and len(values) == header.sizes[axis] else None


def read_segment_list(header: NrrdHeader) -> list[SlicerSegment]:
    """Return the segments that the header lists. DataError: it is damaged, or the values are no labels."""
    fields = header.fields
    source = fields.get("Segmentation_SourceRepresentation") or fields.get("Segmentation_MasterRepresentation")
    if source not in (None, "Binary labelmap"):
        raise DataError(f"{header.file.path} holds a {source}. In 3D Slicer, make the binary labelmap its source.")
    non_layer_axes = (*header.spatial_axes, time_axis(header))
    num_layers = int(np.prod([size for axis, size in enumerate(header.sizes) if axis not in non_layer_axes]))
    segment_numbers = itertools.takewhile(lambda number: f"Segment{number}_ID" in fields, itertools.count())
    return [_read_segment(header, number, num_layers) for number in segment_numbers]


def _read_segment(header: NrrdHeader, number: int, num_layers: int) -> SlicerSegment:
    """Parse the fields ``Segment{number}_…`` of a header."""
    fields = header.fields
    prefix = f"Segment{number}_"
    name = _unescape(fields.get(f"{prefix}Name", "")) or fields[f"{prefix}ID"]
    default_layer = number if num_layers > 1 else 0  # older files give each segment a layer of its own
    try:
        layer = int(fields.get(f"{prefix}Layer", default_layer))
        value = int(fields.get(f"{prefix}LabelValue", 1))
    except ValueError:
        layer = value = -1
    is_single_voxel = header.sizes == (1, 1, 1)
    if not 0 <= layer < num_layers and not is_single_voxel:
        raise make_damage_error(header, f"segment {number} has no valid layer and label value")
    tags = {}
    for tag in fields.get(f"{prefix}Tags", "").split("|"):
        key, _, text = tag.partition(":")
        tags[key] = text
    return SlicerSegment(name, layer, value, tags)


def _unescape(text: str) -> str:
    """Undo the header's escapes: an escaped line break becomes a space, and a doubled backslash a single one."""
    return re.sub(r"\\([n\\])", lambda match: " " if match[1] == "n" else "\\", text)


def read_reference_geometry(header: NrrdHeader) -> tuple[Array, tuple[int, ...]] | None:
    """Return the reference image geometry: its affine [4,4] from voxels to LPS, and its shape; None if unknown."""
    # The parameters are "name|value|description&...". This value has 16 numbers of a matrix and 6 of an extent.
    match = re.search(rf"(?:^|&){REFERENCE}\|([^|&]+)", header.fields.get(PARAMETERS, ""))
    if not match:
        return None
    try:
        numbers = np.array([float(token) for token in match[1].strip(";").split(";")])
        affine = np.diag([-1, -1, 1, 1]) @ numbers[:16].reshape(4, 4)  # from RAS to LPS
        first_voxel, last_voxel = numbers[16:].reshape(3, 2).T  # the extent: first and last voxel on each axis
        if not np.isfinite(numbers).all() or np.linalg.matrix_rank(affine[:3, :3]) < 3:
            raise ValueError
    except ValueError:
        raise make_damage_error(header, "its reference geometry is not valid") from None
    affine[:3, 3] += affine[:3, :3] @ first_voxel
    shape = tuple(int(length) for length in last_voxel - first_voxel + 1)
    return (affine, shape) if (last_voxel >= first_voxel).all() else None


def iter_layers(header: NrrdHeader, placement: Placement, frames: list[int]) -> Iterator[Array]:
    """Yield the layers of frames that the volume covers, aligned with those frames, as integers [L,H,W].

    Raises:
        DataError: the file is damaged, or a value is not an integer.
    """
    height = header.sizes[placement.y]
    width = header.sizes[placement.x]
    check_limits(f"The segmentation {header.file.path}", height, width)
    time_indices = map(placement.frames.index, frames)
    for frame, values in zip(frames, iter_slices(header, placement.time, time_indices), strict=True):
        if placement.plane:
            slice_axis, slice_index = placement.plane
            values = values.take([slice_index], slice_axis)
        if values.dtype.kind == "f" and not np.array_equal(values, np.rint(values)):
            raise DataError(f"Frame {frame} of {header.file.path} holds values that are not integers. Store labels.")
        layers = np.moveaxis(values, (placement.y, placement.x), (-2, -1)).reshape(-1, height, width)
        yield placement.turn.apply(layers)


def iter_labelled_frames(
    header: NrrdHeader, placement: Placement, num_frames: int
) -> Iterator[tuple[int, list[tuple[SlicerSegment, Array]], bool]]:
    """Yield the frames that have manual or predicted segments.

    Yields:
        The frame index; its segments with their masks, bool [H,W]; and whether they are unedited predictions.

    Raises:
        DataError: the file is damaged.
    """
    segment_list = read_segment_list(header)
    tagged_checksums = (segment.tags.get(MODEL_TAG, "").split() for segment in segment_list)
    segment_checksums = [checksums for checksums in tagged_checksums if len(checksums) == num_frames]
    layers = iter_layers(header, placement, [frame for frame in range(num_frames) if frame in placement.frames])
    for frame in range(num_frames):
        masks = []
        if frame in placement.frames:
            masks = list(_iter_segment_masks(header, frame, next(layers), segment_list))
        if segment_checksums:
            # The file was predicted, so every frame is labelled, even an empty one. A frame is unedited if its masks
            # still have the checksums that were stored with the prediction.
            stored_checksums = [checksums[frame] for checksums in segment_checksums if checksums[frame] != "-"]
            current_checksums = [checksum(mask) for _, mask in masks]
            is_unedited = sorted(stored_checksums) == sorted(current_checksums)
            yield frame, masks, is_unedited
        elif masks:
            yield frame, masks, False


def _iter_segment_masks(
    header: NrrdHeader, frame: int, layers: Array, segment_list: Sequence[SlicerSegment]
) -> Iterator[tuple[SlicerSegment, Array]]:
    """Yield the segments that are on a frame, with their pixels. Those of a label map are named as Slicer does."""
    segment_by_label = {(segment.layer, segment.value): segment for segment in segment_list}
    for layer, values in enumerate(layers):
        for value in map(int, np.unique(values[values != 0])):
            if segment_list and (layer, value) not in segment_by_label:
                raise DataError(
                    f"Frame {frame} of {header.file.path} holds the value {value}, which is none of its segments. "
                    "Save it again in 3D Slicer."
                )
            segment = segment_by_label.get((layer, value)) or SlicerSegment(f"Segment_{value}", layer, value, tags={})
            yield segment, values == value


def checksum(mask: Array) -> str:
    """Return the CRC-32 of a segment's mask [H,W], as stored in `MODEL_TAG`; ``-`` for an empty mask."""
    return f"{zlib.crc32(np.packbits(mask).tobytes()):x}" if mask.any() else "-"
