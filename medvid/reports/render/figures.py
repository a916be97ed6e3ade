"""SVG plots of predictions: confusion matrices, ROC and FROC curves, agreement plots, and score distributions.

In all of them, ``title`` is the heading of the plot, and ``alt`` its alternative text for screen readers. Widths and
heights are in inches; see `medvid.reports.render.plots.plot`.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from markupsafe import Markup

from medvid.formatting import counted, number, truncate_text
from medvid.prediction.colours import palette, to_hex
from medvid.reports.render.pages import render
from medvid.reports.render.plots import ACCENT, INK, Axes, draw_points, escape_legend_label, plot, wrap
from medvid.reports.render.tables import TextTable
from medvid.statistics.agreement import compute_bland_altman, slope
from medvid.statistics.curves import auroc
from medvid_core.arrays import Bools, Floats, Integers

MAX_POINTS = 2000
"""Maximum number of points in a scatter plot and of corners in a curve: keeps the page small."""
MAX_CURVES = 10
_MAX_ANNOTATED_CLASSES = 12  # with more classes, the cells of a confusion matrix have no numbers
_MAX_NAME_LENGTH = 48
_LINE_STYLES = ("-", "--", "-.", ":")
_DOTTED = (0, (1, 3))  # the Matplotlib dash pattern of reference lines
_MAX_CELL_OPACITY = 0.5  # opacity of a full cell: dark and light text both stay readable on it
_NORMAL_COLOUR, _ABNORMAL_COLOUR = (to_hex(colour) for colour in palette(3)[1:])


@dataclass(frozen=True)
class RocCurve:
    """The data of one ROC curve: the scores and labels of a binary classification.

    Attributes:
        name: the name of the positive class.
        scores: [N], larger if the positive class is likelier.
        positive: the ground truth [N].
        colour: the colour of its line.
    """

    name: str
    scores: Floats
    positive: Bools
    colour: str

    @property
    def area(self) -> float:
        """Area under its ROC curve; NaN without cases of both kinds."""
        return auroc(self.scores, self.positive)


def render_figures(sentences: Sequence[str], *figures: str | TextTable) -> Markup:
    """Return sentences as a paragraph, and plots or tables side by side below it. Empty ones are omitted."""
    return render("medvid/reports/templates/figures.html", sentences=sentences, figures=figures)


def render_agreement(name: str, true: Floats, predicted: Floats) -> Markup:
    """Return a caption, a scatter plot and a Bland-Altman plot for the true and predicted values [N] of a quantity."""
    if not len(true):
        return render_figures([f"No case with a known {name}."])
    bias, half_width = compute_bland_altman(predicted, true)
    limits = "no limits of agreement from a single case"
    if math.isfinite(half_width):
        limits = f"95 % limits of agreement {number(bias - half_width, 2)} to {number(bias + half_width, 2)}"
        limits += " (bias ± 1.96 standard deviations)"
    caption = f"{name}: bias (mean of predicted − true) {number(bias, 2)}, {limits}, {counted(len(true), 'case')}."
    return render_figures(
        [caption, f"{MAX_POINTS} of {len(true)} cases are plotted." if len(true) > MAX_POINTS else ""],
        scatter_plot(true, predicted, "Predicted against true", f"Predicted against true {name}", name),
        bland_altman_plot(true, predicted, "Agreement (Bland–Altman)", f"Bland-Altman plot of {name}", name),
    )


def roc_points(scores: Floats, positive: Bools) -> tuple[Floats, Floats]:
    """Return the false and the true positive rates [P] at each distinct score, from the highest threshold down."""
    order = np.argsort(-scores, kind="stable")
    sorted_scores = scores[order]
    sorted_positive = positive[order]
    # The last index of each run of equal scores.
    run_ends = np.append(np.flatnonzero(sorted_scores[1:] != sorted_scores[:-1]), len(sorted_scores) - 1)
    true_positives = sorted_positive.cumsum()[run_ends]
    false_positives = (~sorted_positive).cumsum()[run_ends]
    origin = np.zeros(1)
    false_positive_rate = np.concatenate([origin, false_positives / max(1, false_positives[-1])])
    true_positive_rate = np.concatenate([origin, true_positives / max(1, true_positives[-1])])
    return false_positive_rate, true_positive_rate


def subsample_indices(count: int, max_count: int = MAX_POINTS) -> Integers:
    """Return at most ``max_count`` evenly spaced indices into ``count`` items, including the first and the last."""
    return np.unique(np.linspace(0, count - 1, min(count, max_count)).round().astype(np.int64))


def roc_plot(curves: Sequence[RocCurve], title: str, alt: str) -> str:
    """Return the ROC curves that are defined, with their areas; empty if none is."""
    defined = [curve for curve in curves if not math.isnan(curve.area)]
    plotted = defined[:MAX_CURVES]
    if not plotted:
        return ""
    if len(defined) > len(plotted):
        title += f", {len(plotted)} of {len(defined)} curves"
    labels = [
        f"{wrap(truncate_text(curve.name, _MAX_NAME_LENGTH), 2.7)} (AUROC {number(curve.area)})" for curve in plotted
    ]

    def draw(axes: Axes) -> None:
        from matplotlib.transforms import ScaledTranslation

        axes.plot([0, 1], [0, 1], color=INK, linewidth=0.8, linestyle=_DOTTED, label="chance")
        for curve, label, style in zip(plotted, labels, itertools.cycle(_LINE_STYLES), strict=False):
            false_positive_rate, true_positive_rate = roc_points(curve.scores, curve.positive)
            indices = subsample_indices(len(false_positive_rate))
            axes.plot(
                false_positive_rate[indices],
                true_positive_rate[indices],
                color=curve.colour,
                linestyle=style,
                label=escape_legend_label(label),
            )
        axes.set(xlim=(-0.02, 1.02), ylim=(-0.02, 1.02), title=title)
        axes.set_xlabel("1 − specificity")
        axes.set_ylabel("sensitivity")
        axes.set_box_aspect(1)
        below_label = axes.transAxes + ScaledTranslation(0, -0.45, axes.figure.dpi_scale_trans)  # inches
        axes.legend(loc="upper left", bbox_to_anchor=(-0.1, 0), bbox_transform=below_label)

    return plot(draw, alt, width=4.6, height=4.0 + 0.2 * sum(len(label.splitlines()) for label in labels))


def plot_froc(
    false_alarms: Floats,
    sensitivity: Floats,
    operating_point: tuple[float, float],
    axis_labels: tuple[str, str],
    title: str = "",
) -> str:
    """Return a FROC curve: the sensitivity against the rate of false alarms, with the model's operating point."""

    def draw(axes: Axes) -> None:
        axes.step(false_alarms, sensitivity, ".-", where="post", color=ACCENT, label="other thresholds")
        axes.plot(*operating_point, "D", color=INK, label="the model's threshold")
        axes.set(xlabel=axis_labels[0], ylabel=axis_labels[1], ylim=(-0.02, 1.02), title=title)
        axes.legend(loc="lower right")

    return plot(draw, f"The {axis_labels[1]} against {axis_labels[0]}", width=4.6, height=3.3)


def confusion_plot(counts: Integers, classes: Sequence[str], title: str, alt: str) -> str:
    """Return a plot of a confusion matrix [K,K], one row per true class, with counts and row-normalised shading."""
    fractions = normalise_rows(counts)
    count_texts, unit_note = format_counts(counts)
    num_classes = len(classes)
    has_cell_text = num_classes <= _MAX_ANNOTATED_CLASSES
    names = [truncate_text(name, _MAX_NAME_LENGTH) for name in classes]

    def draw(axes: Axes) -> None:
        _draw_confusion_cells(axes, fractions, count_texts if has_cell_text else None)
        _draw_confusion_axes(axes, names, wraps_row_names=has_cell_text)
        axes.set(title=title, ylabel="true", xlabel=f"predicted{unit_note if has_cell_text else ''}")

    # The plot grows with the number of classes, and with names of more than 16 characters.
    cell_inches = 0.72 if has_cell_text else 0.28
    long_name_inches = 0.06 * max(0, max(map(len, names)) - 16)
    side = min(9.2, 1.9 + cell_inches * num_classes) + long_name_inches
    return plot(draw, alt, width=max(4.6, side + 0.6), height=max(3.0, side))


def _draw_confusion_cells(axes: Axes, fractions: Floats, count_texts: Sequence[Sequence[str]] | None) -> None:
    """Shade each cell by its fraction, write its count if there are texts, and outline the diagonal."""
    from matplotlib.patches import Rectangle

    for row in range(len(fractions)):
        for column in range(len(fractions)):
            is_defined = not math.isnan(fractions[row, column])
            fraction = fractions[row, column] if is_defined else 0.0
            corner = (column - 0.5, row - 0.5)
            axes.add_patch(Rectangle(corner, 1, 1, facecolor=ACCENT, alpha=_MAX_CELL_OPACITY * fraction, linewidth=0))
            if count_texts is not None:
                percentage = f"{fraction:.0%}" if is_defined else "–"
                text = f"{count_texts[row][column]}\n{percentage}"
                axes.text(column, row, text, ha="center", va="center", fontsize=10.5)
        axes.add_patch(Rectangle((row - 0.5, row - 0.5), 1, 1, fill=False, edgecolor=INK, linewidth=1))


def _draw_confusion_axes(axes: Axes, names: Sequence[str], wraps_row_names: bool) -> None:
    """Label the rows and columns with the class names, and draw grid lines between the cells."""
    num_classes = len(names)
    is_tilted = num_classes > 3 or max(map(len, names)) > 10
    axes.set_xticks(range(num_classes), names, rotation=45 if is_tilted else 0, ha="right" if is_tilted else "center")
    axes.set_yticks(range(num_classes), [wrap(name, inches=1.8) for name in names] if wraps_row_names else names)
    axes.set(xlim=(-0.5, num_classes - 0.5), ylim=(num_classes - 0.5, -0.5))
    cell_borders = np.arange(num_classes + 1) - 0.5
    axes.set_xticks(cell_borders, minor=True)
    axes.set_yticks(cell_borders, minor=True)
    axes.grid(visible=False)
    axes.grid(visible=True, which="minor")
    axes.tick_params(which="both", length=0)


def format_counts(counts: Integers) -> tuple[list[list[str]], str]:
    """Return counts [K,K] as text and a note on their common unit: thousands if a count has seven digits."""
    if counts.max(initial=0) < 1_000_000:
        return [[f"{count:,}" for count in row] for row in counts.tolist()], ""
    return [[_format_thousands(count) for count in row] for row in counts.tolist()], " (counts in thousands)"


def _format_thousands(count: int) -> str:
    rounds_to_zero = count != 0 and count < 500
    return "< 0.5" if rounds_to_zero else f"{count / 1000:,.0f}"


def normalise_rows(counts: npt.NDArray[Any]) -> Floats:
    """Return a confusion matrix [K,K] divided by its row sums; NaN for a class that is never true."""
    total = counts.sum(1, keepdims=True)
    return np.where(total > 0, counts / np.maximum(total, 1), math.nan)


def scatter_plot(true: Floats, predicted: Floats, title: str, alt: str, quantity: str = "") -> str:
    """Return a scatter plot of predicted against true values [N], with the identity line and the regression line."""
    indices = subsample_indices(len(true))
    fitted_slope = slope(predicted, true)
    all_values = np.concatenate([true, predicted])
    margin = 0.05 * (all_values.max() - all_values.min()) or 1.0
    limits = [all_values.min() - margin, all_values.max() + margin]

    def draw(axes: Axes) -> None:
        axes.plot(limits, limits, color=INK, linewidth=1, linestyle="--", label="predicted = true")
        if math.isfinite(fitted_slope):
            line = predicted.mean() + fitted_slope * (np.array(limits) - true.mean())
            axes.plot(limits, line, color=ACCENT, linewidth=1.2, label=f"slope {fitted_slope:.2f}")
        axes.plot(true[indices], predicted[indices], "o", ms=5.5, color=ACCENT, alpha=0.75, mec="none")
        axes.set(
            xlim=limits, ylim=limits, title=title, xlabel=f"true\n{truncate_text(quantity, 50)}", ylabel="predicted"
        )
        axes.set_box_aspect(1)
        axes.legend(loc="upper left")

    return plot(draw, alt, width=4.6, height=4.1)


def bland_altman_plot(true: Floats, predicted: Floats, title: str, alt: str, quantity: str = "") -> str:
    """Return differences predicted - true over means [N], with bias and limits (Bland & Altman, Lancet 1986)."""
    indices = subsample_indices(len(true))
    difference = predicted - true
    mean = (predicted + true) / 2
    bias, half_width = compute_bland_altman(predicted, true)

    def draw(axes: Axes) -> None:
        axes.plot(mean[indices], difference[indices], "o", ms=5.5, color=ACCENT, alpha=0.75, mec="none")
        axes.axhline(0, color=INK, linewidth=0.8, linestyle=_DOTTED)
        label_transform = axes.get_yaxis_transform()
        for value, name, style in (
            (bias + half_width, "+1.96 SD", "--"),
            (bias, "bias", "-"),
            (bias - half_width, "−1.96 SD", "--"),
        ):
            if math.isfinite(value):
                axes.axhline(value, color=INK, linewidth=1, linestyle=style)
                axes.text(
                    1.02, value, f"{name}\n{number(value, 2)}", transform=label_transform, va="center", fontsize=10
                )
        axes.margins(y=0.15)
        axes.set(
            title=title, xlabel=f"mean of predicted and true\n{truncate_text(quantity, 50)}", ylabel="predicted − true"
        )

    return plot(draw, alt, width=4.6, height=4.1)


def distance_plot(distances_by_point: Mapping[str, tuple[Floats, str]], unit: str, title: str, alt: str) -> str:
    """Return the cumulative distribution of each landmark's errors, given its distances [N] and its colour by name."""

    def draw(axes: Axes) -> None:
        for i, (name, (distances, colour)) in enumerate(distances_by_point.items()):
            sorted_distances = np.sort(distances[~np.isnan(distances)])
            if not len(sorted_distances):
                continue
            indices = subsample_indices(len(sorted_distances))
            label = f"{truncate_text(name, 28)} (median {number(float(np.median(sorted_distances)))} {unit})"
            axes.plot(
                sorted_distances[indices],
                (indices + 1) / len(sorted_distances),
                color=colour,
                linestyle=_LINE_STYLES[i % len(_LINE_STYLES)],
                label=escape_legend_label(label),
            )
        axes.set(ylim=(0, 1.02), title=title, xlabel=unit, ylabel="fraction of frames")
        axes.set_xlim(left=0)
        axes.legend(loc="upper left", bbox_to_anchor=(-0.1, -0.17))

    return plot(draw, alt, width=4.6, height=3.4 + 0.2 * len(distances_by_point))


def breakdown_plot(
    names: Sequence[str],
    cases: Sequence[Floats],
    intervals: Sequence[tuple[float, float, float]],
    overall_value: float,
    title: str,
    alt: str,
) -> str:
    """Return a row for each group of cases: cases as dots, the group's value as a diamond, its interval as a line.

    Args:
        names: the names of the groups.
        cases: the values of single cases, NaN if they have none.
        intervals: value, lower and upper end of each group; NaN if there is none.
        overall_value: value over all cases, shown as a dotted line.
        title: heading of the figure.
        alt: the alternative text, for screen readers.
    """

    def draw(axes: Axes) -> None:
        jitter = np.random.default_rng(0)
        for row, (values, (value, low, high)) in enumerate(zip(cases, intervals, strict=True)):
            defined = values[~np.isnan(values)]
            defined = defined[subsample_indices(len(defined))]
            heights = row + jitter.uniform(-0.16, 0.16, len(defined))
            axes.plot(defined, heights, "o", ms=4.5, color=ACCENT, alpha=0.5, mec="none")
            axes.plot([low, high], [row, row], color=INK, linewidth=1.8)
            axes.plot([value], [row], "D", ms=5.5, color=INK)
        axes.axvline(overall_value, color=INK, linewidth=0.8, linestyle=_DOTTED)
        labels = [f"{truncate_text(name, 24)} (n = {len(values)})" for name, values in zip(names, cases, strict=True)]
        axes.set_yticks(range(len(names)), labels)
        axes.set(ylim=(len(names) - 0.5, -0.5), title=title)
        axes.grid(axis="y", visible=False)

    return plot(draw, alt, height=1.1 + 0.42 * len(names))


def score_histogram(scores: Floats, abnormal: Bools, title: str, alt: str) -> str:
    """Return histograms of the scores [N] of normal and of abnormal frames, each normalised to a sum of 1."""
    if not len(scores):
        return ""
    edges = np.histogram_bin_edges(scores, bins=int(np.clip(np.sqrt(len(scores)), 6, 30)))

    def draw(axes: Axes) -> None:
        for positive, name, colour, hatch in (
            (False, "normal", _NORMAL_COLOUR, ""),
            (True, "abnormal", _ABNORMAL_COLOUR, "///"),
        ):
            group_scores = scores[abnormal == positive]
            if not len(group_scores):
                continue
            fractions = np.histogram(group_scores, edges)[0] / len(group_scores)
            axes.stairs(fractions, edges, fill=True, color=colour, alpha=0.35, hatch=hatch)
            axes.stairs(
                fractions,
                edges,
                color=colour,
                linewidth=1.8,
                label=escape_legend_label(f"{name} (n = {len(group_scores)})"),
            )
        axes.set(title=title, xlabel="score", ylabel="fraction of frames")
        axes.set_ylim(bottom=0)
        axes.legend(loc="upper left", bbox_to_anchor=(-0.05, -0.2), ncols=2)

    return plot(draw, alt, width=4.6, height=3.3)


def score_points(scores: Floats, abnormal: Bools, title: str, alt: str) -> str:
    """Return the score of every video [N] as a point, normal and abnormal separately."""
    if not len(scores):
        return ""

    def draw(axes: Axes) -> None:
        jitter = np.random.default_rng(0)
        groups = {"normal": (scores[~abnormal], _NORMAL_COLOUR), "abnormal": (scores[abnormal], _ABNORMAL_COLOUR)}
        labels = []
        for row, (name, (group_scores, colour)) in enumerate(groups.items()):
            draw_points(axes, row, group_scores[subsample_indices(len(group_scores))].tolist(), colour, jitter)
            labels.append(f"{name}\n(n = {len(group_scores)})")
        axes.set_yticks([0, 1], labels)
        axes.set(title=title, xlabel="score", ylim=(1.6, -0.6))
        axes.grid(axis="y", visible=False)

    return plot(draw, alt, width=4.6, height=2.6)
