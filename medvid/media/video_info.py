"""Read the metadata of a video file: its number of frames, their rate or times, and the shape of their pixels.

The results are cached by `FileVersion`, which identifies a file and changes when the file is modified. *Notes* are
remarks for the user about oddities of the file.
"""

import functools
from dataclasses import dataclass
from typing import NamedTuple

from av.container import InputContainer
from av.video.stream import VideoStream

from medvid.audience import for_commands, name_file
from medvid.media.block_chain import Integrity
from medvid.media.containers import (
    ELEMENTARY_FORMATS,
    check_container_intact,
    decode,
    has_several_videos,
    inspect_container,
    open_video,
    suggest_repair,
)
from medvid.media.files import FileVersion
from medvid.media.frame_conversion import read_orientation
from medvid.media.headers import count_frames, read_frame_rate, read_timestamps
from medvid.media.timing import find_slow_motion_factor, infer_timing
from medvid_core.data.cases import TimeStamps
from medvid_core.data.readers.info import CineInfo
from medvid_core.errors import DataError
from medvid_core.remarks import Note, Remark

_MAX_PIXEL_ASPECT = 8
"""No device records pixels whose sides differ by more than this factor."""

_SEVERAL_VIDEOS_NOTE = "The file holds several videos, and the first is read."
_UNFINISHED_NOTE = (
    "The recording was never finished, or other data follow it: the file does not say whether it is truncated or its "
    "end is damaged."
)
_ELEMENTARY_STREAM_NOTE = "The video is a bare stream, without a container that would show whether frames are lost."
_SLOW_MOTION_NOTE = (
    "A tag marks the video as slow motion or time lapse, so its times are those at which the phone took it."
)
_BAD_ASPECT_NOTE = "The video states an impossible shape for its pixels; they are taken to be square."


@dataclass(frozen=True)
class VideoInfo(CineInfo):
    """The metadata of a video file, from its container. If that has no frame count, the frames are decoded once.

    Attributes:
        lossy: whether the codec is lossy.
        exact: whether all 256 grey values survive, as class indices in a mask need. That takes a lossless codec with
            8-bit RGB or grey pixels: the conversion to YUV merges some values.
        slow_motion_factor: the factor by which the file plays slower than it was recorded. ``fps`` and the times are
            corrected for it.
    """

    lossy: bool = True
    exact: bool = False
    slow_motion_factor: float = 1.0


class FirstFrame(NamedTuple):
    """The height and width of a video's first frame as stored, and whether they are swapped when it is shown."""

    size: tuple[int, int]
    is_transposed: bool


@functools.lru_cache(maxsize=4096)
def read_video_info(file: FileVersion) -> VideoInfo:
    """Return the metadata of a file. Raises a `DataError` if it is damaged or holds no frames."""
    with open_video(file.path) as (container, stream):
        check_container_intact(container, file.path)
        header_fps = read_frame_rate(stream, file)
        header_rates = [float(rate) for rate in (header_fps, stream.guessed_rate) if rate]
        lossy = bool(stream.codec_context.codec.lossy)
        exact = not lossy and _has_exact_pixel_format(stream)
        num_frames = count_frames(container, stream, file)
        if not num_frames:
            raise make_empty_error(file.path)
        stamps = read_timestamps(container, stream, file, num_frames)
        tick_s = float(stream.time_base or 0)
        fps, times_s, timing_notes = infer_timing(stamps, tick_s, header_rates, container.format.name)
        notes: list[Note] = list(timing_notes)
        pixel_aspect = float(stream.sample_aspect_ratio or 1)
        slow_motion_factor = find_slow_motion_factor(container.metadata, fps, times_s)
        if slow_motion_factor != 1:
            advice = for_commands(" To overrule that, give the column fps in a manifest.")
            notes.append(Remark("doubt", _SLOW_MOTION_NOTE + advice, code="slow_motion"))
        notes += _list_container_notes(container, file.path)
    if not 1 / _MAX_PIXEL_ASPECT <= pixel_aspect <= _MAX_PIXEL_ASPECT:
        notes.append(_BAD_ASPECT_NOTE)
        pixel_aspect = 1.0
    # The aspect ratio refers to the stored frame. Frames are returned upright, so a quarter turn inverts it.
    if pixel_aspect != 1 and inspect_first_frame(file).is_transposed:
        pixel_aspect = 1 / pixel_aspect
    return VideoInfo(
        num_frames,
        fps * slow_motion_factor if fps else fps,
        times_s=TimeStamps((time_s / slow_motion_factor for time_s in times_s), header_fps),
        slow_motion_factor=slow_motion_factor,
        lossy=lossy,
        exact=exact,
        notes=tuple(notes),
        pixel_aspect=pixel_aspect,
    )


def _has_exact_pixel_format(stream: VideoStream) -> bool:
    """Return whether a stream stores RGB or grey pixels of at most 8 bits, so that no conversion merges values."""
    pixel_format = stream.codec_context.format
    if pixel_format is None:  # as in the raw files of some programs
        return False
    is_grey = len(pixel_format.components) == 1
    return (pixel_format.is_rgb or is_grey) and pixel_format.components[0].bits <= 8


def _list_container_notes(container: InputContainer, path: str) -> list[str]:
    """Return the notes for the user about the structure of a file."""
    notes = []
    if container.format.name in ELEMENTARY_FORMATS:
        notes.append(_ELEMENTARY_STREAM_NOTE)
    if has_several_videos(container):
        notes.append(_SEVERAL_VIDEOS_NOTE + for_commands(" To use another, run 'ffmpeg -i IN -map 0:v:1 -c copy OUT'."))
    if container.format.name != "avi" and inspect_container(container, path) is Integrity.UNFINISHED:
        notes.append(_UNFINISHED_NOTE)
    return notes


@functools.lru_cache(maxsize=4096)
def inspect_first_frame(file: FileVersion) -> FirstFrame:
    """Decode the first frame, for its size and orientation."""
    with open_video(file.path) as (container, stream):
        stream.codec_context.thread_type = "NONE"
        for frame in decode(container, stream, file.path):
            return FirstFrame((frame.height, frame.width), read_orientation(frame).is_transposed)
    raise make_empty_error(file.path)


def make_empty_error(path: str) -> DataError:
    """Return the error for a file without any frame."""
    return DataError(f"The {name_file('video', path)} holds no frames. {suggest_repair(path)}")
