"""List the packets (the encoded frames) of a video without decoding them, and check that none is lost.

There are two sources. *Demuxing* reads every packet from the file. The container's *index* is a table of the packets in
its header, and is much faster to read. It is used if it is complete and agrees with the first demuxed packets, as it
does in complete MP4, MOV and some AVI files.

A *stamp* is a presentation timestamp, in ticks of the stream's time base. A *hidden* packet is decoded, but not shown.
"""

import itertools
import os
from collections.abc import Iterator

from av.container import InputContainer
from av.packet import Packet
from av.video.stream import VideoStream

from medvid.audience import name_file
from medvid.media import mp4
from medvid.media.block_chain import Integrity
from medvid.media.containers import inspect_container, make_truncation_error, raise_if_damaged
from medvid.media.files import check_limits
from medvid.media.format_quirks import INDEXED_FORMATS, count_declared_frames, is_mp4
from medvid.media.packets import (
    PacketInfo,
)
from medvid_core import limits

_NUM_VERIFIED_PACKETS = 8  # the container's index is trusted if this many first packets agree with it


def list_packets_checked(container: InputContainer, stream: VideoStream, path: str) -> list[PacketInfo]:
    """Describe the packets of a file just opened, and raise a `DataError` if they show that frames were lost."""
    is_avi = container.format.name == "avi"
    num_declared = count_declared_frames(container, stream)
    if is_avi and _is_riff_complete(path):
        # The header also counts frames that were dropped in recording. As the file is complete, they are no loss.
        num_declared = min(num_declared, len(stream.index_entries))
    packets = _list_packets(container, stream, path)
    num_frames = sum(not packet.is_hidden for packet in packets)
    if num_frames < num_declared and container.format.name.startswith(INDEXED_FORMATS):
        raise make_truncation_error(path, num_declared, num_frames)
    if is_avi and num_frames < stream.frames:
        # Frames are missing. Only the block structure shows whether the recorder dropped them, or damage did.
        raise_if_damaged(inspect_container(container, path), path)
    return packets


def _is_riff_complete(path: str) -> bool:
    """Return whether an AVI file is as long as its RIFF chunks declare."""
    with open(path, "rb") as file:
        while file.read(4) == b"RIFF":
            length = int.from_bytes(file.read(4), "little")
            if not length:  # the recorder never finished the file
                return False
            file.seek(length + length % 2, os.SEEK_CUR)
        return file.tell() <= os.path.getsize(path) + 1  # the last chunk's padding byte may be missing


def _list_packets(container: InputContainer, stream: VideoStream, path: str) -> list[PacketInfo]:
    """Describe the packets of a file just opened. If its index agrees with the first packets, no others are read."""
    from_index = _list_indexed_packets(container, stream, path)
    all_demuxed = map(PacketInfo.from_packet, demux_with_limit(container, stream, path))
    demuxed = (packet for packet in all_demuxed if packet.size)
    first_demuxed = list(itertools.islice(demuxed, _NUM_VERIFIED_PACKETS))
    if first_demuxed and from_index:
        # The index may count time from another origin than the demuxer, so align the two at the first packet.
        shift = first_demuxed[0].stamp - from_index[0].stamp
        from_index = [packet._replace(stamp=packet.stamp + shift) for packet in from_index if packet.size]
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
    if is_mp4(container):
        return mp4.read_composition_offsets(path, stream.id, num_frames)
    is_avi_without_b_frames = container.format.name == "avi" and not stream.codec_context.has_b_frames
    if is_avi_without_b_frames and inspect_container(container, path) is Integrity.WHOLE:
        return [0] * num_frames
    return None


def demux_with_limit(container: InputContainer, stream: VideoStream, path: str) -> Iterator[Packet[VideoStream]]:
    """Yield the packets of a stream; raise `DataError` once they are too many."""
    for packet_index, packet in enumerate(container.demux(stream)):
        if packet_index > limits.FRAMES:  # the last packet is empty
            check_limits(f"The {name_file('video', path)}", height=0, width=0, frames=packet_index)
        yield packet
