"""Shrinkage of regression outputs towards a baseline: ``baseline + weight * (network - baseline)``.

`medvid.fitting.shrinkage` fits the weights, which are stored as ``shares``. The baseline is the training mean or, for a
forecast, a statistical forecast from the patient's earlier visits.
"""

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from medvid.settings.parsing import quote_setting
from medvid.statistics.forecasting import Forecaster, unpack_course
from medvid_core.errors import DataError
from medvid_core.inference.running import INTERVAL_SUFFIX
from medvid_core.specs import OutputSpec


def shrink(output: OutputSpec, values: Tensor, fit: Mapping[str, Any], batch: Mapping[str, Any]) -> dict[str, Tensor]:
    """Return the shrunk numbers [B,K] and, for a forecast, the ends of its interval [B,2].

    Raises:
        DataError: a forecast lacks the earlier values.
    """
    network_weights = values.new_tensor(fit["shares"])
    if "forecast" not in fit:
        return {output.name: network_weights * values + (1 - network_weights) * values.new_tensor(output.center)}
    if output.name not in batch.get("history", {}):
        raise DataError(
            f"The forecast {output.name} starts from the values of earlier visits, which these data lack. Give a "
            f"table of visits, with {quote_setting('dataset.progression', output.name.removeprefix('next_'))}."
        )
    forecaster = Forecaster(**fit["forecast"])
    trajectories = [unpack_course(history) for history in batch["history"][output.name]]
    baseline = values.new_tensor(
        [[forecaster.forecast(trajectory) if trajectory else math.nan] for trajectory in trajectories]
    )
    values = network_weights * values + (1 - network_weights) * baseline
    if forecaster.half_width is None:
        return {output.name: values}
    widening = values.new_tensor(
        [[forecaster.estimate_widening(trajectory) if trajectory else math.nan] for trajectory in trajectories]
    )
    half_width = forecaster.half_width * widening
    return {
        output.name: values,
        output.name + INTERVAL_SUFFIX: torch.cat([values - half_width, values + half_width], 1),
    }
