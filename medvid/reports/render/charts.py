"""Charts as SVG, from a template. That takes a few milliseconds, and Matplotlib need not be imported."""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from markupsafe import Markup
from numpy.typing import ArrayLike

from medvid.prediction.plotting.charts import SPAN_COLOUR, Chart, ChartLine
from medvid.reports.render.pages import render
from medvid_core.arrays import Floats

_PLOT_HEIGHT = 140
"""The height of a chart's plot area, in pixels. A long legend makes it higher."""
_LEGEND_ROW_HEIGHT = 17
_MARGIN = 0.05
"""How far an axis extends beyond the values, as a fraction of their range."""


class _Axis(NamedTuple):
    """The least and the greatest value along an axis, and the pixels at which it starts and ends."""

    low: float
    high: float
    start: float
    end: float

    def place(self, values: ArrayLike) -> Floats:
        """Convert data values to pixel coordinates."""
        fraction = (np.asarray(values, float) - self.low) / (self.high - self.low)
        # The pixels cover the range of the values plus a margin at each end.
        pixels: Floats = np.round(self.start + (self.end - self.start) * (fraction + _MARGIN) / (1 + 2 * _MARGIN), 1)
        return pixels

    def list_ticks(self, max_ticks: int, min_step: float = 0) -> dict[str, float]:
        """Return the pixel coordinate of each tick, by its label. Ticks are 1, 2 or 5 times a power of ten apart."""
        extent = self.high - self.low
        raw_step = max(extent / max_ticks, min_step)
        power = math.floor(math.log10(raw_step))
        step = next(digit * 10.0**power for digit in (1, 2, 5, 10) if digit * 10.0**power >= raw_step)
        first = math.ceil((self.low - _MARGIN * extent) / step)
        last = math.floor((self.high + _MARGIN * extent) / step)
        ticks = [number * step for number in range(first, last + 1)]
        return {f"{round(tick, 1 - power):,.10g}": float(self.place(tick)) for tick in ticks}


class _Panel(NamedTuple):
    """A chart laid out in pixels. ``lines`` has each line with the SVG paths of its stroke and of its points."""

    chart: Chart
    x: _Axis
    y: _Axis
    x_ticks: dict[str, float]
    y_ticks: dict[str, float]
    lines: list[tuple[ChartLine, str, str]]
    spans: str


def render_charts(charts: Sequence[Chart], alt: str, width: int = 380) -> Markup:
    """Return charts one below the other, as SVG for a page or for a file.

    Args:
        charts: at least one.
        alt: the alternative text, for screen readers.
        width: the width of the plot area, in pixels.
    """
    return render(
        "medvid/reports/templates/charts.svg",
        panels=[_lay_out(chart, width) for chart in charts],
        names=[name for chart in charts for name in _list_names(chart)],
        alt=alt,
        width=width,
        row=_LEGEND_ROW_HEIGHT,
        span_colour=SPAN_COLOUR,
    )


def _list_names(chart: Chart) -> list[str]:
    return [*(line.name for line in chart.lines if line.name), *chart.spans]


def _lay_out(chart: Chart, width: int) -> _Panel:
    height = max(_PLOT_HEIGHT, _LEGEND_ROW_HEIGHT * len(_list_names(chart)))
    x = _fit_axis([line.x for line in chart.lines], 0, width)
    y = _fit_axis([line.y for line in chart.lines if line.y is not None], height, 0)
    has_whole_numbers = all(np.asarray(line.x).dtype.kind == "i" for line in chart.lines[:1])
    spans = dict.fromkeys(
        tuple(x.place(span).clip(0, width)) for named_spans in chart.spans.values() for span in named_spans
    )
    return _Panel(
        chart=chart,
        x=x,
        y=y,
        x_ticks=x.list_ticks(width // 50, min_step=1 if has_whole_numbers else 0),
        y_ticks=y.list_ticks(6),
        lines=[(line, _trace_line(line, x, y), _trace_points(line, x, y)) for line in chart.lines],
        spans="".join(f"M{left:g} 0H{max(right, left + 0.5):g}V{height}H{left:g}z" for left, right in spans),
    )


def _fit_axis(series: Sequence[ArrayLike], start: float, end: float) -> _Axis:
    values = np.concatenate([np.asarray(data, float) for data in ((), *series)])
    values = values[np.isfinite(values)]
    low, high = (float(values.min()), float(values.max())) if len(values) else (0.0, 1.0)
    if math.isclose(low, high, rel_tol=1e-6, abs_tol=1e-30):
        padding = abs(low) / 20 or 1
        return _Axis(low - padding, high + padding, start, end)
    return _Axis(low, high, start, end)


def _trace_line(line: ChartLine, x: _Axis, y: _Axis) -> str:
    """Return the SVG path of a line. If there are many points per pixel column, only the extremes are kept."""
    columns = x.place(line.x)
    if line.y is None:
        return "".join(f"M{column:g} 0V{y.start}" for column in np.unique(columns))
    rows = y.place(line.y)
    if len(rows) > 2 * x.end:
        columns, first_indices = np.unique(columns.round(), return_index=True)
        columns = columns.repeat(2)
        rows = np.column_stack([np.fmin.reduceat(rows, first_indices), np.fmax.reduceat(rows, first_indices)]).ravel()
    is_known = np.isfinite(rows)
    # Move, rather than draw, to the first point and to each point after a gap.
    commands = np.where(np.append(False, is_known[:-1]), "L", "M")
    points = zip(commands[is_known], columns[is_known], rows[is_known], strict=True)
    return "".join(f"{command}{column:g} {row:g}" for command, column, row in points)


def _trace_points(line: ChartLine, x: _Axis, y: _Axis) -> str:
    """Return a path with a stroke of no length at each point, which a round cap turns into a dot."""
    if line.y is None or not line.has_points:
        return ""
    points = zip(x.place(line.x), y.place(line.y), strict=True)
    return "".join(f"M{column:g} {row:g}h0" for column, row in points if math.isfinite(row))
