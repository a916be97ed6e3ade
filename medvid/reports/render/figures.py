"""Figures of predictions other than masks: confusion, curves, agreement, scores and bands."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from markupsafe import Markup

from medvid.formatting import counted, number, shortened
from medvid.prediction.colours import palette, to_hex
from medvid.reports.render.pages import render
from medvid.reports.render.plots import ACCENT, INK, Axes, draw_points, in_legend, plot, wrap
from medvid.reports.render.tables import Table
from medvid.statistics.agreement import bias_and_half_width, slope
from medvid.statistics.curves import auroc
from medvid_core.arrays import Bools, Floats, Integers

MOST_POINTS = 2000
"""Maximum number of points in a scatter plot and of corners in a curve: keeps the page small."""
MOST_CURVES = 10
_NAMED_CELLS = 12
_LONGEST_NAME = 48
_STYLES = ("-", "--", "-.", ":")
_TINT = 0.5  # opacity of a full cell: dark and light text both stay readable on it
_NORMAL, _ABNORMAL = (to_hex(colour) for colour in palette(3)[1:])


@dataclass(frozen=True)
class Curve:
    """A yes-or-no question that scores answer.

    Attributes:
        name: what is looked for.
        scores: [N], larger if it is likelier.
        positive: the ground truth [N].
        colour: of its line.
    """

    name: str
    scores: Floats
    positive: Bools
    colour: str

    @property
    def area(self) -> float:
        """Area under its ROC curve; NaN without cases of both kinds."""
        return auroc(self.scores, self.positive)


def render_figures(sentences: Sequence[str], *figures: str | Table) -> Markup:
    """Return sentences as a paragraph, and plots or tables side by side below it. Empty ones are left out."""
    return render("medvid/reports/templates/figures.html", sentences=sentences, figures=figures)


def render_agreement(name: str, true: Floats, predicted: Floats) -> Markup:
    """Return predicted against true values [N] of one number, and their agreement."""
    if not len(true):
        return render_figures([f"No case with a known {name}."])
    bias, half = bias_and_half_width(predicted, true)
    limits = "no limits of agreement from a single case"
    if math.isfinite(half):
        limits = f"95 % limits of agreement {number(bias - half, 2)} to {number(bias + half, 2)}"
        limits += " (bias ± 1.96 standard deviations)"
    about = f"{name}: bias (mean of predicted − true) {number(bias, 2)}, {limits}, {counted(len(true), 'case')}."
    return render_figures(
        [about, f"{MOST_POINTS} of {len(true)} cases are drawn." if len(true) > MOST_POINTS else ""],
        scatter_plot(true, predicted, "Predicted against true", f"Predicted against true {name}", name),
        bland_altman_plot(true, predicted, "Agreement (Bland–Altman)", f"Bland-Altman plot of {name}", name),
    )


def roc_points(scores: Floats, positive: Bools) -> tuple[Floats, Floats]:
    """Return false and true positive rate at every threshold, falling, with one step for equal scores, [P] each."""
    order = np.argsort(-scores, kind="stable")
    falling, found = scores[order], positive[order]
    ends = np.append(np.flatnonzero(falling[1:] != falling[:-1]), len(falling) - 1)
    hits, alarms = found.cumsum()[ends], (~found).cumsum()[ends]
    start = np.zeros(1)
    return np.concatenate([start, alarms / max(1, alarms[-1])]), np.concatenate([start, hits / max(1, hits[-1])])


def few(count: int, most: int = MOST_POINTS) -> Integers:
    """Return a limited number of indices among ``count`` things, evenly spaced, including first and last."""
    return np.unique(np.linspace(0, count - 1, min(count, most)).round().astype(np.int64))


def roc_plot(curves: Sequence[Curve], title: str, alt: str) -> str:
    """Return the ROC curves that are defined, with their areas; empty if none is."""
    defined = [curve for curve in curves if not math.isnan(curve.area)]
    drawn = defined[:MOST_CURVES]
    if not drawn:
        return ""
    if len(defined) > len(drawn):
        title += f", {len(drawn)} of {len(defined)} curves"
    labels = [f"{wrap(shortened(curve.name, _LONGEST_NAME), 2.7)} (AUROC {number(curve.area)})" for curve in drawn]

    def draw(axes: Axes) -> None:
        from matplotlib.transforms import ScaledTranslation

        axes.plot([0, 1], [0, 1], color=INK, linewidth=0.8, linestyle=(0, (1, 3)), label="chance")
        for i, curve in enumerate(drawn):
            x, y = roc_points(curve.scores, curve.positive)
            kept = few(len(x))
            axes.plot(x[kept], y[kept], color=curve.colour, linestyle=_STYLES[i % 4], label=in_legend(labels[i]))
        axes.set(xlim=(-0.02, 1.02), ylim=(-0.02, 1.02), title=title)
        axes.set_xlabel("1 − specificity")
        axes.set_ylabel("sensitivity")
        axes.set_box_aspect(1)
        below_label = axes.transAxes + ScaledTranslation(0, -0.45, axes.figure.dpi_scale_trans)  # inches
        axes.legend(loc="upper left", bbox_to_anchor=(-0.1, 0), bbox_transform=below_label)

    return plot(draw, alt, width=4.6, height=4.0 + 0.2 * sum(len(label.splitlines()) for label in labels))


def plot_froc(
    false_alarms: Floats, found: Floats, own: tuple[float, float], units: tuple[str, str], title: str = ""
) -> str:
    """Return the share that is found against the rate of false alarms, with the point of the model's own threshold."""

    def draw(axes: Axes) -> None:
        axes.step(false_alarms, found, ".-", where="post", color=ACCENT, label="other thresholds")
        axes.plot(*own, "D", color=INK, label="the model's threshold")
        axes.set(xlabel=units[0], ylabel=units[1], ylim=(-0.02, 1.02), title=title)
        axes.legend(loc="lower right")

    return plot(draw, f"The {units[1]} against {units[0]}", width=4.6, height=3.3)


def confusion_plot(counts: Integers, classes: Sequence[str], title: str, alt: str) -> str:
    """Return a confusion matrix [K,K], rows true: counts, and the share of each true class as number and tint."""
    shares = shares_of(counts)
    cells, unit = in_one_unit(counts)
    size = len(classes)
    named = size <= _NAMED_CELLS
    names = [shortened(name, _LONGEST_NAME) for name in classes]

    def draw(axes: Axes) -> None:
        from matplotlib.patches import Rectangle

        for i in range(size):
            for j in range(size):
                share = 0.0 if math.isnan(shares[i, j]) else shares[i, j]
                corner = (j - 0.5, i - 0.5)
                axes.add_patch(Rectangle(corner, 1, 1, facecolor=ACCENT, alpha=_TINT * share, linewidth=0))
                if named:
                    shown = "–" if math.isnan(shares[i, j]) else f"{share:.0%}"
                    axes.text(j, i, f"{cells[i][j]}\n{shown}", ha="center", va="center", fontsize=10.5)
            axes.add_patch(Rectangle((i - 0.5, i - 0.5), 1, 1, fill=False, edgecolor=INK, linewidth=1))
        tilted = size > 3 or max(map(len, names)) > 10
        axes.set_xticks(range(size), names, rotation=45 if tilted else 0, ha="right" if tilted else "center")
        axes.set_yticks(range(size), [wrap(name, 1.8) for name in names] if named else names)
        axes.set(xlim=(-0.5, size - 0.5), ylim=(size - 0.5, -0.5), title=title, ylabel="true")
        axes.set_xlabel(f"predicted{unit if named else ''}")
        axes.set_xticks(np.arange(size + 1) - 0.5, minor=True)
        axes.set_yticks(np.arange(size + 1) - 0.5, minor=True)
        axes.grid(visible=False)
        axes.grid(visible=True, which="minor")
        axes.tick_params(which="both", length=0)

    side = min(9.2, 1.9 + (0.72 if named else 0.28) * size) + 0.06 * max(0, max(map(len, names)) - 16)
    return plot(draw, alt, width=max(4.6, side + 0.6), height=max(3.0, side))


def in_one_unit(counts: Integers) -> tuple[list[list[str]], str]:
    """Return counts [K,K] as text and a note on their common unit: thousands if a count has seven digits."""
    if counts.max(initial=0) < 1_000_000:
        return [[f"{count:,}" for count in row] for row in counts.tolist()], ""
    thousands = [
        [f"{count / 1000:,.0f}" if count >= 500 or not count else "< 0.5" for count in row] for row in counts.tolist()
    ]
    return thousands, " (counts in thousands)"


def shares_of(counts: npt.NDArray[Any]) -> Floats:
    """Return the share of each true class (row) of a confusion matrix [K,K]; NaN for a class that is never true."""
    total = counts.sum(1, keepdims=True)
    return np.where(total > 0, counts / np.maximum(total, 1), math.nan)


def scatter_plot(true: Floats, predicted: Floats, title: str, alt: str, quantity: str = "") -> str:
    """Return predicted against true numbers [N], with the line where both are equal and the fitted one."""
    kept, fitted = few(len(true)), slope(predicted, true)
    both = np.concatenate([true, predicted])
    margin = 0.05 * (both.max() - both.min()) or 1.0
    ends = [both.min() - margin, both.max() + margin]

    def draw(axes: Axes) -> None:
        axes.plot(ends, ends, color=INK, linewidth=1, linestyle="--", label="predicted = true")
        if math.isfinite(fitted):
            line = predicted.mean() + fitted * (np.array(ends) - true.mean())
            axes.plot(ends, line, color=ACCENT, linewidth=1.2, label=f"slope {fitted:.2f}")
        axes.plot(true[kept], predicted[kept], "o", ms=5.5, color=ACCENT, alpha=0.75, mec="none")
        axes.set(xlim=ends, ylim=ends, title=title, xlabel=f"true\n{shortened(quantity, 50)}", ylabel="predicted")
        axes.set_box_aspect(1)
        axes.legend(loc="upper left")

    return plot(draw, alt, width=4.6, height=4.1)


def bland_altman_plot(true: Floats, predicted: Floats, title: str, alt: str, quantity: str = "") -> str:
    """Return differences predicted - true over means [N], with bias and limits (Bland & Altman, Lancet 1986)."""
    kept = few(len(true))
    difference, mean = predicted - true, (predicted + true) / 2
    bias, half = bias_and_half_width(predicted, true)

    def draw(axes: Axes) -> None:
        axes.plot(mean[kept], difference[kept], "o", ms=5.5, color=ACCENT, alpha=0.75, mec="none")
        axes.axhline(0, color=INK, linewidth=0.8, linestyle=(0, (1, 3)))
        beside = axes.get_yaxis_transform()
        for value, name, style in (
            (bias + half, "+1.96 SD", "--"),
            (bias, "bias", "-"),
            (bias - half, "−1.96 SD", "--"),
        ):
            if math.isfinite(value):
                axes.axhline(value, color=INK, linewidth=1, linestyle=style)
                axes.text(1.02, value, f"{name}\n{number(value, 2)}", transform=beside, va="center", fontsize=10)
        axes.margins(y=0.15)
        axes.set(
            title=title, xlabel=f"mean of predicted and true\n{shortened(quantity, 50)}", ylabel="predicted − true"
        )

    return plot(draw, alt, width=4.6, height=4.1)


def distance_plot(found: Mapping[str, tuple[Floats, str]], unit: str, title: str, alt: str) -> str:
    """Return the cumulative distribution of the distances [N] of every point, in its colour."""

    def draw(axes: Axes) -> None:
        for i, (name, (distances, colour)) in enumerate(found.items()):
            rising = np.sort(distances[~np.isnan(distances)])
            if not len(rising):
                continue
            kept = few(len(rising))
            label = f"{shortened(name, 28)} (median {number(float(np.median(rising)))} {unit})"
            axes.plot(
                rising[kept], (kept + 1) / len(rising), color=colour, linestyle=_STYLES[i % 4], label=in_legend(label)
            )
        axes.set(ylim=(0, 1.02), title=title, xlabel=unit, ylabel="share of frames")
        axes.set_xlim(left=0)
        axes.legend(loc="upper left", bbox_to_anchor=(-0.1, -0.17))

    return plot(draw, alt, width=4.6, height=3.4 + 0.2 * len(found))


def breakdown_plot(
    names: Sequence[str],
    cases: Sequence[Floats],
    intervals: Sequence[tuple[float, float, float]],
    whole: float,
    title: str,
    alt: str,
) -> str:
    """Return a row for each group of cases: cases as dots, the group's value as a diamond, its interval as a line.

    Args:
        names: of the groups.
        cases: the values of single cases, NaN if they have none.
        intervals: value, lower and upper end of each group; NaN if there is none.
        whole: value over all cases, shown as a dotted line.
        title: heading of the figure.
        alt: text for those who cannot see the figure.
    """

    def draw(axes: Axes) -> None:
        jitter = np.random.default_rng(0)
        for row, (values, (value, low, high)) in enumerate(zip(cases, intervals, strict=True)):
            known = values[~np.isnan(values)]
            known = known[few(len(known))]
            heights = row + jitter.uniform(-0.16, 0.16, len(known))
            axes.plot(known, heights, "o", ms=4.5, color=ACCENT, alpha=0.5, mec="none")
            axes.plot([low, high], [row, row], color=INK, linewidth=1.8)
            axes.plot([value], [row], "D", ms=5.5, color=INK)
        axes.axvline(whole, color=INK, linewidth=0.8, linestyle=(0, (1, 3)))
        labels = [f"{shortened(name, 24)} (n = {len(values)})" for name, values in zip(names, cases, strict=True)]
        axes.set_yticks(range(len(names)), labels)
        axes.set(ylim=(len(names) - 0.5, -0.5), title=title)
        axes.grid(axis="y", visible=False)

    return plot(draw, alt, height=1.1 + 0.42 * len(names))


def score_histogram(scores: Floats, abnormal: Bools, title: str, alt: str) -> str:
    """Return the distribution of the scores [N] of normal and of abnormal frames, each as shares of its kind."""
    if not len(scores):
        return ""
    edges = np.histogram_bin_edges(scores, bins=int(np.clip(np.sqrt(len(scores)), 6, 30)))

    def draw(axes: Axes) -> None:
        for positive, name, colour, hatch in ((False, "normal", _NORMAL, ""), (True, "abnormal", _ABNORMAL, "///")):
            part = scores[abnormal == positive]
            if not len(part):
                continue
            shares = np.histogram(part, edges)[0] / len(part)
            axes.stairs(shares, edges, fill=True, color=colour, alpha=0.35, hatch=hatch)
            axes.stairs(shares, edges, color=colour, linewidth=1.8, label=in_legend(f"{name} (n = {len(part)})"))
        axes.set(title=title, xlabel="score", ylabel="share of frames")
        axes.set_ylim(bottom=0)
        axes.legend(loc="upper left", bbox_to_anchor=(-0.05, -0.2), ncols=2)

    return plot(draw, alt, width=4.6, height=3.3)


def score_points(scores: Floats, abnormal: Bools, title: str, alt: str) -> str:
    """Return the score of every video [N] as a point, normal and abnormal separately."""
    if not len(scores):
        return ""

    def draw(axes: Axes) -> None:
        jitter = np.random.default_rng(0)
        kinds = ((False, "normal", _NORMAL), (True, "abnormal", _ABNORMAL))
        for row, (positive, _, colour) in enumerate(kinds):
            part = scores[abnormal == positive]
            draw_points(axes, row, part[few(len(part))].tolist(), colour, jitter)
        counts = [int((abnormal == positive).sum()) for positive in (False, True)]
        axes.set_yticks([0, 1], [f"normal\n(n = {counts[0]})", f"abnormal\n(n = {counts[1]})"])
        axes.set(title=title, xlabel="score", ylim=(1.6, -0.6))
        axes.grid(axis="y", visible=False)

    return plot(draw, alt, width=4.6, height=2.6)
