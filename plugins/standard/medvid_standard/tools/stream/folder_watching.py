"""Read the frames of a folder into which another program is still writing images.

The images must arrive in ascending order of name. Only the newest may be incomplete: if it cannot be decoded, it is
tried again at the next poll. The stream ends when no image has arrived for ``idle_s`` seconds.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import numpy as np

from medvid.media.frames import SUFFIXES, read_image
from medvid.prediction.stages.base import LiveFrame
from medvid.system.file_names import natural_key
from medvid_core.arrays import Array
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.auxiliary_streams import drop_other_streams
from medvid_standard.datasets.folders import is_fan_mask
from medvid_standard.datasets.frame_order import check_frame_order, sort_frame_names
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

_NUMBERED_NAME = re.compile(r"(.*?)([0-9]+)(\.[^.]+)")  # "frame_", "0009", ".png"


def watch_folder(folder: Path, idle_s: float) -> Iterator[LiveFrame]:
    """Yield the images of a folder, each as soon as it is complete, until none has come for ``idle_s`` seconds.

    Raises:
        DataError: no image comes, one cannot be read, or the images are not one sequence in ascending order of name.
    """
    watcher = _FolderWatcher(folder, idle_s)
    while True:
        poll_time = time.monotonic()
        new_images = watcher.look_up_next_image()
        if new_images is None and watcher.is_listing_due(poll_time):
            new_images = watcher.list_folder(poll_time)
        if new_images is not None:
            num_read_before = watcher.num_read
            yield from watcher.read(new_images)
            if watcher.num_read > num_read_before:
                continue  # more may be waiting: look again at once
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

    @property
    def _can_predict_names(self) -> bool:
        return self._num_consecutive >= MIN_CONSECUTIVE_FRAMES

    def look_up_next_image(self) -> _NewImages | None:
        """Return the image with the next number; None if it is missing, or if the numbers have not been consecutive."""
        if not self._can_predict_names:
            return None
        expected_name = _increment_name(self._last_name)
        if not (self._folder / expected_name).exists():
            return None
        has_successor = (self._folder / _increment_name(expected_name)).exists()
        return _NewImages([expected_name], newest_name="" if has_successor else expected_name)

    def is_listing_due(self, now: float) -> bool:
        """Whether to list the folder. While names can be predicted, the expected frame is given some time first."""
        if not self._can_predict_names:
            return True
        waited_s = now - max(self._last_frame_time, self._last_listing_time)
        return waited_s > min(LISTING_INTERVAL_S, self._idle_s)

    def list_folder(self, now: float) -> _NewImages:
        """Return the images that follow the last one that was read."""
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
    images -= {name for name in images if "fan." in name and is_fan_mask(Path(name))}
    if last_name:
        images.add(last_name)
    names = sort_frame_names(sorted(images, key=natural_key))
    # Optical flow and depth maps beside the frames are no frames either.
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
