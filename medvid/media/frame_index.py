"""Build the index of a video's frames: their number, their timestamps, and where decoding can start.

Annotations refer to frames by index, but FFmpeg knows only packets (the encoded data) and timestamps. `list_frames`
therefore builds a `FrameIndex` for each file, with which `medvid.media.cursors` seeks. There are two ways:

1. From the list of packets, each of which counts as one frame. This is for MP4, MOV, AVI, Matroska, WebM and GIF.
2. By decoding the whole file once (`list_frames_by_decoding`). This is for all other formats, and for files in which
   packets and frames may not correspond one to one: VP8, MPEG-4 with placeholders for dropped frames, trimmed videos
   whose first frames have lost their references, and H.264 with one interlaced field per packet.

A *stamp* is a presentation timestamp, in ticks of the stream's time base.
"""

import functools
import itertools
from array import array
from collections.abc import Sequence
from dataclasses import dataclass

from av.container import InputContainer
from av.video.stream import VideoStream

from medvid.media.containers import check_container_intact, decode, get_frame_size, open_video
from medvid.media.files import FileVersion
from medvid.media.format_quirks import has_guessed_timestamps, has_one_field_per_packet, is_indexed, is_mp4, is_seekable
from medvid.media.packet_listing import demux_with_limit, list_packets_checked
from medvid.media.packets import (
    PacketInfo,
    PacketRecorder,
    SeekPoint,
    has_placeholders,
    is_trimmed,
)
from medvid.media.timing import NO_TIMESTAMP

UNKNOWN_PACKET = -1
"""The packet index of a decoded frame that cannot be traced to its packet."""


@dataclass(frozen=True)
class FrameIndex:
    """An index of a video's frames, in presentation order.

    Frames are located by their timestamps or, if the index was built by decoding, by the indices of their packets.
    With B-frames, the packets are stored in another order than the frames are shown::

        frame            0    1     2     3
        stamps           0    512   1024  1536
        packet_indices   0    2     3     1

    Attributes:
        frames: the number of frames.
        stamps: the timestamp of each frame; empty if frames cannot be located by them.
        keyframes: indices of the frames at which decoding can start.
        raw_stamps: the timestamps as they are stored, even if some are `NO_TIMESTAMP` or do not increase.
        size: height and width as stored, according to the header or the first frame.
        packet_indices: the index of each frame's packet; empty unless the video was decoded.
        flat_seek_points: the `SeekPoint` of each keyframe, concatenated to save memory; empty if ``packet_indices`` is.
        reorder_depth: for H.264 in MP4 and MOV, the number of frames that the decoder holds back to reorder B-frames;
            else None. Knowing it, a cursor can reopen the file without trial decoding.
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
        packets = list_packets_checked(container, stream, file.path)
        needs_decoding = (
            not is_indexed(container, stream)
            or has_placeholders(stream, (packet.size for packet in packets))
            or is_trimmed(stream, iter(packets))
            or has_one_field_per_packet(stream, file)
        )
        if not needs_decoding:
            return _index_packets(container, stream, packets)
    return list_frames_by_decoding(file)


def _index_packets(container: InputContainer, stream: VideoStream, packets: list[PacketInfo]) -> FrameIndex:
    """Build the index of a video in which each packet is one frame, unless it is hidden."""
    frames = sorted(packet for packet in packets if not packet.is_hidden)  # by timestamp: presentation order
    raw_stamps = array("q", (frame.stamp for frame in frames))
    is_order_unknown = has_guessed_timestamps(container, stream) and stream.codec_context.has_b_frames
    stamps = () if is_order_unknown else _keep_if_increasing(raw_stamps)
    can_seek = is_seekable(container)
    keyframes = array("q", (index for index, frame in enumerate(frames) if frame.is_keyframe and can_seek))
    is_h264_mp4 = is_mp4(container) and stream.codec_context.name == "h264"
    reorder_depth = stream.codec_context.reorder_depth if is_h264_mp4 and len(container.streams.video) == 1 else None
    return FrameIndex(
        frames=len(frames),
        stamps=stamps,
        keyframes=keyframes,
        raw_stamps=raw_stamps,
        size=get_frame_size(stream),
        reorder_depth=reorder_depth,
    )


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
        frame_size = get_frame_size(stream)
        can_seek = is_seekable(container)
        packets = recorder.record(demux_with_limit(container, stream, file.path))
        for frame_index, frame in enumerate(decode(container, stream, file.path, packets, first_packet_index=0)):
            if frame_index == 0:
                frame_size = (frame.height, frame.width)
            # `decode` has replaced each timestamp by the index of the packet.
            packet_index = UNKNOWN_PACKET if frame.pts is None else frame.pts
            if frame.key_frame and packet_index in recorder.seek_points and can_seek:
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


def _keep_if_increasing(stamps: Sequence[int]) -> Sequence[int]:
    """Return the timestamps if all are known and strictly increasing; else an empty sequence."""
    return stamps if NO_TIMESTAMP not in stamps and all(a < b for a, b in itertools.pairwise(stamps)) else ()
