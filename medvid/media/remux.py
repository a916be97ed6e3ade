"""Remux a video into an MP4 file that browsers can play, without decoding it."""

from contextlib import suppress
from pathlib import Path

import av
from av.bitstream import BitStreamFilterContext

from medvid.media.containers import open_video
from medvid_core.errors import DataError

_BITSTREAM_FILTERS = {"h264": "filter_units=pass_types=1-5|7-9", "vp9": "null"}
"""Bitstream filters of the codecs that browsers play. Of H.264, only slices and parameters pass: SEI can hold text."""


def copy_for_browser(path: str, copy: Path) -> bool:
    """Write a video as an MP4 file that begins at time 0, and has no sound, subtitles or metadata.

    Returns:
        Whether that was possible. It is not if browsers lack the codec, or if the file hides frames that were cut off.
    """
    with suppress(DataError, av.FFmpegError):
        if _copy_packets(path, copy):
            return True
    copy.unlink(missing_ok=True)
    return False


def _copy_packets(path: str, copy: Path) -> bool:
    with open_video(path) as (container, stream):
        codec = stream.codec_context
        has_timestamps = container.format.name.startswith(("mov,mp4", "matroska"))
        is_playable = codec.name in _BITSTREAM_FILTERS and codec.pix_fmt in ("yuv420p", "yuvj420p")
        # Browsers do not play H.264's profiles 4:2:2 and 4:4:4. Lossless H.264 has the latter, whatever its pixels.
        if not has_timestamps or not is_playable or "4:" in (codec.profile or ""):
            return False
        with av.open(f"file:{copy}", "w", format="mp4") as target:
            target_stream = target.add_stream_from_template(stream, opaque=True)
            cleaner = BitStreamFilterContext(_BITSTREAM_FILTERS[codec.name], stream)
            start = stream.start_time or 0
            for packet in container.demux(stream):
                if packet.is_discard:  # a frame that an edit list hides
                    return False
                # The demuxer's last packet is empty. None in its place flushes the filter.
                for cleaned in cleaner.filter(packet if packet.size else None):
                    cleaned.pts = None if cleaned.pts is None else cleaned.pts - start
                    cleaned.dts = None if cleaned.dts is None else cleaned.dts - start
                    cleaned.stream = target_stream
                    target.mux(cleaned)
    return True
