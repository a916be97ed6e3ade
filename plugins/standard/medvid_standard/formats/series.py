"""Cines assembled from DICOM frames, as in cardiac MR: one file per frame, or some frames of a multi-frame file.

Data sets call `arrange` to find the cines in some files (by the rules of `medvid_standard.formats.cines`), and `probe`
for the frame rate and spacing of one. `read_series` later reads its pixels.

A source describes a cine in one of three ways. For all, `list_frames_metadata` returns the metadata of each frame.

| the cine | reader | ``paths`` | ``options`` |
| --- | --- | --- | --- |
| one file per frame | `READER` | ``1.dcm, 2.dcm, 3.dcm``, in order of time | none |
| some frames of a file | `READER` | ``a.dcm, a.dcm, a.dcm`` | their indices in it: ``0, 4, 8`` |
| a whole file, in stored order | ``dicom`` | ``a.dcm`` | none |

Reading raises a `DataError` if a file cannot be read, or differs in size from the others.
"""

import itertools
from collections.abc import Hashable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np

from medvid.media.files import check_range
from medvid_core.arrays import Array
from medvid_core.data.cases import Source
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_standard.formats import cines, dicom
from medvid_standard.formats.cines import Cine
from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.series_spacing import add_frame_spacing, discard_spacing, has_changing_spacing
from medvid_standard.formats.series_timing import add_frame_timing

__all__ = ["READER", "is_dicom", "list_frames_metadata"]

READER = f"{__name__}:read_series"
DICOM_READERS = ("dicom", READER)

_MOVING_PLANE_NOTE = (
    "The DICOM file states a frame rate, but each frame lies in another plane, like the slices of a volume."
)


class StoredIndices(tuple[int, ...]):
    """The ``options`` of a source: the number of each frame in its file."""

    __slots__ = ()
    file_format = "dicom"  # see `medvid.cohort.recordings.video_fingerprint`


def is_dicom(source: Source) -> bool:
    """Whether the frames of a source come from DICOM files, directly or from shards that were made of such files."""
    return source.reader in DICOM_READERS or getattr(source.options, "dicom", False)


def list_frames_metadata(source: Source) -> tuple[Frame, ...]:
    """Return file, SOP instance, stored number and plane of each frame of a source with one of `DICOM_READERS`."""
    if source.reader == READER:
        return _select_frames(source.paths, _stored_indices(source))
    return dicom.stored_frames(source.paths[0])


def _stored_indices(source: Source) -> Sequence[int]:
    """Return the index of each frame in its file. Without options, each frame is the first of its own file."""
    return source.options or (0,) * len(source.paths)


def _select_frames(paths: Sequence[str], stored_indices: Sequence[int]) -> tuple[Frame, ...]:
    frames_by_path = {path: dicom.stored_frames(path) for path in set(paths)}
    return tuple(frames_by_path[path][number] for path, number in zip(paths, stored_indices, strict=True))


def arrange(paths: Sequence[Path], pool_all_files: bool = False) -> tuple[list[Cine], list[Path]]:
    """Find the cines in some DICOM files.

    Args:
        paths: the files.
        pool_all_files: search the frames of all files together. By default, a file that holds complete cines is
            searched alone, and only the frames of the remaining files are pooled.

    Returns:
        The cines, including groups of frames that form none (see `Cine.fault`); and the files that cannot be read, or
        whose header does not say how their frames are laid out (`dicom.read_frame_layout`).
    """
    file_cines: list[Cine] = []
    pooled_frames: list[Frame] = []
    other_paths = []
    for path in paths:
        frames = _read_frames_if_possible(path)
        if not frames:
            other_paths.append(path)
            continue
        is_fragment = len(frames) == 1 or frames[0].continued  # a single frame, or a part of a DICOM concatenation
        complete_cines = [] if pool_all_files or is_fragment else _find_cines_in_file(frames)
        if complete_cines:
            file_cines += complete_cines
        else:
            pooled_frames += frames
    return [*file_cines, *cines.arrange(pooled_frames, _hash_pixels)], other_paths


def _read_frames_if_possible(path: Path) -> tuple[Frame, ...]:
    try:
        return dicom.read_frame_layout(str(path))
    except DataError:
        return ()


def arrange_across_folders(frames: Sequence[Frame]) -> list[Cine]:
    """Arrange the frames of a series that lies in several folders; of the copies of a frame, the first is kept.

    The result is empty unless some cine spans several folders, and the order of every such cine is certain.
    """
    unique_frames: dict[Hashable, Frame] = {}
    for frame in frames:
        frame_without_path = replace(frame, path="")  # equal for copies of a frame in different folders
        unique_frames.setdefault(frame_without_path, frame)
    arranged = cines.arrange(unique_frames.values(), _hash_pixels)
    cines_across_folders = [cine for cine in arranged if cine.fault != cines.VOLUME_FAULT and _spans_folders(cine)]
    if not cines_across_folders:
        return []
    return arranged if all(_has_certain_order(cine) for cine in cines_across_folders) else []


def _spans_folders(cine: Cine) -> bool:
    return len({Path(frame.path).parent for frame in cine.frames}) > 1


def _has_certain_order(cine: Cine) -> bool:
    """Whether a cine has no fault, is ordered by time, and has no instance number twice."""
    has_unique_numbers = len({(frame.series, frame.number) for frame in cine.frames}) == len(cine.frames)
    return has_unique_numbers and cine.is_timed and not cine.fault


def _find_cines_in_file(frames: tuple[Frame, ...]) -> list[Cine]:
    """Return the cines of one file. A volume has none, unless it states a frame rate, as a probe's sweep does."""
    arranged = cines.arrange(frames, _hash_pixels)
    is_volume = all(cine.fault in (cines.VOLUME_FAULT, cines.SINGLE_FRAME_FAULT) for cine in arranged)
    if not is_volume:
        return arranged
    try:
        states_frame_rate = bool(dicom.probe(frames[0].path).fps)
    except DataError:
        return []
    if not states_frame_rate:
        return []
    has_moving_plane = len(cines.group_by_plane(frames)) > 1
    return [Cine(frames, notes=(_MOVING_PLANE_NOTE,) if has_moving_plane else ())]


def _hash_pixels(frame: Frame) -> Hashable:
    """Return a value that is equal for frames with equal pixels. An unreadable frame equals no other."""
    try:
        return hash(dicom.read_raw(frame.path, [frame.stored]).tobytes())
    except DataError:
        return frame


def probe(paths: Sequence[Path], stored: Sequence[int] = ()) -> CineInfo:
    """Return the metadata of a cine, given the file of each frame in order, and its index in that file."""
    frame_paths = [str(path) for path in paths]
    file_infos = [dicom.probe(path) for path in dict.fromkeys(frame_paths)]
    frames = _select_frames(frame_paths, stored or (0,) * len(paths))
    unique_notes = dict.fromkeys(note for file_info in file_infos for note in file_info.notes)
    info = replace(file_infos[0], frames=len(frames), notes=tuple(unique_notes))
    if has_changing_spacing(file_infos):  # the depth was changed while recording
        return discard_spacing(add_frame_metadata(info, frames))
    is_subset_of_one_file = len(file_infos) == 1 and len(frames) < file_infos[0].frames
    if is_subset_of_one_file and info.times_s:  # the file's time stamps, one per stored frame, do not fit the cine
        info = replace(info, fps=None, times_s=())
    return add_frame_metadata(info, frames)


def add_frame_metadata(info: CineInfo, frames: Sequence[Frame]) -> CineInfo:
    """Update the info from a cine's first header with the times and spacing of all its frames."""
    if len(frames) < 2:
        return info
    return add_frame_spacing(add_frame_timing(info, frames), frames)


def read_series(source: Source, frames: Sequence[int]) -> Array:
    """Read the requested frames, uint8 [T,H,W,3]; the grey window of the first frame applies to all."""
    if not len(frames):
        return np.empty((0, 0, 0, 3), np.uint8)
    unique_frames = sorted(set(frames))
    check_range("a DICOM cine", unique_frames, len(source.paths))
    image_by_frame = _read_images(source, unique_frames)
    video = _stack([image_by_frame[frame] for frame in frames])
    if source.as_recorded:  # burned-in text is kept
        return video
    burned_in_marks = dicom.find_marks(list(dict.fromkeys(source.paths)))
    return burned_in_marks.black_out(video) if burned_in_marks else video


def _read_images(source: Source, sorted_frames: Sequence[int]) -> dict[int, Array]:
    """Return the image of each of these frames. Consecutive frames of one file are read together."""
    stored_indices = _stored_indices(source)
    window = dicom.find_window(source.paths, stored_indices)
    image_by_frame: dict[int, Array] = {}
    for path, run in itertools.groupby(sorted_frames, key=lambda frame: source.paths[frame]):
        file_frames = list(run)
        file_images = dicom.read_windowed(path, [stored_indices[frame] for frame in file_frames], window)
        image_by_frame.update(zip(file_frames, file_images, strict=True))
    return image_by_frame


def read_values(source: Source, frames: Sequence[int]) -> Array:
    """Read frames of a source with one of `DICOM_READERS` as `dicom.read_values` does, [T,H,W]."""
    metadata = list_frames_metadata(source)
    check_range("a DICOM cine", sorted(frames), len(metadata))
    return _stack([dicom.read_values(metadata[frame].path, metadata[frame].stored) for frame in frames])


def _stack(images: Sequence[Array]) -> Array:
    if len({image.shape for image in images}) > 1:
        raise DataError("The DICOM files of the cine differ in size. Remove those that do not belong.")
    return np.stack(images)
