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

FILL = 0.32
"""Opacity of the predicted area: its colour and the tissue beneath are both visible."""

_DASH = 6  # pixels


def contour(mask: Bytes) -> Bools:
    """Return the contour of every class, one pixel wide, on the inside, bool [H,W].

    Where two foreground classes touch, it lies in the one with the higher number. Unlabelled pixels (255) have none.
    """
    least_around = cv2.erode(mask, CROSS)
    known: Bools = (mask > least_around) & (mask != UNLABELLED)
    return known


def _paint_classes(image: Bytes, classes: Bytes, palette: Bytes) -> None:
    """Tint and outline the classes [H,W] in an image [H,W,3], in place."""
    table = np.zeros((1, 256, 3), np.uint8)
    table[0, : len(palette)] = palette
    colours = cv2.LUT(cv2.cvtColor(classes, cv2.COLOR_GRAY2RGB), table)
    cv2.copyTo(cv2.addWeighted(image, 1 - FILL, colours, FILL, 0), classes, image)
    cv2.copyTo(colours, contour(classes).view(np.uint8), image)


def draw(image: Bytes, predicted: Bytes, truth: Bytes | None, palette: Bytes) -> Bytes:
    """Draw a prediction, and the annotation if there is one, over an image.

    The prediction is filled translucently with a solid contour, in the colour of its class. The annotation is a thin
    contour of black and white dashes: visible on any grey or colour, and distinguishable from the prediction without
    colour.

    Args:
        image: uint8 [H,W,3].
        predicted: class of each pixel, uint8 [H,W].
        truth: annotated class of each pixel, uint8 [H,W], 255 = unlabelled; None: not annotated.
        palette: colour of each class, uint8 [classes,3].

    Returns:
        uint8 [H,W,3].
    """
    out = image.copy()
    classes = predicted.astype(np.uint8, copy=False)
    box = find_box(classes > 0, margin=1)
    _paint_classes(box.cut_image(out), box.cut(classes), palette)
    if truth is not None:
        rows, columns = list_pixels(contour(truth.astype(np.uint8, copy=False))).T
        white = (columns + 2 * rows) // _DASH % 2 == 0  # stripes: a line through them is dashed in nearly any direction
        out[rows, columns] = 255 * white[:, None]
    return out


def draw_resized(image: Bytes, predicted: Bytes, truth: Bytes | None, palette: Bytes, size: tuple[int, int]) -> Bytes:
    """Return what `draw` does, at another height and width. The contours stay one pixel wide."""
    truth = None if truth is None else resize_mask(truth, size)
    return draw(resize_frame(image, size), resize_mask(predicted, size), truth, palette)


def with_prediction(image: Bytes, predicted: Bytes, classes: int) -> Bytes:
    """Return an image [H,W,3] with a predicted mask of any size drawn over it, in the usual colours of the classes."""
    height, width = image.shape[:2]
    return draw(image, resize_mask(predicted, (height, width)), None, palette(classes))


def resize_image(image: Bytes, size: tuple[int, int]) -> Bytes:
    """Return an image uint8 [H,W,3] at another size, bilinear (averaged when it shrinks)."""
    if image.shape[:2] != size and image.shape[0] <= size[0] and image.shape[1] <= size[1]:
        return np.asarray(cv2.resize(image, size[::-1]))  # several times as fast as Pillow, but it cannot average
    return _resized(image, size, Image.Resampling.BILINEAR)


def resize_frame(image: Bytes, size: tuple[int, int]) -> Bytes:
    """Return a frame of a video that is written, at another size. It shrinks faster than with `resize_image`.

    The frame is halved for as long as that fits, since interpolation between neighbours would then skip pixels.
    """
    while image.shape[0] >= 2 * size[0] and image.shape[1] >= 2 * size[1]:
        image = np.asarray(cv2.resize(image, None, fx=0.5, fy=0.5, interpolation=cv2.INTER_AREA))
    return image if image.shape[:2] == size else np.asarray(cv2.resize(image, size[::-1]))


def resize_mask(mask: Bytes, size: tuple[int, int]) -> Bytes:
    """Return a mask uint8 or bool [H,W] at another size, nearest neighbour."""
    return _resized(mask, size, Image.Resampling.NEAREST)


def _resized(array: Bytes, size: tuple[int, int], how: Image.Resampling) -> Bytes:
    if array.shape[:2] == size:
        return array
    return np.asarray(Image.fromarray(array).resize((size[1], size[0]), how))
