"""Video files through PyAV (FFmpeg's libraries): which stream is the video, and which frames it holds.

MP4 and MOV, Matroska and WebM, and AVI carry an index: their frames are listed without decoding, unless some packets
may show no picture. So are those of GIF files. All others are decoded once.
"""

import errno
import functools
import itertools
import os
import sys
import zlib
from array import array
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple

import av
import av.error
from av.container import InputContainer
from av.packet import Packet
from av.stream import Disposition
from av.video.frame import VideoFrame
from av.video.stream import VideoStream

from medvid.audience import for_commands, name_file
from medvid.media import mp4
from medvid.media.damage import State, state_of
from medvid.media.files import FileVersion, check_limits
from medvid.media.timing import UNKNOWN
from medvid_core import limits
from medvid_core.errors import DataError, TransientError, find_remedy, quoted, raise_if_unavailable

BARE = ("h264", "hevc", "m4v", "mpegvideo")
"""FFmpeg's names for streams without a container."""

STREAMS = ("mpeg", "mpegts", *BARE)
"""Those and the MPEG streams: start codes divide them into frames, and time stamps may repeat or be missing."""

_INDEXED = ("mov,mp4", "matroska", "avi", "gif")
_LAYERED = ("gif", "apng")  # each frame is drawn over those before it
_PIPED = 2**30  # frames that FFmpeg declares in an AVI file whose header it cannot return to
_HIDDEN_FRAMES = ("vp8",)  # some packets show no picture, so packets do not count frames
_GUESSED = ("h264", "hevc")  # AVI files store no time stamps, and FFmpeg guesses wrong ones for these codecs
_ON_DISCS = ("mpeg1video", "mpeg2video")
_STILL = ("mjpeg", "png", "bmp")
_NO_ZEROS = {"h264": 2048, "hevc": 2048, "vp8": 2048, "vp9": 2048}
"""Codec → length of a run of zero bytes that its data hold only as padding."""
_NO_ZEROS_IN_STREAMS = dict.fromkeys(("h264", "hevc", "mpeg4", *_ON_DISCS), 128)  # they would look like a start code
_LARGE = 2**24  # pixels: decoding several such frames at once takes gigabytes
_PROGRESSIVE = 1  # AV_FIELD_PROGRESSIVE
_FIELD_RATE = 45  # cameras record 50 or 60 fields a second
_MOST_THREADS = 16  # FFmpeg's own limit when it chooses
_COMPARED = 8  # packets that must agree with the index
_PLACEHOLDER = 8
"""MPEG-4 packets of up to this many bytes may stand for a dropped frame, and show no picture."""


def remedy(path: str) -> str:
    """Return what to do about a damaged file."""
    repair = f", or re-encode what is left of it: ffmpeg -i {quoted(path)} fixed.mp4"
    return f"Copy it again from its source{for_commands(repair, '.')}"


@contextmanager
def opened(path: str) -> Iterator[tuple[InputContainer, VideoStream]]:
    """Open a file and its video stream; errors are those of `named`."""
    with named(path), open_file(path) as container:
        yield container, stream_of(container, path)


def open_file(path: str, trial: bool = True) -> InputContainer:
    """Open a file whatever its name, which may look like an address (``12:30.mp4``), and whatever its title.

    Without a ``trial``, FFmpeg does not decode the first frames to learn what the header leaves open.
    """
    options = decoder_limits() if trial else {"codec_whitelist": "none"}
    return av.open(f"file:{path}", options=options)


def decoder_limits() -> dict[str, Any]:
    """Return the options that keep FFmpeg from allocating frames above the limit; it counts their padding too."""
    return {"max_pixels": str(limits.FRAME_PIXELS * 9 // 8)}


def stream_of(container: InputContainer, path: str) -> VideoStream:
    """Return the video of a file, ready to decode.

    Raises:
        DataError: there is none, it exceeds the limits, or its values have no known white.
    """
    stream = main_stream(container)
    if stream is None:
        advice = for_commands("Remove it from the data, or convert it.", "Convert it.")
        raise DataError(f"{for_commands(path, 'The file')} has no video stream that FFmpeg can decode. {advice}")
    require_white(stream, f"The {name_file('video', path)}")
    height, width = _frame_size(stream) if stream.codec_context.width else _stated_size(path, stream.index)
    check_limits(f"The {name_file('video', path)}", height, width, len(stream.index_entries))
    stream.codec_context.options = decoder_limits()
    stream.codec_context.thread_type = "SLICE" if height * width > _LARGE else "AUTO"
    stream.codec_context.thread_count = decoding_threads()
    return stream


def decoding_threads() -> int:
    """Return as many as PyTorch computes with: all cores in a process that reads alone, and one in a loader's worker.

    Several threads take a third more CPU time than one, so they pay only where cores would be idle.
    """
    if count := getattr(sys.modules.get("torch"), "get_num_threads", None):  # importing it takes seconds
        return min(int(count()), _MOST_THREADS)
    given = os.environ.get("OMP_NUM_THREADS", "")
    return min(max(1, int(given)) if given.isdecimal() else os.process_cpu_count() or 1, _MOST_THREADS)


def live_stream(container: InputContainer, what: str) -> VideoStream:
    """Return the video of a device or an address, as `stream_of` does for a file; errors begin with ``what``."""
    stream = main_stream(container)
    if stream is None:
        raise DataError(f"{what} has no video stream that FFmpeg can decode.")
    require_white(stream, what)
    check_limits(what, *_frame_size(stream))
    stream.codec_context.options = decoder_limits()
    return stream


def _frame_size(stream: VideoStream) -> tuple[int, int]:
    return stream.codec_context.height, stream.codec_context.width


def _stated_size(path: str, index: int) -> tuple[int, int]:
    """Read height and width of a stream without any decoder: one that refuses a size also erases it."""
    with open_file(path, trial=False) as container:
        return next((_frame_size(each) for each in container.streams.video if each.index == index), (0, 0))


def main_stream(container: InputContainer) -> VideoStream | None:
    """Return the first video stream that is no preview picture, else the first; None if FFmpeg can decode none."""
    streams = [stream for stream in container.streams.video if stream.codec_context]
    return next((stream for stream in streams if not _is_still(stream)), streams[0] if streams else None)


def has_several(container: InputContainer) -> bool:
    """Whether a file holds more than one video."""
    return sum(not _is_still(stream) for stream in container.streams.video if stream.codec_context) > 1


def _is_still(stream: VideoStream) -> bool:
    """Whether a stream is one picture, such as a cover or a preview."""
    if stream.disposition & Disposition.attached_pic:
        return True
    return stream.codec_context.name in _STILL and len(stream.index_entries) == 1


def require_white(stream: VideoStream, what: str) -> None:
    """Refuse a stream that does not say which value is white: 16-bit files may hold recordings of 10, 12 and more bits.

    Raises:
        DataError: its text begins with ``what``.
    """
    pixels = stream.codec_context.format
    if pixels and (bits := max((component.bits for component in pixels.components), default=8)) >= 16:
        raise DataError(
            f"{what} has {bits} bits per channel ({pixels.name}), and does not say which value is black and "
            "which white. Convert it to 8 bits with the grey window you want."
        )


@contextmanager
def named(path: str) -> Iterator[None]:
    """Turn whatever FFmpeg raises inside into a `DataError` that names the file."""
    try:
        yield
    except (av.error.FFmpegError, OSError) as error:
        of_damage_too = (errno.EPERM, errno.EIO, errno.ENOMEM)  # the last, if a header states an absurd size
        is_ambiguous = isinstance(error, av.error.FFmpegError) and error.errno in of_damage_too
        raise_if_unavailable(DataError() if is_ambiguous else error, f"The {name_file('video', path)}")
        cause = getattr(error, "strerror", "") or str(error)
        what = f"The {name_file('video', path)} cannot be decoded ({cause})."
        if error.errno == errno.EIO:
            raise TransientError(f"{what} {find_remedy(error)}, as the file may be intact. {remedy(path)}") from error
        raise DataError(f"{what} {remedy(path)}") from error


def decode(
    container: InputContainer,
    stream: VideoStream,
    path: str,
    packets: Iterable[Packet[VideoStream]] | None = None,
    first: int | None = None,
) -> Iterator[VideoFrame]:
    """Decode from the current position on, or the given packets.

    With ``first``, packets are numbered from there on, and the ``pts`` of a frame is the number of its packet.

    Raises:
        DataError: at a frame that is damaged: it and those that follow are guesses.
    """
    runs = _NO_ZEROS_IN_STREAMS if container.format.name in STREAMS else _NO_ZEROS
    zeros = bytes(runs.get(stream.codec_context.name, 0))
    for number, packet in enumerate(container.demux(stream) if packets is None else packets, first or 0):
        if first is not None and packet.size:
            packet.pts = packet.dts = number
        frames = stream.decode(packet)
        if any(frame.is_corrupt for frame in frames) or (zeros and _has_hole(packet, zeros)):
            raise DataError(f"The {name_file('video', path)} contains damaged frames. {remedy(path)}")
        yield from frames


def _has_hole(packet: Packet[VideoStream], zeros: bytes) -> bool:
    """Whether a long run of zeros interrupts the data of a frame. Padding comes last, or before a start code."""
    rest = bytes(packet).partition(zeros)[2].lstrip(b"\0") if packet.size > len(zeros) else b""
    return len(rest) > 4 and rest[0] != 1


def check_whole(container: InputContainer, path: str) -> None:
    """Refuse a file that has a hole or is cut off: FFmpeg would read it as a shorter video.

    AVI and plain MP4 files count their frames, and are checked against that count when they are listed.

    Raises:
        DataError: naming it.
    """
    if container.format.name != "avi":
        _refuse(state(container, path), path)


def state(container: InputContainer, path: str) -> State:
    """Return what the structure of an open file shows."""
    stream = main_stream(container)
    return state_of(FileVersion.require(path, "video"), container.format.name, stream.id if stream else 0)


def _refuse(found: State, path: str) -> None:
    if found is State.TRUNCATED:
        raise DataError(f"The {name_file('video', path)} has no end: it is truncated. {remedy(path)}")
    if found is State.HOLE:
        raise DataError(
            f"The {name_file('video', path)} is damaged: a part of it is missing or overwritten, so that frames would "
            f"be lost and later ones get wrong numbers. {remedy(path)}"
        )


@dataclass(frozen=True)
class Listing:
    """The frames of a video, in presentation order.

    Attributes:
        frames: their number.
        stamps: the time stamp of each; empty if frames cannot be found by them.
        keyframes: numbers of the frames at which decoding can start.
        clock: the time stamps as they are stored, even if some are `UNKNOWN` or do not rise.
        size: height and width as stored, according to the header or the first frame.
        packets: if the video was decoded, the number of each frame's packet, by which it is found instead.
        entries: with ``packets``, three numbers for each keyframe: the position of the block in which its packet
            begins, and the packet's checksum and time stamp.
        reordered: for H.264 in MP4 and MOV, which needs no trial decoding, by how many frames the decoder lags.
    """

    frames: int
    stamps: Sequence[int] = ()
    keyframes: Sequence[int] = ()
    clock: Sequence[int] = ()
    size: tuple[int, int] = (0, 0)
    packets: Sequence[int] = ()
    entries: Sequence[int] = ()
    reordered: int | None = None


class _Packet(NamedTuple):
    """What a packet says about its frame; a stamp of `UNKNOWN` precedes all others."""

    stamp: int
    is_keyframe: bool
    hidden: bool = False
    size: int = 0

    @classmethod
    def of(cls, packet: Packet[VideoStream]) -> _Packet:
        stamp = UNKNOWN if packet.pts is None else packet.pts
        return cls(stamp, packet.is_keyframe, packet.is_discard, packet.size)


def _is_indexed(container: InputContainer, stream: VideoStream) -> bool:
    """Whether frames can be listed and reached without decoding all."""
    return container.format.name.startswith(_INDEXED) and stream.codec_context.name not in _HIDDEN_FRAMES


def is_guessed(container: InputContainer, stream: VideoStream) -> bool:
    """Whether time stamps are guesses, which do not even tell the order of frames if there are B-frames."""
    return container.format.name == "avi" and stream.codec_context.name in _GUESSED


def declared_frames(container: InputContainer, stream: VideoStream) -> int:
    """Return the number of frames the header declares, 0 if it does not say; some may show no picture."""
    if container.format.name.startswith("mov,mp4") and stream.frames:
        return sum(not entry.is_discard for entry in stream.index_entries)  # an edit list may cut frames away
    return 0 if stream.frames == _PIPED else stream.frames


def count_frames(container: InputContainer, stream: VideoStream, file: FileVersion) -> int:
    """Return the number of frames of a file just opened: from its header if that holds it, else as listed or decoded.

    Raises:
        DataError: the file is damaged or truncated.
    """
    declared = declared_frames(container, stream)
    counted = declared and _is_indexed(container, stream) and container.format.name != "gif"
    whole = counted and _all_shown(container, stream) and not _holds_fields(stream, file)
    return declared if whole else list_frames(file).frames


def clock_of(container: InputContainer, stream: VideoStream, file: FileVersion, frames: int) -> Sequence[int]:
    """Return the time stamps of all frames. Of an AVI file, or a truncated one, only those of the index are known."""
    entries = stream.index_entries
    if len(entries) == frames and (container.format.name == "avi" or entries[frames - 1].pos >= file.size):
        return [entry.timestamp for entry in entries]
    return list_frames(file).clock


def _all_shown(container: InputContainer, stream: VideoStream) -> bool:
    """Whether each declared frame shows a picture: none was dropped in recording, or lost its reference in trimming."""
    if container.format.name == "avi" and len(stream.index_entries) < stream.frames:
        return False
    if _has_placeholders(stream, (entry.size for entry in stream.index_entries)):
        return False
    return not _is_trimmed(stream, map(_Packet.of, container.demux(stream)))


def _is_trimmed(stream: VideoStream, packets: Iterator[_Packet]) -> bool:
    """Whether what the first frames refer to may have been cut away.

    So it may if they precede the keyframe, or follow it by less than a frame, where FFmpeg moves some when trimming. On
    discs, most frames have no time stamp: those copied from there may seem to follow by a whole frame.
    """
    first = next(packets, _Packet(0, is_keyframe=True))
    frame = 1 / (stream.average_rate * stream.time_base) if stream.average_rate and stream.time_base else 0
    reach = (1.5 if stream.codec_context.name in _ON_DISCS else 0.5) * frame
    early = itertools.takewhile(lambda packet: packet.size and packet.stamp < first.stamp + reach, packets)
    return not first.is_keyframe or any(not packet.hidden and not packet.is_keyframe for packet in early)


def _has_placeholders(stream: VideoStream, sizes: Iterable[int]) -> bool:
    """Whether some packets of these sizes may stand for dropped frames."""
    return stream.codec_context.name == "mpeg4" and any(size <= _PLACEHOLDER for size in sizes)


def frame_rate(stream: VideoStream, file: FileVersion) -> float | None:
    """Return the frames per second that the header declares, None if it does not say; measured if it counts fields."""
    if _holds_fields(stream, file) and len(stamps := list_frames(file).stamps) > 1 and stream.time_base:
        return (len(stamps) - 1) / float((stamps[-1] - stamps[0]) * stream.time_base)
    rate = stream.guessed_rate if stream.container.format.name in BARE else stream.average_rate
    return float(rate) if rate else None


@functools.lru_cache(maxsize=256)
def list_frames(file: FileVersion) -> Listing:
    """List the frames of a file.

    Each packet is a frame, except where there is no index or some may show no picture: then the video is decoded once.

    Raises:
        DataError: if the file is damaged, or fewer frames are present than the header declares.
    """
    with opened(file.path) as (container, stream):
        check_whole(container, file.path)
        declared = declared_frames(container, stream)
        shape = _frame_size(stream)
        if container.format.name == "avi" and _is_whole(file.path):
            declared = min(declared, len(stream.index_entries))  # without frames that were dropped in recording
        unordered = is_guessed(container, stream) and stream.codec_context.has_b_frames
        packets = _packets(container, stream, file.path)
        frames = sorted(packet for packet in packets if not packet.hidden)
        if len(frames) < declared and container.format.name.startswith(_INDEXED):
            raise too_short(file.path, declared, len(frames))
        if container.format.name == "avi" and len(frames) < stream.frames:
            _refuse(state(container, file.path), file.path)
        uncertain = (
            not _is_indexed(container, stream)
            or _has_placeholders(stream, (packet.size for packet in packets))
            or _is_trimmed(stream, iter(packets))
            or _holds_fields(stream, file)
        )
        seeks = container.format.name not in _LAYERED
        plain = container.format.name.startswith("mov,mp4") and stream.codec_context.name == "h264"
        reordered = stream.codec_context.reorder_depth if plain and len(container.streams.video) == 1 else None
    if uncertain:
        return list_decoded(file)
    clock = array("q", (frame.stamp for frame in frames))
    keyframes = array("q", (n for n, frame in enumerate(frames) if frame.is_keyframe and seeks))
    return Listing(len(frames), () if unordered else _usable(clock), keyframes, clock, shape, reordered=reordered)


def _packets(container: InputContainer, stream: VideoStream, path: str) -> list[_Packet]:
    """Describe the packets of a file just opened. If its index agrees with the first ones, no others are read."""
    entries, size, delays = list(stream.index_entries), os.path.getsize(path), None
    if 0 < stream.frames == len({entry.pos for entry in entries if entry.pos + entry.size <= size}) == len(entries):
        if container.format.name.startswith("mov,mp4"):
            delays = mp4.delays(path, stream.id, len(entries))
        elif container.format.name == "avi" and not stream.codec_context.has_b_frames:
            delays = [0] * len(entries) if state(container, path) is State.WHOLE else None
    indexed = [
        _Packet(entry.timestamp + delay, entry.is_keyframe, entry.is_discard, entry.size)
        for entry, delay in zip(entries, delays or (), strict=False)
    ]
    read = (packet for packet in map(_Packet.of, _limited(container, stream, path)) if packet.size)
    first = list(itertools.islice(read, _COMPARED))
    if first and indexed:
        shift = first[0].stamp - indexed[0].stamp
        indexed = [_Packet(packet.stamp + shift, *packet[1:]) for packet in indexed if packet.size]
    return indexed if indexed[:_COMPARED] == first else [*first, *read]


@functools.lru_cache(maxsize=4096)
def list_decoded(file: FileVersion) -> Listing:
    """List the frames that the decoder shows, in its order, with the packets that they come from.

    Raises:
        DataError: if the file is damaged.
    """
    stamps, shown, keyframes, entries = (array("q") for _ in range(4))
    starts: dict[int, tuple[int, int, int]] = {}

    def noted(packets: Iterator[Packet[VideoStream]]) -> Iterator[Packet[VideoStream]]:
        position, seen = -1, set[int]()
        for packet in packets:
            stamp = UNKNOWN if packet.pts is None else packet.pts
            if packet.pos is not None and packet.pos > position:
                position, seen = packet.pos, set()
            if packet.is_keyframe and (checksum := zlib.crc32(bytes(packet))) not in seen:
                seen.add(checksum)
                starts[len(stamps)] = position, checksum, stamp if packet.dts is None else packet.dts
            stamps.append(stamp)
            yield packet

    with opened(file.path) as (container, stream):
        shape = _frame_size(stream)
        seeks = container.format.name not in _LAYERED
        for frame in decode(container, stream, file.path, noted(_limited(container, stream, file.path)), 0):
            shape = shape if shown else (frame.height, frame.width)
            packet = -1 if frame.pts is None else frame.pts
            if frame.key_frame and packet in starts and seeks:
                keyframes.append(len(shown))
                entries.extend(starts.pop(packet))
            shown.append(packet)
    clock = array("q", (stamps[packet] if 0 <= packet < len(stamps) else UNKNOWN for packet in shown))
    return Listing(len(shown), _usable(clock), keyframes, clock, shape, shown, entries)


def _limited(container: InputContainer, stream: VideoStream, path: str) -> Iterator[Packet[VideoStream]]:
    """Yield the packets of a stream; raise `DataError` once they are too many."""
    for number, packet in enumerate(container.demux(stream)):
        if number > limits.FRAMES:  # the last packet is empty
            check_limits(f"The {name_file('video', path)}", 0, 0, number)
        yield packet


def _usable(stamps: Sequence[int]) -> Sequence[int]:
    """Return time stamps if all are known and they rise, else none."""
    return stamps if UNKNOWN not in stamps and all(a < b for a, b in itertools.pairwise(stamps)) else ()


def _holds_fields(stream: VideoStream, file: FileVersion) -> bool:
    """Whether each packet is one of the two fields of a frame, as in copies of H.264 from interlaced camcorders."""
    context, counted = stream.codec_context, stream.container.format.name.startswith("mov,mp4")
    too_slow = counted and 0 < (stream.average_rate or 0) < _FIELD_RATE  # the label alone may be wrong
    return context.name == "h264" and not (too_slow and context.field_order == _PROGRESSIVE) and _two_make_one(file)


@functools.lru_cache(maxsize=4096)
def _two_make_one(file: FileVersion) -> bool:
    """Whether the first two packets are one interlaced frame."""
    with opened(file.path) as (container, stream):
        stream.codec_context.thread_type = "NONE"
        packets = list(itertools.islice(container.demux(stream), 2))
        try:
            frames = [frame for packet in (*packets, None) for frame in stream.codec_context.decode(packet)]
        except av.error.FFmpegError:  # told when these frames are read
            return False
    return len(packets) == 2 and len(frames) == 1 and frames[0].interlaced_frame


def _is_whole(path: str) -> bool:
    """Whether an AVI file is as long as its RIFF chunks say."""
    with open(path, "rb") as file:
        while file.read(4) == b"RIFF":
            length = int.from_bytes(file.read(4), "little")
            if not length:  # the recorder never finished the file
                return False
            file.seek(length + length % 2, os.SEEK_CUR)
        return file.tell() <= os.path.getsize(path) + 1


def too_short(path: str, declared: int, found: int) -> DataError:
    """The error for a file that has lost frames."""
    return DataError(
        f"The {name_file('video', path)} declares {declared} frames but holds {found}: it is truncated or damaged. "
        f"{remedy(path)}"
    )
