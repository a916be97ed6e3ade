"""Each encoder's published preprocessing: crops and resizes with the same library and rounding, on 8-bit frames."""

import functools
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

import cv2
import numpy as np

from medvid.media.fan import find_crop
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case, Source
from medvid_core.data.readers import read_images, split_into_chunks
from medvid_core.data.transforms import resize_frames
from medvid_core.errors import ConfigError, DataError
from medvid_encoders.catalogue import Design
from medvid_encoders.config import ProbeConfig
from medvid_encoders.studies import PREVIEW_SIZE, Study
from medvid_standard.formats.series import is_dicom

Size = tuple[int, int]

_SECTOR_CHUNK_FRAMES = 32
"""Number of frames decoded at a time while looking for the sector."""
_BLINKING_MARK_PIXELS = 20
"""Some ultrasound machines show a blinking mark within a square of this side in the top left corner."""
_ZOOM_BORDER = 0.1
"""The fraction of the central square that EchoPrime cuts off on each side."""


@dataclass(frozen=True)
class VideoFraming:
    """Reads the frames of a clip and preprocesses them for an encoder; see `medvid_core.data.loader.Framing`."""

    design: Design
    by_frame = True

    def __call__(self, case: Case, indices: Array, real: Array, clip: ClipConfig) -> tuple[Array, Array, Box]:
        """Return RGB frames, uint8 [T,H,W,3]; the padding mask ``real``, unchanged; and their box in the source."""
        source = case.streams["video"]
        has_sector = self.design.sector and is_dicom(source)
        files = tuple(map(FileVersion.of, source.paths)) if has_sector else ()
        chunks = []
        for chunk_indices in split_into_chunks(source, indices.tolist()):
            images = read_images(source, chunk_indices)
            if has_sector:
                images = images * _find_video_sector(source, case.frames, files)[..., None]
            fan_box = find_crop(case, clip) or Box(0, 0, *images.shape[1:3])
            images, box_in_fan = crop_and_resize(_crop(images, fan_box), clip.size, self.design)
            chunks.append(images)
        source_box = box_in_fan._replace(top=fan_box.top + box_in_fan.top, left=fan_box.left + box_in_fan.left)
        return np.concatenate(chunks), real, source_box


@dataclass(frozen=True)
class StudyFraming:
    """Reads each clip of a study from its own video. Frames of missing views are marked as padding."""

    framing: VideoFraming
    config: ProbeConfig

    def __call__(self, case: Case, indices: Array, real: Array, clip: ClipConfig) -> tuple[Array, Array, Box]:
        """Return what `VideoFraming` does.

        Raises:
            ConfigError: the case is not a study with the model's layout.
        """
        study = self._require_matching_study(case, clip)
        images = np.zeros((len(indices), *clip.size, 3), np.uint8)
        is_present = np.zeros_like(real)
        for slot, in_slot, video_indices in study.locate_frames(indices):
            source = replace(slot.source, as_recorded=not clip.black_out)
            video = replace(case, frames=slot.length, streams={"video": source})
            images[in_slot], is_present[in_slot], _ = self.framing(video, video_indices, real[in_slot], clip)
        return images, is_present, Box(0, 0, PREVIEW_SIZE, PREVIEW_SIZE)

    def _require_matching_study(self, case: Case, clip: ClipConfig) -> Study:
        """Return the case's study, after checking that it has the model's layout and is read as a single clip."""
        study = case.streams["video"].options
        if not isinstance(study, Study):
            raise ConfigError("This model reads a table of studies: give a folder with studies.csv, not single videos.")
        clips_per_view = len(study.slots) // len(study.views)
        layout = {"views": study.views, "clips": clips_per_view, "frames": study.frames, "stride": study.stride}
        if layout != self.config.layout:
            raise ConfigError(
                "The model decides how a study is cut into clips. Instead of dataset.views, clips, frames and stride, "
                "train with model.views, clips, window and view_stride."
            )
        covers_every_frame = clip.frames == case.frames and clip.stride == 1
        is_single_clip = covers_every_frame and clip.blend == "mean" and clip.sampling != "dense"
        if not is_single_clip:
            raise ConfigError("A study is one clip: leave out clip.frames, clip.stride, clip.blend and clip.sampling.")
        return study


def of_probe(config: ProbeConfig) -> VideoFraming | StudyFraming:
    """Return the frame reader of a probe; see `ModelSpec.framing`."""
    design = config.design if config.crop == "published" else replace(config.design, resize="whole", sector=False)
    return StudyFraming(VideoFraming(design), config) if config.views else VideoFraming(design)


def crop_and_resize(images: Array, size: Size, design: Design, crop_position: float = 0.5) -> tuple[Array, Box]:
    """Crop and resize frames, uint8 [T,H,W,3], to ``size``. Return them with the box that they cover in the source.

    ``design.resize`` selects how:

    - ``whole``: resize the whole frame, bilinearly with antialiasing.
    - ``zoom``: crop the central square less a tenth on every side, then resize it bicubically (EchoPrime).
    - ``area``: resize the whole frame to ``design.margin`` times the size, by area, then crop it (PanEcho).
    - ``short-side``: like ``area``, but bilinearly and keeping the aspect ratio (V-JEPA 2, VideoMAE).

    Args:
        images: the frames.
        size: height and width in pixels.
        design: the encoder.
        crop_position: position of the crop of ``area`` and ``short-side``, from 0 (top left) to 1 (bottom right).
    """
    height, width = images.shape[1:3]
    if design.resize == "whole":
        video = resize_frames(images, size)
        return video.permute(0, 2, 3, 1).numpy(), Box(0, 0, height, width)
    if design.resize == "zoom":
        box = _find_zoom_box(height, width)
        return _resize(_crop(images, box), size, cv2.INTER_CUBIC), box
    return _resize_then_crop(images, size, design, crop_position)


def _find_zoom_box(height: int, width: int) -> Box:
    """Return the central square of a frame, without its border."""
    side = min(height, width)
    top = round((height - side) / 2)
    left = round((width - side) / 2)
    top += int(_ZOOM_BORDER * (height - 2 * top))
    left += int(_ZOOM_BORDER * (width - 2 * left))
    return Box(top, left, height - 2 * top, width - 2 * left)


def _resize_then_crop(images: Array, size: Size, design: Design, crop_position: float) -> tuple[Array, Box]:
    """Resize frames to at least ``design.margin`` times ``size``, then crop them; see `crop_and_resize`."""
    height, width = images.shape[1:3]
    rows = int(size[0] * design.margin)
    columns = int(size[1] * design.margin)
    if design.resize == "short-side":  # lengthen one side until the aspect ratio is that of the source
        rows, columns = max(rows, columns * height // width), max(columns, rows * width // height)
    interpolation = cv2.INTER_AREA if design.resize == "area" else cv2.INTER_LINEAR
    resized = _resize(images, (rows, columns), interpolation)
    top = round(crop_position * (rows - size[0]))
    left = round(crop_position * (columns - size[1]))
    crop = Box(top, left, *size)
    return _crop(resized, crop), _scale_box(crop, height / rows, width / columns)


def _scale_box(box: Box, row_scale: float, column_scale: float) -> Box:
    """Scale a box and round it down. The small offset keeps a result such as 223.9999999 from becoming 223."""
    scales = (row_scale, column_scale, row_scale, column_scale)  # for top, left, height and width
    return Box(*(int(value * scale + 1e-6) for value, scale in zip(box, scales, strict=True)))


def _crop(images: Array, box: Box) -> Array:
    return np.moveaxis(box.cut(np.moveaxis(images, 3, 1)), 1, 3)


def _resize(images: Array, size: Size, interpolation: int) -> Array:
    return np.stack([cv2.resize(image, size[::-1], interpolation=interpolation) for image in images])


@functools.lru_cache(maxsize=64)
def _find_video_sector(source: Source, num_frames: int, files: tuple[FileVersion, ...]) -> Array:
    """Return the ultrasound sector mask of a video, decoded in chunks. ``files`` serves only as part of the cache key.

    Raises:
        DataError: there is no sector, so that the encoder would get black frames.
    """
    chunks = (
        read_images(source, range(first, min(first + _SECTOR_CHUNK_FRAMES, num_frames)))
        for first in range(0, num_frames, _SECTOR_CHUNK_FRAMES)
    )
    mask = find_sector(image for chunk in chunks for image in chunk)
    if not mask.any():
        raise DataError("No ultrasound sector was found. Train with model.crop=whole.")
    return mask


def find_sector(images: Iterable[Array]) -> Array:
    """Find the ultrasound sector as EchoPrime does: the convex hulls of wide bright areas that change.

    Args:
        images: all frames of a video, each RGB, uint8 [H,W,3].

    Returns:
        bool [H,W], true inside.
    """
    greys = (cv2.cvtColor(image, cv2.COLOR_RGB2GRAY) for image in images)
    first = last = next(greys)
    ever_bright = first > 0
    for last in greys:
        ever_bright |= last > 0
    changed = first != last
    changed[:_BLINKING_MARK_PIXELS, :_BLINKING_MARK_PIXELS] = False
    kernel = np.ones((3, 3), np.uint8)
    wide_regions = cv2.erode(ever_bright.astype(np.uint8), kernel, iterations=10)
    moving = wide_regions * changed  # empty if a loop ends on its first frame
    sector = cv2.dilate(moving if moving.any() else wide_regions, kernel, iterations=10)
    for outline in _find_outlines(sector):
        cv2.drawContours(sector, [cv2.convexHull(outline)], contourIdx=-1, color=(1,), thickness=3)
    # Filling the outlines, unlike a flood fill from the corner, also works if the sector touches the border.
    return cv2.drawContours(sector, _find_outlines(sector), contourIdx=-1, color=(1,), thickness=cv2.FILLED) > 0


def _find_outlines(mask: Array) -> Sequence[Array]:
    """Return the outer contours of the connected components of a mask, uint8 [H,W]."""
    contours, _hierarchy = cv2.findContours(mask, cv2.RETR_EXTERNAL, cv2.CHAIN_APPROX_SIMPLE)
    return contours
