"""Output for people: written when a run starts, and when a model is scored or a case is predicted."""

import warnings
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from medvid.evaluation.analysis.breakdown import break_down
from medvid.evaluation.analysis.calibration import assess
from medvid.evaluation.analysis.estimate import check_estimate
from medvid.evaluation.analysis.measurements import measurements_of
from medvid.evaluation.analysis.robustness import score_changed_cases
from medvid.evaluation.analysis.shortcuts.baselines import column_baselines
from medvid.evaluation.analysis.shortcuts.find import find_shortcuts, shortcut_warnings
from medvid.evaluation.analysis.uncertainty import compare_frames_alone, estimate_intervals
from medvid.evaluation.analysis.withheld import withheld_warnings
from medvid.evaluation.scored import Scored
from medvid.formatting import as_float
from medvid.prediction.positions import depends_on_position
from medvid.prediction.results import Predicted
from medvid.reports.biplane import keep_view
from medvid.reports.breakdown import in_lines, in_rows, looked_at, write_breakdowns
from medvid.reports.calibration import calibration_lines
from medvid.reports.card import make_card
from medvid.reports.closing import say_closing
from medvid.reports.crops import SHOWN, TABLE, write_crops
from medvid.reports.html import write_evaluation, write_report
from medvid.reports.measurements import measurement_lines, measurement_warnings, write_measurements
from medvid.reports.next_round import describe_next_round
from medvid.reports.overlay import write_overlays, write_predicted
from medvid.reports.playback import TIMELINE, write_playback
from medvid.reports.ranking import list_worst
from medvid.reports.render.charts import render_charts
from medvid.reports.robustness import describe_changes, describe_findings, list_losses
from medvid.reports.rundata import run_data
from medvid.reports.studies import write_studies, write_study_tables
from medvid.reports.summary import describe_frames_alone
from medvid.runs.cautions import POSITION_CAUTION
from medvid.system.progress import Progress
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.io.files import write_text
from medvid_core.models.build import describe
from medvid_core.plugins import guard_report
from medvid_core.runs.record import Run

_WORST_CASES = 5


def show_start(run: Run, cases: Sequence[Case], clip: ClipConfig) -> None:
    """Write the crops of the first cases: only those visible at a glance, since other processes wait."""
    if run.main and not (run.has_begun and (run.directory / TABLE).is_file()):
        try:
            write_crops(run.directory, cases[:SHOWN], clip.fan_crop, Progress())
        except Exception as error:  # a picture must not end the run
            warnings.warn(f"The crops cannot be shown: {error!r}. Training goes on.", stacklevel=2)


@guard_report("medvid")
def show_scored(scored: Scored) -> None:
    """Write the overlays, and the report of a run; or the page of an evaluation, its breakdowns and all crops."""
    write_studies(scored)
    overlays, cautions = write_overlays(scored), _cautions(scored) | _assess_robustness(scored)
    cautions |= describe_next_round(scored)
    scored = replace(scored, record={**scored.record, **cautions})
    if scored.trained:
        if scored.run:
            scored.run.update(**cautions)
        say_closing(scored, write_report(run_data(scored, overlays)))
        return
    metrics = scored.scorer.metrics
    breakdowns = [
        break_down(column, values, scored.rows, metrics, scored.metrics, test_sets=scored.record["test_sets"][column])
        for column, values in scored.columns.items()
    ]
    write_breakdowns(scored.folder, breakdowns)
    record = {
        **scored.record,
        "notes": [*scored.record["notes"], *looked_at(breakdowns)],
        "subgroups": {breakdown.column: in_rows(breakdown) for breakdown in breakdowns},
        "probabilities": assess(scored),
    }
    scored = replace(scored, record=record)
    scored.write_summary()
    page = write_evaluation(run_data(scored, overlays), breakdowns)
    videos = [video for case in scored.cases for video in case.videos]
    write_crops(scored.folder, videos, scored.scorer.clips.config.fan_crop, scored.progress)
    for lines in (calibration_lines(record["probabilities"]), *map(in_lines, breakdowns), looked_at(breakdowns)):
        if lines:
            scored.progress.say("\n".join(["", *lines]), "script", stdout=True)
    say_closing(scored, page, breakdowns)


def _cautions(scored: Scored) -> dict[str, Any]:
    """Say where the result may deceive, write ``measurements.csv``, and return what the record gains."""
    outputs, metric = scored.scorer.outputs, next(iter(scored.metrics))
    rows = [row for row in scored.rows if row["scored_frames"]]
    measurements = measurements_of(rows, outputs)
    write_measurements(scored.folder, measurements)
    shortcuts = find_shortcuts(scored.among or scored.cases, outputs, scored.index)
    baselines = column_baselines(shortcuts, scored)
    warnings = [*shortcut_warnings(shortcuts), *withheld_warnings(rows), *measurement_warnings(measurements)]
    alone = compare_frames_alone(scored)
    for line in (
        *([f"time     {describe_frames_alone(alone)}"] if alone else []),
        *(f"measured {line}" for line in measurement_lines(measurements)),
        *(f"baseline {name}: {metric} {found[metric]:.4f}" for name, found in baselines.items() if metric in found),
    ):
        scored.progress.say(line, "detail")
    for warning in warnings:
        scored.progress.say(f"warning  {warning}", "once")
    if _depends_on_position(scored):  # the console has it above the result
        warnings.insert(0, POSITION_CAUTION)
    return {
        "measurements": [asdict(each) for each in measurements],
        "shortcuts": [asdict(each) for each in shortcuts],
        "warnings": warnings,
        "intervals": estimate_intervals(scored),
        **({"frames_alone": alone} if alone else {}),
        **({"baselines": {**scored.record.get("baselines", {}), **baselines}} if baselines else {}),
    }


def _depends_on_position(scored: Scored) -> bool | None:
    """Return what training has found. If it has made no check, an evaluation makes up for that."""
    found = describe(scored.model).depends_on_position
    if found is not None or scored.trained or scored.scorer.pointing:
        return found
    return depends_on_position(scored.model, scored.cases, scored.scorer.windows)


def _assess_robustness(scored: Scored) -> dict[str, Any]:
    """Say where the model fails and whether it notices, and return what the record gains."""
    found = {"quality_estimate": check_estimate(scored.rows), **score_changed_cases(scored)}
    if changed := found.get("changed_cases"):
        scored.progress.say(f"changes  {describe_changes(changed)}", "message" if list_losses(changed) else "detail")
    if not scored.trained:
        found["worst_cases"] = _list_worst_cases(scored)
        for label, sentence in describe_findings({**scored.record, **found}).items():
            scored.progress.say(f"{label:<8} {sentence}", "message" if label == "own test" else "detail")
    return found


def _list_worst_cases(scored: Scored) -> list[dict[str, Any]]:
    metric, rows = next(iter(scored.metrics)), {row["case_id"]: row for row in scored.rows}
    worst = list_worst(scored.rows, metric, scored.metrics[metric], _WORST_CASES, scored.scorer.others)
    return [
        {
            "case_id": name,
            "metric": metric,
            "value": as_float(rows[name].get(metric)),
            "cautioned": rows[name].get("doubtful") == "yes",
        }
        for name in worst
    ]


def show_predicted(predicted: Predicted) -> None:
    """Write a case's card, the plot of its organ areas or course and, if requested, its video with the predictions."""
    prediction = predicted.prediction
    folder = predicted.folder
    make_card(prediction).write(folder)
    keep_view(prediction, folder)
    if prediction.organ_areas and predicted.case.frames > 1:
        write_text(folder / "areas.svg", render_charts(prediction.frame_charts, "The areas over time"))
    if charts := prediction.forecast_charts:
        write_text(folder / "course.svg", render_charts(charts, "The earlier values and the forecast"))
    if predicted.scored and predicted.scored.clips:
        write_study_tables(folder, [(predicted.case, predicted.scored)], predicted.outputs, prediction.withheld)
    if predicted.video:
        write_predicted(predicted)
    elif prediction.shown_timelines:
        write_playback(folder / TIMELINE, predicted.case, prediction.shown_timelines, {})
