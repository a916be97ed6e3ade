"""Random access to the frames of a video file by index, at a cost that is linear in the number of frames read.

A `Cursor` is an open decoder that only moves forward. Each thread caches a few, so that a read continues where the last
one ended, even if a video and its mask video are read alternately. Otherwise every window would be decoded again from a
keyframe, which may be the file's first frame. No two threads use the same cursor, so any number of them may read.

`medvid.media.video.read_each` takes a cursor from `borrow_cursor`, and calls `Cursor.frame` with increasing indices.

A decoder does not number its frames, so each decoded frame is identified by comparison with the file's `FrameIndex`:

- by its timestamp, if the index was built without decoding;
- by the index of its packet otherwise. `decode` then writes that index into the frame's ``pts``.

If a frame is not the expected one, the cursor starts again with a slower method; see `Cursor._restart_with_fallback`.
"""

import bisect
import itertools
import math
import os
import threading
import weakref
import zlib
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import av.error
from av.container import InputContainer
from av.packet import Packet
from av.video.frame import VideoFrame
from av.video.stream import VideoStream

from medvid.media.containers import (
    MPEG_STREAM_FORMATS,
    UNKNOWN_PACKET,
    decode,
    list_frames,
    list_frames_by_decoding,
    make_truncation_error,
    open_file,
    prepare_stream,
)
from medvid.media.files import FileVersion
from medvid.media.held import count_frame_bytes
from medvid.media.packets import SeekPoint
from medvid.media.timing import NO_TIMESTAMP
from medvid_core.errors import DataError

_MAX_FRAMES_WITHOUT_SEEK = 8
"""Up to this many frames are decoded and discarded rather than seeking, which restarts the decoding threads."""

_NUM_VERIFIED_FRAMES = 8
"""No frame is skipped among this many before a requested one: their order shows whether timestamps can be trusted."""

_MAX_LEADING_FRAMES = 32
"""After a seek, the decoder may first output frames that precede the keyframe by up to this many."""

MAX_CURSORS = 4
"""The maximum number of cursors that a thread keeps open."""
MAX_FILES = 2
"""The maximum number of different files among these cursors."""
MAX_PIXELS = 2**25
"""The maximum sum of their frame sizes, in pixels."""

MAX_RECENT_BYTES = 2**26
"""Memory for a cursor's most recent frames, which it keeps once consecutive reads have overlapped."""


class _FrameMismatchError(Exception):
    """The decoder's output does not match the frame index."""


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
        self._container: InputContainer | None = None
        self._decoder: Iterator[VideoFrame] = iter(())

        # The method of reading, which `_restart_with_fallback` changes.
        self._uses_fast_path = True  # open without trial decoding, skip unneeded frames, and decode with threads
        self._may_seek = True
        self._has_seeked = False

        # What `_advance` and `_skip_unneeded_frames` tell each other.
        self._first_needed_stamp = NO_TIMESTAMP  # the decoder may skip only frames that are earlier than this
        self._skippable_stamps = set[int]()  # the frames that it was allowed to skip, so that their absence is no error

        if self._locates_by_timestamp and not self.frame_table.stamps:  # the timestamps cannot identify the frames
            self._reindex_by_decoding()

    @property
    def _locates_by_timestamp(self) -> bool:
        """Whether frames are identified by their timestamps, rather than by the indices of their packets."""
        return not self.frame_table.packet_indices

    @property
    def _frame_ids(self) -> Sequence[int]:
        """The ``pts`` that each decoded frame must have."""
        return self.frame_table.stamps if self._locates_by_timestamp else self.frame_table.packet_indices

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
            except (_FrameMismatchError, DataError, av.error.FFmpegError) as error:
                self._restart_with_fallback(error)
        if self.next_index == self.frame_table.frames:
            self.close()
        return self.recent_frames[index - self.next_index]  # a negative position: -1 is the frame that was decoded last

    def close(self) -> None:
        """Close the file."""
        self._decoder = iter(())
        if self._container is not None:
            self._container.close()
            self._container = None

    def _restart_with_fallback(self, error: Exception) -> None:
        """Rewind, and switch to a slower but safer way to locate frames. Raise the error if none is left.

        The fallbacks, in order::

            frames are located by   condition                    fallback
            timestamp               the fast path is on          turn it off
            timestamp               an unexpected frame came     index by decoding, and locate by packet index
            packet index            the cursor has seeked        never seek, and decode from the start

        Some files have timestamps in another order than their frames, and in some, decoding cannot start at a keyframe.
        """
        self.close()
        is_mismatch = isinstance(error, _FrameMismatchError)
        if self._locates_by_timestamp and self._uses_fast_path:
            self._uses_fast_path = False
        elif self._locates_by_timestamp and is_mismatch:
            self._reindex_by_decoding()
        elif not self._locates_by_timestamp and self._has_seeked:
            self._may_seek = False
        elif is_mismatch:
            raise make_truncation_error(self.file.path, self.frame_table.frames, self.next_index) from None
        else:
            raise error
        self.next_index = 0
        self._has_seeked = False
        self.recent_frames.clear()

    def _reindex_by_decoding(self) -> None:
        """List the frames by decoding them. If the decoder loses some, no frame number can be trusted."""
        decoded = list_frames_by_decoding(self.file)
        if decoded.frames < self.frame_table.frames:
            raise make_truncation_error(self.file.path, self.frame_table.frames, decoded.frames)
        self.frame_table = decoded

    def _advance(self, index: int) -> None:
        """Decode up to a frame, seeking to the preceding keyframe if that saves work. Verify each decoded frame.

        Raises:
            _FrameMismatchError: an unexpected frame came, or the file ended before the requested one.
        """
        container = self._container or self._open()
        keyframe_position = self._choose_keyframe(index)
        if keyframe_position is not None:
            self._seek(container, keyframe_position)
        self._allow_skipping_before(index - _NUM_VERIFIED_FRAMES)
        is_just_after_seek = keyframe_position is not None
        for frame in self._decoder:
            self._step_over_skipped_frames(frame)
            frame_id = self._identify(frame)
            if frame_id == self._frame_ids[self.next_index]:
                is_just_after_seek = False
                self._append_frame(frame)
                if self.next_index > index:
                    return
            elif not self._is_leading_frame(frame_id, is_just_after_seek):
                break
        raise _FrameMismatchError

    def _choose_keyframe(self, index: int) -> int | None:
        """Return the position, among the keyframes, of the last one up to a frame; None if seeking saves no work."""
        position = bisect.bisect_right(self.frame_table.keyframes, index) - 1
        if not self._may_seek or position < 0:
            return None
        num_saved_frames = self.frame_table.keyframes[position] - self.next_index
        return position if num_saved_frames > _MAX_FRAMES_WITHOUT_SEEK else None

    def _allow_skipping_before(self, index: int) -> None:
        """Tell `_skip_unneeded_frames` that the frames before this one are not needed."""
        self._first_needed_stamp = self._frame_ids[index] if index > self.next_index else NO_TIMESTAMP
        self._skippable_stamps.clear()

    def _step_over_skipped_frames(self, frame: VideoFrame) -> None:
        """Advance ``next_index`` past the frames that the decoder was allowed to skip, and skipped before this one."""
        while (expected_id := self._frame_ids[self.next_index]) in self._skippable_stamps:
            if expected_id >= (frame.pts or 0):
                return
            self.next_index += 1
            self.recent_frames.clear()

    def _identify(self, frame: VideoFrame) -> int | None:
        """Return a decoded frame's timestamp or packet index, to be compared with `_frame_ids`."""
        if frame.pts is None and not self._locates_by_timestamp:
            return UNKNOWN_PACKET
        return frame.pts

    def _is_leading_frame(self, frame_id: int | None, is_just_after_seek: bool) -> bool:
        """Return whether an unexpected frame merely precedes the keyframe, and can be ignored. Others show a gap."""
        if self._locates_by_timestamp:
            return frame_id is not None and frame_id < self._frame_ids[self.next_index]
        earliest_index = max(0, self.next_index - _MAX_LEADING_FRAMES)
        return is_just_after_seek and frame_id in self._frame_ids[earliest_index : self.next_index]

    def _open(self) -> InputContainer:
        """Open the file, to decode from its start."""
        path = self.file.path
        reorder_depth = self.frame_table.reorder_depth if self._uses_fast_path else None
        container = open_file(path, trial=reorder_depth is None)
        self._container = container
        self._stream = prepare_stream(container, path)
        if reorder_depth is not None:
            self._stream.codec_context.reorder_depth = reorder_depth
        if self._locates_by_timestamp and not self._uses_fast_path:
            # Several threads would decode ahead, and fail on damage that lies after the requested frames.
            self._stream.codec_context.thread_count = 1
        self._start_decoding(container, container.demux(self._stream))
        return container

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

    def _seek(self, container: InputContainer, keyframe_position: int) -> None:
        """Seek to a keyframe, given by its position among the keyframes, and start decoding there."""
        self._has_seeked = True
        self.next_index = self.frame_table.keyframes[keyframe_position]
        self.recent_frames.clear()
        if self._locates_by_timestamp:
            container.seek(self.frame_table.stamps[self.next_index], stream=self._stream)
            self._start_decoding(container, container.demux(self._stream))
        else:
            packets = self._seek_to_packet(container, self.frame_table.get_seek_point(keyframe_position))
            self._start_decoding(
                container, packets, first_packet_index=self.frame_table.packet_indices[self.next_index]
            )

    def _seek_to_packet(self, container: InputContainer, point: SeekPoint) -> Iterator[Packet[VideoStream]]:
        """Return the packets from a keyframe on. Seek to its block, and recognise it there by its checksum."""
        if container.format.name in MPEG_STREAM_FORMATS:
            container.seek(point.block_offset, unsupported_byte_offset=True)
        else:
            container.seek(point.decoding_stamp, stream=self._stream)
        packets = container.demux(self._stream)
        for packet in packets:
            if packet.pos in (point.block_offset, None) and zlib.crc32(bytes(packet)) == point.checksum:
                return itertools.chain([packet], packets)
            if (packet.pos or 0) > point.block_offset:
                break
        raise _FrameMismatchError

    def _start_decoding(
        self, container: InputContainer, packets: Iterator[Packet[VideoStream]], first_packet_index: int = 0
    ) -> None:
        """Start decoding these packets. ``first_packet_index`` matters only if frames are located by packet index."""
        if not self._locates_by_timestamp:
            self._decoder = decode(container, self._stream, self.file.path, packets, first_packet_index)
            return
        if self._uses_fast_path and self._stream.codec_context.name == "h264":
            packets = self._skip_unneeded_frames(packets)
        self._decoder = decode(container, self._stream, self.file.path, packets)

    def _skip_unneeded_frames(self, packets: Iterator[Packet[VideoStream]]) -> Iterator[Packet[VideoStream]]:
        """Let the decoder skip B-frames that are not needed, if no other frame refers to them.

        Only H.264 marks these reliably: in HEVC, a higher temporal layer may refer to a frame with that mark.
        """
        context = self._stream.codec_context
        max_stamp = NO_TIMESTAMP
        for packet in packets:
            stamp = max_stamp if packet.pts is None else packet.pts
            is_b_frame = stamp < max_stamp  # it is shown before a frame that is decoded earlier
            is_skippable = is_b_frame and stamp < self._first_needed_stamp
            if is_skippable:
                self._skippable_stamps.add(stamp)
            context.skip_frame = "NONREF" if is_skippable else "DEFAULT"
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
