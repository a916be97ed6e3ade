"""Point, box and mask prompts, and their file format, for models that accept them (``ModelSpec.prompts``).

The *source* is the original video, and a *clip* is the resized part of it that a model sees. `read_prompts` turns a
file into `Prompt` objects, and `Prompt.to_model` maps one to a clip. `simulate_prompts` derives prompts from a mask.

A file of prompts is JSON, with coordinates in pixels of the source, (x, y) from the centre of the top left pixel::

    {"prompts": [
      {"frame": 0, "class": "lv", "points": [[120, 80], [40, 30]], "labels": [1, 0]},
      {"frame": 0, "class": "la", "box": [90, 150, 170, 210]},
      {"case": "patient2", "frame": 12, "class": "lv", "mask": "patient2_frame12.png"}
    ]}

``labels`` marks the points as inside (1) or outside (0); without it, all are inside. A box is left, top, right,
bottom; a mask is an image of the source's size, stored next to the file, where every pixel above 0 belongs to the
class. ``case`` is the name of the video without its ending, and may be omitted if there is only one video; ``class``
may be omitted if the model has only one. Boxes, points and masks of one frame and class may be combined.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
import torch
from scipy import ndimage
from torch import Tensor
from torch.nn import functional as F

from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Point
from medvid_core.data.geometry import make_grid, recover_crop_box
from medvid_core.data.readers import image_size
from medvid_core.errors import DataError
from medvid_core.specs import OutputSpec
from medvid_standard import limits
from medvid_standard.datasets.coordinates import explain_outside_points, is_inside, may_be_percent
from medvid_standard.prompts.entry import BoxCorners, PromptEntry
from medvid_standard.prompts.file import CaseLookup, read_prompt_entries

ModelPrompt = dict[str, Any]
"""A prompt as passed to models: ``class`` (int), ``frame`` (int, in the clip) and any of ``points`` float [N,2],
``labels`` long [N], ``box`` float [4] and ``mask`` float [H,W] of 0 and 1, in pixels of the clip."""


@dataclass(frozen=True, kw_only=True)
class Prompt:
    """One prompt in pixels of the source.

    Attributes:
        frame: number of the frame in the video.
        label: the class, as its value in masks: 1 for the foreground of a binary output. In the file, it is ``class``.
        points: (x, y) of each.
        positive: whether each point lies inside the object. In the file and for models, this is ``labels``.
        box: left, top, right, bottom.
        mask: bool [H,W].
    """

    frame: int
    label: int
    points: tuple[tuple[float, float], ...] = ()
    positive: tuple[bool, ...] = ()
    box: BoxCorners | None = None
    mask: Array | None = None

    @property
    def coordinates(self) -> tuple[Point, ...]:
        """Its points and the corners of its box."""
        box_corners = () if self.box is None else (self.box[:2], self.box[2:])
        return (*self.points, *box_corners)

    def check(self, height: int, width: int) -> None:
        """Check that the prompt fits a frame of this size.

        Raises:
            DataError: a mask of another size, or a point or a side of the box outside the frame.
        """
        subject = f"The prompt of class {self.label} on frame {self.frame}"
        if self.mask is not None and self.mask.shape != (height, width):
            rows, columns = self.mask.shape
            raise DataError(f"{subject}: its mask is {columns} x {rows} pixels, the video {width} x {height}.")
        for x, y in self.coordinates:
            if not is_inside((x, y), (height, width)):
                raise DataError(
                    f"{subject}: ({x:g}, {y:g}) lies outside the video, which has {width} x {height} pixels. "
                    + explain_outside_points(self.coordinates, (height, width))
                )

    def to_model(self, frame: int, affine: Tensor, size: Sequence[int]) -> ModelPrompt:
        """Return the prompt as passed to a model.

        Args:
            frame: its frame in the clip.
            affine: [3,3], source → clip pixel coordinates.
            size: height and width of the clip.
        """
        model_prompt: ModelPrompt = {"class": self.label, "frame": frame}
        if self.points:
            model_prompt["points"] = _transform_points(self.points, affine)
            model_prompt["labels"] = torch.tensor([int(inside) for inside in self.positive])
        if self.box is not None:
            left, top, right, bottom = self.box
            corners = _transform_points([(left, top), (left, bottom), (right, top), (right, bottom)], affine)
            model_prompt["box"] = torch.cat([corners.amin(0), corners.amax(0)])
        if self.mask is not None:
            model_prompt["mask"] = _transform_mask(self.mask, affine, size)
        return model_prompt


def _transform_mask(mask: Array, affine: Tensor, clip_size: Sequence[int]) -> Tensor:
    """Return a mask of the source [H,W] in pixels of the clip, as floats of 0 and 1."""
    image = torch.from_numpy(mask.astype(np.float32))[None, None]
    crop = recover_crop_box(affine, clip_size, (mask.shape[0], mask.shape[1]))
    if crop is None:  # the video was rotated or padded for the network
        grid = make_grid(affine.inverse(), clip_size, mask.shape)[None]
        return F.grid_sample(image, grid, "nearest", align_corners=False)[0, 0]
    return F.interpolate(crop.cut(image), size=tuple(clip_size), mode="nearest-exact")[0, 0]


def _transform_points(points: Sequence[Sequence[float]], affine: Tensor) -> Tensor:
    """Return points of the source [N,2] in pixels of the clip."""
    homogeneous = torch.tensor([[*point, 1.0] for point in points], dtype=torch.float32)
    return (homogeneous @ affine.T)[:, :2]


def read_prompts(
    path: Path, cases: Sequence[Case], output: OutputSpec, *, notes: dict[str, str] | None = None
) -> dict[str, tuple[Prompt, ...]]:
    """Read a file of prompts.

    Args:
        path: the JSON file.
        cases: the videos it refers to.
        output: the masks it refers to.
        notes: if given, this function adds a warning for each case whose coordinates may be percentages.

    Returns:
        The prompts of each case that has any.

    Raises:
        DataError: the file is missing or not such JSON, or a prompt names a case, class or frame that does not exist,
            or does not fit the frame.
    """
    case_lookup = CaseLookup(cases)
    prompts_by_case = _parse_prompts(path, case_lookup, output)
    for case_id, prompts in prompts_by_case.items():
        try:
            size = image_size(case_lookup.cases[case_id].streams["video"])
        except DataError:  # prediction reports the damaged video, and goes on with the others
            continue
        try:
            for prompt in prompts:
                prompt.check(*size)
        except DataError as error:
            raise DataError(f"{path}, case {case_id}: {error}") from None
        coordinates = [point for prompt in prompts for point in prompt.coordinates]
        if notes is not None and may_be_percent(coordinates, size):
            notes[case_id] = "No prompt has an x or y above 100: they must be pixels, not percent of width and height."
    return prompts_by_case


def _parse_prompts(path: Path, case_lookup: CaseLookup, output: OutputSpec) -> dict[str, tuple[Prompt, ...]]:
    """Return the prompts in a file by case id, with the entries for one frame and class merged into one prompt."""
    masks_by_path: dict[str, Array] = {}
    builders_by_case: dict[str, dict[tuple[int, int], _PromptBuilder]] = {}
    for index, content in enumerate(read_prompt_entries(path)):
        entry = PromptEntry(content, where=f"{path}, prompt {index}")
        case = case_lookup.find_case(entry.content.get("case"), entry.where)
        frame_and_label = (entry.parse_frame(case), entry.parse_label(output))
        points = entry.parse_points()
        box = entry.parse_box()
        mask = entry.read_mask(path.parent, masks_by_path)
        case_builders = builders_by_case.setdefault(case.case_id, {})
        builder = case_builders.setdefault(frame_and_label, _PromptBuilder())
        builder.add(points, box, mask, entry.where)
    return {
        case_id: tuple(builder.build(frame, label) for (frame, label), builder in builders.items())
        for case_id, builders in builders_by_case.items()
    }


@dataclass
class _PromptBuilder:
    """Merges all entries of a file for one class in one frame, because models accept only one prompt for it."""

    points: dict[Point, bool] = field(default_factory=dict)  # whether each lies inside the object
    box: BoxCorners | None = None
    mask: Array | None = None

    def add(self, points: Sequence[tuple[Point, bool]], box: BoxCorners | None, mask: Array | None, where: str) -> None:
        """Add one entry; ``where`` locates it in error messages. DataError: it is empty, or contradicts another."""
        if not points and box is None and mask is None:
            raise DataError(f"{where} holds neither points nor box nor mask.")
        for (x, y), is_inside_object in points:
            first_given = self.points.setdefault((x, y), is_inside_object)
            if first_given != is_inside_object:
                raise DataError(f"{where}: the point ({x:g}, {y:g}) is both inside and outside. Leave one out.")
        if len(self.points) > limits.PROMPT_POINTS:
            raise DataError(
                f"{where}: its class has more than {limits.PROMPT_POINTS:,} points in this frame, which is the limit. "
                "Give a mask instead."
            )
        for kind, existing, added in (("box", self.box, box), ("mask", self.mask, mask)):
            if existing is not None and added is not None:
                raise DataError(f"{where} gives a second {kind} for its class and frame. Leave one out.")
        if box is not None:
            self.box = box
        if mask is not None:
            self.mask = mask

    def build(self, frame: int, label: int) -> Prompt:
        points = tuple(self.points)
        positive = tuple(self.points.values())
        return Prompt(frame=frame, label=label, points=points, positive=positive, box=self.box, mask=self.mask)


def simulate_prompts(mask: Array, frame: int, kind: str) -> tuple[Prompt, ...]:
    """Return the prompts that an annotator would give, one per class, so that models with prompts can be scored.

    Args:
        mask: classes of a frame, [H,W]; 255 = unlabelled.
        frame: its number.
        kind: ``mask``; ``box``, the tightest around all pixels of the class; or ``point``, the one farthest from
            the edge of the class.
    """
    prompts = []
    labels = [int(value) for value in np.unique(mask) if 0 < value < UNLABELLED]
    for label in labels:
        inside = mask == label
        rows, columns = np.nonzero(inside)
        if kind == "mask":
            prompts.append(Prompt(frame=frame, label=label, mask=inside))
        elif kind == "box":
            box = (float(columns.min()), float(rows.min()), float(columns.max()), float(rows.max()))
            prompts.append(Prompt(frame=frame, label=label, box=box))
        else:
            edge_distance = ndimage.distance_transform_edt(np.pad(inside, 1))[1:-1, 1:-1]
            y, x = np.unravel_index(int(edge_distance.argmax()), edge_distance.shape)
            prompts.append(Prompt(frame=frame, label=label, points=((float(x), float(y)),), positive=(True,)))
    return tuple(prompts)
