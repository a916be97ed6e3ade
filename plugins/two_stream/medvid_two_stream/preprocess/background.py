"""Person detection by background subtraction. It needs no network, but the camera must be static.

The background is the per-pixel median over the video, which works if nobody stands in one place for more than half of
the time. Differences above the noise are cleaned by morphological opening and closing, and grouped into connected
components, or blobs (Piccardi, "Background subtraction techniques", IEEE SMC 2004, section 2.2, the median model).

A box is (left, top, right, bottom) in pixels.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import cv2
import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Array
from medvid_core.errors import DataError
from medvid_two_stream.preprocess.blobs import MIN_PERSON_AREA, find_blobs, join_stacked_boxes, shows_long_shadow
from medvid_two_stream.preprocess.boxes import Boxes

Floats = npt.NDArray[np.float32]
FrameReader = Callable[[Sequence[int]], Array]
"""A function that returns the frames at the given indices, uint8 [T,H,W,3]."""

MAX_SIDE = 640
"""The longest side, in pixels, to which larger frames are downscaled for detection."""

_NUM_SAMPLES = 45  # number of frames for the median
_MIN_THRESHOLD = 12.0  # grey levels: smaller differences always count as noise
_NOISE_FACTOR = 4.0  # a pixel's threshold is this multiple of its median difference
# If a larger fraction of a frame differs, and far more than usual, the lighting has changed.
_LIGHTING_CHANGE_FRACTION = 0.15
_LIGHTING_CHANGE_FACTOR = 3  # "far more than usual": this multiple of the usual foreground
# If a larger fraction differs in the median frame, the camera moves or the lighting keeps changing.
_MAX_CHANGING_FRACTION = 0.35
_CLOSING_SIZE = 0.008  # the size of the closing kernel, as a fraction of the frame's longer side
_SHADOW_SAMPLE_STRIDE = 4  # every n-th of the median's frames is checked for a long shadow
_MIN_SHADOW_SAMPLES = 2  # if so many of them show one, shadows are cut off the blobs of every frame
_CHUNK_FRAMES = 16


class _Noise(NamedTuple):
    """How much the frames of a video usually differ from its background.

    Attributes:
        threshold: for each pixel, the difference in grey levels above which it is foreground, [h,w].
        usual_foreground_fraction: the fraction of the frame that is foreground in the median frame.
        noisy_fraction: the fraction of the pixels whose noise exceeds `_MIN_THRESHOLD`.
    """

    threshold: Array
    usual_foreground_fraction: float
    noisy_fraction: float

    @property
    def changing_fraction(self) -> float:
        """The fraction of the frame that keeps changing."""
        return max(self.usual_foreground_fraction, self.noisy_fraction)


class BackgroundModel:
    """The median background of a video, with a noise threshold for each pixel.

    Read frames with `read_downscaled`, and pass each to `detect_people` or `segment_foreground`.

    Args:
        read: returns frames of the video.
        num_frames: number of frames in the video.
        max_side: pixels to which the longer side is downscaled; smaller frames stay unchanged.

    Raises:
        DataError: too much of the frame changes.
    """

    def __init__(self, read: FrameReader, num_frames: int, max_side: int = MAX_SIDE) -> None:
        self._read = read
        self._max_side = max_side
        self.scale = 1.0
        samples = self._read_samples(num_frames)
        self._background = _blur(np.median(samples, axis=0).astype(np.uint8))
        self._exposure_varies = False
        self._noise = self._estimate_noise(samples)
        if self._noise.changing_fraction > _MAX_CHANGING_FRACTION:
            self._exposure_varies = True  # many cameras adjust their exposure when somebody enters
            self._noise = self._estimate_noise(samples)
        if self._noise.changing_fraction > _MAX_CHANGING_FRACTION:
            raise DataError(
                f"{100 * self._noise.changing_fraction:.0f} % of the frame differs from the median of the video: "
                "the camera moves, the light changes, or somebody fills the frame, so the empty scene cannot be "
                "determined. "
                "preprocess.person=background and preprocess.mask=background need a camera that stands still. Film "
                "from a tripod, or train a model with preprocess.person=pose_landmarker_full and "
                "preprocess.mask=pose_landmarker_full."
            )
        masks = (self.segment_foreground(sample) for sample in samples[::_SHADOW_SAMPLE_STRIDE])
        self._has_shadows = sum(shows_long_shadow(mask) for mask in masks) >= _MIN_SHADOW_SAMPLES

    def _read_samples(self, num_frames: int) -> Array:
        """Return downscaled frames that are spread evenly over the video."""
        positions = np.linspace(0, num_frames - 1, min(num_frames, _NUM_SAMPLES))
        indices = np.unique(positions.round().astype(int)).tolist()
        chunks = [
            self.read_downscaled(indices[start : start + _CHUNK_FRAMES])
            for start in range(0, len(indices), _CHUNK_FRAMES)
        ]
        return np.concatenate(chunks)

    def _estimate_noise(self, samples: Array) -> _Noise:
        """Estimate the noise from the samples' differences from the background."""
        differences = np.stack([_max_over_channels(self._subtract_background(sample)) for sample in samples])
        # Changes that a pixel shows most of the time, such as leaves in the wind or a screen, are noise.
        noise = cv2.GaussianBlur(np.median(differences, axis=0), (9, 9), 0)
        threshold = np.maximum(_MIN_THRESHOLD, _NOISE_FACTOR * noise)
        foreground_fractions = [(difference > threshold).mean() for difference in differences]
        return _Noise(
            threshold=threshold,
            usual_foreground_fraction=float(np.median(foreground_fractions)),
            noisy_fraction=float((noise > _MIN_THRESHOLD).mean()),
        )

    def read_downscaled(self, frame_indices: Sequence[int]) -> Array:
        """Return downscaled frames, uint8 [T,h,w,3], and set ``scale`` to the factor that was applied."""
        images = self._read(frame_indices)
        height, width = images.shape[1:3]
        self.scale = min(1.0, self._max_side / max(height, width))
        if self.scale == 1.0:
            return images
        size = (max(1, round(width * self.scale)), max(1, round(height * self.scale)))
        return np.stack([cv2.resize(image, size, interpolation=cv2.INTER_AREA) for image in images])

    def _subtract_background(self, image: Array) -> Floats:
        """Return a frame's difference from the background, slightly blurred, float [h,w,3]."""
        difference = _blur(image) - self._background
        return difference - np.median(difference, axis=(0, 1)) if self._exposure_varies else difference

    def segment_foreground(self, image: Array) -> npt.NDArray[np.uint8]:
        """Return the cleaned foreground mask, 0 and 1 [h,w], of a downscaled frame.

        If far more differs than usual, the lighting has changed, and the low-frequency difference is subtracted.
        """
        difference = self._subtract_background(image)
        mask = self._apply_threshold(difference)
        far_above_usual = _LIGHTING_CHANGE_FACTOR * self._noise.usual_foreground_fraction
        has_lighting_changed = mask.mean() > max(_LIGHTING_CHANGE_FRACTION, far_above_usual)
        if has_lighting_changed:
            mask = self._apply_threshold(difference - _estimate_illumination(difference))
        return _clean_mask(mask)

    def _apply_threshold(self, difference: Floats) -> npt.NDArray[np.uint8]:
        """Return 1 where a difference [h,w,3] exceeds the pixel's noise threshold in any channel, and else 0."""
        return np.asarray(_max_over_channels(difference) > self._noise.threshold, np.uint8)

    def detect_people(self, image: Array) -> Boxes:
        """Return the boxes of person-sized blobs, [N,4], in pixels of the video.

        Blobs close above one another are returned both separately and joined: clothes in the colour of the wall may cut
        one person in two, but two people may also appear like this. Tracking decides between the two.
        """
        mask = self.segment_foreground(image)
        blobs = find_blobs(mask, without_shadows=self._has_shadows)
        joined_blobs = join_stacked_boxes(blobs, mask.shape[0])
        unique_boxes = {tuple(box): box for box in (*blobs, *joined_blobs)}.values()
        large_boxes = [
            (left, top, right, bottom)
            for left, top, right, bottom in unique_boxes
            if (right - left) * (bottom - top) >= MIN_PERSON_AREA * mask.size
        ]
        return np.array(large_boxes, np.float64).reshape(-1, 4) / self.scale


def _clean_mask(mask: npt.NDArray[np.uint8]) -> npt.NDArray[np.uint8]:
    """Remove specks from a mask by opening, and fill small gaps by closing."""
    closing_size = max(3, round(_CLOSING_SIZE * max(mask.shape))) | 1  # it must be odd
    opening_kernel = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (3, 3))
    closing_kernel = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (closing_size, closing_size))
    opened = cv2.morphologyEx(mask, cv2.MORPH_OPEN, opening_kernel)
    closed = cv2.morphologyEx(opened, cv2.MORPH_CLOSE, closing_kernel)
    return np.asarray(closed, np.uint8)


def _max_over_channels(difference: Floats) -> Floats:
    """Return the largest absolute value over the channels of [h,w,3]. NumPy's ``max`` is slow on so short an axis."""
    red, green, blue = np.abs(difference).transpose(2, 0, 1)
    largest: Floats = np.maximum(np.maximum(red, green), blue)
    return largest


def _blur(image: Array) -> Floats:
    kernel = 5 if max(image.shape) > 400 else 3
    return cv2.GaussianBlur(image, (kernel, kernel), 0).astype(np.float32)


def _estimate_illumination(difference: Floats) -> Floats:
    """Return the low-frequency component of a difference [h,w,3]: its running median over a third of the height."""
    height, width = difference.shape[:2]
    downscaled = cv2.resize(difference, (max(1, width // 4), max(1, height // 4)), interpolation=cv2.INTER_AREA)
    # OpenCV's median over large windows takes only bytes, so map differences from -255…255 to 0…255 and back.
    as_bytes = np.clip(downscaled / 2 + 128, 0, 255).astype(np.uint8)
    median = cv2.medianBlur(as_bytes, max(3, height // 12) | 1)
    upscaled = cv2.resize(median, (width, height), interpolation=cv2.INTER_LINEAR)
    illumination: Floats = (upscaled.astype(np.float32) - 128) * 2
    return illumination
