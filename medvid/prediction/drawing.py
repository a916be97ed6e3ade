"""Draw the outlines of masks over a frame."""

import cv2
import numpy as np
import numpy.typing as npt
from PIL import Image

from medvid.measuring.shapes import CROSS, find_box, list_pixels
from medvid.prediction.colours import palette
from medvid_core.arrays import Bools
from medvid_core.data.cases import UNLABELLED

Bytes = npt.NDArray[np.uint8]

FILL_OPACITY = 0.32
"""Opacity of the predicted area: its colour and the tissue beneath are both visible."""

_DASH_PIXELS = 6


def find_contour(mask: Bytes) -> Bools:
    """Return the contour of every class, one pixel wide, on the inside, bool [H,W].

    Where two foreground classes touch, it lies in the one with the higher number. Unlabelled pixels (255) have none.
    """
    neighbour_minimum = cv2.erode(mask, CROSS)
    is_contour: Bools = (mask > neighbour_minimum) & (mask != UNLABELLED)
    return is_contour


def _paint_classes(image: Bytes, mask: Bytes, classes: int) -> None:
    """Tint and outline the classes [H,W] in an image [H,W,3], in place."""
    table = np.zeros((256, 1, 3), np.uint8)
    table[: max(2, classes), 0] = palette(classes)
    colours = cv2.applyColorMap(mask, table)
    cv2.copyTo(cv2.addWeighted(image, 1 - FILL_OPACITY, colours, FILL_OPACITY, 0), mask, image)
    cv2.copyTo(colours, find_contour(mask).view(np.uint8), image)


def overlay_prediction(image: Bytes, predicted: Bytes, classes: int, truth: Bytes | None = None) -> Bytes:
    """Draw a prediction, and the annotation if there is one, over an image.

    The prediction is filled translucently with a solid contour, in the colour of its class. The annotation is a thin
    contour of black and white dashes: visible on any grey or colour, and distinguishable from the prediction without
    colour. Masks of another size are resized, and the contours stay one pixel wide.

    Args:
        image: uint8 [H,W,3].
        predicted: class of each pixel, uint8 [h,w].
        classes: the number of classes of the output.
        truth: annotated class of each pixel, uint8 [h,w], 255 = unlabelled; None: not annotated.

    Returns:
        uint8 [H,W,3].
    """
    overlay = image.copy()
    size = image.shape[:2]
    mask = resize_mask(predicted.astype(np.uint8, copy=False), size)
    box = find_box(mask > 0, margin=1)
    _paint_classes(box.cut_image(overlay), box.cut(mask), classes)
    if truth is not None:
        rows, columns = list_pixels(find_contour(resize_mask(truth.astype(np.uint8, copy=False), size))).T
        # Diagonal stripes: a contour that crosses them is dashed in nearly any direction.
        white = (columns + 2 * rows) // _DASH_PIXELS % 2 == 0
        overlay[rows, columns] = 255 * white[:, None]
    return overlay


def resize_image(image: Bytes, size: tuple[int, int]) -> Bytes:
    """Return an image uint8 [H,W,3] at another size.

    It is first halved repeatedly by area averaging, since bilinear interpolation alone would skip pixels (aliasing).
    """
    while image.shape[0] >= 2 * size[0] and image.shape[1] >= 2 * size[1]:
        image = np.asarray(cv2.resize(image, None, fx=0.5, fy=0.5, interpolation=cv2.INTER_AREA))
    return image if image.shape[:2] == size else np.asarray(cv2.resize(image, size[::-1]))


def resize_mask(mask: Bytes, size: tuple[int, int]) -> Bytes:
    """Return a mask uint8 or bool [H,W] at another size, nearest neighbour."""
    if mask.shape == size:
        return mask
    return np.asarray(Image.fromarray(mask).resize(size[::-1], Image.Resampling.NEAREST))
