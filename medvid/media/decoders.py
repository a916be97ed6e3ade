"""Decoders that can seek, and can tell which frame they have decoded. `medvid.media.cursors` drives them.

FFmpeg does not number its frames. So the ``pts`` of each decoded frame is compared with the value that the file's
`FrameIndex` expects, the frame's *id*. There are two kinds of id, with a decoder for each:

- `TimestampDecoder`: the presentation timestamp (*stamp*), if the index was built without decoding.
- `PacketIndexDecoder`: the index of the frame's packet otherwise. `decode` writes that index into the frame's ``pts``.

A *leading frame* precedes the keyframe that was sought. The decoder may output some after a seek, and they are ignored.
"""

import itertools
import zlib
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import override

from av.container import InputContainer
from av.packet import Packet
from av.video.frame import VideoFrame
from av.video.stream import VideoStream

from medvid.media.containers import MPEG_STREAM_FORMATS, decode, open_file, prepare_stream
from medvid.media.frame_index import UNKNOWN_PACKET, FrameIndex
from medvid.media.packets import SeekPoint
from medvid.media.timing import NO_TIMESTAMP

_MAX_LEADING_FRAMES = 32
"""Leading frames precede the keyframe by up to this many."""


class FrameMismatchError(Exception):
    """The decoder's output does not match the frame index."""


class Decoder(ABC):
    """A decoder of one file, which stays closed until `ensure_open`.

    Attributes:
        frames: the decoded frames, from the start of the file or from the last seek on.
        may_seek: whether `seek` may be called.
    """

    _container: InputContainer
    _stream: VideoStream

    def __init__(self, path: str, frame_table: FrameIndex, *, may_seek: bool = True) -> None:
        self.frames: Iterator[VideoFrame] = iter(())
        self.may_seek = may_seek
        self._path = path
        self._frame_table = frame_table
        self._is_open = False

    def ensure_open(self) -> None:
        """Open the file and decode from its start, unless it is open already."""
        if not self._is_open:
            self._start()

    def close(self) -> None:
        """Close the file."""
        self.frames = iter(())
        if self._is_open:
            self._container.close()
            self._is_open = False

    def _open_stream(self, *, trial: bool) -> None:
        self._container = open_file(self._path, trial=trial)
        self._is_open = True
        self._stream = prepare_stream(self._container, self._path)

    @abstractmethod
    def _start(self) -> None:
        """Open the file, and let ``frames`` begin at its start."""

    @abstractmethod
    def seek(self, keyframe_position: int) -> None:
        """Let ``frames`` begin at a keyframe, which is given by its position in `FrameIndex.keyframes`."""

    @abstractmethod
    def is_frame_at(self, frame: VideoFrame, index: int) -> bool:
        """Return whether a decoded frame has the id of the frame at this index."""

    @abstractmethod
    def is_leading_frame(self, frame: VideoFrame, expected_index: int, is_just_after_seek: bool) -> bool:
        """Return whether an unexpected frame is a leading frame. Any other shows that frames are missing."""

    @abstractmethod
    def allow_skipping(self, indices: range) -> None:
        """Allow the decoder to leave out any of these frames, which are the next ones to come."""

    @abstractmethod
    def has_skipped(self, index: int, decoded_frame: VideoFrame) -> bool:
        """Return whether the frame at an index was left out with permission, judging by the frame that came instead."""


class TimestampDecoder(Decoder):
    """A decoder that identifies frames by their timestamps.

    Attributes:
        uses_fast_path: whether it opens the file without trial decoding, skips unneeded frames, and uses threads.
    """

    def __init__(self, path: str, frame_table: FrameIndex, *, uses_fast_path: bool) -> None:
        super().__init__(path, frame_table)
        self.uses_fast_path = uses_fast_path
        self._first_needed_stamp = NO_TIMESTAMP  # only earlier frames may be skipped; none is earlier than this value
        self._skippable_stamps = set[int]()  # the frames that FFmpeg was told it may skip, so that they may be absent

    @override
    def _start(self) -> None:
        # If the index states the reorder depth, the fast path can do without trial decoding.
        reorder_depth = self._frame_table.reorder_depth if self.uses_fast_path else None
        self._open_stream(trial=reorder_depth is None)
        if reorder_depth is not None:
            self._stream.codec_context.reorder_depth = reorder_depth
        if not self.uses_fast_path:
            # Several threads would decode ahead, and fail on damage that lies after the requested frames.
            self._stream.codec_context.thread_count = 1
        self._decode_from_here()

    @override
    def seek(self, keyframe_position: int) -> None:
        keyframe = self._frame_table.keyframes[keyframe_position]
        self._container.seek(self._frame_table.stamps[keyframe], stream=self._stream)
        self._decode_from_here()

    @override
    def is_frame_at(self, frame: VideoFrame, index: int) -> bool:
        return frame.pts == self._frame_table.stamps[index]

    @override
    def is_leading_frame(self, frame: VideoFrame, expected_index: int, is_just_after_seek: bool) -> bool:
        return frame.pts is not None and frame.pts < self._frame_table.stamps[expected_index]

    @override
    def allow_skipping(self, indices: range) -> None:
        self._first_needed_stamp = self._frame_table.stamps[indices.stop] if indices else NO_TIMESTAMP
        self._skippable_stamps.clear()

    @override
    def has_skipped(self, index: int, decoded_frame: VideoFrame) -> bool:
        stamp = self._frame_table.stamps[index]
        return stamp in self._skippable_stamps and stamp < (decoded_frame.pts or 0)

    def _decode_from_here(self) -> None:
        packets = self._container.demux(self._stream)
        if self.uses_fast_path and self._stream.codec_context.name == "h264":
            packets = self._skip_unneeded_frames(packets)
        self.frames = decode(self._container, self._stream, self._path, packets)

    def _skip_unneeded_frames(self, packets: Iterator[Packet[VideoStream]]) -> Iterator[Packet[VideoStream]]:
        """Let the decoder skip B-frames that are not needed, if no other frame refers to them.

        Only H.264 marks these reliably: in HEVC, a higher temporal layer may refer to a frame with that mark.
        """
        context = self._stream.codec_context
        max_stamp = NO_TIMESTAMP
        for packet in packets:
            stamp = max_stamp if packet.pts is None else packet.pts
            is_b_frame = stamp < max_stamp  # it is shown before a frame that is decoded earlier
            is_skippable = is_b_frame and stamp < self._first_needed_stamp
            if is_skippable:
                self._skippable_stamps.add(stamp)
            context.skip_frame = "NONREF" if is_skippable else "DEFAULT"
            max_stamp = max(max_stamp, stamp)
            yield packet


class PacketIndexDecoder(Decoder):
    """A decoder that identifies frames by the indices of their packets. It never skips a frame.

    Attributes:
        has_seeked: whether it has tried to seek.
    """

    has_seeked = False

    @override
    def _start(self) -> None:
        self._open_stream(trial=True)
        self._decode_from(self._container.demux(self._stream), first_packet_index=0)

    @override
    def seek(self, keyframe_position: int) -> None:
        self.has_seeked = True
        keyframe = self._frame_table.keyframes[keyframe_position]
        packets = self._seek_to_packet(self._frame_table.get_seek_point(keyframe_position))
        self._decode_from(packets, first_packet_index=self._frame_table.packet_indices[keyframe])

    @override
    def is_frame_at(self, frame: VideoFrame, index: int) -> bool:
        return _get_packet_index(frame) == self._frame_table.packet_indices[index]

    @override
    def is_leading_frame(self, frame: VideoFrame, expected_index: int, is_just_after_seek: bool) -> bool:
        earliest_index = max(0, expected_index - _MAX_LEADING_FRAMES)
        leading_packets = self._frame_table.packet_indices[earliest_index:expected_index]
        return is_just_after_seek and _get_packet_index(frame) in leading_packets

    @override
    def allow_skipping(self, indices: range) -> None:
        pass

    @override
    def has_skipped(self, index: int, decoded_frame: VideoFrame) -> bool:
        return False

    def _decode_from(self, packets: Iterator[Packet[VideoStream]], first_packet_index: int) -> None:
        self.frames = decode(self._container, self._stream, self._path, packets, first_packet_index)

    def _seek_to_packet(self, point: SeekPoint) -> Iterator[Packet[VideoStream]]:
        """Return the packets from a keyframe on. Seek to its block, and recognise it there by its checksum."""
        if self._container.format.name in MPEG_STREAM_FORMATS:
            self._container.seek(point.block_offset, unsupported_byte_offset=True)
        else:
            self._container.seek(point.decoding_stamp, stream=self._stream)
        packets = self._container.demux(self._stream)
        for packet in packets:
            if packet.pos in (point.block_offset, None) and zlib.crc32(bytes(packet)) == point.checksum:
                return itertools.chain([packet], packets)
            if (packet.pos or 0) > point.block_offset:
                break
        raise FrameMismatchError


def _get_packet_index(frame: VideoFrame) -> int:
    return UNKNOWN_PACKET if frame.pts is None else frame.pts
