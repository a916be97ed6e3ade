"""Baselines that forecast a measurement from the patient's earlier visits, without looking at the video.

``case.history`` holds those measurements as (time, value), for example ``{"ef": ((0.0, 60.0), (86400.0, 55.0))}``, and
``case.visit_time`` is the time to forecast. The builders `carry_forward`, `trend` and `mixed_model` have the signature
of every baseline: they get the ``training`` cases and the cases to be ``scored``, and return None if they do not apply.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from medvid.statistics.forecasting import extrapolate_linearly, list_courses
from medvid.statistics.mixed_model import fit_mixed_model
from medvid_core.config.settings import ClipConfig
from medvid_core.data.cases import Case
from medvid_core.inference.running import Answers
from medvid_core.specs import OutputSpec
from medvid_core.tasks import list_non_mask_outputs, task_of


class HistoryForecast(Answers):
    """A forecast from only the measurements at a patient's earlier visits, without the video.

    Args:
        outputs: numbers for which every case has a history.
        forecast: returns the value of an output for a case.
    """

    def __init__(self, outputs: Sequence[OutputSpec], forecast: Callable[[Case, str], float]) -> None:
        super().__init__()
        self.outputs = outputs
        self.forecast = forecast

    def answer(self, case: Case) -> dict[str, Tensor]:
        """Return the forecast [1] for each output."""
        forecasts = {output.name: self.forecast(case, output.name) for output in self.outputs}
        return {name: torch.tensor([value], dtype=torch.float64) for name, value in forecasts.items()}


def _build_forecast(
    cases: Sequence[Case], outputs: Sequence[OutputSpec], forecast: Callable[[Case, str], float]
) -> HistoryForecast | None:
    """Build a forecast if all outputs but masks are single numbers, of which every case has a history."""
    regression_outputs = list_non_mask_outputs(outputs)
    are_single = all(task_of(output).numeric and len(output.classes) == 1 for output in regression_outputs)
    have_history = all(case.history.get(output.name) for case in cases for output in regression_outputs)
    if not regression_outputs or not are_single or not have_history:
        return None
    return HistoryForecast(regression_outputs, forecast)


def carry_forward(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> HistoryForecast | None:
    """Build the predictor that repeats the last value."""

    def get_last_value(case: Case, name: str) -> float:
        _, value = case.history[name][-1]
        return value

    return _build_forecast(scored, outputs, get_last_value)


def trend(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> HistoryForecast | None:
    """Build the predictor that extends each patient's straight line to ``visit_time``, or repeats a single value."""
    return _build_forecast(
        scored, outputs, lambda case, name: extrapolate_linearly(case.history[name], float(case.visit_time))
    )


def mixed_model(
    training: Sequence[Case], scored: Sequence[Case], outputs: Sequence[OutputSpec], clip: ClipConfig
) -> HistoryForecast | None:
    """Build the forecast of a linear mixed model; None if too few training patients have several measurements."""
    names = [output.name for output in list_non_mask_outputs(outputs)]
    model_by_output = {}
    for name in names:
        model = fit_mixed_model(list_courses(training, name))
        if model:
            model_by_output[name] = model

    def forecast(case: Case, name: str) -> float:
        return model_by_output[name].forecast(case.history[name], float(case.visit_time))

    return _build_forecast(scored, outputs, forecast) if len(model_by_output) == len(names) else None
