"""Crop and resize frames exactly as an encoder's authors did: same library, same rounding, on 8 bits."""

import functools
from collections.abc import Iterable
from dataclasses import dataclass, replace

import cv2
import numpy as np

from medvid.media.fan import find_crop
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import portions, read_images
from medvid_core.data.transforms import resize_frames
from medvid_core.errors import ConfigError, DataError
from medvid_encoders.catalogue import Design
from medvid_encoders.config import ProbeConfig
from medvid_encoders.studies import SHOWN, Study
from medvid_standard.formats.series import is_dicom

Size = tuple[int, int]


@dataclass(frozen=True)
class Framing:
    """Reads the frames of a clip for an encoder; see `medvid_core.data.loader.Framing`."""

    design: Design
    by_frame = True

    def __call__(self, case: Case, indices: Array, real: Array, clip: ClipConfig) -> tuple[Array, Array, Box]:
        """Return RGB frames, uint8 [T,H,W,3]; ``real`` as it is; and the part of the source that they show."""
        source = case.streams["video"]
        has_sector = self.design.sector and is_dicom(source)
        files = tuple(map(FileVersion.of, source.paths)) if has_sector else ()
        parts = []
        for numbers in portions(source, indices.tolist()):
            images = read_images(source, numbers)
            if has_sector:
                images = images * _sector_of(source, case.frames, files)[..., None]
            fan = find_crop(case, clip) or Box(0, 0, *images.shape[1:3])
            images, box = fit(_cut(images, fan), clip.size, self.design)
            parts.append(images)
        images = np.concatenate(parts)
        return images, real, box._replace(top=fan.top + box.top, left=fan.left + box.left)


@dataclass(frozen=True)
class StudyFraming:
    """Reads each clip of a study from its own video; frames of missing views are not real."""

    framing: Framing
    config: ProbeConfig

    def __call__(self, case: Case, indices: Array, real: Array, clip: ClipConfig) -> tuple[Array, Array, Box]:
        """Return what `Framing` does.

        Raises:
            ConfigError: the case is not a study with the model's layout.
        """
        study = case.streams["video"].options
        if not isinstance(study, Study):
            raise ConfigError("This model reads a table of studies: give a folder with studies.csv, not single videos.")
        layout = (study.views, len(study.slots) // len(study.views), study.frames, study.stride)
        if layout != tuple(self.config.layout.values()):
            raise ConfigError(
                "The model decides how a study is cut. Instead of dataset.views, clips, frames and stride, train with "
                "model.views, clips, window and view_stride."
            )
        whole = (clip.frames, clip.stride, clip.blend) == (case.frames, 1, "mean") and clip.sampling != "dense"
        if not whole:
            raise ConfigError("A study is one clip: leave out clip.frames, clip.stride, clip.blend and clip.sampling.")
        images, present = np.zeros((len(indices), *clip.size, 3), np.uint8), np.zeros_like(real)
        for slot, inside, frames in study.parts(indices):
            source = replace(slot.source, as_recorded=not clip.black_out)
            video = replace(case, frames=slot.length, streams={"video": source})
            images[inside], present[inside], _ = self.framing(video, frames, real[inside], clip)
        return images, present, Box(0, 0, SHOWN, SHOWN)


def of_probe(config: ProbeConfig) -> Framing | StudyFraming:
    """Return how a probe reads its frames."""
    design = config.design if config.crop == "published" else replace(config.design, resize="whole", sector=False)
    return StudyFraming(Framing(design), config) if config.views else Framing(design)


def fit(images: Array, size: Size, design: Design, place: float = 0.5) -> tuple[Array, Box]:
    """Bring frames, uint8 [T,H,W,3], to a height and width; return them with the part of the source that they show.

    ``design.resize`` says how. ``whole``: the whole frame, bilinear with antialiasing. ``zoom``: the central square
    less a tenth on every side, bicubic (EchoPrime). ``area``: the whole frame with a margin, by area, then a crop
    (PanEcho). ``short-side``: the same, but bilinear and without distortion (V-JEPA 2, VideoMAE).

    Args:
        images: the frames.
        size: height and width in pixels.
        design: the encoder.
        place: of that crop, from 0 (top left) to 1 (bottom right).
    """
    height, width = images.shape[1:3]
    if design.resize == "whole":
        video = resize_frames(images, size)
        return video.permute(0, 2, 3, 1).numpy(), Box(0, 0, height, width)
    if design.resize == "zoom":
        top, left = (round((side - min(height, width)) / 2) for side in (height, width))
        top, left = top + int(0.1 * (height - 2 * top)), left + int(0.1 * (width - 2 * left))
        box = Box(top, left, height - 2 * top, width - 2 * left)
        return _resized(_cut(images, box), size, cv2.INTER_CUBIC), box
    rows, columns = (int(side * design.margin) for side in size)
    if design.resize == "short-side":
        rows, columns = max(rows, columns * height // width), max(columns, rows * width // height)
    larger = _resized(images, (rows, columns), cv2.INTER_AREA if design.resize == "area" else cv2.INTER_LINEAR)
    crop = Box(round(place * (rows - size[0])), round(place * (columns - size[1])), *size)
    scales = (height / rows, width / columns) * 2
    return _cut(larger, crop), Box(*(int(value * scale + 1e-6) for value, scale in zip(crop, scales, strict=True)))


def _cut(images: Array, box: Box) -> Array:
    return np.moveaxis(box.cut(np.moveaxis(images, 3, 1)), 1, 3)


def _resized(images: Array, size: Size, interpolation: int) -> Array:
    return np.stack([cv2.resize(image, size[::-1], interpolation=interpolation) for image in images])


@functools.lru_cache(maxsize=64)
def _sector_of(source: Source, frames: int, files: tuple[FileVersion, ...]) -> Array:
    """Return the sector of a video, read in parts.

    Raises:
        DataError: there is none, so that the encoder would see black frames.
    """
    parts = (read_images(source, range(frames)[first : first + 32]) for first in range(0, frames, 32))
    found = sector(image for part in parts for image in part)
    if not found.any():
        raise DataError("No ultrasound sector was found. Train with model.crop=whole.")
    return found


def sector(images: Iterable[Array]) -> Array:
    """Find the ultrasound sector as EchoPrime does: the convex hulls of wide bright areas that change.

    Args:
        images: all frames of a video, each RGB, uint8 [H,W,3].

    Returns:
        bool [H,W], true inside.
    """
    greys = (cv2.cvtColor(image, cv2.COLOR_RGB2GRAY) for image in images)
    first = last = next(greys)
    lit = first > 0
    for last in greys:
        lit |= last > 0
    changed = first != last
    changed[:20, :20] = False  # some machines show a blinking mark there
    square = np.ones((3, 3), np.uint8)
    wide = cv2.erode(lit.astype(np.uint8), square, iterations=10)
    moving = wide * changed  # nothing, if a loop ends on its first frame
    inside = cv2.dilate(moving if moving.any() else wide, square, iterations=10)
    for outline in cv2.findContours(inside, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)[0]:
        cv2.drawContours(inside, [cv2.convexHull(outline)], -1, (1,), 3)
    # filling outlines, unlike a flood from the corner, also works if the sector touches the border
    outlines = cv2.findContours(inside, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)[0]
    return cv2.drawContours(inside, outlines, -1, (1,), cv2.FILLED) > 0
