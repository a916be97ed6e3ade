"""Interactive refinement: correct a predicted mask with clicks.

A click alone does not identify an object for SAM 2, so `refine` takes three steps:

1. It assigns each click to the nearest connected component of the mask, or to a new object.
2. It prompts SAM 2 once for each component, with its clicks, its bounding box and its innermost point.
3. It applies the clicks in their order. Each takes over SAM 2's prediction only in its own neighbourhood.

All masks are bool [H,W].
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from scipy import ndimage

from medvid_annotate.drawings import ObjectMark
from medvid_annotate.drawings.marks import Box
from medvid_core.arrays import Array
from medvid_core.data.cases import Point

_CLICK_REACH_FACTOR = 2
"""A click changes the mask up to this multiple of its distance from the outline."""
_NEW_OBJECT = 0
"""The component id of a click on an object that the mask lacks. No pixel of the mask has this id."""


class Click(NamedTuple):
    """A click on a pixel, and the id of the connected component that it corrects, or `_NEW_OBJECT`.

    A positive click adds pixels to the mask, and a negative one removes them.
    """

    column: int
    row: int
    is_positive: bool
    component_id: int


def refine(mark: ObjectMark, segment: Callable[[Sequence[ObjectMark]], Array]) -> Array:
    """Return a predicted mask with the user's clicks applied.

    Args:
        mark: the clicks, and the ``mask_to_correct``.
        segment: returns SAM 2's mask for each of N prompts, bool [N,H,W].
    """
    mask = np.array(mark.mask_to_correct, bool)
    components, _ = ndimage.label(mask, np.ones((3, 3)))
    clicks = _assign_clicks(mark, mask, components)

    clicks_by_component: dict[int, list[Click]] = {}
    for click in clicks:
        clicks_by_component.setdefault(click.component_id, []).append(click)
    prompts = [
        _build_prompt(mark.label, mask & (components == component_id), component_clicks)
        for component_id, component_clicks in clicks_by_component.items()
    ]
    prediction_by_component = dict(zip(clicks_by_component, segment(prompts), strict=True))

    for click in clicks:
        changed_pixels = _find_changed_pixels(mask, prediction_by_component[click.component_id], click)
        mask[changed_pixels] = click.is_positive
    return mask


def _assign_clicks(mark: ObjectMark, mask: Array, components: Array) -> list[Click]:
    """Return a mark's clicks, each with the component that it corrects. ``components`` has the id of each pixel."""
    height, width = mask.shape
    distance_to_mask, (nearest_rows, nearest_columns) = ndimage.distance_transform_edt(~mask, return_indices=True)
    areas = np.bincount(components.ravel())
    clicks = []
    for (x, y), is_positive in zip(mark.points, mark.positive, strict=True):
        row = int(np.clip(round(y), 0, height - 1))
        column = int(np.clip(round(x), 0, width - 1))
        nearest_id = int(components[nearest_rows[row, column], nearest_columns[row, column]])
        component_width = np.sqrt(areas[nearest_id])
        is_new_object = is_positive and distance_to_mask[row, column] > component_width
        clicks.append(Click(column, row, is_positive, _NEW_OBJECT if is_new_object else nearest_id))
    return clicks


def _build_prompt(label: int, component: Array, clicks: Sequence[Click]) -> ObjectMark:
    """Return a prompt of the clicks, plus the box and the innermost point of the component that they correct."""
    points: tuple[Point, ...] = tuple((click.column, click.row) for click in clicks)
    positive = tuple(click.is_positive for click in clicks)
    is_new_object = not component.any()
    if is_new_object:
        return ObjectMark(label, points=points, positive=positive)
    innermost = _find_innermost_point(component, clicks)
    return ObjectMark(label, box=_find_box(component, clicks), points=(innermost, *points), positive=(True, *positive))


def _find_box(component: Array, clicks: Sequence[Click]) -> Box:
    """Return the bounding box of a component and its positive clicks."""
    pixels = component.copy()
    for click in clicks:
        if click.is_positive:
            pixels[click.row, click.column] = True
    rows, columns = np.nonzero(pixels)
    return float(columns.min()), float(rows.min()), float(columns.max()), float(rows.max())


def _find_innermost_point(component: Array, clicks: Sequence[Click]) -> Point:
    """Return the (x, y) in a component that is farthest from its outline and from the negative clicks."""
    # The padding makes the edge of the frame count as outline.
    clearance = ndimage.distance_transform_edt(np.pad(component, 1))[1:-1, 1:-1]
    for click in clicks:
        if not click.is_positive:
            clearance = np.minimum(clearance, _measure_distances(click, component.shape) / 2)
    row, column = np.unravel_index(clearance.argmax(), clearance.shape)
    return float(column), float(row)


def _find_changed_pixels(mask: Array, predicted: Array, click: Click) -> Array:
    """Return the pixels that a click adds to a mask, or removes from it, given SAM 2's prediction."""
    can_change = mask != click.is_positive  # the background for a positive click, the foreground for a negative one
    changed_pixels = _select_clicked_component(can_change & _find_reach(can_change, predicted, click), click)
    if click.is_positive:
        return changed_pixels
    # A negative click that would remove more than half of a component removes all of it, so that no rim is left.
    clicked_component = _select_clicked_component(mask, click)
    removes_most = 2 * changed_pixels.sum() > clicked_component.sum()
    return clicked_component if removes_most else changed_pixels


def _find_reach(can_change: Array, predicted: Array, click: Click) -> Array:
    """Return the pixels that a click may affect.

    ================================  ========================  ===============================================
    at the click, SAM 2's prediction  new object                existing component
    ================================  ========================  ===============================================
    agrees with it                    the whole prediction      the pixels near the click where SAM 2 agrees
    contradicts it                    a disc of radius 1        a disc that just reaches the mask's outline
    ================================  ========================  ===============================================
    """
    distances = _measure_distances(click, can_change.shape)
    distance_to_outline = distances[~can_change].min(initial=max(can_change.shape))
    is_new_object = click.component_id == _NEW_OBJECT
    agrees: Array = predicted == click.is_positive
    if not agrees[click.row, click.column]:
        radius = 1 if is_new_object else distance_to_outline + 1
        return distances <= radius
    if is_new_object:
        return agrees
    is_near: Array = distances <= _CLICK_REACH_FACTOR * distance_to_outline + 1
    return agrees & is_near


def _measure_distances(click: Click, shape: tuple[int, ...]) -> Array:
    """Return the distance of each pixel from a click, [H,W]."""
    rows, columns = np.indices(shape)
    distances: Array = np.hypot(rows - click.row, columns - click.column)
    return distances


def _select_clicked_component(pixels: Array, click: Click) -> Array:
    """Return the connected component of some pixels that lies under a click; it is empty if there is none."""
    components, _ = ndimage.label(pixels)
    component: Array = pixels & (components == components[click.row, click.column])
    return component
