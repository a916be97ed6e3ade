"""Forecasts of a measurement at a later visit, and the warning about too long a horizon."""

from collections.abc import Iterator
from dataclasses import dataclass

from torch import nn

from medvid_core.data.cases import Case
from medvid_core.inference.running import INTERVAL_SUFFIX
from medvid_core.models.build import get_model_info
from medvid_core.tasks.scored_case import ScoredCase

_DAY_S = 86_400


@dataclass(frozen=True)
class Forecast:
    """The predicted value of a measurement at a later time. Days count from the last measurement.

    Attributes:
        earlier: the day and the value of each measurement, the oldest first.
        days_ahead: the day that the forecast is for.
        value: what is expected then; NaN if it is withheld.
        interval: the ends of its 90 % interval; empty if the model has none.
    """

    earlier: tuple[tuple[float, float], ...]
    days_ahead: float
    value: float
    interval: tuple[float, ...]


def read_forecasts(case: Case, scored: ScoredCase) -> dict[str, Forecast]:
    """Return the forecast of each output that has earlier values."""
    forecasts = {}
    for name in scored.last:
        last_s = case.history[name][-1][0]
        forecasts[name] = Forecast(
            earlier=tuple(((time_s - last_s) / _DAY_S, value) for time_s, value in case.history[name]),
            days_ahead=(float(case.visit_time) - last_s) / _DAY_S,
            value=float(scored.predicted[name][0]),
            interval=tuple(map(float, scored.predicted.get(name + INTERVAL_SUFFIX, ()))),
        )
    return forecasts


def warn_of_horizon(model: nn.Module, case: Case, scored: ScoredCase) -> Iterator[str]:
    """Yield a warning for each forecast whose horizon is longer than any on which the model was validated."""
    for name, forecast in read_forecasts(case, scored).items():
        longest_days = get_model_info(model).shrinkage.get(name, {}).get("forecast", {}).get("longest_days")
        if longest_days and forecast.days_ahead > 1.1 * longest_days:  # the stored limit is rounded
            yield f"No forecast in training lay more than about {longest_days:g} days ahead, so this one is untested."
