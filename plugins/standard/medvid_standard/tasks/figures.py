"""The figures of each task: confusion matrices, curves, agreement, scores and timelines, as HTML.

Each ``render_…_figures`` function draws one *output* (one thing that a model predicts) over all *cases* (videos with
predictions and ground truth). ``output.classes`` names the output's classes, labels, numbers or points.

The plots themselves come from `medvid.reports.render.figures`; they take the data, a title and an alt text.
``render_figures(sentences, *plots)`` combines them with the sentences that explain them.
"""

import math
from collections.abc import Sequence

import numpy as np
from markupsafe import Markup

from medvid.evaluation.decisions import count_class_confusions, list_binary_problems, select_annotated_frames
from medvid.evaluation.gather import stack_predictions
from medvid.formatting import escape_control_characters, joined, number
from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.class_order import find_order
from medvid.prediction.colours import palette, to_hex
from medvid.prediction.segments import Timeline
from medvid.prediction.timelines import make_timelines
from medvid.reports.render import figures
from medvid.reports.render.figures import RocCurve, render_agreement, render_figures
from medvid.reports.render.tables import TextTable
from medvid.reports.render.timeline import render_legend, render_timeline
from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredCase
from medvid_core.models.training_videos import ClassOrder
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.metrics.alarms import compute_alarm_curve, compute_alarm_ratios
from medvid_standard.metrics.anomaly_scores import list_labelled_videos, pool_labelled_frames
from medvid_standard.metrics.point_distances import compute_point_distances, get_distance_unit

MAX_TIMELINES = 6
_MAX_THRESHOLD_ROWS = 10


def render_point_figures(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Plot the fraction of frames in which each point lies within a distance, in mm if known, else in pixels."""
    cases_in_mm = [case for case in cases if get_distance_unit(case) == "mm"]
    measured_cases = cases_in_mm or list(cases)  # one plot cannot mix units
    no_frames = np.empty((0, len(output.classes)))
    distances_by_case = [compute_point_distances(output, case) for case in measured_cases]
    distances = np.concatenate([no_frames, *distances_by_case])  # [frames of all cases, points]
    if np.isnan(distances).all():
        return render_figures([f"No frame with known {output.name}."])
    unit = get_distance_unit(measured_cases[0])
    caption = (
        f"Each line shows the fraction of frames in which a point lies within a given distance, in {unit}, of its "
        "true position."
    )
    title = "Distance to the true points"
    alt = f"Fraction of frames within a distance, for {', '.join(output.classes)}"
    curves = {
        name: (point_distances, colour)
        for name, point_distances, colour in zip(output.classes, distances.T, _list_colours(output), strict=False)
    }
    return render_figures([caption], figures.distance_plot(curves, unit, title, alt))


def _list_colours(output: OutputSpec) -> list[str]:
    """Return a colour for each class, and at least two."""
    num_colours = max(2, len(output.classes))
    return [to_hex(colour) for colour in palette(num_colours + 1)[1:]]  # the first is the background's


def render_class_figures(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return confusion matrix and ROC curves for classes or grades."""
    predicted, true = stack_predictions(cases, output)
    if not len(true):
        return render_figures([f"No case with a known {output.name}."])
    curves = _make_roc_curves(output, predicted, true)
    name = output.name
    caption = "Rows are true classes and columns predicted ones. A cell gives the cases and their fraction of the row."
    counts = count_class_confusions(output, cases)
    return render_figures(
        [caption, _describe_positive_class(output, curves), _describe_missing_curves(curves)],
        figures.confusion_plot(counts, output.classes, "Confusion", f"Confusion matrix of {name}"),
        figures.roc_plot(curves, "ROC", f"ROC curves of {name}"),
    )


def _make_roc_curves(output: OutputSpec, predicted: Floats, true: Floats) -> list[RocCurve]:
    """Return the scores and labels of each ROC curve: a class against the rest, or exceeding a grade."""
    colours = _list_colours(output)
    if output.task == "ordinal":
        names = [f"above {grade}" for grade in output.classes[:-1]]
        return [RocCurve(name, predicted[:, k], true > k, colours[k]) for k, name in enumerate(names)]
    binary_tasks = list_binary_problems(output, predicted, true)
    if len(binary_tasks) == 1:  # the positive one of two classes, or the only label
        _, scores, is_positive = binary_tasks[0]
        positive_class = task_of(output).list_findings(output)[-1]
        binary_tasks = [(positive_class, scores, is_positive)]
    return [
        RocCurve(name, scores, is_positive, colours[output.classes.index(name)])
        for name, scores, is_positive in binary_tasks
    ]


def _describe_positive_class(output: OutputSpec, curves: Sequence[RocCurve]) -> str:
    """Return a sentence that states which class is positive."""
    if output.task == "ordinal":
        return "Positive in each ROC curve: the grades above the one named."
    if output.task == "multilabel":
        return "Positive in each ROC curve: the cases with the label."
    if len(curves) == 1:
        return f"Positive in the ROC curve: {curves[0].name}."
    return "Positive in each ROC curve: the class named, against all others."


def _describe_missing_curves(curves: Sequence[RocCurve]) -> str:
    """Return a sentence on which curves are missing, and why; empty if none is."""
    undefined = [curve.name for curve in curves if math.isnan(curve.area)]
    sentences = []
    if undefined:
        sentences.append(f"No curve for {joined(undefined)}: all of these cases have it, or none.")
    if len(curves) - len(undefined) > figures.MAX_CURVES:
        sentences.append(f"The first {figures.MAX_CURVES} curves are drawn.")
    return " ".join(sentences)


def render_label_figures(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return the ROC curves of labels."""
    curves = _make_roc_curves(output, *stack_predictions(cases, output))
    plot = figures.roc_plot(curves, "ROC", f"ROC curves of {output.name}")
    return render_figures([_describe_positive_class(output, curves), _describe_missing_curves(curves)], plot)


def render_regression_figures(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return the scatter plot of predicted against true, and the Bland-Altman plot, for every number."""
    predicted, true = stack_predictions(cases, output)
    sections = []
    for column, label in enumerate(output.classes):
        is_known = np.isfinite(true[:, column]) & np.isfinite(predicted[:, column])
        name = f"{output.name}, {label}" if len(output.classes) > 1 else output.name
        sections.append(render_agreement(name, true[is_known, column], predicted[is_known, column]))
    return Markup().join(sections)


def render_anomaly_figures(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return the score distributions of normal and abnormal frames and videos, and their ROC curves."""
    frame_scores, is_abnormal_frame = pool_labelled_frames(cases, output)
    video_scores, _, is_abnormal_video = list_labelled_videos(cases, output)
    colours = _list_colours(output)
    curves = [
        RocCurve("frames", frame_scores, is_abnormal_frame, colours[0]),
        RocCurve("videos", video_scores, is_abnormal_video, colours[1]),
    ]
    curves = [curve for curve in curves if len(curve.scores)]
    if not curves:
        return render_figures([f"No case is known to be normal or abnormal ({output.name})."])
    name = ", ".join(output.classes) or output.name
    caption = f"Abnormal is positive: {name}. A larger score means more abnormal."
    video_caption = "The score of a video is the mean of its highest sixteenth of frame scores."
    return _render_alarm_figures(output, cases) + render_figures(
        [caption, video_caption, _describe_missing_curves(curves)],
        figures.score_histogram(
            frame_scores, is_abnormal_frame, "Scores of frames", f"Scores of frames: {output.name}"
        ),
        figures.score_points(video_scores, is_abnormal_video, "Scores of videos", f"Scores of videos: {output.name}"),
        figures.roc_plot(curves, "ROC", f"ROC curves of {output.name}"),
    )


def _render_alarm_figures(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return the events found against the false alarms, as a curve and as a table from which to choose a threshold."""
    alarm_rule = AlarmRule.find(cases[0].alarms, output.name)  # the model's own threshold, the same in every case
    if not alarm_rule:
        return Markup()
    operating_points = compute_alarm_curve(cases, output)
    if not len(operating_points):
        return Markup()
    plot = _plot_alarm_curve(operating_points, compute_alarm_ratios(cases, output))
    advice = "A lower threshold finds more events. To choose another: medvid-run calibrate RUN --threshold SCORE."
    warning = "If you choose it from these cases, they are no longer an independent test."
    return render_figures([advice, warning], plot, _tabulate_thresholds(operating_points))


def _plot_alarm_curve(operating_points: Floats, model_metrics: dict[str, float]) -> str:
    """Plot the FROC curve of `compute_alarm_curve`, and the model's own operating point; empty without a frame rate."""
    if not np.isfinite(model_metrics["false-alarms"]):
        return ""
    _, sensitivities, false_alarm_rates, _ = operating_points.T
    # At low thresholds, false alarms merge and so seem fewer. Keep the curve from turning back there.
    rising_rates = np.maximum.accumulate(false_alarm_rates)
    model_point = (model_metrics["false-alarms"], model_metrics["events-found"])
    axis_labels = ("false alarms an hour", "fraction of events found")
    return figures.plot_froc(rising_rates, sensitivities, model_point, axis_labels)


def _tabulate_thresholds(operating_points: Floats) -> TextTable:
    """Return a table of some operating points of `compute_alarm_curve`."""
    shown_points = operating_points[figures.subsample_indices(len(operating_points), _MAX_THRESHOLD_ROWS)]
    rows = [
        [f"{threshold:g}", f"{sensitivity:.0%}", number(false_alarm_rate, 1), f"{false_alarm_time:.1%}"]
        for threshold, sensitivity, false_alarm_rate, false_alarm_time in shown_points
    ]
    return TextTable(
        "Thresholds", ["threshold", "events found", "false alarms an hour", "normal time under alarm"], rows
    )


def render_frame_figures(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return the confusion matrix of frames, and timelines of ground truth above prediction for some cases."""
    counts = count_class_confusions(output, cases)
    if not counts.sum():
        return render_figures([f"No frame with a known {output.name}."])
    shown_cases = _select_cases_by_rank(output, cases)
    timelines = _make_timelines(output, cases, shown_cases)
    timelines_html = _render_timelines(shown_cases, timelines)
    shows_all = len(shown_cases) == len(cases)
    selection_text = "all cases" if shows_all else f"{len(shown_cases)} cases from the worst to the best"
    # Instants are events on single frames. They get no confusion matrix, which would count a near miss as wrong.
    if timelines[0].is_instant:
        return render_figures([f"The labelled and the predicted instants of {selection_text}."]) + timelines_html

    # The confusion matrix lists the classes in the order of the timelines.
    class_names = list(timelines[0].classes)
    class_indices = list(timelines[0].classes.values())
    ordered_counts = counts[np.ix_(class_indices, class_indices)]
    confusion = figures.confusion_plot(ordered_counts, class_names, "Confusion", f"Confusion matrix of {output.name}")
    sentences = [
        "Rows are true classes and columns predicted ones. A cell gives the frames and their fraction of the row.",
        f"The timelines show {selection_text}, sorted by frame accuracy; blank where the ground truth is unknown.",
    ]
    return render_figures(sentences, confusion) + timelines_html


def _make_timelines(
    output: OutputSpec, cases: Sequence[ScoredCase], shown_cases: Sequence[ScoredCase]
) -> list[Timeline]:
    """Return the timeline of each shown case. Its classes are in the order found in the ground truth of all cases."""
    order = find_order(output.classes, (case.true_frames.get(output.name, ()) for case in cases))
    # Keep only the order of the classes: what is unusual can be judged from the training labels alone.
    orders = {output.name: ClassOrder(order.classes)}
    return [make_timelines(case, [output], orders)[0] for case in shown_cases]


def _render_timelines(cases: Sequence[ScoredCase], timelines: Sequence[Timeline]) -> Markup:
    """Return one legend, followed by each case's heading and timeline."""
    html = render_legend(timelines[0])
    for case, timeline in zip(cases, timelines, strict=True):
        heading = Markup("<h3>{}</h3>").format(escape_control_characters(case.case_id))
        html += heading + render_timeline(timeline, has_lanes=False)
    return html


def _select_cases_by_rank(output: OutputSpec, cases: Sequence[ScoredCase]) -> list[ScoredCase]:
    """Return at most `MAX_TIMELINES` cases with known frames, evenly spaced from worst to best."""

    def compute_accuracy(case: ScoredCase) -> float:
        true, predicted = select_annotated_frames(case, output)
        return float((true == predicted).mean())

    ranked = sorted((case for case in cases if output.name in case.true_frames), key=compute_accuracy)
    return [ranked[index] for index in figures.subsample_indices(len(ranked), MAX_TIMELINES)]
