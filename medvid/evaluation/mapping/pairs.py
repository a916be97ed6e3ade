"""The base class for mapping one model output to the data's: it groups matching classes and converts predictions.

Model and data are the two "sides". The user's rules rename their classes, and all classes that then have the same
name, or synonyms, form a `ClassGroup`. With the rule ``mild+severe:ill``, a model with the classes ``healthy, mild,
severe`` and data with ``ill, healthy, unclear`` give:

| group | indices in the model | indices in the data | common to both |
| --- | --- | --- | --- |
| healthy | 0 | 1 | yes |
| ill | 1, 2 | 0 | yes |
| unclear | | 2 | no |

What happens to a group that only one side has depends on the task; see the table in the module `kinds`.

"Classes" are whatever `list_members` returns for an output: its labels, numbers or points, or its mask classes without
the background. In shapes, K is the number of the model's classes, and N that of the videos of a study.
"""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from medvid.evaluation.mapping.rules import DATA, DROP, MODEL, Rule, Rules, list_members
from medvid.measuring.names import build_key, term_key
from medvid.measuring.vocabulary import fold_name
from medvid_core.data.cases import Case
from medvid_core.errors import ConfigError, join_truncated
from medvid_core.specs import OutputSpec

_INEXACT_SYNONYMS = {"epicardium", "pah"}
"""Aliases that data sets use for something close to the standard term, but not identical."""

_NUMBERED_NAME = re.compile(r"(class)?\d+")
"""Matches class names that are only a number, such as ``2`` or ``class2``."""

_MAX_LISTED_CLASSES = 20


@dataclass
class ClassGroup:
    """Classes of the model and of the data that are scored as one class.

    Attributes:
        name: its name in the results.
        model_indices: the indices of the model's classes among its `list_members`.
        data_indices: the indices of the data's classes, likewise.
        rules: the rule of each of these classes; an empty rule for a class that the user did not name.
    """

    name: str
    model_indices: list[int] = field(default_factory=list)
    data_indices: list[int] = field(default_factory=list)
    rules: list[Rule] = field(default_factory=list)

    @property
    def is_common(self) -> bool:
        """Whether both sides have a class in this group."""
        return bool(self.model_indices and self.data_indices)

    @property
    def is_dropped(self) -> bool:
        """Whether a rule such as ``atrium:-`` drops this group. A dropped class is always alone in its group."""
        return self.rules[0].target == DROP


class OutputMapping:
    """The mapping between a model output and the data's. By default, classes that only one side has are not scored.

    Args:
        model_output: the model's output.
        data_outputs: the data's outputs; there are several only for regression.
        rules: the user's rules.
        cases: the cases to score.

    Attributes:
        names_by_side: the class names of each side, `MODEL` and `DATA`.
        groups: all classes, in the model's order.
        common_groups: the groups that both sides have.
        can_merge: whether classes can be merged.
        model_only_note: the note to the user on classes that only the model has.
        data_only_note: the note on classes that only the data have.
    """

    can_merge = True
    model_only_note = "It is not tested."
    data_only_note = "It is not scored."

    def __init__(
        self, model_output: OutputSpec, data_outputs: Sequence[OutputSpec], rules: Rules, cases: Sequence[Case]
    ) -> None:
        self.model_output = model_output
        self.data_outputs = data_outputs
        self.rules = rules
        self.cases = cases
        self.names_by_side = {
            MODEL: list_members(model_output),
            DATA: tuple(name for output in data_outputs for name in list_members(output)),
        }
        self.groups = self._group_classes()
        self.common_groups = [group for group in self.groups if group.is_common]

    def normalise_name(self, name: str) -> str:
        """Return a key that all names of the same class share."""
        return term_key(name)

    def _group_classes(self) -> list[ClassGroup]:
        """Return the groups, in the order in which they first occur: the model's classes, then the data's."""
        # Synonyms get the same key, unless one side uses both of them, for different classes.
        key_of = build_key(self.names_by_side.values(), self.normalise_name)
        groups: dict[object, ClassGroup] = {}
        for side, outputs in ((MODEL, [self.model_output]), (DATA, self.data_outputs)):
            rules = [self.rules.find_rule(side, output, name) for output in outputs for name in list_members(output)]
            for index, (original_name, rule) in enumerate(zip(self.names_by_side[side], rules, strict=True)):
                if rule.target == DROP:
                    name = original_name
                    group_key: object = (side, index)  # a key of its own, so that the class matches nothing
                else:
                    name = rule.target or original_name
                    group_key = key_of(name)
                group = groups.setdefault(group_key, ClassGroup(name))
                if side == MODEL:
                    group.model_indices.append(index)
                else:
                    group.data_indices.append(index)
                group.rules.append(rule)
        return list(groups.values())

    def prepare(self) -> None:
        """Validate the mapping; subclasses also prepare their conversion. Called only if there are common classes.

        Raises:
            ConfigError: a group merges several classes of one side, and this task does not allow that.
        """
        if self.can_merge:
            return
        for group in self.common_groups:
            if len(group.model_indices) > 1 or len(group.data_indices) > 1:
                raise ConfigError(
                    f"evaluate.map: {self.describe_group(group)}, but {self.model_output.task} outputs cannot be "
                    "merged. Keep one on each side, and drop the others with NAME:-."
                )

    @property
    def scored(self) -> list[ClassGroup]:
        """The groups that are scored, which are the classes of `output`. Subclasses may score other groups."""
        return self.common_groups

    @property
    def output(self) -> OutputSpec:
        """The output that is scored, with the mapped classes."""
        lesion_indices = {
            index for index, name in enumerate(list_members(self.model_output)) if name in self.model_output.lesions
        }
        lesions = tuple(group.name for group in self.scored if lesion_indices.intersection(group.model_indices))
        return replace(self.model_output, classes=tuple(group.name for group in self.scored), lesions=lesions)

    def convert(self, predicted: Tensor) -> Tensor:
        """Return a prediction [...,K] in the classes of `output`; merged labels get their largest probability."""
        return torch.stack([predicted[..., group.model_indices].amax(-1) for group in self.scored], -1)

    def convert_weights(self, weights: Tensor) -> Tensor:
        """Return the weights [N,K] of a study's videos for the classes of `output`."""
        return torch.stack([weights[..., group.model_indices].mean(-1) for group in self.scored], -1)

    def map_ground_truth(self, case: Case) -> Mapping[str, Any]:
        """Return a case's ground truth in the classes of `output`, by field of `Case`, such as ``{"targets": 1}``.

        A field whose ground truth is unknown is missing or None.
        """
        raise NotImplementedError

    def read_true_values(self, case: Case) -> list[float]:
        """Return the true value of each of the data's classes; NaN where unknown."""
        values_by_output = (
            case.targets.get(output.name, [math.nan] * len(output.classes)) for output in self.data_outputs
        )
        return [float(value) for values in values_by_output for value in np.ravel(values)]

    # Descriptions for the user

    def get_original_names(self, group: ClassGroup) -> dict[str, list[str]]:
        """Return the original class names of a group, by side."""
        indices = {MODEL: group.model_indices, DATA: group.data_indices}
        return {side: [names[index] for index in indices[side]] for side, names in self.names_by_side.items()}

    def list_unmatched(self, side: str, dropped: bool = False) -> list[str]:
        """Return a side's classes that the other side lacks; with ``dropped``, those that a rule drops instead."""
        groups = [group for group in self.groups if not group.is_common and group.is_dropped == dropped]
        return [name for group in groups for name in self.get_original_names(group)[side]]

    def is_approximate(self, group: ClassGroup) -> bool:
        """Whether the two sides define a class differently."""
        original_names = self.get_original_names(group)
        model_names = set(map(fold_name, original_names[MODEL]))
        data_names = set(map(fold_name, original_names[DATA]))
        one_side_uses_alias = bool((model_names ^ data_names) & _INEXACT_SYNONYMS)
        return any(rule.is_approximate for rule in group.rules) or one_side_uses_alias

    def describe_group(self, group: ClassGroup) -> str:
        """Return a clause that names the original classes of a group."""
        model_names, data_names = (" + ".join(names) for names in self.get_original_names(group).values())
        return f"{group.name} is the model's {model_names} and the data's {data_names}"

    def describe_differences(self) -> Iterator[str]:
        """Yield a line for each way in which this differs from a plain comparison."""
        if len(self.common_groups) < len(self.groups):
            common_names = [group.name for group in self.common_groups]
            yield f"The scores cover only {join_truncated(common_names, _MAX_LISTED_CLASSES)}."
            numbered_names = [name for name in common_names if _NUMBERED_NAME.fullmatch(name)]
            if numbered_names:
                names = join_truncated(numbered_names)
                yield f"Only numbers are matched for {names}: check that both sides mean the same."
        yield from self.describe_renamed()
        data_order = [group.data_indices[0] for group in self.common_groups]
        if data_order != sorted(data_order):
            yield "The data's classes are in another order; they are matched by name."
        yield from self._describe_unmatched(MODEL, self.model_only_note)
        yield from self._describe_unmatched(DATA, self.data_only_note)

    def _describe_unmatched(self, side: str, note: str) -> Iterator[str]:
        """Yield a line for the classes that only this side has, and one for those that were dropped from it."""
        one_sided_names = self.list_unmatched(side)
        if one_sided_names:
            yield f"Only in the {side}: {join_truncated(one_sided_names, _MAX_LISTED_CLASSES)}. {note}"
        dropped_names = self.list_unmatched(side, dropped=True)
        if dropped_names:
            yield f"Dropped from the {side}: {join_truncated(dropped_names, _MAX_LISTED_CLASSES)}. {note}"

    def describe_renamed(self) -> Iterator[str]:
        """Yield a line for each class that was renamed or merged, and for each that is approximate."""
        for group in self.common_groups:
            if any(names != [group.name] for names in self.get_original_names(group).values()):
                yield f"Here, {self.describe_group(group)}."
            if self.is_approximate(group):
                yield f"The two sides define ~{group.name} differently: even a perfect model would disagree."

    def list_extra_metrics(self) -> Sequence[str]:
        """Return the metrics that show how far the definitions differ."""
        return ()

    def record(self) -> dict[str, Any]:
        """Return the classes as plain data."""
        return {
            "classes": {
                group.name: {**self.get_original_names(group), "approximate": self.is_approximate(group)}
                for group in self.common_groups
            },
            "not_scored": {
                side: [*self.list_unmatched(side), *self.list_unmatched(side, dropped=True)]
                for side in self.names_by_side
            },
        }
