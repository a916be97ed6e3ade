"""Read the frame count, timestamps and frame rate of a video that has just been opened, as cheaply as is reliable.

Each function uses the container's header, which includes its index of packets (``stream.index_entries``). Where the
header may be wrong, it falls back on `list_frames`, which may have to read or even decode the whole file.
"""

from collections.abc import Sequence

from av.container import InputContainer
from av.video.stream import VideoStream

from medvid.media.containers import ELEMENTARY_FORMATS
from medvid.media.files import FileVersion
from medvid.media.format_quirks import count_declared_frames, has_one_field_per_packet, is_indexed
from medvid.media.frame_index import list_frames
from medvid.media.packets import (
    PacketInfo,
    has_placeholders,
    is_trimmed,
)


def count_frames(container: InputContainer, stream: VideoStream, file: FileVersion) -> int:
    """Return the number of frames of a file just opened: from its header if that holds it, else as listed or decoded.

    Raises:
        DataError: the file is damaged or truncated.
    """
    num_declared = count_declared_frames(container, stream)
    has_frame_count = num_declared and is_indexed(container, stream) and container.format.name != "gif"
    if has_frame_count and _are_all_frames_shown(container, stream) and not has_one_field_per_packet(stream, file):
        return num_declared
    return list_frames(file).frames


def _are_all_frames_shown(container: InputContainer, stream: VideoStream) -> bool:
    """Return whether every declared frame decodes: none was dropped in recording, or lost its reference in trimming."""
    if container.format.name == "avi" and len(stream.index_entries) < stream.frames:
        return False
    if has_placeholders(stream, (entry.size for entry in stream.index_entries)):
        return False
    return not is_trimmed(stream, map(PacketInfo.from_packet, container.demux(stream)))


def read_timestamps(
    container: InputContainer, stream: VideoStream, file: FileVersion, num_frames: int
) -> Sequence[int]:
    """Return the time stamps of all frames. Of an AVI file, or a truncated one, only those of the index are known."""
    entries = stream.index_entries
    if len(entries) == num_frames:
        is_truncated = entries[num_frames - 1].pos >= file.size
        if container.format.name == "avi" or is_truncated:
            return [entry.timestamp for entry in entries]
    return list_frames(file).raw_stamps


def read_frame_rate(stream: VideoStream, file: FileVersion) -> float | None:
    """Return the frame rate in the header, or None. If the header counts interlaced fields, the rate is measured."""
    if has_one_field_per_packet(stream, file):
        stamps = list_frames(file).stamps
        if len(stamps) > 1 and stream.time_base:
            duration_s = float((stamps[-1] - stamps[0]) * stream.time_base)
            return (len(stamps) - 1) / duration_s
    rate = stream.guessed_rate if stream.container.format.name in ELEMENTARY_FORMATS else stream.average_rate
    return float(rate) if rate else None
