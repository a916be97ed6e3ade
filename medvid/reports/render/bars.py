"""Horizontal bar charts in HTML, which fit a page of any width. The macro ``bars`` of ``parts.html`` renders them."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

from medvid.formatting import number


@dataclass(frozen=True)
class Bar:
    """A value as a bar from zero. Its start and its length are percentages of the track, and its style a CSS class."""

    label: str
    text: str
    start: float
    length: float
    style: str


def make_bars(values: Mapping[str, float], is_higher_better: bool, styles: Mapping[str, str]) -> list[Bar]:
    """Return a bar for each label, to the left of zero if its value is negative, and empty if that is undefined."""
    axis_values = [0.0, *filter(math.isfinite, values.values())]
    if is_higher_better:
        axis_values.append(1.0)  # the best value of a fraction or a coefficient
    percent_per_unit = 100 / (max(axis_values) - min(axis_values) or 1)
    bars = []
    for label, value in values.items():
        bar_value = value if math.isfinite(value) else 0
        start = percent_per_unit * (min(bar_value, 0) - min(axis_values))
        bars.append(Bar(label, number(value), start, percent_per_unit * abs(bar_value), styles.get(label, "")))
    return bars
