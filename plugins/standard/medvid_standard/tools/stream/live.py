"""Frames as they arrive: from a file, a folder that is being written, or a capture device.

The number of frames is not known in advance, and no frame is kept.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import av
import av.error
import numpy as np
from av.video.reformatter import VideoReformatter

from medvid.media import video
from medvid.media.containers import get_decoder_options, prepare_live_stream
from medvid.media.frames import SUFFIXES, read_image
from medvid.prediction.stages.base import LiveFrame
from medvid.system.file_names import natural_key
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError, join_truncated
from medvid_standard.datasets.folders import is_fan_mask
from medvid_standard.datasets.frame_order import check_frame_order, sort_frame_names
from medvid_standard.datasets.media import holds_dicom_cines, locate
from medvid_standard.datasets.recordings import drop_other_streams, find_recordings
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
            (Windows), ``lavfi`` (a synthetic picture).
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
        yield from (LiveFrame(frame_index, *frame, fps) for frame_index, frame in enumerate(video.iterate(path)))


def open_cine(path: Path, black_out: bool) -> Case | None:
    """Return a complete recording that is not a video file, such as DICOM or NIfTI, as a case.

    ``path`` is a file, or a folder of DICOM frames. The result is None for a video file and for any other folder.
    With ``black_out``, burned-in text is hidden. DataError: it cannot be read.
    """
    is_complete = path.is_file() or (path.is_dir() and holds_dicom_cines(path))
    if not is_complete or (media := locate(path.parent, path.name)).reader == "video":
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
            f"{source_name} cannot be opened ({error}). Check its name, and with a device --device-format."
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
                yield LiveFrame(frame_index, video.convert_to_upright_rgb(frame, reformatter, source_name), frame.time)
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
    """Yield the images of a folder, each as soon as it is complete. They must be added in ascending order of name.

    Listing a folder takes longer the more files it contains. Therefore, while frames arrive with rising numbers, the
    next one is looked up by its name.
    """
    num_read = num_consecutive = 0  # the latter counts the latest frames whose numbers rose by exactly 1
    last_name = ""
    last_frame_time = last_listing_time = time.monotonic()
    while True:
        next_name = _increment_name(last_name)
        now = time.monotonic()
        # Three cases: the expected next name exists; it is not overdue yet, so wait for it; or list the folder.
        # ``newest`` is the name of the last file in the folder, the only one that may still be being written.
        if num_consecutive >= MIN_CONSECUTIVE_FRAMES and (folder / next_name).exists():
            names = [next_name]
            newest = "" if (folder / _increment_name(next_name)).exists() else next_name
        elif num_consecutive >= MIN_CONSECUTIVE_FRAMES and now - max(last_frame_time, last_listing_time) <= min(
            LISTING_INTERVAL_S, idle_s
        ):
            time.sleep(POLL_INTERVAL_S)
            continue
        else:
            names, newest = _list_new_images(folder, last_name, num_read)
            last_listing_time = now
        num_read_before = num_read
        for name in names:
            is_finished = name != newest or time.monotonic() - last_frame_time > idle_s
            image = _read_complete_image(folder / name, must_be_complete=is_finished)
            if image is None:
                break
            yield LiveFrame(num_read, image, None)
            num_consecutive = num_consecutive + 1 if name == _increment_name(last_name) else 0
            last_name = name
            num_read += 1
            last_frame_time = time.monotonic()
        if num_read == num_read_before:
            if now - last_frame_time > idle_s:
                break
            time.sleep(POLL_INTERVAL_S)
    if not num_read:
        raise DataError(f"{folder} holds no image ({', '.join(SUFFIXES)}), and none came for {idle_s:g} seconds.")


def _list_new_images(folder: Path, last_name: str, num_read: int) -> tuple[list[str], str]:
    """Return the names of the images that follow ``last_name``, in order, and the name of the newest image.

    Raises:
        DataError: there are more files before it than were taken: one came late. Or they are not one sequence.
    """
    with os.scandir(folder) as entries:
        images = {entry.name for entry in entries if entry.name.lower().endswith(SUFFIXES) and entry.name[0] != "."}
    # A mask of the ultrasound sector is no frame. The test for "fan." only saves time.
    images = {name for name in images if "fan." not in name or not is_fan_mask(Path(name))}
    names = sort_frame_names(sorted(images | ({last_name} if last_name else set()), key=natural_key))
    frames = {path.name for path in drop_other_streams([folder / name for name in names])}
    names = [name for name in names if name in frames or name == last_name]
    numbered = [folder / name for name in names if any(map(str.isdigit, name))]
    if not last_name:
        _require_one_recording(numbered)
        check_frame_order(list(map(str, numbered)))
    elif names[-1] != last_name:
        with suppress(UnclearTimesError):  # a clock that has just filled another minute
            _require_one_recording(numbered)
    num_earlier = names.index(last_name) + 1 if last_name else 0
    new_names = names[num_earlier:]
    if num_earlier > num_read:
        raise DataError(
            f"A file was added to {folder} after {last_name} was taken, but comes before it by name. A stream only "
            "goes forward: number the files in the order in which they are written."
        )
    return new_names[:MAX_NAMES_PER_LISTING], new_names[-1] if new_names else ""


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
    return f"{match[1]}{int(match[2]) + 1:0{len(match[2])}}{match[3]}" if match else ""


def _read_complete_image(path: Path, must_be_complete: bool) -> Array | None:
    """Read an image; None if it is still being written.

    Args:
        path: the file.
        must_be_complete: whether it must be complete by now.
    """
    try:
        return np.array(read_image(str(path)))  # a copy: Pillow's own array is read-only, about which PyTorch warns
    except DataError:
        if must_be_complete:
            raise
        return None
