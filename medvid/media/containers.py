"""Container-level access to video files through PyAV (FFmpeg): open the video stream, and index its frames.

Annotations refer to frames by index, but FFmpeg knows only packets (the encoded data) and timestamps. `list_frames`
therefore builds a `FrameIndex` for each file. `medvid.media.video` takes the frame count and times from it, and
`medvid.media.cursors` uses it to seek. It is built in the cheapest way that is reliable for the file:

1. From the container's own index, for complete MP4, MOV and some AVI files. Only the first packets are read.
2. By reading all packets without decoding them, as for Matroska, WebM and GIF. Each packet counts as one frame.
3. By decoding the whole file once (`list_frames_by_decoding`). This is for all other formats, and for files in which
   packets and frames may not correspond one to one: VP8, MPEG-4 with placeholders for dropped frames, trimmed videos
   whose first frames have lost their references, and H.264 with one interlaced field per packet.

A "stamp" is a presentation timestamp, in ticks of the stream's time base. A "hole" is missing or overwritten data.
"""

import errno
import functools
import itertools
import os
import sys
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import av
import av.error
from av.container import InputContainer
from av.packet import Packet
from av.stream import Disposition
from av.video.frame import VideoFrame
from av.video.stream import VideoStream

from medvid.audience import for_commands, name_file
from medvid.media import mp4
from medvid.media.block_chain import Integrity
from medvid.media.damage import check_integrity
from medvid.media.files import FileVersion, check_limits
from medvid.media.packets import (
    PacketInfo,
    PacketRecorder,
    SeekPoint,
    get_suspicious_zero_run,
    has_hole,
    has_placeholders,
    is_trimmed,
)
from medvid.media.timing import NO_TIMESTAMP
from medvid_core import limits
from medvid_core.errors import DataError, TransientError, find_remedy, raise_if_unavailable, shell_quote

ELEMENTARY_FORMATS = ("h264", "hevc", "m4v", "mpegvideo")
"""FFmpeg's names for elementary streams, which have no container."""

MPEG_STREAM_FORMATS = ("mpeg", "mpegts", *ELEMENTARY_FORMATS)
"""Elementary, program and transport streams. Start codes delimit their frames; timestamps may repeat or be missing."""

UNKNOWN_PACKET = -1
"""The packet index of a decoded frame that cannot be traced to its packet."""

_INDEXED_FORMATS = ("mov,mp4", "matroska", "avi", "gif")
_LAYERED_FORMATS = ("gif", "apng")  # each frame is composited over the previous ones, so seeking is impossible
_PIPED_AVI_FRAME_COUNT = 2**30  # the frame count that FFmpeg writes if it cannot seek back to the header, as in a pipe
_HIDDEN_FRAME_CODECS = ("vp8",)  # some packets are never displayed, so there are more packets than frames
# AVI files store no timestamps, and FFmpeg guesses wrong ones for these codecs.
_GUESSED_TIMESTAMP_CODECS = ("h264", "hevc")
_STILL_IMAGE_CODECS = ("mjpeg", "png", "bmp")
_LARGE_FRAME_PIXELS = 2**24  # pixels: decoding several such frames at once takes gigabytes
_PROGRESSIVE = 1  # AV_FIELD_PROGRESSIVE
_MIN_FIELD_RATE = 45  # cameras record 50 or 60 fields a second
_MAX_THREADS = 16  # FFmpeg's own limit when it chooses
_NUM_VERIFIED_PACKETS = 8  # the container's index is trusted if this many first packets agree with it


def suggest_repair(path: str) -> str:
    """Return what to do about a damaged file."""
    repair = f", or re-encode what is left of it: ffmpeg -i {shell_quote(path)} fixed.mp4"
    return f"Copy it again from its source{for_commands(repair, '.')}"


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
    height, width = _frame_size(stream) if stream.codec_context.width else _read_header_size(path, stream.index)
    check_limits(f"The {name_file('video', path)}", height, width, len(stream.index_entries))
    stream.codec_context.options = get_decoder_options()
    stream.codec_context.thread_type = "SLICE" if height * width > _LARGE_FRAME_PIXELS else "AUTO"
    stream.codec_context.thread_count = count_decoding_threads()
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


def prepare_live_stream(container: InputContainer, subject: str) -> VideoStream:
    """Return the video of a camera or a URL, as `prepare_stream` does for a file. Errors begin with ``subject``."""
    stream = find_main_stream(container)
    if stream is None:
        raise DataError(f"{subject} has no video stream that FFmpeg can decode.")
    require_known_white_level(stream, subject)
    check_limits(subject, *_frame_size(stream))
    stream.codec_context.options = get_decoder_options()
    return stream


def _frame_size(stream: VideoStream) -> tuple[int, int]:
    return stream.codec_context.height, stream.codec_context.width


def _read_header_size(path: str, index: int) -> tuple[int, int]:
    """Read a stream's height and width without a decoder, since a decoder that rejects a size also resets it to 0."""
    with open_file(path, trial=False) as container:
        return next((_frame_size(stream) for stream in container.streams.video if stream.index == index), (0, 0))


def find_main_stream(container: InputContainer) -> VideoStream | None:
    """Return the first video stream that is not a still image, else the first; None if FFmpeg can decode none."""
    streams = [stream for stream in container.streams.video if stream.codec_context]
    return next((stream for stream in streams if not _is_still(stream)), streams[0] if streams else None)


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


@contextmanager
def translate_ffmpeg_errors(path: str) -> Iterator[None]:
    """Turn whatever FFmpeg raises inside into a `DataError` that names the file."""
    try:
        yield
    except (av.error.FFmpegError, OSError) as error:
        # FFmpeg also reports damaged data with these codes; ENOMEM if a header states an absurd size.
        ambiguous_errnos = (errno.EPERM, errno.EIO, errno.ENOMEM)
        is_ambiguous = isinstance(error, av.error.FFmpegError) and error.errno in ambiguous_errnos
        # The empty DataError has no errno, so an ambiguous code is not reported as a fault of the system.
        raise_if_unavailable(DataError() if is_ambiguous else error, f"The {name_file('video', path)}")
        cause = getattr(error, "strerror", "") or str(error)
        problem = f"The {name_file('video', path)} cannot be decoded ({cause})."
        if error.errno == errno.EIO:
            raise TransientError(
                f"{problem} {find_remedy(error)}, as the file may be intact. {suggest_repair(path)}"
            ) from error
        raise DataError(f"{problem} {suggest_repair(path)}") from error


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
    zeros = get_suspicious_zero_run(stream.codec_context.name, is_mpeg_stream)
    if packets is None:
        packets = container.demux(stream)
    for packet_index, packet in enumerate(packets, start=first_packet_index or 0):
        if first_packet_index is not None and packet.size:
            packet.pts = packet.dts = packet_index
        frames = stream.decode(packet)
        if any(frame.is_corrupt for frame in frames) or (zeros and has_hole(packet, zeros)):
            raise DataError(f"The {name_file('video', path)} contains damaged frames. {suggest_repair(path)}")
        yield from frames


def check_container_intact(container: InputContainer, path: str) -> None:
    """Check that a file has no hole and is not truncated. FFmpeg would silently read it as a shorter video.

    AVI and unfragmented MP4 files declare their frame count, which `list_frames` checks instead.

    Raises:
        DataError: the file is damaged or truncated.
    """
    if container.format.name != "avi":
        _raise_if_damaged(inspect_container(container, path), path)


def inspect_container(container: InputContainer, path: str) -> Integrity:
    """Return whether the block structure of an open file is intact, see `medvid.media.damage`."""
    stream = find_main_stream(container)
    return check_integrity(FileVersion.require(path, "video"), container.format.name, stream.id if stream else 0)


def _raise_if_damaged(integrity: Integrity, path: str) -> None:
    if integrity is Integrity.TRUNCATED:
        raise DataError(f"The {name_file('video', path)} has no end: it is truncated. {suggest_repair(path)}")
    if integrity is Integrity.HOLE:
        raise DataError(
            f"The {name_file('video', path)} is damaged: a part of it is missing or overwritten, so that frames would "
            f"be lost and later ones get wrong numbers. {suggest_repair(path)}"
        )


@dataclass(frozen=True)
class FrameIndex:
    """An index of a video's frames, in presentation order.

    Frames are located by their timestamps or, if the index was built by decoding, by the indices of their packets.

    Attributes:
        frames: the number of frames.
        stamps: the timestamp of each frame; empty if frames cannot be located by them.
        keyframes: indices of the frames at which decoding can start.
        raw_stamps: the timestamps as they are stored, even if some are `NO_TIMESTAMP` or do not increase.
        size: height and width as stored, according to the header or the first frame.
        packet_indices: the index of each frame's packet; empty unless the video was decoded.
        flat_seek_points: the `SeekPoint` of each keyframe, concatenated to save memory; empty if ``packet_indices`` is.
        reorder_depth: for H.264 in MP4 and MOV, the number of frames that the decoder holds back to reorder B-frames;
            else None. Knowing it, a cursor can reopen the file without trial decoding (see `open_file`).
    """

    frames: int
    stamps: Sequence[int] = ()
    keyframes: Sequence[int] = ()
    raw_stamps: Sequence[int] = ()
    size: tuple[int, int] = (0, 0)
    packet_indices: Sequence[int] = ()
    flat_seek_points: Sequence[int] = ()
    reorder_depth: int | None = None

    def get_seek_point(self, keyframe_position: int) -> SeekPoint:
        """Return how to seek to ``keyframes[keyframe_position]`` in a video that was indexed by decoding."""
        num_fields = len(SeekPoint._fields)
        start = num_fields * keyframe_position
        return SeekPoint(*self.flat_seek_points[start : start + num_fields])


def _is_mp4(container: InputContainer) -> bool:
    """Return whether a file is MP4 or MOV, which are one format to FFmpeg."""
    return container.format.name.startswith("mov,mp4")


def _is_indexed(container: InputContainer, stream: VideoStream) -> bool:
    """Whether frames can be listed and reached without decoding all."""
    return container.format.name.startswith(_INDEXED_FORMATS) and stream.codec_context.name not in _HIDDEN_FRAME_CODECS


def has_guessed_timestamps(container: InputContainer, stream: VideoStream) -> bool:
    """Return whether FFmpeg guesses the timestamps. With B-frames, they do not even give the order of the frames."""
    return container.format.name == "avi" and stream.codec_context.name in _GUESSED_TIMESTAMP_CODECS


def count_declared_frames(container: InputContainer, stream: VideoStream) -> int:
    """Return the frame count in the header; 0 if there is none. Some of these frames may never be displayed."""
    if _is_mp4(container) and stream.frames:
        return sum(not entry.is_discard for entry in stream.index_entries)  # an edit list may cut frames away
    return 0 if stream.frames == _PIPED_AVI_FRAME_COUNT else stream.frames


def count_frames(container: InputContainer, stream: VideoStream, file: FileVersion) -> int:
    """Return the number of frames of a file just opened: from its header if that holds it, else as listed or decoded.

    Raises:
        DataError: the file is damaged or truncated.
    """
    num_declared = count_declared_frames(container, stream)
    has_frame_count = num_declared and _is_indexed(container, stream) and container.format.name != "gif"
    if has_frame_count and _are_all_frames_shown(container, stream) and not _has_one_field_per_packet(stream, file):
        return num_declared
    return list_frames(file).frames


def read_timestamps(
    container: InputContainer, stream: VideoStream, file: FileVersion, num_frames: int
) -> Sequence[int]:
    """Return the time stamps of all frames. Of an AVI file, or a truncated one, only those of the index are known."""
    entries = stream.index_entries
    if len(entries) == num_frames:
        last_entry = entries[num_frames - 1]
        if container.format.name == "avi" or last_entry.pos >= file.size:  # the latter shows a truncated file
            return [entry.timestamp for entry in entries]
    return list_frames(file).raw_stamps


def _are_all_frames_shown(container: InputContainer, stream: VideoStream) -> bool:
    """Return whether every declared frame decodes: none was dropped in recording, or lost its reference in trimming."""
    if container.format.name == "avi" and len(stream.index_entries) < stream.frames:
        return False
    if has_placeholders(stream, (entry.size for entry in stream.index_entries)):
        return False
    return not is_trimmed(stream, map(PacketInfo.from_packet, container.demux(stream)))


def read_frame_rate(stream: VideoStream, file: FileVersion) -> float | None:
    """Return the frame rate in the header, or None. If the header counts interlaced fields, the rate is measured."""
    if _has_one_field_per_packet(stream, file) and len(stamps := list_frames(file).stamps) > 1 and stream.time_base:
        return (len(stamps) - 1) / float((stamps[-1] - stamps[0]) * stream.time_base)
    rate = stream.guessed_rate if stream.container.format.name in ELEMENTARY_FORMATS else stream.average_rate
    return float(rate) if rate else None


@functools.lru_cache(maxsize=256)
def list_frames(file: FileVersion) -> FrameIndex:
    """List the frames of a file.

    Normally each packet is one frame. If the container has no index, or some packets may yield no frame, the video is
    decoded once instead.

    Raises:
        DataError: if the file is damaged, or fewer frames are present than the header declares.
    """
    with open_video(file.path) as (container, stream):
        check_container_intact(container, file.path)
        packets = _list_packets_checked(container, stream, file.path)
        needs_decoding = (
            not _is_indexed(container, stream)
            or has_placeholders(stream, (packet.size for packet in packets))
            or is_trimmed(stream, iter(packets))
            or _has_one_field_per_packet(stream, file)
        )
        if not needs_decoding:
            return _index_packets(container, stream, packets)
    return list_frames_by_decoding(file)


def _list_packets_checked(container: InputContainer, stream: VideoStream, path: str) -> list[PacketInfo]:
    """Describe the packets of a file just opened, and raise a `DataError` if they show that frames were lost."""
    is_avi = container.format.name == "avi"
    num_declared = count_declared_frames(container, stream)
    if is_avi and _is_riff_complete(path):
        # The header also counts frames that were dropped in recording. As the file is complete, they are no loss.
        num_declared = min(num_declared, len(stream.index_entries))
    packets = _list_packets(container, stream, path)
    num_frames = sum(not packet.is_hidden for packet in packets)
    if num_frames < num_declared and container.format.name.startswith(_INDEXED_FORMATS):
        raise make_truncation_error(path, num_declared, num_frames)
    if is_avi and num_frames < stream.frames:
        # Frames are missing. Only the block structure shows whether the recorder dropped them, or damage did.
        _raise_if_damaged(inspect_container(container, path), path)
    return packets


def _index_packets(container: InputContainer, stream: VideoStream, packets: list[PacketInfo]) -> FrameIndex:
    """Build the index of a video in which each packet is one frame, unless it is hidden."""
    frames = sorted(packet for packet in packets if not packet.is_hidden)  # by timestamp: presentation order
    raw_stamps = array("q", (frame.stamp for frame in frames))
    is_order_unknown = has_guessed_timestamps(container, stream) and stream.codec_context.has_b_frames
    stamps = () if is_order_unknown else _keep_if_increasing(raw_stamps)
    is_seekable = container.format.name not in _LAYERED_FORMATS
    keyframes = array("q", (index for index, frame in enumerate(frames) if frame.is_keyframe and is_seekable))
    is_h264_mp4 = _is_mp4(container) and stream.codec_context.name == "h264"
    reorder_depth = stream.codec_context.reorder_depth if is_h264_mp4 and len(container.streams.video) == 1 else None
    return FrameIndex(
        frames=len(frames),
        stamps=stamps,
        keyframes=keyframes,
        raw_stamps=raw_stamps,
        size=_frame_size(stream),
        reorder_depth=reorder_depth,
    )


def _list_packets(container: InputContainer, stream: VideoStream, path: str) -> list[PacketInfo]:
    """Describe the packets of a file just opened. If its index agrees with the first packets, no others are read."""
    from_index = _list_indexed_packets(container, stream, path)
    all_demuxed = map(PacketInfo.from_packet, _demux_with_limit(container, stream, path))
    demuxed = (packet for packet in all_demuxed if packet.size)
    first_demuxed = list(itertools.islice(demuxed, _NUM_VERIFIED_PACKETS))
    if first_demuxed and from_index:
        # The index may count time from another origin than the demuxer, so align the two at the first packet.
        shift = first_demuxed[0].stamp - from_index[0].stamp
        from_index = [PacketInfo(packet.stamp + shift, *packet[1:]) for packet in from_index if packet.size]
    index_agrees = from_index[:_NUM_VERIFIED_PACKETS] == first_demuxed
    return from_index if index_agrees else [*first_demuxed, *demuxed]


def _list_indexed_packets(container: InputContainer, stream: VideoStream, path: str) -> list[PacketInfo]:
    """Describe the packets from the container's own index; empty if it is incomplete, or their times are unknown."""
    entries = list(stream.index_entries)
    file_size = os.path.getsize(path)
    # The index is complete if it lists every declared frame, each at an offset of its own that lies within the file.
    offsets_in_file = {entry.pos for entry in entries if entry.pos + entry.size <= file_size}
    is_index_complete = 0 < stream.frames == len(offsets_in_file) == len(entries)
    if not is_index_complete:
        return []
    delays = _read_presentation_delays(container, stream, path, len(entries))
    if delays is None:
        return []
    return [
        PacketInfo(entry.timestamp + delay, entry.is_keyframe, entry.is_discard, entry.size)
        for entry, delay in zip(entries, delays, strict=False)
    ]


def _read_presentation_delays(
    container: InputContainer, stream: VideoStream, path: str, num_frames: int
) -> list[int] | None:
    """Return the ticks from each frame's decoding time to its presentation time; None if they are unknown."""
    if _is_mp4(container):
        return mp4.read_composition_offsets(path, stream.id, num_frames)
    is_avi_without_b_frames = container.format.name == "avi" and not stream.codec_context.has_b_frames
    if is_avi_without_b_frames and inspect_container(container, path) is Integrity.WHOLE:
        return [0] * num_frames
    return None


@functools.lru_cache(maxsize=4096)
def list_frames_by_decoding(file: FileVersion) -> FrameIndex:
    """Build the index of a file by decoding all of it, and record the packet that each frame comes from.

    Raises:
        DataError: if the file is damaged.
    """
    recorder = PacketRecorder()
    packet_indices = array("q")  # of each frame
    keyframes = array("q")
    flat_seek_points = array("q")
    with open_video(file.path) as (container, stream):
        frame_size = _frame_size(stream)
        is_seekable = container.format.name not in _LAYERED_FORMATS
        packets = recorder.record(_demux_with_limit(container, stream, file.path))
        for frame_index, frame in enumerate(decode(container, stream, file.path, packets, first_packet_index=0)):
            if frame_index == 0:
                frame_size = (frame.height, frame.width)
            # `decode` has replaced each timestamp by the index of the packet.
            packet_index = UNKNOWN_PACKET if frame.pts is None else frame.pts
            if frame.key_frame and packet_index in recorder.seek_points and is_seekable:
                keyframes.append(frame_index)
                flat_seek_points.extend(recorder.seek_points.pop(packet_index))
            packet_indices.append(packet_index)
    raw_stamps = array("q", map(recorder.get_stamp, packet_indices))
    return FrameIndex(
        frames=len(packet_indices),
        stamps=_keep_if_increasing(raw_stamps),
        keyframes=keyframes,
        raw_stamps=raw_stamps,
        size=frame_size,
        packet_indices=packet_indices,
        flat_seek_points=flat_seek_points,
    )


def _demux_with_limit(container: InputContainer, stream: VideoStream, path: str) -> Iterator[Packet[VideoStream]]:
    """Yield the packets of a stream; raise `DataError` once they are too many."""
    for packet_index, packet in enumerate(container.demux(stream)):
        if packet_index > limits.FRAMES:  # the last packet is empty
            check_limits(f"The {name_file('video', path)}", 0, 0, packet_index)  # 0 x 0: only the count is checked
        yield packet


def _keep_if_increasing(stamps: Sequence[int]) -> Sequence[int]:
    """Return the timestamps if all are known and strictly increasing; else an empty sequence."""
    return stamps if NO_TIMESTAMP not in stamps and all(a < b for a, b in itertools.pairwise(stamps)) else ()


def _has_one_field_per_packet(stream: VideoStream, file: FileVersion) -> bool:
    """Whether each packet is one of the two fields of a frame, as in copies of H.264 from interlaced camcorders."""
    context = stream.codec_context
    is_mp4 = stream.container.format.name.startswith("mov,mp4")
    is_below_field_rate = is_mp4 and 0 < (stream.average_rate or 0) < _MIN_FIELD_RATE
    is_progressive = is_below_field_rate and context.field_order == _PROGRESSIVE  # the flag alone may be wrong
    # Ruling out progressive video by the header saves the decoding in `_starts_with_field_pair`.
    return context.name == "h264" and not is_progressive and _starts_with_field_pair(file)


@functools.lru_cache(maxsize=4096)
def _starts_with_field_pair(file: FileVersion) -> bool:
    """Whether the first two packets are one interlaced frame."""
    with open_video(file.path) as (container, stream):
        stream.codec_context.thread_type = "NONE"
        packets = list(itertools.islice(container.demux(stream), 2))
        try:
            frames = [frame for packet in (*packets, None) for frame in stream.codec_context.decode(packet)]
        except av.error.FFmpegError:  # reported later, when these frames are read
            return False
    return len(packets) == 2 and len(frames) == 1 and frames[0].interlaced_frame


def _is_riff_complete(path: str) -> bool:
    """Return whether an AVI file is as long as its RIFF chunks declare."""
    with open(path, "rb") as file:
        while file.read(4) == b"RIFF":
            length = int.from_bytes(file.read(4), "little")
            if not length:  # the recorder never finished the file
                return False
            file.seek(length + length % 2, os.SEEK_CUR)
        return file.tell() <= os.path.getsize(path) + 1  # the last chunk's padding byte may be missing


def make_truncation_error(path: str, declared: int, actual: int) -> DataError:
    """Return the error for a file that has fewer frames than it declares."""
    return DataError(
        f"The {name_file('video', path)} declares {declared} frames but holds {actual}: it is truncated or damaged. "
        f"{suggest_repair(path)}"
    )
