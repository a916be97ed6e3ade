"""Run-length encoding of the masks that the page exchanges, and rasterisation of brush strokes."""

from collections.abc import Sequence
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from medvid_core.errors import DataError

Pixels = NDArray[np.bool_]


def to_runs(mask: Pixels) -> list[int]:
    """Return the lengths of the runs of a mask [H,W] along its rows, alternating between background and foreground.

    The first run is background, and may be empty: 0 0 1 1 1 0 gives [2, 3, 1], and 1 1 0 gives [0, 2, 1].
    """
    changes = np.flatnonzero(np.diff(mask.ravel(), prepend=False))
    return [int(length) for length in np.diff([0, *changes, mask.size])]


def from_runs(runs: Sequence[int], size: tuple[int, int]) -> Pixels:
    """Return the mask [H,W] of `to_runs`; without any run, it is empty.

    Raises:
        DataError: the runs do not fill the frame.
    """
    if not runs:
        return np.zeros(size, bool)
    if min(runs) < 0 or sum(runs) != size[0] * size[1]:
        raise DataError("The mask on the page does not fit this video. Reload the page.")
    return np.repeat(np.arange(len(runs)) % 2 == 1, runs).reshape(size)


def rasterise_stroke(
    path: Sequence[tuple[float, float]], radius: float, size: tuple[int, int], aspect: float
) -> Pixels:
    """Return the pixels [H,W] of a brush stroke: those whose centres it covers, and those under the path's points.

    The brush is round on the screen, also if the pixels are not square.

    Args:
        path: x and y in pixels, from the top left corner of the frame. They may lie outside it.
        radius: in heights of a pixel.
        size: height and width of the frame.
        aspect: width over height of a pixel.
    """
    covered = np.zeros(size, bool)
    xs = (np.arange(size[1]) + 0.5) * aspect
    ys = np.arange(size[0]) + 0.5
    for (x0, y0), (x1, y1) in pairwise((x * aspect, y) for x, y in (path[0], *path)):
        columns = slice(*np.searchsorted(xs, [min(x0, x1) - radius - 1, max(x0, x1) + radius + 1]))
        rows = slice(*np.searchsorted(ys, [min(y0, y1) - radius - 1, max(y0, y1) + radius + 1]))
        x = xs[None, columns] - x0
        y = ys[rows, None] - y0
        dx = x1 - x0
        dy = y1 - y0
        along = np.clip((x * dx + y * dy) / (dx**2 + dy**2 or 1), 0, 1)  # the nearest point of the line segment
        covered[rows, columns] |= np.hypot(x - along * dx, y - along * dy) <= radius
    for u, v in path:  # the thinnest brush may miss every centre
        if 0 <= u < size[1] and 0 <= v < size[0]:
            covered[int(v), int(u)] = True
    return covered
