"""Chart data for a prediction. HTML pages render it from a template, and `Prediction.plot` with Matplotlib."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from medvid.prediction.colours import palette, to_hex
from medvid.prediction.forecasts import Forecast
from medvid.statistics.segments import find_segments
from medvid_core.arrays import Floats

MAX_NAMED_CLASSES = 12
"""A legend or a bar chart names at most this many classes."""
SPAN_COLOUR = "#f9dfdf"
_MAX_MARKED_POINTS = 60  # a longer curve has no markers

type Dashes = Literal["solid", "dashed", "dotted"]


class ChartLine(NamedTuple):
    """A line in a chart.

    Attributes:
        name: in the legend; empty for none.
        colour: as in CSS.
        x: the positions of its points.
        y: their values, with NaN for a gap. None: a vertical line crosses the chart at each position.
        dashes: its pattern.
        width: in points.
        has_points: whether each point is marked.
    """

    name: str
    colour: str
    x: ArrayLike
    y: ArrayLike | None = None
    dashes: Dashes = "solid"
    width: float = 1.5
    has_points: bool = False


@dataclass(frozen=True)
class Chart:
    """Lines over one pair of axes.

    Attributes:
        x_label: the label of the x axis.
        y_label: the label of the y axis.
        lines: drawn in this order.
        spans: the start and the end of each shaded interval, by their name in the legend.
        has_cursor: whether a page moves a vertical line over it while a video plays.
    """

    x_label: str
    y_label: str
    lines: Sequence[ChartLine]
    spans: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)
    has_cursor: bool = False


def make_frame_chart(
    label: str,
    curves: Mapping[str, Floats],
    beats: Sequence[tuple[int, int]],
    unreliable_frames: Sequence[int],
    cuts: Sequence[int],
) -> Chart:
    """Return curves over the frames, with both ends of each beat, the unreliable frames, and the cuts in the video."""
    colours = palette(len(curves) + 1)[1:]
    lines = []
    for index, (name, values) in enumerate(curves.items()):
        line = ChartLine(
            name if index < MAX_NAMED_CLASSES else "", to_hex(colours[index]), np.arange(len(values)), values
        )
        lines.append(line._replace(has_points=len(values) <= _MAX_MARKED_POINTS))
    if beats:
        diastoles, systoles = zip(*beats, strict=True)
        lines += [_mark_frames("end diastole", diastoles, "dashed"), _mark_frames("end systole", systoles, "dotted")]
    if cuts:
        lines.append(ChartLine("the image changes", "grey", np.subtract(cuts, 0.5), width=2))
    _, starts, ends = find_segments(np.bincount(np.array(unreliable_frames, int)), excluded_class=0)
    spans = list(zip(starts - 0.5, ends - 0.5, strict=True))
    return Chart("frame", label, lines, {"unreliable": spans} if spans else {})


def _mark_frames(name: str, frames: Sequence[int], dashes: Dashes) -> ChartLine:
    return ChartLine(f"{name} ({frames[0]})" if len(frames) == 1 else name, "black", frames, dashes=dashes, width=1)


def make_forecast_chart(name: str, forecast: Forecast) -> Chart:
    """Return the earlier values of a number and its forecast, over the days."""
    days, values = zip(*forecast.earlier, strict=True)
    ahead = forecast.days_ahead
    lines = [
        ChartLine("forecast", "#1f77b4", [0, ahead], [values[-1], forecast.value], "dotted", has_points=True),
        ChartLine("measured", "black", days, values, has_points=True),
    ]
    if forecast.interval:
        lines.insert(0, ChartLine("90 % interval", "#bcd6e9", [ahead, ahead], forecast.interval, width=8))
    return Chart("days after the last measurement", name.removeprefix("next_"), lines)
