"""Each encoder's published preprocessing: crops and resizes with the same library and rounding, on 8-bit frames.

A *framing* is the callable with which the data loader reads the frames of one clip. `VideoFraming` has three steps:

1. Black out everything outside the ultrasound sector, if the encoder's authors did so.
2. Crop the frames to the ultrasound fan, if the setting ``clip.fan_crop`` asks for that.
3. Crop and resize them as the encoder's authors did (`crop_and_resize`).

Frames are RGB, uint8 [T,H,W,3]. A size is (height, width), and a `Box` is (top, left, height, width), in pixels.
"""

from dataclasses import dataclass, replace

import cv2
import numpy as np

from medvid.media.fan import find_crop
from medvid.media.files import FileVersion
from medvid_core.arrays import Array
from medvid_core.box import Box
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.data.readers import read_images, split_into_chunks
from medvid_core.data.transforms import resize_frames
from medvid_core.errors import ConfigError
from medvid_encoders.catalogue import Design
from medvid_encoders.config import ProbeConfig
from medvid_encoders.sector import find_video_sector
from medvid_encoders.studies import PREVIEW_SIZE, Study
from medvid_standard.formats.series import is_dicom

Size = tuple[int, int]

_ZOOM_BORDER = 0.1
"""The fraction of the central square that EchoPrime cuts off on each side."""


@dataclass(frozen=True)
class VideoFraming:
    """Reads the frames of a clip and preprocesses them for an encoder; see `medvid_core.data.loader.Framing`."""

    design: Design
    by_frame = True  # a frame comes out the same in every clip, so the loader may cache single frames

    def __call__(self, case: Case, indices: Array, real: Array, clip: ClipConfig) -> tuple[Array, Array, Box]:
        """Read one clip.

        Args:
            case: the video.
            indices: the clip's frames in that video [T].
            real: bool [T], False for frames that are padding.
            clip: the clip settings.

        Returns:
            The frames, ``real`` unchanged, and the box of the original frame that they show.
        """
        source = case.streams["video"]
        masks_sector = self.design.sector and is_dicom(source)
        file_versions = tuple(map(FileVersion.of, source.paths)) if masks_sector else ()
        chunks = []
        for chunk_indices in split_into_chunks(source, indices.tolist()):
            images = read_images(source, chunk_indices)
            if masks_sector:
                images = images * find_video_sector(source, case.frames, file_versions)[..., None]
            whole_frame = Box(0, 0, *images.shape[1:3])
            fan_box = find_crop(case, clip) or whole_frame
            images, box_in_fan = crop_and_resize(_crop(images, fan_box), clip.size, self.design)
            chunks.append(images)
        # All chunks have the same boxes, so those of the last one serve.
        source_box = box_in_fan._replace(top=fan_box.top + box_in_fan.top, left=fan_box.left + box_in_fan.left)
        return np.concatenate(chunks), real, source_box


@dataclass(frozen=True)
class StudyFraming:
    """Reads a multi-view study, which is one virtual video with a *slot* of frames for each clip of each view.

    Each slot is read from its own video. The slots of missing views stay black, and are marked as padding.
    """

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
            slot_images, slot_real, _box = self.framing(video, video_indices, real[in_slot], clip)
            images[in_slot] = slot_images
            is_present[in_slot] = slot_real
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


def build_probe_framing(config: ProbeConfig) -> VideoFraming | StudyFraming:
    """Return the frame reader of a probe; see `ModelSpec.framing`."""
    design = config.design
    if config.crop != "published":
        design = replace(design, resize="whole", sector=False)
    framing = VideoFraming(design)
    return StudyFraming(framing, config) if config.views else framing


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
    top = _compute_zoom_margin(height, side)
    left = _compute_zoom_margin(width, side)
    return Box(top, left, height - 2 * top, width - 2 * left)


def _compute_zoom_margin(length: int, square_side: int) -> int:
    """Return the pixels to cut from each end of an axis: those outside the central square, and the square's border."""
    outside_square = round((length - square_side) / 2)
    remaining = length - 2 * outside_square
    return outside_square + int(_ZOOM_BORDER * remaining)


def _resize_then_crop(images: Array, size: Size, design: Design, crop_position: float) -> tuple[Array, Box]:
    """Resize frames to at least ``design.margin`` times ``size``, then crop them; see `crop_and_resize`."""
    height, width = images.shape[1:3]
    crop_height, crop_width = size
    min_height = int(crop_height * design.margin)
    min_width = int(crop_width * design.margin)
    resized_height = min_height
    resized_width = min_width
    if design.resize == "short-side":  # lengthen one side until the aspect ratio is that of the source
        resized_height = max(min_height, min_width * height // width)
        resized_width = max(min_width, min_height * width // height)
    interpolation = cv2.INTER_AREA if design.resize == "area" else cv2.INTER_LINEAR
    resized = _resize(images, (resized_height, resized_width), interpolation)
    top = round(crop_position * (resized_height - crop_height))
    left = round(crop_position * (resized_width - crop_width))
    crop = Box(top, left, crop_height, crop_width)
    crop_in_source = _scale_box(crop, row_scale=height / resized_height, column_scale=width / resized_width)
    return _crop(resized, crop), crop_in_source


def _scale_box(box: Box, row_scale: float, column_scale: float) -> Box:
    """Scale a box and round it down. The small offset keeps a result such as 223.9999999 from becoming 223."""
    scales = (row_scale, column_scale, row_scale, column_scale)  # for top, left, height and width
    return Box(*(int(value * scale + 1e-6) for value, scale in zip(box, scales, strict=True)))


def _crop(images: Array, box: Box) -> Array:
    channels_first = np.moveaxis(images, 3, 1)  # `Box.cut` slices the last two axes
    return np.moveaxis(box.cut(channels_first), 1, 3)


def _resize(images: Array, size: Size, interpolation: int) -> Array:
    return np.stack([cv2.resize(image, size[::-1], interpolation=interpolation) for image in images])
