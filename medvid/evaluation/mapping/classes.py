"""Map the classes, grades or labels of a model to those of a data set. Each task has a subclass of `OutputMapping`.

A "group" holds the classes that are scored as one, with their indices in the model and in the data. It is "common" if
both have it. With the rule ``mild+severe:ill``, a model with the classes ``healthy, mild, severe`` and data with
``ill, healthy, unclear`` give:

| group | `model_indices` | `data_indices` | index in `scored` |
| --- | --- | --- | --- |
| healthy | 0 | 1 | 0 |
| ill | 1, 2 | 0 | 1 |
| unclear | | 2 | none: its videos are excluded |

`convert` turns the model's predictions into those of the scored groups, and `map_ground_truth` does so for a case. The
latter returns values by field of `Case`, such as ``{"targets": 1}``; a field that is None or missing is unknown.
"""

import functools
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.mapping.pairs import ClassGroup, OutputMapping
from medvid.evaluation.mapping.rules import DATA
from medvid.formatting import counted
from medvid_core.arrays import Array
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.tasks import task_of

_MAX_LISTED_CLASSES = 20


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
        new_index_by_old = self._scored_index_by_data_index
        frame_classes = tuple(float(new_index_by_old.get(old, math.nan)) for old in case.frame_targets.get(name, ()))
        video_class = new_index_by_old.get(case.targets.get(name))
        return {"targets": video_class, "frame_targets": frame_classes or None}

    @functools.cached_property
    def excluded_counts(self) -> dict[str, int]:
        """The number of videos, or frames, of each class that is not scored."""
        data_output = self.data_outputs[0]
        true_indices = task_of(data_output).known_values(self.cases, data_output)
        counts = Counter(true_indices.ravel().tolist())
        return {
            name: counts[index]
            for index, name in enumerate(data_output.classes)
            if index not in self._scored_index_by_data_index
        }

    def describe_differences(self) -> Iterator[str]:
        """Yield the base class's lines, and the number of excluded videos or frames."""
        yield from super().describe_differences()
        num_excluded = sum(self.excluded_counts.values())
        if not num_excluded:
            return
        has_class_per_video = task_of(self.model_output).of_cases
        noun = "video" if has_class_per_video else "frame"
        class_counts = [f"{name}: {count}" for name, count in self.excluded_counts.items() if count]
        details = join_truncated(class_counts, _MAX_LISTED_CLASSES)
        common_names = join_truncated([group.name for group in self.common_groups], _MAX_LISTED_CLASSES)
        yield (
            f"The evaluation excludes {counted(num_excluded, noun)} ({details}); the result applies only to "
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
        remaining_cuts = [group.model_indices[-1] for group in self.scored[:-1]]
        return predicted[..., remaining_cuts]

    def convert_weights(self, weights: Tensor) -> Tensor:
        """Return the pooling weights of a study's videos for the cuts that remain."""
        return self.convert(weights)

    def describe_differences(self) -> Iterator[str]:
        """Yield the base class's lines, and the remaining cuts."""
        lines = list(super().describe_differences())
        if lines:
            yield from lines
            yield f"The grades are cut as {' | '.join(self.output.classes)}."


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
