"""The slope and the error by range of predicted numbers: in words, tables and ``measurements.csv``."""

import dataclasses
import math
from collections.abc import Callable, Sequence
from pathlib import Path

from medvid.evaluation.analysis.measurements import FLAT, Measurement, Range, is_minor, measurements_of
from medvid.formatting import in_brackets, metric_name, number
from medvid.reports.names import name_measured
from medvid.reports.render.tables import Table
from medvid.reports.rundata import RunData
from medvid_core.io.tables import write_rows


def _title(found: Measurement) -> str:
    return f"{metric_name(found.name).replace(' error', '')} from masks" if found.from_masks else found.name


def _is_minor(found: Measurement) -> bool:
    return is_minor(found.name, found.from_masks)


def _slope(found: Measurement) -> str:
    return in_brackets(found.slope, found.low, found.high)


def measurement_lines(measurements: Sequence[Measurement]) -> list[str]:
    """Return a line for the terminal on each number."""
    return [
        f"{_title(each)}: slope of predicted on true {_slope(each)}, mean absolute error {number(each.overall.mae, 2)}"
        + (f"; by true value: {', '.join(f'{_span(r)}: {number(r.mae, 2)}' for r in each.ranges)}" * bool(each.ranges))
        for each in measurements
        if not _is_minor(each)
    ]


def measurement_warnings(measurements: Sequence[Measurement]) -> list[str]:
    """Return a warning for each number whose slope is clearly too small."""
    distorted = [number for number in measurements if number.distortion and not _is_minor(number)]
    return [f"{_title(number)}: {_describe_distortion(number)}" for number in distorted]


def _describe_distortion(measurement: Measurement) -> str:
    """Say what is wrong with a slope. The lowest and the highest range are cited only if they show it too."""
    is_reversed = measurement.distortion == "reversed"
    claim = "predictions fall as the true value rises" if is_reversed else "predictions rise less than the true value"
    by_slope = f"{claim}. The slope of predicted on true is {_slope(measurement)}, not 1."
    if not measurement.ranges:
        return by_slope
    low, high = measurement.ranges[0], measurement.ranges[-1]
    mean = measurement.overall.true
    decimals = 2 - math.floor(math.log10(min(mean - low.true, high.true - mean) or 1))

    def show(value: float) -> str:
        return f"{round(value, decimals):.10g}"

    examples = (
        f"True values around {show(low.true)} are predicted as {show(low.predicted)}, "
        f"and those around {show(high.true)} as {show(high.predicted)}."
    )
    if measurement.pulled_to_mean:
        return f"extremes are pulled to the mean of {show(mean)}. {examples}"
    slope_of_examples = (high.predicted - low.predicted) / (high.true - low.true)
    return f"{by_slope} {examples}" if slope_of_examples < (0 if is_reversed else FLAT) else by_slope


def _span(part: Range) -> str:
    return f"{number(part.low, _digits(part))} to {number(part.high, _digits(part))}"


def _digits(part: Range) -> int:
    return 1 if max(abs(part.low), abs(part.high)) >= 10 else 3


def _cells(part: Range) -> list[str]:
    return [str(part.cases), *(number(value, 2) for value in (part.true, part.predicted, part.bias, part.mae))]


def measurement_tables(
    measurements: Sequence[Measurement], title: Callable[[Measurement], str] = _title
) -> list[Table]:
    """Return the table of slopes, then one for each number that has ranges; none without numbers."""
    head = ["cases", "mean true", "mean predicted", "bias", "mean absolute error"]
    slopes = Table(
        "Measurements",
        ["number", "slope (95 % interval)", *head],
        [[title(each), _slope(each), *_cells(each.overall)] for each in measurements],
        "The slope of predicted on true is 1 for a faithful measurement and 0 for a constant; its interval is over "
        "patients. Below 1, predictions rise less than the true value, which the overall bias does not show.",
    )
    ranges = [
        Table(f"{title(each)}, by true value", ["true value", *head], [[_span(r), *_cells(r)] for r in each.ranges])
        for each in measurements
        if each.ranges and not _is_minor(each)
    ]
    return [slopes, *ranges] if measurements else []


def tabulate_measured(run: RunData) -> list[Table]:
    """Return the tables for the scored cases of a run or an evaluation; empty without numbers."""

    def with_unit(found: Measurement) -> str:
        return name_measured(run, found.name, " from masks") if found.from_masks else found.name

    return measurement_tables(measurements_of(run.scored, run.outputs), with_unit)


def write_measurements(folder: Path, measurements: Sequence[Measurement]) -> None:
    """Write ``measurements.csv``: for each number a row over all cases, with the slope, and one for each range."""
    rows = []
    for each in measurements:
        slope = {"slope": each.slope, "slope:low": each.low, "slope:high": each.high}
        rows.append({"number": each.name, "of": "all", **dataclasses.asdict(each.overall), **slope})
        rows += [{"number": each.name, "of": "range", **dataclasses.asdict(part)} for part in each.ranges]
    if rows:
        write_rows(folder / "measurements.csv", rows)
