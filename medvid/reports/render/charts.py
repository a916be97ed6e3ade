"""Charts as SVG, from a template. That takes a few milliseconds, and Matplotlib need not be imported.

Pixel coordinates count from the top left of the plot area. The shapes are SVG paths, in which ``M10 20`` moves to a
point, ``L30 40`` draws a line to one, ``H30`` and ``V40`` draw horizontally and vertically, and ``z`` closes a shape.
"""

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
_PIXELS_PER_X_TICK = 50
_MAX_Y_TICKS = 6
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


class _TracedLine(NamedTuple):
    """A line of a chart, with the SVG paths that draw it."""

    line: ChartLine
    stroke_path: str
    points_path: str


class _Panel(NamedTuple):
    """A chart laid out in pixels. ``spans`` is the SVG path of the shaded ranges of x."""

    chart: Chart
    x: _Axis
    y: _Axis
    x_ticks: dict[str, float]
    y_ticks: dict[str, float]
    lines: list[_TracedLine]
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
        names=[name for chart in charts for name in _list_legend_names(chart)],
        alt=alt,
        width=width,
        row=_LEGEND_ROW_HEIGHT,
        span_colour=SPAN_COLOUR,
    )


def _list_legend_names(chart: Chart) -> list[str]:
    return [*(line.name for line in chart.lines if line.name), *chart.spans]


def _lay_out(chart: Chart, width: int) -> _Panel:
    height = max(_PLOT_HEIGHT, _LEGEND_ROW_HEIGHT * len(_list_legend_names(chart)))
    x = _fit_axis([line.x for line in chart.lines], start=0, end=width)
    y = _fit_axis([line.y for line in chart.lines if line.y is not None], start=height, end=0)
    has_integer_x = not chart.lines or np.asarray(chart.lines[0].x).dtype.kind == "i"
    return _Panel(
        chart=chart,
        x=x,
        y=y,
        x_ticks=x.list_ticks(width // _PIXELS_PER_X_TICK, min_step=1 if has_integer_x else 0),
        y_ticks=y.list_ticks(_MAX_Y_TICKS),
        lines=[_TracedLine(line, _trace_line(line, x, y), _trace_points(line, x, y)) for line in chart.lines],
        spans=_trace_spans(chart, x, height),
    )


def _fit_axis(series: Sequence[ArrayLike], start: float, end: float) -> _Axis:
    """Return an axis that covers the finite values of all series. Its range is never empty."""
    values = np.concatenate([np.empty(0), *(np.asarray(data, float) for data in series)])
    finite_values = values[np.isfinite(values)]
    if not len(finite_values):
        return _Axis(low=0.0, high=1.0, start=start, end=end)
    low = float(finite_values.min())
    high = float(finite_values.max())
    if math.isclose(low, high, rel_tol=1e-6, abs_tol=1e-30):
        padding = abs(low) / 20 or 1
        return _Axis(low - padding, high + padding, start, end)
    return _Axis(low, high, start, end)


def _trace_spans(chart: Chart, x: _Axis, height: int) -> str:
    """Return a path with a rectangle over the full height for each distinct span, at least half a pixel wide."""
    spans = [span for spans_of_one_name in chart.spans.values() for span in spans_of_one_name]
    distinct_edges = dict.fromkeys(tuple(x.place(span).clip(0, x.end)) for span in spans)
    return "".join(f"M{left:g} 0H{max(right, left + 0.5):g}V{height}H{left:g}z" for left, right in distinct_edges)


def _trace_line(line: ChartLine, x: _Axis, y: _Axis) -> str:
    """Return the SVG path of a line, with a gap at each NaN. A line without ``y`` is a vertical rule at each ``x``."""
    columns = x.place(line.x)
    if line.y is None:
        return "".join(f"M{column:g} 0V{y.start}" for column in np.unique(columns))
    rows = y.place(line.y)
    plot_width = x.end
    if len(rows) > 2 * plot_width:
        columns, rows = _keep_extremes(columns, rows)
    is_known = np.isfinite(rows)
    follows_known_point = np.append(False, is_known[:-1])
    commands = np.where(follows_known_point, "L", "M")
    points = zip(commands[is_known], columns[is_known], rows[is_known], strict=True)
    return "".join(f"{command}{column:g} {row:g}" for command, column, row in points)


def _keep_extremes(columns: Floats, rows: Floats) -> tuple[Floats, Floats]:
    """Reduce a dense line to two points in each pixel column: its least and its greatest row."""
    distinct_columns, first_indices = np.unique(columns.round(), return_index=True)
    least_rows = np.fmin.reduceat(rows, first_indices)
    greatest_rows = np.fmax.reduceat(rows, first_indices)
    return distinct_columns.repeat(2), np.column_stack([least_rows, greatest_rows]).ravel()


def _trace_points(line: ChartLine, x: _Axis, y: _Axis) -> str:
    """Return a path with a stroke of no length at each point, which a round cap turns into a dot."""
    if line.y is None or not line.has_points:
        return ""
    points = zip(x.place(line.x), y.place(line.y), strict=True)
    return "".join(f"M{column:g} {row:g}h0" for column, row in points if math.isfinite(row))
