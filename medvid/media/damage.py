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
from typing import BinaryIO, NamedTuple

import numpy as np
import numpy.typing as npt

from medvid.media.files import FileVersion

_CHUNK_BYTES = 2**20
_SECTOR_BYTES = 512
_BIT_REVERSED = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))  # a table for ``bytes.translate``
_FOURCC = re.compile(rb"[ -~]{4}")  # the name of a block in MP4 and AVI: four printable characters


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
def check_integrity(version: FileVersion, format_name: str, stream_id: int) -> Integrity:
    """Walk the blocks of a file, and return whether it is intact.

    Args:
        version: the file. The result is cached until it changes.
        format_name: FFmpeg's name of the format, such as ``mov,mp4,m4a,3gp,3g2,mj2``. Its first item counts.
        stream_id: the id of the video stream. Only transport streams need it, as their packet identifier (PID).
    """
    checkers: dict[str, Callable[[BinaryIO, int], Integrity]] = {
        "asf": _check_asf,
        "avi": _check_avi,
        "flv": _check_flv,
        "gif": _check_gif,
        "matroska": _check_matroska,
        "mov": _check_fragmented_mp4,
        "mpeg": _check_program_stream,
        "mpegts": functools.partial(_check_transport_stream, video_pid=stream_id),
        "ogg": _check_ogg,
    }
    checker = checkers.get(format_name.partition(",")[0])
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
    has_later_block = _contains_pattern(file, offset, size, block_pattern)
    if has_later_block:
        return Integrity.HOLE
    if size - offset < _SECTOR_BYTES:
        return Integrity.WHOLE
    inside_last_block = max(0, offset - 4)
    return Integrity.HOLE if _is_zero_to_end(file, inside_last_block, size) else Integrity.UNFINISHED


def _is_zero_to_end(file: BinaryIO, offset: int, size: int) -> bool:
    """Return whether all bytes from an offset to the end of the file are zero."""
    return offset + _count_zeros(file, offset, size) == size


def _read_at(file: BinaryIO, offset: int, count: int) -> bytes:
    file.seek(offset)
    return file.read(count)


def _classify_end(offset: int, size: int) -> Integrity:
    """Classify a file whose last block ends at ``offset``, according to that block's header."""
    return Integrity.TRUNCATED if offset > size else Integrity.WHOLE


_GIF_HEADER_BYTES = 13
_GIF_EXTENSION_HEADER_BYTES = 2
_GIF_IMAGE_HEADER_BYTES = 11
_GIF_FRAME_START = b"!\xf9\x04"  # a graphic control extension


def _check_gif(file: BinaryIO, size: int) -> Integrity:
    """Walk the extension ("!") and image (",") blocks up to the trailer (";"). GIF89a, sections 15 to 27."""
    screen_flags = _read_at(file, 10, 1)[0]
    offset = _GIF_HEADER_BYTES + _count_palette_bytes(screen_flags)
    while (head := _read_at(file, offset, _GIF_IMAGE_HEADER_BYTES))[0] in b"!,":
        if head.startswith(b"!"):
            file.seek(offset + _GIF_EXTENSION_HEADER_BYTES)
        else:
            image_flags = head[9]
            file.seek(offset + _GIF_IMAGE_HEADER_BYTES + _count_palette_bytes(image_flags))
        # Skip the sub-blocks: each begins with its length, and a length of 0 ends them.
        while length := file.read(1)[0]:
            file.seek(length, os.SEEK_CUR)
        offset = file.tell()
    # If another frame follows, the ";" was not the trailer.
    has_trailer = head.lstrip(b"\0").startswith(b";") and not _contains_pattern(file, offset, size, _GIF_FRAME_START)
    return Integrity.WHOLE if has_trailer else Integrity.HOLE


def _count_palette_bytes(flags: int) -> int:
    """Return the size of a GIF colour table: 2 ** (n + 1) RGB triples, with n in the low bits of the flags."""
    has_palette = flags & 0x80
    return 3 * 2 ** ((flags & 7) + 1) if has_palette else 0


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


class _Element(NamedTuple):
    """The header of an EBML element in a Matroska file.

    Attributes:
        id: the type of the element.
        start: the offset at which its content begins.
        end: the offset at which its content ends; 0 if its length is unknown.
        is_valid: whether the header is well formed, has a known ID, and lies within the file.
    """

    id: int
    start: int
    end: int
    is_valid: bool


def _check_matroska(file: BinaryIO, size: int) -> Integrity:
    """Walk the EBML elements, each an ID and a length of variable width. The frames are in one segment's clusters.

    The walk enters segments and clusters, and steps over all other elements. A recording that was never finalised
    declares no length for its segment, and perhaps none for its clusters.

    RFC 8794, sections 4 to 6 and 11.3, and RFC 9559, section 5.1.
    """
    offset = 0
    segment_end = 0  # an end of 0 is unknown
    cluster_end = 0
    while offset < (segment_end or size):
        element = _read_element(file, offset, size)
        if not element.is_valid:
            if segment_end:  # the segment declares that more elements follow
                return Integrity.HOLE
            return _classify_unfinalised_end(file, offset, size, element, cluster_end)
        if element.id == _SEGMENT:
            if element.end > size:
                return Integrity.TRUNCATED
            offset = element.start
            segment_end = element.end
        elif element.id == _CLUSTER:
            is_complete = 0 < element.end <= size
            if is_complete and not _has_valid_checksum(file, element.start, element.end):
                return Integrity.HOLE
            offset = element.start
            cluster_end = element.end
        else:
            exceeds_parent = offset < cluster_end < element.end or 0 < segment_end < element.end
            if exceeds_parent or not element.end:  # only segments and clusters may have an unknown length
                return Integrity.HOLE
            offset = element.end
    return Integrity.UNFINISHED if max(offset, cluster_end) > size else Integrity.WHOLE


def _read_element(file: BinaryIO, offset: int, size: int) -> _Element:
    """Parse the header of the EBML element at an offset: its ID, and then its length."""
    head = _read_at(file, offset, 12).ljust(17, b"\xff")  # padded, so that a header cut short can still be parsed
    id_width = 9 - head[0].bit_length()  # a number has one byte more than there are zeros before its first 1
    length_width = 9 - head[id_width].bit_length()
    element_id = int.from_bytes(head[:id_width])
    value_bits = (1 << 7 * length_width) - 1
    length = int.from_bytes(head[id_width : id_width + length_width]) & value_bits
    start = offset + id_width + length_width
    is_length_unknown = length == value_bits or (element_id == _SEGMENT and not length)
    end = 0 if is_length_unknown else start + length
    is_valid = element_id in _MATROSKA_ELEMENTS and length_width <= 8 and start <= size
    return _Element(element_id, start, end, is_valid)


def _classify_unfinalised_end(file: BinaryIO, offset: int, size: int, element: _Element, cluster_end: int) -> Integrity:
    """Classify a Matroska file with an invalid element at an offset. It declares no length, so it may end there."""
    is_near_file_end = size - offset < _SECTOR_BYTES
    is_after_cluster = offset == cluster_end or (offset > cluster_end and is_near_file_end)
    if not is_after_cluster:
        is_cut_off = element.start > size or _is_zero_to_end(file, offset, size)
        return Integrity.UNFINISHED if is_cut_off else Integrity.HOLE
    if element.id in _MATROSKA_ELEMENTS:  # the next element was begun
        return Integrity.UNFINISHED
    return _classify_break(file, offset, size, _CLUSTER.to_bytes(4))


def _has_valid_checksum(file: BinaryIO, start: int, end: int) -> bool:
    """Whether the content of a Matroska element agrees with its checksum, if it has one."""
    head = _read_at(file, start, 6)
    if head[:2] != bytes((_CHECKSUM, 0x84)):  # the optional first child: its ID, a length of 4, and then the CRC-32
        return True
    crc = 0
    for chunk in _read_chunks(file, start + 6, end):
        crc = zlib.crc32(chunk, crc)
    return crc == int.from_bytes(head[2:], "little")


_SYNC_BYTE = b"G"
_TS_PACKET_BYTES = 188
_M2TS_PACKET_BYTES = 192  # a timecode of 4 bytes precedes each packet
_DVB_PACKET_BYTES = 204  # an error correction code of 16 bytes follows each packet
_TIMECODE_BYTES = _M2TS_PACKET_BYTES - _TS_PACKET_BYTES
_PACKETS_PER_CHUNK = 2**13
_NUM_TABLE_PIDS = 32  # the lowest packet identifiers are reserved for tables


def _check_transport_stream(file: BinaryIO, size: int, video_pid: int) -> Integrity:
    """Check the sync bytes and continuity counters of an MPEG transport stream. ISO 13818-1, section 2.4.3.

    All packets have one size and begin with the sync byte "G". `_ContinuityChecker` inspects their headers.
    """
    head = file.read(2**14)
    layout = _find_packet_layout(head)
    if layout is None:
        return Integrity.WHOLE if head.startswith(b"ID3") else Integrity.HOLE
    offset, packet_size = layout
    checker = _ContinuityChecker(video_pid)
    while True:
        chunk = _read_at(file, offset, packet_size * _PACKETS_PER_CHUNK)
        if len(chunk) < _TS_PACKET_BYTES or not chunk.startswith(_SYNC_BYTE):
            break
        headers = _extract_headers(chunk, packet_size)
        if checker.detect_loss(headers):
            return Integrity.HOLE
        offset += len(headers) * packet_size

    ends_in_packet = chunk.startswith(_SYNC_BYTE)
    if ends_in_packet or (packet_size == _M2TS_PACKET_BYTES and _ends_in_timecode(file, offset, size)):
        return Integrity.TRUNCATED
    last_packet_end = offset - packet_size + _TS_PACKET_BYTES
    four_sync_bytes = b"G.{%d}" % (packet_size - 1) * 3 + b"G"
    return _classify_break(file, last_packet_end, size, four_sync_bytes)


def _find_packet_layout(head: bytes) -> tuple[int, int] | None:
    """Return the offset of the first packet and the packet size; None unless ``head`` begins a transport stream."""
    starts = (_TIMECODE_BYTES, *range(len(head) // 2))  # try the offset of M2TS first
    for start in starts:
        for packet_size in (_TS_PACKET_BYTES, _M2TS_PACKET_BYTES, _DVB_PACKET_BYTES):
            first_bytes = head[start::packet_size][:8]  # of up to eight packets in a row
            if set(first_bytes) != set(_SYNC_BYTE):
                continue
            is_near_file_start = start <= 2 * packet_size  # a recording may begin inside a packet
            return (start, packet_size) if is_near_file_start or _has_vendor_header(head, start) else None
    return None


def _has_vendor_header(head: bytes, start: int) -> bool:
    """Return whether the bytes before the first packet, at ``start``, are vendor data rather than damaged packets."""
    begins_with_packet = _SYNC_BYTE in (head[:1], head[_TIMECODE_BYTES : _TIMECODE_BYTES + 1])
    first_pid = int.from_bytes(head[start + 1 : start + 3]) & 0x1FFF
    return not begins_with_packet and first_pid < _NUM_TABLE_PIDS  # an intact recording begins with a table


def _extract_headers(chunk: bytes, packet_size: int) -> npt.NDArray[np.int32]:
    """Return the first bytes [N,6] of each complete packet in a chunk, up to the first one without a sync byte."""
    sync_bytes = chunk[::packet_size]
    num_synced = len(sync_bytes) - len(sync_bytes.lstrip(_SYNC_BYTE))
    num_complete = (len(chunk) - _TS_PACKET_BYTES) // packet_size + 1
    num_packets = min(num_complete, num_synced)
    return np.ndarray((num_packets, 6), np.uint8, chunk, strides=(packet_size, 1)).astype(np.int32)


def _ends_in_timecode(file: BinaryIO, next_packet_offset: int, size: int) -> bool:
    """Return whether an M2TS file ends with the timecode of a missing packet. An appended line break is not one."""
    timecode_offset = next_packet_offset - _TIMECODE_BYTES
    if not timecode_offset < size <= next_packet_offset:
        return False
    return bool(_read_at(file, timecode_offset, _TIMECODE_BYTES).strip(b"\r\n"))


class _ContinuityChecker:
    """A detector of lost video packets in a transport stream, which it is given chunk by chunk.

    The video packets count from 0 to 15, over and over. The counter may jump only where a packet announces that, or
    where files were joined: there, a program table is followed by the start of a keyframe. A packet begins with::

        byte 0     0x47 ("G")
        byte 1     0x80 transport error, 0x40 start of a payload unit, 0x1F high bits of the packet identifier (PID)
        byte 2     low bits of the PID; 0 is the program association table
        byte 3     0x20 has an adaptation field, 0x10 has a payload, 0x0F continuity counter
        byte 4     length of the adaptation field
        byte 5     flags of that field: 0x80 discontinuity, 0x40 random access (a keyframe)
    """

    def __init__(self, video_pid: int) -> None:
        self._video_pid = video_pid
        self._last_counter: int | None = None  # the continuity counter of the last video packet
        self._is_after_table = False  # whether a program table has come since that packet
        self._marks_keyframes = False  # whether the file uses the random access indicator at all

    def detect_loss(self, headers: npt.NDArray[np.int32]) -> bool:
        """Take the next packet headers [N,6], and return whether a video packet is damaged or missing."""
        pids = (headers[:, 1] & 0x1F) << 8 | headers[:, 2]
        is_video = pids == self._video_pid
        has_transport_error = headers[:, 1] & 0x80 > 0
        if (is_video & has_transport_error).any():
            return True
        has_payload = headers[:, 3] & 0x10 > 0
        video_rows = np.flatnonzero(is_video & has_payload)
        tables_so_far = np.cumsum(pids == 0) + self._is_after_table
        if not len(video_rows):
            self._is_after_table = bool(tables_so_far[-1] > 0)
            return False
        self._is_after_table = bool(tables_so_far[-1] > tables_so_far[video_rows[-1]])
        follows_table = np.diff(tables_so_far[video_rows], prepend=0) > 0
        return self._detect_illegal_jump(headers[video_rows], follows_table)

    def _detect_illegal_jump(self, headers: npt.NDArray[np.int32], follows_table: npt.NDArray[np.bool]) -> bool:
        """Take the next headers of video packets, and return whether their counter jumps where it must not."""
        counters = headers[:, 3] & 0x0F
        previous_counter = counters[0] if self._last_counter is None else self._last_counter
        self._last_counter = int(counters[-1])
        # A step of 1 is normal, and one of 0 is a repeated packet, which the standard allows.
        is_jump = np.diff(counters, prepend=previous_counter) % 16 > 1

        has_adaptation_field = (headers[:, 3] & 0x20 > 0) & (headers[:, 4] > 0)
        flags = np.where(has_adaptation_field, headers[:, 5], 0)
        is_announced = flags & 0x80 > 0
        is_keyframe = flags & 0x40 > 0
        self._marks_keyframes |= bool(is_keyframe.any())
        is_payload_start = headers[:, 1] & 0x40 > 0
        is_join = follows_table & (is_keyframe if self._marks_keyframes else is_payload_start)
        return bool((is_jump & ~is_announced & ~is_join).any())


# Each block of a program stream begins with this prefix and a code. Codes above these two begin packets.
_START_PREFIX = b"\0\0\1"
_END_CODE = 0xB9
_PACK_CODE = 0xBA
_VIDEO_CD_SECTOR_BYTES = 2324
_MAX_FILLING_BYTES = 20  # zeros that are tolerated in addition to whole sectors


def _check_program_stream(file: BinaryIO, size: int) -> Integrity:
    """Walk the packs and packets of an MPEG program stream. ISO 13818-1, section 2.5.3.

    Filling is no damage: 0xFF bytes at the end, a few zeros, whole empty sectors, and any zeros on a Video CD.
    """
    if file.read(4) != _START_PREFIX + bytes([_PACK_CODE]):  # without a first pack header, it cannot be walked
        return Integrity.WHOLE
    is_video_cd = _is_video_cd(file)
    offset = 0
    while offset < size:
        head = _read_at(file, offset, 14)
        if head.startswith(_START_PREFIX) and head[3] >= _END_CODE:
            offset += _count_program_block_bytes(head)
            continue
        num_zeros = _count_zeros(file, offset, size)
        zeros_reach_end = offset + num_zeros == size
        if (is_video_cd and zeros_reach_end) or head == b"\xff" * len(head):
            return Integrity.WHOLE
        filling_bytes = num_zeros - 2  # the last two zeros belong to the next start code
        is_legal_length = is_video_cd or filling_bytes % _VIDEO_CD_SECTOR_BYTES <= _MAX_FILLING_BYTES
        if filling_bytes <= 0 or zeros_reach_end or not is_legal_length:
            return _classify_break(file, offset, size, _START_PREFIX + b"[\xba-\xef]")
        offset += filling_bytes
    return _classify_end(offset, size)


def _is_video_cd(file: BinaryIO) -> bool:
    """Return whether a program stream begins as a Video CD does: with an MPEG-1 pack whose first packet is padding."""
    is_mpeg1 = _read_at(file, 4, 1)[0] >> 4 == 2
    padding_start = _START_PREFIX + b"\xbe"
    return is_mpeg1 and _read_at(file, 27, 4) == padding_start


def _count_program_block_bytes(head: bytes) -> int:
    """Return the size of the end code, pack header or packet that begins with these 14 bytes."""
    code = head[3]
    if code == _END_CODE:
        return 4
    if code != _PACK_CODE:  # a packet, which states the length of its content
        return 6 + int.from_bytes(head[4:6])
    is_mpeg2 = head[4] >> 6 == 1
    if not is_mpeg2:
        return 12
    stuffing_bytes = head[13] & 7
    return 14 + stuffing_bytes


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
        is_valid_box = length >= 8 and _FOURCC.fullmatch(name)
        if not is_valid_box:
            search_end = min(size, offset + 64 * _CHUNK_BYTES)
            if is_fragmented or _contains_pattern(file, offset, search_end, fragment_pattern):
                return _classify_break(file, offset, size, fragment_pattern)
            return Integrity.WHOLE
        is_fragmented |= name == b"moof"
        offset += length
        if offset > size and name not in (b"moof", b"mdat"):  # the incomplete box holds no frames
            return Integrity.WHOLE
    return _classify_end(offset, size) if is_fragmented else Integrity.WHOLE


def _check_avi(file: BinaryIO, size: int) -> Integrity:
    """Walk the RIFF chunks, each a name and a length. Lists hold chunks, and the frames are in the lists ``movi``."""
    offset = 0
    frames_end = 0  # the end of the latest list of frames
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
        tag_type = head[0] & 0x1F  # 8 is audio, 9 video, 15 and 18 script data
        stream_id = head[8:]  # always 0
        if tag_type not in (8, 9, 15, 18) or any(stream_id):
            tag_pattern = b"\0...[\x08\x09].{6}\0{4}"  # the length of one tag, and the header of the next
            return _classify_break(file, offset, size, tag_pattern)
        data_bytes = int.from_bytes(head[1:4])
        offset += 11 + data_bytes + 4  # the header, the data, and the length
    return _classify_end(offset - 4, size)  # the length after the last tag may be missing


_OGG_HEADER_BYTES = 27


def _check_ogg(file: BinaryIO, size: int) -> Integrity:
    """Check the page numbers and checksums of each stream. RFC 3533, part 6."""
    offset = 0
    last_page_by_stream: dict[int, int] = {}
    while offset < size:
        head = _read_at(file, offset, _OGG_HEADER_BYTES)
        if not b"OggS".startswith(head[:4]):  # this way round, since the file may end inside the signature
            return _classify_break(file, offset, size, b"OggS")
        stream, page_number, checksum, num_segments = struct.unpack("<14xII4sB", head)
        last_page = last_page_by_stream.get(stream, 0)
        must_be_consecutive = page_number > 0 and last_page > 1  # a stream's first pages are not checked
        if must_be_consecutive and page_number != last_page + 1:
            return Integrity.HOLE
        last_page_by_stream[stream] = page_number
        segment_lengths = file.read(num_segments)
        page = head + segment_lengths + file.read(sum(segment_lengths))
        offset += _OGG_HEADER_BYTES + num_segments + sum(segment_lengths)
        if offset <= size and _compute_ogg_checksum(page) != checksum:
            return Integrity.HOLE
    return _classify_end(offset, size)


def _compute_ogg_checksum(page: bytes) -> bytes:
    """Return the CRC of a page, with its own checksum set to 0. It is zlib's CRC with the bits reversed."""
    content = page[:22] + bytes(4) + page[26:]
    crc = zlib.crc32(content.translate(_BIT_REVERSED), 0xFFFFFFFF) ^ 0xFFFFFFFF
    return crc.to_bytes(4).translate(_BIT_REVERSED)


_ASF_FILE_PROPERTIES_GUID = bytes.fromhex("a1dcab8c47a9cf118ee400c00c205365")
_ASF_PACKET_START = b"\x82"  # the error correction flags
_ASF_FIELD_WIDTHS = (0, 1, 2, 4)  # a field's size in bytes, by the two bits that encode it


def _check_asf(file: BinaryIO, size: int) -> Integrity:
    """Check that all data packets are present and well formed. They have one size. ASF 1.20, sections 3.2 and 5."""
    (header_size,) = struct.unpack("<Q", _read_at(file, 16, 8))  # the size of the Header Object
    head = _read_at(file, 0, min(header_size, _CHUNK_BYTES))
    properties_offset = head.find(_ASF_FILE_PROPERTIES_GUID)
    if properties_offset < 0:
        return Integrity.WHOLE
    num_packets, flags, packet_size = struct.unpack_from("<Q24xII", head, properties_offset + 56)
    start = header_size + 50  # the first packet follows the 50-byte header of the Data Object
    is_broadcast = flags & 1  # its packet count is invalid
    is_checkable = not is_broadcast and packet_size and _read_at(file, start, 1) == _ASF_PACKET_START
    if not is_checkable:
        return Integrity.WHOLE
    if start + num_packets * packet_size > size:
        return Integrity.TRUNCATED
    is_intact = all(
        _is_asf_packet(_read_at(file, start + packet * packet_size, packet_size)) for packet in range(num_packets)
    )
    return Integrity.WHOLE if is_intact else Integrity.HOLE


def _is_asf_packet(packet: bytes) -> bool:
    """Return whether each payload of a packet names its stream, and all fit into the packet. ASF 1.20, section 5.2."""
    flags = packet[3]
    properties = packet[4]
    if not packet.startswith(_ASF_PACKET_START):
        return False
    has_several_payloads = flags & 1
    if not has_several_payloads:  # only the first byte of such a packet is checked
        return True
    # The header has 11 fixed bytes, and three fields of variable size: sequence, padding length and packet length.
    offset = 11 + sum(_decode_asf_width(flags, shift) for shift in (1, 3, 5))
    num_payloads = packet[offset] & 0x3F
    payload_length_width = _decode_asf_width(packet[offset], shift=6)
    replicated_length_width = _decode_asf_width(properties, shift=0)
    # Each payload begins with the stream number, the media object's number and the offset into that object.
    payload_header_bytes = 1 + _decode_asf_width(properties, shift=4) + _decode_asf_width(properties, shift=2)
    offset += 1
    for _ in range(num_payloads):
        names_stream = offset < len(packet) and packet[offset] & 0x7F  # stream numbers begin at 1
        if not names_stream:
            return False
        offset += payload_header_bytes
        for width in (replicated_length_width, payload_length_width):  # skip each length, and the data that it counts
            offset += width + int.from_bytes(packet[offset : offset + width], "little")
    return offset <= len(packet)


def _decode_asf_width(flags: int, shift: int) -> int:
    """Return the size in bytes of a field, which two bits of the flags encode, from the bit ``shift`` on."""
    return _ASF_FIELD_WIDTHS[flags >> shift & 3]
