"""Reach the frames of a video file by their numbers, at a cost that is linear in what is read.

A `Cursor` is an open decoder that only moves forward. Each thread keeps a few: consecutive windows continue where the
last one ended, also if a video and its mask video alternate, rather than decode again from a keyframe, which may be the
first frame of the file. No two threads use a cursor at once, so any number of them may read.
"""

import bisect
import itertools
import os
import threading
import weakref
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import av.error
from av.container import InputContainer
from av.packet import Packet
from av.video.frame import VideoFrame
from av.video.stream import VideoStream

from medvid.media.containers import STREAMS, decode, list_decoded, list_frames, open_file, stream_of, too_short
from medvid.media.files import FileVersion
from medvid.media.held import count_bytes
from medvid.media.timing import UNKNOWN
from medvid_core.errors import DataError

_SEEK_GAP = 8
"""Up to this many frames are decoded and discarded rather than seeking, which restarts the decoding threads."""

_CHECKED = 8
"""This many frames before a wanted one are all decoded: their order shows whether the time stamps can be trusted."""

CURSORS, FILES, PIXELS = 4, 2, 2**25
"""Most cursors that a thread keeps; most files that they read; and most pixels of one frame of each, together."""

RECENT_BYTES = 2**26
"""Most memory for the last frames of a cursor, once windows have been seen to overlap."""


class _LostError(Exception):
    """The decoder does not show the frames of the listing."""


class Cursor:
    """A video that is being decoded. Its file is closed as soon as the last frame is reached.

    Attributes:
        file: its signature.
        listing: of its frames.
        following: number of the frame that the decoder shows next.
        recent: the frames just before that one: one, or twice as many as the ``overlap`` of the windows that are read.
    """

    def __init__(self, file: FileVersion, overlap: int = 0) -> None:
        self.file = file
        self.listing = list_frames(file)
        self.following = 0
        self.recent: deque[VideoFrame] = deque()
        self._overlap = overlap
        self._container: InputContainer | None = None
        self._decoder: Iterator[VideoFrame] = iter(())
        self._seeks, self._sought = True, False
        self._shortcuts = True  # opening without a trial, skipping frames, and threads
        self._needed, self._skippable = UNKNOWN, set[int]()  # time stamps: the first to decode, and those passed over
        if not self.listing.stamps and not self.listing.packets:
            self._list_again()

    @property
    def first(self) -> int:
        """Number of the earliest frame that it can still give."""
        return self.following - len(self.recent)

    def frame(self, number: int) -> VideoFrame:
        """Return a frame, from `first` on.

        Raises:
            DataError: the video is damaged.
        """
        while number >= self.following:
            try:
                self._advance(number)
            except (_LostError, DataError, av.error.FFmpegError) as error:
                self._start_again(error)
        if self.following == self.listing.frames:
            self.close()
        return self.recent[number - self.following]

    def close(self) -> None:
        """Close the file."""
        self._decoder = iter(())
        if self._container is not None:
            self._container.close()
            self._container = None

    def _start_again(self, error: Exception) -> None:
        """Go back to the start with a slower and surer way to find frames; raise the error if there is none.

        Some files hold time stamps in another order than their frames, and in some a keyframe is no place to start.
        """
        self.close()
        if self._shortcuts and not self.listing.packets:
            self._shortcuts = False
        elif isinstance(error, _LostError) and not self.listing.packets:
            self._list_again()
        elif self.listing.packets and self._sought:
            self._seeks = False
        elif isinstance(error, _LostError):
            raise too_short(self.file.path, self.listing.frames, self.following) from None
        else:
            raise error
        self.following, self._sought = 0, False
        self.recent.clear()

    def _list_again(self) -> None:
        """List the frames by decoding them. If the decoder loses some, no frame number can be trusted."""
        decoded = list_decoded(self.file)
        if decoded.frames < self.listing.frames:
            raise too_short(self.file.path, self.listing.frames, decoded.frames)
        self.listing = decoded

    def _advance(self, number: int) -> None:
        """Decode up to a frame, from the keyframe before it if that saves work; every frame must be the listed one."""
        listing, container = self.listing, self._container or self._open()
        place = bisect.bisect_right(listing.keyframes, number) - 1
        arriving = self._seeks and place >= 0 and listing.keyframes[place] - self.following > _SEEK_GAP
        if arriving:
            self._seek(container, place)
        marks = listing.packets or listing.stamps
        self._needed = marks[number - _CHECKED] if number - _CHECKED > self.following else UNKNOWN
        self._skippable.clear()
        for frame in self._decoder:
            while marks[self.following] in self._skippable and marks[self.following] < (frame.pts or 0):
                self.following += 1
                self.recent.clear()
            mark, expected = -1 if frame.pts is None and listing.packets else frame.pts, marks[self.following]
            if mark == expected:
                arriving = False
                self._keep(frame)
                if self.following > number:
                    return
            elif listing.packets:
                if not arriving or mark not in marks[max(0, self.following - 32) : self.following]:
                    break
            elif mark is None or mark > expected:  # else it precedes the keyframe, and its reference was not decoded
                break
        raise _LostError

    def _open(self) -> InputContainer:
        """Open the file, to decode from its start."""
        path = self.file.path
        reordered = self.listing.reordered if self._shortcuts else None
        container = self._container = open_file(path, trial=reordered is None)
        self._stream = stream_of(container, path)
        if reordered is not None:
            self._stream.codec_context.reorder_depth = reordered
        if not self._shortcuts and not self.listing.packets:
            self._stream.codec_context.thread_count = (
                1  # several read ahead, and would find damage after the wanted frames
            )
        self._decode(container, container.demux(self._stream), 0)
        return container

    def _keep(self, frame: VideoFrame) -> None:
        self.following += 1
        self.recent.append(frame)
        room = RECENT_BYTES // count_bytes(frame) if self._overlap else 0
        most = min(2 * self._overlap, room) if 0 < self._overlap <= room else 1  # a part of the overlap would not help
        while len(self.recent) > most:
            self.recent.popleft()

    def _seek(self, container: InputContainer, place: int) -> None:
        """Continue at one of the listing's keyframes."""
        listing, self._sought = self.listing, True
        self.following = listing.keyframes[place]
        self.recent.clear()
        if not listing.packets:
            container.seek(listing.stamps[self.following], stream=self._stream)
            self._decode(container, container.demux(self._stream), 0)
            return
        position, checksum, stamp = listing.entries[3 * place : 3 * place + 3]
        if container.format.name in STREAMS:
            container.seek(position, unsupported_byte_offset=True)
        else:
            container.seek(stamp, stream=self._stream)
        packets = container.demux(self._stream)
        for packet in packets:
            if packet.pos in (position, None) and zlib.crc32(bytes(packet)) == checksum:
                self._decode(container, itertools.chain([packet], packets), listing.packets[self.following])
                return
            if (packet.pos or 0) > position:
                break
        raise _LostError

    def _decode(self, container: InputContainer, packets: Iterator[Packet[VideoStream]], first: int) -> None:
        """Decode these packets from now on; if the listing goes by their numbers, ``first`` is that of the first."""
        if self._shortcuts and not self.listing.packets and self._stream.codec_context.name == "h264":
            packets = self._skipping(packets)
        self._decoder = decode(
            container, self._stream, self.file.path, packets, first if self.listing.packets else None
        )

    def _skipping(self, packets: Iterator[Packet[VideoStream]]) -> Iterator[Packet[VideoStream]]:
        """Let the decoder skip B-frames that are not needed, if no other frame refers to them.

        Only H.264 marks these reliably: in HEVC, a higher temporal layer may refer to a frame with that mark.
        """
        context, latest = self._stream.codec_context, UNKNOWN
        for packet in packets:
            stamp = latest if packet.pts is None else packet.pts
            if skippable := stamp < min(latest, self._needed):
                self._skippable.add(stamp)
            context.skip_frame = "NONREF" if skippable else "DEFAULT"
            latest = max(latest, stamp)
            yield packet


class _Kept:
    """The cursors of a thread that are not being read, the one used last at the end."""

    def __init__(self) -> None:
        self.cursors: list[Cursor] = []

    def __del__(self) -> None:
        """Close them when the thread ends: left to the garbage collector, they could outlive a fork."""
        for cursor in self.cursors:
            cursor.close()


_thread, _threads, _lock = threading.local(), weakref.WeakSet[_Kept](), threading.RLock()


@contextmanager
def cursor_at(file: FileVersion, first: int) -> Iterator[Cursor]:
    """Lend the cursor that is nearest before a frame, or a new one. It is kept for later, unless reading fails."""
    with _lock:
        kept: _Kept = vars(_thread).setdefault("kept", _Kept())
        _threads.add(kept)
        same = [cursor for cursor in kept.cursors if cursor.file == file]
        cursor = max((each for each in same if each.first <= first), key=lambda each: each.following, default=None)
        if cursor is not None:
            kept.cursors.remove(cursor)
    cursor = cursor or Cursor(file, overlap=min((each.following - first for each in same), default=0))
    with _lock:
        while kept.cursors and _too_many([*kept.cursors, cursor]):
            kept.cursors.pop(0).close()
    try:
        yield cursor
    except BaseException:
        cursor.close()
        raise
    with _lock:
        kept.cursors.append(cursor)


def _too_many(cursors: list[Cursor]) -> bool:
    pixels = sum(cursor.listing.size[0] * cursor.listing.size[1] for cursor in cursors)
    return len(cursors) > CURSORS or len({cursor.file for cursor in cursors}) > FILES or pixels > PIXELS


def close_all() -> None:
    """Close the cursors of all threads, except those that are being read."""
    with _lock:
        for kept in list(_threads):
            while kept.cursors:
                kept.cursors.pop().close()


def _before_fork() -> None:
    """A child would share the cursors' file positions, and wait for their decoding threads, which it lacks."""
    _lock.acquire()
    close_all()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_lock.release, after_in_child=_lock.release)
