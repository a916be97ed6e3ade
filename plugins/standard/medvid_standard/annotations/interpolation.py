"""The shapes between two keyframes, for files that hold the keyframes alone."""

from __future__ import annotations

from dataclasses import astuple

import numpy as np
from numpy.typing import NDArray

from medvid_standard.annotations.shapes import Box, Clicks, Ellipse, Geometry, Polygon


def between(one: Geometry, other: Geometry, share: float) -> Geometry | None:
    """Return the shape at a share of the way, from 0 to 1, as CVAT moves it; None for masks, which it does not.

    Boxes, ellipses and single clicks move linearly, and turn the shorter way. Several clicks stay where they are.
    """
    if isinstance(one, Polygon) and isinstance(other, Polygon):
        return _polygon(one, other, share)
    if isinstance(one, Box | Ellipse) and isinstance(other, type(one)):
        a, b, c, d = (
            start + (end - start) * share for start, end in zip(astuple(one)[:4], astuple(other), strict=False)
        )
        turn = (other.degrees - one.degrees + 180) % 360 - 180
        return type(one)(a, b, c, d, (one.degrees + turn * share) % 360)
    if isinstance(one, Clicks) and isinstance(other, Clicks):
        if len(one.inside) != 1 or len(other.inside) != 1:
            return one
        (x, y), (to_x, to_y) = one.inside[0], other.inside[0]
        return Clicks(((x + (to_x - x) * share, y + (to_y - y) * share),))
    return None


def _polygon(one: Polygon, other: Polygon, share: float) -> Polygon:
    """Move each corner towards the corner of the other outline that lies nearest by the share of the perimeter.

    CVAT then merges corners that lie close together; they are kept here.
    """
    start, end = (np.array((*each.points, each.points[0])) for each in (one, other))
    apart = np.abs(_along(start)[:, None] - _along(end))
    partners = apart.argmin(1)
    left_over = np.setdiff1d(np.arange(len(end)), partners)
    pairs = sorted([*enumerate(partners.tolist()), *zip(apart.argmin(0)[left_over], left_over, strict=True)])
    ours, theirs = np.array(pairs[:-1]).T  # the last pair closes the outline
    return Polygon(tuple(map(tuple, (start[ours] + (end[theirs] - start[ours]) * share).tolist())))


def _along(points: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the share of a line's length that lies before each of its points [N,2]."""
    lengths = np.concatenate([[0.0], np.hypot(*np.diff(points, axis=0).T).cumsum()])
    shares: NDArray[np.float64] = lengths / (lengths[-1] or 1.0)
    return shares
