"""Prompts for SAM 2: derive them from a clip's annotation, and reject those that SAM 2 cannot take."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from scipy.ndimage import distance_transform_edt
from torch import Tensor

from medvid_core.data.cases import UNLABELLED, Batch
from medvid_core.errors import DataError
from medvid_medivista_sam.network.prompting import Prompt, describe_prompt


def reject_mixed_prompts(prompts: Sequence[Prompt]) -> None:
    """Raise a `DataError` if a prompt has both a mask and points or a box."""
    for prompt in prompts:
        has_points_or_box = any(prompt.get(key) is not None for key in ("points", "labels", "box"))
        if prompt.get("mask") is not None and has_points_or_box:
            raise DataError(
                f"{describe_prompt(prompt)}: SAM 2 takes a mask by itself, without points and box. Leave out either."
            )


def get_annotated_masks(batch: Batch, clip_index: int, frames: Sequence[int]) -> dict[int, Tensor]:
    """Return the masks [H,W] of those of a clip's frames that have at least one annotated pixel, by frame index."""
    if "mask_labelled" in batch:
        is_labelled = batch["mask_labelled"][clip_index].tolist()
        frames = [frame for frame in frames if is_labelled[frame]]
    masks = {frame: batch["mask"][clip_index, frame] for frame in frames}
    return {frame: mask for frame, mask in masks.items() if (mask != UNLABELLED).any()}


def make_prompts_from_masks(masks: Mapping[int, Tensor], classes: Sequence[int], kind: str) -> list[Prompt]:
    """Return a prompt for each object, on the first of the annotated frames that shows it.

    Args:
        masks: frame index, in ascending order → class of each pixel [H,W].
        classes: classes to prompt; those that no frame shows get no prompt.
        kind: ``mask``; ``box``, of the outermost pixels; or ``point``, the pixel furthest from the edges of the mask
            and of the frame, like the first click in SAM's evaluation.
    """
    prompts: list[Prompt] = []
    for class_value in classes:
        frame = next((frame for frame, mask in masks.items() if (mask == class_value).any()), None)
        if frame is not None:
            prompts.append(
                {"class": class_value, "frame": frame, **_describe_object(masks[frame] == class_value, kind)}
            )
    return prompts


def _describe_object(mask: Tensor, kind: str) -> dict[str, Any]:
    """Return the entries of a prompt of this kind for an object, given its bool mask [H,W]."""
    if kind == "mask":
        return {"mask": mask}
    if kind == "box":
        rows = mask.any(1).nonzero()
        columns = mask.any(0).nonzero()
        return {"box": [float(edge) for edge in (columns[0], rows[0], columns[-1], rows[-1])]}
    # The padding makes the border of the frame count as an edge.
    distance_to_edge = distance_transform_edt(np.pad(mask.cpu().numpy(), 1))[1:-1, 1:-1]
    row, column = np.unravel_index(distance_to_edge.argmax(), distance_to_edge.shape)
    return {"points": [[float(column), float(row)]], "labels": [1]}
