"""The entry points that write reports: when a run starts, when a model is scored, and when a case is predicted.

    show_start       a preview of how the first cases are cropped
    show_scored      after training or ``evaluate``: runs the analyses of the results, adds them to the record, writes
                     the overlays and the HTML page, and prints the summary
    show_predicted   the files in the folder of one predicted case

A `Scored` holds a model's results on the test cases: one *row* of metrics per case, and the *record*, the dictionary
that is stored as the JSON summary of the run or evaluation. ``scored.trained`` is set at the end of training, and not
in ``evaluate``. A case's *card* holds the numbers and text that pages show of it.

The second argument of ``progress.say`` is the kind of the line, which decides whether it is shown; see `Progress.say`.
"""

import warnings
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from medvid.evaluation.analysis.breakdown import analyse_subgroups
from medvid.evaluation.analysis.calibration import assess_probabilities
from medvid.evaluation.analysis.measurements import analyse_measurements
from medvid.evaluation.analysis.quality_estimate import evaluate_quality_estimate
from medvid.evaluation.analysis.robustness import score_perturbed_cases
from medvid.evaluation.analysis.shortcuts.baselines import score_column_baselines
from medvid.evaluation.analysis.shortcuts.find import find_shortcuts, list_shortcut_warnings
from medvid.evaluation.analysis.uncertainty import compare_frames_alone, estimate_intervals
from medvid.evaluation.analysis.withheld import list_withheld_warnings
from medvid.evaluation.scored import Scored
from medvid.formatting import as_float
from medvid.prediction.position_dependence import depends_on_position
from medvid.prediction.results import Predicted
from medvid.reports.biplane import write_view_measurements
from medvid.reports.breakdown import (
    describe_multiple_comparisons,
    format_breakdown,
    list_breakdown_rows,
    write_breakdowns,
)
from medvid.reports.calibration import format_calibration
from medvid.reports.card.building import make_card
from medvid.reports.closing import log_final_summary
from medvid.reports.crops import CROPS_TABLE, MAX_SHOWN_CROPS, write_crops
from medvid.reports.html import write_evaluation, write_report
from medvid.reports.measurements import format_measurements, measurement_warnings, write_measurements
from medvid.reports.next_round import describe_next_round
from medvid.reports.overlay import write_overlays
from medvid.reports.playback import TIMELINE, write_playback
from medvid.reports.predicted_video import write_predicted
from medvid.reports.ranking import list_worst
from medvid.reports.render.charts import render_charts
from medvid.reports.robustness import describe_changes, describe_findings, list_harmful_changes
from medvid.reports.rundata.reading import collect_run_data
from medvid.reports.studies import write_studies, write_study_tables
from medvid.reports.summary.ablation import describe_frames_alone
from medvid.runs.model_warnings import POSITION_WARNING
from medvid.system.progress import Progress
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.io.files import write_text
from medvid_core.models.build import get_model_info
from medvid_core.observers import guard_report
from medvid_core.runs.record import Run

_NUM_WORST_CASES = 5


def show_start(run: Run, cases: Sequence[Case], clip: ClipConfig) -> None:
    """Write a preview of the crops, for only the first few cases, since the other processes wait for this one."""
    if not run.main:  # of several processes, only the first writes files
        return
    is_already_written = run.has_begun and (run.directory / CROPS_TABLE).is_file()
    if is_already_written:
        return
    try:
        write_crops(run.directory, cases[:MAX_SHOWN_CROPS], clip.fan_crop, Progress())
    except Exception as error:  # a failed preview must not end the run
        warnings.warn(f"The crops cannot be shown: {error!r}. Training goes on.", stacklevel=2)


@guard_report("medvid")
def show_scored(scored: Scored) -> None:
    """Write the overlays, and the report of a run; or the page of an evaluation, its breakdowns and all crops."""
    write_studies(scored)
    overlays = write_overlays(scored)
    record_entries = _analyse_results(scored) | _assess_robustness(scored) | describe_next_round(scored)
    scored = replace(scored, record={**scored.record, **record_entries})
    if not scored.trained:
        _show_evaluation(scored, overlays)
        return
    if scored.run:
        scored.run.update(**record_entries)
    log_final_summary(scored, write_report(collect_run_data(scored, overlays)))


def _show_evaluation(scored: Scored, overlays: Sequence[dict[str, Any]]) -> None:
    """Analyse the subgroups and the calibration of an evaluation, write its files and page, and print the results."""
    metrics = scored.scorer.metrics
    breakdowns = [
        analyse_subgroups(
            column, values, scored.rows, metrics, scored.metrics, test_sets=scored.record["test_sets"][column]
        )
        for column, values in scored.columns.items()
    ]
    write_breakdowns(scored.folder, breakdowns)
    record = {
        **scored.record,
        "notes": [*scored.record["notes"], *describe_multiple_comparisons(breakdowns)],
        "subgroups": {breakdown.column: list_breakdown_rows(breakdown) for breakdown in breakdowns},
        "probabilities": assess_probabilities(scored),
    }
    scored = replace(scored, record=record)
    scored.write_summary()
    page = write_evaluation(collect_run_data(scored, overlays), breakdowns)
    videos = [video for case in scored.cases for video in case.videos]
    write_crops(scored.folder, videos, scored.scorer.clip_plan.config.fan_crop, scored.progress)
    paragraphs = [
        format_calibration(record["probabilities"]),
        *map(format_breakdown, breakdowns),
        describe_multiple_comparisons(breakdowns),
    ]
    for lines in paragraphs:
        if lines:
            scored.progress.say("\n".join(["", *lines]), "script", stdout=True)
    log_final_summary(scored, page, breakdowns)


def _analyse_results(scored: Scored) -> dict[str, Any]:
    """Check the results for pitfalls, log them, write ``measurements.csv``, and return new entries for the record.

    The checks cover measurement bias, shortcuts in the metadata, withheld values and the use of temporal context.
    """
    outputs = scored.scorer.outputs
    metric = _get_main_metric(scored)
    rows = [row for row in scored.rows if row["scored_frames"]]
    measurements = analyse_measurements(rows, outputs)
    write_measurements(scored.folder, measurements)
    # A shortcut is a metadata column that predicts the labels. An evaluation has only the scored cases to find one.
    shortcuts = find_shortcuts(scored.cases_of_all_splits or scored.cases, outputs, scored.index)
    baselines = score_column_baselines(shortcuts, scored)
    messages = [*list_shortcut_warnings(shortcuts), *list_withheld_warnings(rows), *measurement_warnings(measurements)]
    frames_alone = compare_frames_alone(scored)  # the ablation in which the model sees single frames

    if frames_alone:
        scored.progress.say(f"time     {describe_frames_alone(frames_alone)}", "detail")
    for line in format_measurements(measurements):
        scored.progress.say(f"measured {line}", "detail")
    for name, scores in baselines.items():
        if metric in scores:
            scored.progress.say(f"baseline {name}: {metric} {scores[metric]:.4f}", "detail")
    for message in messages:
        scored.progress.say(f"warning  {message}", "once")
    if _depends_on_position(scored):  # not logged here: the console shows it above the result
        messages.insert(0, POSITION_WARNING)

    entries: dict[str, Any] = {
        "measurements": [asdict(measurement) for measurement in measurements],
        "shortcuts": [asdict(shortcut) for shortcut in shortcuts],
        "warnings": messages,
        "intervals": estimate_intervals(scored),
    }
    if frames_alone:
        entries["frames_alone"] = frames_alone
    if baselines:
        entries["baselines"] = {**scored.record.get("baselines", {}), **baselines}
    return entries


def _get_main_metric(scored: Scored) -> str:
    return next(iter(scored.metrics))


def _depends_on_position(scored: Scored) -> bool | None:
    """Return the result of training's check for a dependence on position. If it made none, an evaluation runs it."""
    stored_result = get_model_info(scored.model).depends_on_position
    # The check is not run here at the end of training, nor for a model that takes prompts.
    if stored_result is not None or scored.trained or scored.scorer.prompter:
        return stored_result
    return depends_on_position(scored.model, scored.cases, scored.scorer.windows)


def _assess_robustness(scored: Scored) -> dict[str, Any]:
    """Test the model on perturbed videos, check its Dice estimate, log both, and return new entries for the record."""
    entries = {"quality_estimate": evaluate_quality_estimate(scored.rows), **score_perturbed_cases(scored)}
    robustness = entries.get("changed_cases")  # the results on the perturbed videos
    if robustness:
        is_harmed = bool(list_harmful_changes(robustness))
        scored.progress.say(f"changes  {describe_changes(robustness)}", "message" if is_harmed else "detail")
    if not scored.trained:
        entries["worst_cases"] = _list_worst_cases(scored)
        for label, sentence in describe_findings({**scored.record, **entries}).items():
            scored.progress.say(f"{label:<8} {sentence}", "message" if label == "own test" else "detail")
    return entries


def _list_worst_cases(scored: Scored) -> list[dict[str, Any]]:
    metric = _get_main_metric(scored)
    rows = {row["case_id"]: row for row in scored.rows}
    worst = list_worst(scored.rows, metric, scored.metrics[metric], _NUM_WORST_CASES, scored.scorer.non_mask_outputs)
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
    """Write a case's card, the plots of its areas or forecast and, if requested, its video with the predictions."""
    prediction = predicted.prediction
    folder = predicted.folder
    make_card(prediction).write(folder)
    write_view_measurements(prediction, folder)
    if prediction.organ_areas and predicted.case.frames > 1:
        write_text(folder / "areas.svg", render_charts(prediction.frame_charts, "The areas over time"))
    if charts := prediction.forecast_charts:
        write_text(folder / "course.svg", render_charts(charts, "The earlier values and the forecast"))
    if predicted.scored and predicted.scored.clips:
        write_study_tables(folder, [(predicted.case, predicted.scored)], predicted.outputs, prediction.withheld)
    if predicted.video:
        write_predicted(predicted)
    elif prediction.plotted_timelines:
        write_playback(folder / TIMELINE, predicted.case, prediction.plotted_timelines, {})
