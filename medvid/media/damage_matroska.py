"""Detect holes and truncation in Matroska and WebM files, for `medvid.media.damage`.

Such a file is a tree of EBML elements. Each consists of an ID, a length and its content::

    EBML header
    Segment
        Info, Tracks, ...
        Cluster: CRC-32 (optional), Timestamp, SimpleBlock (a frame), SimpleBlock, ...
        Cluster: ...
"""

import zlib
from typing import BinaryIO, NamedTuple

from medvid.media.block_chain import (
    SECTOR_BYTES,
    Integrity,
    classify_break,
    is_zero_to_end,
    read_at,
    read_chunks,
)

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


def check_matroska(file: BinaryIO, size: int) -> Integrity:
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
            exceeds_cluster = offset < cluster_end < element.end
            exceeds_segment = 0 < segment_end < element.end
            lacks_length = not element.end  # which only segments and clusters may
            if exceeds_cluster or exceeds_segment or lacks_length:
                return Integrity.HOLE
            offset = element.end
    return Integrity.UNFINISHED if max(offset, cluster_end) > size else Integrity.WHOLE


def _read_element(file: BinaryIO, offset: int, size: int) -> _Element:
    """Parse the header of the EBML element at an offset: its ID, and then its length."""
    head = read_at(file, offset, 12).ljust(17, b"\xff")  # padded, so that a header cut short can still be parsed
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
    is_near_file_end = size - offset < SECTOR_BYTES
    is_after_cluster = offset == cluster_end or (offset > cluster_end and is_near_file_end)
    if not is_after_cluster:
        is_cut_off = element.start > size or is_zero_to_end(file, offset, size)
        return Integrity.UNFINISHED if is_cut_off else Integrity.HOLE
    if element.id in _MATROSKA_ELEMENTS:  # the next element was begun
        return Integrity.UNFINISHED
    return classify_break(file, offset, size, _CLUSTER.to_bytes(4))


def _has_valid_checksum(file: BinaryIO, start: int, end: int) -> bool:
    """Whether the content of a Matroska element agrees with its checksum, if it has one."""
    head = read_at(file, start, 6)
    if head[:2] != bytes((_CHECKSUM, 0x84)):  # the optional first child: its ID, a length of 4, and then the CRC-32
        return True
    crc = 0
    for chunk in read_chunks(file, start + 6, end):
        crc = zlib.crc32(chunk, crc)
    return crc == int.from_bytes(head[2:], "little")
