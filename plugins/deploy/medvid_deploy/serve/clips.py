"""Validation of uploaded clips: format and size limits are checked before any frame is decoded.

A small compressed file can expand to more memory than the server has. So `validate_clip` first checks what can be
learnt cheaply, from the packets of a video or the header of a medical image, and only then lets medvid open the file.
"""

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
from medvid.media.containers import get_decoder_options, prepare_stream
from medvid.media.formats import list_clip_suffixes
from medvid_core.data.cases import Case
from medvid_core.data.readers import image_size
from medvid_core.data.readers.formats import load_format
from medvid_core.errors import DataError
from medvid_deploy.serve.limits import Limits
from medvid_standard.formats import clip_reader, dicom, nifti

_ALLOWED_CONTAINERS = "mov,avi,matroska,asf,flv,ogg,gif,apng,mpeg,mpegts,mpegvideo"
"""FFmpeg detects formats by content. Without this allow-list, it would follow a playlist to other local files."""


@dataclass(frozen=True)
class UploadedClip:
    """A clip that was uploaded through the page.

    Attributes:
        name: ``clip`` with the file's extension; the original name may identify a patient.
        content: the bytes of the file.
        prompts: the visitor's clicks and boxes, as the entries of a file of prompts.
    """

    name: str
    content: bytes = field(repr=False)
    prompts: tuple[Mapping[str, Any], ...] = ()


def get_clip_suffix(name: str) -> str:
    """Return the extension of a file name if it is that of a supported format, or else an empty string."""
    return next((suffix for suffix in list_clip_suffixes() if name.lower().endswith(suffix)), "")


def detect_suffix(file: Path) -> str:
    """Detect a file's extension from its magic bytes. It is empty if a reader accepts the file without one."""
    if clip_reader(file):
        return ""
    with file.open("rb") as content:
        head = content.read(348)  # the length of a NIfTI-1 header
    if head.startswith(b"\x1f\x8b"):
        return ".nii.gz"
    if head.startswith(b"NRRD"):
        return ".nrrd"
    is_nifti = head[344:] == b"n+1\0" or head[4:8] == b"n+2\0"
    return ".nii" if is_nifti else ".mp4"  # FFmpeg detects the container itself


def validate_clip(file: Path, limits: Limits) -> Case:
    """Check a file against the limits, and return its video.

    Raises:
        DataError: it is no clip, is damaged, or exceeds the limits.
    """
    reader = clip_reader(file)
    if not reader:
        raise DataError(
            f"The server cannot read this kind of file. Give a DICOM cine, or one of: {' '.join(list_clip_suffixes())}"
        )
    if reader == "video":
        _check_video(file, limits)
    else:
        _check_header(file, reader, limits)
    index = find_loose_videos(file)
    _require_single_cine(len(index.cases) + len(index.skipped))
    (case,) = index.cases
    limits.check(case.frames, *image_size(case.streams["video"]))
    return case


def _require_single_cine(count: int) -> None:
    if count > 1:
        advice = "Export one slice" + for_commands(", or use medvid-run predict, which takes them all")
        raise DataError(f"The file holds {count} slices or kinds of image, and the server takes one cine. {advice}.")


def _check_video(file: Path, limits: Limits) -> None:
    """Check a video file against the limits by counting packets: the reader might decode all frames to count them."""
    try:
        with av.open(
            f"file:{file}", options={"format_whitelist": _ALLOWED_CONTAINERS, **get_decoder_options()}
        ) as container:
            stream = prepare_stream(container, str(file))
            packets = itertools.islice(
                (packet for packet in container.demux(stream) if packet.size), 2 * limits.frames + 2
            )
            # An interlaced frame may be stored as two packets, so half their number is a lower bound on the frames.
            frames = sum(1 for _ in packets) // 2
            limits.check(frames, stream.codec_context.height, stream.codec_context.width)
    except av.error.FFmpegError as error:
        raise DataError("The file is damaged, or is no video. Export it again from its source.") from error


def _check_header(file: Path, reader: str, limits: Limits) -> None:
    """Check a medical image's header against the limits. Compression comes first: a header may unpack to gigabytes."""
    path = str(file)
    module = load_format(reader)
    if file.suffix == ".gz":
        limits.check_unpacked(_count_unpacked_bytes(file, limits.bytes))
    if reader == "dicom" and dicom.find_deflated(path):
        raise DataError("The server takes no deflated DICOM file. Export it uncompressed, or as JPEG.")
    if hasattr(module, "unpacked_bytes"):  # readers allocate the size that a header declares, even if data are missing
        limits.check_unpacked(module.unpacked_bytes(path))
    if reader == "nifti":
        _require_single_cine(nifti.count_cines(path))
    limits.check(module.probe(path).frames, *module.size(path))


def _count_unpacked_bytes(file: Path, max_bytes: int) -> int:
    """Count the uncompressed bytes of a gzip file without storing them, and stop just after ``max_bytes``."""
    try:
        with gzip.open(file) as content:
            return content.seek(max_bytes + 1)
    except (OSError, EOFError, zlib.error) as error:
        raise DataError("The file is truncated or damaged. Copy it again from its source.") from error
