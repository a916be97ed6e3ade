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
"""The header field that says where a cropped segmentation begins in the image that it was drawn on, in voxels."""
PARAMETERS = "Segmentation_ConversionParameters"
"""The header field that lists parameters, each as ``name|value|description&``."""
REFERENCE = "Reference image geometry"
"""The name of the parameter that describes the image that the segmentation was drawn on."""
MODEL_TAG = "medvid.ModelLabelled"
"""A tag of predicted segments, which Slicer preserves. It holds each frame's `checksum`, to detect manual edits.

For a segment that the second of three frames lacks: ``Segment0_Tags:=medvid.ModelLabelled:9f3c01aa - 41d7be02``.
"""

_EMPTY_CHECKSUM = "-"
_RAS_TO_LPS = np.diag([-1, -1, 1, 1])


class SlicerSegment(NamedTuple):
    """A structure: the pixels of one value in one layer. Segments that overlap are in different layers."""

    name: str
    layer: int
    value: int
    tags: Mapping[str, str]


class LabelledFrame(NamedTuple):
    """A frame of the clip, with the segments on it and their masks, bool [H,W]."""

    frame: int
    masks: list[tuple[SlicerSegment, Array]]
    is_unedited_prediction: bool


@dataclass(frozen=True)
class Placement:
    """The mapping from the axes of an NRRD volume to the frames of a clip.

    Attributes:
        x: the axis of the file that counts the columns of a slice, before ``turn`` is applied.
        y: the axis that counts its rows.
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

    An axis that is not spatial counts either time or layers. The time axis is:

    1. the last such axis that has index values or the kind ``time``;
    2. else the last such axis, unless it is the only one in a file that lists segments: then it counts layers.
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
    representation = fields.get("Segmentation_SourceRepresentation") or fields.get("Segmentation_MasterRepresentation")
    if representation not in (None, "Binary labelmap"):
        raise DataError(
            f"{header.file.path} holds a {representation}. In 3D Slicer, make the binary labelmap its source."
        )
    non_layer_axes = (*header.spatial_axes, time_axis(header))
    num_layers = int(np.prod([size for axis, size in enumerate(header.sizes) if axis not in non_layer_axes]))
    segments = []
    number = 0
    while f"Segment{number}_ID" in fields:
        segments.append(_read_segment(header, number, num_layers))
        number += 1
    return segments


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
        layer = value = -1  # invalid, which only a file of a single voxel may be
    has_valid_layer = 0 <= layer < num_layers
    is_single_voxel = header.sizes == (1, 1, 1)
    if not has_valid_layer and not is_single_voxel:
        raise make_damage_error(header, f"segment {number} has no valid layer and label value")
    return SlicerSegment(name, layer, value, _parse_tags(fields.get(f"{prefix}Tags", "")))


def _parse_tags(text: str) -> dict[str, str]:
    """Parse the tags of a segment: ``key:value|other key:other value``."""
    tags = {}
    for tag in text.split("|"):
        key, _, value = tag.partition(":")
        tags[key] = value
    return tags


def _unescape(text: str) -> str:
    """Undo the header's escapes: an escaped line break becomes a space, and a doubled backslash a single one."""
    return re.sub(r"\\([n\\])", lambda match: " " if match[1] == "n" else "\\", text)


def read_reference_geometry(header: NrrdHeader) -> tuple[Array, tuple[int, ...]] | None:
    """Return the affine [4,4] from voxels to LPS, and the shape, of the image that was annotated; None if unknown."""
    match = re.search(rf"(?:^|&){REFERENCE}\|(?P<value>[^|&]+)", header.fields.get(PARAMETERS, ""))
    if not match:
        return None
    try:
        affine, extent = _parse_geometry(match["value"])
    except ValueError:
        raise make_damage_error(header, "its reference geometry is not valid") from None
    first_voxel, last_voxel = extent.T
    affine[:3, 3] += affine[:3, :3] @ first_voxel  # so that the extent begins at the voxel (0, 0, 0)
    shape = tuple(int(length) for length in last_voxel - first_voxel + 1)
    is_empty = (last_voxel < first_voxel).any()
    return None if is_empty else (affine, shape)


def _parse_geometry(text: str) -> tuple[Array, Array]:
    """Return the affine [4,4] to LPS, and the extent [3,2]: the first and the last voxel on each axis.

    The text has the 16 numbers of an affine to RAS, and then the extent. For 30 frames of 640 × 480 pixels::

        -1;0;0;0;0;-1;0;0;0;0;1;0;0;0;0;1;0;639;0;479;0;29;

    Raises:
        ValueError: the text is malformed, or the affine is not invertible.
    """
    numbers = np.array([float(token) for token in text.strip(";").split(";")])
    affine = _RAS_TO_LPS @ numbers[:16].reshape(4, 4)
    extent = numbers[16:].reshape(3, 2)
    if not np.isfinite(numbers).all() or np.linalg.matrix_rank(affine[:3, :3]) < 3:
        raise ValueError("the geometry is not finite, or not invertible")
    return affine, extent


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


def iter_labelled_frames(header: NrrdHeader, placement: Placement, num_frames: int) -> Iterator[LabelledFrame]:
    """Yield the frames that have segments; of a file that a model predicted, all frames, even the empty ones.

    Raises:
        DataError: the file is damaged.
    """
    segment_list = read_segment_list(header)
    checksums_by_segment = _read_model_checksums(segment_list, num_frames)
    was_predicted = bool(checksums_by_segment)
    covered_frames = [frame for frame in range(num_frames) if frame in placement.frames]
    layers_of_covered_frames = iter_layers(header, placement, covered_frames)
    for frame in range(num_frames):
        masks = []
        if frame in placement.frames:
            masks = list(_iter_segment_masks(header, frame, next(layers_of_covered_frames), segment_list))
        if was_predicted:
            stored_checksums = [checksums[frame] for checksums in checksums_by_segment]
            yield LabelledFrame(frame, masks, is_unedited_prediction=_have_checksums(masks, stored_checksums))
        elif masks:
            yield LabelledFrame(frame, masks, is_unedited_prediction=False)


def _read_model_checksums(segment_list: Sequence[SlicerSegment], num_frames: int) -> list[list[str]]:
    """Return the checksums in the `MODEL_TAG` of each segment that has one for every frame."""
    checksums_by_segment = (segment.tags.get(MODEL_TAG, "").split() for segment in segment_list)
    return [checksums for checksums in checksums_by_segment if len(checksums) == num_frames]


def _have_checksums(masks: Sequence[tuple[SlicerSegment, Array]], stored_checksums: Sequence[str]) -> bool:
    """Whether the masks of a frame still have the checksums that were stored with the prediction, in any order."""
    expected = [stored for stored in stored_checksums if stored != _EMPTY_CHECKSUM]
    actual = [checksum(mask) for _, mask in masks]
    return sorted(expected) == sorted(actual)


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
    return f"{zlib.crc32(np.packbits(mask).tobytes()):x}" if mask.any() else _EMPTY_CHECKSUM
