"""A lazy per-frame transform of a video: affine warp, masking to an outline, greyscale and brightness correction.

    frame  →  grey, tone, black outside the outline  →  affine map onto the canvas  →  resize to ``size``

No frames are stored. `Warp.wrap_streams` returns sources whose reader, `read_warped`, reads the original source and
transforms each frame. Test-time normalisation and the perturbations of ``changes`` both use it.
"""

import functools
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import cv2
import numpy as np

from medvid.system.helper_threads import map_on_cores
from medvid_core.arrays import Array, Floats
from medvid_core.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import iterate_images, read_stream

if TYPE_CHECKING:
    from medvid_core.cases import Point


@dataclass(frozen=True, kw_only=True)
class Warp:
    """The transform of each frame. It is plain data, so that caches can distinguish a video from its transform.

    Attributes:
        source_size: the height and width of the video.
        rows: the affine map [2][3] from its pixels (x, y, 1) to those of the canvas. For crops, flips and quarter turns
            it holds whole numbers, so that only the final resizing resamples anything.
        canvas: the height and width of the canvas, which is black where the video does not reach.
        size: the height and width to which the canvas is resized.
        outline: the corners of a convex polygon in the video, outside which all is black; empty for none.
        to_grey: whether colour is removed.
        tone: the gain and the gamma that are applied to grey values from 0 to 1; empty for none.
    """

    source_size: tuple[int, int]
    rows: tuple[tuple[float, ...], ...]
    canvas: tuple[int, int]
    size: tuple[int, int]
    outline: tuple[Point, ...] = ()
    to_grey: bool = False
    tone: tuple[float, ...] = ()

    @property
    def matrix(self) -> Floats:
        """The affine map [2,3] from the pixels of the video to those of the result."""
        scale = np.divide(self.size, self.canvas)[::-1, None]
        # Resizing maps the pixel centre x to ``scale * (x + 0.5) - 0.5``, which gives the second term.
        return np.asarray(scale * self.rows + (scale - 1) / 2 * (0, 0, 1))

    def transform_frame(self, frame: Array) -> Array:
        """Return a frame, uint8 [H,W,3], with the whole transform applied."""
        from medvid_core.data.transforms import resize_frames  # it imports torch

        if self.to_grey:
            frame = cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY)
        if self.tone:
            frame = cv2.LUT(frame, _tabulate_tone(*self.tone))
        if self.outline:
            frame = cv2.copyTo(frame, _fill_outline(self.outline, frame.shape[:2]))
        frame = self.move(frame)
        frame = cv2.cvtColor(frame, cv2.COLOR_GRAY2RGB) if self.to_grey else frame
        return np.asarray(resize_frames(frame[None], self.size)[0]).transpose(1, 2, 0)

    def move(self, image: Array, interpolation: int = cv2.INTER_LINEAR, fill: int = 0) -> Array:
        """Warp an image [H,W] or [H,W,C] that covers the video's frame onto the canvas."""
        if image.shape[:2] != self.source_size:
            image = cv2.resize(image, self.source_size[::-1], interpolation=interpolation)
        return cv2.warpAffine(image, np.array(self.rows), self.canvas[::-1], None, interpolation, borderValue=(fill,))

    def move_points(self, points: Array) -> Floats:
        """Return points (x, y) of the video, [...,2], in pixels of the result."""
        return np.asarray(points @ self.matrix[:, :2].T + self.matrix[:, 2])

    def wrap_streams(self, video: Case, names: Sequence[str]) -> dict[str, Source]:
        """Return sources that read the video transformed, and the named streams with only the geometry applied."""
        geometry_only = replace(self, outline=(), to_grey=False, tone=())
        return {
            name: replace(
                source, reader=f"{__name__}:read_warped", options=(source, self if name == "video" else geometry_only)
            )
            for name, source in video.streams.items()
            if name in ("video", *names) and name != "mask" and source.kind != "numbers"
        }

    def move_case(self, case: Case) -> Case:
        """Return a video that is transformed with its masks and points. The caller must update its pixel spacing."""
        streams = {**case.streams, **self.wrap_streams(case, list(case.streams))}
        if masks := streams.get("mask"):
            reader = f"{__name__}:read_moved_masks"
            streams["mask"] = Source(reader=reader, options=(masks, self), values=tuple(range(255)), ignore=UNLABELLED)
        points = {
            output: {frame: to_rows(self.move_points(np.array(positions))) for frame, positions in frames.items()}
            for output, frames in case.points.items()
        }
        return replace(case, streams=streams, points=points, regions=())


@functools.lru_cache(1)
def _tabulate_tone(factor: float, exponent: float) -> Array:
    return np.rint(255 * factor * np.linspace(0, 1, 256) ** exponent).clip(0, 255).astype(np.uint8)


@functools.lru_cache(1)
def _fill_outline(outline: tuple[Point, ...], size: tuple[int, int]) -> Array:
    return cv2.fillConvexPoly(np.zeros(size, np.uint8), np.rint(outline).astype(int), (1,))


def read_moved_masks(source: Source, frames: Sequence[int]) -> Array:
    """Read the masks from `Warp.move_case`. Uncovered pixels are background, unless the whole frame is unlabelled."""
    from medvid_core.data.readers import read_masks  # the exported script has no such reader

    original, warp = source.options
    moved = []
    for mask in read_masks(original, frames, warp.source_size):
        fill = UNLABELLED if mask.min() == UNLABELLED else 0
        moved.append(warp.move(mask, cv2.INTER_NEAREST, fill))
    return np.stack(moved)


def read_warped(source: Source, frames: Sequence[int]) -> Array:
    """Read a source from `Warp.wrap_streams`."""
    original = replace(source.options[0], as_recorded=source.as_recorded)
    warp: Warp = source.options[1]
    if source.kind == "image":
        images = np.empty((len(frames), *warp.size, 3), np.uint8)

        def transform(indexed_image: tuple[list[int], Array]) -> None:
            indices, image = indexed_image
            images[indices] = warp.transform_frame(image)

        list(map_on_cores(transform, iterate_images(original, frames)))
        return images
    stream = read_stream(original, frames)
    if source.kind == "points":
        return warp.move_points(stream).astype(np.float32)
    moved = np.stack(
        [
            cv2.resize(warp.move(frame.transpose(1, 2, 0)), warp.size[::-1], interpolation=cv2.INTER_AREA)
            for frame in stream
        ]
    )
    if source.kind == "mask":
        return moved
    # What remains is a vector field, such as optical flow, whose vectors are scaled and rotated with the image.
    vectors = moved * np.divide(warp.source_size, stream.shape[-2:])[::-1] @ warp.matrix[:, :2].T
    return np.ascontiguousarray(vectors.transpose(0, 3, 1, 2), np.float32)


def to_rows(values: Floats) -> tuple[tuple[float, float], ...]:
    """Return a 2D array as nested tuples, rounded to six decimals, so that it can be hashed and stored."""
    return tuple(map(tuple, values.round(6).tolist()))
