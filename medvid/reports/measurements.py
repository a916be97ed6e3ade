"""Proportional bias of predicted numbers, as text, tables and ``measurements.csv``.

The slope of predicted on true values, and the error in each range of true values, reveal regression to the mean, which
the overall bias hides.

This module formats the results of `medvid.evaluation.analysis.measurements`. A `MeasurementAgreement` is one quantity:
a numeric output, or one that is measured in the masks, such as the ejection fraction. A `Range` holds the cases whose
true values lie in one interval.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from pathlib import Path

from medvid.evaluation.analysis.measurements import (
    FLAT_SLOPE,
    MeasurementAgreement,
    Range,
    analyse_measurements,
    is_minor,
)
from medvid.formatting import format_with_interval, metric_name, number
from medvid.reports.names import name_measured
from medvid.reports.render.tables import TextTable
from medvid.reports.rundata import RunData
from medvid_core.io.tables import write_rows


def _format_title(measurement: MeasurementAgreement) -> str:
    return (
        f"{metric_name(measurement.name).replace(' error', '')} from masks"
        if measurement.from_masks
        else measurement.name
    )


def _is_minor(measurement: MeasurementAgreement) -> bool:
    return is_minor(measurement.name, measurement.from_masks)


def _format_slope(measurement: MeasurementAgreement) -> str:
    return format_with_interval(measurement.slope, measurement.low, measurement.high)


def format_measurements(measurements: Sequence[MeasurementAgreement]) -> list[str]:
    """Return a line for the console on each measurement, except the minor ones."""
    lines = []
    for measurement in measurements:
        if _is_minor(measurement):
            continue
        line = f"{_format_title(measurement)}: slope of predicted on true {_format_slope(measurement)}"
        line += f", mean absolute error {number(measurement.overall.mae, 2)}"
        if measurement.ranges:
            errors = [
                f"{_format_range(value_range)}: {number(value_range.mae, 2)}" for value_range in measurement.ranges
            ]
            line += f"; by true value: {', '.join(errors)}"
        lines.append(line)
    return lines


def measurement_warnings(measurements: Sequence[MeasurementAgreement]) -> list[str]:
    """Return a warning for each number whose slope is clearly too small."""
    distorted = [measurement for measurement in measurements if measurement.distortion and not _is_minor(measurement)]
    return [f"For {_format_title(measurement)}, {_describe_distortion(measurement)}" for measurement in distorted]


def _describe_distortion(measurement: MeasurementAgreement) -> str:
    """Describe a slope that is too flat or negative. The lowest and highest range are cited if they show it too."""
    is_reversed = measurement.distortion == "reversed"
    claim = "predictions fall as the true value rises" if is_reversed else "predictions rise less than the true value"
    by_slope = f"{claim}. The slope of predicted on true is {_format_slope(measurement)}, not 1."
    if not measurement.ranges:
        return by_slope
    low = measurement.ranges[0]
    high = measurement.ranges[-1]
    mean = measurement.overall.true
    # Enough decimals to show three significant digits of the smaller distance from the mean.
    decimals = 2 - math.floor(math.log10(min(mean - low.true, high.true - mean) or 1))

    def format_value(value: float) -> str:
        return f"{round(value, decimals):.10g}"

    examples = (
        f"True values around {format_value(low.true)} are predicted as {format_value(low.predicted)}, "
        f"and those around {format_value(high.true)} as {format_value(high.predicted)}."
    )
    if measurement.pulled_to_mean:
        return f"extremes are pulled to the mean of {format_value(mean)}. {examples}"
    slope_of_examples = (high.predicted - low.predicted) / (high.true - low.true)
    return f"{by_slope} {examples}" if slope_of_examples < (0 if is_reversed else FLAT_SLOPE) else by_slope


def _format_range(value_range: Range) -> str:
    decimals = _choose_decimals(value_range)
    return f"{number(value_range.low, decimals)} to {number(value_range.high, decimals)}"


def _choose_decimals(value_range: Range) -> int:
    return 1 if max(abs(value_range.low), abs(value_range.high)) >= 10 else 3


def _format_cells(value_range: Range) -> list[str]:
    return [
        str(value_range.cases),
        *(number(value, 2) for value in (value_range.true, value_range.predicted, value_range.bias, value_range.mae)),
    ]


def measurement_tables(
    measurements: Sequence[MeasurementAgreement], title: Callable[[MeasurementAgreement], str] = _format_title
) -> list[TextTable]:
    """Return the table of slopes, then one for each number that has ranges; none without numbers."""
    head = ["cases", "mean true", "mean predicted", "bias", "mean absolute error"]
    slopes = TextTable(
        "Measurements",
        ["number", "slope (95 % interval)", *head],
        [
            [title(measurement), _format_slope(measurement), *_format_cells(measurement.overall)]
            for measurement in measurements
        ],
        "The slope of predicted on true is 1 for a faithful measurement and 0 for a constant; its interval is over "
        "patients. Below 1, predictions rise less than the true value, which the overall bias does not show.",
    )
    range_tables = []
    for measurement in measurements:
        if measurement.ranges and not _is_minor(measurement):
            rows = [[_format_range(value_range), *_format_cells(value_range)] for value_range in measurement.ranges]
            range_tables.append(TextTable(f"{title(measurement)}, by true value", ["true value", *head], rows))
    return [slopes, *range_tables] if measurements else []


def tabulate_measured(run: RunData) -> list[TextTable]:
    """Return the tables for the scored cases of a run or an evaluation; empty without numbers."""

    def with_unit(measurement: MeasurementAgreement) -> str:
        return name_measured(run, measurement.name, " from masks") if measurement.from_masks else measurement.name

    return measurement_tables(analyse_measurements(run.scored_rows, run.outputs), with_unit)


def write_measurements(folder: Path, measurements: Sequence[MeasurementAgreement]) -> None:
    """Write ``measurements.csv``: for each number a row over all cases, with the slope, and one for each range."""
    rows = []
    for measurement in measurements:
        slope = {"slope": measurement.slope, "slope:low": measurement.low, "slope:high": measurement.high}
        rows.append({"number": measurement.name, "of": "all", **dataclasses.asdict(measurement.overall), **slope})
        for value_range in measurement.ranges:
            rows.append({"number": measurement.name, "of": "range", **dataclasses.asdict(value_range)})
    if rows:
        write_rows(folder / "measurements.csv", rows)
