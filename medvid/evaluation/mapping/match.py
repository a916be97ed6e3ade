"""Match a model's outputs and classes with those of a data set, and describe the mapping to the user.

External data rarely name or divide their classes as the training data did. `match` first pairs each output of the
model with one of the data, and then finds the classes that both have: by name, by the synonyms of medvid's
vocabulary, and by the user's rules in ``evaluate.map`` (see `rules`). For example::

    model:  mask = background, lv, myocardium
    data:   mask = background, left_atrium, left_ventricle
    scored: mask = lv

Here ``left_ventricle`` is a synonym of ``lv``. The myocardium is not tested, and the atrium counts as background.
The resulting `DatasetMapping` converts both the predictions and the ground truth to these common classes. A "pair" is
the `OutputMapping` of one output; `kinds` has a subclass for each task.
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
    NumberMapping,
    are_comparable,
    get_mapping_class,
    renumber_masks,
)
from medvid.evaluation.mapping.pairs import OutputMapping
from medvid.evaluation.mapping.rules import DATA, DROP, MODEL, Rules, create_rule_error, list_members
from medvid.evaluation.metric_choice import build_metrics, resolve_metric_names
from medvid.formatting import counted
from medvid.measuring.names import term_key
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.resolved import ResolvedConfig
from medvid_core.caller import spell_option
from medvid_core.data.cases import Case, Index, drop_masks
from medvid_core.errors import ConfigError, DataError, did_you_mean, join_truncated
from medvid_core.evaluation.scoring import CaseRow
from medvid_core.inference.running import INTERVAL_SUFFIX
from medvid_core.metrics import WEIGHTED_SUFFIX
from medvid_core.specs import OutputSpec, PoolingSpec
from medvid_core.tasks import has_target, task_of

_GENERIC_OUTPUT_NAMES = {"mask", "label", "frame_label", "points", "anomaly"}
"""The default output names of manifests and folders, which do not indicate what an output holds."""


def match(outputs: Sequence[OutputSpec], index: Index, resolved: ResolvedConfig) -> DatasetMapping | None:
    """Match outputs and classes by the vocabulary and by ``evaluate.map``; None if they are the same already.

    Args:
        outputs: what the model predicts.
        index: the cases to score, and what their data set offers.
        resolved: the settings of the evaluation.

    Raises:
        ConfigError: a rule is wrong, a unit is ambiguous, or no class is common. DataError: no case is left.
    """
    rules = Rules(resolved.config.evaluate.map, {MODEL: outputs, DATA: index.outputs})
    candidate_pairs = [
        get_mapping_class(output)(output, partners, rules, index.cases)
        for output, partners in _pair_outputs(outputs, index.outputs, rules)
    ]
    pairs = [pair for pair in candidate_pairs if pair.common_groups]
    _check_rules_are_used(rules, pairs, (*outputs, *index.outputs))
    if not pairs:
        raise _create_no_match_error(outputs, index.outputs, candidate_pairs, rules)
    for pair in pairs:
        pair.prepare()
    notes = list(_describe_mapping(outputs, pairs, rules))
    needs_no_mapping = not notes and not rules.all and _have_same_outputs(outputs, index.outputs)
    if needs_no_mapping:
        return None
    return DatasetMapping(outputs, pairs, resolved, notes)


def _have_same_outputs(model_outputs: Sequence[OutputSpec], data_outputs: Sequence[OutputSpec]) -> bool:
    """Return whether the data have every output of the model, with the same name, task and classes."""
    data_signatures = {(output.name, output.task, output.classes) for output in data_outputs}
    return all((output.name, output.task, output.classes) in data_signatures for output in model_outputs)


def _get_mapped_output_name(side: str, output: OutputSpec, rules: Rules) -> str:
    """Return an output's name after the user's rules, or `DROP`. ``side`` is `MODEL` or `DATA`."""
    # In an output "polyp" with the classes "polyp" and "tool", a rule on "polyp" means the class, not the output.
    is_named_like_a_class = output.name in output.classes and len(list_members(output)) > 1
    if is_named_like_a_class:
        return output.name
    return rules.find_rule(side, output, output.name).target or output.name


def _pair_outputs(
    outputs: Sequence[OutputSpec], data_outputs: Sequence[OutputSpec], rules: Rules
) -> Iterator[tuple[OutputSpec, list[OutputSpec]]]:
    """Yield each model output with the data outputs to compare it with.

    Outputs are paired by name, or if they are the only two of their task and one has a generic name. A regression
    output is paired with all numeric outputs of the data.
    """
    model_names = _map_output_names(MODEL, outputs, rules)
    data_names = _map_output_names(DATA, data_outputs, rules)
    for output, name in model_names.items():
        candidates = {other: other_name for other, other_name in data_names.items() if are_comparable(output, other)}
        if not candidates:
            continue
        is_only_pair = len(candidates) == 1 and sum(are_comparable(output, other) for other in model_names) == 1
        has_generic_name = not _GENERIC_OUTPUT_NAMES.isdisjoint([name, *candidates.values()])
        if get_mapping_class(output) is NumberMapping or (is_only_pair and has_generic_name):
            yield output, list(candidates)
        elif matches := _match_by_name(output, name, candidates):
            yield output, matches


def _match_by_name(output: OutputSpec, name: str, candidates: Mapping[OutputSpec, str]) -> list[OutputSpec]:
    """Return the one data output that has this name, or else a synonym of it; an empty list if there is none."""
    exact_matches = [other for other, other_name in candidates.items() if other_name == name]
    matches = exact_matches or [
        other for other, other_name in candidates.items() if term_key(other_name) == term_key(name)
    ]
    if len(matches) > 1:
        raise ConfigError(
            f"The data's {' and '.join(other.name for other in matches)} both stand for the model's "
            f"{output.name}. Drop all but one in evaluate.map, with rules such as data/NAME:-."
        )
    return matches


def _map_output_names(side: str, outputs: Sequence[OutputSpec], rules: Rules) -> dict[OutputSpec, str]:
    """Return output → its name after the rules, for the outputs that are not dropped."""
    names = {output: _get_mapped_output_name(side, output, rules) for output in outputs}
    return {output: name for output, name in names.items() if name != DROP}


def _check_rules_are_used(rules: Rules, pairs: Sequence[OutputMapping], outputs: Sequence[OutputSpec]) -> None:
    """Reject a rule that leads to no common class, because a misspelt name would silently drop a class."""
    used_rules = {rule for pair in pairs for group in pair.common_groups for rule in group.rules}
    for pair in pairs:
        if not isinstance(pair, NumberMapping):  # a rule may also rename a whole output
            output_rules = (
                rules.find_rule(MODEL, pair.model_output, pair.model_output.name),
                rules.find_rule(DATA, pair.data_outputs[0], pair.data_outputs[0].name),
            )
            used_rules |= {rule for rule in output_rules if not rule.is_approximate}
    for rule in rules.all:
        needs_common_class = rule.target != DROP and not rule.unit
        if needs_common_class and rule not in used_rules:
            known_names = {name for output in outputs for name in (output.name, *list_members(output))}
            source_names = {source.name for source in rule.sources}
            hint = did_you_mean(rule.target, sorted(known_names - {rule.target} - source_names))
            raise create_rule_error(
                rule.text,
                f"it leads to no class that both model and data have.{hint} To drop a class, write NAME:-. Model and "
                f"data have {_describe_outputs(outputs)}.",
            )


def _describe_outputs(outputs: Sequence[OutputSpec]) -> str:
    return (
        " and ".join(f"{output.name} ({output.task}: {join_truncated(output.classes, 20)})" for output in outputs)
        or "nothing"
    )


def _create_no_match_error(
    outputs: Sequence[OutputSpec],
    data_outputs: Sequence[OutputSpec],
    candidate_pairs: Sequence[OutputMapping],
    rules: Rules,
) -> ConfigError:
    """Return the error that no class is common, with a rule that might help."""
    examples = [
        f"{name}:{pair.names_by_side[DATA][0]}" for pair in candidate_pairs for name in pair.list_unmatched(MODEL)
    ]
    examples += [
        f"{output.name}:{other.name}" for output in outputs for other in data_outputs if are_comparable(output, other)
    ]
    if any(rule.target == DROP for rule in rules.all):
        advice = "Drop less in evaluate.map."
    elif examples:
        advice = f"If two names mean the same, say so, as in: {rules.format_with_rule(examples[0])}"
    else:
        advice = "Evaluate on data of the same task; a manifest's numbers are named with dataset.targets=[…]."
    return ConfigError(
        f"The model predicts {_describe_outputs(outputs)}, but the data hold {_describe_outputs(data_outputs)}: "
        "they have no class in common. " + advice
    )


def _describe_mapping(outputs: Sequence[OutputSpec], pairs: Sequence[OutputMapping], rules: Rules) -> Iterator[str]:
    """Yield a line for each difference between model and data; nothing if their classes are the same."""
    pair_by_output = {pair.model_output: pair for pair in pairs}
    for output in outputs:
        if (pair := pair_by_output.get(output)) is None:
            is_dropped = _get_mapped_output_name(MODEL, output, rules) == DROP
            reason = "it was dropped" if is_dropped else "nothing in the data matches it"
            yield f"The output {output.name} is not tested, since {reason}."
            continue
        if not isinstance(pair, NumberMapping) and pair.data_outputs[0].name != output.name:
            yield f"The output {output.name} is compared with the data's {pair.data_outputs[0].name}."
        yield from (f"Output {output.name}: {line}" for line in pair.describe_differences())
        if pair.list_unmatched(MODEL) and pair.list_unmatched(DATA):
            yield f"Output {output.name}: If two of these names mean the same, say so with evaluate.map=[NAME:OTHER]."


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
        original_cases = pairs[0].cases  # all pairs have the same cases
        mapped_cases = [self._map_case(case) for case in original_cases]
        # Exclude the cases that were annotated, but only with classes that are not scored.
        excluded_ids = {
            original.case_id
            for original, mapped in zip(original_cases, mapped_cases, strict=True)
            if has_target(original, *self.data_outputs) and not has_target(mapped, *self.outputs)
        }
        self.cases: Sequence[Case] = [case for case in mapped_cases if case.case_id not in excluded_ids]
        if not self.cases:
            problem = f"No case is annotated with what the model predicts. Try another {spell_option('split')} or rule."
            raise DataError("\n".join([problem, *notes]))
        self.metrics, inapplicable = self._choose_metrics(resolved)
        self._excluded_ids = sorted(excluded_ids)
        metric_notes = [f"The run's metric {name} applies to none of the scored outputs." for name in inapplicable]
        self._notes = [*notes, *metric_notes]

    def _check_prompts(self, kind: str) -> None:
        """Reject prompting if classes of the model are merged, since a prompt belongs to a single class."""
        if kind == "none" or not self._mask_mapping:
            return
        if merged := [group for group in self._mask_mapping.common_groups if len(group.model_indices) > 1]:
            raise ConfigError(
                f"evaluate.prompt={kind}: a prompt points at one class of the model, but "
                f"{self._mask_mapping.describe_group(merged[0])}. Leave out the rule, or set evaluate.prompt=none."
            )

    def _map_case(self, case: Case) -> Case:
        """Return a case with the ground truth of the scored outputs, under their names."""
        truth_by_output = {pair.model_output.name: pair.map_ground_truth(case) for pair in self.pairs}
        fields: dict[str, Any] = {}
        if self._mask_mapping:
            fields["streams"] = truth_by_output[self._mask_mapping.model_output.name]["streams"]
        for field in TRUTH_FIELDS:
            mapped_values = {name: truth.get(field) for name, truth in truth_by_output.items()}
            values = {**getattr(case, field), **mapped_values}
            fields[field] = {name: value for name, value in values.items() if value is not None}
        mapped_case = replace(case, **fields)
        if self._mask_mapping is None or not case.unknown_classes:
            return mapped_case
        return _map_unknown_classes(mapped_case, self._mask_mapping)

    def _choose_metrics(self, resolved: ResolvedConfig) -> tuple[Sequence[str], list[str]]:
        """Return the metrics, and those of the run that no longer apply. Metrics from the command line are all kept."""

        def is_applicable(name: str) -> bool:
            try:
                return bool(build_metrics([name], self.outputs))
            except ConfigError:
                return False

        names = resolve_metric_names(resolved.config.metrics, self.outputs, self.cases)
        inapplicable = []
        if resolved.origins.get("metrics") != COMMAND_LINE:
            inapplicable = [name for name in names if not is_applicable(name)]
        applicable = [name for name in names if name not in inapplicable]
        if not applicable:
            applicable = list(resolve_metric_names(["auto"], self.outputs, self.cases))
        extra_names = [name for pair in self.pairs for name in pair.list_extra_metrics() if is_applicable(name)]
        return list(dict.fromkeys([*applicable, *extra_names])), inapplicable

    def convert(self, predicted: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return predictions in the common classes. Those of outputs that are not scored are dropped.

        A key is the name of an output, or ``<name>:<suffix>`` for a tensor that accompanies it, such as a prediction
        interval, or the predictions and weights of a study's videos.
        """
        pair_by_name = {pair.model_output.name: pair for pair in self.pairs}
        converted = {}
        for key, tensor in predicted.items():
            output_name = key.rpartition(":")[0].removesuffix(WEIGHTED_SUFFIX)
            pair = pair_by_name.get(key) or pair_by_name.get(output_name)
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
        """Return a case with masks in the model's own classes."""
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
    """Renumber the classes that were not annotated in a case's masks, and drop the masks if no scored class was.

    A merged class is unknown if any of its members is. Mask labels count from 1, since 0 is the background.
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
