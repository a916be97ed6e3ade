"""The reader for video files, based on PyAV (FFmpeg). It is frame-accurate, and converts only the requested frames.

Frame ``t`` is the t-th frame in presentation order. The frames of a file are indexed once per process (`list_frames`).
A *cursor* is an open decoder at some position in a file. It decodes a requested frame from the nearest keyframe before
it, or from where the last read ended. A frame with damaged data raises an error, whereas FFmpeg by itself would conceal
the damage.

`medvid_core.data.readers` calls this module's functions by name, as those of any format: `probe`, `read`, `read_raw`
and optional ones such as `read_each` and `frame_pixels`.

A function that takes a path raises a `DataError` if the file is missing, damaged, no video, or without a frame.
"""

import hashlib
import itertools
import sys
from collections.abc import Iterable, Iterator, Sequence

import numpy as np
from av.container import InputContainer
from av.video.frame import VideoFrame
from av.video.reformatter import VideoReformatter
from av.video.stream import VideoStream

from medvid.audience import for_commands, name_file
from medvid.media.containers import (
    check_container_intact,
    decode,
    make_truncation_error,
    open_video,
    translate_ffmpeg_errors,
)
from medvid.media.cursors import borrow_cursor, close_idle_cursors
from medvid.media.files import HASHED_BLOCK_BYTES, NUM_HASHED_BLOCKS, FileVersion, check_range
from medvid.media.format_quirks import has_guessed_timestamps
from medvid.media.frame_conversion import convert_to_upright_rgb
from medvid.media.frame_index import list_frames
from medvid.media.frames import MAX_CHROMA_NOISE
from medvid.media.held import get_frame_cache
from medvid.media.timing import attach_times
from medvid.media.video_info import VideoInfo, inspect_first_frame, make_empty_error, read_video_info
from medvid_core.data.cases import Array
from medvid_core.data.readers.info import group_positions_by_frame, stack_images
from medvid_core.data.readers.masks import MIN_WHITE, reduce_to_grey
from medvid_core.errors import DataError


def probe(path: str) -> VideoInfo:
    """Return the number of frames, their rate or times, and the shape of their pixels.

    Reads only the header and the first packets if they suffice; else lists all packets, or decodes (MPEG streams).
    """
    return read_video_info(FileVersion.require(path, "video"))


def frame_times(path: str) -> tuple[float, ...]:
    """Return the time stamp of each frame, in seconds from the first; empty if the container lists no usable ones."""
    info = probe(path)
    has_constant_rate = not info.times_s and info.fps is not None
    if not has_constant_rate:
        return info.times_s
    # For a constant rate, `probe` keeps no times, so they are read here.
    stamps = list_frames(FileVersion.require(path, "video")).stamps
    with open_video(path) as (container, stream):
        if not container.format.name.startswith(("mov,mp4", "matroska", "avi")):  # other clocks may jump
            return ()
        if stamps and has_guessed_timestamps(container, stream):
            # FFmpeg's guess for a frame is the time of the next one, so the container's own index is used.
            stamps = tuple(entry.timestamp for entry in stream.index_entries)
        tick_s = float(stream.time_base) / info.slow_motion_factor if stream.time_base else 0.0
    return tuple((stamp - stamps[0]) * tick_s for stamp in stamps) if tick_s else ()


def recording(path: str) -> bytes:
    """Return a hash of the first encoded frames. It identifies a recording, whatever the metadata of its copies."""
    digest = hashlib.sha256()
    with open_video(path) as (container, stream):
        for packet in itertools.islice(container.demux(stream), NUM_HASHED_BLOCKS):
            stride = max(1, packet.size // HASHED_BLOCK_BYTES)  # a large packet is subsampled
            digest.update(bytes(packet)[::stride])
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
    first_shape: tuple[int, ...] | None = None
    frame_cache = get_frame_cache()
    uncached_indices = (index for index in indices if frame_cache.get(file, index) is None)
    # If all frames are cached, the cursor only supplies the number and size of the frames, so any position will do.
    first_to_decode = max(0, next(uncached_indices, sys.maxsize))  # a negative index is rejected below
    with translate_ffmpeg_errors(path), borrow_cursor(file, first_to_decode) as cursor:
        num_frames = cursor.frame_table.frames
        if not num_frames:
            raise make_empty_error(path)
        check_range(path, indices, num_frames)
        header_size = cursor.frame_table.size
        for index in indices:
            frame = frame_cache.get(file, index)
            if frame is None:
                frame = cursor.frame(index)
                frame_cache.offer(file, index, frame)
            with frame_cache.conversion_lock:
                image = convert_to_upright_rgb(frame, reformatter, f"The {name_file('video', path)}")
            first_shape = first_shape or image.shape
            if image.shape != first_shape or not _has_expected_size(frame, header_size, file):
                raise _make_size_change_error(path, index)
            yield positions[index], image


def _has_expected_size(frame: VideoFrame, header_size: tuple[int, int], file: FileVersion) -> bool:
    """Return whether a frame has the size that the header states, or else that of the file's first frame."""
    stored_size = (frame.height, frame.width)
    return stored_size == header_size or stored_size == inspect_first_frame(file).size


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
    first_shape: tuple[int, ...] | None = None
    with open_video(path) as (container, stream):
        timed_frames, min_frames = _decode_with_times(container, stream, path)
        for frame, time_s in timed_frames:
            image = convert_to_upright_rgb(frame, reformatter, f"The {name_file('video', path)}")
            first_shape = first_shape or image.shape
            if image.shape != first_shape:
                raise _make_size_change_error(path, num_frames)
            yield image, time_s
            num_frames += 1
    if not num_frames:
        raise make_empty_error(path)
    if num_frames < min_frames:
        raise make_truncation_error(path, min_frames, num_frames)


def _decode_with_times(
    container: InputContainer, stream: VideoStream, path: str
) -> tuple[Iterator[tuple[VideoFrame, float | None]], int]:
    """Return an iterator over the frames with their times, and the number of frames that it must at least yield."""
    frames = decode(container, stream, path)
    rate = stream.average_rate or stream.guessed_rate
    if container.format.name == "mpegts" and rate and stream.time_base:
        # `probe` would first decode all of a transport stream. Without it, the number of frames is unknown.
        check_container_intact(container, path)
        return attach_times(frames, float(stream.time_base), float(rate)), 0
    info = probe(path)
    return zip(frames, _iterate_times_s(info), strict=False), info.frames


def _iterate_times_s(info: VideoInfo) -> Iterable[float | None]:
    """Return the time of each frame: as stated, else from the constant frame rate, else None."""
    if info.times_s:
        return info.times_s
    if fps := info.fps:
        return (index / fps for index in range(info.frames))
    return itertools.repeat(None, info.frames)


def _make_size_change_error(path: str, index: int) -> DataError:
    """Return the error for a frame whose size differs from the first."""
    hint = for_commands(" with 'ffmpeg -i IN -vf scale=WIDTH:HEIGHT OUT.mp4'")
    return DataError(
        f"The {name_file('video', path)} changes its image size at frame {index}. Rescale all frames to one size{hint}."
    )
