"""Convert a model's predictions and a data set's ground truth to the classes that both have.

`match.match` decides which classes belong together, and returns the `DatasetMapping` that applies this decision. It
holds one "pair" (an `OutputMapping`) for each model output that has a counterpart in the data. A pair's
``common_groups`` are the scored classes, each with the indices of the model's and the data's classes that it merges.

In masks, the label 0 is the background. So the class with index ``i`` has the label ``i + 1``, both before and after
the mapping.
"""

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from torch import Tensor

from medvid.evaluation.mapping.kinds import (
    TRUTH_FIELDS,
    MaskMapping,
    renumber_masks,
)
from medvid.evaluation.mapping.pairs import OutputMapping
from medvid.evaluation.metric_choice import build_metrics, resolve_metric_names
from medvid.formatting import counted
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.resolved import ResolvedConfig
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case, drop_masks
from medvid_core.errors import ConfigError, DataError, join_truncated
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.inference.running import INTERVAL_SUFFIX
from medvid_core.metrics import WEIGHTED_SUFFIX
from medvid_core.specs import OutputSpec, PoolingSpec
from medvid_core.tasks import has_target, task_of


class DatasetMapping:
    """Converts a model's predictions and a data set's ground truth to the classes that both have.

    Args:
        model_outputs: the model's outputs.
        pairs: the mapping of each output that has common classes.
        resolved: the resolved config of the evaluation.
        notes: lines that describe the mapping to the user.

    Attributes:
        outputs: the scored outputs, under the model's names, with the common classes.
        cases: the scored cases, with their ground truth in these classes.
        metrics: the names of the metrics for them.
    """

    def __init__(
        self,
        model_outputs: Sequence[OutputSpec],
        pairs: Sequence[OutputMapping],
        resolved: ResolvedConfig,
        notes: Sequence[str],
    ) -> None:
        self.model_outputs = tuple(model_outputs)
        self.outputs = tuple(pair.output for pair in pairs)
        self.pairs = pairs
        self._mask_mapping = next((pair for pair in pairs if isinstance(pair, MaskMapping)), None)
        self._check_prompts(resolved.config.evaluate.prompt)
        self.data_outputs = [output for pair in pairs for output in pair.data_outputs]
        self.cases, self._excluded_ids = self._map_cases(pairs[0].cases)  # all pairs have the same cases
        if not self.cases:
            problem = f"No case is annotated with what the model predicts. Try another {spell_option('split')} or rule."
            raise DataError("\n".join([problem, *notes]))
        self.metrics, inapplicable_metrics = self._choose_metrics(resolved)
        self._notes = list(notes)
        self._notes += [
            f"The run's metric {name} applies to none of the scored outputs." for name in inapplicable_metrics
        ]

    def _check_prompts(self, kind: str) -> None:
        """Reject prompting if classes of the model are merged, since a prompt belongs to a single class."""
        if kind == "none" or not self._mask_mapping:
            return
        if merged := [group for group in self._mask_mapping.common_groups if len(group.model_indices) > 1]:
            raise ConfigError(
                f"evaluate.prompt={kind}: a prompt points at one class of the model, but "
                f"{self._mask_mapping.describe_group(merged[0])}. Leave out the rule, or set evaluate.prompt=none."
            )

    def _map_cases(self, original_cases: Sequence[Case]) -> tuple[Sequence[Case], list[str]]:
        """Return the mapped cases, and the ids of those excluded because all their annotated classes are unscored."""
        mapped_cases = [self._map_case(case) for case in original_cases]
        excluded_ids = {
            original.case_id
            for original, mapped in zip(original_cases, mapped_cases, strict=True)
            if has_target(original, *self.data_outputs) and not has_target(mapped, *self.outputs)
        }
        return [case for case in mapped_cases if case.case_id not in excluded_ids], sorted(excluded_ids)

    def _map_case(self, case: Case) -> Case:
        """Return a case with the ground truth of the scored outputs, under their names."""
        # For example, {"grade": {"targets": 1}, "mask": {"streams": ...}}. A value of None is unknown.
        truth_by_output = {pair.model_output.name: pair.map_ground_truth(case) for pair in self.pairs}
        fields: dict[str, Any] = {}
        if self._mask_mapping:
            fields["streams"] = truth_by_output[self._mask_mapping.model_output.name]["streams"]
        for field in TRUTH_FIELDS:  # such as case.targets, which holds a value by the name of each output
            mapped_values = {name: truth.get(field) for name, truth in truth_by_output.items()}
            values = {**getattr(case, field), **mapped_values}
            fields[field] = {name: value for name, value in values.items() if value is not None}
        mapped_case = replace(case, **fields)
        if self._mask_mapping is None or not case.unknown_classes:
            return mapped_case
        return _map_unknown_classes(mapped_case, self._mask_mapping)

    def _choose_metrics(self, resolved: ResolvedConfig) -> tuple[Sequence[str], list[str]]:
        """Return the metrics to compute, and the run's metrics that apply to none of the scored outputs."""
        requested = resolve_metric_names(resolved.config.metrics, self.outputs, self.cases)
        are_from_command_line = resolved.origins.get("metrics") == COMMAND_LINE  # then all of them are kept
        inapplicable = [] if are_from_command_line else [name for name in requested if not self._can_compute(name)]
        chosen = [name for name in requested if name not in inapplicable]
        if not chosen:
            chosen = list(resolve_metric_names(["auto"], self.outputs, self.cases))
        chosen += [name for pair in self.pairs for name in pair.list_extra_metrics() if self._can_compute(name)]
        return list(dict.fromkeys(chosen)), inapplicable

    def _can_compute(self, metric_name: str) -> bool:
        """Whether a metric applies to any of the scored outputs."""
        try:
            return bool(build_metrics([metric_name], self.outputs))
        except ConfigError:
            return False

    def convert(self, predicted: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return predictions in the common classes. Those of outputs that are not scored are dropped.

        A key is the name of an output, with suffixes if the tensor only accompanies its prediction:

        | key | tensor | conversion |
        | --- | --- | --- |
        | ``grade`` | the prediction | `convert` of the pair |
        | ``grade:weighted`` | that before the correction for class weights | the same |
        | ``grade:weights`` | the pooling weights of a study's videos | `convert_weights` of the pair |
        | ``ef:interval`` | the prediction interval of a forecast | none |
        """
        pair_by_name = {pair.model_output.name: pair for pair in self.pairs}
        converted = {}
        for key, tensor in predicted.items():
            key_without_suffixes = key.rpartition(":")[0].removesuffix(WEIGHTED_SUFFIX)
            pair = pair_by_name.get(key) or pair_by_name.get(key_without_suffixes)
            if pair is None:
                continue
            if key.endswith(INTERVAL_SUFFIX):
                converted[key] = tensor
            elif key.endswith(PoolingSpec.OF_WEIGHTS):
                converted[key] = pair.convert_weights(tensor)
            else:
                converted[key] = pair.convert(tensor)
        return converted

    def restore_model_classes(self, case: Case) -> Case:
        """Return a case with masks in the model's own classes. A merged class becomes the first of its members."""
        if self._mask_mapping is None:
            return case
        model_label_by_label = {
            label: group.model_indices[0] + 1 for label, group in enumerate(self._mask_mapping.common_groups, 1)
        }
        return replace(case, streams=renumber_masks(case, model_label_by_label))

    def record(self, rows: Sequence[CaseRow] = ()) -> dict[str, Any]:
        """Return the classes by output, the ids of the excluded cases, and the lines to show (key ``said``)."""
        return {
            "outputs": {pair.model_output.name: pair.record() for pair in self.pairs},
            "left_out": self._excluded_ids,
            "said": [*self._notes, *(self._describe_results(rows) if rows else ())],
        }

    def _describe_results(self, rows: Sequence[CaseRow]) -> list[str]:
        """Return lines with the number of cases per class, and the area bias of differently defined structures."""
        scored_rows = [row for row in rows if row["scored_frames"]]
        class_counts = Counter(name for row in scored_rows for name in row.classes)  # by "output: class"
        lines = []
        for output in self.outputs:
            counts = [f"{name} in {class_counts[f'{output.name}: {name}']}" for name in task_of(output).classes(output)]
            if counts:
                total = counted(len(scored_rows), "scored case")
                lines.append(f"Output {output.name}: Of {total}, the annotation has {join_truncated(counts, 20)}.")
        if self._mask_mapping is not None:
            lines += _describe_area_bias(self._mask_mapping, scored_rows)
        return lines


def _map_unknown_classes(case: Case, masks: MaskMapping) -> Case:
    """Renumber the classes that nobody annotated in a case. If these are all scored classes, drop its masks.

    ``case.unknown_classes`` holds the labels of these classes. A merged class is unknown if any of its members is.
    """
    data_labels_by_class = [{index + 1 for index in group.data_indices} for group in masks.common_groups]
    unknown_labels = tuple(
        label
        for label, data_labels in enumerate(data_labels_by_class, 1)
        if data_labels.intersection(case.unknown_classes)
    )
    if len(unknown_labels) == len(data_labels_by_class):
        return drop_masks(replace(case, unknown_classes=()))
    return replace(case, unknown_classes=unknown_labels)


def _describe_area_bias(masks: MaskMapping, rows: Sequence[CaseRow]) -> Iterator[str]:
    """Yield the mean relative error of the area of each structure that model and data define differently."""
    confusion = np.array([row.pixels for row in rows])  # [case, true class, predicted class]
    for label, group in enumerate(masks.common_groups, start=1):
        true_areas = confusion[:, label].sum(axis=1)
        predicted_areas = confusion[:, :, label].sum(axis=1)
        is_present = true_areas > 0
        if masks.is_approximate(group) and is_present.any():
            bias_percent = 100 * np.mean(predicted_areas[is_present] / true_areas[is_present] - 1)
            yield (
                f"Output {masks.model_output.name}: The area of ~{group.name} has a mean bias of {bias_percent:+.1f} %."
            )
