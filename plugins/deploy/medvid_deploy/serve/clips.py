"""An uploaded clip: it lives in memory, and is checked before any of it is decoded."""

import gzip
import itertools
import zlib
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import av
import av.error

from medvid.audience import for_commands
from medvid.cohort.index import find_loose_videos
from medvid.media.containers import decoder_limits, stream_of
from medvid.media.formats import clip_suffixes
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.data.readers.formats import format_named
from medvid_core.errors import DataError
from medvid_deploy.serve.limits import Limits
from medvid_standard.formats import clip_reader, dicom, nifti

_CONTAINERS = "mov,avi,matroska,asf,flv,ogg,gif,apng,mpeg,mpegts,mpegvideo"
"""FFmpeg goes by a file's content, and would also follow a playlist to other files of this machine."""


@dataclass(frozen=True)
class Clip:
    """What a visitor has dropped.

    Attributes:
        name: ``clip`` with the file's ending; its own name may be a patient's.
        content: the file.
        prompts: what the visitor has pointed at, as the entries of a file of prompts.
    """

    name: str
    content: bytes = field(repr=False)
    prompts: tuple[Mapping[str, Any], ...] = ()


def ending_of(name: str) -> str:
    """Return the ending of a file's name if it is that of a clip, or else nothing."""
    return next((each for each in clip_suffixes() if name.lower().endswith(each)), "")


def ending_by_content(file: Path) -> str:
    """Return an ending under which a file without one gets its reader."""
    if clip_reader(file):
        return ""
    with file.open("rb") as content:
        head = content.read(348)
    if head.startswith(b"\x1f\x8b"):
        return ".nii.gz"
    if head.startswith(b"NRRD"):
        return ".nrrd"
    is_nifti = head[344:] == b"n+1\0" or head[4:8] == b"n+2\0"
    return ".nii" if is_nifti else ".mp4"  # FFmpeg tells its containers apart by itself


def checked(file: Path, limits: Limits) -> Case:
    """Return the video in a file.

    Raises:
        DataError: it is no clip, is damaged, or exceeds the limits.
    """
    reader = clip_reader(file)
    if not reader:
        raise DataError(
            f"The server cannot read this kind of file. Give a DICOM cine, or one of: {' '.join(clip_suffixes())}"
        )
    if reader == "video":
        _check_video(file, limits)
    else:
        _check_header(file, reader, limits)
    found = find_loose_videos(file)
    _require_one(len(found.cases) + len(found.skipped))
    (case,) = found.cases
    limits.check(case.frames, *image_size(case.streams["video"]))
    return case


def _require_one(count: int) -> None:
    if count > 1:
        advice = "Export one slice" + for_commands(", or use medvid-run predict, which takes them all")
        raise DataError(f"The file holds {count} slices or kinds of image, and the server takes one cine. {advice}.")


def _check_video(file: Path, limits: Limits) -> None:
    """Count packets: in some containers, the reader counts frames by decoding them all."""
    try:
        with av.open(f"file:{file}", options={"format_whitelist": _CONTAINERS, **decoder_limits()}) as container:
            stream = stream_of(container, str(file))
            packets = itertools.islice((each for each in container.demux(stream) if each.size), 2 * limits.frames + 2)
            frames = sum(1 for _ in packets) // 2  # a frame may have two fields
            limits.check(frames, stream.codec_context.height, stream.codec_context.width)
    except av.error.FFmpegError as error:
        raise DataError("The file is damaged, or is no video. Export it again from its source.") from error


def _check_header(file: Path, reader: str, limits: Limits) -> None:
    """Check what a file says of itself; first of all its packing, since a header too may unpack to gigabytes."""
    path, module = str(file), format_named(reader)
    if file.suffix == ".gz":
        limits.check_unpacked(_unpacked(file, limits.bytes))
    if reader == "dicom" and dicom.find_deflated(path):
        raise DataError("The server takes no deflated DICOM file. Export it uncompressed, or as JPEG.")
    if hasattr(module, "unpacked_bytes"):  # memory is taken for all that a header announces, whether it follows or not
        limits.check_unpacked(module.unpacked_bytes(path))
    if reader == "nifti":
        _require_one(nifti.count_cines(path))
    limits.check(module.probe(path).frames, *module.size(path))


def _unpacked(file: Path, most: int) -> int:
    """Count the bytes in a gzip file, until they are more than ``most``; none is kept."""
    try:
        with gzip.open(file) as content:
            return content.seek(most + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise DataError("The file is truncated or damaged. Copy it again from its source.") from error
