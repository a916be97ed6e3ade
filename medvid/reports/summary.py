"""The head of the report: the result, the baselines, and how far it can be trusted."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from medvid.evaluation.analysis.withheld import reasons_of
from medvid.evaluation.results import OF_THE_MODEL, SMALL
from medvid.formatting import as_float, counted, joined, metric_name, number
from medvid.reports.embed import Picture
from medvid.reports.names import find_unit, spell_out
from medvid.reports.overview import leave_out_classes, list_left_out, tabulate_first_screen
from medvid.reports.render.bars import Bar, make_bars
from medvid.reports.render.pages import render
from medvid.reports.result_tables import format_p_value
from medvid.reports.robustness import describe_findings
from medvid.reports.rundata import RunData
from medvid.runs.cautions import NO_HEALTHY_FRAMES
from medvid.runs.flaws import Flaw, read_flaws
from medvid.statistics.intervals import FEWEST_ALIKE, has_width
from medvid.statistics.permutation import SIGNIFICANT

_MOST_NOTES = 20
_PART = {"test": "held-out test", "val": "validation", "train": "training"}


@dataclass(frozen=True)
class _Verdict:
    """A claim, which the page sets in a CSS style, and the text that follows it."""

    claim: str = ""
    style: str = ""
    rest: str = ""


def list_notices(run: RunData) -> list[str]:
    """Return what stands above the result: an unfinished run, warnings, and the notes that are not said beside it."""
    record = run.record
    lines = [spell_out(str(line)) for line in record.get("warnings") or ()]
    if record.get("status") in ("failed", "stopped"):
        lines.insert(0, f"The run {record['status']} before its end: what follows is incomplete.")
    beside_result = [] if math.isnan(run.result(run.headline)) else list_cautions(run)
    notes = [str(note) for note in dict.fromkeys(record.get("notes") or ()) if note not in beside_result]
    lines += [note[:1].upper() + note[1:] for note in notes[:_MOST_NOTES]]
    if further := notes[_MOST_NOTES:]:
        lines.append(f"The JSON record beside this page has {counted(len(further), 'further note')}.")
    return list(dict.fromkeys(lines))


def render_summary(run: RunData, extremes: Sequence[Picture] = ()) -> Markup:
    """Return the headline number, bars against the baselines, pictures of the extreme cases, and the verdict."""
    name = run.headline
    if math.isnan(run.result(name)):
        is_withheld = any(name in reasons_of(row) for row in run.scored)
        return render("medvid/reports/templates/no_result.html", run=run, is_withheld=is_withheld)
    if left_out := list_left_out(run):
        run = leave_out_classes(run, left_out)
    frames_alone = run.record.get("frames_alone")
    return render(
        "medvid/reports/templates/summary.html",
        run=run,
        meaning=_describe_headline(run),
        bars=_list_bars(run),
        extremes=extremes,
        overview=tabulate_first_screen(run),
        left_out=left_out,
        cautions=list_cautions(run),
        verdict=_judge(run),
        unscored_baselines=[f"the {row.label}" for row in run.results.baselines.values() if not row[name].is_defined],
        numbers=describe_numbers(run),
        findings=describe_findings(run.record).values(),
        frames_alone=describe_frames_alone(frames_alone) if frames_alone else "",
        SMALL=SMALL,
    )


def _describe_headline(run: RunData) -> str:
    name = run.headline
    words = ("mean " if run.of_cases(name) else "") + spell_out(metric_name(name))
    if unit := find_unit(run, name):
        words += f" in {unit}"
    if run.scored:
        cases = counted(len(run.scored), f"{_PART.get(str(run.record.get('split')), '')} case".strip())
        may_omit_cases = name == "dice-present" or any(name in reasons_of(row) for row in run.scored)
        counted_cases = len(run.values(name))
        words += f", {counted_cases} of {cases}" if may_omit_cases and counted_cases < len(run.scored) else f", {cases}"
    words += f" ({'higher' if run.higher_is_better(name) else 'lower'} is better)"
    if name in ("dice", "dice-present"):
        words += ". Dice is the overlap with the drawn outline, from 0 to 1."
    if name == "dice-present":
        words += " Frames without an outline do not count."
    return words


def _list_bars(run: RunData) -> list[Bar]:
    """Return a bar for the model and one for each baseline."""
    name = run.headline
    values = {"this model": run.result(name)}
    if name in run.live:
        values["this model, live"] = run.live[name]
    if (pair := (run.record.get("own_test") or {}).get(name)) and not run.absent:
        values["on the run's own test cases"] = pair["own"]
    values |= {row.label: row[name].value for row in run.results.baselines.values()}
    return make_bars(values, run.higher_is_better(name), {"this model": "own"})


def _judge(run: RunData) -> _Verdict:
    """Say whether the model beats those trivial baselines that have a value."""
    if len(run.outputs) == 1 and set(run.record.get("video_shares", ())) == {0}:
        return _Verdict("The answers do not use the videos, so this is the result of a baseline.", "bad")
    results = run.results
    if not results.baselines:
        return _Verdict(rest="No trivial baseline was scored, so there is nothing to compare the value with.")
    model = results.rows[0]
    scored = {key: row for key, row in results.baselines.items() if row[run.headline].is_defined}
    named = {key: f"the {row.label} ({number(row[run.headline].value)})" for key, row in scored.items()}
    unbeaten = [key for key, row in scored.items() if not results.beats(model, row)]
    beaten = [named[key] for key, row in scored.items() if results.beats_clearly(model, row)]
    narrow = [name for key, name in named.items() if key not in unbeaten and name not in beaten]
    if len(beaten) == len(results.baselines):
        of_them = {1: "the trivial baseline", 2: "both trivial baselines"}.get(len(beaten), "all trivial baselines")
        return _Verdict(f"The model beats {of_them}", "good", f": {joined(beaten)}.")
    if not unbeaten and not narrow:
        return _Verdict(f"The model beats {joined(beaten)}." if beaten else "", "good")

    also = f" It does beat {joined(beaten)}." if beaten else ""
    by_chance = f"scores better than {joined(narrow)}, but on these cases that may be chance."
    if not unbeaten:
        return _Verdict(rest=f"The model {by_chance}{also}")
    if narrow:
        also += f" It {by_chance}"
    verb = "does not beat" if len(unbeaten) == 1 else "beats neither"
    claim = f"The model {verb} {' nor '.join(named[key] for key in unbeaten)}."
    if "baselines_fitted_to" in run.record:  # on a few cases, or on one class, nothing can beat them
        return _Verdict(rest=claim + also)
    if unbeaten == ["single-frames"]:
        return _Verdict(claim, "bad", f"{also} Following the video through time has not helped on these cases.")
    blind = "A predictor that never looks at the video does at least as well"
    why = "Training has not helped" if set(unbeaten) <= set(OF_THE_MODEL) else blind
    return _Verdict(claim, "bad", f"{also} {why}: this result is of no use yet.")


def list_cautions(run: RunData) -> list[str]:
    """Warn of masks that are not fully drawn, of missed events and lesions, and of unseen healthy tissue."""
    flaws = read_flaws(run.record)
    cautions = [*flaws.get(Flaw.MODEL_LABELLED, ()), *flaws.get(Flaw.SCRIBBLES, ())]
    if run.result("events-found") < 0.5:
        cautions.append(
            "the threshold finds fewer than half of the events. The report shows what lower ones would find, and "
            "medvid-run calibrate RUN --threshold SCORE sets one"
        )
    if run.result("lesions-found") < 0.5:
        cautions.append("the model finds fewer than half of the lesions")
    if run.record.get("lesions", {}).get("had_empty_frames") == 0:
        cautions.append(NO_HEALTHY_FRAMES.removesuffix("."))
    return cautions


def describe_frames_alone(found: Mapping[str, Any]) -> str:
    """Put the result of `medvid.evaluation.analysis.uncertainty.compare_frames_alone` into words."""
    whole, alone, difference, low, high = (
        as_float(found[key]) for key in ("whole", "alone", "difference", "low", "high")
    )
    interval = f"95 % interval {number(low)} to {number(high)}"
    if not has_width(low, high):
        interval = "too few patients for an interval" if found["patients"] < 2 else "the same in all patients"
        low = high = difference if found["patients"] >= FEWEST_ALIKE else math.nan
    if found.get("p_value", 0) >= SIGNIFICANT:
        interval += f"; p = {format_p_value(found['p_value'])}"
        low = high = math.nan
    gains, loses = (low > 0, high < 0) if found["higher_is_better"] else (high < 0, low > 0)
    verdict = "These cases do not show that the model relies on other frames"
    if (gains or loses) and max(abs(low), abs(high)) < 0.01 * abs(whole):  # certain, but less than a hundredth
        verdict = "The other frames make hardly any difference"
    elif gains or loses:
        verdict = "The model relies on other frames" if gains else "The model does better without the other frames"
    return (
        f"{verdict}: on {counted(found['cases'], 'case')}, {metric_name(found['metric'])} is {number(whole)} with them "
        f"and {number(alone)} with each frame alone, a difference of {number(difference)} ({interval})."
    )


def describe_numbers(run: RunData) -> Iterator[str]:
    """Say how much the videos add, how often intervals held, and what baselines reach in the scores of change."""
    yield from run.record.get("shrinkage", ())
    for output in run.others:
        columns = [f"{kind}/{output.name}" for kind in ("lower", "true", "upper")]
        rows = ([as_float(row.get(column)) for column in columns] for row in run.scored)
        if held := [low <= true <= high for low, true, high in rows if math.isfinite(low + true)]:
            cases = counted(len(held), "case")
            yield f"The 90 % interval of {output.name} held the true value in {sum(held)} of {cases}."
    for metric in ("c-index", "auroc-worsened"):
        scores = [(row[metric].value, row.label) for row in run.results.baselines.values()]
        if known := [(score, label) for score, label in scores if math.isfinite(score)]:
            best, label = max(known)
            ours = number(run.result(metric))
            yield f"{metric_name(metric)}: the model reaches {ours}, and the {label} {number(best)}."
