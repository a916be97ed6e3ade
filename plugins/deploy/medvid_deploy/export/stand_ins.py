"""Lightweight replacements for medvid's readers and tasks, used inside an export's archive (see ``shipping.py``).

There, an import from any of the `REPLACED_MODULES` of ``importer.py`` gets its names from this module.

A video is a plain array here, without a header or a pixel size. Each name behaves like the same name in medvid.
"""

import importlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from medvid_core.arrays import Array
from medvid_deploy.export.predict import resize

UNLABELLED = 255
# medvid's `replace_fields` and `map_on_cores`, as their plain equivalents from the standard library.
replace_fields = replace
map_on_cores = map


@dataclass(frozen=True, eq=False)
class Source:
    """One stream of a video, such as its images.

    Its ``reader`` names the function that reads frames, as ``module:name``. With the default reader, ``options`` is
    itself a function, which takes a list of frame indices and returns those frames.
    """

    kind: str
    options: Any
    reader: str = f"{__name__}:_read_given"
    paths: tuple[str, ...] = ()
    as_recorded: bool = False


@dataclass(frozen=True, eq=False)
class Case:
    """A video: its streams by name, its number of frames, its frame rate, and the width over the height of a pixel."""

    streams: Mapping[str, Source]
    frames: int
    fps: float | None = None
    shown_aspect: float = 1.0
    spacing: None = None
    history: None = None


def _read_given(source: Source, frames: Sequence[int]) -> Array:
    return np.asarray(source.options(list(frames)))


def read_images(source: Source, frames: Sequence[int]) -> Array:
    """Return frames as the script takes them; images are uint8 [T,H,W,3]."""
    module, _, name = source.reader.partition(":")
    values: Array = getattr(importlib.import_module(module), name)(source, frames)
    return np.stack([values] * 3, -1) if source.kind == "image" and values.ndim == 3 else values


def read_stream(source: Source, frames: Sequence[int]) -> Array:
    """Return frames of a stream other than images; masks are [T,1,H,W]."""
    values = read_images(source, frames)
    return values[:, None] if source.kind == "mask" else values


def split_into_chunks(source: Source, frames: Sequence[int], max_frames: int = 16) -> Iterator[Sequence[int]]:
    """Yield the frame indices in chunks of limited length."""
    return (frames[first : first + max_frames] for first in range(0, len(frames), max_frames))


def iterate_images(source: Source, frames: Sequence[int]) -> Iterator[tuple[list[int], Array]]:
    """Yield each frame's position in ``frames``, as a list of one, and its image."""
    images = (image for chunk in split_into_chunks(source, frames) for image in read_images(source, chunk))
    return (([position], image) for position, image in enumerate(images))


def image_size(source: Source) -> tuple[int, ...]:
    """Return height and width."""
    return tuple(read_images(source, [0]).shape[1:3])


def resize_frames(frames: Array, size: tuple[int, int]) -> Array:
    """Resize uint8 [T,H,W,3] to [T,3,h,w]."""
    return resize(frames.transpose(0, 3, 1, 2), size).astype(np.uint8)


def find_crop(case: Any, clip: Any) -> Any:
    """Return the box around the estimated sector; None if the model does not crop."""
    if clip.fan_crop == "none":
        return None
    from medvid.media.fan_estimate import estimate_fan_box  # only these models need SciPy

    return estimate_fan_box(case)


def find_pose(video: Case) -> None:
    """Return None: an array has no patient orientation."""


def has_deep_values(video: Case, ignore_windows: bool = False) -> bool:
    """Return False: the script takes only 8-bit frames."""
    return False


def task_of(output: Any) -> Any:
    """Return the output itself, which here also has the attributes of its task."""
    return output


def find_mask_output(outputs: Sequence[Any]) -> Any:
    """Return the output that has a value for every pixel; None if there is none."""
    return next((output for output in outputs if output.of == "pixel"), None)


def list_non_mask_outputs(outputs: Sequence[Any]) -> list[Any]:
    """Return the outputs that are not segmentation masks."""
    return [output for output in outputs if output.of != "pixel"]
