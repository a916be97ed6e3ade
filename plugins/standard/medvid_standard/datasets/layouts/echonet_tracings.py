"""The geometry of EchoNet-Dynamic's tracings of the left ventricle.

A *tracing* is a sequence of lines: first the long axis, then the *chords*, which cross the ventricle at intervals along
that axis. The ends of the chords form the outline. Coordinates are (x, y) in pixels, and sizes are (height, width).
"""

import itertools
from collections.abc import Sequence

import numpy as np

from medvid_core.arrays import Array
from medvid_core.errors import DataError

Line = tuple[float, float, float, float]
"""The long axis or a chord: x1, y1, x2, y2."""
TracedFrames = tuple[tuple[int, tuple[Line, ...]], ...]
"""The (frame index, tracing) pairs of a video, in the order of the table."""

MIN_TRACING_LINES = 3  # the long axis and two chords: four corners
_PUBLISHED_SIZE = (112, 112)


def choose_tracing(lines: Sequence[Line]) -> tuple[Line, ...]:
    """Return the longest tracing among the lines of a frame; of equally long ones, the first.

    A frame that was traced twice has the lines: axis, chord, chord, …, axis, chord, chord, …. Chords run across the
    long axis, so a line that runs along it begins the next tracing.
    """
    starts, ends = _split_ends(lines)
    directions = ends - starts
    long_axis = directions[0]
    runs_along_axis = np.abs(directions @ long_axis) > 0.5 * (long_axis @ long_axis)  # covers over half of the axis
    later_axes = [index for index in range(MIN_TRACING_LINES, len(lines)) if runs_along_axis[index]]
    tracings = [tuple(lines[first:stop]) for first, stop in itertools.pairwise([0, *later_axes, len(lines)])]
    return max(tracings, key=len)


def _split_ends(lines: Sequence[Line]) -> tuple[Array, Array]:
    """Return the first and the second end of each line, both [N,2]."""
    coordinates = np.array(lines)
    return coordinates[:, :2], coordinates[:, 2:]


def infer_traced_size(
    traces: TracedFrames, table_size: tuple[float, float] | None, video_size: tuple[int, int]
) -> tuple[float, float]:
    """Return the size at which a video was traced: the size in the table, or that of the video.

    Resized copies of the data set may or may not have updated tables. The coordinates decide: a ventricle lies within
    its image, and extends beyond the upper left quarter.

    Raises:
        DataError: if the coordinates fit neither size.
    """
    expected_size = table_size or _PUBLISHED_SIZE
    if expected_size == video_size == _PUBLISHED_SIZE:
        return video_size
    points = np.concatenate([np.reshape(lines, (-1, 2)) for _, lines in traces])
    max_x, max_y = points.max(axis=0)
    extent = np.array([max_y, max_x])
    if _fits_size(extent, expected_size):
        return expected_size
    if _fits_size(extent, video_size):
        return video_size
    table_gives_other_size = table_size not in (None, video_size)
    if not table_gives_other_size and not _fits_size(extent, _PUBLISHED_SIZE):
        return video_size  # nothing suggests another size
    height, width = video_size
    raise DataError(
        f"its tracings reach to row {max_y:.0f} and column {max_x:.0f}, which fits neither the video's size, "
        f"{height}x{width}, nor FrameHeight and FrameWidth: set these to the size that was traced (112 as published)"
    )


def _fits_size(extent: Array, size: tuple[float, float]) -> bool:
    """Return whether the largest (y, x) of a tracing lies beyond the middle of an image, and at most 10% outside."""
    return bool(0.5 < (extent / size).max() < 1.1)


def scale_tracings(traces: TracedFrames, from_size: tuple[float, float], to_size: tuple[int, int]) -> TracedFrames:
    """Return the tracings for a resized image. Coordinates refer to pixel centres."""
    y_scale = to_size[0] / from_size[0]
    x_scale = to_size[1] / from_size[1]
    factors = np.array([x_scale, y_scale, x_scale, y_scale])
    scaled_traces = []
    for frame, lines in traces:
        scaled = (np.array(lines) + 0.5) * factors - 0.5
        scaled_lines = tuple((x1, y1, x2, y2) for x1, y1, x2, y2 in scaled.tolist())
        scaled_traces.append((frame, scaled_lines))
    return tuple(scaled_traces)


def find_phase_frames(traces: TracedFrames) -> dict[str, str]:
    """Return the frames of end diastole and end systole: those with the largest and the smallest tracing."""
    if len(traces) < 2:
        return {}
    area_by_frame = {frame: _measure_area(lines) for frame, lines in traces}
    frames_by_area = sorted(area_by_frame, key=area_by_frame.__getitem__)
    return {"ed_frame": str(frames_by_area[-1]), "es_frame": str(frames_by_area[0])}


def _measure_area(lines: Sequence[Line]) -> float:
    """Return the area of a tracing in pixels, by the trapezoidal rule over its chords."""
    axis_x1, axis_y1, axis_x2, axis_y2 = lines[0]
    axis_direction = np.array([axis_x2 - axis_x1, axis_y2 - axis_y1])
    axis_length = np.hypot(*axis_direction) or 1
    starts, ends = _split_ends(lines[1:])
    widths = np.hypot(*(ends - starts).T)
    midpoints = (starts + ends) / 2
    positions = midpoints @ axis_direction / axis_length  # of the chords, along the long axis

    order = positions.argsort()
    gaps = np.diff(positions[order])
    sorted_widths = widths[order]
    return float(gaps @ (sorted_widths[1:] + sorted_widths[:-1]) / 2)


def rasterise_tracing(lines: Sequence[Line], size: tuple[int, int]) -> Array:
    """Rasterise one tracing exactly as EchoNet-Dynamic does: uint8 [H,W].

    The corners of the polygon are the left ends of the chords, going down, then their right ends, going up. They are
    rounded to pixels (half to even). A pixel is inside by the even-odd rule, or if the outline passes exactly through
    its centre, as in scikit-image's ``draw.polygon``.
    """
    chords = np.rint(np.asarray(lines, np.float64)[1:]).astype(np.int64)
    left_x, left_y, right_x, right_y = chords.T
    x = np.concatenate([left_x, right_x[::-1]])
    y = np.concatenate([left_y, right_y[::-1]])
    mask = np.zeros(size, np.uint8)
    top = max(0, int(y.min()))
    left = max(0, int(x.min()))
    bottom = min(size[0], int(y.max()) + 1)
    right = min(size[1], int(x.max()) + 1)
    if top < bottom and left < right:
        py, px = np.mgrid[top:bottom, left:right]
        mask[top:bottom, left:right] = _is_inside_polygon(px[..., None], py[..., None], x, y)
    return mask


def _is_inside_polygon(px: Array, py: Array, x: Array, y: Array) -> Array:
    """Return whether points [...,1] are in or on a polygon with vertices [N]. Integer arithmetic makes this exact."""
    next_x = np.roll(x, -1)  # each edge runs from (x, y) to (next_x, next_y)
    next_y = np.roll(y, -1)
    side = (next_x - x) * (py - y) - (next_y - y) * (px - x)  # a cross product: 0 on the line through the edge
    is_within_x = (np.minimum(x, next_x) <= px) & (px <= np.maximum(x, next_x))
    is_within_y = (np.minimum(y, next_y) <= py) & (py <= np.maximum(y, next_y))
    is_on_edge = (side == 0) & is_within_x & is_within_y

    # A point is inside if a ray from it to the right crosses an odd number of edges.
    edge_spans_row = (y > py) != (next_y > py)
    edge_is_to_the_right = ((side > 0) == (next_y > y)) & (side != 0)
    num_crossings = (edge_spans_row & edge_is_to_the_right).sum(-1)
    return np.asarray(is_on_edge.any(-1) | (num_crossings % 2 == 1))
