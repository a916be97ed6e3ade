"""Report a model's robustness: to perturbed videos, to other data, and how well it estimates its own Dice.

This module only words what the analyses have put into the record. A "change" is a perturbation of the test videos, such
as a rotation. The record's ``changed_cases``, here called ``robustness``, has these entries among others:

    metric, unchanged   the name of the headline metric, and its value without any change
    changes             for each change: the score without it (``unchanged``) and with it (``changed``), the number of
                        cases that got no prediction (``unanswered``), and a ``p_value``
    quality_estimate    how many changed videos had a ``bad`` Dice, and how many of those got a warning of low quality
                        (``bad_cautioned``)
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from medvid.evaluation.analysis.quality_estimate import BAD_DICE, GOOD_DICE
from medvid.evaluation.analysis.score_loss import is_large_loss
from medvid.formatting import as_float, counted, joined, metric_name, number
from medvid.reports.render.bars import Bar, make_bars
from medvid.reports.rundata import RunData
from medvid.statistics.permutation import SIGNIFICANCE_LEVEL, holm

_MIN_CONCLUSIVE_PATIENTS = 20


def list_harmful_changes(robustness: Mapping[str, Any]) -> list[str]:
    """Return the changes in a record's ``changed_cases`` that make the score much worse, or prevent predictions."""
    return [
        name
        for name, entry in robustness["changes"].items()
        if entry["unanswered"]
        or is_large_loss(as_float(entry["unchanged"]), as_float(entry["changed"]), robustness["higher_is_better"])
    ]


def _list_significant_harms(robustness: Mapping[str, Any]) -> list[str]:
    """Return the harmful changes that cannot be chance: predictions or the score are missing, or Holm's p is small."""
    changes = robustness["changes"]
    p_values = holm({name: entry.get("p_value", 1.0) for name, entry in changes.items()})
    return [
        name
        for name in list_harmful_changes(robustness)
        if changes[name]["unanswered"]
        or math.isnan(as_float(changes[name]["changed"]))
        or p_values[name] < SIGNIFICANCE_LEVEL
    ]


def describe_changes(robustness: Mapping[str, Any]) -> str:
    """Summarise a record's ``changed_cases`` in one sentence: which changes break the model, or may do so."""
    changes = robustness["changes"]
    reference = f"{metric_name(robustness['metric'])} {number(robustness['unchanged'])} unchanged"

    def list_values(names: Sequence[str]) -> str:
        return joined([f"{name} ({_format_change(changes[name])})" for name in names])

    significant = _list_significant_harms(robustness)
    unproven = list_values([name for name in list_harmful_changes(robustness) if name not in significant])
    if significant:
        clauses = [f"The model breaks on videos that are {list_values(significant)}, against {reference}"]
        if unproven:
            clauses.append(f"the loss on those that are {unproven} may be chance")
    elif unproven:
        clauses = [f"The score is worse on videos that are {unproven}, against {reference}, but that may be chance"]
    else:
        values = [entry["changed"] for entry in changes.values()]
        worst = min(values) if robustness["higher_is_better"] else max(values)
        clauses = [
            f"None of {len(changes)} image perturbations clearly worsens the score, "
            f"with {reference} and {number(worst)} at worst"
        ]
    estimate = robustness["quality_estimate"]
    if estimate.get("bad"):
        bad_videos = counted(estimate["bad"], "perturbed video")
        clauses.append(f"the quality warning flagged {estimate['bad_cautioned']} of {bad_videos} below Dice {BAD_DICE}")
    if robustness["after_preparation"]:
        clauses.append("the clips were perturbed after preprocessing, so the preprocessor was not tested")
    basis = f"this is based on {counted(robustness['cases'], 'case')} of {counted(robustness['patients'], 'patient')}"
    if robustness["patients"] < _MIN_CONCLUSIVE_PATIENTS:
        basis += ", so it is only a hint"
    return "; ".join([*clauses, basis]) + "."


def _format_change(entry: Mapping[str, Any]) -> str:
    """Format the score under one change, and the number of cases that got no prediction."""
    value = as_float(entry["changed"])
    phrases = []
    if math.isfinite(value):
        phrases.append(number(value))
    if entry["unanswered"]:
        phrases.append(f"no prediction for {counted(entry['unanswered'], 'case')}")
    return ", ".join(phrases) or "undefined"


@dataclass(frozen=True)
class RobustnessSummary:
    """The page's section on perturbed videos: a summary sentence, a bar for each change, and their caption."""

    sentence: str
    bars: Sequence[Bar]
    caption: str


def summarise_robustness(run: RunData) -> RobustnessSummary | None:
    """Return what the page shows of the changed cases; None if none were scored."""
    robustness = run.record.get("changed_cases")
    if not robustness:
        return None
    entries = {"unchanged": {"changed": robustness["unchanged"], "unanswered": 0}, **robustness["changes"]}
    harm_styles = dict.fromkeys(list_harmful_changes(robustness), "bad")
    values = {name: as_float(entry["changed"]) for name, entry in entries.items()}
    bars = make_bars(values, robustness["higher_is_better"], {"unchanged": "own", **harm_styles})
    bars = [replace(bar, text=_format_change(entries[bar.label])) for bar in bars]
    direction = "higher" if robustness["higher_is_better"] else "lower"
    caption = f"{metric_name(robustness['metric'])} under each perturbation ({direction} is better)."
    if harm_styles:
        caption += " Orange marks a large loss."
    return RobustnessSummary(describe_changes(robustness), bars, caption)


def describe_findings(record: Mapping[str, Any]) -> dict[str, str]:
    """Return sentences on the original test result, the worst cases and the Dice estimate, by console label.

    For each column, the record's ``own_test`` has the value on these data (``here``) and on the test split of the
    model's training run (``own``).
    """
    sentences = {}
    if pairs := record.get("own_test"):
        # Report only the first metric: its overall value if it has one, and otherwise all its columns.
        metric = next(iter(pairs)).split("/")[0]
        columns = [metric] if metric in pairs else [name for name in pairs if name.split("/")[0] == metric]
        sentences["own test"] = " ".join(
            f"{metric_name(name)} is {number(pairs[name]['here'])} on these data, and was {number(pairs[name]['own'])} "
            "on the run's own test cases."
            for name in columns
        )
    if worst := record.get("worst_cases"):
        sentences["worst"] = f"The model does worst on {joined([_format_case(case) for case in worst])}."
    if estimate := record.get("quality_estimate"):
        bad = _describe_warned_cases(estimate, "bad", f"below Dice {BAD_DICE}")
        good = _describe_warned_cases(estimate, "good", f"above {GOOD_DICE}")
        error = number(estimate["mean_absolute_error"])
        sentences["estimate"] = f"The model's own estimate of Dice is off by {error} on average; {bad}, and {good}."
    return sentences


def _describe_warned_cases(estimate: Mapping[str, Any], kind: str, dice_range: str) -> str:
    """Describe how many of the ``bad`` or ``good`` cases got a warning of low quality."""
    if not estimate[kind]:
        return f"no case is {dice_range}"
    return f"{estimate[f'{kind}_cautioned']} of {counted(estimate[kind], 'case')} {dice_range} got a caution"


def _format_case(case: Mapping[str, Any]) -> str:
    value = as_float(case["value"])
    details = []
    if math.isfinite(value):
        details.append(f"{metric_name(case['metric'])} {number(value)}")
    if case["cautioned"]:
        details.append("cautioned")
    return f"{case['case_id']} ({', '.join(details)})" if details else str(case["case_id"])
