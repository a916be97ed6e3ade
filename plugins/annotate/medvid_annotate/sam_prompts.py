"""Convert the manual annotation of an object (an `ObjectMark`) to prompts for SAM 2."""

import numpy as np
import torch
from scipy import ndimage

from medvid_annotate.drawings import ObjectMark
from medvid_core.arrays import Array

SamPrompt = dict[str, torch.Tensor]
"""Either ``mask`` [H,W], or one or both of ``box`` [4] and ``points`` [K,2] with their ``labels`` [K] (1 is inside)."""
_MIN_COMPONENT_FRACTION = 0.05
"""A connected component of a mask is tracked separately unless it is smaller than this fraction of the largest."""
_MAX_COMPONENTS = 8


def build_prompts(mark: ObjectMark) -> list[SamPrompt]:
    """Return a prompt for each object of a mark.

    A mask is split into its connected components, because SAM 2 loses parts of an object that lie far apart. A mask
    with an instance id is not split, since the user has said that it is one object.
    """
    if mark.mask is None:
        return [build_box_and_click_prompt(mark)]
    if mark.has_instance_id or not mark.mask.any():
        return [{"mask": torch.tensor(mark.mask)}]
    return [{"mask": torch.tensor(component)} for component in _split_into_components(mark.mask)]


def build_box_and_click_prompt(mark: ObjectMark) -> SamPrompt:
    """Return the prompt for a mark that has no mask."""
    prompt: SamPrompt = {}
    if mark.points:
        prompt["points"] = torch.tensor(mark.points).float()
        prompt["labels"] = torch.tensor(mark.positive).long()
    if mark.box:
        prompt["box"] = torch.tensor(mark.box).float()
    return prompt


def _split_into_components(mask: Array) -> list[Array]:
    """Return a mask for each large connected component. Each small component joins the nearest large one."""
    components, num_components = ndimage.label(mask, np.ones((3, 3)))
    areas = np.bincount(components.ravel())[1:]  # the component with id n is at index n - 1
    min_area = _MIN_COMPONENT_FRACTION * areas.max()
    largest_first = np.argsort(-areas, kind="stable")[:_MAX_COMPONENTS]
    large_ids = [index + 1 for index in largest_first if areas[index] >= min_area]
    has_small_components = len(large_ids) < num_components
    if has_small_components:
        is_large = np.isin(components, large_ids)
        nearest_large_pixel = ndimage.distance_transform_edt(~is_large, return_distances=False, return_indices=True)
        components = np.where(mask, components[tuple(nearest_large_pixel)], 0)
    return [components == component_id for component_id in large_ids]
