"""A run's curves of loss, learning rate and validation, and the distribution of its results over cases."""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from medvid.formatting import as_float, metric_name, shortened
from medvid.prediction.colours import palette, to_hex
from medvid.reports.render.plots import ACCENT, FAINT, INK, Axes, draw_points, in_legend, plot
from medvid.reports.rundata import RunData
from medvid_core.arrays import Floats

_MOST_POINTS = 300
_MOST_CURVES = 7
_MOST_BOXES = 12
_MARKERS = ("x", "D", "^", "s")


@dataclass(frozen=True)
class LearningCurves:
    """The plots of a training over its steps. One is empty if nothing was logged for it."""

    loss: str = ""
    validation: str = ""
    rate: str = ""


def plot_learning(run: RunData) -> LearningCurves:
    """Return all learning curves."""
    return LearningCurves(plot_loss(run), plot_validation(run), _plot_rate(run))


def _series(log: Sequence[Mapping[str, Any]], name: str) -> tuple[Floats, Floats]:
    """Return steps and defined values of one logged number; for a step logged twice, the first."""
    found: dict[float, float] = {}
    for line in log:
        value = as_float(line.get(name))
        if math.isfinite(value):
            found.setdefault(as_float(line["step"]), value)
    steps = sorted(found)
    return np.array(steps, float), np.array([found[step] for step in steps], float)


def _thinned(steps: Floats, values: Floats) -> tuple[Floats, Floats]:
    """Return at most `_MOST_POINTS` points, as means of neighbours: enough for a page, and small."""
    pieces = min(len(steps), _MOST_POINTS)
    if pieces == len(steps):
        return steps, values
    return tuple(np.array([part.mean() for part in np.array_split(line, pieces)]) for line in (steps, values))  # type: ignore[return-value]


def _smoothed(values: Floats) -> Floats:
    """Return a running mean over a twentieth of the curve."""
    half = max(1, len(values) // 40)
    return np.array([values[max(0, i - half) : i + half + 1].mean() for i in range(len(values))])


def _spread(values: Floats) -> bool:
    """Whether a curve spans so many orders of magnitude that it needs a logarithmic axis."""
    return bool(len(values) and values.min() > 0 and values.max() / values.min() > 50)


def _draw_loss(axes: Axes, lines: Mapping[str, tuple[Floats, Floats]]) -> None:
    for i, (name, (steps, values)) in enumerate(lines.items()):
        colour = ACCENT if i == 0 else to_hex(palette(len(lines) + 1)[i + 1])
        if i == 0:
            axes.plot(steps, values, color=colour, alpha=0.3, linewidth=1)
        axes.plot(steps, _smoothed(values), color=colour, label=in_legend(name), linewidth=1.8 if i == 0 else 1.2)
    if _spread(next(iter(lines.values()))[1]):
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:g}")  # the default formatter writes powers in TeX
        axes.yaxis.set_minor_formatter(lambda value, _: f"{value:g}" if f"{value:.0e}"[0] in "25" else "")
    if len(lines) > 1:
        axes.legend(loc="best")
    axes.set(title="Training loss", xlabel="step")


def plot_loss(run: RunData) -> str:
    """Return the training loss over steps, with its parts if there are several; empty if none was logged."""
    log = [line for line in run.log if line.get("kind") == "train"]
    skipped = {"kind", "step", "epoch", "lr", "seconds", "loss", "grad_norm"}
    names = ["loss", *sorted({name for line in log for name in line} - skipped)]
    lines = {("total" if n == "loss" else n): _thinned(*_series(log, n)) for n in names}
    lines = {name: line for name, line in lines.items() if len(line[0])}
    return plot(lambda axes: _draw_loss(axes, lines), "Training loss over steps") if "total" in lines else ""


def _plot_rate(run: RunData) -> str:
    """Return the learning rate over steps; empty if none was logged."""
    steps, values = _thinned(*_series([line for line in run.log if line.get("kind") == "train"], "lr"))

    def drawn(axes: Axes) -> None:
        axes.plot(steps, values, color=ACCENT)
        axes.set(title="Learning rate", xlabel="step")
        axes.set_ylim(bottom=0)
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:.2g}")

    return plot(drawn, "Learning rate over steps") if len(steps) else ""


def plot_validation(run: RunData) -> str:
    """Return the headline metric on validation cases over steps, marking the step that was kept; empty without any."""
    log = [line for line in run.log if line.get("kind") == "evaluation" and line.get("split") == "val"]
    name = run.headline
    steps, values = _series(log, name)
    of_classes = run.results.list_class_parts(name)
    best = as_float((run.record.get("best") or {}).get("step"))

    def drawn(axes: Axes) -> None:
        for label, column in of_classes.items() if len(of_classes) <= _MOST_CURVES else ():
            colour = run.colour(label) or FAINT
            axes.plot(*_series(log, column), color=colour, linewidth=1.2, marker="o", ms=2, label=shortened(label))
        axes.plot(steps, values, color=INK, label="mean" if of_classes else metric_name(name), marker="o", ms=2.5)
        if best in steps:
            axes.plot([best], values[steps == best], "o", ms=8, mfc="none", mec=INK, label=f"kept: step {best:.0f}")
        axes.legend(loc="best")
        axes.set(title=f"Validation {metric_name(name)}", xlabel="step")

    return plot(drawn, f"Validation {metric_name(name)} over steps") if len(steps) else ""


def _choose_per_case(run: RunData) -> str:
    """Return the first metric with values per case other than yes and no, preferably the headline; else empty."""
    columns = [run.headline, *(name for name in run.columns if not run.taken_apart(name)[1])]
    return next((name for name in columns if len(set(run.values(name)) - {0.0, 1.0}) > 0), "")


def plot_distribution(run: RunData) -> str:
    """Return every case as a point, for the mean and each class, with the trivial baselines; empty below two cases."""
    name = _choose_per_case(run)
    of_classes = run.results.list_class_parts(name)
    columns = {name: metric_name(name)}
    if 0 < len(of_classes) <= _MOST_BOXES:
        columns = {name: "mean"} | {column: label for label, column in of_classes.items()}
    columns = {column: label for column, label in columns.items() if len(run.values(column)) > 1}
    if not columns:
        return ""

    def drawn(axes: Axes) -> None:
        jitter = np.random.default_rng(0)
        for row, (column, label) in enumerate(columns.items()):
            colour = (run.colour(label) if column != name else None) or ACCENT
            draw_points(axes, row, run.values(column), colour, jitter)
        _draw_baselines(axes, run, list(columns))
        axes.set_yticks(range(len(columns)), [shortened(label, 32) for label in columns.values()])
        axes.set_ylim(len(columns) - 0.4, -0.6)
        axes.grid(axis="y", visible=False)
        axes.set_xlabel(f"{metric_name(name)} per case")

    alt = f"Distribution of {metric_name(name)} over cases"
    return plot(drawn, alt, width=9.2, height=1.2 + 0.5 * len(columns))


def _draw_baselines(axes: Axes, run: RunData, columns: Sequence[str]) -> None:
    """Mark the results of the trivial baselines in every row."""
    for marker, baseline in zip(itertools.cycle(_MARKERS), run.results.baselines.values(), strict=False):
        values = [baseline[column].value for column in columns]
        rows = [row for row, value in enumerate(values) if math.isfinite(value)]
        if rows:
            where = [values[row] for row in rows]
            axes.plot(where, rows, marker, ms=6.5, mfc="none", mec=INK, mew=1.4, label=in_legend(baseline.label))
    if axes.get_legend_handles_labels()[0]:
        axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=4, borderaxespad=0)
