"""Match a model's outputs and classes with those of a data set, and describe the mapping to the user.

External data rarely name or divide their classes as the training data did. `match` first pairs each output of the
model with one of the data, and then finds the classes that both have: by name, by the synonyms of medvid's
vocabulary, and by the user's rules in ``evaluate.map`` (see `rules`). For example::

    model:  mask = background, lv, myocardium
    data:   mask = background, left_atrium, left_ventricle
    scored: mask = lv

Here ``left_ventricle`` is a synonym of ``lv``. The myocardium is not tested, and the atrium counts as background.
The resulting `DatasetMapping` converts both the predictions and the ground truth to these common classes.

A "pair" is the `OutputMapping` of one model output; its ``common_groups`` are the classes that model and data share.
A "side" is `MODEL` or `DATA`. A rule such as ``cavity:lv`` has the ``target`` ``lv``; ``atrium:-`` has `DROP`.
"""

from collections.abc import Iterator, Mapping, Sequence

from medvid.evaluation.mapping.dataset_mapping import DatasetMapping
from medvid.evaluation.mapping.kinds import are_comparable, get_mapping_class
from medvid.evaluation.mapping.pairs import OutputMapping
from medvid.evaluation.mapping.regression import NumberMapping
from medvid.evaluation.mapping.rules import DATA, DROP, MODEL, Rule, Rules, create_rule_error, list_members
from medvid.measuring.names import term_key
from medvid.settings.resolved import ResolvedConfig
from medvid_core.data.cases import Index
from medvid_core.errors import ConfigError, did_you_mean, join_truncated
from medvid_core.specs import OutputSpec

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

    Only outputs of comparable tasks are paired. The first rule that applies decides:

    1. A regression output is paired with all numeric outputs of the data.
    2. If each side has only one output of the task, and either has a generic name such as ``mask``, they are paired.
    3. Outputs with the same name, or with synonyms, are paired.
    """
    model_names = _map_output_names(MODEL, outputs, rules)
    data_names = _map_output_names(DATA, data_outputs, rules)
    for output, name in model_names.items():
        candidates = {other: other_name for other, other_name in data_names.items() if are_comparable(output, other)}
        if not candidates:
            continue
        is_regression = get_mapping_class(output) is NumberMapping
        num_model_outputs_of_task = sum(are_comparable(output, other) for other in model_names)
        is_only_pair = len(candidates) == 1 and num_model_outputs_of_task == 1
        has_generic_name = not _GENERIC_OUTPUT_NAMES.isdisjoint([name, *candidates.values()])
        if is_regression or (is_only_pair and has_generic_name):
            yield output, list(candidates)
        elif matches := _match_by_name(output, name, candidates):
            yield output, matches


def _match_by_name(output: OutputSpec, name: str, candidates: Mapping[OutputSpec, str]) -> list[OutputSpec]:
    """Return the one data output that has this name, or else a synonym of it; an empty list if there is none."""
    matches = [other for other, other_name in candidates.items() if other_name == name]
    if not matches:
        matches = [other for other, other_name in candidates.items() if term_key(other_name) == term_key(name)]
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
    used_rules = {rule for pair in pairs for rule in _list_used_rules(pair, rules)}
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


def _list_used_rules(pair: OutputMapping, rules: Rules) -> list[Rule]:
    """Return the rules that lead to a pair's common classes, and those that rename its outputs."""
    class_rules = [rule for group in pair.common_groups for rule in group.rules]
    if isinstance(pair, NumberMapping):  # numbers are matched whatever their outputs are called
        return class_rules
    data_output = pair.data_outputs[0]
    output_rules = (
        rules.find_rule(MODEL, pair.model_output, pair.model_output.name),
        rules.find_rule(DATA, data_output, data_output.name),
    )
    return class_rules + [rule for rule in output_rules if not rule.is_approximate]


def _describe_outputs(outputs: Sequence[OutputSpec]) -> str:
    descriptions = [f"{output.name} ({output.task}: {join_truncated(output.classes, 20)})" for output in outputs]
    return " and ".join(descriptions) or "nothing"


def _create_no_match_error(
    outputs: Sequence[OutputSpec],
    data_outputs: Sequence[OutputSpec],
    candidate_pairs: Sequence[OutputMapping],
    rules: Rules,
) -> ConfigError:
    """Return the error that no class is common, with a rule that might help."""
    class_rules = [
        f"{name}:{pair.names_by_side[DATA][0]}" for pair in candidate_pairs for name in pair.list_unmatched(MODEL)
    ]
    output_rules = [
        f"{output.name}:{other.name}" for output in outputs for other in data_outputs if are_comparable(output, other)
    ]
    example_rules = class_rules + output_rules
    if any(rule.target == DROP for rule in rules.all):
        advice = "Drop less in evaluate.map."
    elif example_rules:
        advice = f"If two names mean the same, say so, as in: {rules.format_with_rule(example_rules[0])}"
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
        pair = pair_by_output.get(output)
        if pair is None:
            is_dropped = _get_mapped_output_name(MODEL, output, rules) == DROP
            reason = "it was dropped" if is_dropped else "nothing in the data matches it"
            yield f"The output {output.name} is not tested, since {reason}."
            continue
        if not isinstance(pair, NumberMapping) and pair.data_outputs[0].name != output.name:
            yield f"The output {output.name} is compared with the data's {pair.data_outputs[0].name}."
        yield from (f"Output {output.name}: {line}" for line in pair.describe_differences())
        if pair.list_unmatched(MODEL) and pair.list_unmatched(DATA):
            yield f"Output {output.name}: If two of these names mean the same, say so with evaluate.map=[NAME:OTHER]."
