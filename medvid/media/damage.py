"""Detect missing or overwritten data (holes) and truncation in video files, by walking their container structure.

FFmpeg skips what it cannot parse and goes on, so that later frames silently get wrong indices. Gaps in the timestamps
prove nothing, because recorders drop frames too. But a container is a chain of blocks, each of which gives the offset
of the next: a hole breaks the chain, and a dropped frame does not.

A walk ends in one of two ways. If the chain breaks, `classify_break` searches the rest of the file for the pattern
of a block, to tell a hole from harmless trailing bytes. If the chain reaches the end, `classify_end` tells whether the
last block is complete.

There is one checker per container format. Each takes the open file and its size. Byte offsets and bit masks are those
of the specification that its docstring cites. `medvid.media.containers` calls `check_integrity`, and raises the errors.
The longer checkers are in `medvid.media.damage_matroska` and `medvid.media.damage_mpeg`.
"""

import functools
import os
import re
import struct
import zlib
from collections.abc import Callable
from typing import BinaryIO

from medvid.media.block_chain import (
    CHUNK_BYTES,
    Integrity,
    classify_break,
    classify_end,
    contains_pattern,
    read_at,
)
from medvid.media.damage_matroska import check_matroska
from medvid.media.damage_mpeg import check_program_stream, check_transport_stream
from medvid.media.files import FileVersion

_BIT_REVERSED = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))  # a table for ``bytes.translate``
_FOURCC = re.compile(rb"[ -~]{4}")  # the name of a block in MP4 and AVI: four printable characters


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
        "matroska": check_matroska,
        "mov": _check_fragmented_mp4,
        "mpeg": check_program_stream,
        "mpegts": functools.partial(check_transport_stream, video_pid=stream_id),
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


_GIF_HEADER_BYTES = 13
_GIF_EXTENSION_HEADER_BYTES = 2
_GIF_IMAGE_HEADER_BYTES = 11
_GIF_FRAME_START = b"!\xf9\x04"  # a graphic control extension


def _check_gif(file: BinaryIO, size: int) -> Integrity:
    """Walk the extension ("!") and image (",") blocks up to the trailer (";"). GIF89a, sections 15 to 27."""
    screen_flags = read_at(file, 10, 1)[0]
    offset = _GIF_HEADER_BYTES + _count_palette_bytes(screen_flags)
    while (head := read_at(file, offset, _GIF_IMAGE_HEADER_BYTES))[0] in b"!,":
        offset = _find_gif_block_end(file, offset, head)
    # If another frame follows, the ";" was not the trailer.
    has_trailer = head.lstrip(b"\0").startswith(b";") and not contains_pattern(file, offset, size, _GIF_FRAME_START)
    return Integrity.WHOLE if has_trailer else Integrity.HOLE


def _find_gif_block_end(file: BinaryIO, offset: int, head: bytes) -> int:
    """Return the offset after the extension or image block that begins at ``offset`` with the bytes ``head``."""
    if head.startswith(b"!"):
        file.seek(offset + _GIF_EXTENSION_HEADER_BYTES)
    else:
        image_flags = head[9]
        file.seek(offset + _GIF_IMAGE_HEADER_BYTES + _count_palette_bytes(image_flags))
    # Skip the sub-blocks: each begins with its length, and a length of 0 ends them.
    while length := file.read(1)[0]:
        file.seek(length, os.SEEK_CUR)
    return file.tell()


def _count_palette_bytes(flags: int) -> int:
    """Return the size of a GIF colour table: 2 ** (n + 1) RGB triples, with n in the low bits of the flags."""
    has_palette = flags & 0x80
    return 3 * 2 ** ((flags & 7) + 1) if has_palette else 0


def _check_fragmented_mp4(file: BinaryIO, size: int) -> Integrity:
    """Walk the top-level boxes. Only fragmented MP4 files lack a table of all frames. ISO 14496-12, 4.2 and 8.8.

    A box begins with its length (4 bytes) and its name (4 bytes). A fragment is a box ``moof``, which lists some
    frames, followed by a box ``mdat`` with their data.
    """
    offset = 0
    is_fragmented = False
    while offset + 8 <= size:
        length, name, extended_length = struct.unpack(">I4sQ", read_at(file, offset, 16).ljust(16, b"\0"))
        if length == 1:  # a 64-bit length follows the name
            length = extended_length
        elif length == 0:  # the box extends to the end of the file
            length = size - offset
        is_valid_box = length >= 8 and _FOURCC.fullmatch(name)
        if not is_valid_box:
            return _classify_invalid_box(file, offset, size, is_fragmented)
        is_fragmented |= name == b"moof"
        offset += length
        if offset > size and name not in (b"moof", b"mdat"):  # the incomplete box holds no frames
            return Integrity.WHOLE
    return classify_end(offset, size) if is_fragmented else Integrity.WHOLE


def _classify_invalid_box(file: BinaryIO, offset: int, size: int, is_after_fragment: bool) -> Integrity:
    """Classify an MP4 file with an invalid box at an offset. That counts only if a fragment precedes or follows it."""
    fragment_pattern = b"\0\0\0\x10mfhd"  # the header box of a movie fragment (``moof``), which has 16 bytes
    search_end = min(size, offset + 64 * CHUNK_BYTES)
    if is_after_fragment or contains_pattern(file, offset, search_end, fragment_pattern):
        return classify_break(file, offset, size, fragment_pattern)
    return Integrity.WHOLE


_RIFF_CHUNK_HEADER_BYTES = 8
_RIFF_LIST_HEADER_BYTES = 12


def _check_avi(file: BinaryIO, size: int) -> Integrity:
    """Walk the RIFF chunks. Lists hold further chunks, and the frames are in the lists of the kind ``movi``.

    Fields, with their sizes in bytes::

        chunk    name 4, length 4, data, and a padding byte if the length is odd
        list     "RIFF" or "LIST" 4, length 4, kind 4, chunks
    """
    offset = 0
    frames_end = 0  # the end of the latest list of frames; 0 before the first
    while offset + _RIFF_LIST_HEADER_BYTES <= size:
        name, length, kind = struct.unpack("<4sI4s", read_at(file, offset, _RIFF_LIST_HEADER_BYTES))
        if not _FOURCC.fullmatch(name):  # the chain breaks here
            is_after_frames = 0 < frames_end <= offset
            return Integrity.WHOLE if is_after_frames else Integrity.HOLE
        chunk_end = offset + _RIFF_CHUNK_HEADER_BYTES + length
        if kind == b"movi" and name == b"LIST":
            frames_end = chunk_end
        may_hold_frames = name == b"RIFF" or (name == b"LIST" and kind in (b"movi", b"rec "))
        if may_hold_frames:
            offset += _RIFF_LIST_HEADER_BYTES  # step into the list
        else:
            offset = chunk_end + length % 2
    if frames_end <= size:
        return Integrity.WHOLE
    return classify_end(offset - 1, size)  # the last padding byte may be missing


_FLV_TAG_HEADER_BYTES = 11
_FLV_BACK_POINTER_BYTES = 4
_FLV_TAG_TYPES = (8, 9, 15, 18)  # audio, video, and two kinds of script data
_FLV_TAG_PATTERN = b"\0...[\x08\x09].{6}\0{4}"  # a back pointer, and the header of an audio or video tag


def _check_flv(file: BinaryIO, size: int) -> Integrity:
    """Walk the tags, which hold audio, video or script data. Flash Video 10.1, annex E.

    A *back pointer* with the size of the previous tag separates the tags. Fields, with their sizes in bytes::

        file    "FLV" 3, version 1, flags 1, header size 4, back pointer 4, tags
        tag     type 1, data size 3, timestamp 4, stream id 3 (always 0), data, back pointer 4
    """
    file_header_bytes = int.from_bytes(read_at(file, 5, 4))
    offset = file_header_bytes + _FLV_BACK_POINTER_BYTES
    while offset < size:
        head = read_at(file, offset, _FLV_TAG_HEADER_BYTES)
        tag_type = head[0] & 0x1F
        stream_id = head[8:]
        if tag_type not in _FLV_TAG_TYPES or any(stream_id):
            return classify_break(file, offset, size, _FLV_TAG_PATTERN)
        data_bytes = int.from_bytes(head[1:4])
        offset += _FLV_TAG_HEADER_BYTES + data_bytes + _FLV_BACK_POINTER_BYTES
    return classify_end(offset - _FLV_BACK_POINTER_BYTES, size)  # the last back pointer may be missing


_OGG_HEADER_BYTES = 27


def _check_ogg(file: BinaryIO, size: int) -> Integrity:
    """Check the page numbers and checksums of each stream. RFC 3533, part 6.

    The fields of a page, with their sizes in bytes::

        "OggS" 4, version 1, flags 1, position 8, stream 4, page number 4, checksum 4, number of segments 1,
        one byte with the length of each segment, the segments
    """
    offset = 0
    last_page_by_stream: dict[int, int] = {}
    while offset < size:
        head = read_at(file, offset, _OGG_HEADER_BYTES)
        if not b"OggS".startswith(head[:4]):  # this way round, since the file may end inside the signature
            return classify_break(file, offset, size, b"OggS")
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
    return classify_end(offset, size)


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
    (header_size,) = struct.unpack("<Q", read_at(file, 16, 8))  # the size of the Header Object
    head = read_at(file, 0, min(header_size, CHUNK_BYTES))
    properties_offset = head.find(_ASF_FILE_PROPERTIES_GUID)
    if properties_offset < 0:
        return Integrity.WHOLE
    # The File Properties Object has the packet count at byte 56, then three times of 8 bytes, the flags and the size.
    num_packets, flags, packet_size = struct.unpack_from("<Q24xII", head, properties_offset + 56)
    start = header_size + 50  # the first packet follows the 50-byte header of the Data Object
    is_broadcast = flags & 1  # its packet count is invalid
    is_checkable = not is_broadcast and packet_size and read_at(file, start, 1) == _ASF_PACKET_START
    if not is_checkable:
        return Integrity.WHOLE
    if start + num_packets * packet_size > size:
        return Integrity.TRUNCATED
    is_intact = all(
        _is_asf_packet(read_at(file, start + packet * packet_size, packet_size)) for packet in range(num_packets)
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
