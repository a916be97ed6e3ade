"""Inspect the packets of a video stream, which hold its encoded frames, without decoding them.

The module serves three purposes:

- to see whether some packets may decode to no frame: `is_trimmed` and `has_placeholders`;
- to detect overwritten data inside a packet: `get_suspicious_zero_run` and `has_hole`;
- to find the packet of a keyframe again if timestamps are unreliable: `PacketRecorder` and `SeekPoint`.

A "stamp" is a presentation timestamp, in ticks of the stream's time base.
"""

import itertools
import zlib
from array import array
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from av.packet import Packet
from av.video.stream import VideoStream

from medvid.media.timing import NO_TIMESTAMP

_DISC_CODECS = ("mpeg1video", "mpeg2video")  # the codecs of Video CDs and DVDs
_ZERO_RUN_LIMITS = {"h264": 2048, "hevc": 2048, "vp8": 2048, "vp9": 2048}
"""Codec → length of a run of zero bytes that, unless it is padding, indicates overwritten data."""
# In MPEG streams, a much shorter run is an error already: followed by other data, it would look like a start code.
_ZERO_RUN_LIMITS_IN_STREAMS = dict.fromkeys(("h264", "hevc", "mpeg4", *_DISC_CODECS), 128)
_MAX_PLACEHOLDER_BYTES = 8
"""An MPEG-4 packet of up to this many bytes may be a placeholder for a dropped frame, and decode to nothing."""


class PacketInfo(NamedTuple):
    """A packet's timestamp, flags and size in bytes. A timestamp of `NO_TIMESTAMP` sorts before all others.

    ``is_hidden`` is FFmpeg's discard flag: the packet is decoded but never displayed, as when an edit list cuts it off.
    """

    stamp: int
    is_keyframe: bool
    is_hidden: bool = False
    size: int = 0

    @classmethod
    def from_packet(cls, packet: Packet[VideoStream]) -> PacketInfo:
        """Describe a packet that was read from a file."""
        stamp = NO_TIMESTAMP if packet.pts is None else packet.pts
        return cls(stamp, packet.is_keyframe, packet.is_discard, packet.size)


def is_trimmed(stream: VideoStream, packets: Iterator[PacketInfo]) -> bool:
    """Return whether trimming may have removed the reference frames of the video's first frames.

    That is suspected if frames precede the first keyframe, or follow it by less than a frame interval, which is where
    FFmpeg moves some when trimming. In MPEG-1/2 copied from discs, most frames have no timestamp, and such frames may
    appear to follow the keyframe by a whole interval.
    """
    first = next(packets, PacketInfo(0, is_keyframe=True))
    frame_ticks = 1 / (stream.average_rate * stream.time_base) if stream.average_rate and stream.time_base else 0
    margin_ticks = (1.5 if stream.codec_context.name in _DISC_CODECS else 0.5) * frame_ticks
    early_packets = itertools.takewhile(
        lambda packet: packet.size and packet.stamp < first.stamp + margin_ticks, packets
    )
    return not first.is_keyframe or any(not packet.is_hidden and not packet.is_keyframe for packet in early_packets)


def has_placeholders(stream: VideoStream, sizes: Iterable[int]) -> bool:
    """Whether some packets of these sizes may stand for dropped frames."""
    return stream.codec_context.name == "mpeg4" and any(size <= _MAX_PLACEHOLDER_BYTES for size in sizes)


def get_suspicious_zero_run(codec: str, is_mpeg_stream: bool) -> bytes:
    """Return the shortest run of zeros that indicates overwritten data; empty for a codec that is not checked."""
    zero_run_limits = _ZERO_RUN_LIMITS_IN_STREAMS if is_mpeg_stream else _ZERO_RUN_LIMITS
    return bytes(zero_run_limits.get(codec, 0))


def has_hole(packet: Packet[VideoStream], zeros: bytes) -> bool:
    """Whether a long run of zeros interrupts the data of a frame. Padding comes last, or before a start code."""
    if packet.size <= len(zeros):
        return False
    _, _, after_run = bytes(packet).partition(zeros)
    after_run = after_run.lstrip(b"\0")
    is_start_code = after_run.startswith(b"\1")  # 00 00 01, whose zeros were stripped with the run
    return len(after_run) > 4 and not is_start_code


class SeekPoint(NamedTuple):
    """What is needed to find the packet of a keyframe in a file whose timestamps are unreliable.

    Attributes:
        block_offset: the byte offset of the container block in which the packet begins.
        checksum: the packet's CRC-32, which tells it apart from other packets in that block.
        decoding_stamp: its decoding timestamp.
    """

    block_offset: int
    checksum: int
    decoding_stamp: int


class PacketRecorder:
    """A record of the packets that pass on their way to the decoder.

    Attributes:
        stamps: the timestamp of each packet.
        seek_points: the index of a keyframe's packet → how to seek to it.
    """

    def __init__(self) -> None:
        self.stamps = array("q")
        self.seek_points: dict[int, SeekPoint] = {}

    def record(self, packets: Iterator[Packet[VideoStream]]) -> Iterator[Packet[VideoStream]]:
        """Yield each packet after recording it."""
        block_offset = -1
        checksums_in_block = set[int]()
        for packet_index, packet in enumerate(packets):
            stamp = NO_TIMESTAMP if packet.pts is None else packet.pts
            if packet.pos is not None and packet.pos > block_offset:
                block_offset = packet.pos
                checksums_in_block = set()
            # A seek stops at the first packet of the block with this checksum, so a later duplicate cannot be reached.
            if packet.is_keyframe and (checksum := zlib.crc32(bytes(packet))) not in checksums_in_block:
                checksums_in_block.add(checksum)
                decoding_stamp = stamp if packet.dts is None else packet.dts
                self.seek_points[packet_index] = SeekPoint(block_offset, checksum, decoding_stamp)
            self.stamps.append(stamp)
            yield packet

    def get_stamp(self, packet_index: int) -> int:
        """Return the timestamp of a packet; `NO_TIMESTAMP` if there is no such packet."""
        return self.stamps[packet_index] if 0 <= packet_index < len(self.stamps) else NO_TIMESTAMP
