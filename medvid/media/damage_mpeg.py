"""Detect holes and truncation in MPEG transport and program streams, for `medvid.media.damage`.

- A transport stream (.ts, .m2ts) consists of packets of one size. Each has a counter, so a lost one shows as a jump.
- A program stream (.mpg, .vob) consists of blocks that begin with a start code, and have a known or stated length.
"""

from typing import BinaryIO

import numpy as np
import numpy.typing as npt

from medvid.media.block_chain import (
    Integrity,
    classify_break,
    classify_end,
    count_zeros,
    read_at,
)

_SYNC_BYTE = b"G"
_TS_PACKET_BYTES = 188
_M2TS_PACKET_BYTES = 192  # a timecode of 4 bytes precedes each packet
_DVB_PACKET_BYTES = 204  # an error correction code of 16 bytes follows each packet
_TIMECODE_BYTES = _M2TS_PACKET_BYTES - _TS_PACKET_BYTES
_PACKETS_PER_CHUNK = 2**13
_NUM_TABLE_PIDS = 32  # the lowest packet identifiers are reserved for tables


def check_transport_stream(file: BinaryIO, size: int, video_pid: int) -> Integrity:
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
        chunk = read_at(file, offset, packet_size * _PACKETS_PER_CHUNK)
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
    four_sync_bytes = (b"G.{%d}" % (packet_size - 1)) * 3 + b"G"  # a pattern of the starts of four packets in a row
    return classify_break(file, last_packet_end, size, four_sync_bytes)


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
    return bool(read_at(file, timecode_offset, _TIMECODE_BYTES).strip(b"\r\n"))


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


def check_program_stream(file: BinaryIO, size: int) -> Integrity:
    """Walk the packs and packets of an MPEG program stream. ISO 13818-1, section 2.5.3.

    Filling is no damage: 0xFF bytes at the end, a few zeros, whole empty sectors, and any zeros on a Video CD.
    """
    if file.read(4) != _START_PREFIX + bytes([_PACK_CODE]):  # without a first pack header, it cannot be walked
        return Integrity.WHOLE
    is_video_cd = _is_video_cd(file)
    offset = 0
    while offset < size:
        head = read_at(file, offset, 14)
        if head.startswith(_START_PREFIX) and head[3] >= _END_CODE:
            offset += _count_program_block_bytes(head)
            continue
        num_zeros = count_zeros(file, offset, size)
        zeros_reach_end = offset + num_zeros == size
        if (is_video_cd and zeros_reach_end) or head == b"\xff" * len(head):
            return Integrity.WHOLE
        filling_bytes = num_zeros - 2  # the last two zeros belong to the next start code
        is_legal_length = is_video_cd or filling_bytes % _VIDEO_CD_SECTOR_BYTES <= _MAX_FILLING_BYTES
        if filling_bytes <= 0 or zeros_reach_end or not is_legal_length:
            return classify_break(file, offset, size, _START_PREFIX + b"[\xba-\xef]")
        offset += filling_bytes
    return classify_end(offset, size)


def _is_video_cd(file: BinaryIO) -> bool:
    """Return whether a program stream begins as a Video CD does: with an MPEG-1 pack whose first packet is padding."""
    is_mpeg1 = read_at(file, 4, 1)[0] >> 4 == 2
    padding_start = _START_PREFIX + b"\xbe"
    return is_mpeg1 and read_at(file, 27, 4) == padding_start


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
