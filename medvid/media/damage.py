"""Detect missing or overwritten data (holes) and truncation in video files, by walking their container structure.

FFmpeg skips what it cannot parse and goes on, so that later frames silently get wrong indices. Gaps in the timestamps
prove nothing, because recorders drop frames too. But a container is a chain of blocks, each of which gives the offset
of the next: a hole breaks the chain, and a dropped frame does not.

There is one checker per container format. Each takes the open file and its size. Byte offsets and bit masks are those
of the specification that its docstring cites. `medvid.media.containers` calls `check_integrity`, and raises the errors.
"""

import enum
import functools
import os
import re
import struct
import zlib
from collections.abc import Callable, Iterator
from typing import BinaryIO

import numpy as np

from medvid.media.files import FileVersion

_CHUNK_BYTES = 2**20
_SECTOR_BYTES = 512
_BIT_REVERSED = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))
_FOURCC = re.compile(rb"[ -~]{4}")


class Integrity(enum.Enum):
    """The result of a check.

    Attributes:
        WHOLE: no damage was found, or the format cannot be checked.
        HOLE: data inside the file are missing or overwritten.
        TRUNCATED: the file ends inside a block, or before the length that it declares.
        UNFINISHED: the file has no clean end and declares no length, so that a loss can be neither shown nor excluded.
            It is read, with a note for the user.
    """

    WHOLE = enum.auto()
    HOLE = enum.auto()
    TRUNCATED = enum.auto()
    UNFINISHED = enum.auto()


@functools.lru_cache(maxsize=4096)
def check_integrity(version: FileVersion, container: str, stream: int) -> Integrity:
    """Walk the blocks of a file, and return whether it is intact.

    Args:
        version: the file. The result is cached until it changes.
        container: FFmpeg's name of the format, such as ``mov,mp4,m4a,3gp,3g2,mj2``. The first item selects the checker.
        stream: the id of the video stream. Only transport streams need it, in which it is the packet identifier (PID).
    """
    checkers: dict[str, Callable[[BinaryIO, int], Integrity]] = {
        "asf": _check_asf,
        "avi": _check_avi,
        "flv": _check_flv,
        "gif": _check_gif,
        "matroska": _check_matroska,
        "mov": _check_fragmented_mp4,
        "mpeg": _check_program_stream,
        "mpegts": functools.partial(_check_transport_stream, video=stream),
        "ogg": _check_ogg,
    }
    checker = checkers.get(container.partition(",")[0])
    if checker is None:
        return Integrity.WHOLE
    with open(version.path, "rb") as file:
        try:
            return checker(file, version.size)
        except IndexError, struct.error:  # the file ends inside the header of a block
            return Integrity.TRUNCATED


def _read_chunks(file: BinaryIO, start: int, end: int) -> Iterator[bytes]:
    file.seek(start)
    return (file.read(min(_CHUNK_BYTES, end - offset)) for offset in range(start, end, _CHUNK_BYTES))


def _count_zeros(file: BinaryIO, start: int, end: int) -> int:
    """Count the zero bytes from a position on."""
    count = 0
    for chunk in _read_chunks(file, start, end):
        rest = chunk.lstrip(b"\0")
        count += len(chunk) - len(rest)
        if rest:
            break
    return count


def _contains_pattern(file: BinaryIO, start: int, end: int, pattern: bytes) -> bool:
    """Whether a regular expression matches after a position."""
    previous_tail = b""
    for chunk in _read_chunks(file, start, end):
        if re.search(pattern, previous_tail + chunk, re.DOTALL):
            return True
        previous_tail = chunk[-1024:]
    return False


def _classify_break(file: BinaryIO, offset: int, size: int, block_pattern: bytes) -> Integrity:
    """Classify a file whose chain of blocks breaks at an offset. ``block_pattern`` matches the start of a block.

    If another block follows, there is a hole. Otherwise the rest of the file decides:

    - less than a disk sector is padding or vendor data, so the file is whole;
    - zeros that begin inside the last block and reach the end of the file are a hole;
    - anything else may be vendor data or an overwritten end, so the file is unfinished.
    """
    if size - offset < _SECTOR_BYTES:
        return Integrity.HOLE if _contains_pattern(file, offset, size, block_pattern) else Integrity.WHOLE
    start = max(0, offset - 4)
    if _contains_pattern(file, offset, size, block_pattern) or _count_zeros(file, start, size) == size - start:
        return Integrity.HOLE
    return Integrity.UNFINISHED


def _read_at(file: BinaryIO, offset: int, count: int) -> bytes:
    file.seek(offset)
    return file.read(count)


def _classify_end(offset: int, size: int) -> Integrity:
    """Classify a file whose last block ends at ``offset``, according to that block's header."""
    return Integrity.TRUNCATED if offset > size else Integrity.WHOLE


def _check_gif(file: BinaryIO, size: int) -> Integrity:
    """Walk the extension ("!") and image (",") blocks up to the trailer (";"). GIF89a, sections 15 to 27."""

    def count_palette_bytes(flags: int) -> int:
        """Return the size of a colour table: 2 ** (n + 1) RGB triples, with n in the low bits, if the top bit is 1."""
        return 6 << (flags & 7) if flags & 0x80 else 0

    offset = 13 + count_palette_bytes(_read_at(file, 10, 1)[0])  # after the 13-byte header and the global colour table
    while (head := _read_at(file, offset, 11))[0] in b"!,":
        # Skip the block's header, and then its sub-blocks: each begins with its length, and a length of 0 ends them.
        file.seek(offset + (2 if head[:1] == b"!" else 11 + count_palette_bytes(head[9])))
        while length := file.read(1)[0]:
            file.seek(length, os.SEEK_CUR)
        offset = file.tell()
    # A graphic control extension (21 F9 04) begins a frame. If one follows, the ";" was not the trailer.
    has_trailer = head.lstrip(b"\0").startswith(b";") and not _contains_pattern(file, offset, size, b"!\xf9\x04")
    return Integrity.WHOLE if has_trailer else Integrity.HOLE


# IDs of Matroska's EBML elements.
_SEGMENT = 0x18538067
_CLUSTER = 0x1F43B675
_CHECKSUM = 0xBF
_MATROSKA_ELEMENTS = frozenset(
    (
        *(0x1A45DFA3, _SEGMENT, 0xEC, _CHECKSUM),  # EBML header, Segment, Void, CRC-32
        # In a segment: SeekHead, Info, Tracks, Cluster, Cues, Attachments, Chapters, Tags.
        *(0x114D9B74, 0x1549A966, 0x1654AE6B, _CLUSTER, 0x1C53BB6B, 0x1941A469, 0x1043A770, 0x1254C367),
        # In a cluster: Timestamp, SilentTracks, Position, PrevSize, SimpleBlock, BlockGroup, EncryptedBlock.
        *(0xE7, 0x5854, 0xA7, 0xAB, 0xA3, 0xA0, 0xAF),
    )
)


def _check_matroska(file: BinaryIO, size: int) -> Integrity:
    """Walk the EBML elements, each an ID and a length of variable width. The frames are in one segment's clusters.

    The walk enters segments and clusters, and steps over all other elements. A recording that was never finalised
    declares no length for its segment, and perhaps none for its clusters.

    RFC 8794, sections 4 to 6 and 11.3, and RFC 9559, section 5.1.
    """
    offset = segment_end = cluster_end = 0  # an end of 0 is unknown
    while offset < (segment_end or size):
        head = _read_at(file, offset, 12).ljust(17, b"\xff")  # padded, so that a header cut short can still be parsed
        id_width = 9 - head[0].bit_length()  # a number has one byte more than there are zeros before its first 1
        length_width = 9 - head[id_width].bit_length()
        element_id = int.from_bytes(head[:id_width])
        unknown_length = (1 << 7 * length_width) - 1  # all value bits set
        length = int.from_bytes(head[id_width : id_width + length_width]) & unknown_length
        start = offset + id_width + length_width
        if element_id not in _MATROSKA_ELEMENTS or length_width > 8 or start > size:
            # No valid element begins here. If the segment declares its length, that is a hole. If not, the file may
            # simply end here: first the case that no cluster is known to be open, then the end inside a cluster.
            if not segment_end and (offset == cluster_end or (offset > cluster_end and size - offset < _SECTOR_BYTES)):
                return (
                    Integrity.UNFINISHED
                    if element_id in _MATROSKA_ELEMENTS
                    else _classify_break(file, offset, size, _CLUSTER.to_bytes(4))
                )
            is_cut_off = not segment_end and (start > size or offset + _count_zeros(file, offset, size) == size)
            return Integrity.UNFINISHED if is_cut_off else Integrity.HOLE
        end = 0 if length == unknown_length or (element_id == _SEGMENT and not length) else start + length
        if element_id == _SEGMENT:
            if end > size:
                return Integrity.TRUNCATED
            offset = start
            segment_end = end
        elif element_id == _CLUSTER:
            if 0 < end <= size and not _has_valid_checksum(file, start, end):
                return Integrity.HOLE
            offset = start
            cluster_end = end
        elif not end or offset < cluster_end < end or 0 < segment_end < end:
            # Only segments and clusters may have an unknown length, and no element may reach beyond its parent.
            return Integrity.HOLE
        else:
            offset = end
    return Integrity.UNFINISHED if max(offset, cluster_end) > size else Integrity.WHOLE


def _has_valid_checksum(file: BinaryIO, start: int, end: int) -> bool:
    """Whether the content of a Matroska element agrees with its checksum, if it has one."""
    head = _read_at(file, start, 6)
    if head[:2] != bytes((_CHECKSUM, 0x84)):  # the optional first child: its ID, a length of 4, and then the CRC-32
        return True
    crc = 0
    for chunk in _read_chunks(file, start + 6, end):
        crc = zlib.crc32(chunk, crc)
    return crc == int.from_bytes(head[2:], "little")


def _check_transport_stream(file: BinaryIO, size: int, video: int) -> Integrity:
    """Check the sync bytes and continuity counters of an MPEG transport stream. ISO 13818-1, section 2.4.3.

    All packets have one size and begin with the sync byte "G". Those of the stream with the PID ``video`` count from 0
    to 15. The counter may jump where files were joined: there, a program table is followed by the start of a keyframe.

    A packet has 188 bytes, to which M2TS adds a timecode of 4 and DVB an error correction of 16. It begins with::

        byte 0     0x47 ("G")
        byte 1     0x80 transport error, 0x40 start of a payload unit, 0x1F high bits of the packet identifier (PID)
        byte 2     low bits of the PID; 0 is the program association table
        byte 3     0x20 has an adaptation field, 0x10 has a payload, 0x0F continuity counter
        byte 4     length of the adaptation field
        byte 5     flags of that field: 0x80 discontinuity, 0x40 random access (a keyframe)
    """
    head = file.read(2**14)
    # Find the first packet and the packet size. Try offset 4 first: in M2TS, a timecode precedes each packet.
    layouts = ((first, stride) for first in (4, *range(len(head) // 2)) for stride in (188, 192, 204))
    synced = ((first, stride) for first, stride in layouts if set(head[first::stride][:8]) == set(b"G"))
    start, packet_size = next(synced, (0, 0))  # the first layout in which up to eight packets in a row begin with "G"
    first_pid = int.from_bytes(head[start + 1 : start + 3]) & 0x1FFF
    # Other data may precede the packets, if the first of these is a table (a PID below 32), as at a recording's start.
    has_vendor_header = b"G" not in head[:5:4] and first_pid < 32
    if not packet_size or (start > 2 * packet_size and not has_vendor_header):  # a recording may begin inside a packet
        return Integrity.WHOLE if head.startswith(b"ID3") else Integrity.HOLE
    offset = start
    # The file is checked in chunks of 8192 packets. These three carry the state from one chunk to the next.
    last_counter = None  # the continuity counter of the last video packet
    is_after_table = False  # whether a program table has come since that packet
    marks_keyframes = False  # whether the file uses the random access indicator at all
    while len(chunk := _read_at(file, offset, packet_size * 2**13)) >= 188 and chunk.startswith(b"G"):
        sync_bytes = chunk[::packet_size]
        num_synced = len(sync_bytes) - len(sync_bytes.lstrip(b"G"))
        num_packets = min((len(chunk) - 188) // packet_size + 1, num_synced)
        headers = np.ndarray((num_packets, 6), np.uint8, chunk, strides=(packet_size, 1)).astype(np.int32)
        offset += num_packets * packet_size
        pids = (headers[:, 1] & 0x1F) << 8 | headers[:, 2]
        if (headers[pids == video, 1] & 0x80).any():  # the transport error indicator
            return Integrity.HOLE
        has_payload = headers[:, 3] & 0x10 > 0
        video_rows = np.flatnonzero((pids == video) & has_payload)
        tables_so_far = np.cumsum(pids == 0) + is_after_table
        if len(video_rows):
            video_headers = headers[video_rows]
            counters = video_headers[:, 3] & 15
            # A step of 1 is normal, and one of 0 is a repeated packet, which the standard allows.
            is_jump = np.diff(counters, prepend=counters[0] if last_counter is None else last_counter) % 16 > 1
            has_adaptation_field = (video_headers[:, 3] & 0x20 > 0) & (video_headers[:, 4] > 0)
            flags = np.where(has_adaptation_field, video_headers[:, 5], 0)
            is_announced = flags & 0x80 > 0  # the discontinuity indicator
            is_keyframe = flags & 0x40 > 0  # the random access indicator
            marks_keyframes |= bool(is_keyframe.any())
            is_start = is_keyframe if marks_keyframes else video_headers[:, 1] & 0x40 > 0  # else any payload start
            is_join = is_start & (np.diff(tables_so_far[video_rows], prepend=0) > 0)
            if (is_jump & ~is_announced & ~is_join).any():
                return Integrity.HOLE
            last_counter = counters[-1]
        is_after_table = bool(tables_so_far[-1] > (tables_so_far[video_rows[-1]] if len(video_rows) else 0))
    ends_in_timecode = (
        packet_size == 192 and 0 < size - offset + 4 <= 4 and _read_at(file, offset - 4, 4).strip(b"\r\n")
    )
    if chunk.startswith(b"G") or ends_in_timecode:  # the file ends inside a packet, or inside the timecode before one
        return Integrity.TRUNCATED
    four_sync_bytes = b"G.{%d}" % (packet_size - 1) * 3 + b"G"
    return _classify_break(file, offset - packet_size + 188, size, four_sync_bytes)


def _check_program_stream(file: BinaryIO, size: int) -> Integrity:
    """Walk the packs and packets of an MPEG program stream. ISO 13818-1, section 2.5.3.

    Long runs of zeros are legal only on Video CDs (sectors of 2324 bytes), whose first pack is padding.
    """
    if file.read(4) != b"\0\0\1\xba":  # the file does not begin with a pack header, so it cannot be walked
        return Integrity.WHOLE
    offset = 0
    # An MPEG-1 pack whose first packet belongs to the padding stream (0xBE).
    is_video_cd = _read_at(file, 4, 1)[0] >> 4 == 2 and _read_at(file, 27, 4) == b"\0\0\1\xbe"
    while offset < size:
        head = _read_at(file, offset, 14)
        if head[:3] != b"\0\0\1" or head[3] < 0xB9:
            # No pack or packet starts here. Only filling may follow: 0xFF bytes, or a tolerable run of zeros.
            zeros = _count_zeros(file, offset, size)
            if (is_video_cd and offset + zeros == size) or head == b"\xff" * len(head):
                return Integrity.WHOLE
            if zeros < 3 or offset + zeros == size or ((zeros - 2) % 2324 > 20 and not is_video_cd):
                return _classify_break(file, offset, size, b"\0\0\1[\xba-\xef]")
            offset += zeros - 2  # the last two zeros belong to the next start code
        elif head[3] == 0xBA:  # a pack header, of MPEG-2 or else MPEG-1
            offset += 14 + (head[13] & 7) if head[4] >> 6 == 1 else 12
        else:  # the end code, or a packet with its length
            offset += 4 if head[3] == 0xB9 else 6 + int.from_bytes(head[4:6])
    return _classify_end(offset, size)


def _check_fragmented_mp4(file: BinaryIO, size: int) -> Integrity:
    """Walk the top-level boxes. Only fragmented MP4 files lack a table of all frames. ISO 14496-12, 4.2 and 8.8."""
    offset = 0
    is_fragmented = False
    fragment_pattern = b"\0\0\0\x10mfhd"  # the header box of a movie fragment (``moof``), which has 16 bytes
    while offset + 8 <= size:
        length, name, extended_length = struct.unpack(">I4sQ", _read_at(file, offset, 16).ljust(16, b"\0"))
        if length == 1:  # a 64-bit length follows the name
            length = extended_length
        elif length == 0:  # the box extends to the end of the file
            length = size - offset
        if length < 8 or not _FOURCC.fullmatch(name):
            if is_fragmented or _contains_pattern(file, offset, min(size, offset + 2**26), fragment_pattern):
                return _classify_break(file, offset, size, fragment_pattern)
            return Integrity.WHOLE
        is_fragmented |= name == b"moof"
        offset += length
        if offset > size and name not in (b"moof", b"mdat"):  # the incomplete box holds no frames
            return Integrity.WHOLE
    return _classify_end(offset, size) if is_fragmented else Integrity.WHOLE


def _check_avi(file: BinaryIO, size: int) -> Integrity:
    """Walk the RIFF chunks, each a name and a length. Lists hold chunks, and the frames are in the lists ``movi``."""
    offset = frames_end = 0
    while offset + 12 <= size:
        name, length, kind = struct.unpack("<4sI4s", _read_at(file, offset, 12))
        if not _FOURCC.fullmatch(name):
            # The chain breaks here. That is harmless after the list of frames, but not before it or inside it.
            return Integrity.WHOLE if 0 < frames_end <= offset else Integrity.HOLE
        if kind == b"movi" and name == b"LIST":
            frames_end = offset + 8 + length
        should_descend = name == b"RIFF" or (name == b"LIST" and kind in (b"movi", b"rec "))
        offset += 12 if should_descend else 8 + length + length % 2
    return _classify_end(offset - 1, size) if frames_end > size else Integrity.WHOLE  # 1: a padding byte may be missing


def _check_flv(file: BinaryIO, size: int) -> Integrity:
    """Walk the tags of audio, video or script data, each followed by its length. Flash Video 10.1, annex E."""
    offset = int.from_bytes(_read_at(file, 5, 4)) + 4  # after the header, which states its size, and a length of 0
    while offset < size:
        head = _read_at(file, offset, 11)
        # A tag's header has a type (8 audio, 9 video, 15 and 18 script), a size, a time, and a stream id that is 0.
        if head[0] & 0x1F not in (8, 9, 15, 18) or any(head[8:]):
            return _classify_break(file, offset, size, b"\0...[\x08\x09].{6}\0{4}")
        offset += 15 + int.from_bytes(head[1:4])  # 11 bytes of header, the data, and 4 bytes of length
    return _classify_end(offset - 4, size)  # the length after the last tag may be missing


def _check_ogg(file: BinaryIO, size: int) -> Integrity:
    """Check the page numbers and checksums of each stream; the CRC is zlib's with reversed bits. RFC 3533, part 6."""
    offset = 0
    last_pages: dict[int, int] = {}
    while offset < size:
        head = _read_at(file, offset, 27)
        if not b"OggS".startswith(head[:4]):
            return _classify_break(file, offset, size, b"OggS")
        stream, page, checksum, segments = struct.unpack("<14xII4sB", head)
        if page and last_pages.get(stream, 0) > 1 and page != last_pages[stream] + 1:
            return Integrity.HOLE
        lengths = file.read(segments)
        content = head[:22] + bytes(4) + head[26:] + lengths + file.read(sum(lengths))  # the page, with a checksum of 0
        last_pages[stream] = page
        offset += 27 + segments + sum(lengths)
        crc = zlib.crc32(content.translate(_BIT_REVERSED), 0xFFFFFFFF) ^ 0xFFFFFFFF
        if offset <= size and crc.to_bytes(4).translate(_BIT_REVERSED) != checksum:
            return Integrity.HOLE
    return _classify_end(offset, size)


def _check_asf(file: BinaryIO, size: int) -> Integrity:
    """Check that all data packets are present and well formed. They have one size. ASF 1.20, sections 3.2 and 5."""
    (header_size,) = struct.unpack("<Q", _read_at(file, 16, 8))  # the size of the Header Object
    head = _read_at(file, 0, min(header_size, _CHUNK_BYTES))
    properties = head.find(bytes.fromhex("a1dcab8c47a9cf118ee400c00c205365"))  # the GUID of the File Properties Object
    if properties < 0:
        return Integrity.WHOLE
    num_packets, flags, packet_size = struct.unpack_from("<Q24xII", head, properties + 56)
    start = header_size + 50  # the first packet follows the 50-byte header of the Data Object
    # Not checked: a broadcast, whose packet count is invalid, and packets without the error correction flags 0x82.
    if flags & 1 or not packet_size or _read_at(file, start, 1) != b"\x82":
        return Integrity.WHOLE
    if start + num_packets * packet_size > size:
        return Integrity.TRUNCATED
    is_intact = all(
        _is_asf_packet(_read_at(file, start + packet * packet_size, packet_size)) for packet in range(num_packets)
    )
    return Integrity.WHOLE if is_intact else Integrity.HOLE


def _is_asf_packet(packet: bytes) -> bool:
    """Return whether each payload of a packet names its stream, and all fit into the packet. ASF 1.20, section 5.2."""
    widths = (0, 1, 2, 4)  # a field's size in bytes, by the two bits of ``flags`` or ``properties`` that encode it
    flags = packet[3]
    properties = packet[4]
    # The header has 11 fixed bytes, and three fields of variable size: sequence, padding length and packet length.
    offset = 11 + sum(widths[flags >> shift & 3] for shift in (1, 3, 5))
    if packet[0] != 0x82 or not flags & 1:  # of a packet with a single payload, only the first byte is checked
        return packet[0] == 0x82
    count = packet[offset] & 63
    length_width = widths[packet[offset] >> 6]
    offset += 1
    for _ in range(count):
        if offset >= len(packet) or not packet[offset] & 127:  # stream numbers begin at 1
            return False
        # Skip the stream number, the media object's number and the offset into that object.
        offset += 1 + widths[properties >> 4 & 3] + widths[properties >> 2 & 3]
        for width in (widths[properties & 3], length_width):  # replicated data, then the payload
            offset += width + int.from_bytes(packet[offset : offset + width], "little")
    return offset <= len(packet)
