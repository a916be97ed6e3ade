"""The convex hull of a mask in PyTorch, with only fixed-size operations, so that a CUDA graph can replay it.

The true pixels of the mask are called "lit". In each row, the hull is the run of pixels between a left and a right
edge. The left edge depends only on the first lit pixel of every row, and the right edge only on the last.
"""

import torch
from torch import Tensor

_FAR = 1e5
"""A finite substitute for infinity: more pixels than any distance within a frame."""


def fill_convex_hull(is_lit: Tensor) -> Tensor:
    """Return the convex hull of each mask [N,1,1,H,W], as a mask of the same shape."""
    columns = torch.arange(is_lit.shape[-1], dtype=torch.float32, device=is_lit.device)
    # The right edge of the hull is the left edge for negated columns. Both are computed at once, along the axis C.
    signed_columns = torch.stack([columns, -columns]).view(2, 1, -1)
    first_lit = torch.where(is_lit, signed_columns, _FAR).amin(-1)  # [N,1,2,H]
    is_inside_edge = signed_columns >= _find_left_edge(first_lit)[..., None]
    return is_inside_edge.all(2, keepdim=True)


def _find_left_edge(first_lit: Tensor) -> Tensor:
    """Return the first column of the convex hull in each row, [...,H]; `_FAR` in rows outside the hull.

    A convex shape is the intersection of the half planes that its sides bound. So each row proposes one line that
    touches the lit pixels from the left, and in every row, the edge is the rightmost of all these lines.

    Args:
        first_lit: the column of the first lit pixel in each row, [...,H]; `_FAR` in rows that have none.
    """
    rows = torch.arange(first_lit.shape[-1], dtype=torch.float32, device=first_lit.device)
    has_pixels = first_lit < _FAR
    line_columns = _fit_tangent_lines(first_lit, has_pixels, rows)
    leftmost_lit = first_lit.amin(-1, keepdim=True)
    edge = torch.maximum(line_columns.amax(-2), leftmost_lit)

    top_row = torch.where(has_pixels, rows, _FAR).amin(-1, keepdim=True)
    bottom_row = torch.where(has_pixels, rows, -_FAR).amax(-1, keepdim=True)
    return torch.where((rows >= top_row) & (rows <= bottom_row), edge, _FAR)


def _fit_tangent_lines(first_lit: Tensor, has_pixels: Tensor, rows: Tensor) -> Tensor:
    """Return one line per row that has no lit pixel to its left, [...,H,H]: [i, j] is line i's column in row j.

    Line i has the least slope from the first lit pixel of row i to that of any later row. If that pixel is a corner of
    the hull, the line is therefore the side that begins there.
    """
    row_gaps = rows - rows[:, None]  # [i, j] is j - i
    target_columns = first_lit[..., None, :]
    is_target_lit = has_pixels[..., None, :]
    pair_slopes = (target_columns - first_lit[..., None]) / row_gaps
    slopes = torch.where((row_gaps > 0) & is_target_lit, pair_slopes, _FAR).amin(-1, keepdim=True)
    # Rows without pixels, and the last one with any, get a vertical line.
    slopes = torch.where((slopes < _FAR) & has_pixels[..., None], slopes, 0)

    # Move each line sideways until it just touches the lit pixels.
    column_shifts = slopes * row_gaps
    intercepts = torch.where(is_target_lit, target_columns - column_shifts, _FAR).amin(-1, keepdim=True)
    # As in OpenCV, the hull includes the pixels through which the line is drawn.
    half_thickness = 0.5 * slopes.abs().clamp(min=1)
    return intercepts - half_thickness + column_shifts
