"""Frames as they arrive: from a file, a folder that is being written, or a capture device.

The number of frames is not known in advance, and no frame is kept. `iterate_live_frames` chooses the reader:

| source | read by |
| --- | --- |
| a capture device, a pipe or a network address | `_decode_live_source` |
| a cine: a complete DICOM, NIfTI or NRRD recording | `play_cine` |
| a folder of images, which may still be growing | `_watch_folder` |
| a video file | ``video.iterate`` |
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import av
import av.error
import numpy as np
from av.video.reformatter import VideoReformatter

from medvid.media import video
from medvid.media.containers import get_decoder_options, prepare_live_stream
from medvid.media.frame_conversion import convert_to_upright_rgb
from medvid.media.frames import SUFFIXES, read_image
from medvid.prediction.stages.base import LiveFrame
from medvid.system.file_names import natural_key
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.auxiliary_streams import drop_other_streams
from medvid_standard.datasets.folders import is_fan_mask
from medvid_standard.datasets.frame_order import check_frame_order, sort_frame_names
from medvid_standard.datasets.media import holds_dicom_cines, locate
from medvid_standard.datasets.recordings import find_recordings
from medvid_standard.datasets.timed_frames import UnclearTimesError

POLL_INTERVAL_S = 0.02
"""Seconds between two checks of a folder."""

LISTING_INTERVAL_S = 0.2
"""Seconds to wait for the frame with the next number before the folder is listed for one with another name."""

MAX_NAMES_PER_LISTING = 4096
"""Number of names kept from one listing."""

MIN_CONSECUTIVE_FRAMES = 8
"""After this many frames in a row with rising numbers, the next one is looked up by its name."""

_NUMBERED_NAME = re.compile(r"(.*?)([0-9]+)(\.[^.]+)")


def iterate_live_frames(path: str, device_format: str | None = None, idle_s: float = 5.0) -> Iterator[LiveFrame]:
    """Yield frames as they arrive.

    A file gives the same frames and times as when it is read completely. A folder of images has no times.

    Args:
        path: a video, DICOM or NIfTI file, a folder of images that may still be growing, an address that FFmpeg opens
            or, with ``device_format``, a capture device.
        device_format: FFmpeg's name of the device's kind: ``v4l2`` (Linux), ``avfoundation`` (macOS), ``dshow``
            (Windows), ``lavfi`` (a synthetic test image).
        idle_s: a folder is considered complete after this many seconds without a new file.

    Raises:
        DataError: the source cannot be opened, or a frame cannot be read.
    """
    if device_format is not None or not (Path(path).is_file() or Path(path).is_dir()):
        yield from _decode_live_source(path, device_format)
    elif cine := open_cine(Path(path), black_out=True):
        yield from play_cine(cine)
    elif Path(path).is_dir():
        yield from _watch_folder(Path(path), idle_s)
    else:
        fps = video.probe_fps(path)
        for frame_index, (image, time_s) in enumerate(video.iterate(path)):
            yield LiveFrame(frame_index, image, time_s, fps)


def open_cine(path: Path, black_out: bool) -> Case | None:
    """Return a complete recording that is not a video file, such as DICOM or NIfTI, as a case.

    ``path`` is a file, or a folder of DICOM frames. The result is None for a video file and for any other folder.
    With ``black_out``, burned-in text is hidden. DataError: it cannot be read.
    """
    is_complete = path.is_file() or (path.is_dir() and holds_dicom_cines(path))
    if not is_complete:
        return None
    media = locate(path.parent, path.name)
    if media.reader == "video":
        return None
    return media.read_header().case(
        case_id="stream", streams={"video": replace(media.source(), as_recorded=not black_out)}
    )


def play_cine(cine: Case) -> Iterator[LiveFrame]:
    """Yield the frames of a cine. DataError: one cannot be read."""
    for frame_index in range(cine.frames):
        if cine.times_s:
            time_s: float | None = cine.times_s[frame_index]
        else:
            time_s = frame_index / cine.fps if cine.fps else None
        yield LiveFrame(frame_index, read_images(cine.streams["video"], [frame_index])[0], time_s, cine.fps)


def _decode_live_source(path: str, device_format: str | None) -> Iterator[LiveFrame]:
    """Frames of a device or an address."""
    source_name = f"The device {path} ({device_format})" if device_format else f"The video {path}"
    try:
        container = av.open(path, format=device_format, options=get_decoder_options())
    except (av.error.FFmpegError, OSError, ValueError) as error:
        raise DataError(
            f"{source_name} cannot be opened ({error}). Check its name and, for a device, --device-format."
        ) from error
    frame_index = 0
    with container:
        stream = prepare_live_stream(container, source_name)
        reformatter = VideoReformatter()
        try:
            for frame in container.decode(stream):
                if frame.is_corrupt:
                    raise DataError(
                        f"{source_name} is damaged at frame {frame_index}; all frames before it are predicted."
                    )
                yield LiveFrame(frame_index, convert_to_upright_rgb(frame, reformatter, source_name), frame.time)
                frame_index += 1
        except MemoryError:
            raise
        except (av.error.FFmpegError, OSError) as error:
            raise DataError(
                f"{source_name} broke off at frame {frame_index} ({error}); all frames before it are predicted."
            ) from error
    if not frame_index:
        raise DataError(f"{source_name} holds no frames.")


def _watch_folder(folder: Path, idle_s: float) -> Iterator[LiveFrame]:
    """Yield the images of a folder, each as soon as it is complete. They must be added in ascending order of name."""
    watcher = _FolderWatcher(folder, idle_s)
    while True:
        poll_time = time.monotonic()
        new_images = watcher.find_new_images(poll_time)
        if new_images is None:
            time.sleep(POLL_INTERVAL_S)
            continue
        num_read_before = watcher.num_read
        yield from watcher.read(new_images)
        if watcher.num_read > num_read_before:
            continue
        if watcher.has_timed_out(poll_time):
            break
        time.sleep(POLL_INTERVAL_S)
    if not watcher.num_read:
        raise DataError(f"{folder} holds no image ({', '.join(SUFFIXES)}), and none came for {idle_s:g} seconds.")


class _NewImages(NamedTuple):
    """Image files that have not been read yet.

    Attributes:
        names: their names, in order.
        newest_name: the last file of the folder, the only one that may still be being written; empty if none may be.
    """

    names: list[str]
    newest_name: str


class _FolderWatcher:
    """Finds and reads the new images of a growing folder.

    Listing a folder takes longer the more files it contains. Therefore, while frames arrive with consecutive numbers,
    the next one is looked up by its name.
    """

    def __init__(self, folder: Path, idle_s: float) -> None:
        self._folder = folder
        self._idle_s = idle_s
        self.num_read = 0
        self._num_consecutive = 0  # the latest frames whose numbers rose by exactly 1
        self._last_name = ""
        self._last_frame_time = time.monotonic()
        self._last_listing_time = self._last_frame_time

    def find_new_images(self, now: float) -> _NewImages | None:
        """Return the images to read next; None if the expected one is missing, but it is too early for a listing."""
        if self._num_consecutive >= MIN_CONSECUTIVE_FRAMES:
            expected_name = _increment_name(self._last_name)
            if (self._folder / expected_name).exists():
                has_successor = (self._folder / _increment_name(expected_name)).exists()
                return _NewImages([expected_name], newest_name="" if has_successor else expected_name)
            waited_s = now - max(self._last_frame_time, self._last_listing_time)
            if waited_s <= min(LISTING_INTERVAL_S, self._idle_s):
                return None
        self._last_listing_time = now
        return _list_new_images(self._folder, self._last_name, self.num_read)

    def read(self, new_images: _NewImages) -> Iterator[LiveFrame]:
        """Yield the images as frames, and stop at one that is still being written."""
        for name in new_images.names:
            must_be_complete = name != new_images.newest_name or self.has_timed_out(time.monotonic())
            image = _read_complete_image(self._folder / name, must_be_complete)
            if image is None:
                return
            yield LiveFrame(self.num_read, image, time_s=None)
            is_consecutive = name == _increment_name(self._last_name)
            self._num_consecutive = self._num_consecutive + 1 if is_consecutive else 0
            self._last_name = name
            self.num_read += 1
            self._last_frame_time = time.monotonic()

    def has_timed_out(self, now: float) -> bool:
        """Whether no frame has arrived for more than ``idle_s`` seconds."""
        return now - self._last_frame_time > self._idle_s


def _list_new_images(folder: Path, last_name: str, num_read: int) -> _NewImages:
    """List the folder, and return the images that follow ``last_name``, which is empty before the first frame.

    Raises:
        DataError: a file arrived out of order, or the images are not one sequence.
    """
    names = _list_frame_names(folder, last_name)
    numbered_paths = [folder / name for name in names if any(map(str.isdigit, name))]
    is_first_listing = not last_name
    if is_first_listing:
        _require_one_recording(numbered_paths)
        check_frame_order(list(map(str, numbered_paths)))
    elif names[-1] != last_name:  # new files have arrived
        with suppress(UnclearTimesError):  # timestamps in the names are ambiguous just after a new minute begins
            _require_one_recording(numbered_paths)
    num_earlier = names.index(last_name) + 1 if last_name else 0
    new_names = names[num_earlier:]
    has_late_arrival = num_earlier > num_read  # more files precede the last frame than were read
    if has_late_arrival:
        raise DataError(
            f"A file was added to {folder} after {last_name} was taken, but comes before it by name. A stream only "
            "goes forward: number the files in the order in which they are written."
        )
    return _NewImages(new_names[:MAX_NAMES_PER_LISTING], newest_name=new_names[-1] if new_names else "")


def _list_frame_names(folder: Path, last_name: str) -> list[str]:
    """Return the names of a folder's frames, in order. ``last_name`` is among them even if its file was deleted."""
    with os.scandir(folder) as entries:
        images = {entry.name for entry in entries if entry.name.lower().endswith(SUFFIXES) and entry.name[0] != "."}
    # A mask of the ultrasound sector is no frame. The test for "fan." only saves time.
    images = {name for name in images if "fan." not in name or not is_fan_mask(Path(name))}
    if last_name:
        images.add(last_name)
    names = sort_frame_names(sorted(images, key=natural_key))
    frame_names = {path.name for path in drop_other_streams([folder / name for name in names])}
    return [name for name in names if name in frame_names or name == last_name]


def _require_one_recording(paths: list[Path]) -> None:
    """Reject frames of several recordings, since the model would carry its state across the cuts."""
    recordings = find_recordings(paths)
    if len(recordings) > 1:
        raise DataError(
            f"{paths[0].parent} holds the frames of {len(recordings)} recordings "
            f"({join_truncated(list(recordings))}), but a stream is one. Give each recording a folder of its own, "
            "or use medvid-run predict, which takes them all."
        )


def _increment_name(name: str) -> str:
    """The name with the next number, ``frame_0010.png`` after ``frame_0009.png``; empty if there is no number."""
    match = _NUMBERED_NAME.fullmatch(name)
    if not match:
        return ""
    prefix, digits, suffix = match.groups()
    return f"{prefix}{int(digits) + 1:0{len(digits)}}{suffix}"


def _read_complete_image(path: Path, must_be_complete: bool) -> Array | None:
    """Read an image. If it cannot be decoded yet, return None, or raise `DataError` if it ``must_be_complete``."""
    try:
        return np.array(read_image(str(path)))  # a copy: Pillow's own array is read-only, about which PyTorch warns
    except DataError:
        if must_be_complete:
            raise
        return None
