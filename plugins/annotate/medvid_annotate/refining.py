"""Interactive refinement: correct a predicted mask with clicks.

A click alone does not identify an object for SAM 2. So the prompt also includes the bounding box and the innermost
point of the mask's nearest connected component. Of SAM 2's prediction, only the changes near a click are used.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from scipy import ndimage

from medvid_annotate.drawings import ObjectMark
from medvid_core.arrays import Array
from medvid_core.data.cases import Point

_CLICK_REACH_FACTOR = 2
"""A click changes the mask up to this multiple of its distance from the outline."""


class Click(NamedTuple):
    """A click on a pixel. One inside the object adds pixels to its mask, and one outside removes them."""

    column: int
    row: int
    is_inside: bool


def refine(mark: ObjectMark, segment: Callable[[Sequence[ObjectMark]], Array]) -> Array:
    """Return the mask [H,W] that a mark corrects, with its clicks applied.

    Args:
        mark: it has clicks, and the mask that it ``corrects``.
        segment: returns SAM 2's mask for each of the given prompts, bool [N,H,W].
    """
    mask = np.array(mark.corrects, bool)
    components, _ = ndimage.label(mask, np.ones((3, 3)))
    distances, nearest = ndimage.distance_transform_edt(~mask, return_indices=True)
    areas = np.bincount(components.ravel())
    clicks: list[tuple[int, Click]] = []  # each with its component; 0 stands for an object that the mask lacks
    height, width = mask.shape
    for (x, y), is_inside in zip(mark.points, mark.positive, strict=True):
        row = int(np.clip(round(y), 0, height - 1))
        column = int(np.clip(round(x), 0, width - 1))
        component = int(components[tuple(nearest[:, row, column])])
        # A positive click that is farther from the nearest component than that is wide marks a new object.
        is_new_object = is_inside and distances[row, column] > np.sqrt(areas[component])
        clicks.append((0 if is_new_object else component, Click(column, row, is_inside)))
    groups: dict[int, list[Click]] = {}
    for component, click in clicks:
        groups.setdefault(component, []).append(click)
    prompts = [
        _build_prompt(mark.label, (components == component) & mask, group) for component, group in groups.items()
    ]
    predictions = dict(zip(groups, segment(prompts), strict=True))
    for component, click in clicks:
        mask[_find_change(mask, predictions[component], click, is_new_object=not component)] = click.is_inside
    return mask


def _find_change(mask: Array, predicted: Array, click: Click, is_new_object: bool) -> Array:
    """Return the pixels that a click adds to a mask, or removes from it, given SAM 2's prediction.

    If the prediction contradicts the click, the change is a disc that reaches the outline.
    """
    column, row, is_inside = click
    needs_change = mask != is_inside
    rows, columns = np.indices(mask.shape)
    distance = np.hypot(rows - row, columns - column)
    outline_distance = distance[~needs_change].min(initial=max(mask.shape))
    if predicted[row, column] == is_inside:
        allowed = (predicted == is_inside) & (is_new_object | (distance <= _CLICK_REACH_FACTOR * outline_distance + 1))
    else:
        allowed = distance <= (1 if is_new_object else outline_distance + 1)
    change = _select_component(needs_change & allowed, column, row)
    clicked_component = _select_component(mask, column, row)
    # A negative click that would remove more than half of a component removes all of it, so that no rim is left.
    if not is_inside and 2 * change.sum() > clicked_component.sum():
        return clicked_component
    return change


def _select_component(pixels: Array, column: int, row: int) -> Array:
    components, _ = ndimage.label(pixels)
    component: Array = pixels & (components == components[row, column])
    return component


def _build_prompt(label: int, component: Array, clicks: Sequence[Click]) -> ObjectMark:
    """Return a prompt of the clicks, plus the box and the innermost point of the component that they correct."""
    points: list[Point] = [(column, row) for column, row, _ in clicks]
    positive = [is_inside for _, _, is_inside in clicks]
    if not component.any():
        return ObjectMark(label, points=tuple(points), positive=tuple(positive))
    rows, columns = np.meshgrid(*map(np.arange, component.shape), indexing="ij")
    depth = ndimage.distance_transform_edt(np.pad(component, 1))[1:-1, 1:-1]
    boxed = component.copy()
    # The box grows to include the positive clicks, and the innermost point keeps away from the negative ones.
    for column, row, is_inside in clicks:
        boxed[row, column] |= is_inside
        if not is_inside:
            depth = np.minimum(depth, np.hypot(columns - column, rows - row) / 2)
    innermost = float(columns.flat[depth.argmax()]), float(rows.flat[depth.argmax()])
    box = (
        float(columns[boxed].min()),
        float(rows[boxed].min()),
        float(columns[boxed].max()),
        float(rows[boxed].max()),
    )
    return ObjectMark(label, box=box, points=(innermost, *points), positive=(True, *positive))
