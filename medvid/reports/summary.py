"""The summary at the top of a report: the headline metric, the baselines, and how far the result can be trusted.

The "headline" is the run's first metric. A "trivial baseline" is a simple predictor that is scored on the same cases,
such as a constant. The "verdict" is the sentence that compares the model with these baselines.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from markupsafe import Markup

from medvid.evaluation.analysis.withheld import read_withheld_reasons
from medvid.evaluation.results import MODEL_DEPENDENT_BASELINES, SMALL_SAMPLE_PATIENTS
from medvid.formatting import as_float, counted, joined, metric_name, number
from medvid.reports.embed import CaptionedImage
from medvid.reports.names import find_unit, spell_out
from medvid.reports.overview import exclude_classes, list_absent_classes, tabulate_first_screen
from medvid.reports.render.bars import Bar, make_bars
from medvid.reports.render.pages import render
from medvid.reports.result_tables import format_p_value
from medvid.reports.robustness import describe_findings
from medvid.reports.rundata import RunData
from medvid.runs.flaws import Flaw, read_flaws
from medvid.runs.model_warnings import NO_HEALTHY_FRAMES
from medvid.statistics.intervals import MIN_SIGN_TEST_GROUPS, has_width
from medvid.statistics.permutation import SIGNIFICANCE_LEVEL

_MAX_NOTES = 20
_SPLIT_NAMES = {"test": "held-out test", "val": "validation", "train": "training"}


@dataclass(frozen=True)
class _Verdict:
    """The comparison with the baselines: a ``claim``, highlighted with the CSS class ``style``, and further text."""

    claim: str = ""
    style: str = ""
    rest: str = ""


def list_notices(run: RunData) -> list[str]:
    """Return the notices above the result: an unfinished run, warnings, and the notes that are not shown beside it."""
    record = run.record
    lines = [spell_out(str(line)) for line in record.get("warnings") or ()]
    if record.get("status") in ("failed", "stopped"):
        lines.insert(0, f"The run {record['status']} before its end: what follows is incomplete.")
    # The result warnings are shown beside the headline number, if there is one. They are then not repeated here.
    beside_result = [] if math.isnan(run.result(run.headline)) else list_result_warnings(run)
    notes = [str(note) for note in dict.fromkeys(record.get("notes") or ()) if note not in beside_result]
    lines += [note[:1].upper() + note[1:] for note in notes[:_MAX_NOTES]]
    if hidden_notes := notes[_MAX_NOTES:]:
        lines.append(f"The JSON record beside this page has {counted(len(hidden_notes), 'further note')}.")
    return list(dict.fromkeys(lines))


def render_summary(run: RunData, extremes: Sequence[CaptionedImage] = ()) -> Markup:
    """Return the HTML of the headline number, bars against the baselines, the best and worst case, and the verdict."""
    name = run.headline
    if math.isnan(run.result(name)):
        is_withheld = any(name in read_withheld_reasons(row) for row in run.scored)
        return render("medvid/reports/templates/no_result.html", run=run, is_withheld=is_withheld)
    if excluded_classes := list_absent_classes(run):
        run = exclude_classes(run, excluded_classes)
    frames_alone = run.record.get("frames_alone")
    return render(
        "medvid/reports/templates/summary.html",
        run=run,
        meaning=_describe_headline(run),
        bars=_list_bars(run),
        extremes=extremes,
        overview=tabulate_first_screen(run),
        left_out=excluded_classes,
        cautions=list_result_warnings(run),
        verdict=_compare_with_baselines(run),
        unscored_baselines=[f"the {row.label}" for row in run.results.baselines.values() if not row[name].is_defined],
        numbers=describe_numbers(run),
        findings=describe_findings(run.record).values(),
        frames_alone=describe_frames_alone(frames_alone) if frames_alone else "",
        SMALL=SMALL_SAMPLE_PATIENTS,
    )


def _describe_headline(run: RunData) -> str:
    """Return the caption of the headline number: the metric, its unit, the cases, and the better direction."""
    name = run.headline
    text = ("mean " if run.of_cases(name) else "") + spell_out(metric_name(name))
    if unit := find_unit(run, name):
        text += f" in {unit}"
    if run.scored:
        cases = counted(len(run.scored), f"{_SPLIT_NAMES.get(str(run.record.get('split')), '')} case".strip())
        may_omit_cases = name == "dice-present" or any(name in read_withheld_reasons(row) for row in run.scored)
        num_counted = len(run.values(name))
        text += f", {num_counted} of {cases}" if may_omit_cases and num_counted < len(run.scored) else f", {cases}"
    text += f" ({'higher' if run.higher_is_better(name) else 'lower'} is better)"
    if name in ("dice", "dice-present"):
        text += ". Dice is the overlap with the drawn outline, from 0 to 1."
    if name == "dice-present":
        text += " Frames without an outline do not count."
    return text


def _list_bars(run: RunData) -> list[Bar]:
    """Return a bar for the model and one for each baseline."""
    name = run.headline
    values = {"this model": run.result(name)}
    if name in run.live:
        values["this model, live"] = run.live[name]
    # An evaluation on other data also shows what the model scored on the test split of its own run.
    if (pair := (run.record.get("own_test") or {}).get(name)) and not run.absent:
        values["on the run's own test cases"] = pair["own"]
    values |= {row.label: row[name].value for row in run.results.baselines.values()}
    return make_bars(values, run.higher_is_better(name), {"this model": "own"})


def _compare_with_baselines(run: RunData) -> _Verdict:
    """Return whether the model beats the trivial baselines that have a value: clearly, perhaps by chance, or not."""
    # With ``train.shrink``, ``video_shares`` holds the weight of the network in each predicted number.
    if len(run.outputs) == 1 and set(run.record.get("video_shares", ())) == {0}:
        return _Verdict("The answers do not use the videos, so this is the result of a baseline.", "bad")
    results = run.results
    if not results.baselines:
        return _Verdict(rest="No trivial baseline was scored, so there is nothing to compare the value with.")
    model = results.rows[0]
    baselines = {key: row for key, row in results.baselines.items() if row[run.headline].is_defined}
    descriptions = {key: f"the {row.label} ({number(row[run.headline].value)})" for key, row in baselines.items()}
    # Each baseline is unbeaten, beaten clearly, or beaten by a margin that may be chance. ``unbeaten`` holds the keys
    # of the baselines, and the other two lists hold their descriptions.
    unbeaten = [key for key, row in baselines.items() if not results.beats(model, row)]
    beaten = [descriptions[key] for key, row in baselines.items() if results.beats_clearly(model, row)]
    narrowly_beaten = [name for key, name in descriptions.items() if key not in unbeaten and name not in beaten]
    if len(beaten) == len(results.baselines):
        all_baselines = {1: "the trivial baseline", 2: "both trivial baselines"}.get(
            len(beaten), "all trivial baselines"
        )
        return _Verdict(f"The model beats {all_baselines}", "good", f": {joined(beaten)}.")
    if not unbeaten and not narrowly_beaten:  # some baselines have no value, so "all" cannot be claimed
        return _Verdict(f"The model beats {joined(beaten)}." if beaten else "", "good")

    addition = f" It does beat {joined(beaten)}." if beaten else ""
    by_chance = f"scores better than {joined(narrowly_beaten)}, but on these cases that may be chance."
    if not unbeaten:
        return _Verdict(rest=f"The model {by_chance}{addition}")
    if narrowly_beaten:
        addition += f" It {by_chance}"
    verb = "does not beat" if len(unbeaten) == 1 else "beats neither"
    claim = f"The model {verb} {' nor '.join(descriptions[key] for key in unbeaten)}."
    # These baselines were fitted to the scored cases themselves. On a few cases, or on one class, nothing can beat
    # them, so the claim is not highlighted as a failure.
    if "baselines_fitted_to" in run.record:
        return _Verdict(rest=claim + addition)
    if unbeaten == ["single-frames"]:
        return _Verdict(claim, "bad", f"{addition} Following the video through time has not helped on these cases.")
    blind = "A predictor that never looks at the video does at least as well"
    reason = "Training has not helped" if set(unbeaten) <= set(MODEL_DEPENDENT_BASELINES) else blind
    return _Verdict(claim, "bad", f"{addition} {reason}: this result is of no use yet.")


def list_result_warnings(run: RunData) -> list[str]:
    """Return warnings on incomplete or model-made masks, missed events and lesions, and a lack of healthy frames."""
    flaws = read_flaws(run.record)
    warnings = [*flaws.get(Flaw.MODEL_LABELLED, ()), *flaws.get(Flaw.SCRIBBLES, ())]
    if run.result("events-found") < 0.5:
        warnings.append(
            "the threshold finds fewer than half of the events. The report shows what lower ones would find, and "
            "medvid-run calibrate RUN --threshold SCORE sets one"
        )
    if run.result("lesions-found") < 0.5:
        warnings.append("the model finds fewer than half of the lesions")
    if run.record.get("lesions", {}).get("had_empty_frames") == 0:
        warnings.append(NO_HEALTHY_FRAMES.removesuffix("."))
    return warnings


def describe_frames_alone(ablation: Mapping[str, Any]) -> str:
    """Describe how much temporal context helps, given the result of `compare_frames_alone`.

    That ablation scores the model on whole clips, and on each frame alone.
    """
    with_context = as_float(ablation["whole"])
    without_context = as_float(ablation["alone"])
    difference = as_float(ablation["difference"])
    low = as_float(ablation["low"])
    high = as_float(ablation["high"])
    interval = f"95 % interval {number(low)} to {number(high)}"
    # Bounds of NaN make all comparisons below false, so that no effect is claimed.
    if not has_width(low, high):
        interval = "too few patients for an interval" if ablation["patients"] < 2 else "the same in all patients"
        # With enough patients, the same difference in all of them is significant by a sign test.
        low = high = difference if ablation["patients"] >= MIN_SIGN_TEST_GROUPS else math.nan
    if ablation.get("p_value", 0) >= SIGNIFICANCE_LEVEL:
        interval += f"; p = {format_p_value(ablation['p_value'])}"
        low = high = math.nan
    is_significant = low > 0 or high < 0
    does_context_help = low > 0 if ablation["higher_is_better"] else high < 0
    if not is_significant:
        verdict = "These cases do not show that the model relies on other frames"
    elif max(abs(low), abs(high)) < 0.01 * abs(with_context):  # significant, but less than 1 % of the score
        verdict = "The other frames make hardly any difference"
    elif does_context_help:
        verdict = "The model relies on other frames"
    else:
        verdict = "The model does better without the other frames"
    return (
        f"{verdict}: on {counted(ablation['cases'], 'case')}, {metric_name(ablation['metric'])} is "
        f"{number(with_context)} with them and {number(without_context)} with each frame alone, a difference of "
        f"{number(difference)} ({interval})."
    )


def describe_numbers(run: RunData) -> Iterator[str]:
    """Yield sentences on numeric outputs: what the videos add, the coverage of intervals, and forecast baselines."""
    yield from run.record.get("shrinkage", ())
    for output in run.others:
        columns = [f"{kind}/{output.name}" for kind in ("lower", "true", "upper")]
        rows = ([as_float(row.get(column)) for column in columns] for row in run.scored)
        if is_covered := [low <= true <= high for low, true, high in rows if math.isfinite(low + true)]:
            cases = counted(len(is_covered), "case")
            yield f"The 90 % interval of {output.name} held the true value in {sum(is_covered)} of {cases}."
    for metric in ("c-index", "auroc-worsened"):
        scores = [(row[metric].value, row.label) for row in run.results.baselines.values()]
        if defined_scores := [(score, label) for score, label in scores if math.isfinite(score)]:
            best, label = max(defined_scores)
            model_score = number(run.result(metric))
            yield f"{metric_name(metric)}: the model reaches {model_score}, and the {label} {number(best)}."
