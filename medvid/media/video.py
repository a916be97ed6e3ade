"""Video files through PyAV (FFmpeg's libraries): exact frame numbers, only the wanted frames converted.

Frame ``t`` is the t-th picture in presentation order. The frames of a file are listed once per process, see
`medvid.media.containers`; a wanted frame is then reached from the nearest keyframe before it, or from where
the last read ended. A frame decoded from damaged data is an error, never a picture: FFmpeg would conceal the damage.

A function that takes a path raises a `DataError` if the file is missing, damaged, no video, or without a frame.
"""

import functools
import hashlib
import itertools
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import cast

import numpy as np
from av.sidedata.sidedata import SideData, SideDataContainer
from av.video.frame import VideoFrame
from av.video.reformatter import Colorspace, VideoReformatter

from medvid.audience import for_commands, name_file
from medvid.media.containers import (
    BARE,
    check_whole,
    clock_of,
    count_frames,
    decode,
    decoding_threads,
    frame_rate,
    has_several,
    is_guessed,
    list_frames,
    named,
    opened,
    remedy,
    state,
    too_short,
)
from medvid.media.cursors import close_all, cursor_at
from medvid.media.damage import State
from medvid.media.files import BLOCK, BLOCKS, FileVersion, check_range
from medvid.media.frames import TINT
from medvid.media.held import get_held_frames
from medvid.media.timing import clocked, find_slowing, timing
from medvid_core.data.cases import Array, Stamps
from medvid_core.data.readers.info import CineInfo, places_of, stacked
from medvid_core.data.readers.masks import LEAST_WHITE, grey_if_equal
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark

_MOST_OBLONG = 8
"""No device records pixels whose sides differ by more than this factor."""

_SMALL = 2**20
"""Frames of up to this many pixels are converted by one thread sooner than by several."""

_OTHER_MATRICES = frozenset((8, 11, 12, 13, 14, 15, 16, 17))
"""The colour matrices of ITU-T H.273 that FFmpeg cannot convert, such as YCgCo and ICtCp."""
_USUAL_MATRICES = frozenset((0, 1, 2, 4, 5, 6, 7, 9))
_BT2020_CONSTANT_LUMINANCE = 10

_SEVERAL = "the file holds several videos, and the first is read"
_UNFINISHED = (
    "the recording was never finished, or other data follow it: the file does not say whether it is truncated or its "
    "end is damaged"
)
_BARE = "the video is a bare stream, without a container that would show whether frames are lost"
_SLOW_MOTION = "a tag marks the video as slow motion or time lapse, so its times are those at which the phone took it"
_NO_ASPECT = "the video states an impossible shape for its pixels; they are taken to be square"


@dataclass(frozen=True)
class VideoInfo(CineInfo):
    """What the container says without decoding; frames are counted by decoding if it does not say.

    Attributes:
        lossy: whether the codec changes what it stores.
        exact: whether every 8-bit grey value is kept: a lossless codec merges some if it stores YUV.
        slowing: by this factor the file plays slower than it was taken. Its rate and times are the true ones.
    """

    lossy: bool = True
    exact: bool = False
    slowing: float = 1.0


def probe(path: str) -> VideoInfo:
    """Return the number of frames, their rate or times, and the shape of their pixels.

    Reads the header and the first packets if they tell; else lists all packets, or decodes (MPEG streams).
    """
    return _probe(FileVersion.require(path, "video"))


@functools.lru_cache(maxsize=4096)
def _probe(file: FileVersion) -> VideoInfo:
    with opened(file.path) as (container, stream):
        check_whole(container, file.path)
        stated = frame_rate(stream, file)
        rates = [float(rate) for rate in (stated, stream.guessed_rate) if rate]
        lossy = bool(stream.codec_context.codec.lossy)
        pixels = stream.codec_context.format  # unknown in raw files of some programs
        exact = False
        if not lossy and pixels is not None and (pixels.is_rgb or len(pixels.components) == 1):
            exact = pixels.components[0].bits <= 8
        count = count_frames(container, stream, file)
        if not count:
            raise _empty(file.path)
        kind, tick_s = container.format.name, float(stream.time_base or 0)
        fps, times_s, on_time = timing(clock_of(container, stream, file, count), tick_s, rates, kind)
        notes: list[Note] = list(on_time)
        aspect = float(stream.sample_aspect_ratio or 1)
        slowing = find_slowing(container.metadata, fps, times_s)
        if slowing != 1:
            advice = for_commands(". To overrule that, give the column fps in a manifest")
            notes.append(Remark("doubt", _SLOW_MOTION + advice, code="slow_motion"))
        if kind in BARE:
            notes.append(_BARE)
        if has_several(container):
            notes.append(_SEVERAL + for_commands(". To use another: ffmpeg -i IN -map 0:v:1 -c copy OUT"))
        if kind != "avi" and state(container, file.path) is State.UNFINISHED:
            notes.append(_UNFINISHED)
    if not 1 / _MOST_OBLONG <= aspect <= _MOST_OBLONG:
        notes.append(_NO_ASPECT)
        aspect = 1.0
    if aspect != 1 and _first_frame(file)[1]:
        aspect = 1 / aspect
    return VideoInfo(
        count,
        fps and fps * slowing,
        times_s=Stamps((time_s / slowing for time_s in times_s), stated),
        slowing=slowing,
        lossy=lossy,
        exact=exact,
        notes=tuple(notes),
        pixel_aspect=aspect,
    )


@functools.lru_cache(maxsize=4096)
def _first_frame(file: FileVersion) -> tuple[tuple[int, int], bool]:
    """Return height and width of the first frame as stored, and whether they are swapped when it is shown."""
    with opened(file.path) as (container, stream):
        stream.codec_context.thread_type = "NONE"
        for frame in decode(container, stream, file.path):
            return (frame.height, frame.width), _orientation(frame)[0]
    raise _empty(file.path)


def frame_times(path: str) -> tuple[float, ...]:
    """Return the time stamp of each frame, in seconds from the first; empty if the container lists no usable ones."""
    if (info := probe(path)).times_s or info.fps is None:
        return info.times_s
    stamps = list_frames(FileVersion.require(path, "video")).stamps
    with opened(path) as (container, stream):
        if not container.format.name.startswith(("mov,mp4", "matroska", "avi")):  # other clocks may jump
            return ()
        if stamps and is_guessed(container, stream):  # each stamp is the time of the next frame
            stamps = tuple(entry.timestamp for entry in stream.index_entries)
        unit = float(stream.time_base) / info.slowing if stream.time_base else 0.0
    return tuple((stamp - stamps[0]) * unit for stamp in stamps) if unit else ()


def _empty(path: str) -> DataError:
    """The error for a file without a frame."""
    return DataError(f"The {name_file('video', path)} holds no frames. {remedy(path)}")


def recording(path: str) -> bytes:
    """Return a hash of the first pictures as they are stored: the same for copies with a different title."""
    digest = hashlib.sha256()
    with opened(path) as (container, stream):
        for packet in itertools.islice(container.demux(stream), BLOCKS):
            digest.update(bytes(packet)[:: max(1, packet.size // BLOCK)])
    return digest.digest()


def size(path: str) -> tuple[int, int]:
    """Return height and width of the first frame, upright."""
    shape = read(path, [0]).shape
    return shape[1], shape[2]


def read(path: str, frames: Sequence[int]) -> Array:
    """Read the wanted frames, in any order and with repeats, as uint8 [T,H,W,3]."""
    return stacked(read_each(path, frames), len(frames))


def read_each(path: str, frames: Sequence[int]) -> Iterator[tuple[list[int], Array]]:
    """Yield each wanted frame once, in the order of the file: its places among ``frames``, and uint8 [H,W,3].

    Raises:
        DataError: also if a frame has neither the size that the header states nor that of the first frame.
    """
    places = places_of(frames)
    if not places:
        return
    wanted = sorted(places)
    file = FileVersion.require(path, "video")
    reformatter = VideoReformatter()
    shape: tuple[int, ...] | None = None
    held = get_held_frames()
    first_decoded = next((number for number in wanted if held.get(file, number) is None), sys.maxsize)
    with named(path), cursor_at(file, max(0, first_decoded)) as cursor:
        if not cursor.listing.frames:
            raise _empty(path)
        check_range(path, wanted, cursor.listing.frames)
        stated = cursor.listing.size
        for number in wanted:
            if (frame := held.get(file, number)) is None:
                frame = cursor.frame(number)
                held.offer(file, number, frame)
            with held.converting:
                picture = upright(frame, reformatter, f"The {name_file('video', path)}")
            stored = (frame.height, frame.width)
            shape = shape or picture.shape
            if picture.shape != shape or (stored != stated and stored != _first_frame(file)[0]):
                raise _resized(path, number)
            yield places[number], picture


def list_keyframes(path: str) -> Sequence[int]:
    """Return the frames that can be decoded without those before them."""
    return list_frames(FileVersion.require(path, "video")).keyframes or (0,)


def frame_pixels(path: str) -> int:
    """Return the number of pixels of a frame, according to the header."""
    height, width = list_frames(FileVersion.require(path, "video")).size
    return height * width


def read_raw(path: str, frames: Sequence[int]) -> Array:
    """Read the wanted frames as masks, uint8 [T,H,W], or [T,H,W,3] where they are in colour.

    With a lossy codec, nearly black values become black: the codec leaves shadows of other frames.
    """
    each = [grey_if_equal(image, TINT) for image in read(path, frames)]  # whichever frames are read with it
    if any(image.ndim == 3 for image in each):
        each = [image if image.ndim == 3 else np.stack([image] * 3, axis=-1) for image in each]
    images = np.stack(each) if each else np.empty((0, 0, 0), np.uint8)
    return np.where(images < LEAST_WHITE, np.uint8(0), images) if probe(path).lossy else images


def release() -> None:
    """Close the videos that were read last, in whichever thread."""
    close_all()


def probe_fps(path: str) -> float | None:
    """Return the frame rate that `probe` finds; None for a transport stream, which it would decode to its end."""
    with opened(path) as (container, _):
        return None if container.format.name == "mpegts" else probe(path).fps


def iterate(path: str) -> Iterator[tuple[Array, float | None]]:
    """Yield all frames in order, uint8 [H,W,3], with their times in seconds (None: unknown); none is kept in memory.

    The times are those of `probe`, as in training.

    Raises:
        DataError: at the frame where damage is found or after the last frame in the file.
    """
    reformatter, count = VideoReformatter(), 0
    shape: tuple[int, ...] | None = None
    timed: Iterator[tuple[VideoFrame, float | None]]
    with opened(path) as (container, stream):
        frames = decode(container, stream, path)
        rate = stream.average_rate or stream.guessed_rate
        if container.format.name == "mpegts" and rate and stream.time_base:  # `probe` would first decode all of it
            check_whole(container, path)
            least, timed = 0, clocked(frames, float(stream.time_base), float(rate))
        else:
            info = probe(path)
            times = info.times_s or (number / info.fps if info.fps else None for number in range(info.frames))
            least, timed = info.frames, zip(frames, times, strict=False)
        for frame, time_s in timed:
            picture = upright(frame, reformatter, f"The {name_file('video', path)}")
            shape = shape or picture.shape
            if picture.shape != shape:
                raise _resized(path, count)
            yield picture, time_s
            count += 1
    if not count:
        raise _empty(path)
    if count < least:
        raise too_short(path, least, count)


def upright(frame: VideoFrame, reformatter: VideoReformatter, what: str) -> Array:
    """Return a decoded frame as uint8 [H,W,3], rotated and mirrored as its file says.

    Args:
        frame: as decoded.
        reformatter: one for all frames: a new one for each converts five times slower.
        what: the words with which an error begins.

    Raises:
        DataError: its colours cannot be converted.
    """
    picture = _convert_to_rgb(frame, reformatter, what)
    swapped, down, right = _orientation(frame)
    if not swapped and right == 1:
        return picture[::down]
    pixels = picture.view("V3")  # moved whole, rather than channel by channel
    return np.ascontiguousarray((pixels.swapaxes(0, 1) if swapped else pixels)[::down, ::right]).view(np.uint8)


def _convert_to_rgb(frame: VideoFrame, reformatter: VideoReformatter, what: str) -> Array:
    """Convert a frame by its colour matrix. A reserved number states none, and a grey frame needs none."""
    matrix = None
    if frame.colorspace not in _USUAL_MATRICES:
        matrix = Colorspace.BT2020 if frame.colorspace == _BT2020_CONSTANT_LUMINANCE else Colorspace.DEFAULT
    threads = decoding_threads() if frame.height * frame.width > _SMALL else 1
    image = reformatter.reformat(frame, format="rgb24", src_colorspace=matrix, threads=threads).to_ndarray()
    is_yuv = not (frame.format.is_rgb or frame.format.has_palette)
    if frame.colorspace in _OTHER_MATRICES and is_yuv and grey_if_equal(image, TINT).ndim == 3:
        raise DataError(
            f"{what} stores its colours with the matrix number {frame.colorspace} of ITU-T H.273, which FFmpeg cannot "
            "convert. Export it again with the colours of BT.709 or BT.601."
        )
    return image


def _orientation(frame: VideoFrame) -> tuple[bool, int, int]:
    """Return whether the axes of a frame are swapped to show it, and then the direction of each, 1 or -1."""
    try:  # not frame.side_data, whose cycle of references keeps the frame in memory
        known = cast("Mapping[str, SideData]", SideDataContainer(frame))  # type: ignore[call-arg]
        matrix = np.frombuffer(bytes(known["DISPLAYMATRIX"]), np.int32)
    except KeyError:
        return False, 1, 1
    except ValueError:  # PyAV does not know some other data of this frame; it then tells the rotation only
        return ((False, 1, 1), (True, -1, 1), (False, -1, -1), (True, 1, -1))[round(frame.rotation / 90) % 4]
    right_x, right_y, _, down_x, down_y = matrix[:5].tolist()  # where the picture's own "right" and "down" point
    swapped = abs(right_y) > abs(right_x)
    down, right = (right_y, down_x) if swapped else (down_y, right_x)
    return swapped, -1 if down < 0 else 1, -1 if right < 0 else 1


def _resized(path: str, number: int) -> DataError:
    """The error for a frame whose size differs from the first."""
    how = for_commands(" with 'ffmpeg -i IN -vf scale=WIDTH:HEIGHT OUT.mp4'")
    return DataError(
        f"The {name_file('video', path)} changes its image size at frame {number}. Rescale all frames to one size{how}."
    )
