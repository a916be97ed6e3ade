"""Random access to the frames of a video file by index, at a cost that is linear in the number of frames read.

A `Cursor` is an open decoder that only moves forward. Each thread caches a few, so that a read continues where the last
one ended, even if a video and its mask video are read alternately. Otherwise every window would be decoded again from a
keyframe, which may be the file's first frame. No two threads use the same cursor, so any number of them may read::

    with borrow_cursor(file, first_frame=40) as cursor:
        frames = [cursor.frame(index) for index in (40, 42, 44)]

Each decoded frame is checked against the file's index of frames (see `medvid.media.decoders`). If it is not the
expected one, the cursor starts again with a slower but safer decoder.
"""

import bisect
import math
import os
import threading
import weakref
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import av.error
from av.video.frame import VideoFrame

from medvid.media.containers import make_truncation_error
from medvid.media.decoders import Decoder, FrameMismatchError, PacketIndexDecoder, TimestampDecoder
from medvid.media.files import FileVersion
from medvid.media.frame_index import list_frames, list_frames_by_decoding
from medvid.media.held import count_frame_bytes
from medvid_core.errors import DataError

_MAX_FRAMES_WITHOUT_SEEK = 8
"""Up to this many frames are decoded and discarded rather than seeking, which restarts the decoding threads."""

_NUM_VERIFIED_FRAMES = 8
"""No frame is skipped among this many before a requested one: their order shows whether timestamps can be trusted."""

MAX_CURSORS = 4
"""The maximum number of cursors that a thread keeps open."""
MAX_FILES = 2
"""The maximum number of different files among these cursors."""
MAX_PIXELS = 2**25
"""The maximum sum of their frame sizes, in pixels."""

MAX_RECENT_BYTES = 2**26
"""Memory for a cursor's most recent frames, which it keeps once consecutive reads have overlapped."""


class Cursor:
    """An open decoder at some position in a video. Its file is closed as soon as the last frame is reached.

    Attributes:
        file: the path and version of the file.
        frame_table: the number, timestamps and keyframes of its frames.
        next_index: the index of the frame that the decoder outputs next.
        recent_frames: the decoded frames just before that one, oldest first. Normally only the last frame is kept.

    Args:
        file: the video.
        overlap: how many frames this read goes back behind the end of an earlier one, as sliding windows do. Up to
            twice as many recent frames are kept, so that the next overlapping read need not decode them again.
    """

    def __init__(self, file: FileVersion, overlap: int = 0) -> None:
        self.file = file
        self.frame_table = list_frames(file)
        self.next_index = 0
        self.recent_frames: deque[VideoFrame] = deque()
        self._overlap = overlap
        if not self.frame_table.stamps and not self.frame_table.packet_indices:  # nothing identifies the frames
            self._reindex_by_decoding()
        self._decoder = self._make_decoder()

    @property
    def earliest_index(self) -> int:
        """The index of the earliest frame that this cursor can still return."""
        return self.next_index - len(self.recent_frames)

    def frame(self, index: int) -> VideoFrame:
        """Return the frame at an index, which must be at least `Cursor.earliest_index`.

        Raises:
            DataError: the video is damaged.
        """
        while index >= self.next_index:
            try:
                self._advance(index)
            except (FrameMismatchError, DataError, av.error.FFmpegError) as error:
                self.close()
                self._decoder = self._make_fallback_decoder(error)
                self._jump_to(0)
        if self.next_index == self.frame_table.frames:
            self.close()
        return self.recent_frames[index - self.next_index]  # a negative position: -1 is the frame that was decoded last

    def close(self) -> None:
        """Close the file."""
        self._decoder.close()

    def _advance(self, index: int) -> None:
        """Decode up to a frame, seeking to the preceding keyframe if that saves work. Verify each decoded frame.

        Raises:
            FrameMismatchError: an unexpected frame came, or the file ended before the requested one.
        """
        decoder = self._decoder
        decoder.ensure_open()
        keyframe_position = self._choose_keyframe(index)
        if keyframe_position is not None:
            self._jump_to(self.frame_table.keyframes[keyframe_position])
            decoder.seek(keyframe_position)
        decoder.allow_skipping(range(self.next_index, index - _NUM_VERIFIED_FRAMES))
        is_just_after_seek = keyframe_position is not None
        for frame in decoder.frames:
            while decoder.has_skipped(self.next_index, frame):
                self._jump_to(self.next_index + 1)
            if decoder.is_frame_at(frame, self.next_index):
                is_just_after_seek = False
                self._append_frame(frame)
                if self.next_index > index:
                    return
            elif not decoder.is_leading_frame(frame, self.next_index, is_just_after_seek):
                break
        raise FrameMismatchError

    def _choose_keyframe(self, index: int) -> int | None:
        """Return the position, among the keyframes, of the last one up to a frame; None if seeking saves no work."""
        position = bisect.bisect_right(self.frame_table.keyframes, index) - 1
        if not self._decoder.may_seek or position < 0:
            return None
        num_saved_frames = self.frame_table.keyframes[position] - self.next_index
        return position if num_saved_frames > _MAX_FRAMES_WITHOUT_SEEK else None

    def _jump_to(self, index: int) -> None:
        """Expect this frame next. The recent frames no longer come just before it, so they are dropped."""
        self.next_index = index
        self.recent_frames.clear()

    def _append_frame(self, frame: VideoFrame) -> None:
        """Accept the next frame, and drop the recent frames that no longer fit."""
        self.next_index += 1
        self.recent_frames.append(frame)
        max_recent = self._count_frames_to_keep(frame)
        while len(self.recent_frames) > max_recent:
            self.recent_frames.popleft()

    def _count_frames_to_keep(self, frame: VideoFrame) -> int:
        """Return how many recent frames of this size to keep: up to twice the overlap, or else only the last one."""
        if self._overlap <= 0:
            return 1
        capacity = MAX_RECENT_BYTES // count_frame_bytes(frame)
        if capacity < self._overlap:  # keeping less than the whole overlap would not save any decoding
            return 1
        return min(2 * self._overlap, capacity)

    def _make_decoder(self) -> Decoder:
        """Return the fastest decoder that works with the frame table."""
        if self.frame_table.packet_indices:
            return PacketIndexDecoder(self.file.path, self.frame_table)
        return TimestampDecoder(self.file.path, self.frame_table, uses_fast_path=True)

    def _make_fallback_decoder(self, error: Exception) -> Decoder:
        """Return a slower but safer decoder than the one that has failed with this error. Raise if none is left."""
        failed = self._decoder
        is_mismatch = isinstance(error, FrameMismatchError)
        if isinstance(failed, TimestampDecoder) and failed.uses_fast_path:
            return TimestampDecoder(self.file.path, self.frame_table, uses_fast_path=False)
        if isinstance(failed, TimestampDecoder) and is_mismatch:
            # Some files have timestamps in another order than their frames.
            self._reindex_by_decoding()
            return PacketIndexDecoder(self.file.path, self.frame_table)
        if isinstance(failed, PacketIndexDecoder) and failed.has_seeked:
            # In some files, decoding cannot start at a keyframe.
            return PacketIndexDecoder(self.file.path, self.frame_table, may_seek=False)
        if is_mismatch:
            raise make_truncation_error(self.file.path, self.frame_table.frames, self.next_index) from None
        raise error

    def _reindex_by_decoding(self) -> None:
        """List the frames by decoding them. If the decoder loses some, no frame number can be trusted."""
        decoded = list_frames_by_decoding(self.file)
        if decoded.frames < self.frame_table.frames:
            raise make_truncation_error(self.file.path, self.frame_table.frames, decoded.frames)
        self.frame_table = decoded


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
    """Return whether one thread may not keep all of these cursors open."""
    num_files = len({cursor.file for cursor in cursors})
    num_pixels = sum(math.prod(cursor.frame_table.size) for cursor in cursors)
    return len(cursors) > MAX_CURSORS or num_files > MAX_FILES or num_pixels > MAX_PIXELS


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
