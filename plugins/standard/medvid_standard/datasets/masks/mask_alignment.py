"""Align a NIfTI mask with the frames of a clip, by their positions in patient coordinates.

A NIfTI mask has the axes (x, y, slice, time), and its affine may rotate or flip it relative to the clip, which is often
DICOM. `align_nifti_mask` finds the slice and time that each frame shows, and the rotation or flip (an
`InPlaneTransform`) between them. For a cine of three frames that lies in slice 4 of its mask, these are (4, 0), (4, 1)
and (4, 2).

If the mask or the clip has no position, the mask is used as it is stored, with a warning. A header *is default* if it
holds only what a converter writes when the position is unknown.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from medvid.faults import SettingNeededError
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark
from medvid_standard.formats import dicom, nifti, series
from medvid_standard.formats.planes import (
    SAME_SLICE_MM,
    InPlaneTransform,
    Plane,
    build_plane,
    find_alignment,
    max_distance_from_plane,
)

_NO_POSITION_WARNING = (
    "The NIfTI mask or its clip gives no position in the patient, so the mask's orientation is assumed: x runs right "
    "and y down, from the top left pixel. Look at the masks on the page of data check."
)
SINGLE_PHASE_ADVICE = (
    "For NIfTI masks of one phase each, name each file after its frame, as in frame12_gt.nii.gz, give their folder or "
    "a pattern such as frame*_gt.nii.gz, and set dataset.mask_sparse=true."
)
_MIRRORED_WARNING = Remark(
    "guess",
    "The clip gives no position in the patient, and the affine of its NIfTI mask is mirrored or rotated, as after "
    "dcm2niix: the mask is used as it is stored, and may be upside down. Save it as the frames are shown, with the "
    "identity as its affine.",
)


class OtherSliceError(DataError):
    """Masks lie on another slice than their clip."""


class FrameGeometry(NamedTuple):
    """The identity and position of one frame, from the header of its file.

    Attributes:
        instance_id: pseudonym of its SOP instance; empty unless it is DICOM.
        frame_number: its number in the file, from 1.
        frames: the number of frames in the file.
        frame_of_reference: pseudonym of its frame of reference; empty if unknown.
        plane: its image plane in patient coordinates; None if unknown.
    """

    instance_id: str
    frame_number: int
    frames: int
    frame_of_reference: str
    plane: Plane | None


class MaskAlignment(NamedTuple):
    """The alignment of a mask volume with a clip, see `medvid_standard.formats.placed_masks.MaskStack`.

    Attributes:
        slice_time_indices: the (slice, time) indices in the volume for each frame.
        depth_axis: the axis of the volume that is perpendicular to the frames.
        turn: the flip or rotation from a slice to a frame.
        notes: warnings about what was assumed.
    """

    slice_time_indices: tuple[tuple[int, int], ...]
    depth_axis: int = 2
    turn: InPlaneTransform = InPlaneTransform()
    notes: tuple[Note, ...] = ()


def read_frame_geometry(video: Source, num_frames: int) -> list[FrameGeometry]:
    """Return the geometry of each frame of a clip: its identity and plane for DICOM, its plane for NIfTI.

    Raises:
        DataError: a file cannot be read.
    """
    if video.reader in series.DICOM_READERS:
        counts = {path: len(dicom.stored_frames(path)) for path in set(video.paths)}
        return [
            FrameGeometry(
                instance_id=frame.instance,
                frame_number=frame.stored + 1,
                frames=counts[frame.path],
                frame_of_reference=frame.reference,
                plane=build_plane(frame.position, frame.orientation, frame.spacing),
            )
            for frame in series.list_frames_metadata(video)
        ]
    plane = _read_nifti_plane(video)
    return [
        FrameGeometry(instance_id="", frame_number=frame + 1, frames=num_frames, frame_of_reference="", plane=plane)
        for frame in range(num_frames)
    ]


def _read_nifti_plane(video: Source) -> Plane | None:
    """Return the image plane of a clip; None unless it is a NIfTI file with a position."""
    if video.reader not in ("nifti", nifti.SLICE_READER):
        return None
    layout = nifti.read_geometry(video.paths[0])
    if layout.is_default:
        return None
    x_step, y_step, slice_step, volume_origin = layout.affines[0][:3].T
    slice_index = video.options[0] if video.options else 0  # `nifti.SLICE_READER` reads one slice of a stack
    origin = volume_origin + slice_step * slice_index
    return Plane(tuple(origin.tolist()), tuple(x_step.tolist()), tuple(y_step.tolist()))


def align_with_stack(path: str, video: Source, times: int) -> MaskAlignment | None:
    """Align a mask voxel to voxel if it has the shape of the clip's NIfTI stack, and one of them has no position."""
    if video.reader != nifti.SLICE_READER:
        return None
    mask = nifti.read_geometry(path)
    stack = nifti.read_geometry(video.paths[0])
    has_stack_shape = mask.shape == (*stack.shape[:3], times)
    if not has_stack_shape or not (mask.is_default or stack.is_default):
        return None
    slice_index = video.options[0]
    return MaskAlignment(tuple((slice_index, time) for time in range(times)))


def align_nifti_mask(path: str, geometries: Sequence[FrameGeometry], size: tuple[int, int]) -> MaskAlignment:
    """Find the slice and the time of each frame in a NIfTI mask.

    Args:
        path: the mask.
        geometries: the frames of the clip.
        size: their height and width.

    Raises:
        DataError: the mask lies elsewhere, has another number of frames, or its header is ambiguous.
    """
    layout = nifti.read_geometry(path)
    if not all(image.plane for image in geometries):
        return _align_as_stored(path, layout, geometries, size)

    alignments: list[MaskAlignment] = []
    errors: list[DataError] = []
    for affine in layout.affines:  # a header may have two, the qform and the sform; one that fits suffices
        try:
            alignments.append(_align_by_position(path, affine, layout.shape, geometries, size))
        except DataError as error:
            errors.append(error)
    if len(set(alignments)) > 1:
        raise DataError(
            f"The orientation of the mask {path} is ambiguous: its qform and sform contradict each other, and programs "
            "differ in which they follow. Save it with one affine in both forms."
        )

    if layout.is_default:  # such a header is no evidence for a flip or rotation, or for a misplaced mask
        if alignments and alignments[0].turn == InPlaneTransform():
            return alignments[0]
        return _align_as_stored(path, layout, geometries, size)
    if alignments:
        return alignments[0]
    if errors:
        raise errors[0]
    return _align_as_stored(path, layout, geometries, size)


def _align_as_stored(
    path: str, layout: nifti.NiftiGeometry, geometries: Sequence[FrameGeometry], size: tuple[int, int]
) -> MaskAlignment:
    """Align a mask with the frames pixel to pixel, without using positions."""
    slices, times = layout.shape[2:]
    time_first_shapes = ((len(geometries), *size), (len(geometries), *size[::-1]))
    has_time_as_first_axis = layout.shape[:3] in time_first_shapes and slices != len(geometries) and times == 1
    if has_time_as_first_axis:
        raise DataError(
            f"The mask {path} has the shape {layout.shape[:3]}, with time as its first axis. NIfTI has the axes (x, y, "
            f"time): transpose the array to {(size[1], size[0], len(geometries))} and save it again."
        )
    if slices > 1 and times > 1:
        raise DataError(
            f"The mask {path} holds {slices} slices, and it or its clip gives no position in the patient that would "
            "choose one. Save the mask of each slice as a file of axes (x, y, time)."
        )
    indices = _match_time_points(path, slices * times, geometries)
    has_time_axis = times > 1  # otherwise the slices stand for time
    slice_time_indices = tuple((0, index) if has_time_axis else (index, 0) for index in indices)
    is_mirrored = bool(layout.affines) and not _is_upright(layout.affines[0])
    return MaskAlignment(slice_time_indices, notes=(_MIRRORED_WARNING if is_mirrored else _NO_POSITION_WARNING,))


def _is_upright(affine: Array) -> bool:
    """Return whether an affine neither mirrors nor swaps x and y."""
    return bool(affine[0, 0] * affine[1, 1] > abs(affine[0, 1] * affine[1, 0]))


def _match_time_points(path: str, num_masks: int, geometries: Sequence[FrameGeometry]) -> list[int]:
    """Return the mask index of each frame. There is one mask per frame of the clip, or per frame of its whole file."""
    if num_masks == len(geometries):
        return list(range(num_masks))
    is_from_one_file = len({image.instance_id for image in geometries}) == 1
    if num_masks == geometries[0].frames and is_from_one_file:
        return [image.frame_number - 1 for image in geometries]
    raise SettingNeededError(
        f"{path}: {num_masks} masks do not match the {len(geometries)} frames of their clip, and a NIfTI file does not "
        "say which frames they belong to. Give one mask per frame; if only some are annotated, leave the others empty "
        f"and set dataset.mask_sparse=true. {SINGLE_PHASE_ADVICE}",
        "dataset.mask_sparse",
    )


def _align_by_position(
    path: str, affine: Array, shape: Sequence[int], geometries: Sequence[FrameGeometry], size: tuple[int, int]
) -> MaskAlignment:
    """Align a mask by one of its affines: find the slice in each frame's plane, and then the time points.

    | the mask's axes      | the clip                | (slice, time) of three frames |
    | -------------------- | ----------------------- | ----------------------------- |
    | (x, y, slice, time)  | a cine in slice 4       | (4, 0), (4, 1), (4, 2)        |
    | (x, y, slice)        | a sweep through slices  | (0, 0), (1, 0), (2, 0)        |
    | (x, y, time)         | a cine in slice 0       | (0, 0), (1, 0), (2, 0)        |
    """
    planes = [image.plane for image in geometries if image.plane]
    voxel_to_pixel = planes[0].to_pixels() @ affine  # from voxel indices to (column, row, mm from the plane)
    # The axis that counts slices is the one most nearly perpendicular to the image plane.
    depth_axis = int(np.argmax(np.abs(voxel_to_pixel[2, :3]) / np.linalg.norm(affine[:3, :3], axis=0)))
    slices = shape[depth_axis]
    times = shape[3]
    slice_by_plane = {
        plane: _find_slice(path, plane.to_pixels() @ affine, shape, depth_axis, size) for plane in dict.fromkeys(planes)
    }
    turns = {turn for _, turn in slice_by_plane.values()}
    if len(turns) > 1:
        raise _make_misalignment_error(path)
    slice_indices = [slice_by_plane[plane][0] for plane in planes]
    turn = turns.pop()
    if times > 1:
        time_indices = _match_time_points(path, times, geometries)
        return MaskAlignment(tuple(zip(slice_indices, time_indices, strict=True)), depth_axis, turn)
    if len(set(slice_indices)) == len(geometries):  # a sweep, or a single frame
        return MaskAlignment(tuple((number, 0) for number in slice_indices), depth_axis, turn)
    # Otherwise the slices must stand for time, starting from the first or the last, which lies in the clip's plane.
    first_slice = slice_indices[0]
    if len(set(slice_indices)) > 1 or first_slice not in (0, slices - 1):
        raise DataError(
            f"The mask {path} is a stack of {slices} slices at one time, and does not say which frame of the cine that "
            f"is. {SINGLE_PHASE_ADVICE}"
        )
    time_indices = _match_time_points(path, slices, geometries)
    slices_in_time_order = [abs(first_slice - time) for time in time_indices]  # 0, 1, 2, … or from the last one down
    return MaskAlignment(tuple((index, 0) for index in slices_in_time_order), depth_axis, turn)


def _find_slice(
    path: str, to_pixels: Array, shape: Sequence[int], depth_axis: int, size: tuple[int, int]
) -> tuple[int, InPlaneTransform]:
    """Return the index of a volume's slice in an image plane, and the flip or rotation onto the frame there.

    ``to_pixels`` is the affine from voxel indices to (column, row, mm from the plane).
    """
    x, y = (axis for axis in range(3) if axis != depth_axis)
    slice_size = (shape[y], shape[x])
    to_depth = to_pixels[2]  # from (voxel indices, 1) to the signed distance from the plane, in mm
    slice_spacing_mm = float(to_depth[depth_axis])

    # Choose the slice whose centre is nearest to the plane. `centre_depth_mm` is that of slice 0.
    centre_depth_mm = to_depth[3] + to_depth[x] * (shape[x] - 1) / 2 + to_depth[y] * (shape[y] - 1) / 2
    slice_index = min(max(round(-centre_depth_mm / slice_spacing_mm), 0), shape[depth_axis] - 1)
    slice_origin = to_pixels[:3, 3] + slice_index * to_pixels[:3, depth_axis]
    slice_affine = np.column_stack([to_pixels[:3, x], to_pixels[:3, y], slice_origin])

    # Check that this slice lies in the plane, and covers the frame.
    turn = find_alignment(slice_affine[:2], slice_size, size)
    tolerance_mm = max(SAME_SLICE_MM, abs(slice_spacing_mm) / 4)
    centre_distance_mm = abs(centre_depth_mm + slice_index * slice_spacing_mm)
    largest_distance_mm = max_distance_from_plane(slice_affine[2], slice_size)
    is_parallel = largest_distance_mm < centre_distance_mm + tolerance_mm
    if centre_distance_mm > tolerance_mm and is_parallel:
        raise OtherSliceError(
            f"The mask {path} lies on another slice, {centre_distance_mm:.3g} mm from its clip, by its affine and the "
            "position in the clip's header. Pair it with the slice that it was annotated on."
        )
    if turn is None or largest_distance_mm > tolerance_mm:
        raise _make_misalignment_error(path)
    return slice_index, turn


def _make_misalignment_error(path: str) -> DataError:
    return DataError(
        f"The mask {path} does not lie where its clip does, by its affine and the position and orientation in the "
        "clip's header. If it was annotated on the frames as displayed, with the first row at the top, save it with "
        "the identity as its affine; otherwise resample it to the clip."
    )
