"""The figures of each task: confusion matrices, curves, agreement, scores and timelines, as HTML."""

import math
from collections.abc import Sequence

import numpy as np
from markupsafe import Markup

from medvid.evaluation.decisions import confusion_of, known_frames, questions
from medvid.evaluation.gather import together
from medvid.formatting import joined, number, printable
from medvid.prediction.alarm_rule import AlarmRule
from medvid.prediction.colours import palette, to_hex
from medvid.prediction.order import find_order
from medvid.prediction.segments import make_timelines
from medvid.reports.render import figures
from medvid.reports.render.figures import Curve, render_agreement, render_figures
from medvid.reports.render.tables import Table
from medvid.reports.render.timeline import render_legend, render_timeline
from medvid_core.arrays import Floats
from medvid_core.metrics import ScoredCase
from medvid_core.models.training_videos import ClassOrder
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.metrics.alarms import rate_alarms, trace_alarms
from medvid_standard.metrics.anomaly import pooled_frames, videos
from medvid_standard.metrics.point_distances import distances, unit_of

MOST_BANDS = 6


def of_points(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return the share of frames in which each point is found within a distance, in mm if known, else in pixels."""
    measured = [case for case in cases if unit_of(case) == "mm"] or list(cases)
    found = np.concatenate([np.empty((0, len(output.classes))), *(distances(output, case) for case in measured)])
    if np.isnan(found).all():
        return render_figures([f"No frame with known {output.name}."])
    unit = unit_of(measured[0])
    words = (
        f"Each line shows the share of frames in which a point lies within a given distance, in {unit}, of its "
        "true position."
    )
    title, alt = "Distance to the true points", f"Share of frames within a distance, for {', '.join(output.classes)}"
    named = dict(zip(output.classes, zip(found.T, _colours(output), strict=False), strict=True))
    return render_figures([words], figures.distance_plot(named, unit, title, alt))


def _colours(output: OutputSpec) -> list[str]:
    return [to_hex(colour) for colour in palette(max(3, len(output.classes) + 1))[1:]]


def of_classes(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return confusion matrix and ROC curves for classes or grades."""
    predicted, true = together(cases, output)
    if not len(true):
        return render_figures([f"No case with a known {output.name}."])
    curves = _curves(output, predicted, true)
    name = output.name
    words = "Rows are true, columns predicted: cases, and their share of the true class."
    return render_figures(
        [words, _about_curves(output, curves), _without_curve(curves)],
        figures.confusion_plot(confusion_of(output, cases), output.classes, "Confusion", f"Confusion matrix of {name}"),
        figures.roc_plot(curves, "ROC", f"ROC curves of {name}"),
    )


def _curves(output: OutputSpec, predicted: Floats, true: Floats) -> list[Curve]:
    """Return the questions behind the ROC curves: each class against the rest, or exceeding each grade."""
    colours = _colours(output)
    if output.task == "ordinal":
        names = [f"above {grade}" for grade in output.classes[:-1]]
        return [Curve(name, predicted[:, k], true > k, colours[k]) for k, name in enumerate(names)]
    asked = questions(output, predicted, true)
    if len(asked) == 1:  # the positive one of two classes, or the only label
        asked = [(task_of(output).list_findings(output)[-1], *asked[0][1:])]
    return [Curve(name, p, y, colours[output.classes.index(name)]) for name, p, y in asked]


def _about_curves(output: OutputSpec, curves: Sequence[Curve]) -> str:
    """Say which class is positive."""
    if output.task == "ordinal":
        return "Positive in each ROC curve: the grades above the one named."
    if output.task == "multilabel":
        return "Positive in each ROC curve: the cases with the label."
    if len(curves) == 1:
        return f"Positive in the ROC curve: {curves[0].name}."
    return "Positive in each ROC curve: the class named, against all others."


def _without_curve(curves: Sequence[Curve]) -> str:
    """Say which curves are missing, and why."""
    undefined = [curve.name for curve in curves if math.isnan(curve.area)]
    more = len(curves) - len(undefined) - figures.MOST_CURVES
    words = f"No curve for {joined(undefined)}: all of these cases have it, or none." if undefined else ""
    return f"{words} The first {figures.MOST_CURVES} curves are drawn.".strip() if more > 0 else words


def of_labels(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return the ROC curves of labels."""
    curves = _curves(output, *together(cases, output))
    drawn = figures.roc_plot(curves, "ROC", f"ROC curves of {output.name}")
    return render_figures([_about_curves(output, curves), _without_curve(curves)], drawn)


def of_numbers(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return predicted against true, and the agreement, for every number."""
    predicted, true = together(cases, output)
    parts = []
    for column, label in enumerate(output.classes):
        known = np.isfinite(true[:, column]) & np.isfinite(predicted[:, column])
        name = f"{output.name}, {label}" if len(output.classes) > 1 else output.name
        parts.append(render_agreement(name, true[known, column], predicted[known, column]))
    return Markup().join(parts)


def of_anomaly(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return how normal and abnormal frames and videos score, and their ROC curves."""
    frames, abnormal = pooled_frames(cases, output)
    scores, _, positive = videos(cases, output)
    colours = _colours(output)
    curves = [Curve("frames", frames, abnormal, colours[0]), Curve("videos", scores, positive, colours[1])]
    curves = [curve for curve in curves if len(curve.scores)]
    if not curves:
        return render_figures([f"No case is known to be normal or abnormal ({output.name})."])
    name = ", ".join(output.classes) or output.name
    about = f"Abnormal is positive: {name}. A larger score means more abnormal."
    of_video = "The score of a video is the mean of its highest sixteenth of frame scores."
    return _show_alarms(output, cases) + render_figures(
        [about, of_video, _without_curve(curves)],
        figures.score_histogram(frames, abnormal, "Scores of frames", f"Scores of frames: {output.name}"),
        figures.score_points(scores, positive, "Scores of videos", f"Scores of videos: {output.name}"),
        figures.roc_plot(curves, "ROC", f"ROC curves of {output.name}"),
    )


def _show_alarms(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return the events found against the false alarms, as a curve and as a table from which to choose a threshold."""
    if not AlarmRule.find(cases[0].alarms, output.name) or not len(points := trace_alarms(cases, output)):
        return Markup()
    own = rate_alarms(cases, output)
    own_rate = own["false-alarms"]
    own_found = own["events-found"]
    rates = np.maximum.accumulate(points[:, 2])  # at low thresholds, false alarms merge and so seem fewer
    units = ("false alarms an hour", "share of events found")
    curve = figures.plot_froc(rates, points[:, 1], (own_rate, own_found), units) if np.isfinite(own_rate) else ""
    rows = [
        [f"{threshold:g}", f"{found:.0%}", number(rate, 1), f"{time:.1%}"]
        for threshold, found, rate, time in points[figures.few(len(points), 10)]
    ]
    table = Table("Thresholds", ["threshold", "events found", "false alarms an hour", "normal time under alarm"], rows)
    advice = "A lower threshold finds more events. To choose another: medvid-run calibrate RUN --threshold SCORE."
    return render_figures([advice, "These cases then no longer test it fairly."], curve, table)


def of_frames(output: OutputSpec, cases: Sequence[ScoredCase]) -> Markup:
    """Return the confusion matrix of frames, and timelines of ground truth above prediction for some cases."""
    counts = confusion_of(output, cases)
    if not counts.sum():
        return render_figures([f"No frame with a known {output.name}."])
    chosen = _spread_out(output, cases)
    order = find_order(output.classes, (case.true_frames.get(output.name, ()) for case in cases))
    orders = {output.name: ClassOrder(order.classes)}  # only the training labels can say what is unusual
    timelines = [make_timelines(case, [output], orders)[0] for case in chosen]
    names, indices = list(timelines[0].classes), list(timelines[0].classes.values())
    counts = counts[np.ix_(indices, indices)]
    which = "all cases" if len(chosen) == len(cases) else f"{len(chosen)} cases from the worst to the best"
    drawn = render_legend(timelines[0]) + Markup().join(
        Markup("<h3>{}</h3>").format(printable(case.case_id)) + render_timeline(timeline, has_lanes=False)
        for case, timeline in zip(chosen, timelines, strict=True)
    )
    if timelines[0].is_instant:  # a confusion matrix would count a neighbouring frame as wrong
        return render_figures([f"The labelled and the predicted instants of {which}."]) + drawn
    sentences = [
        "Rows are true, columns predicted: frames, and their share of the true class.",
        f"Frame by frame: {which}, by the share of correct frames; blank where the ground truth is unknown.",
    ]
    confusion = figures.confusion_plot(counts, names, "Confusion", f"Confusion matrix of {output.name}")
    return render_figures(sentences, confusion) + drawn


def _spread_out(output: OutputSpec, cases: Sequence[ScoredCase]) -> list[ScoredCase]:
    """Return at most `MOST_BANDS` cases with known frames, evenly spaced from worst to best."""

    def right(case: ScoredCase) -> float:
        true, predicted = known_frames(case, output)
        return float((true == predicted).mean())

    ranked = sorted((case for case in cases if output.name in case.true_frames), key=right)
    return [ranked[index] for index in figures.few(len(ranked), MOST_BANDS)]
