"""Random access to the frames of a video file by index, at a cost that is linear in the number of frames read.

A `Cursor` is an open decoder that only moves forward. Each thread caches a few, so that a read continues where the last
one ended, even if a video and its mask video are read alternately. Otherwise every window would be decoded again from a
keyframe, which may be the file's first frame. No two threads use the same cursor, so any number of them may read.

`medvid.media.video.read_each` takes a cursor from `borrow_cursor`, and calls `Cursor.frame` with increasing indices.

A decoder does not number its frames, so each decoded frame is identified by comparison with the file's `FrameIndex`:

- by its timestamp, if the index was built without decoding (``listing.packets`` is empty);
- by the index of its packet otherwise. `decode` then writes that index into the frame's ``pts``.

If a frame is not the expected one, the cursor starts again with a slower method; see `Cursor._restart_with_fallback`.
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

from medvid.media.containers import (
    MPEG_STREAM_FORMATS,
    decode,
    list_frames,
    list_frames_by_decoding,
    make_truncation_error,
    open_file,
    prepare_stream,
)
from medvid.media.files import FileVersion
from medvid.media.held import count_frame_bytes
from medvid.media.timing import NO_TIMESTAMP
from medvid_core.errors import DataError

_MAX_FRAMES_WITHOUT_SEEK = 8
"""Up to this many frames are decoded and discarded rather than seeking, which restarts the decoding threads."""

_NUM_VERIFIED_FRAMES = 8
"""No frame is skipped among this many before a requested one: their order shows whether timestamps can be trusted."""

MAX_CURSORS = 4
"""Cursors that a thread keeps open."""
MAX_FILES = 2
"""Different files among them."""
MAX_PIXELS = 2**25
"""Sum of their frame sizes."""

MAX_RECENT_BYTES = 2**26
"""Memory for a cursor's most recent frames, which it keeps once consecutive reads have overlapped."""


class _FrameMismatchError(Exception):
    """The decoder's output does not match the frame index."""


class Cursor:
    """An open decoder at some position in a video. Its file is closed as soon as the last frame is reached.

    Attributes:
        file: the path and version of the file.
        listing: the index of its frames.
        next_index: the index of the frame that the decoder outputs next.
        recent: the decoded frames just before that one, oldest first. Normally only the last frame is kept.

    Args:
        file: the video.
        overlap: how many frames this read goes back behind the end of an earlier one, as sliding windows do. Up to
            twice as many recent frames are kept, so that the next overlapping read need not decode them again.
    """

    def __init__(self, file: FileVersion, overlap: int = 0) -> None:
        self.file = file
        self.listing = list_frames(file)
        self.next_index = 0
        self.recent: deque[VideoFrame] = deque()
        self._overlap = overlap
        self._container: InputContainer | None = None
        self._decoder: Iterator[VideoFrame] = iter(())
        self._may_seek = True
        self._has_seeked = False
        self._uses_fast_path = True  # open without trial decoding, skip unneeded frames, and decode with threads
        self._first_needed_stamp = NO_TIMESTAMP  # the decoder may skip only frames that are earlier than this
        self._skippable_stamps = set[int]()  # the frames that it was allowed to skip, so that their absence is no error
        if not self.listing.stamps and not self.listing.packets:  # the timestamps cannot identify the frames
            self._reindex_by_decoding()

    @property
    def earliest_index(self) -> int:
        """The index of the earliest frame that this cursor can still return."""
        return self.next_index - len(self.recent)

    def frame(self, index: int) -> VideoFrame:
        """Return the frame at an index, which must be at least `Cursor.earliest_index`.

        Raises:
            DataError: the video is damaged.
        """
        while index >= self.next_index:
            try:
                self._advance(index)
            except (_FrameMismatchError, DataError, av.error.FFmpegError) as error:
                self._restart_with_fallback(error)
        if self.next_index == self.listing.frames:
            self.close()
        return self.recent[index - self.next_index]  # a negative position: -1 is the frame that was decoded last

    def close(self) -> None:
        """Close the file."""
        self._decoder = iter(())
        if self._container is not None:
            self._container.close()
            self._container = None

    def _restart_with_fallback(self, error: Exception) -> None:
        """Rewind, and switch to a slower but safer way to locate frames. Raise the error if none is left.

        The fallbacks are, in order: disable the fast path, index by decoding, and stop seeking. They are needed because
        some files have timestamps in another order than their frames, and in some, decoding cannot start at a keyframe.
        """
        self.close()
        if self._uses_fast_path and not self.listing.packets:
            self._uses_fast_path = False
        elif isinstance(error, _FrameMismatchError) and not self.listing.packets:
            self._reindex_by_decoding()
        elif self.listing.packets and self._has_seeked:
            self._may_seek = False
        elif isinstance(error, _FrameMismatchError):
            raise make_truncation_error(self.file.path, self.listing.frames, self.next_index) from None
        else:
            raise error
        self.next_index = 0
        self._has_seeked = False
        self.recent.clear()

    def _reindex_by_decoding(self) -> None:
        """List the frames by decoding them. If the decoder loses some, no frame number can be trusted."""
        decoded = list_frames_by_decoding(self.file)
        if decoded.frames < self.listing.frames:
            raise make_truncation_error(self.file.path, self.listing.frames, decoded.frames)
        self.listing = decoded

    def _advance(self, index: int) -> None:
        """Decode up to a frame, seeking to the preceding keyframe if that saves work. Verify each decoded frame."""
        listing = self.listing
        container = self._container or self._open()
        keyframe_position = bisect.bisect_right(listing.keyframes, index) - 1
        is_after_seek = (
            self._may_seek
            and keyframe_position >= 0
            and listing.keyframes[keyframe_position] - self.next_index > _MAX_FRAMES_WITHOUT_SEEK
        )
        if is_after_seek:
            self._seek(container, keyframe_position)
        frame_ids = listing.packets or listing.stamps  # the ``pts`` that each decoded frame must have
        self._first_needed_stamp = (
            frame_ids[index - _NUM_VERIFIED_FRAMES] if index - _NUM_VERIFIED_FRAMES > self.next_index else NO_TIMESTAMP
        )
        self._skippable_stamps.clear()
        for frame in self._decoder:
            # Step over the frames that the decoder was allowed to skip, and has skipped: this frame is later than them.
            while frame_ids[self.next_index] in self._skippable_stamps and frame_ids[self.next_index] < (
                frame.pts or 0
            ):
                self.next_index += 1
                self.recent.clear()
            # In ``listing.packets``, -1 marks a frame whose packet is unknown.
            frame_id = -1 if frame.pts is None and listing.packets else frame.pts
            expected_id = frame_ids[self.next_index]
            if frame_id == expected_id:
                is_after_seek = False
                self._append_frame(frame)
                if self.next_index > index:
                    return
            elif listing.packets:
                # Right after a seek, the decoder may first output a few frames that precede the keyframe.
                if not is_after_seek or frame_id not in frame_ids[max(0, self.next_index - 32) : self.next_index]:
                    break
            # Located by timestamps: an earlier frame precedes the keyframe and is ignored, but a later one shows a gap.
            elif frame_id is None or frame_id > expected_id:
                break
        raise _FrameMismatchError  # an unexpected frame came, or the file ended before the requested one

    def _open(self) -> InputContainer:
        """Open the file, to decode from its start."""
        path = self.file.path
        reordered = self.listing.reordered if self._uses_fast_path else None
        container = self._container = open_file(path, trial=reordered is None)
        self._stream = prepare_stream(container, path)
        if reordered is not None:
            self._stream.codec_context.reorder_depth = reordered
        if not self._uses_fast_path and not self.listing.packets:
            # Several threads would decode ahead, and fail on damage that lies after the requested frames.
            self._stream.codec_context.thread_count = 1
        self._decode(container, container.demux(self._stream), 0)
        return container

    def _append_frame(self, frame: VideoFrame) -> None:
        self.next_index += 1
        self.recent.append(frame)
        capacity = MAX_RECENT_BYTES // count_frame_bytes(frame) if self._overlap else 0
        # Keeping less than the whole overlap would not save any decoding.
        max_recent = min(2 * self._overlap, capacity) if 0 < self._overlap <= capacity else 1
        while len(self.recent) > max_recent:
            self.recent.popleft()

    def _seek(self, container: InputContainer, keyframe_position: int) -> None:
        """Seek to the keyframe ``listing.keyframes[keyframe_position]``."""
        listing = self.listing
        self._has_seeked = True
        self.next_index = listing.keyframes[keyframe_position]
        self.recent.clear()
        if not listing.packets:
            container.seek(listing.stamps[self.next_index], stream=self._stream)
            self._decode(container, container.demux(self._stream), 0)
            return
        # Timestamps are unreliable here. Seek to the keyframe's block, and recognise its packet by offset and checksum.
        position, checksum, stamp = listing.entries[3 * keyframe_position : 3 * keyframe_position + 3]
        if container.format.name in MPEG_STREAM_FORMATS:
            container.seek(position, unsupported_byte_offset=True)
        else:
            container.seek(stamp, stream=self._stream)
        packets = container.demux(self._stream)
        for packet in packets:
            if packet.pos in (position, None) and zlib.crc32(bytes(packet)) == checksum:
                self._decode(container, itertools.chain([packet], packets), listing.packets[self.next_index])
                return
            if (packet.pos or 0) > position:
                break
        raise _FrameMismatchError

    def _decode(
        self, container: InputContainer, packets: Iterator[Packet[VideoStream]], first_packet_index: int
    ) -> None:
        """Start decoding these packets. ``first_packet_index`` matters only if frames are located by packet index."""
        if self._uses_fast_path and not self.listing.packets and self._stream.codec_context.name == "h264":
            packets = self._skip_unneeded_frames(packets)
        self._decoder = decode(
            container, self._stream, self.file.path, packets, first_packet_index if self.listing.packets else None
        )

    def _skip_unneeded_frames(self, packets: Iterator[Packet[VideoStream]]) -> Iterator[Packet[VideoStream]]:
        """Let the decoder skip B-frames that are not needed, if no other frame refers to them.

        Only H.264 marks these reliably: in HEVC, a higher temporal layer may refer to a frame with that mark.
        """
        context = self._stream.codec_context
        max_stamp = NO_TIMESTAMP
        for packet in packets:
            stamp = max_stamp if packet.pts is None else packet.pts
            # A packet whose timestamp is below that of an earlier packet is a B-frame.
            if skippable := stamp < min(max_stamp, self._first_needed_stamp):
                self._skippable_stamps.add(stamp)
            context.skip_frame = "NONREF" if skippable else "DEFAULT"
            max_stamp = max(max_stamp, stamp)
            yield packet


class _IdleCursors:
    """The cursors of one thread that are not in use, with the most recently used last."""

    def __init__(self) -> None:
        self.cursors: list[Cursor] = []

    def __del__(self) -> None:
        """Close them when the thread ends: left to the garbage collector, they could outlive a fork."""
        for cursor in self.cursors:
            cursor.close()


_thread_state = threading.local()
_all_idle_cursors = weakref.WeakSet[_IdleCursors]()
_lock = threading.RLock()


@contextmanager
def borrow_cursor(file: FileVersion, first_frame: int) -> Iterator[Cursor]:
    """Yield the idle cursor closest before a frame, or a new one. It is cached afterwards, unless reading fails."""
    with _lock:
        idle: _IdleCursors = vars(_thread_state).setdefault("kept", _IdleCursors())
        _all_idle_cursors.add(idle)
        same_file = [cursor for cursor in idle.cursors if cursor.file == file]
        usable = (candidate for candidate in same_file if candidate.earliest_index <= first_frame)
        cursor = max(usable, key=lambda candidate: candidate.next_index, default=None)
        if cursor is not None:
            idle.cursors.remove(cursor)
    if cursor is None:
        # Any idle cursor of this file has passed the frame. The nearest one shows by how much the reads overlap.
        overlap = min((other.next_index - first_frame for other in same_file), default=0)
        cursor = Cursor(file, overlap)
    with _lock:
        while idle.cursors and _exceeds_limits([*idle.cursors, cursor]):
            idle.cursors.pop(0).close()
    try:
        yield cursor
    except BaseException:
        cursor.close()
        raise
    with _lock:
        idle.cursors.append(cursor)


def _exceeds_limits(cursors: list[Cursor]) -> bool:
    pixels = sum(cursor.listing.size[0] * cursor.listing.size[1] for cursor in cursors)
    return len(cursors) > MAX_CURSORS or len({cursor.file for cursor in cursors}) > MAX_FILES or pixels > MAX_PIXELS


def close_idle_cursors() -> None:
    """Close the cursors of all threads, except those that are being read."""
    with _lock:
        for idle in list(_all_idle_cursors):
            while idle.cursors:
                idle.cursors.pop().close()


def _before_fork() -> None:
    """Close all idle cursors. A child would share their file offsets, and wait for decoder threads that it lacks."""
    _lock.acquire()
    close_idle_cursors()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_lock.release, after_in_child=_lock.release)
