"""The summary at the top of a report: the headline (the run's first metric), and how far it can be trusted.

The "record" is the JSON file that describes a run and holds its results. A "baseline" is a simple predictor that is
scored on the same cases, such as a constant.
"""

import math
from collections.abc import Iterator, Sequence

from markupsafe import Markup

from medvid.evaluation.analysis.withheld import read_withheld_reasons
from medvid.evaluation.results import SMALL_SAMPLE_PATIENTS
from medvid.formatting import as_float, counted, metric_name, number
from medvid.reports.embed import CaptionedImage
from medvid.reports.names import find_unit, spell_out
from medvid.reports.overview import exclude_classes, list_absent_classes, tabulate_first_screen
from medvid.reports.render.bars import Bar, make_bars
from medvid.reports.render.pages import render
from medvid.reports.robustness import describe_findings
from medvid.reports.rundata import RunData
from medvid.reports.summary.ablation import describe_frames_alone
from medvid.reports.summary.verdict import compare_with_baselines
from medvid.runs.flaws import Flaw, read_flaws
from medvid.runs.model_warnings import NO_HEALTHY_FRAMES

_MAX_NOTES = 20
_MIN_FRACTION_FOUND = 0.5
"""If a model finds a smaller fraction of the events or lesions, the result gets a warning."""
_SPLIT_NAMES = {"test": "held-out test", "val": "validation", "train": "training"}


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
        verdict=compare_with_baselines(run),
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
    css_class_by_label = {"this model": "own"}
    return make_bars(values, run.higher_is_better(name), css_class_by_label)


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
    lacks_healthy_frames = run.record.get("lesions", {}).get("had_empty_frames") == 0
    if lacks_healthy_frames:
        warnings.append(NO_HEALTHY_FRAMES)
    return warnings


def describe_numbers(run: RunData) -> Iterator[str]:
    """Yield sentences on numeric outputs: what the videos add, the coverage of intervals, and forecast baselines."""
    yield from run.record.get("shrinkage", ())  # sentences that ``train.shrink`` has stored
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
