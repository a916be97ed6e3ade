"""Convert a frame that PyAV has decoded to an upright RGB array.

A frame states two matrices. Its *colour matrix*, a number from ITU-T H.273, says how its YUV values map to RGB. Its
*display matrix* says how it is rotated or mirrored on the screen, as in a video from a phone that was held upright.
"""

from collections.abc import Mapping
from typing import NamedTuple, cast

import numpy as np
from av.sidedata.sidedata import SideData, SideDataContainer
from av.video.frame import VideoFrame
from av.video.reformatter import Colorspace, VideoReformatter

from medvid.media.containers import (
    count_decoding_threads,
)
from medvid.media.frames import MAX_CHROMA_NOISE
from medvid_core.data.cases import Array
from medvid_core.data.readers.masks import reduce_to_grey
from medvid_core.errors import DataError

_MAX_SINGLE_THREAD_PIXELS = 2**20
"""Frames of up to this many pixels are converted by one thread sooner than by several."""

_UNSUPPORTED_MATRICES = frozenset((8, 11, 12, 13, 14, 15, 16, 17))
"""The colour matrices of ITU-T H.273 that FFmpeg cannot convert, such as YCgCo and ICtCp."""
_SUPPORTED_MATRICES = frozenset((0, 1, 2, 4, 5, 6, 7, 9))
_BT2020_CONSTANT_LUMINANCE = 10


class Orientation(NamedTuple):
    """How to turn a stored frame upright: transpose it or not, then step along rows and columns (-1 mirrors)."""

    is_transposed: bool = False
    row_step: int = 1
    column_step: int = 1


_QUARTER_TURNS = (
    Orientation(),
    Orientation(is_transposed=True, row_step=-1),
    Orientation(row_step=-1, column_step=-1),
    Orientation(is_transposed=True, column_step=-1),
)
"""The orientations for rotations by 0, 90, 180 and 270 degrees."""


def convert_to_upright_rgb(frame: VideoFrame, reformatter: VideoReformatter, subject: str) -> Array:
    """Return a decoded frame as uint8 [H,W,3], rotated and mirrored according to its display matrix.

    Args:
        frame: as decoded.
        reformatter: reuse one for all frames, since a new one for each makes the conversion five times slower.
        subject: the beginning of an error message, which names the video.

    Raises:
        DataError: its colours cannot be converted.
    """
    image = _convert_to_rgb(frame, reformatter, subject)
    is_transposed, row_step, column_step = read_orientation(frame)
    if not is_transposed and column_step == 1:
        return image[::row_step]
    pixels = image.view("V3")  # one 3-byte item per pixel, so that pixels are copied whole, not channel by channel
    if is_transposed:
        pixels = pixels.swapaxes(0, 1)
    return np.ascontiguousarray(pixels[::row_step, ::column_step]).view(np.uint8)


def _convert_to_rgb(frame: VideoFrame, reformatter: VideoReformatter, subject: str) -> Array:
    """Convert a frame to RGB. An unsupported colour matrix is an error only if the frame has colour."""
    matrix = _choose_substitute_matrix(frame.colorspace)
    threads = count_decoding_threads() if frame.height * frame.width > _MAX_SINGLE_THREAD_PIXELS else 1
    image = reformatter.reformat(frame, format="rgb24", src_colorspace=matrix, threads=threads).to_ndarray()
    is_yuv = not (frame.format.is_rgb or frame.format.has_palette)
    if frame.colorspace in _UNSUPPORTED_MATRICES and is_yuv and reduce_to_grey(image, MAX_CHROMA_NOISE).ndim == 3:
        raise DataError(
            f"{subject} stores its colours with the matrix number {frame.colorspace} of ITU-T H.273, which FFmpeg "
            "cannot convert. Export it again with the colours of BT.709 or BT.601."
        )
    return image


def _choose_substitute_matrix(matrix_number: int) -> Colorspace | None:
    """Return the colour matrix to use instead of a frame's own; None if FFmpeg supports the frame's own."""
    if matrix_number in _SUPPORTED_MATRICES:
        return None
    if matrix_number == _BT2020_CONSTANT_LUMINANCE:
        return Colorspace.BT2020
    return Colorspace.DEFAULT  # the number is reserved or unsupported


def read_orientation(frame: VideoFrame) -> Orientation:
    """Return how to turn a frame upright, according to its display matrix."""
    try:  # not frame.side_data, whose cycle of references keeps the frame in memory
        side_data = cast("Mapping[str, SideData]", SideDataContainer(frame))  # type: ignore[call-arg]
        matrix = np.frombuffer(bytes(side_data["DISPLAYMATRIX"]), np.int32)
    except KeyError:
        return Orientation()
    except ValueError:  # PyAV fails on some other side data of this frame; only the rotation is then available
        return _QUARTER_TURNS[round(frame.rotation / 90) % 4]
    # The 3x3 matrix begins [right_x, right_y, _], [down_x, down_y, _]: where a step to the right and a step down in
    # the stored image point on the screen.
    right_x, right_y, _, down_x, down_y = matrix[:5].tolist()
    is_transposed = abs(right_y) > abs(right_x)
    down = right_y if is_transposed else down_y
    right = down_x if is_transposed else right_x
    return Orientation(is_transposed, row_step=-1 if down < 0 else 1, column_step=-1 if right < 0 else 1)
