"""Random access to a gzip stream.

A gzip stream can only be decompressed from its start. `SeekableGzip` does so once, and saves the state of the
decompressor at intervals (the *seek points*). A read then resumes from the last seek point before its offset.
"""

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, BinaryIO

_CHUNK_BYTES = 2**16
_MAX_DECOMPRESSED_CHUNK_BYTES = 16 * _CHUNK_BYTES
_GZIP_WBITS = zlib.MAX_WBITS | 16  # selects the gzip format
_NUM_SEEK_POINTS = 32
"""The number of positions in a compressed file from which decompression can resume; each takes about 40 kB."""


class SeekableGzip:
    """The seek points of a gzip stream. Finding them also verifies the stream's checksum.

    Args:
        file: the open file that holds the stream.
        start_offset: the byte at which the stream begins in it.
        num_bytes: the decompressed size that the file's header states.

    Raises:
        ValueError: the stream is truncated, or has another size.
    """

    def __init__(self, file: BinaryIO, start_offset: int, num_bytes: int) -> None:
        interval_bytes = max(_MAX_DECOMPRESSED_CHUNK_BYTES, num_bytes // _NUM_SEEK_POINTS)
        cursor = _Cursor(start_offset, decompressed_offset=0, decompressor=zlib.decompressobj(_GZIP_WBITS))
        self._seek_points: list[_Cursor] = []
        while cursor.decompressed_offset <= num_bytes and not cursor.decompressor.eof:
            self._seek_points.append(cursor.copy())
            cursor.skip(file, interval_bytes)
        if cursor.decompressed_offset != num_bytes:
            raise ValueError("it holds another number of values than its header says")
        self._end_of_last_read = self._seek_points[0]

    def read(self, file: BinaryIO, offset: int, num_bytes: int) -> bytes:
        """Return decompressed bytes from ``offset`` on. Consecutive reads decompress nothing twice."""
        points = [*self._seek_points, self._end_of_last_read]
        earlier_points = [point for point in points if point.decompressed_offset <= offset]
        cursor = max(earlier_points, key=lambda point: point.decompressed_offset).copy()
        cursor.skip(file, offset - cursor.decompressed_offset)
        content = b"".join(cursor.advance(file, num_bytes))
        self._end_of_last_read = cursor
        return content


@dataclass
class _Cursor:
    """A position in a gzip stream: the compressed and the decompressed offset, and the decompressor's state there."""

    compressed_offset: int
    decompressed_offset: int
    decompressor: Any

    def copy(self) -> _Cursor:
        return _Cursor(self.compressed_offset, self.decompressed_offset, self.decompressor.copy())

    def advance(self, file: BinaryIO, num_bytes: int) -> Iterator[bytes]:
        """Yield the next ``num_bytes`` bytes in chunks; fewer at the end of the stream."""
        end = self.decompressed_offset + num_bytes
        while self.decompressed_offset < end and not self.decompressor.eof:
            file.seek(self.compressed_offset)
            compressed = file.read(_CHUNK_BYTES)
            max_chunk_bytes = min(end - self.decompressed_offset, _MAX_DECOMPRESSED_CHUNK_BYTES)
            chunk = self.decompressor.decompress(compressed, max_chunk_bytes)
            if not compressed and not chunk:
                raise ValueError("it ends before its values do")
            self.compressed_offset += len(compressed) - len(self.decompressor.unconsumed_tail)
            self.decompressed_offset += len(chunk)
            yield chunk

    def skip(self, file: BinaryIO, num_bytes: int) -> None:
        for _ in self.advance(file, num_bytes):
            pass
