"""Cines assembled from DICOM frames, as in cardiac MR: one file per frame, or some frames of a multi-frame file.

Data sets call `arrange` to find the cines in some files (by the rules of `medvid_standard.formats.cines`), and `probe`
for the frame rate and spacing of one. `read_series` later reads its pixels.

A source with the reader `READER` has one path for each frame, in order of time. If its files hold several frames,
``options`` gives the index of each in its file. A file that is one cine in stored order has the reader ``dicom``.
For both, `list_frames_metadata` returns the metadata of each frame.

Reading raises a `DataError` if a file cannot be read, or differs in size from the others.
"""

import itertools
import math
import statistics
from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from medvid.media.files import check_range
from medvid_core.arrays import Array
from medvid_core.data.cases import Source, TimeStamps, is_same_scale
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_standard.formats import cines, dicom
from medvid_standard.formats.cines import Cine
from medvid_standard.formats.dicom_frames import Frame
from medvid_standard.formats.dicom_header import timing_from_intervals

__all__ = ["READER", "is_dicom", "list_frames_metadata"]

READER = f"{__name__}:read_series"
DICOM_READERS = ("dicom", READER)

_ROUNDING_MS = 2.5  # scanners round trigger times to this
_MOVES = "the DICOM file states a frame rate, but each frame lies in another plane, like the slices of a volume"
_RATES = "the trigger times and the header's frame rate disagree: the trigger times are used"
_SPACINGS = "the frames differ in PixelSpacing or in the scale of their regions, so no spacing is used"


class StoredIndices(tuple[int, ...]):
    """The ``options`` of a source: the number of each frame in its file."""

    __slots__ = ()
    file_format = "dicom"  # see `medvid.cohort.recordings.video_fingerprint`


def is_dicom(source: Source) -> bool:
    """Whether the frames of a source come from DICOM files, directly or by way of shards."""
    return source.reader in DICOM_READERS or getattr(source.options, "dicom", False)


def list_frames_metadata(source: Source) -> tuple[Frame, ...]:
    """Return file, SOP instance, stored number and plane of each frame of a source with one of `DICOM_READERS`."""
    return (
        _select_frames(source.paths, _stored_indices(source))
        if source.reader == READER
        else dicom.stored_frames(source.paths[0])
    )


def _stored_indices(source: Source) -> Sequence[int]:
    return source.options or (0,) * len(source.paths)


def _select_frames(paths: Sequence[str], stored: Sequence[int]) -> tuple[Frame, ...]:
    files = {path: dicom.stored_frames(path) for path in set(paths)}
    return tuple(files[path][number] for path, number in zip(paths, stored, strict=True))


def arrange(paths: Sequence[Path], together: bool = False) -> tuple[list[Cine], list[Path]]:
    """Find the cines in some DICOM files.

    Args:
        paths: the files.
        together: pool the frames of all files, and label the cines jointly. Otherwise a file that holds complete cines
            is arranged alone, and only files with one frame, one volume or part of a concatenation are pooled.

    Returns:
        The cines, including groups of frames that form none (see `Cine.fault`); and the files that cannot be read, or
        for which `dicom.read_frame_layout` is empty.
    """
    file_cines: list[Cine] = []
    pooled_frames: list[Frame] = []
    other_paths = []
    for path in paths:
        try:
            frames = dicom.read_frame_layout(str(path))
        except DataError:
            frames = ()
        if not frames:
            other_paths.append(path)
        elif together or len(frames) == 1 or frames[0].continued:
            pooled_frames += frames
        elif cines_in_file := _cines_of_file(frames):
            file_cines += cines_in_file
        else:
            pooled_frames += frames
    return [*file_cines, *cines.arrange(pooled_frames, _hash_pixels)], other_paths


def arrange_across_folders(frames: Sequence[Frame]) -> list[Cine]:
    """Arrange the frames of a series that lies in several folders; nothing unless a cine clearly spans some of them.

    "Clearly" means that every cine with frames from several folders is free of faults, is `Cine.timed`, and has no
    instance number twice.

    Of the copies of a frame, the first is kept.
    """
    unique_frames: dict[Hashable, Frame] = {}
    for frame in frames:
        unique_frames.setdefault(replace(frame, path=""), frame)
    arranged = cines.arrange(unique_frames.values(), _hash_pixels)
    spanning = [
        cine
        for cine in arranged
        if cine.fault != cines.VOLUME and len({Path(frame.path).parent for frame in cine.frames}) > 1
    ]
    has_unique_numbers = all(
        len({(frame.series, frame.number) for frame in cine.frames}) == len(cine.frames) for cine in spanning
    )
    return (
        arranged if spanning and has_unique_numbers and all(cine.timed and not cine.fault for cine in spanning) else []
    )


def _cines_of_file(frames: tuple[Frame, ...]) -> list[Cine]:
    """Return the cines of a file; none if it holds one frame of each slice, and no frame rate makes that a video."""
    arranged = cines.arrange(frames, _hash_pixels)
    if any(cine.fault not in (cines.VOLUME, cines.SINGLE) for cine in arranged):
        return arranged
    with suppress(DataError):
        if dicom.probe(frames[0].path).fps:  # such as a sweep with a tracked probe
            return [Cine(frames, notes=(_MOVES,) if len(cines.group_by_plane(frames)) > 1 else ())]
    return []


def _hash_pixels(frame: Frame) -> Hashable:
    """Return a value that is equal for frames with equal pixels. An unreadable frame equals no other."""
    try:
        return hash(dicom.read_raw(frame.path, [frame.stored]).tobytes())
    except DataError:
        return frame


def probe(paths: Sequence[Path], stored: Sequence[int] = ()) -> CineInfo:
    """Return the metadata of a cine, given the file of each frame in order, and its index in that file."""
    infos = [dicom.probe(path) for path in dict.fromkeys(map(str, paths))]
    frames = _select_frames(list(map(str, paths)), stored or (0,) * len(paths))
    notes = dict.fromkeys(note for file_info in infos for note in file_info.notes)
    info = replace(infos[0], frames=len(frames), notes=tuple(notes))
    scales_by_file = [scales for scales in map(_list_scales, infos) if scales]
    for scale in itertools.chain.from_iterable(scales_by_file):
        if not any(is_same_scale(scale, first_scale) for first_scale in scales_by_file[0]):
            return _drop_scale(add_frame_metadata(info, frames))  # the depth was changed while recording
    # The cine is only a part of one multi-frame file, so the file's time stamps, one per stored frame, do not fit it.
    if len(infos) == 1 and len(frames) < infos[0].frames and info.times_s:
        info = replace(info, fps=None, times_s=())
    return add_frame_metadata(info, frames)


def _list_scales(info: CineInfo) -> list[tuple[float, float]]:
    """Return the pixel spacing of a file; if it has no single one, that of each calibrated ultrasound region."""
    return [info.spacing] if info.spacing else [region[4:] for region in info.regions if region[4]]


def _drop_scale(info: CineInfo) -> CineInfo:
    notes = tuple(dict.fromkeys((*info.notes, _SPACINGS)))
    return replace(info, spacing=None, regions=(), has_changing_scale=True, notes=notes)


def add_frame_metadata(info: CineInfo, frames: Sequence[Frame]) -> CineInfo:
    """Update the info from a cine's first header with the times and spacing of all its frames."""
    if len(frames) < 2:
        return info
    timing = _timing_from_frames(frames, info.fps)
    fps, times_s = timing or (info.fps, info.times_s)
    warnings = (_RATES,) if fps and info.fps and not _rates_agree(fps, info.fps) else ()
    is_playback = info.has_playback_rate and not timing
    info = replace(info, fps=fps, times_s=times_s, has_playback_rate=is_playback, notes=(*info.notes, *warnings))
    first = frames[0].spacing
    if not all(frame.spacing and min(frame.spacing) > 0 for frame in frames):
        return info
    if any(not math.isclose(a, b, rel_tol=1e-3) for frame in frames for a, b in zip(first, frame.spacing, strict=True)):
        return _drop_scale(info)
    is_default = info.modality == "US" and tuple(first) == (1, 1)
    # Use the cine's PixelSpacing only if the info's spacing came from that element too, not from ultrasound regions.
    if info.spacing == dicom.read_frame_layout(frames[0].path)[0].spacing and not is_default:
        return replace(info, spacing=(first[0], first[1]), pixel_aspect=first[1] / first[0])
    return info


def _timing_from_frames(frames: Sequence[Frame], header_fps: float | None) -> tuple[float, tuple[float, ...]] | None:
    """Return the frame rate and the frame times, from trigger times or else from acquisition times.

    None means that the header's timing stays: neither kind of time rises from frame to frame, or a multi-frame file
    states a frame rate that its trigger times do not contradict. Acquisition times never replace a stated rate.
    """
    several_files = frames[0].path != frames[1].path
    intervals_ms = _positive_intervals([frame.trigger_ms for frame in frames])
    if (
        header_fps
        and not several_files
        and (not intervals_ms or _rates_agree(1000 / statistics.mean(intervals_ms), header_fps))
    ):
        return None
    # One file for each frame. These times are not returned as `TimeStamps`, which a data set's fingerprint omits,
    # because the fingerprints in stored runs include them.
    if intervals_ms and several_files and not frames[0].stored:
        return timing_from_intervals(intervals_ms)
    if not intervals_ms and not header_fps:
        intervals_ms = [1000 * step for step in _positive_intervals(cines.acquisition_times(frames))]
    if not intervals_ms:
        return None
    # Intervals that differ only by the scanner's rounding mean a constant frame rate, which needs no time stamps.
    if max(intervals_ms) - min(intervals_ms) <= min(_ROUNDING_MS + 1e-6, 0.15 * statistics.mean(intervals_ms)):
        return 1000 / statistics.mean(intervals_ms), TimeStamps((), header_fps)
    fps, times_s = timing_from_intervals(intervals_ms)
    return fps, TimeStamps(times_s, header_fps)


def _rates_agree(fps: float, other_fps: float) -> bool:
    return math.isclose(fps, other_fps, rel_tol=0.1)


def _positive_intervals(times: Sequence[float | None]) -> list[float]:
    """Return the intervals between consecutive times; empty if a time is unknown or an interval is not positive."""
    known_times = [time for time in times if time is not None]
    steps = [later - earlier for earlier, later in itertools.pairwise(known_times)]
    return steps if len(known_times) == len(times) and min(steps, default=0) > 0 else []


def read_series(source: Source, frames: Sequence[int]) -> Array:
    """Read the requested frames, uint8 [T,H,W,3]; the grey window of the first frame applies to all."""
    if not len(frames):
        return np.empty((0, 0, 0, 3), np.uint8)
    stored = _stored_indices(source)
    unique_frames = sorted(set(frames))
    check_range("a DICOM cine", unique_frames, len(source.paths))
    window = dicom.find_window(source.paths, stored)
    images: dict[int, Array] = {}
    for path, run in itertools.groupby(unique_frames, source.paths.__getitem__):
        file_frames = list(run)
        file_images = dicom.read_windowed(path, [stored[frame] for frame in file_frames], window)
        images.update(zip(file_frames, file_images, strict=True))
    video = _stack([images[frame] for frame in frames])
    marks = None if source.as_recorded else dicom.find_marks(list(dict.fromkeys(source.paths)))
    return marks.black_out(video) if marks else video


def read_values(source: Source, frames: Sequence[int]) -> Array:
    """Read frames of a source with one of `DICOM_READERS` as `dicom.read_values` does, [T,H,W]."""
    stored = list_frames_metadata(source)
    check_range("a DICOM cine", sorted(frames), len(stored))
    return _stack([dicom.read_values(stored[frame].path, stored[frame].stored) for frame in frames])


def _stack(images: Sequence[Array]) -> Array:
    if len({image.shape for image in images}) > 1:
        raise DataError("The DICOM files of the cine differ in size. Remove those that do not belong.")
    return np.stack(images)
