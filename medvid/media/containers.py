"""Open and decode video files through PyAV (FFmpeg), and turn every kind of damage into a `DataError`.

A *container* is the file format, such as MP4 or AVI. It holds *streams*, of which one is the video. A stream consists
of *packets* of encoded data, which decode to frames. A *hole* is missing or overwritten data inside a file::

    with open_video(path) as (container, stream):
        check_container_intact(container, path)
        for frame in decode(container, stream, path):
            ...

To read frames by their index, see `medvid.media.frame_index` and `medvid.media.cursors`.
"""

import errno
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import av
import av.error
from av.container import InputContainer
from av.packet import Packet
from av.stream import Disposition
from av.video.frame import VideoFrame
from av.video.stream import VideoStream

from medvid.audience import for_commands, name_file
from medvid.media.block_chain import Integrity
from medvid.media.damage import check_integrity
from medvid.media.files import FileVersion, check_limits
from medvid.media.packets import (
    get_suspicious_zero_run,
    has_hole,
)
from medvid_core import limits
from medvid_core.errors import DataError, TransientError, find_remedy, raise_if_unavailable, shell_quote

ELEMENTARY_FORMATS = ("h264", "hevc", "m4v", "mpegvideo")
"""FFmpeg's names for elementary streams, which have no container."""

MPEG_STREAM_FORMATS = ("mpeg", "mpegts", *ELEMENTARY_FORMATS)
"""Elementary, program and transport streams. Start codes delimit their frames; timestamps may repeat or be missing."""

_STILL_IMAGE_CODECS = ("mjpeg", "png", "bmp")
_LARGE_FRAME_PIXELS = 2**24  # pixels: decoding several such frames at once takes gigabytes
_MAX_THREADS = 16  # FFmpeg's own limit when it chooses


@contextmanager
def open_video(path: str) -> Iterator[tuple[InputContainer, VideoStream]]:
    """Open a file, and yield its container and video stream. FFmpeg's errors become a `DataError`."""
    with translate_ffmpeg_errors(path), open_file(path) as container:
        yield container, prepare_stream(container, path)


def open_file(path: str, trial: bool = True) -> InputContainer:
    """Open a path as a local file, even if it looks like a URL (``12:30.mp4``).

    With ``trial``, FFmpeg decodes the first frames to find the stream parameters that the header omits.
    """
    options = get_decoder_options() if trial else {"codec_whitelist": "none"}
    return av.open(f"file:{path}", options=options)


def get_decoder_options() -> dict[str, Any]:
    """Return the options that keep FFmpeg from allocating frames above the limit; it counts their padding too."""
    return {"max_pixels": str(limits.FRAME_PIXELS * 9 // 8)}


def prepare_stream(container: InputContainer, path: str) -> VideoStream:
    """Return the video of a file, ready to decode.

    Raises:
        DataError: there is none, it exceeds the limits, or its white level is unknown.
    """
    stream = find_main_stream(container)
    if stream is None:
        advice = for_commands("Remove it from the data, or convert it.", "Convert it.")
        raise DataError(f"{for_commands(path, 'The file')} has no video stream that FFmpeg can decode. {advice}")
    require_known_white_level(stream, f"The {name_file('video', path)}")
    height, width = get_frame_size(stream) if stream.codec_context.width else _read_header_size(path, stream.index)
    check_limits(f"The {name_file('video', path)}", height, width, len(stream.index_entries))
    stream.codec_context.options = get_decoder_options()
    stream.codec_context.thread_type = "SLICE" if height * width > _LARGE_FRAME_PIXELS else "AUTO"
    stream.codec_context.thread_count = count_decoding_threads()
    return stream


def prepare_live_stream(container: InputContainer, subject: str) -> VideoStream:
    """Return the video of a camera or a URL, as `prepare_stream` does for a file. Errors begin with ``subject``."""
    stream = find_main_stream(container)
    if stream is None:
        raise DataError(f"{subject} has no video stream that FFmpeg can decode.")
    require_known_white_level(stream, subject)
    check_limits(subject, *get_frame_size(stream))
    stream.codec_context.options = get_decoder_options()
    return stream


def count_decoding_threads() -> int:
    """Return PyTorch's thread count: all cores in a process that reads by itself, and one in a DataLoader worker.

    Several threads take a third more CPU time than one, so they pay only where cores would be idle.
    """
    get_num_threads = getattr(sys.modules.get("torch"), "get_num_threads", None)  # importing torch takes seconds
    if get_num_threads:
        return min(int(get_num_threads()), _MAX_THREADS)
    user_threads = os.environ.get("OMP_NUM_THREADS", "")
    if user_threads.isdecimal():
        return min(max(1, int(user_threads)), _MAX_THREADS)
    return min(os.process_cpu_count() or 1, _MAX_THREADS)


def get_frame_size(stream: VideoStream) -> tuple[int, int]:
    """Return the height and the width that a stream's decoder states."""
    return stream.codec_context.height, stream.codec_context.width


def _read_header_size(path: str, index: int) -> tuple[int, int]:
    """Read a stream's height and width without a decoder, since a decoder that rejects a size also resets it to 0."""
    with open_file(path, trial=False) as container:
        return next((get_frame_size(stream) for stream in container.streams.video if stream.index == index), (0, 0))


def find_main_stream(container: InputContainer) -> VideoStream | None:
    """Return the first video stream that is not a still image, else the first; None if FFmpeg can decode none."""
    streams = [stream for stream in container.streams.video if stream.codec_context]
    for stream in streams:
        if not _is_still(stream):
            return stream
    return streams[0] if streams else None


def has_several_videos(container: InputContainer) -> bool:
    """Whether a file holds more than one video."""
    return sum(not _is_still(stream) for stream in container.streams.video if stream.codec_context) > 1


def _is_still(stream: VideoStream) -> bool:
    """Return whether a stream is a single image, such as cover art or a thumbnail."""
    if stream.disposition & Disposition.attached_pic:
        return True
    return stream.codec_context.name in _STILL_IMAGE_CODECS and len(stream.index_entries) == 1


def require_known_white_level(stream: VideoStream, subject: str) -> None:
    """Reject a stream of 16 or more bits per channel. It may hold 10- or 12-bit data, so its white level is unknown.

    Raises:
        DataError: its text begins with ``subject``.
    """
    pixel_format = stream.codec_context.format
    if not pixel_format:
        return
    bits = max((component.bits for component in pixel_format.components), default=8)
    if bits >= 16:
        raise DataError(
            f"{subject} has {bits} bits per channel ({pixel_format.name}), and does not say which value is black and "
            "which white. Convert it to 8 bits with the grey window you want."
        )


def decode(
    container: InputContainer,
    stream: VideoStream,
    path: str,
    packets: Iterable[Packet[VideoStream]] | None = None,
    first_packet_index: int | None = None,
) -> Iterator[VideoFrame]:
    """Yield the decoded frames from the container's current position on, or those of the given packets.

    With ``first_packet_index``, packets are numbered from that value, and a frame's ``pts`` is the index of its packet.

    Raises:
        DataError: at the first damaged frame. FFmpeg would conceal the damage in it and the following frames.
    """
    is_mpeg_stream = container.format.name in MPEG_STREAM_FORMATS
    zero_run = get_suspicious_zero_run(stream.codec_context.name, is_mpeg_stream)
    if packets is None:
        packets = container.demux(stream)
    for packet_index, packet in enumerate(packets, start=first_packet_index or 0):
        if first_packet_index is not None and packet.size:
            packet.pts = packet.dts = packet_index
        frames = stream.decode(packet)
        if any(frame.is_corrupt for frame in frames) or (zero_run and has_hole(packet, zero_run)):
            raise DataError(f"The {name_file('video', path)} contains damaged frames. {suggest_repair(path)}")
        yield from frames


@contextmanager
def translate_ffmpeg_errors(path: str) -> Iterator[None]:
    """Turn whatever FFmpeg raises inside into a `DataError` that names the file."""
    try:
        yield
    except (av.error.FFmpegError, OSError) as error:
        # FFmpeg also reports damaged data with these codes; ENOMEM if a header states an absurd size.
        ambiguous_errnos = (errno.EPERM, errno.EIO, errno.ENOMEM)
        is_ambiguous = isinstance(error, av.error.FFmpegError) and error.errno in ambiguous_errnos
        # First report faults of the system. An ambiguous code does not count as one, so a blank error stands in for it.
        possible_system_fault = DataError() if is_ambiguous else error
        raise_if_unavailable(possible_system_fault, f"The {name_file('video', path)}")
        cause = getattr(error, "strerror", "") or str(error)
        problem = f"The {name_file('video', path)} cannot be decoded ({cause})."
        if error.errno == errno.EIO:
            raise TransientError(
                f"{problem} {find_remedy(error)}, as the file may be intact. {suggest_repair(path)}"
            ) from error
        raise DataError(f"{problem} {suggest_repair(path)}") from error


def check_container_intact(container: InputContainer, path: str) -> None:
    """Check that a file has no hole and is not truncated. FFmpeg would silently read it as a shorter video.

    AVI and unfragmented MP4 files declare their frame count, which is checked when their frames are indexed.

    Raises:
        DataError: the file is damaged or truncated.
    """
    if container.format.name != "avi":
        raise_if_damaged(inspect_container(container, path), path)


def inspect_container(container: InputContainer, path: str) -> Integrity:
    """Return whether the block structure of an open file is intact, see `medvid.media.damage`."""
    stream = find_main_stream(container)
    return check_integrity(FileVersion.require(path, "video"), container.format.name, stream.id if stream else 0)


def raise_if_damaged(integrity: Integrity, path: str) -> None:
    """Raise a `DataError` if `inspect_container` has found a hole or a truncation."""
    if integrity is Integrity.TRUNCATED:
        raise DataError(f"The {name_file('video', path)} has no end: it is truncated. {suggest_repair(path)}")
    if integrity is Integrity.HOLE:
        raise DataError(
            f"The {name_file('video', path)} is damaged: a part of it is missing or overwritten, so that frames would "
            f"be lost and later ones get wrong numbers. {suggest_repair(path)}"
        )


def make_truncation_error(path: str, declared: int, actual: int) -> DataError:
    """Return the error for a file that has fewer frames than it declares."""
    return DataError(
        f"The {name_file('video', path)} declares {declared} frames but holds {actual}: it is truncated or damaged. "
        f"{suggest_repair(path)}"
    )


def suggest_repair(path: str) -> str:
    """Return what to do about a damaged file."""
    repair = f", or re-encode what is left of it: ffmpeg -i {shell_quote(path)} fixed.mp4"
    return f"Copy it again from its source{for_commands(repair, '.')}"
