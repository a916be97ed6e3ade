"""Person detection by background subtraction. It needs no network, but the camera must be static.

The background is the per-pixel median over the video, which works if nobody stands in one place for more than half of
the time. Differences above the noise are cleaned by morphological opening and closing, and grouped into connected
components, or blobs (Piccardi, "Background subtraction techniques", IEEE SMC 2004, section 2.2, the median model).

A box is (left, top, right, bottom) in pixels.
"""

from collections.abc import Callable, Sequence

import cv2
import numpy as np
import numpy.typing as npt

from medvid_core.arrays import Array
from medvid_core.errors import DataError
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
# If a larger fraction differs in the median frame, the camera moves or the lighting keeps changing.
_MAX_CHANGING_FRACTION = 0.35
_MIN_PERSON_AREA = 0.004  # fraction of the frame: smaller blobs are not people
_MIN_BLOB_AREA = 0.1 * _MIN_PERSON_AREA  # smaller blobs are not even parts of people
_MAX_STACKED_GAP = 0.06  # fraction of the frame's height: largest vertical gap between two parts of one person
_MIN_STACKED_OVERLAP = 0.3  # fraction of the narrower box by which two parts of one person overlap horizontally
_SIMILAR_HEIGHT_RATIO = 0.6  # two adjacent blobs whose heights have at least this ratio are two people
_BODY_COLUMN_FILL = 0.5  # columns that are this full, relative to a blob's fullest column, belong to a body
_LIMB_REACH = 0.25  # fraction of the height by which arms and legs reach beyond those columns
_LONG_SHADOW_LENGTH = 0.4  # fraction of the height: anything that reaches this much farther is a long shadow
_CHUNK_FRAMES = 16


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
        changing_fraction = self._fit_noise_thresholds(samples)
        if changing_fraction > _MAX_CHANGING_FRACTION:
            self._exposure_varies = True  # many cameras adjust their exposure when somebody enters
            changing_fraction = self._fit_noise_thresholds(samples)
        if changing_fraction > _MAX_CHANGING_FRACTION:
            raise DataError(
                f"{100 * changing_fraction:.0f} % of the frame differs from the median of the video: "
                "the camera moves, the light changes, or somebody fills the frame, so the empty scene cannot be "
                "determined. "
                "preprocess.person=background and preprocess.mask=background need a camera that stands still. Film "
                "from a tripod, or train a model with preprocess.person=pose_landmarker_full and "
                "preprocess.mask=pose_landmarker_full."
            )
        num_with_shadow = sum(_shows_long_shadow(self.segment_foreground(sample)) for sample in samples[::4])
        self._has_shadows = num_with_shadow >= 2  # if so, shadows are cut off the blobs of every frame

    def _read_samples(self, num_frames: int) -> Array:
        """Return downscaled frames that are spread evenly over the video."""
        positions = np.linspace(0, num_frames - 1, min(num_frames, _NUM_SAMPLES))
        indices = np.unique(positions.round().astype(int)).tolist()
        chunks = [
            self.read_downscaled(indices[start : start + _CHUNK_FRAMES])
            for start in range(0, len(indices), _CHUNK_FRAMES)
        ]
        return np.concatenate(chunks)

    def _fit_noise_thresholds(self, samples: Array) -> float:
        """Set each pixel's threshold, and return the fraction of the frame that keeps changing.

        That is the larger of two fractions: the foreground of the median sample, and the pixels with strong noise.
        """
        differences = np.stack([_max_over_channels(self._subtract_background(sample)) for sample in samples])
        # Changes that a pixel shows most of the time, such as leaves in the wind or a screen, are noise.
        noise = cv2.GaussianBlur(np.median(differences, axis=0), (9, 9), 0)
        self._threshold = np.maximum(_MIN_THRESHOLD, _NOISE_FACTOR * noise)
        self._usual_foreground_fraction = float(
            np.median([(difference > self._threshold).mean() for difference in differences])
        )
        return max(self._usual_foreground_fraction, float((noise > _MIN_THRESHOLD).mean()))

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
        has_lighting_changed = mask.mean() > max(_LIGHTING_CHANGE_FRACTION, 3 * self._usual_foreground_fraction)
        if has_lighting_changed:
            mask = self._apply_threshold(difference - _estimate_illumination(difference))
        closing_size = max(3, round(0.008 * max(mask.shape))) | 1  # it must be odd
        opening_kernel = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (3, 3))
        closing_kernel = cv2.getStructuringElement(cv2.MORPH_ELLIPSE, (closing_size, closing_size))
        opened = cv2.morphologyEx(mask, cv2.MORPH_OPEN, opening_kernel)
        closed = cv2.morphologyEx(opened, cv2.MORPH_CLOSE, closing_kernel)
        return np.asarray(closed, np.uint8)

    def _apply_threshold(self, difference: Floats) -> npt.NDArray[np.uint8]:
        """Return 1 where a difference [h,w,3] exceeds the pixel's noise threshold in any channel, and else 0."""
        return np.asarray(_max_over_channels(difference) > self._threshold, np.uint8)

    def detect_people(self, image: Array) -> Boxes:
        """Return the boxes of person-sized blobs, [N,4], in pixels of the video.

        Blobs close above one another are returned both separately and joined: clothes in the colour of the wall may cut
        one person in two, but two people may also appear like this. Tracking decides between the two.
        """
        mask = self.segment_foreground(image)
        blobs = _find_blobs(mask, without_shadows=self._has_shadows)
        joined_blobs = _join_stacked_boxes(blobs, mask.shape[0])
        unique_boxes = {tuple(box): box for box in (*blobs, *joined_blobs)}.values()
        large_boxes = [
            (left, top, right, bottom)
            for left, top, right, bottom in unique_boxes
            if (right - left) * (bottom - top) >= _MIN_PERSON_AREA * mask.size
        ]
        return np.array(large_boxes, np.float64).reshape(-1, 4) / self.scale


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
    # OpenCV's median over large windows takes only bytes.
    as_bytes = np.clip(downscaled / 2 + 128, 0, 255).astype(np.uint8)
    median = cv2.medianBlur(as_bytes, max(3, height // 12) | 1)
    upscaled = cv2.resize(median, (width, height), interpolation=cv2.INTER_LINEAR)
    illumination: Floats = (upscaled.astype(np.float32) - 128) * 2
    return illumination


def _find_blobs(mask: npt.NDArray[np.uint8], without_shadows: bool = False) -> list[Boxes]:
    """Return the boxes of a mask's connected components, except for very small ones."""
    _, labels, stats, _ = cv2.connectedComponentsWithStats(mask, connectivity=8)
    boxes: list[Boxes] = []
    for label, (x, y, width, height, area) in enumerate(stats[1:], 1):  # label 0 is the background
        if area < _MIN_BLOB_AREA * mask.size:
            continue
        if without_shadows:
            blob = labels[y : y + height, x : x + width] == label
            boxes.append(_cut_off_shadow(blob) + np.array([x, y, x, y]))
        else:
            boxes.append(np.array([x, y, x + width, y + height], np.float64))
    return boxes


def _shows_long_shadow(mask: npt.NDArray[np.uint8]) -> bool:
    """Whether the tallest blob is an upright body from which something flat reaches far to the side."""
    blob_boxes = _find_blobs(mask)
    if not blob_boxes:
        return False
    tallest = int(np.argmax([bottom - top for _, top, _, bottom in blob_boxes]))
    blob_left, _, blob_right, _ = blob_boxes[tallest]
    body_box = _find_blobs(mask, without_shadows=True)[tallest]
    body_width, body_height = body_box[2:] - body_box[:2]
    shadow_length = blob_right - blob_left - body_width
    return bool(body_width < body_height and shadow_length > _LONG_SHADOW_LENGTH * body_height)


def _cut_off_shadow(blob: npt.NDArray[np.bool_]) -> Boxes:
    """Return the box of a blob [h,w] without a long shadow: a body fills its columns, and a shadow lies flat."""
    height, width = blob.shape
    column_sums = blob.sum(0)
    body_columns = np.flatnonzero(column_sums >= _BODY_COLUMN_FILL * column_sums.max())
    reach = round(_LIMB_REACH * height)
    left = max(0, body_columns[0] - reach)
    right = min(width, body_columns[-1] + 1 + reach)
    rows = np.flatnonzero(blob[:, left:right].any(1))
    return np.array([left, rows[0], right, rows[-1] + 1], np.float64)


def _join_stacked_boxes(boxes: list[Boxes], height: int) -> list[Boxes]:
    """Repeatedly merge boxes that lie one above the other. ``height`` is that of the frame."""
    boxes = list(boxes)
    while pair := _find_stacked_pair(boxes, max_gap=_MAX_STACKED_GAP * height):
        later, earlier = pair
        a = boxes.pop(later)
        b = boxes.pop(earlier)
        boxes.append(np.concatenate([np.minimum(a[:2], b[:2]), np.maximum(a[2:], b[2:])]))
    return boxes


def _find_stacked_pair(boxes: list[Boxes], max_gap: float) -> tuple[int, int] | None:
    """Return the indices of the first two boxes that are parts of one person, the larger index first."""
    for later in range(len(boxes)):
        for earlier in range(later):
            if _are_stacked(boxes[later], boxes[earlier], max_gap):
                return later, earlier
    return None


def _are_stacked(a: Boxes, b: Boxes, max_gap: float) -> bool:
    """Return whether two boxes are parts of one person. Two of similar height side by side are two people."""
    a_left, a_top, a_right, a_bottom = a
    b_left, b_top, b_right, b_bottom = b
    horizontal_overlap = min(a_right, b_right) - max(a_left, b_left)
    if horizontal_overlap <= _MIN_STACKED_OVERLAP * min(a_right - a_left, b_right - b_left):
        return False
    vertical_overlap = min(a_bottom, b_bottom) - max(a_top, b_top)
    smaller_height, larger_height = sorted((a_bottom - a_top, b_bottom - b_top))
    are_side_by_side = (
        smaller_height > _SIMILAR_HEIGHT_RATIO * larger_height and vertical_overlap > 0.5 * smaller_height
    )
    return not are_side_by_side and bool(-vertical_overlap < max_gap)
