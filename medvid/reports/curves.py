"""Learning curves (loss, learning rate and validation metric), and the distribution of a metric over the cases."""

import itertools
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from medvid.formatting import as_float, metric_name, truncate_text
from medvid.prediction.colours import palette, to_hex
from medvid.reports.names import find_class_colour
from medvid.reports.render.plots import ACCENT, FAINT, INK, Axes, draw_points, escape_legend_label, plot
from medvid.reports.rundata import RunData
from medvid.reports.rundata.columns import list_columns_without_class
from medvid_core.arrays import Floats

_MAX_POINTS = 300  # of one curve
_MAX_CURVES = 7  # with more classes, the validation plot shows only their mean
_MAX_BOXES = 12  # with more classes, the distribution is shown only for their mean
_MARKERS = ("x", "D", "^", "s")  # Matplotlib's markers for the baselines


@dataclass(frozen=True)
class LearningCurves:
    """The SVG plots of a training run over its steps. A plot is empty if nothing was logged for it."""

    loss: str = ""
    validation: str = ""
    rate: str = ""


def plot_learning(run: RunData) -> LearningCurves:
    """Return all learning curves."""
    return LearningCurves(plot_loss(run), plot_validation(run), _plot_rate(run))


def _read_series(log: Sequence[Mapping[str, Any]], name: str) -> tuple[Floats, Floats]:
    """Return steps and defined values of one logged number; for a step logged twice, the first."""
    value_by_step: dict[float, float] = {}
    for line in log:
        value = as_float(line.get(name))
        if math.isfinite(value):
            value_by_step.setdefault(as_float(line["step"]), value)
    steps = sorted(value_by_step)
    return np.array(steps, float), np.array([value_by_step[step] for step in steps], float)


def _downsample(steps: Floats, values: Floats) -> tuple[Floats, Floats]:
    """Return at most `_MAX_POINTS` points, each the mean of neighbouring ones, to keep the page small."""
    if len(steps) <= _MAX_POINTS:
        return steps, values
    mean_steps = np.array([chunk.mean() for chunk in np.array_split(steps, _MAX_POINTS)])
    mean_values = np.array([chunk.mean() for chunk in np.array_split(values, _MAX_POINTS)])
    return mean_steps, mean_values


def _smooth(values: Floats) -> Floats:
    """Return a running mean over a twentieth of the curve."""
    half = max(1, len(values) // 40)
    return np.array([values[max(0, i - half) : i + half + 1].mean() for i in range(len(values))])


def _needs_log_scale(values: Floats) -> bool:
    """Return whether a curve is positive and spans more than a factor of 50."""
    return bool(len(values) and values.min() > 0 and values.max() / values.min() > 50)


def _draw_loss(axes: Axes, lines: Mapping[str, tuple[Floats, Floats]]) -> None:
    """Draw the smoothed loss curves. The first is the total, which is also drawn unsmoothed."""
    for index, (name, (steps, values)) in enumerate(lines.items()):
        is_total = index == 0
        colour = ACCENT if is_total else to_hex(palette(len(lines) + 1)[index + 1])
        if is_total:
            axes.plot(steps, values, color=colour, alpha=0.3, linewidth=1)
        axes.plot(
            steps, _smooth(values), color=colour, label=escape_legend_label(name), linewidth=1.8 if is_total else 1.2
        )
    _, total_loss = next(iter(lines.values()))
    if _needs_log_scale(total_loss):
        axes.set_yscale("log")
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:g}")  # the default formatter writes powers in TeX
        # Label only the minor ticks at 2 and 5 times a power of ten.
        axes.yaxis.set_minor_formatter(lambda value, _: f"{value:g}" if f"{value:.0e}"[0] in "25" else "")
    if len(lines) > 1:
        axes.legend(loc="best")
    axes.set(title="Training loss", xlabel="step")


def plot_loss(run: RunData) -> str:
    """Return the training loss over steps, with its terms if there are several; empty if none was logged."""
    log = [line for line in run.log if line.get("kind") == "train"]
    # Every logged number other than these is a loss term.
    skipped = {"kind", "step", "epoch", "lr", "seconds", "loss", "grad_norm"}
    names = ["loss", *sorted({name for line in log for name in line} - skipped)]
    lines = {("total" if name == "loss" else name): _downsample(*_read_series(log, name)) for name in names}
    lines = {name: (steps, values) for name, (steps, values) in lines.items() if len(steps)}
    return plot(lambda axes: _draw_loss(axes, lines), "Training loss over steps") if "total" in lines else ""


def _plot_rate(run: RunData) -> str:
    """Return the learning rate over steps; empty if none was logged."""
    steps, values = _downsample(*_read_series([line for line in run.log if line.get("kind") == "train"], "lr"))

    def draw(axes: Axes) -> None:
        axes.plot(steps, values, color=ACCENT)
        axes.set(title="Learning rate", xlabel="step")
        axes.set_ylim(bottom=0)
        axes.yaxis.set_major_formatter(lambda value, _: f"{value:.2g}")

    return plot(draw, "Learning rate over steps") if len(steps) else ""


def plot_validation(run: RunData) -> str:
    """Return the headline metric on validation cases over steps, marking the step that was kept; empty without any."""
    log = [line for line in run.log if line.get("kind") == "evaluation" and line.get("split") == "val"]
    name = run.headline
    steps, values = _read_series(log, name)
    class_columns = run.results.list_class_values(name)
    best_step = as_float((run.record.get("best") or {}).get("step"))

    def draw(axes: Axes) -> None:
        if len(class_columns) <= _MAX_CURVES:
            for label, column in class_columns.items():
                colour = find_class_colour(run, label) or FAINT
                axes.plot(
                    *_read_series(log, column),
                    color=colour,
                    linewidth=1.2,
                    marker="o",
                    ms=2,
                    label=truncate_text(label),
                )
        axes.plot(steps, values, color=INK, label="mean" if class_columns else metric_name(name), marker="o", ms=2.5)
        if best_step in steps:
            axes.plot(
                [best_step],
                values[steps == best_step],
                "o",
                ms=8,
                mfc="none",
                mec=INK,
                label=f"kept: step {best_step:.0f}",
            )
        axes.legend(loc="best")
        axes.set(title=f"Validation {metric_name(name)}", xlabel="step")

    return plot(draw, f"Validation {metric_name(name)} over steps") if len(steps) else ""


def _choose_per_case_metric(run: RunData) -> str:
    """Return the first metric with per-case values other than 0 and 1, preferably the headline; else ""."""
    columns = [run.headline, *list_columns_without_class(run)]
    return next((name for name in columns if len(set(run.values(name)) - {0.0, 1.0}) > 0), "")


def plot_distribution(run: RunData) -> str:
    """Return box plots of a metric, overall and per class, with the trivial baselines; empty below two cases."""
    name = _choose_per_case_metric(run)
    class_columns = run.results.list_class_values(name)
    columns = {name: metric_name(name)}
    if 0 < len(class_columns) <= _MAX_BOXES:
        columns = {name: "mean"} | {column: label for label, column in class_columns.items()}
    columns = {column: label for column, label in columns.items() if len(run.values(column)) > 1}
    if not columns:
        return ""

    def draw(axes: Axes) -> None:
        jitter = np.random.default_rng(0)
        for row, (column, label) in enumerate(columns.items()):
            colour = (find_class_colour(run, label) if column != name else None) or ACCENT
            draw_points(axes, row, run.values(column), colour, jitter)
        _draw_baselines(axes, run, list(columns))
        axes.set_yticks(range(len(columns)), [truncate_text(label, 32) for label in columns.values()])
        axes.set_ylim(len(columns) - 0.4, -0.6)  # inverted, so that the first row is on top
        axes.grid(axis="y", visible=False)
        axes.set_xlabel(f"{metric_name(name)} per case")

    alt = f"Distribution of {metric_name(name)} over cases"
    return plot(draw, alt, width=9.2, height=1.2 + 0.5 * len(columns))


def _draw_baselines(axes: Axes, run: RunData, columns: Sequence[str]) -> None:
    """Mark the results of the trivial baselines in every row."""
    for marker, baseline in zip(itertools.cycle(_MARKERS), run.results.baselines.values(), strict=False):
        values = [baseline[column].value for column in columns]
        rows = [row for row, value in enumerate(values) if math.isfinite(value)]
        if rows:
            defined_values = [values[row] for row in rows]
            axes.plot(
                defined_values,
                rows,
                marker,
                ms=6.5,
                mfc="none",
                mec=INK,
                mew=1.4,
                label=escape_legend_label(baseline.label),
            )
    if axes.get_legend_handles_labels()[0]:
        axes.legend(loc="lower right", bbox_to_anchor=(1, 1), ncols=4, borderaxespad=0)
