"""Use DICOM Segmentations as masks: find the frame of the clip that each of their layers belongs to.

A *segment* is one labelled structure, such as 2 "Myocardium". A *layer* is one image stored in the Segmentation file:
usually the mask of one segment on one frame. A *frame* always belongs to the clip, and ``geometries`` has the identity
and image plane of each. An *instance* is one DICOM file, identified by its SOP instance UID. A clip that is not DICOM,
such as a converted copy, has the instance id ``""``.

Layers are matched to frames in the first of these ways that is possible:

1. by reference: each layer names its instance, and its frame number in that file (`_match_layers_by_reference`);
2. by image plane, and then by the layer's temporal position (`_match_layers_by_plane`);
3. by image plane, and then in the order in which the layers are stored (the same function).

Functions with a parameter ``notes`` append warnings for the user to that list. Errors contain no file name, since
that may be a patient's name: the caller adds the manifest row or the case.
"""

import functools
from collections.abc import Sequence
from typing import NamedTuple

from medvid.faults import SettingNeededError
from medvid_core.data.cases import Source
from medvid_core.errors import DataError
from medvid_core.remarks import Note
from medvid_standard.datasets.masks.mask_alignment import FrameGeometry, OtherSliceError
from medvid_standard.datasets.masks.masks import MaskPlan
from medvid_standard.formats import dicom_seg
from medvid_standard.formats.dicom_seg import MaskLayer, SegmentationHeader
from medvid_standard.formats.placed_masks import SEGMENTS, SegmentationFrame, SegmentationMasks
from medvid_standard.formats.planes import InPlaneTransform, Plane, find_alignment

_UNREFERENCED_WARNING = (
    "Frames that the DICOM Segmentation does not refer to are unlabelled: set dataset.mask_sparse=true if they were "
    "not annotated, or dataset.mask_empty=absent if they were omitted because they are empty."
)
_IN_ORDER_WARNING = "The DICOM Segmentation does not name its source frames: its frames are paired with them in order."
_UNCHECKED_WARNING = (
    "The clip is not the DICOM file that its Segmentation refers to: it is taken to hold the same frames, in the same "
    "order and orientation."
)


class _Match(NamedTuple):
    """A layer of a Segmentation and the frame of the clip that it annotates, both as indices from 0."""

    layer: int
    frame: int


class _LayerGroup(NamedTuple):
    """The layers of one segment in one image plane, and the clip's frames in that plane, both as indices from 0."""

    layers: list[int]
    frames: tuple[int, ...]


def make_segments_source(
    paths: Sequence[str], geometries: Sequence[FrameGeometry], size: tuple[int, int], mask_plan: MaskPlan
) -> tuple[Source, tuple[int, ...] | None, tuple[Note, ...]]:
    """Match Segmentations to the frames of a clip. `assign_segment_classes` later assigns a class to each segment.

    Args:
        paths: the Segmentation files. Files of other slices are skipped, unless no file is left.
        geometries: one for each frame of the clip.
        size: height and width of the frames.
        mask_plan: the mask settings of the data set.

    Returns:
        The masks; the labelled frames, None for all; and notes on what was assumed.

    Raises:
        DataError: they belong to another clip, do not identify their frames, or have another size.
    """
    layers_by_frame: list[list[SegmentationFrame]] = [[] for _ in geometries]
    notes: list[Note] = []
    slice_errors = []
    for file_index, path in enumerate(paths):
        segmentation = dicom_seg.read_segmentation_header(path)
        try:
            for layer, frame in _match_layers(segmentation, geometries, notes):
                transform = _find_orientation(segmentation, layer, geometries[frame], size, mask_plan.resize)
                layers_by_frame[frame].append(SegmentationFrame(file_index, layer, transform))
        except OtherSliceError as error:
            slice_errors.append(error)
    if len(slice_errors) == len(paths):
        raise slice_errors[0]

    labelled = None
    are_omitted_frames_background = mask_plan.empty_meaning == "absent"
    if not all(layers_by_frame) and not are_omitted_frames_background:
        labelled = tuple(frame for frame, layers in enumerate(layers_by_frame) if layers)
        do_settings_explain_gaps = mask_plan.sparse or mask_plan.empty_meaning
        if not do_settings_explain_gaps:
            notes.append(_UNREFERENCED_WARNING)
    options = SegmentationMasks(tuple(map(tuple, layers_by_frame)), size)
    return Source(reader=SEGMENTS, paths=tuple(paths), options=options), labelled, tuple(dict.fromkeys(notes))


def _match_layers(
    segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry], notes: list[Note]
) -> list[_Match]:
    """Match the layers that belong to the clip: by reference if possible, else by image plane."""
    is_dicom_clip = {image.instance_id for image in geometries} != {""}
    if not is_dicom_clip:  # assume that it is a converted copy of the file that the Segmentation refers to
        notes.append(_UNCHECKED_WARNING)
        if len(segmentation.instances) == 1:
            (instance,) = segmentation.instances
            geometries = [image._replace(instance_id=instance) for image in geometries]
    elif not _may_belong_to(segmentation, geometries):
        raise OtherSliceError(
            "The DICOM Segmentation belongs to another cine or slice: it refers to none of the clip's images. Pair it "
            "with the clip that it was annotated on. If the files were anonymised, both need the same new UIDs."
        )

    if _has_usable_references(segmentation, geometries):
        return _match_layers_by_reference(segmentation, geometries)
    return _match_layers_by_plane(segmentation, geometries, notes)


def _may_belong_to(segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry]) -> bool:
    """Return whether a Segmentation's instances, or else its FrameOfReferenceUID, are compatible with the clip."""
    if segmentation.instances:
        return any(image.instance_id in segmentation.instances for image in geometries)
    clip_coordinates = geometries[0].frame_of_reference
    if not segmentation.frame_of_reference or not clip_coordinates:
        return True
    return segmentation.frame_of_reference == clip_coordinates


def _has_usable_references(segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry]) -> bool:
    """Return whether every layer names its source image, and none leaves open which frame of the clip it means."""
    frame_counts = {image.instance_id: image.frames for image in geometries}
    has_unidentified_frames = "" in frame_counts
    if has_unidentified_frames or not all(layer.sources for layer in segmentation.layers):
        return False
    for layer in segmentation.layers:
        references = [(instance, number) for instance, number in layer.sources if instance in frame_counts]
        lacks_frame_number = any(number is None and frame_counts[instance] > 1 for instance, number in references)
        if len(references) > 1 or lacks_frame_number:
            return False
    return True


def _match_layers_by_reference(segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry]) -> list[_Match]:
    """Match the layers that refer to the clip, by instance and frame number (from 1; None in a single-frame file)."""
    frame_counts = {image.instance_id: image.frames for image in geometries}
    reference_by_layer = {
        index: (instance, number)
        for index, layer in enumerate(segmentation.layers)
        for instance, number in layer.sources
        if instance in frame_counts
    }
    frame_by_reference = {(image.instance_id, image.frame_number): frame for frame, image in enumerate(geometries)}
    matches = []
    for layer, (instance, number) in reference_by_layer.items():
        if number is not None and not 1 <= number <= frame_counts[instance]:
            raise DataError(
                f"The DICOM Segmentation refers to frame {number} of a file whose frames are numbered 1 to "
                f"{frame_counts[instance]}. Pair it with the uncut original, or export it again."
            )
        frame = frame_by_reference.get((instance, number or 1))
        if frame is not None:  # the clip may have only some frames of the file
            matches.append(_Match(layer, frame))
    if not matches:
        raise _make_other_slice_error()
    return matches


def _match_layers_by_plane(
    segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry], notes: list[Note]
) -> list[_Match]:
    """Match layers without usable references to frames: by position, then by temporal position, else in order."""
    layer_groups = _group_layers(segmentation, geometries)
    if not layer_groups:
        raise _make_other_slice_error()
    matches: list[_Match] = []
    for layers, frames in layer_groups:
        time_indices = _read_temporal_positions([segmentation.layers[index] for index in layers], len(frames))
        if time_indices is not None:
            matches += [_Match(layer, frames[time]) for layer, time in zip(layers, time_indices, strict=True)]
        elif len(layers) == len(frames):
            if len(frames) > 1:
                notes.append(_IN_ORDER_WARNING)
            matches += [_Match(layer, frame) for layer, frame in zip(layers, frames, strict=True)]
        elif segmentation.instances and not geometries[0].instance_id:
            raise DataError(
                "The DICOM Segmentation names its frames by their DICOM files, and the clip is a converted copy. "
                "Pair it with the DICOM files that it was annotated on."
            )
        else:
            raise DataError(
                f"The DICOM Segmentation has {len(layers)} frame(s) of a segment for the {len(frames)} of the clip, "
                "and does not say which they belong to (ReferencedFrameNumber). Export it again with references to "
                "its source images."
            )
    return matches


def _group_layers(segmentation: SegmentationHeader, geometries: Sequence[FrameGeometry]) -> list[_LayerGroup]:
    """Group the layers by their segment and by the frames that lie in their plane.

    An unknown plane matches every other. Layers in none of the clip's planes are skipped.
    """
    frames_by_clip_plane: dict[Plane | None, list[int]] = {}
    for frame, image in enumerate(geometries):
        frames_by_clip_plane.setdefault(image.plane, []).append(frame)

    @functools.cache
    def find_frames(layer_plane: Plane | None) -> tuple[int, ...]:
        frames: list[int] = []
        for clip_plane, plane_frames in frames_by_clip_plane.items():
            if not clip_plane or not layer_plane or clip_plane.contains_image(layer_plane, segmentation.size):
                frames += plane_frames
        return tuple(sorted(frames))

    groups: dict[tuple[int, tuple[int, ...]], _LayerGroup] = {}
    for index, layer in enumerate(segmentation.layers):
        frames = find_frames(layer.plane)
        if frames:
            group = groups.setdefault((layer.segment, frames), _LayerGroup(layers=[], frames=frames))
            group.layers.append(index)
    return list(groups.values())


def _read_temporal_positions(layers: Sequence[MaskLayer], num_frames: int) -> list[int] | None:
    """Return each layer's TemporalPositionIndex, counted from 0; None unless each names a different existing frame."""
    positions = [layer.phase - 1 for layer in layers if layer.phase and 0 < layer.phase <= num_frames]
    if len(set(positions)) != len(layers):
        return None
    if positions == [0] and num_frames > 1:  # programs without support for time always write the first position
        return None
    return positions


def _make_other_slice_error() -> OtherSliceError:
    return OtherSliceError(
        "The DICOM Segmentation was annotated on another slice: none of its frames belongs to the clip. Pair it with "
        "the slice that it was annotated on."
    )


def _find_orientation(
    segmentation: SegmentationHeader, layer: int, image: FrameGeometry, size: tuple[int, int], resize: bool
) -> InPlaneTransform:
    """Return the flip or rotation that aligns a layer with its frame; the identity without image planes."""
    plane = segmentation.layers[layer].plane
    if plane is None or image.plane is None:
        is_transposed = segmentation.size == size[::-1]
        if segmentation.size == size or (resize and not is_transposed):
            return InPlaneTransform()
        raise SettingNeededError(
            f"The DICOM Segmentation is {segmentation.size[1]}x{segmentation.size[0]} pixels while its clip is "
            f"{size[1]}x{size[0]}. If both show the same field of view, set dataset.mask_resize=true; otherwise export "
            "it at the size of the frames.",
            "dataset.mask_resize",
        )
    layer_to_frame = image.plane.map_pixels_of(plane)[:2]  # (column, row, 1) of the layer → (column, row) of the frame
    transform = find_alignment(layer_to_frame, segmentation.size, size, trust_header=True)
    if transform is None:
        raise DataError(
            "The DICOM Segmentation is not aligned with the frames that it refers to, according to the position and "
            "orientation in their headers. Export it again with the geometry of the clip."
        )
    return transform
