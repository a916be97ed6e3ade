"""How classes are mapped between a model and a data set in each task: one subclass of `OutputMapping` per task.

`pairs` explains the terms. A "group" holds the classes that are scored as one, with their indices in the model
and in the data; it is "common" if both have it. The tasks differ in how they merge predictions, and in what they do
with the other groups:

| task | merged prediction | class only in the model | class only in the data |
| --- | --- | --- | --- |
| segmentation | sum | background | background |
| classification | sum | predicting it is an error | its cases are excluded |
| ordinal grades | inner thresholds are dropped | predicting it is an error | needs a rule |
| multilabel | maximum | not scored | not scored |
| regression, keypoints | cannot be merged | not scored | not scored |

Masks and keypoints are mapped here; classes, grades and labels in the module `classes`, and numbers in `regression`.
Each subclass converts predictions (`convert`) and a case's ground truth (`map_ground_truth`). The latter returns
values by field of `Case`, such as ``{"points": ...}``; a field that is None or missing is unknown.

The indices of mask classes skip the background, so the class with index ``i`` has the label and channel ``i + 1``.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.mapping.classes import ClassMapping, GradeMapping, LabelMapping
from medvid.evaluation.mapping.pairs import OutputMapping
from medvid.evaluation.mapping.regression import NumberMapping
from medvid.measuring.names import term_key
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size, read_masks
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of

TRUTH_FIELDS = ("targets", "frame_targets", "points", "history")
"""The fields of a `Case` that hold values by output."""


class MaskMapping(OutputMapping):
    """Segmentation. A class that only one side has becomes background. One common class is scored as a binary mask."""

    model_only_note = "Such a class is not tested, and predicting it counts as background."
    data_only_note = "Such a class counts as background, so a scored class that is predicted there is an error."

    @property
    def output(self) -> OutputSpec:
        """The common classes. The background is listed first if there are several, or if the model has two channels."""
        common = super().output
        model_has_two_channels = len(self.model_output.classes) == 2
        if len(self.common_groups) == 1 and not model_has_two_channels:
            return common  # a binary mask, with one channel
        background = self.model_output.classes[0]
        return replace(common, classes=(background, *common.classes))

    def convert(self, predicted: Tensor) -> Tensor:
        """Sum the probabilities [T,K,H,W] of merged classes. The argmax is taken afterwards."""
        if predicted.shape[1] == 1:  # a binary model has nothing to merge
            return predicted
        channel_groups = [[index + 1 for index in group.model_indices] for group in self.common_groups]
        has_background_channel = len(self.output.classes) > 1
        if has_background_channel:  # it also takes the model's classes that are not scored
            background_channels = sorted(set(range(predicted.shape[1])).difference(*channel_groups))
            channel_groups.insert(0, background_channels)
        return torch.stack([predicted[:, channels].sum(1) for channels in channel_groups], 1).clamp(max=1)

    def map_ground_truth(self, case: Case) -> Mapping[str, Any]:
        """Return masks that are renumbered as they are read."""
        new_label_by_old = {
            index + 1: label for label, group in enumerate(self.common_groups, 1) for index in group.data_indices
        }
        return {"streams": renumber_masks(case, new_label_by_old)}

    def list_extra_metrics(self) -> Sequence[str]:
        """Return the metric with the bias of the volumes, if the two sides define the left ventricle differently."""
        return [
            "ejection-fraction"
            for group in self.common_groups
            if self.is_approximate(group) and term_key(group.name) == "lv"
        ]


def renumber_masks(case: Case, new_label_by_old: Mapping[int, int]) -> Mapping[str, Source]:
    """Return a case's streams with masks that are relabelled when read. Labels that are not listed become background.

    The new mask source names `read_renumbered` as its reader, and passes it the original sources in ``options``.
    """
    if "mask" not in case.streams:
        return case.streams
    masks = Source(
        reader=f"{__name__}:read_renumbered",
        paths=case.streams["mask"].paths,
        values=tuple(range(max(new_label_by_old.values()) + 1)),
        ignore=UNLABELLED,
        options=(case.streams["mask"], case.streams["video"], tuple(new_label_by_old.items())),
    )
    return {**case.streams, "mask": masks}


def read_renumbered(source: Source, frames: Sequence[int]) -> Array:
    """Read the masks of `renumber_masks`, uint8 [T,H,W]; unlabelled pixels stay so. DataError: as `read_masks`."""
    masks, video, label_pairs = source.options
    lookup_table = np.zeros(UNLABELLED + 1, np.uint8)
    for old_label, new_label in (*label_pairs, (UNLABELLED, UNLABELLED)):
        lookup_table[old_label] = new_label
    renumbered_masks: Array = lookup_table[read_masks(masks, frames, image_size(video))]
    return renumbered_masks


class PointMapping(OutputMapping):
    """Keypoints, which are matched one to one."""

    can_merge = False

    def convert(self, predicted: Tensor) -> Tensor:
        """Return the common points of [T,K,2]."""
        return predicted[:, [group.model_indices[0] for group in self.common_groups]]

    def map_ground_truth(self, case: Case) -> Mapping[str, Any]:
        """Return the common points of the frames that have any."""
        frames = case.points.get(self.data_outputs[0].name, {})
        points_by_frame = {}
        for frame, points in frames.items():
            common_points = tuple(points[group.data_indices[0]] for group in self.common_groups)
            if not np.isnan(common_points).all():
                points_by_frame[frame] = common_points
        return {"points": points_by_frame or None}


class RenameOnlyMapping(OutputMapping):
    """Anomalies, and the tasks of other plugins: only names may differ."""

    def normalise_name(self, name: str) -> str:
        """Return the key of a name. Classes that just repeat their output's name match each other."""
        repeats_output_name = name in (self.model_output.name, self.data_outputs[0].name)
        return "" if repeats_output_name else term_key(name)

    def prepare(self) -> None:
        """Reject any mapping other than renaming."""
        keeps_every_index = all(
            group.model_indices == group.data_indices == [index] for index, group in enumerate(self.groups)
        )
        if not keeps_every_index:
            model_names, data_names = (", ".join(names) for names in self.names_by_side.values())
            raise ConfigError(
                f"The classes of the task {self.model_output.task} can only be renamed, but "
                f"{self.model_output.name} has {model_names} in the "
                f"model and {data_names} in the data. Evaluate on data with the same classes in the same order."
            )

    def convert(self, predicted: Tensor) -> Tensor:
        """Return the prediction as it is."""
        return predicted

    def convert_weights(self, weights: Tensor) -> Tensor:
        """Return the weights as they are."""
        return weights

    def map_ground_truth(self, case: Case) -> Mapping[str, Any]:
        """Return the ground truth as it is."""
        return {name: getattr(case, name).get(self.data_outputs[0].name) for name in TRUTH_FIELDS}


_MAPPING_BY_TASK: dict[str, type[OutputMapping]] = {
    "segmentation": MaskMapping,
    "classification": ClassMapping,
    "ordinal": GradeMapping,
    "multilabel": LabelMapping,
    "regression": NumberMapping,
    "frame_classification": ClassMapping,
    "instants": ClassMapping,
    "points": PointMapping,
}


def get_mapping_class(output: OutputSpec) -> type[OutputMapping]:
    """Return the class that maps an output of this task."""
    return _MAPPING_BY_TASK.get(output.task, RenameOnlyMapping)


def are_comparable(model_output: OutputSpec, data_output: OutputSpec) -> bool:
    """Return whether a data output can be a model output's ground truth: the same task, or classes and grades."""
    is_class_and_grade = {model_output.task, data_output.task} == {"classification", "ordinal"}
    return task_of(model_output) is task_of(data_output) or is_class_and_grade
