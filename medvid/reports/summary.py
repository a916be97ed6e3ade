"""The summary at the top of a report: the headline metric, the baselines, and how far the result can be trusted.

The "headline" is the run's first metric. A "trivial baseline" is a simple predictor that is scored on the same cases,
such as a constant. The "verdict" is the sentence that compares the model with these baselines:

    a baseline is not beaten    "The model does not beat the …", highlighted as bad
    a win is not significant    "The model scores better than the …, but on these cases that may be chance."
    every win is significant    "The model beats all trivial baselines", highlighted as good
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
_MIN_FRACTION_FOUND = 0.5
"""If a model finds a smaller fraction of the events or lesions, the result gets a warning."""
_NEGLIGIBLE_RELATIVE_DIFFERENCE = 0.01
_SPLIT_NAMES = {"test": "held-out test", "val": "validation", "train": "training"}


@dataclass(frozen=True)
class _Verdict:
    """The comparison with the baselines: a ``claim``, highlighted with the CSS class ``style``, and further text."""

    claim: str = ""
    style: str = ""
    explanation: str = ""


def list_notices(run: RunData) -> list[str]:
    """Return the notices above the result: an unfinished run, warnings, and the notes that are not shown beside it."""
    record = run.record
    lines = [spell_out(str(line)) for line in record.get("warnings") or ()]
    if record.get("status") in ("failed", "stopped"):
        lines.insert(0, f"The run {record['status']} before its end: what follows is incomplete.")
    # The result warnings are shown beside the headline number, if there is one. They are then not repeated here.
    has_result = not math.isnan(run.result(run.headline))
    beside_result = list_result_warnings(run) if has_result else []
    notes = [str(note) for note in dict.fromkeys(record.get("notes") or ()) if note not in beside_result]
    lines += notes[:_MAX_NOTES]
    if hidden_notes := notes[_MAX_NOTES:]:
        lines.append(f"The JSON record beside this page has {counted(len(hidden_notes), 'further note')}.")
    return list(dict.fromkeys(lines))


def render_summary(run: RunData, extremes: Sequence[CaptionedImage] = ()) -> Markup:
    """Return the HTML of the headline number, bars against the baselines, the best and worst case, and the verdict."""
    name = run.headline
    if math.isnan(run.result(name)):
        is_withheld = any(name in read_withheld_reasons(row) for row in run.scored_rows)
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
        excluded_classes=excluded_classes,
        warnings=list_result_warnings(run),
        verdict=_compare_with_baselines(run),
        unscored_baselines=[f"the {row.label}" for row in run.results.baselines.values() if not row[name].is_defined],
        numbers=describe_numbers(run),
        findings=describe_findings(run.record).values(),
        frames_alone=describe_frames_alone(frames_alone) if frames_alone else "",
        SMALL_SAMPLE_PATIENTS=SMALL_SAMPLE_PATIENTS,
    )


def _describe_headline(run: RunData) -> str:
    """Return the caption of the headline number: the metric, its unit, the cases, and the better direction."""
    name = run.headline
    text = ("mean " if run.is_mean_over_cases(name) else "") + spell_out(metric_name(name))
    if unit := find_unit(run, name):
        text += f" in {unit}"
    if run.scored_rows:
        text += f", {_describe_scored_cases(run)}"
    text += f" ({'higher' if run.higher_is_better(name) else 'lower'} is better)"
    if name in ("dice", "dice-present"):
        text += ". Dice is the overlap with the annotated outline, from 0 to 1."
    if name == "dice-present":
        text += " Frames without an outline do not count."
    return text


def _describe_scored_cases(run: RunData) -> str:
    """Return "6 held-out test cases", or "4 of 6 …" if the headline metric omits some."""
    name = run.headline
    split_name = _SPLIT_NAMES.get(str(run.record.get("split")), "")
    cases = counted(len(run.scored_rows), f"{split_name} case".strip())
    may_omit_cases = name == "dice-present" or any(name in read_withheld_reasons(row) for row in run.scored_rows)
    num_included = len(run.values(name))
    return f"{num_included} of {cases}" if may_omit_cases and num_included < len(run.scored_rows) else cases


def _list_bars(run: RunData) -> list[Bar]:
    """Return a bar for the model and one for each baseline."""
    name = run.headline
    values = {"this model": run.result(name)}
    if name in run.live_results:
        values["this model, live"] = run.live_results[name]
    # An evaluation on other data also shows what the model scored on the test split of its own run.
    original_test = (run.record.get("own_test") or {}).get(name)
    if original_test and not run.absent_classes:
        values["on the run's own test cases"] = original_test["own"]
    values |= {row.label: row[name].value for row in run.results.baselines.values()}
    return make_bars(values, run.higher_is_better(name), {"this model": "own"})


@dataclass(frozen=True)
class _BaselineOutcomes:
    """How the model compares with the baselines that have a value. Each is described as "the LABEL (VALUE)".

    Attributes:
        clearly_beaten: those that the model beats significantly.
        narrowly_beaten: those that it beats by a margin that may be chance.
        unbeaten: those that it does not beat, by their key in the record.
    """

    clearly_beaten: list[str]
    narrowly_beaten: list[str]
    unbeaten: dict[str, str]


def _compare_with_baselines(run: RunData) -> _Verdict:
    """Return whether the model beats the trivial baselines that have a value: clearly, perhaps by chance, or not."""
    network_weights = run.record.get("video_shares", ())  # with ``train.shrink``: its weight in each predicted number
    if len(run.outputs) == 1 and set(network_weights) == {0}:
        return _Verdict("The predictions do not use the videos, so this is the result of a baseline.", style="bad")
    if not run.results.baselines:
        return _Verdict(explanation="No trivial baseline was scored, so there is nothing to compare the value with.")
    outcomes = _group_baselines(run)
    if outcomes.unbeaten:
        return _describe_unbeaten(outcomes, are_fitted_to_scored_cases="baselines_fitted_to" in run.record)
    if outcomes.narrowly_beaten:
        return _Verdict(explanation=f"The model {_describe_narrow_wins(outcomes)}{_describe_clear_wins(outcomes)}")
    return _describe_success(outcomes.clearly_beaten, num_baselines=len(run.results.baselines))


def _group_baselines(run: RunData) -> _BaselineOutcomes:
    """Compare the model's headline metric with that of each baseline."""
    results = run.results
    model = results.rows[0]
    baselines = {key: row for key, row in results.baselines.items() if row[run.headline].is_defined}
    descriptions = {key: f"the {row.label} ({number(row[run.headline].value)})" for key, row in baselines.items()}
    unbeaten = {key: descriptions[key] for key, row in baselines.items() if not results.beats(model, row)}
    clearly_beaten = [descriptions[key] for key, row in baselines.items() if results.beats_clearly(model, row)]
    narrowly_beaten = [text for key, text in descriptions.items() if key not in unbeaten and text not in clearly_beaten]
    return _BaselineOutcomes(clearly_beaten, narrowly_beaten, unbeaten)


def _describe_success(beaten: Sequence[str], num_baselines: int) -> _Verdict:
    """Return the verdict on a model that clearly beats every baseline that has a value."""
    if len(beaten) < num_baselines:  # some baselines have no value, so "all" cannot be claimed
        return _Verdict(f"The model beats {joined(beaten)}." if beaten else "", style="good")
    phrase_by_count = {1: "the trivial baseline", 2: "both trivial baselines"}
    all_baselines = phrase_by_count.get(num_baselines, "all trivial baselines")
    return _Verdict(f"The model beats {all_baselines}", style="good", explanation=f": {joined(beaten)}.")


def _describe_unbeaten(outcomes: _BaselineOutcomes, are_fitted_to_scored_cases: bool) -> _Verdict:
    """Return the verdict on a model that fails to beat at least one baseline."""
    verb = "does not beat" if len(outcomes.unbeaten) == 1 else "beats neither"
    claim = f"The model {verb} {' nor '.join(outcomes.unbeaten.values())}."
    wins = _describe_clear_wins(outcomes)
    if outcomes.narrowly_beaten:
        wins += f" It {_describe_narrow_wins(outcomes)}"
    # On a few cases, or on one class, nothing can beat such baselines, so the claim is not highlighted as a failure.
    if are_fitted_to_scored_cases:
        return _Verdict(explanation=claim + wins)

    unbeaten_keys = set(outcomes.unbeaten)
    if unbeaten_keys == {"single-frames"}:
        conclusion = "Following the video through time has not helped on these cases."
    elif unbeaten_keys <= set(MODEL_DEPENDENT_BASELINES):
        conclusion = "Training has not helped: this result is of no use yet."
    else:
        conclusion = "A predictor that never looks at the video does at least as well: this result is of no use yet."
    return _Verdict(claim, style="bad", explanation=f"{wins} {conclusion}")


def _describe_clear_wins(outcomes: _BaselineOutcomes) -> str:
    return f" It does beat {joined(outcomes.clearly_beaten)}." if outcomes.clearly_beaten else ""


def _describe_narrow_wins(outcomes: _BaselineOutcomes) -> str:
    return f"scores better than {joined(outcomes.narrowly_beaten)}, but on these cases that may be chance."


def list_result_warnings(run: RunData) -> list[str]:
    """Return warnings on incomplete or model-made masks, missed events and lesions, and a lack of healthy frames."""
    flaws = read_flaws(run.record)
    warnings = [*flaws.get(Flaw.MODEL_LABELLED, ()), *flaws.get(Flaw.SCRIBBLES, ())]
    if run.result("events-found") < _MIN_FRACTION_FOUND:
        warnings.append(
            "The threshold finds fewer than half of the events. The report shows what lower ones would find, and "
            "medvid-run calibrate RUN --threshold SCORE sets one."
        )
    if run.result("lesions-found") < _MIN_FRACTION_FOUND:
        warnings.append("The model finds fewer than half of the lesions.")
    if run.record.get("lesions", {}).get("had_empty_frames") == 0:
        warnings.append(NO_HEALTHY_FRAMES)
    return warnings


def describe_frames_alone(ablation: Mapping[str, Any]) -> str:
    """Describe how much temporal context helps, given the result of `compare_frames_alone`.

    That ablation scores the model on whole clips, and on each frame alone.
    """
    return (
        f"{_interpret_ablation(ablation)}: on {counted(ablation['cases'], 'case')}, {metric_name(ablation['metric'])} "
        f"is {number(as_float(ablation['whole']))} with them and {number(as_float(ablation['alone']))} with each frame "
        f"alone, a difference of {number(as_float(ablation['difference']))} ({_describe_uncertainty(ablation)})."
    )


def _find_plausible_differences(ablation: Mapping[str, Any]) -> tuple[float, float]:
    """Return the lowest and the highest difference that the cases support; NaN if there are too few patients."""
    low = as_float(ablation["low"])
    high = as_float(ablation["high"])
    if has_width(low, high):
        return low, high
    # All patients show the same difference. With enough of them, it is significant by a sign test.
    passes_sign_test = ablation["patients"] >= MIN_SIGN_TEST_GROUPS
    difference = as_float(ablation["difference"]) if passes_sign_test else math.nan
    return difference, difference


def _interpret_ablation(ablation: Mapping[str, Any]) -> str:
    """Return the conclusion of the single-frame ablation. An effect is claimed only if it is significant."""
    low, high = _find_plausible_differences(ablation)
    excludes_zero = low > 0 or high < 0
    if not excludes_zero or _has_large_p_value(ablation):
        return "These cases do not show that the model relies on other frames"
    score_with_context = as_float(ablation["whole"])
    if max(abs(low), abs(high)) < _NEGLIGIBLE_RELATIVE_DIFFERENCE * abs(score_with_context):
        return "The other frames make hardly any difference"
    does_context_help = low > 0 if ablation["higher_is_better"] else high < 0
    return "The model relies on other frames" if does_context_help else "The model does better without the other frames"


def _describe_uncertainty(ablation: Mapping[str, Any]) -> str:
    """Describe the confidence interval of the ablation's difference, and add the p-value if it is not significant."""
    low = as_float(ablation["low"])
    high = as_float(ablation["high"])
    if has_width(low, high):
        text = f"95 % interval {number(low)} to {number(high)}"
    elif ablation["patients"] < 2:
        text = "too few patients for an interval"
    else:
        text = "the same in all patients"
    return f"{text}; p = {format_p_value(ablation['p_value'])}" if _has_large_p_value(ablation) else text


def _has_large_p_value(ablation: Mapping[str, Any]) -> bool:
    return bool(ablation.get("p_value", 0) >= SIGNIFICANCE_LEVEL)


def describe_numbers(run: RunData) -> Iterator[str]:
    """Yield sentences on numeric outputs: what the videos add, the coverage of intervals, and forecast baselines."""
    yield from run.record.get("shrinkage", ())
    yield from _describe_interval_coverage(run)
    yield from _compare_forecasts_with_baselines(run)


def _describe_interval_coverage(run: RunData) -> Iterator[str]:
    """Yield, for each output with prediction intervals, in how many cases they contain the true value."""
    for output in run.non_mask_outputs:
        columns = [f"{kind}/{output.name}" for kind in ("lower", "true", "upper")]
        rows = ([as_float(row.get(column)) for column in columns] for row in run.scored_rows)
        is_covered = [low <= true <= high for low, true, high in rows if math.isfinite(low + true)]
        if is_covered:
            cases = counted(len(is_covered), "case")
            yield f"The 90 % interval of {output.name} held the true value in {sum(is_covered)} of {cases}."


def _compare_forecasts_with_baselines(run: RunData) -> Iterator[str]:
    """Yield, for each metric of forecasts, the model's value and that of the best baseline."""
    for metric in ("c-index", "auroc-worsened"):
        scores = [(row[metric].value, row.label) for row in run.results.baselines.values()]
        if defined_scores := [(score, label) for score, label in scores if math.isfinite(score)]:
            best, label = max(defined_scores)
            model_score = number(run.result(metric))
            yield f"{metric_name(metric)}: the model reaches {model_score}, and the {label} {number(best)}."
