"""Values as bars of HTML, which fit a page of any width. The macro ``bars`` of ``parts.html`` shows them."""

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
    ends = [0.0, *filter(math.isfinite, values.values())]
    if is_higher_better:
        ends.append(1.0)  # the best value of a share or a coefficient
    percent = 100 / (max(ends) - min(ends) or 1)
    bars = []
    for label, value in values.items():
        shown = value if math.isfinite(value) else 0
        start = percent * (min(shown, 0) - min(ends))
        bars.append(Bar(label, number(value), start, percent * abs(shown), styles.get(label, "")))
    return bars
