"""The reader for video files, based on PyAV (FFmpeg). It is frame-accurate, and converts only the requested frames.

Frame ``t`` is the t-th frame in presentation order. The frames of a file are indexed once per process, see
`medvid.media.frame_index`; a requested frame is then decoded from the nearest keyframe before it, or from where the
last read ended. A frame with damaged data raises an error, whereas FFmpeg by itself would conceal the damage.

`medvid_core.data.readers` calls this module's functions by name, as those of any format: `probe`, `read`, `read_raw`
and optional ones such as `read_each` and `frame_pixels`.

A function that takes a path raises a `DataError` if the file is missing, damaged, no video, or without a frame.
"""

import functools
import hashlib
import itertools
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, cast

import numpy as np
from av.container import InputContainer
from av.sidedata.sidedata import SideData, SideDataContainer
from av.video.frame import VideoFrame
from av.video.reformatter import Colorspace, VideoReformatter
from av.video.stream import VideoStream

from medvid.audience import for_commands, name_file
from medvid.media.block_chain import Integrity
from medvid.media.containers import (
    ELEMENTARY_FORMATS,
    check_container_intact,
    count_decoding_threads,
    decode,
    has_several_videos,
    inspect_container,
    make_truncation_error,
    open_video,
    suggest_repair,
    translate_ffmpeg_errors,
)
from medvid.media.cursors import borrow_cursor, close_idle_cursors
from medvid.media.files import HASHED_BLOCK_BYTES, NUM_HASHED_BLOCKS, FileVersion, check_range
from medvid.media.format_quirks import has_guessed_timestamps
from medvid.media.frame_index import list_frames
from medvid.media.frames import MAX_CHROMA_NOISE
from medvid.media.headers import count_frames, read_frame_rate, read_timestamps
from medvid.media.held import get_frame_cache
from medvid.media.timing import attach_times, find_slow_motion_factor, infer_timing
from medvid_core.data.cases import Array, TimeStamps
from medvid_core.data.readers.info import CineInfo, group_positions_by_frame, stack_images
from medvid_core.data.readers.masks import MIN_WHITE, reduce_to_grey
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark

_MAX_PIXEL_ASPECT = 8
"""No device records pixels whose sides differ by more than this factor."""

_MAX_SINGLE_THREAD_PIXELS = 2**20
"""Frames of up to this many pixels are converted by one thread sooner than by several."""

_UNSUPPORTED_MATRICES = frozenset((8, 11, 12, 13, 14, 15, 16, 17))
"""The colour matrices of ITU-T H.273 that FFmpeg cannot convert, such as YCgCo and ICtCp."""
_SUPPORTED_MATRICES = frozenset((0, 1, 2, 4, 5, 6, 7, 9))
_BT2020_CONSTANT_LUMINANCE = 10

_SEVERAL_VIDEOS_NOTE = "The file holds several videos, and the first is read."
_UNFINISHED_NOTE = (
    "The recording was never finished, or other data follow it: the file does not say whether it is truncated or its "
    "end is damaged."
)
_ELEMENTARY_STREAM_NOTE = "The video is a bare stream, without a container that would show whether frames are lost."
_SLOW_MOTION_NOTE = (
    "A tag marks the video as slow motion or time lapse, so its times are those at which the phone took it."
)
_BAD_ASPECT_NOTE = "The video states an impossible shape for its pixels; they are taken to be square."


@dataclass(frozen=True)
class VideoInfo(CineInfo):
    """The metadata of a video file, from its container. If that has no frame count, the frames are decoded once.

    Attributes:
        lossy: whether the codec is lossy.
        exact: whether all 256 grey values survive, as class indices in a mask need. That takes a lossless codec with
            8-bit RGB or grey pixels: the conversion to YUV merges some values.
        slow_motion_factor: the factor by which the file plays slower than it was recorded. ``fps`` and the times are
            corrected for it.
    """

    lossy: bool = True
    exact: bool = False
    slow_motion_factor: float = 1.0


class _Orientation(NamedTuple):
    """How to turn a stored frame upright: transpose it or not, then step along rows and columns (-1 mirrors)."""

    is_transposed: bool = False
    row_step: int = 1
    column_step: int = 1


_QUARTER_TURNS = (
    _Orientation(),
    _Orientation(is_transposed=True, row_step=-1),
    _Orientation(row_step=-1, column_step=-1),
    _Orientation(is_transposed=True, column_step=-1),
)
"""The orientations for rotations by 0, 90, 180 and 270 degrees."""


class _FirstFrame(NamedTuple):
    """The height and width of a video's first frame as stored, and whether they are swapped when it is shown."""

    size: tuple[int, int]
    is_transposed: bool


def probe(path: str) -> VideoInfo:
    """Return the number of frames, their rate or times, and the shape of their pixels.

    Reads only the header and the first packets if they suffice; else lists all packets, or decodes (MPEG streams).
    """
    return _probe(FileVersion.require(path, "video"))


@functools.lru_cache(maxsize=4096)
def _probe(file: FileVersion) -> VideoInfo:
    with open_video(file.path) as (container, stream):
        check_container_intact(container, file.path)
        header_fps = read_frame_rate(stream, file)
        rates = [float(rate) for rate in (header_fps, stream.guessed_rate) if rate]
        lossy = bool(stream.codec_context.codec.lossy)
        exact = not lossy and _has_exact_pixel_format(stream)
        num_frames = count_frames(container, stream, file)
        if not num_frames:
            raise _make_empty_error(file.path)
        stamps = read_timestamps(container, stream, file, num_frames)
        tick_s = float(stream.time_base or 0)
        fps, times_s, timing_notes = infer_timing(stamps, tick_s, rates, container.format.name)
        notes: list[Note] = list(timing_notes)
        pixel_aspect = float(stream.sample_aspect_ratio or 1)
        slow_motion_factor = find_slow_motion_factor(container.metadata, fps, times_s)
        if slow_motion_factor != 1:
            advice = for_commands(" To overrule that, give the column fps in a manifest.")
            notes.append(Remark("doubt", _SLOW_MOTION_NOTE + advice, code="slow_motion"))
        notes += _list_container_notes(container, file.path)
    if not 1 / _MAX_PIXEL_ASPECT <= pixel_aspect <= _MAX_PIXEL_ASPECT:
        notes.append(_BAD_ASPECT_NOTE)
        pixel_aspect = 1.0
    # The aspect ratio refers to the stored frame. Frames are returned upright, so a quarter turn inverts it.
    if pixel_aspect != 1 and _inspect_first_frame(file).is_transposed:
        pixel_aspect = 1 / pixel_aspect
    return VideoInfo(
        num_frames,
        fps and fps * slow_motion_factor,
        times_s=TimeStamps((time_s / slow_motion_factor for time_s in times_s), header_fps),
        slow_motion_factor=slow_motion_factor,
        lossy=lossy,
        exact=exact,
        notes=tuple(notes),
        pixel_aspect=pixel_aspect,
    )


def _has_exact_pixel_format(stream: VideoStream) -> bool:
    """Return whether a stream stores RGB or grey pixels of at most 8 bits, so that no conversion merges values."""
    pixel_format = stream.codec_context.format
    if pixel_format is None:  # as in the raw files of some programs
        return False
    is_grey = len(pixel_format.components) == 1
    return (pixel_format.is_rgb or is_grey) and pixel_format.components[0].bits <= 8


def _list_container_notes(container: InputContainer, path: str) -> list[str]:
    """Return the notes for the user about the structure of a file."""
    notes = []
    if container.format.name in ELEMENTARY_FORMATS:
        notes.append(_ELEMENTARY_STREAM_NOTE)
    if has_several_videos(container):
        notes.append(_SEVERAL_VIDEOS_NOTE + for_commands(" To use another, run 'ffmpeg -i IN -map 0:v:1 -c copy OUT'."))
    if container.format.name != "avi" and inspect_container(container, path) is Integrity.UNFINISHED:
        notes.append(_UNFINISHED_NOTE)
    return notes


@functools.lru_cache(maxsize=4096)
def _inspect_first_frame(file: FileVersion) -> _FirstFrame:
    """Decode the first frame, for its size and orientation."""
    with open_video(file.path) as (container, stream):
        stream.codec_context.thread_type = "NONE"
        for frame in decode(container, stream, file.path):
            return _FirstFrame((frame.height, frame.width), _read_orientation(frame).is_transposed)
    raise _make_empty_error(file.path)


def frame_times(path: str) -> tuple[float, ...]:
    """Return the time stamp of each frame, in seconds from the first; empty if the container lists no usable ones."""
    info = probe(path)
    if info.times_s or info.fps is None:
        return info.times_s
    stamps = list_frames(FileVersion.require(path, "video")).stamps
    with open_video(path) as (container, stream):
        if not container.format.name.startswith(("mov,mp4", "matroska", "avi")):  # other clocks may jump
            return ()
        if stamps and has_guessed_timestamps(container, stream):  # each stamp is the time of the next frame
            stamps = tuple(entry.timestamp for entry in stream.index_entries)
        tick_s = float(stream.time_base) / info.slow_motion_factor if stream.time_base else 0.0
    return tuple((stamp - stamps[0]) * tick_s for stamp in stamps) if tick_s else ()


def _make_empty_error(path: str) -> DataError:
    """Return the error for a file without any frame."""
    return DataError(f"The {name_file('video', path)} holds no frames. {suggest_repair(path)}")


def recording(path: str) -> bytes:
    """Return a hash of the first encoded frames. It identifies a recording, whatever the metadata of its copies."""
    digest = hashlib.sha256()
    with open_video(path) as (container, stream):
        for packet in itertools.islice(container.demux(stream), NUM_HASHED_BLOCKS):
            digest.update(bytes(packet)[:: max(1, packet.size // HASHED_BLOCK_BYTES)])
    return digest.digest()


def size(path: str) -> tuple[int, int]:
    """Return height and width of the first frame, upright."""
    height, width = read(path, [0]).shape[1:3]
    return height, width


def read(path: str, frames: Sequence[int]) -> Array:
    """Read the wanted frames, in any order and with repeats, as uint8 [T,H,W,3]."""
    return stack_images(read_each(path, frames), len(frames))


def read_each(path: str, frames: Sequence[int]) -> Iterator[tuple[list[int], Array]]:
    """Yield each requested frame once, in file order: its positions in ``frames``, and its pixels as uint8 [H,W,3].

    Raises:
        DataError: also if a frame has neither the size that the header states nor that of the first frame.
    """
    positions = group_positions_by_frame(frames)
    if not positions:
        return
    indices = sorted(positions)
    file = FileVersion.require(path, "video")
    reformatter = VideoReformatter()
    shape: tuple[int, ...] | None = None
    frame_cache = get_frame_cache()
    # Choose the cursor for the first frame that is not cached. If all are, only its table is used, so any will do.
    first_decoded = next((index for index in indices if frame_cache.get(file, index) is None), sys.maxsize)
    with translate_ffmpeg_errors(path), borrow_cursor(file, max(0, first_decoded)) as cursor:
        if not cursor.frame_table.frames:
            raise _make_empty_error(path)
        check_range(path, indices, cursor.frame_table.frames)
        header_size = cursor.frame_table.size
        for index in indices:
            if (frame := frame_cache.get(file, index)) is None:
                frame = cursor.frame(index)
                frame_cache.offer(file, index, frame)
            with frame_cache.conversion_lock:
                image = convert_to_upright_rgb(frame, reformatter, f"The {name_file('video', path)}")
            shape = shape or image.shape  # that of the first frame of this read
            if image.shape != shape or not _has_expected_size(frame, header_size, file):
                raise _make_size_change_error(path, index)
            yield positions[index], image


def _has_expected_size(frame: VideoFrame, header_size: tuple[int, int], file: FileVersion) -> bool:
    """Return whether a frame has the size that the header states, or else that of the file's first frame."""
    stored_size = (frame.height, frame.width)
    return stored_size == header_size or stored_size == _inspect_first_frame(file).size


def list_keyframes(path: str) -> Sequence[int]:
    """Return the frames that can be decoded without those before them."""
    return list_frames(FileVersion.require(path, "video")).keyframes or (0,)


def frame_pixels(path: str) -> int:
    """Return the number of pixels of a frame, according to the header."""
    height, width = list_frames(FileVersion.require(path, "video")).size
    return height * width


def read_raw(path: str, frames: Sequence[int]) -> Array:
    """Read the wanted frames as masks, uint8 [T,H,W], or [T,H,W,3] where they are in colour.

    With a lossy codec, nearly black values become black, since the codec leaves faint ghosts of other frames.
    """
    # Each frame is judged by itself, so that the result does not depend on which others are read with it.
    masks = [reduce_to_grey(image, MAX_CHROMA_NOISE) for image in read(path, frames)]
    if any(mask.ndim == 3 for mask in masks):
        masks = [mask if mask.ndim == 3 else np.stack([mask] * 3, axis=-1) for mask in masks]
    images = np.stack(masks) if masks else np.empty((0, 0, 0), np.uint8)
    return np.where(images < MIN_WHITE, np.uint8(0), images) if probe(path).lossy else images


def release() -> None:
    """Close the videos that were read last, in whichever thread."""
    close_idle_cursors()


def probe_fps(path: str) -> float | None:
    """Return the frame rate that `probe` finds; None for a transport stream, which it would decode to its end."""
    with open_video(path) as (container, _):
        return None if container.format.name == "mpegts" else probe(path).fps


def iterate(path: str) -> Iterator[tuple[Array, float | None]]:
    """Yield all frames in order, uint8 [H,W,3], with their times in seconds (None: unknown); none is kept in memory.

    The times are those of `probe`, as in training.

    Raises:
        DataError: at the frame where damage is found or after the last frame in the file.
    """
    reformatter = VideoReformatter()
    num_frames = 0
    shape: tuple[int, ...] | None = None
    timed_frames: Iterator[tuple[VideoFrame, float | None]]
    with open_video(path) as (container, stream):
        frames = decode(container, stream, path)
        rate = stream.average_rate or stream.guessed_rate
        if container.format.name == "mpegts" and rate and stream.time_base:  # `probe` would first decode all of it
            check_container_intact(container, path)
            expected_frames = 0  # unknown, which turns off the check after the loop
            timed_frames = attach_times(frames, float(stream.time_base), float(rate))
        else:
            info = probe(path)
            times = info.times_s or (index / info.fps if info.fps else None for index in range(info.frames))
            expected_frames = info.frames
            timed_frames = zip(frames, times, strict=False)
        for frame, time_s in timed_frames:
            image = convert_to_upright_rgb(frame, reformatter, f"The {name_file('video', path)}")
            shape = shape or image.shape
            if image.shape != shape:
                raise _make_size_change_error(path, num_frames)
            yield image, time_s
            num_frames += 1
    if not num_frames:
        raise _make_empty_error(path)
    if num_frames < expected_frames:
        raise make_truncation_error(path, expected_frames, num_frames)


def convert_to_upright_rgb(frame: VideoFrame, reformatter: VideoReformatter, subject: str) -> Array:
    """Return a decoded frame as uint8 [H,W,3], rotated and mirrored according to its display matrix.

    Args:
        frame: as decoded.
        reformatter: reuse one for all frames, since a new one for each makes the conversion five times slower.
        subject: the beginning of an error message, which names the video.

    Raises:
        DataError: its colours cannot be converted.
    """
    image = _convert_to_rgb(frame, reformatter, subject)
    is_transposed, row_step, column_step = _read_orientation(frame)
    if not is_transposed and column_step == 1:
        return image[::row_step]
    pixels = image.view("V3")  # one 3-byte item per pixel, so that pixels are copied whole, not channel by channel
    if is_transposed:
        pixels = pixels.swapaxes(0, 1)
    return np.ascontiguousarray(pixels[::row_step, ::column_step]).view(np.uint8)


def _convert_to_rgb(frame: VideoFrame, reformatter: VideoReformatter, subject: str) -> Array:
    """Convert a frame to RGB with its colour matrix. A reserved matrix code means the default; grey needs no matrix."""
    matrix = None
    if frame.colorspace not in _SUPPORTED_MATRICES:
        matrix = Colorspace.BT2020 if frame.colorspace == _BT2020_CONSTANT_LUMINANCE else Colorspace.DEFAULT
    threads = count_decoding_threads() if frame.height * frame.width > _MAX_SINGLE_THREAD_PIXELS else 1
    image = reformatter.reformat(frame, format="rgb24", src_colorspace=matrix, threads=threads).to_ndarray()
    is_yuv = not (frame.format.is_rgb or frame.format.has_palette)
    if frame.colorspace in _UNSUPPORTED_MATRICES and is_yuv and reduce_to_grey(image, MAX_CHROMA_NOISE).ndim == 3:
        raise DataError(
            f"{subject} stores its colours with the matrix number {frame.colorspace} of ITU-T H.273, which FFmpeg "
            "cannot convert. Export it again with the colours of BT.709 or BT.601."
        )
    return image


def _read_orientation(frame: VideoFrame) -> _Orientation:
    """Return how to turn a frame upright, according to its display matrix."""
    try:  # not frame.side_data, whose cycle of references keeps the frame in memory
        side_data = cast("Mapping[str, SideData]", SideDataContainer(frame))  # type: ignore[call-arg]
        matrix = np.frombuffer(bytes(side_data["DISPLAYMATRIX"]), np.int32)
    except KeyError:
        return _Orientation()
    except ValueError:  # PyAV fails on some other side data of this frame; only the rotation is then available
        return _QUARTER_TURNS[round(frame.rotation / 90) % 4]
    right_x, right_y, _, down_x, down_y = matrix[:5].tolist()  # where the stored image's x and y axes point
    is_transposed = abs(right_y) > abs(right_x)
    down = right_y if is_transposed else down_y
    right = down_x if is_transposed else right_x
    return _Orientation(is_transposed, row_step=-1 if down < 0 else 1, column_step=-1 if right < 0 else 1)


def _make_size_change_error(path: str, index: int) -> DataError:
    """Return the error for a frame whose size differs from the first."""
    hint = for_commands(" with 'ffmpeg -i IN -vf scale=WIDTH:HEIGHT OUT.mp4'")
    return DataError(
        f"The {name_file('video', path)} changes its image size at frame {index}. Rescale all frames to one size{hint}."
    )
