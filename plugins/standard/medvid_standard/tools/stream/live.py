"""Frames as they arrive: from a file, a folder that is being written, or a capture device.

The number of frames is not known in advance, and no frame is kept. `iterate_live_frames` chooses the reader:

| source | read by |
| --- | --- |
| a capture device, a pipe or a network address | `_decode_live_source` |
| a cine: a complete DICOM, NIfTI or NRRD recording | `play_cine` |
| a folder of images, which may still be growing | `watch_folder` |
| a video file | ``video.iterate`` |
"""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import av
import av.error
from av.video.reformatter import VideoReformatter

from medvid.media import video
from medvid.media.containers import get_decoder_options, prepare_live_stream
from medvid.media.frame_conversion import convert_to_upright_rgb
from medvid.prediction.stages.base import LiveFrame
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError
from medvid_standard.datasets.media import holds_dicom_cines, locate
from medvid_standard.tools.stream.folder_watching import watch_folder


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
    if not is_stored_source(path, device_format):
        yield from _decode_live_source(path, device_format)
    elif cine := open_cine(Path(path), black_out=True):
        yield from play_cine(cine)
    elif Path(path).is_dir():
        yield from watch_folder(Path(path), idle_s)
    else:
        fps = video.probe_fps(path)
        for frame_index, (image, time_s) in enumerate(video.iterate(path)):
            yield LiveFrame(frame_index, image, time_s, fps)


def is_stored_source(path: str, device_format: str | None) -> bool:
    """Whether a source is a file or a folder, rather than a capture device, a pipe or a network address."""
    return device_format is None and (Path(path).is_file() or Path(path).is_dir())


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
    header = media.read_header()
    source = replace(media.source(), as_recorded=not black_out)
    return header.case(case_id="stream", streams={"video": source})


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
