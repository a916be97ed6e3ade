"""Annotation shapes (polygon, box, ellipse, mask, clicks), their rasterisation, and their interpolation.

Coordinates are in pixels, x to the right and y down, with (0, 0) at the top left *corner* of the image, as in CVAT
and COCO: the first pixel has its centre at (0.5, 0.5). A shape covers the pixels whose centres lie inside it. A centre
on a left or top edge is inside and one on a right or bottom edge is not, so shapes that share an edge share no pixel.
OpenCV and Pillow also fill every pixel that the outline touches, which makes objects half a pixel larger all round.
"""

import math
from collections.abc import Sequence
from dataclasses import KW_ONLY, astuple, dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

Point = tuple[float, float]
"""x and y."""
Size = tuple[int, int]
"""Height and width."""
BinaryMask = NDArray[np.bool_]
Origin = Literal["drawn", "interpolated", "model"]
"""Who made a shape: a person, the tool between two keyframes of a person, or a model."""


@dataclass(frozen=True, init=False)
class Polygon:
    """A closed outline through some points. Where it crosses itself, the even-odd rule applies.

    Attributes:
        packed: its points as little-endian float64, which take a seventh of the memory of tuples.
    """

    packed: bytes

    def __init__(self, points: Sequence[Point]) -> None:
        object.__setattr__(self, "packed", np.asarray(points, "<f8").tobytes())

    @property
    def points(self) -> tuple[Point, ...]:
        """Its corners."""
        return tuple(map(tuple, np.frombuffer(self.packed, "<f8").reshape(-1, 2).tolist()))

    def rasterise(self, size: Size) -> BinaryMask:
        """Rasterise it to [H,W] by scanlines: mark where each edge crosses each row, and fill between crossings."""
        height, width = size
        edge_starts = np.frombuffer(self.packed, "<f8").reshape(-1, 2) - 0.5  # pixel centres become whole numbers
        edge_ends = np.roll(edge_starts, -1, axis=0)
        runs_downwards = edge_starts[:, 1:] <= edge_ends[:, 1:]
        upper_ends = np.where(runs_downwards, edge_starts, edge_ends)
        lower_ends = np.where(runs_downwards, edge_ends, edge_starts)

        # List the crossings, each an edge and a row. An edge crosses the rows from its first row to before its stop.
        first_rows = np.ceil(upper_ends[:, 1]).clip(0, height).astype(np.intp)
        stop_rows = np.ceil(lower_ends[:, 1]).clip(0, height).astype(np.intp)
        rows_per_edge = stop_rows - first_rows
        edge_indices = np.repeat(np.arange(len(edge_starts)), rows_per_edge)
        first_crossing_of_edge = np.cumsum(rows_per_edge) - rows_per_edge
        steps_along_edge = np.arange(len(edge_indices)) - first_crossing_of_edge[edge_indices]
        rows = first_rows[edge_indices] + steps_along_edge

        # Find the first pixel to the right of each crossing.
        x, y = upper_ends[edge_indices].T
        dx, dy = (lower_ends - upper_ends)[edge_indices].T
        columns = np.ceil(x + (rows - y) * dx / dy).clip(0, width).astype(np.intp)

        # Even-odd rule: along a row, each crossing switches between outside and inside.
        switches = np.zeros((height, width + 1), bool)
        np.logical_xor.at(switches, (rows, columns), True)
        return np.logical_xor.accumulate(switches, axis=1)[:, :width]


@dataclass(frozen=True)
class RotatedBox:
    """A bounding box, rotated clockwise about its centre by ``degrees``. It locates an object, and is no mask."""

    left: float
    top: float
    right: float
    bottom: float
    degrees: float = 0.0

    @property
    def corners(self) -> tuple[Point, ...]:
        """Its four corners, after rotation."""
        x = (self.left + self.right) / 2
        y = (self.top + self.bottom) / 2
        cos = math.cos(math.radians(self.degrees))
        sin = math.sin(math.radians(self.degrees))
        half_width = self.right - x
        half_height = self.bottom - y
        offsets = (
            (-half_width, -half_height),
            (half_width, -half_height),
            (half_width, half_height),
            (-half_width, half_height),
        )
        return tuple((x + dx * cos - dy * sin, y + dx * sin + dy * cos) for dx, dy in offsets)

    def upright(self) -> RotatedBox:
        """Return its axis-aligned bounding box."""
        xs, ys = zip(*self.corners, strict=True)
        return RotatedBox(min(xs), min(ys), max(xs), max(ys)) if self.degrees else self

    def rasterise(self, size: Size) -> BinaryMask:
        """Return the pixels [H,W] that it covers."""
        return Polygon(self.corners).rasterise(size)


@dataclass(frozen=True)
class Ellipse:
    """An ellipse around (x, y), rotated clockwise by ``degrees``."""

    x: float
    y: float
    radius_x: float
    radius_y: float
    degrees: float = 0.0

    def rasterise(self, size: Size) -> BinaryMask:
        """Return the pixels [H,W] that it covers."""
        cos = math.cos(math.radians(self.degrees))
        sin = math.sin(math.radians(self.degrees))
        height, width = size
        dy = np.arange(height)[:, None] + 0.5 - self.y
        dx = np.arange(width) + 0.5 - self.x
        # (u / radius_x)² + (v / radius_y)² < 1 in the ellipse's own axes, multiplied out since a radius may be 0.
        scaled_u = (dx * cos + dy * sin) * self.radius_y
        scaled_v = (dy * cos - dx * sin) * self.radius_x
        inside: BinaryMask = scaled_u**2 + scaled_v**2 < (self.radius_x * self.radius_y) ** 2
        return inside


@dataclass(frozen=True)
class RunLengthMask:
    """A binary mask, run-length encoded within its bounding box.

    Attributes:
        top: the first row of the rectangle.
        left: its first column.
        height: its number of rows.
        width: its number of columns.
        runs: little-endian uint32: how many pixels are off, on, off, …, row by row; they add up to the rectangle.
    """

    top: int
    left: int
    height: int
    width: int
    runs: bytes

    @classmethod
    def from_pixels(cls, pixels: BinaryMask) -> RunLengthMask:
        """Encode a boolean array [H,W]."""
        rows = np.flatnonzero(pixels.any(1))
        columns = np.flatnonzero(pixels.any(0))
        if not len(rows):
            return cls(top=0, left=0, height=0, width=0, runs=b"")
        cropped = pixels[rows[0] : rows[-1] + 1, columns[0] : columns[-1] + 1].astype(bool)
        run_boundaries = np.flatnonzero(np.diff(cropped.ravel(), prepend=False))
        runs = np.diff(run_boundaries, prepend=0, append=cropped.size).astype("<u4")
        height, width = cropped.shape
        return cls(top=int(rows[0]), left=int(columns[0]), height=height, width=width, runs=runs.tobytes())

    def rasterise(self, size: Size) -> BinaryMask:
        """Return the pixels [H,W] that it covers; what lies outside the image is cut off."""
        runs = np.frombuffer(self.runs, "<u4")
        is_foreground_run = np.arange(len(runs)) % 2 == 1
        decoded = np.repeat(is_foreground_run, runs).reshape(self.height, self.width)

        # Paste it into the image. Its rectangle may extend past any edge.
        top = max(self.top, 0)
        left = max(self.left, 0)
        bottom = max(self.top + self.height, 0)
        right = max(self.left + self.width, 0)
        canvas = np.zeros(size, bool)
        window = canvas[top:bottom, left:right]
        window_height, window_width = window.shape
        visible = decoded[top - self.top :, left - self.left :]
        window[:] = visible[:window_height, :window_width]
        return canvas


@dataclass(frozen=True)
class Clicks:
    """Positive (``inside``) and negative (``outside``) clicks on an object. They are no mask."""

    inside: tuple[Point, ...] = ()
    outside: tuple[Point, ...] = ()

    def rasterise(self, size: Size) -> BinaryMask:
        """Return the pixels [H,W] that it covers: none."""
        return np.zeros(size, bool)


Geometry = Polygon | RotatedBox | Ellipse | RunLengthMask | Clicks


@dataclass(frozen=True)
class Shape:
    """One annotated object on one frame.

    Attributes:
        label: the name of its class.
        geometry: the region or points that it marks.
        track: the id of the object, the same on all frames; empty if the file has none.
        origin: who made it.
        order: its z-order in the file, such as CVAT's ``z_order``; higher is nearer to the front.
    """

    label: str
    geometry: Geometry
    _: KW_ONLY
    track: str = ""
    origin: Origin = "drawn"
    order: int = 0

    @property
    def area(self) -> float:
        """About how many pixels its outline encloses; 0 for boxes and clicks."""
        match self.geometry:
            case Polygon(packed=packed):
                x, y = np.frombuffer(packed, "<f8").reshape(-1, 2).T
                return abs(float(x @ np.roll(y, 1) - y @ np.roll(x, 1))) / 2  # the shoelace formula
            case Ellipse(radius_x=radius_x, radius_y=radius_y):
                return math.pi * abs(radius_x * radius_y)
            case RunLengthMask(runs=runs):
                return float(np.frombuffer(runs, "<u4")[1::2].sum())
        return 0.0

    @property
    def is_outline(self) -> bool:
        """Whether it defines the pixels of the object, which boxes and clicks do not."""
        return not isinstance(self.geometry, RotatedBox | Clicks)


def interpolate_geometry(start: Geometry, end: Geometry, fraction: float) -> Geometry | None:
    """Interpolate between two keyframes as CVAT does, with ``fraction`` from 0 to 1; None for masks, as in CVAT.

    Boxes, ellipses and single clicks move linearly, and rotate the shorter way. Several clicks stay where they are.
    """
    if isinstance(start, Polygon) and isinstance(end, Polygon):
        return _interpolate_polygon(start, end, fraction)
    if isinstance(start, RotatedBox | Ellipse) and isinstance(end, type(start)):
        *start_coordinates, start_degrees = astuple(start)
        *end_coordinates, end_degrees = astuple(end)
        coordinate_pairs = zip(start_coordinates, end_coordinates, strict=True)
        coordinates = [first + (last - first) * fraction for first, last in coordinate_pairs]
        shortest_rotation = (end_degrees - start_degrees + 180) % 360 - 180
        coordinates.append((start_degrees + shortest_rotation * fraction) % 360)
        return type(start)(*coordinates)
    if isinstance(start, Clicks) and isinstance(end, Clicks):
        if len(start.inside) != 1 or len(end.inside) != 1:
            return start
        x, y = start.inside[0]
        end_x, end_y = end.inside[0]
        return Clicks(((x + (end_x - x) * fraction, y + (end_y - y) * fraction),))
    return None


def _interpolate_polygon(start: Polygon, end: Polygon, fraction: float) -> Polygon:
    """Move each vertex towards the vertex of the other polygon at the nearest fraction of the perimeter.

    CVAT then merges vertices that lie close together; they are kept here.
    """
    start_points = np.array((*start.points, start.points[0]))  # closed: the first vertex is also the last
    end_points = np.array((*end.points, end.points[0]))
    distances = np.abs(_arc_length_fractions(start_points)[:, None] - _arc_length_fractions(end_points))

    # Pair each start vertex with its nearest end vertex, and each remaining end vertex with its nearest start vertex.
    nearest_ends = distances.argmin(axis=1)
    nearest_starts = distances.argmin(axis=0)
    unpaired_ends = np.setdiff1d(np.arange(len(end_points)), nearest_ends)
    extra_pairs = zip(nearest_starts[unpaired_ends], unpaired_ends, strict=True)
    pairs = sorted([*enumerate(nearest_ends.tolist()), *extra_pairs])

    start_indices, end_indices = np.array(pairs[:-1]).T  # the last pair closes the outline
    points = start_points[start_indices] + (end_points[end_indices] - start_points[start_indices]) * fraction
    return Polygon(tuple(map(tuple, points.tolist())))


def _arc_length_fractions(points: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return the fraction of a polyline's length that lies before each of its points [N,2]."""
    lengths = np.concatenate([[0.0], np.hypot(*np.diff(points, axis=0).T).cumsum()])
    fractions: NDArray[np.float64] = lengths / (lengths[-1] or 1.0)
    return fractions
