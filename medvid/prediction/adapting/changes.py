"""A fixed set of perturbations that simulate another scanner, applied to a video together with its annotation.

``perturb_case(case, "tilted", seed)`` returns the case with one of `PERTURBATIONS`. Nothing is computed or stored at
that point: its sources are wrapped, so that frames and masks are transformed whenever they are read. The *fan* is the
ultrasound sector, whose bounding box moves with the image.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

import cv2
import numpy as np

from medvid.media.augmenting.changes import Pixels
from medvid.media.augmenting.on_host import apply_change
from medvid.media.augmenting.scanners import Clutter
from medvid.media.fan import fan_box
from medvid.media.sizes import frame_size
from medvid.prediction.adapting.warp import Warp, to_rows
from medvid_core.arrays import Array
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import read_images
from medvid_core.errors import DataError


@dataclass(frozen=True, kw_only=True)
class Perturbation:
    """An affine transform about the centre of the frame, followed by a change of the pixel values.

    Attributes:
        zoom: the factors on x and y; a negative one flips that axis.
        tilt_deg: the angle of a rotation, whose direction alternates with the seed.
        canvas: the factors on the height and the width of the frame.
        paint: changes a frame, uint8 [H,W,3], given the seed of its video.
    """

    zoom: tuple[float, float] = (1.0, 1.0)
    tilt_deg: float = 0.0
    canvas: tuple[float, float] = (1.0, 1.0)
    paint: Callable[[Array, int], Array] = lambda frame, seed: frame


def _burn_in_text(frame: Array, seed: int) -> Array:
    """Draw scanner settings and an ECG trace onto a frame, as in a screen capture."""
    height, width = frame.shape[:2]
    for line, text in enumerate(("FR 50Hz", "15cm", "2D 64%", "C 50", "P Low")):
        origin = (width // 100, height * (line + 2) // 14)
        cv2.putText(frame, text, origin, cv2.FONT_HERSHEY_SIMPLEX, width / 1100, (230, 230, 230), 1, cv2.LINE_AA)
    x = np.arange(width // 20, width // 2)
    trace = np.column_stack([x, height * (0.97 - 0.05 * np.sin(25 * x / width + seed) ** 20)])
    return cv2.polylines(frame, [trace.astype(np.int32)], False, (60, 220, 120))


def _darken(frame: Array, seed: int) -> Array:
    return cv2.LUT(frame, (200 * np.linspace(0, 1, 256) ** 1.5).astype(np.uint8))


def _smooth(frame: Array, seed: int) -> Array:
    return cv2.GaussianBlur(frame, (0, 0), 0.01 * max(frame.shape))


def _add_clutter(frame: Array, seed: int) -> Array:
    video = frame.transpose(2, 0, 1)[None]
    cluttered = apply_change(Clutter.sample(video.shape, np.random.default_rng(seed)), Pixels(video[None]))
    return np.asarray(cluttered.frames[0, 0].transpose(1, 2, 0))


def _tint(frame: Array, seed: int) -> Array:
    return np.asarray(frame * np.array([1.0, 0.85, 0.65], np.float32), np.uint8)


PERTURBATIONS: Mapping[str, Perturbation] = {
    "on a whole screen": Perturbation(canvas=(1.3, 1.5), paint=_burn_in_text),
    "smaller": Perturbation(zoom=(0.7, 0.7)),
    "tilted": Perturbation(tilt_deg=20),
    "mirrored": Perturbation(zoom=(-1, 1)),
    "upside down": Perturbation(zoom=(1, -1)),
    "darker": Perturbation(paint=_darken),
    "smoothed": Perturbation(paint=_smooth),
    "cluttered": Perturbation(paint=_add_clutter),
    "tinted": Perturbation(paint=_tint),
}


def perturb_case(case: Case, name: str, seed: int) -> Case:
    """Return a video or study whose frames are perturbed as they are read. Raises `DataError` if it is unreadable."""
    if case.clips:
        clips = list(case.clips)
        for index, video in enumerate(case.clips):
            with suppress(DataError):  # a study is scored without the videos that cannot be opened
                clips[index] = perturb_case(video, name, seed)
        return replace(case, clips=tuple(clips), streams=clips[0].streams)
    perturbation = PERTURBATIONS[name]
    warp = _build_warp(perturbation, frame_size(case), seed)
    moved = warp.move_case(replace(case, streams={key: stream for key, stream in case.streams.items() if key != "fan"}))
    source = moved.streams["video"]
    painted = replace(source, reader=f"{__name__}:read_painted", options=(source, name, seed))
    spacing = case.spacing and (
        case.spacing[0] / abs(perturbation.zoom[1]),
        case.spacing[1] / abs(perturbation.zoom[0]),
    )
    return replace(moved, streams={**moved.streams, "video": painted, **_move_fan(case, warp)}, spacing=spacing)


def _move_fan(case: Case, warp: Warp) -> dict[str, Source]:
    """Return the stream ``fan`` with the transformed bounding box of the fan mask; empty without a usable mask."""
    try:
        box = fan_box(case, "mask")
    except DataError:
        return {}
    assert box is not None
    corners = np.array([(box.left + x, box.top + y) for x in (0, box.width) for y in (0, box.height)])
    moved = np.rint(warp.move_points(corners - 0.5)[:, ::-1] + 0.5).astype(int).clip(0, warp.size)
    box_values = (*moved.min(0).tolist(), *np.ptp(moved, axis=0).clip(1).tolist())
    return {"fan": Source(reader="", kind="numbers", options=box_values)}


def _build_warp(perturbation: Perturbation, size: tuple[int, int], seed: int) -> Warp:
    """Return the affine part of a perturbation for frames of this height and width."""
    # The canvas grows by the same whole number of pixels on both sides, and the frame's centre maps to its centre.
    height, width = (
        side + 2 * round(side * (factor - 1) / 2) for side, factor in zip(size, perturbation.canvas, strict=True)
    )
    linear = cv2.getRotationMatrix2D((0, 0), perturbation.tilt_deg * (-1) ** seed, 1)[:, :2] * perturbation.zoom
    shift = (np.array([width, height]) - 1) / 2 - linear @ (np.array(size[::-1]) - 1) / 2
    rows = to_rows(np.column_stack([linear, shift]))
    return Warp(source_size=size, rows=rows, canvas=(height, width), size=(height, width))


def read_painted(source: Source, frames: Sequence[int]) -> Array:
    """Read the frames of a perturbed video."""
    moved, name, seed = source.options
    images = read_images(replace(moved, as_recorded=source.as_recorded), frames)
    for image in images:
        image[:] = PERTURBATIONS[name].paint(image, seed)
    return images
