"""How a model does away from its training data: on changed videos, on other data, and in judging its own masks."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from medvid.evaluation.analysis.estimate import BAD_DICE, GOOD_DICE
from medvid.evaluation.analysis.score_loss import is_large_loss
from medvid.formatting import as_float, counted, joined, metric_name, number
from medvid.reports.render.bars import Bar, make_bars
from medvid.reports.rundata import RunData
from medvid.statistics.permutation import SIGNIFICANT, holm

_FEW_PATIENTS = 20


def list_losses(found: Mapping[str, Any]) -> list[str]:
    """Return the changes in a record's ``changed_cases`` under which the score is much worse, or answers are lost."""
    return [
        name
        for name, entry in found["changes"].items()
        if entry["unanswered"]
        or is_large_loss(as_float(entry["unchanged"]), as_float(entry["changed"]), found["higher_is_better"])
    ]


def _list_breaks(found: Mapping[str, Any]) -> list[str]:
    """Return the losses that are no matter of chance: of answers, of any score, or significant among all changes."""
    changes = found["changes"]
    p_values = holm({name: entry.get("p_value", 1.0) for name, entry in changes.items()})
    return [
        name
        for name in list_losses(found)
        if changes[name]["unanswered"] or math.isnan(as_float(changes[name]["changed"])) or p_values[name] < SIGNIFICANT
    ]


def describe_changes(found: Mapping[str, Any]) -> str:
    """Say in one sentence where the model breaks, where it may, or that it holds."""
    changes, metric = found["changes"], metric_name(found["metric"])
    usual = f"{metric} {number(found['unchanged'])} unchanged"

    def list_values(names: Sequence[str]) -> str:
        return joined([f"{name} ({_format_change(changes[name])})" for name in names])

    breaks = _list_breaks(found)
    unproven = list_values([name for name in list_losses(found) if name not in breaks])
    if breaks:
        clauses = [f"The model breaks on videos that are {list_values(breaks)}, against {usual}"]
        if unproven:
            clauses.append(f"the loss on those that are {unproven} may be chance")
    elif unproven:
        clauses = [f"The score is worse on videos that are {unproven}, against {usual}, but that may be chance"]
    else:
        values = [entry["changed"] for entry in changes.values()]
        worst = min(values) if found["higher_is_better"] else max(values)
        clauses = [f"None of {len(changes)} changes does clear harm, with {usual} and {number(worst)} at worst"]
    if (estimate := found["quality_estimate"]).get("bad"):
        bad = counted(estimate["bad"], "changed video")
        clauses.append(f"the caution found {estimate['bad_cautioned']} of {bad} below Dice {BAD_DICE}")
    if found["after_preparation"]:
        clauses.append("the prepared clips were changed, so the preprocessor was not tested")
    basis = f"this rests on {counted(found['cases'], 'case')} of {counted(found['patients'], 'patient')}"
    return "; ".join([*clauses, basis + ", so it is only a hint" * (found["patients"] < _FEW_PATIENTS)]) + "."


def _format_change(entry: Mapping[str, Any]) -> str:
    value, lost = as_float(entry["changed"]), entry["unanswered"]
    parts = [number(value)] * math.isfinite(value) + [f"no answer for {counted(lost, 'case')}"] * bool(lost)
    return ", ".join(parts) or "undefined"


@dataclass(frozen=True)
class Changes:
    """How the model does on changed videos: in a sentence, and with a bar for each change, and their caption."""

    sentence: str
    bars: Sequence[Bar]
    caption: str


def show_changes(run: RunData) -> Changes | None:
    """Return what the page shows of the changed cases; None if none were scored."""
    if not (found := run.record.get("changed_cases")):
        return None
    entries = {"unchanged": {"changed": found["unchanged"], "unanswered": 0}, **found["changes"]}
    losses = dict.fromkeys(list_losses(found), "bad")
    values = {name: as_float(entry["changed"]) for name, entry in entries.items()}
    bars = make_bars(values, found["higher_is_better"], {"unchanged": "own", **losses})
    bars = [replace(bar, text=_format_change(entries[bar.label])) for bar in bars]
    direction = "higher" if found["higher_is_better"] else "lower"
    caption = f"{metric_name(found['metric'])} under each change ({direction} is better)."
    if losses:
        caption += " Orange marks a large loss."
    return Changes(describe_changes(found), bars, caption)


def describe_findings(record: Mapping[str, Any]) -> dict[str, str]:
    """Return what a record says of the run's own test, the worst cases and the estimate, by label on the console."""
    said = {}
    if pairs := record.get("own_test"):
        metric = next(iter(pairs)).split("/")[0]
        columns = [metric] if metric in pairs else [name for name in pairs if name.split("/")[0] == metric]
        said["own test"] = " ".join(
            f"{metric_name(name)} is {number(pairs[name]['here'])} on these data, and was {number(pairs[name]['own'])} "
            "on the run's own test cases."
            for name in columns
        )
    if worst := record.get("worst_cases"):
        said["worst"] = f"The model does worst on {joined([_format_case(case) for case in worst])}."
    if found := record.get("quality_estimate"):
        bad, good = (
            f"{found[f'{kind}_cautioned']} of {counted(found[kind], 'case')} {where} got a caution"
            if found[kind]
            else f"no case is {where}"
            for kind, where in (("bad", f"below Dice {BAD_DICE}"), ("good", f"above {GOOD_DICE}"))
        )
        error = number(found["mean_absolute_error"])
        said["estimate"] = f"The model's own estimate of Dice is off by {error} on average; {bad}, and {good}."
    return said


def _format_case(case: Mapping[str, Any]) -> str:
    value = as_float(case["value"])
    details = [f"{metric_name(case['metric'])} {number(value)}"] * math.isfinite(value)
    details += ["cautioned"] * case["cautioned"]
    return f"{case['case_id']} ({', '.join(details)})" if details else str(case["case_id"])
