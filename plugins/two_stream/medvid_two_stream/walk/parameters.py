"""The list of gait parameters, and the functions that turn a number into a `Value` of the report.

A parameter that the video cannot show is *withheld*: it has a reason in place of a number.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from medvid.formatting import counted
from medvid_core import Value
from medvid_two_stream.walk.body import SIDES

MIN_WALK_STEPS = 2
"""The smallest number of whole steps that counts as a walk."""

PARAMETERS = {
    value.name: value
    for value in (
        Value("steps", title="Steps in straight walking", decimals=0),
        Value("cadence", unit="steps/min", title="Cadence", decimals=0),
        *(Value(f"step_time_{side}", unit="s", title=f"Step time, {side}", decimals=2) for side in SIDES),
        Value("step_time_asymmetry", unit="%", title="Asymmetry of the step times", decimals=0),
        *(Value(f"step_time_variation_{side}", unit="%", title=f"Variation, {side}", decimals=0) for side in SIDES),
        Value("trunk_lean", unit="°", title="Lean of the trunk", decimals=0),
        Value("trunk_sway", unit="°", title="Sideways sway of the trunk", decimals=0),
        *(Value(f"knee_range_{side}", unit="°", title=f"Range of the {side} knee", decimals=0) for side in SIDES),
    )
}
"""Each parameter, still without a value, by its name."""

COLUMNS = tuple(value.column for value in PARAMETERS.values())
"""The columns that the table of measurements always has."""

TEMPORAL_PARAMETERS = tuple(name for name in PARAMETERS if name.startswith(("cadence", "step_time")))

NO_SIDES_REASON = "the legs cannot be told apart"


def make_value(name: str, value: float) -> Value:
    """Return a parameter with its measured value."""
    return replace(PARAMETERS[name], value=round(float(value), 3))


def withhold(name: str, reason: str) -> Value:
    """Return a parameter with the reason why it is not measured."""
    return replace(PARAMETERS[name], withheld=reason)


def add_spread(mean: Value, samples: Sequence[float], noun: str) -> list[Value]:
    """Return a mean, followed by the count and the standard deviation of its samples as values of their own.

    For example, ``trunk_lean`` is followed by ``trunk_lean_count`` and ``trunk_lean_sd``, and its remark ``forward``
    becomes ``(forward, SD 1.2, 6 steps)``. ``noun`` is what one sample is called, here ``step``.
    """
    remarks = [mean.remark] if mean.remark else []
    extra_values = [Value(f"{mean.name}_count", len(samples))]
    if len(samples) > 1:
        deviation = round(float(np.std(samples, ddof=1)), 3)
        remarks.append(f"SD {deviation:.{max(1, mean.decimals)}f}")
        extra_values.append(Value(f"{mean.name}_sd", deviation, mean.unit))
    remarks.append(counted(len(samples), noun))
    return [replace(mean, remark=f"({', '.join(remarks)})"), *extra_values]
