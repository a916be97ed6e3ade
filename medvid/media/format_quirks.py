"""Tell how far a video's container and codec can be relied on to count, time and locate its frames.

Normally, each packet (a unit of encoded data) is one frame, and the container lists the packets with their timestamps.
These functions recognise the exceptions. Formats and codecs have FFmpeg's names.
"""

import functools
import itertools

import av
import av.error
from av.container import InputContainer
from av.video.stream import VideoStream

from medvid.media.containers import open_video
from medvid.media.files import FileVersion

INDEXED_FORMATS = ("mov,mp4", "matroska", "avi", "gif")
"""Formats whose frames can be listed without decoding. FFmpeg's full name, such as ``matroska,webm``, begins so."""

_LAYERED_FORMATS = ("gif", "apng")  # each frame is composited over the previous ones, so seeking is impossible
_PIPED_AVI_FRAME_COUNT = 2**30  # the frame count that FFmpeg writes if it cannot seek back to the header, as in a pipe
_HIDDEN_FRAME_CODECS = ("vp8",)  # some packets are never displayed, so there are more packets than frames
# AVI files store no timestamps, and FFmpeg guesses wrong ones for these codecs.
_GUESSED_TIMESTAMP_CODECS = ("h264", "hevc")
_PROGRESSIVE = 1  # AV_FIELD_PROGRESSIVE
_MIN_FIELD_RATE = 45  # cameras record 50 or 60 fields a second


def is_mp4(container: InputContainer) -> bool:
    """Return whether a file is MP4 or MOV, which are one format to FFmpeg."""
    return container.format.name.startswith("mov,mp4")


def is_indexed(container: InputContainer, stream: VideoStream) -> bool:
    """Whether frames can be listed and reached without decoding all."""
    return container.format.name.startswith(INDEXED_FORMATS) and stream.codec_context.name not in _HIDDEN_FRAME_CODECS


def is_seekable(container: InputContainer) -> bool:
    """Return whether decoding can start anywhere but at the first frame."""
    return container.format.name not in _LAYERED_FORMATS


def has_guessed_timestamps(container: InputContainer, stream: VideoStream) -> bool:
    """Return whether FFmpeg guesses the timestamps. With B-frames, they do not even give the order of the frames."""
    return container.format.name == "avi" and stream.codec_context.name in _GUESSED_TIMESTAMP_CODECS


def count_declared_frames(container: InputContainer, stream: VideoStream) -> int:
    """Return the frame count in the header; 0 if there is none. Some of these frames may never be displayed."""
    if is_mp4(container) and stream.frames:
        return sum(not entry.is_discard for entry in stream.index_entries)  # an edit list may cut frames away
    return 0 if stream.frames == _PIPED_AVI_FRAME_COUNT else stream.frames


def has_one_field_per_packet(stream: VideoStream, file: FileVersion) -> bool:
    """Whether each packet is one of the two fields of a frame, as in copies of H.264 from interlaced camcorders."""
    if stream.codec_context.name != "h264":
        return False
    # Ruling out progressive video by the header saves decoding. Its flag alone may be wrong, so the rate must agree.
    is_mp4_file = stream.container.format.name.startswith("mov,mp4")
    is_below_field_rate = 0 < (stream.average_rate or 0) < _MIN_FIELD_RATE
    if is_mp4_file and is_below_field_rate and stream.codec_context.field_order == _PROGRESSIVE:
        return False
    return _starts_with_field_pair(file)


@functools.lru_cache(maxsize=4096)
def _starts_with_field_pair(file: FileVersion) -> bool:
    """Whether the first two packets are one interlaced frame."""
    with open_video(file.path) as (container, stream):
        stream.codec_context.thread_type = "NONE"
        packets = list(itertools.islice(container.demux(stream), 2))
        try:  # None flushes the decoder
            frames = [frame for packet in (*packets, None) for frame in stream.codec_context.decode(packet)]
        except av.error.FFmpegError:  # reported later, when these frames are read
            return False
    return len(packets) == 2 and len(frames) == 1 and frames[0].interlaced_frame
