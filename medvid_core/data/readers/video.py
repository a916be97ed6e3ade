"""Video files through PyAV (FFmpeg's libraries): exact frame numbers, only the wanted frames converted.

Frame ``t`` is the t-th picture in presentation order. Containers that carry an index (MP4 and MOV, Matroska and WebM,
AVI) are listed once per file and process, see `medvid_core.data.readers.containers`; a wanted frame is then reached
from the nearest keyframe before it. All others (MPEG streams, GIF) are decoded from the start. A frame decoded from
damaged data is an error, never a picture: FFmpeg would conceal the damage.
"""

from __future__ import annotations

import bisect
import functools
import hashlib
import itertools
import os
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

import numpy as np
from av.video.frame import VideoFrame
from av.video.reformatter import VideoReformatter

from medvid_core.data.cases import Array
from medvid_core.data.readers.containers import (
    Listing,
    check_whole,
    count_frames,
    declared_frames,
    decode,
    frame_rate,
    is_guessed,
    list_frames,
    named,
    open_file,
    opened,
    remedy,
    stream_of,
    too_short,
)
from medvid_core.data.readers.frames import TINT, grey_if_equal
from medvid_core.data.readers.info import BLOCK, BLOCKS, CineInfo, Signature, check_range, signature
from medvid_core.data.readers.masks import LEAST_WHITE
from medvid_core.errors import DataError

if TYPE_CHECKING:
    from av.container import InputContainer
    from av.sidedata.sidedata import SideData
    from av.video.stream import VideoStream


_SEEK_GAP = 8
"""Up to this many frames are decoded and discarded rather than seeking, which restarts the decoding threads."""


class _NotSeekableError(Exception):
    """The time stamps do not lead to the wanted frame: decode from the start instead."""


@dataclass(frozen=True)
class VideoInfo(CineInfo):
    """What the container says without decoding; frames are counted by decoding if it does not say.

    Attributes:
        lossy: whether the codec changes what it stores.
        exact: whether every 8-bit grey value is kept: a lossless codec merges some if it stores YUV.
    """

    lossy: bool = True
    exact: bool = False


def probe(path: str) -> VideoInfo:
    """Return the number of frames and the frame rate.

    Reads the header and the first packets if they tell; else lists all packets, or decodes (MPEG streams).

    Raises:
        DataError: if the file is missing, is no video, is damaged, or has no frame.
    """
    return _probe(*signature(path, "video"))


@functools.lru_cache(maxsize=4096)
def _probe(path: str, size: int, changed: int) -> VideoInfo:
    with opened(path) as (container, stream):
        check_whole(container, path)
        rate = frame_rate(stream, (path, size, changed))
        lossy, pixels = bool(stream.codec_context.codec.lossy), stream.format  # unknown in raw files of some programs
        plain = pixels is not None and (pixels.is_rgb or len(pixels.components) == 1)
        exact = not lossy and plain and pixels.components[0].bits <= 8
        count = count_frames(container, stream, (path, size, changed))
    if not count:
        raise _empty(path)
    return VideoInfo(count, rate, lossy=lossy, exact=exact)


def frame_times(path: str) -> tuple[float, ...]:
    """Return the time stamp of each frame, in seconds from the first; empty if the container lists no usable ones.

    Raises:
        DataError: see `probe`.
    """
    stamps = list_frames(*signature(path, "video")).stamps
    with opened(path) as (container, stream):
        if stamps and is_guessed(container, stream):  # each stamp is the time of the next frame
            stamps = tuple(entry.timestamp for entry in stream.index_entries)
        unit = float(stream.time_base) if stream.time_base else 0.0
    return tuple((stamp - stamps[0]) * unit for stamp in stamps) if unit else ()


def _check_end(container: InputContainer, stream: VideoStream, path: str, found: int) -> None:
    """Raise `DataError` if the decoder found fewer frames than the file declares, without those that show nothing."""
    if declared_frames(container, stream) > found and (declared := probe(path).frames) > found:
        raise too_short(path, declared, found)


def _empty(path: str) -> DataError:
    """The error for a file without a frame."""
    return DataError(f"The video {path} holds no frames. {remedy(path)}")


def recording(path: str) -> bytes:
    """Return a hash of the first pictures as they are stored: the same for copies with a different title.

    Raises:
        DataError: if the file is missing or no video.
    """
    digest = hashlib.sha256()
    with opened(path) as (container, stream):
        for packet in itertools.islice(container.demux(stream), BLOCKS):
            digest.update(bytes(packet)[:: max(1, packet.size // BLOCK)])
    return digest.digest()


def size(path: str) -> tuple[int, int]:
    """Return height and width of the first frame, upright.

    Raises:
        DataError: if the file cannot be decoded.
    """
    shape = read(path, [0]).shape
    return shape[1], shape[2]


def read(path: str, frames: Sequence[int]) -> Array:
    """Read the wanted frames, in any order and with repeats, as uint8 [T,H,W,3].

    Raises:
        DataError: if the file is missing, truncated or damaged, or changes its image size.
    """
    wanted = sorted(set(frames))
    if not wanted:
        return np.empty((0, 0, 0, 3), np.uint8)
    file = signature(path, "video")
    with named(path):
        video = _continued(file, wanted[0]) or _Open(file)
        try:
            listing = list_frames(*file)
            if listing.stamps:
                check_range(path, wanted, listing.frames)
                found = _collect(_by_stamp(video, listing, wanted), frames, path)
                _last.video = video
                return found
        except _NotSeekableError:
            pass
        finally:
            if getattr(_last, "video", None) is not video:
                video.container.close()
    with opened(path) as (container, stream):
        return _collect(_by_count(container, stream, path, wanted), frames, path)


def read_raw(path: str, frames: Sequence[int]) -> Array:
    """Read the wanted frames as masks, uint8 [T,H,W], or [T,H,W,3] where they are in colour.

    With a lossy codec, nearly black values become black: the codec leaves shadows of other frames.

    Raises:
        DataError: see `read`.
    """
    images = grey_if_equal(read(path, frames), TINT)
    return np.where(images < LEAST_WHITE, np.uint8(0), images) if probe(path).lossy else images


class _Open:
    """A video that is being decoded.

    Attributes:
        file: its signature.
        process: id of the process that opened it: after a fork, two processes would move the same file.
        container: the open file.
        stream: of the container.
        decoder: yields its frames.
        following: number of the frame that the decoder yields next.
    """

    def __init__(self, file: Signature) -> None:
        self.file, self.process = file, os.getpid()
        self.container = open_file(file[0])
        self.stream = stream_of(self.container, file[0])
        self.restart(0)

    def restart(self, following: int) -> None:
        """Continue decoding from the container's current position."""
        self.decoder = decode(self.container, self.stream, self.file[0])
        self.following = following


_last = threading.local()
"""The video each thread read last stays open: consecutive windows continue where the previous one ended, rather than
decode again from a keyframe, which may be hundreds of frames back."""


def _continued(file: Signature, first: int) -> _Open | None:
    """Return the video that this thread read last, if it is the wanted one and has not passed the wanted frame."""
    video: _Open | None = vars(_last).pop("video", None)
    if video is None or ((video.file, video.process) == (file, os.getpid()) and video.following <= first):
        return video
    video.container.close()
    return None


def release() -> None:
    """Close the video that this thread read last."""
    _continued(("", 0, 0), 0)


def _by_count(
    container: InputContainer, stream: VideoStream, path: str, wanted: Sequence[int]
) -> Iterator[tuple[int, VideoFrame]]:
    """Yield the wanted frames with their numbers, decoding from the start."""
    left = set(wanted)
    number = -1
    for number, frame in enumerate(decode(container, stream, path)):
        if number in left:
            yield number, frame
            left.remove(number)
            if not left:
                return
    _check_end(container, stream, path, number + 1)
    check_range(path, sorted(left), number + 1)


def _by_stamp(video: _Open, listing: Listing, wanted: Sequence[int]) -> Iterator[tuple[int, VideoFrame]]:
    """Yield the wanted frames with their numbers, seeking to the keyframe before each if that saves decoding.

    Raises:
        _NotSeekableError: if the decoder's time stamps are not those of the listing.
    """
    for number in wanted:
        keyframe = listing.keyframes[max(0, bisect.bisect_right(listing.keyframes, number) - 1)]
        if keyframe - video.following > _SEEK_GAP:
            video.container.seek(listing.stamps[keyframe], stream=video.stream)
            video.restart(keyframe)
        yield number, _advance(video, listing, number)


def _advance(video: _Open, listing: Listing, number: int) -> VideoFrame:
    """Decode up to a frame.

    Every frame on the way must be the listed one: some files hold time stamps in another order than their frames, and
    in some, a seek ends behind the keyframe.
    """
    for frame in video.decoder:
        expected = listing.stamps[video.following]
        if frame.pts is None or frame.pts > expected:
            break
        if frame.pts == expected:  # else it precedes the keyframe, and its reference was not decoded
            video.following += 1
            if video.following > number:
                return frame
    raise _NotSeekableError


def iterate(path: str) -> Iterator[tuple[Array, float | None]]:
    """Yield all frames in order, uint8 [H,W,3], with their times in seconds (None: unknown); none is kept in memory.

    Times follow the constant frame rate, as in training; if the file names no rate, its time stamps.

    Raises:
        DataError: as in `read`, at the frame where damage is found or after the last frame in the file.
    """
    reformatter = VideoReformatter()
    shape: tuple[int, ...] | None = None
    with opened(path) as (container, stream):
        check_whole(container, path)
        rate = frame_rate(stream, signature(path, "video"))
        number = -1
        for number, frame in enumerate(decode(container, stream, path)):
            picture = upright(frame, reformatter)
            shape = shape or picture.shape
            _check_size(picture, shape, number, path)
            yield picture, number / rate if rate else frame.time
        _check_end(container, stream, path, number + 1)
    if shape is None:
        raise _empty(path)


def upright(frame: VideoFrame, reformatter: VideoReformatter) -> Array:
    """Return a decoded frame as uint8 [H,W,3], rotated and mirrored as its file says.

    Args:
        frame: as decoded.
        reformatter: one for all frames: a new one for each converts five times slower.
    """
    picture = reformatter.reformat(frame, format="rgb24").to_ndarray()
    try:
        known = cast("Mapping[str, SideData]", frame.side_data)
        matrix = np.frombuffer(bytes(known["DISPLAYMATRIX"]), np.int32)
    except KeyError:
        return picture
    except ValueError:  # PyAV does not know some other data of this frame; it then tells the rotation only
        return np.rot90(picture, round(frame.rotation / 90))
    right_x, right_y, _, down_x, down_y = matrix[:5].tolist()  # where the picture's own "right" and "down" point
    if abs(right_y) > abs(right_x):
        picture, right_x, down_y = picture.swapaxes(0, 1), down_x, right_y
    return picture[:: -1 if down_y < 0 else 1, :: -1 if right_x < 0 else 1]


def _check_size(picture: Array, shape: tuple[int, ...], number: int, path: str) -> None:
    """Raise `DataError` for a frame whose size differs from the first."""
    if picture.shape != shape:
        raise DataError(
            f"The video {path} changes its image size at frame {number}. "
            "Rescale all frames to one size with 'ffmpeg -i IN -vf scale=WIDTH:HEIGHT OUT.mp4'."
        )


def _collect(pictures: Iterator[tuple[int, VideoFrame]], frames: Sequence[int], path: str) -> Array:
    """Convert the pictures to RGB and put each at its requested places, uint8 [T,H,W,3]."""
    reformatter = VideoReformatter()
    places: dict[int, list[int]] = {}
    for position, number in enumerate(frames):
        places.setdefault(number, []).append(position)
    out: Array | None = None
    for number, frame in pictures:
        picture = upright(frame, reformatter)
        if out is None:
            out = np.empty((len(frames), *picture.shape), np.uint8)
        _check_size(picture, out.shape[1:], number, path)
        out[places[number]] = picture
    assert out is not None
    return out
