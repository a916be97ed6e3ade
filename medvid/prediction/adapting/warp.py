"""New pixels for a video: moved, cut to an outline, made grey, and changed in brightness, as its frames are read."""

import functools
from collections.abc import Sequence
from dataclasses import dataclass, replace

import cv2
import numpy as np

from medvid.system.helpers import map_on_cores
from medvid_core.arrays import Array, Floats
from medvid_core.data.cases import UNLABELLED, Case, Point, Source
from medvid_core.data.readers import each_image, read_masks, read_stream


@dataclass(frozen=True, kw_only=True)
class Warp:
    """How each frame is redrawn. It is plain data, so caches can tell a redrawn video from its original.

    Attributes:
        source_size: the height and width of the video.
        rows: the affine map [2][3] from its pixels (x, y, 1) to those of the canvas. For crops, flips and quarter turns
            it holds whole numbers, so that only the final resizing resamples anything.
        canvas: the height and width of the canvas, which is black where the video does not reach.
        size: the height and width to which the canvas is resized.
        outline: the corners of a convex polygon in the video, outside which all is black; empty for none.
        to_grey: whether colour is removed.
        tone: the factor and the exponent that are applied to grey values from 0 to 1; empty for none.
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
        return np.asarray(scale * self.rows + (scale - 1) / 2 * (0, 0, 1))

    def redraw(self, frame: Array) -> Array:
        """Return a frame, uint8 [H,W,3], as the network is to see it."""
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
        """Return an image [H,W] or [H,W,C] that covers the video's frame, moved onto the canvas."""
        if image.shape[:2] != self.source_size:
            image = cv2.resize(image, self.source_size[::-1], interpolation=interpolation)
        return cv2.warpAffine(image, np.array(self.rows), self.canvas[::-1], None, interpolation, borderValue=(fill,))

    def move_points(self, points: Array) -> Floats:
        """Return points (x, y) of the video, [...,2], in pixels of the result."""
        return np.asarray(points @ self.matrix[:, :2].T + self.matrix[:, 2])

    def wrap_streams(self, video: Case, names: Sequence[str]) -> dict[str, Source]:
        """Return sources that read the frames of a video redrawn, and those of the named streams moved with them."""
        moving = replace(self, outline=(), to_grey=False, tone=())
        return {
            name: replace(
                source, reader=f"{__name__}:read_warped", options=(source, self if name == "video" else moving)
            )
            for name, source in video.streams.items()
            if name in ("video", *names) and name != "mask" and source.kind != "numbers"
        }

    def move_case(self, case: Case) -> Case:
        """Return a video that is redrawn together with its masks and points. The caller sets its new pixel size."""
        streams = {**case.streams, **self.wrap_streams(case, list(case.streams))}
        if masks := streams.get("mask"):
            reader = f"{__name__}:read_moved_masks"
            streams["mask"] = Source(reader=reader, options=(masks, self), values=tuple(range(255)), ignore=UNLABELLED)
        points = {
            output: {frame: to_rows(self.move_points(np.array(places))) for frame, places in frames.items()}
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
    """Read the masks from `Warp.move_case`. What it uncovers is background, unless a frame has no mask at all."""
    original, warp = source.options
    masks = read_masks(original, frames, warp.source_size)
    return np.stack([warp.move(mask, cv2.INTER_NEAREST, UNLABELLED * int(mask.min() == UNLABELLED)) for mask in masks])


def read_warped(source: Source, frames: Sequence[int]) -> Array:
    """Read a source from `Warp.wrap_streams`."""
    original = replace(source.options[0], as_recorded=source.as_recorded)
    warp: Warp = source.options[1]
    if source.kind == "image":
        images = np.empty((len(frames), *warp.size, 3), np.uint8)

        def redraw(numbered: tuple[list[int], Array]) -> None:
            images[numbered[0]] = warp.redraw(numbered[1])

        list(map_on_cores(redraw, each_image(original, frames)))
        return images
    stream = read_stream(original, frames)
    if source.kind == "points":
        return warp.move_points(stream).astype(np.float32)
    moved = np.stack(
        [
            cv2.resize(warp.move(each.transpose(1, 2, 0)), warp.size[::-1], interpolation=cv2.INTER_AREA)
            for each in stream
        ]
    )
    if source.kind == "mask":
        return moved
    vectors = moved * np.divide(warp.source_size, stream.shape[-2:])[::-1] @ warp.matrix[:, :2].T
    return np.ascontiguousarray(vectors.transpose(0, 3, 1, 2), np.float32)


def to_rows(values: Floats) -> tuple[tuple[float, float], ...]:
    """Return a table of numbers as plain data."""
    return tuple(map(tuple, values.round(6).tolist()))
