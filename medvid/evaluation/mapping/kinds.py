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

The indices of mask classes skip the background, so the class with index ``i`` has the label and channel ``i + 1``.
"""

import functools
import math
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.mapping.pairs import ClassGroup, OutputMapping
from medvid.evaluation.mapping.rules import DATA, MODEL
from medvid.evaluation.mapping.units import NumberValues, find_unit_conversion, read_unit
from medvid.formatting import counted
from medvid.measuring.names import number_key, term_key
from medvid.measuring.quantities import normalise_unit
from medvid_core.arrays import Array
from medvid_core.data.cases import UNLABELLED, Case, Source
from medvid_core.data.readers import image_size, read_masks
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of


class MaskMapping(OutputMapping):
    """Segmentation. A class that only one side has becomes background. One common class is scored as a binary mask."""

    model_only_note = "Such a class is not tested, and predicting it counts as background."
    data_only_note = "Such a class counts as background, so a scored class that is predicted there is an error."

    @property
    def output(self) -> OutputSpec:
        """The common classes. The background is listed first if there are several, or if the model has two channels."""
        is_binary = len(self.common_groups) == 1 and len(self.model_output.classes) != 2
        common = super().output
        return common if is_binary else replace(common, classes=(self.model_output.classes[0], *common.classes))

    def convert(self, predicted: Tensor) -> Tensor:
        """Sum the probabilities [T,K,H,W] of merged classes. The argmax is taken afterwards."""
        if predicted.shape[1] == 1:  # a binary model has nothing to merge
            return predicted
        channel_groups = [[index + 1 for index in group.model_indices] for group in self.common_groups]
        if len(self.output.classes) > 1:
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
        """Return the metric with the bias of the volumes, if the left ventricle is outlined differently."""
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


class ClassMapping(OutputMapping):
    """Classification of videos or frames. The model keeps all its classes; data of other classes are excluded."""

    model_only_note = "Such a class is not tested, and predicting it is an error."
    data_only_note = "The data of such a class are excluded."

    @property
    def scored(self) -> list[ClassGroup]:
        """All of the model's classes, in its own order, with one exception.

        If a model's ``benign, adenoma, cancer`` are merged into the data's ``benign, neoplastic``, the data's order is
        used, so that the data's second class is the positive one.
        """
        model_groups = [group for group in self.groups if group.model_indices]
        num_data_classes = len(self.names_by_side[DATA])
        are_two_classes_on_both_sides = len(self.common_groups) == len(model_groups) == num_data_classes == 2
        has_merged_classes = len(self.model_output.classes) > 2
        if are_two_classes_on_both_sides and has_merged_classes:
            return sorted(model_groups, key=lambda group: group.data_indices)
        return model_groups

    def prepare(self) -> None:
        """Reject rules that merge all classes into one, or that give two classes the same name."""
        names = self.output.classes
        if len(names) == 1 and len(self.model_output.classes) > 1:
            raise ConfigError(
                f"evaluate.map merges all classes of {self.model_output.name} into {names[0]}: no prediction could "
                "be wrong. Keep at least two."
            )
        if duplicates := [name for name, count in Counter(names).items() if count > 1]:
            raise ConfigError(
                f"evaluate.map drops {duplicates[0]} and gives another class its name. Choose a new name."
            )

    def convert(self, predicted: Tensor) -> Tensor:
        """Sum the probabilities [...,K] of merged classes. The argmax is taken afterwards."""
        return torch.stack([predicted[..., group.model_indices].sum(-1) for group in self.scored], -1).clamp(max=1)

    @functools.cached_property
    def _scored_index_by_data_index(self) -> dict[Any, int]:
        return {index: scored_index for scored_index, group in enumerate(self.scored) for index in group.data_indices}

    def map_ground_truth(self, case: Case) -> Mapping[str, Any]:
        """Return the class of the video, or of its frames."""
        name = self.data_outputs[0].name
        frames = tuple(
            float(self._scored_index_by_data_index.get(value, math.nan)) for value in case.frame_targets.get(name, ())
        )
        return {
            "targets": self._scored_index_by_data_index.get(case.targets.get(name)),
            "frame_targets": frames or None,
        }

    @functools.cached_property
    def excluded_counts(self) -> dict[str, int]:
        """The number of videos, or frames, of each class that is not scored."""
        data_output = self.data_outputs[0]
        counts = Counter(task_of(data_output).known_values(self.cases, data_output).ravel().tolist())
        return {
            name: counts[index]
            for index, name in enumerate(data_output.classes)
            if index not in self._scored_index_by_data_index
        }

    def describe_differences(self) -> Iterator[str]:
        """Yield the base class's lines, and the number of excluded videos or frames."""
        yield from super().describe_differences()
        if count := sum(self.excluded_counts.values()):
            noun = "video" if task_of(self.model_output).of_cases else "frame"
            details = join_truncated(
                [f"{name}: {number}" for name, number in self.excluded_counts.items() if number], 20
            )
            common_names = join_truncated([group.name for group in self.common_groups], 20)
            yield (
                f"The evaluation excludes {counted(count, noun)} ({details}); the result applies only to "
                f"{noun}s with one of {common_names}."
            )

    def record(self) -> dict[str, Any]:
        """Return the base class's record, with the number of excluded videos or frames."""
        return {**super().record(), "left_out": self.excluded_counts}


class GradeMapping(ClassMapping):
    """Ordinal grades. Adjacent grades are merged by dropping the thresholds (cuts) between them."""

    @property
    def scored(self) -> list[ClassGroup]:
        """All of the model's grades, in rising order."""
        return sorted(super().scored, key=lambda group: group.model_indices)

    def prepare(self) -> None:
        """Reject merging non-adjacent grades, and data grades without a rule: omitting them would ease the task."""
        super().prepare()
        name = self.model_output.name
        grades = self.model_output.classes
        merged_order = [index for group in self.scored for index in group.model_indices]
        are_groups_contiguous = merged_order == list(range(len(grades)))
        if not are_groups_contiguous:
            raise ConfigError(f"evaluate.map: only neighbouring grades of {name} can be merged: {' < '.join(grades)}.")
        if unknown_grades := self.list_unmatched(DATA):
            raise ConfigError(
                f"The model grades {name} as {', '.join(grades)}; the data also have {join_truncated(unknown_grades)}. "
                "Merge grades until both have the same, with rules such as a+b:c, or exclude those cases: "
                + self.rules.format_with_rule(f"data/{'+'.join(unknown_grades)}:-")
            )

    def convert(self, predicted: Tensor) -> Tensor:
        """Keep the probabilities [...,K-1] of exceeding the cuts between groups.

        Column ``i`` is the probability that the grade is above ``i``. So if the grades 0 to 3 are merged into (0, 1)
        and (2, 3), only column 1 remains.
        """
        return predicted[..., [group.model_indices[-1] for group in self.scored[:-1]]]

    def convert_weights(self, weights: Tensor) -> Tensor:
        """Return the weights for the cuts that remain."""
        return self.convert(weights)

    def describe_differences(self) -> Iterator[str]:
        """Yield the base class's lines, and the remaining cuts."""
        if lines := list(super().describe_differences()):
            yield from (*lines, f"grades are cut as {' | '.join(self.output.classes)}")


class LabelMapping(OutputMapping):
    """Multilabel classification. A merged label is present if any of its original labels is."""

    def map_ground_truth(self, case: Case) -> Mapping[str, Any]:
        """Return the labels. A merged one is unknown if none of its labels is present and one is unknown."""
        values = np.array(self.read_true_values(case))
        labels = tuple(_merge_labels(values[group.data_indices]) for group in self.common_groups)
        return {} if np.isnan(labels).all() else {"targets": labels}


def _merge_labels(values: Array) -> float:
    """Return 1 if any of some labels is present; otherwise NaN if any is unknown, and else 0."""
    return 1.0 if 1 in values else float(values.max())


class _UnitConversion(NamedTuple):
    """The factor that converts each case's value to the model's unit, and notes on it for the user."""

    factor_by_case: dict[str, float]
    notes: list[str]


class NumberMapping(OutputMapping):
    """Regression. Each target is looked up among all numbers of the data, and converted to the model's unit."""

    can_merge = False

    def normalise_name(self, name: str) -> str:
        """Ignore a unit at the end of the name."""
        return number_key(name)

    def prepare(self) -> None:
        """Find the unit conversion of each common number."""
        super().prepare()
        self._output_by_data_index = [output for output in self.data_outputs for _ in output.classes]
        self._conversions = [
            self._find_conversion(group.model_indices[0], group.data_indices[0]) for group in self.common_groups
        ]

    def _find_conversion(self, model_index: int, data_index: int) -> _UnitConversion:
        """Find how to convert a number of the data to the model's unit, from stated units and typical values."""
        model_values = self._describe_model_number(model_index)
        data_values = self._collect_data_values(data_index)
        return _UnitConversion(*find_unit_conversion(model_values, data_values, self.rules.format_with_rule))

    def _describe_model_number(self, index: int) -> NumberValues:
        """Return the training mean of one of the model's numbers, with its unit if a rule states it."""
        name = self.names_by_side[MODEL][index]
        unit = normalise_unit(self.rules.find_rule(MODEL, self.model_output, name, unit=True).unit)
        training_mean = self.model_output.center[index] if self.model_output.center else math.nan
        return NumberValues(MODEL, name, {"": (training_mean, unit)})  # one value, which has no case id

    def _collect_data_values(self, index: int) -> NumberValues:
        """Return the known values of one of the data's numbers, each with the unit of a rule or of its case."""
        name = self.names_by_side[DATA][index]
        output = self._output_by_data_index[index]
        rule_unit = normalise_unit(self.rules.find_rule(DATA, output, name, unit=True).unit)
        is_only_number = len(self._output_by_data_index) == 1
        values_by_case = {}
        for case in self.cases:
            value = self.read_true_values(case)[index]
            if not math.isnan(value):
                values_by_case[case.case_id] = (value, rule_unit or read_unit(case, name, is_only_number))
        return NumberValues(DATA, name, values_by_case)

    @property
    def output(self) -> OutputSpec:
        """The numbers that both have."""
        output = self.model_output
        indices = [group.model_indices[0] for group in self.common_groups]
        center = tuple(output.center[index] for index in indices) if output.center else ()
        scale = tuple(output.scale[index] for index in indices) if output.scale else ()
        return replace(super().output, center=center, scale=scale)

    def map_ground_truth(self, case: Case) -> Mapping[str, Any]:
        """Return the numbers in the model's units, and those of earlier visits, which are the input of a forecast."""
        values = self.read_true_values(case)
        factors = [conversion.factor_by_case.get(case.case_id, 1.0) for conversion in self._conversions]
        targets = tuple(
            values[group.data_indices[0]] * factor for group, factor in zip(self.common_groups, factors, strict=True)
        )
        first_output = self._output_by_data_index[self.common_groups[0].data_indices[0]]
        history = case.history.get(first_output.name)
        if history:  # the earlier values are those of the first number
            history = tuple((time, value * factors[0]) for time, value in history)
        return {"targets": None if np.isnan(targets).all() else targets, "history": history}

    def list_unmatched(self, side: str, dropped: bool = False) -> list[str]:
        """Return only the model's unmatched numbers, since other outputs may predict the data's."""
        return super().list_unmatched(side, dropped) if side == MODEL else []

    def describe_differences(self) -> Iterator[str]:
        """Yield names and units."""
        yield from self.describe_renamed()
        yield from (note for conversion in self._conversions for note in conversion.notes)
        if names := [*self.list_unmatched(MODEL), *self.list_unmatched(MODEL, dropped=True)]:
            yield f"The data have no match for {join_truncated(names, 20)}. {self.model_only_note}"
        if any(map(self.is_approximate, self.common_groups)):
            yield "The result is the agreement with the data's method; the metric bland-altman gives bias and limits."

    def list_extra_metrics(self) -> Sequence[str]:
        """Return bias and limits of agreement, if the data may have measured by another method."""
        return ("bland-altman",) if any(self.describe_renamed()) else ()

    def record(self) -> dict[str, Any]:
        """Return the base class's record, with the unit conversions."""
        return {**super().record(), "units": [note for conversion in self._conversions for note in conversion.notes]}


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
        return "" if name in (self.model_output.name, self.data_outputs[0].name) else term_key(name)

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


TRUTH_FIELDS = ("targets", "frame_targets", "points", "history")
"""The fields of a `Case` that hold values by output."""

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
