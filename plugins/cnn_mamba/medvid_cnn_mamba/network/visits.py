"""The forecast of a number at a patient's next visit, from the earlier visits (``model.history=true``).

Shapes: B clips, T frames, and V = 8 earlier visits. A clip shows all earlier visits of one patient, one after the
other. Times count from the visit that is forecast, so ``time_s`` is negative. ``frame_real`` is false for padding.

`on_host` returns a batch tensor's copy on the CPU, and `send` moves a tensor to a device.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from medvid_core import on_host, send
from medvid_core.errors import ConfigError, DataError
from medvid_core.specs import OutputSpec

Batch = Mapping[str, Any]

DAYS_PER_YEAR = 365.25
SECONDS_PER_DAY = 86_400

MAX_VISIT_DISTANCE_DAYS = 0.5
"""A frame belongs to a measurement's visit if their times differ by less than this."""

MAX_EXTRAPOLATION = 5
"""The limit, in standard deviations, of how far a linear trend may lead away from the mean."""

_NUM_MLP_INPUTS = 8
"""Five summaries of the earlier values, and three numbers of context; see `VisitForecaster._forecast`."""

_HIDDEN_WIDTH = 32


class VisitForecaster(nn.Module):
    """Forecasts a value at the next visit from the measurements and the videos of earlier visits.

    It reads up to V earlier visits, the latest first, and has two series of values for them:

    - ``measured``: the values in the patient's record.
    - ``estimated``: what the video network predicts from each visit's frames. The network thus learns from every
      visit, and a wrong measurement can be told from a real change.

    Each series is summarised by its last value, its mean and its linear trend, as in a mixed-effects model. An MLP
    turns these summaries into a correction, and the forecast is the last measurement plus that correction.

    Args:
        outputs: the requested outputs: one number.

    Raises:
        ConfigError: the outputs are not exactly one number.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        if [(output.task, len(output.classes)) for output in outputs] != [("regression", 1)]:
            raise ConfigError("model.history=true forecasts one number at the next visit. Choose outputs=[…].")
        self.output = outputs[0].name
        # The mean and standard deviation of the target. The network predicts standardised values.
        self.center = (outputs[0].center or (0.0,))[0]
        self.scale = (outputs[0].scale or (1.0,))[0]
        output_layer = nn.Linear(_HIDDEN_WIDTH, 1)
        self.correct = nn.Sequential(nn.Linear(_NUM_MLP_INPUTS, _HIDDEN_WIDTH), nn.GELU(), output_layer)
        nn.init.zeros_(output_layer.weight)  # start from the last observation carried forward
        nn.init.zeros_(output_layer.bias)

    def forward(self, batch: Batch, predict_visits: Callable[[Batch], dict[str, Tensor]]) -> dict[str, Tensor]:
        """Return the forecast [B,1]; in training also the estimate for each visit [B,V], NaN where it has no frames.

        Args:
            batch: clips that show all visits, one after the other.
            predict_visits: the video network, which is called with one clip per visit.

        Raises:
            DataError: nothing was measured before.
        """
        if self.output not in batch["history"]:
            raise DataError(
                "model.history=true needs numbers measured at earlier visits, which these data lack. Name the number "
                "with dataset.progression, or train with model.history=false."
            )
        history = batch["history"][self.output]  # [B,V,2]: each measurement's value, and its age in days
        years_ago = (history[..., 1] / DAYS_PER_YEAR).nan_to_num(0)
        measured = (history[..., 0] - self.center) / self.scale
        is_measured = measured.isfinite()
        measured = measured.nan_to_num(0)
        visits = _split_into_visits(batch, days_ago=on_host(history)[..., 1])
        predictions = predict_visits(visits.batch)[self.output][:, 0].to(measured)
        estimated = measured.index_put((visits.clip_indices, visits.visit_indices), predictions)
        # For a visit without frames, the measurement replaces the estimate.
        estimated = torch.where(visits.has_frames, estimated, measured)
        outputs = {self.output: self._forecast(measured, estimated, years_ago, is_measured)}
        if self.training:
            outputs[f"{self.output}/visits"] = estimated.where(visits.has_frames, torch.nan)
        return outputs

    def _forecast(self, measured: Tensor, estimated: Tensor, years_ago: Tensor, is_measured: Tensor) -> Tensor:
        """Return the last measurement plus the MLP's correction, [B,1]. All arguments are [B,V]."""
        last_measured = measured[:, :1]
        measured_mean, measured_trend = _fit_linear_trend(measured, years_ago, is_measured)
        last_estimated = estimated[:, :1]
        estimated_mean, estimated_trend = _fit_linear_trend(estimated, years_ago, is_measured)
        summaries = (measured_mean, measured_trend, last_estimated, estimated_mean, estimated_trend)
        num_measurements = is_measured.sum(1, keepdim=True).to(last_measured)
        context = [last_measured, years_ago[:, :1].sqrt(), num_measurements]
        differences = [summary - last_measured for summary in summaries]
        correction: Tensor = self.correct(torch.cat([*differences, *context], dim=1))
        return last_measured + correction


class _Visits(NamedTuple):
    """The N earlier visits that have frames, in a batch of B clips.

    Attributes:
        clip_indices: the clip that each visit belongs to, [N].
        visit_indices: the measurement that each visit belongs to, [N].
        batch: one clip for each visit.
        has_frames: which measurements have frames, [B,V].
    """

    clip_indices: Tensor
    visit_indices: Tensor
    batch: dict[str, Tensor]
    has_frames: Tensor


def _split_into_visits(batch: Batch, days_ago: Tensor) -> _Visits:
    """Cut clips into visits. A frame belongs to the nearest measurement, at most half a day away.

    The visits are found on the CPU, because reading their number from a GPU would force a synchronisation.

    Args:
        batch: the clips.
        days_ago: from each measurement to the visit to be forecast [B,V], on the host; NaN where there is none.

    Returns:
        The visits. If no measurement has frames, the first clip stands in as one visit, so that distributed training
        still gets gradients from this process.
    """
    frame_real = on_host(batch["frame_real"])
    is_in_visit = _assign_frames_to_visits(on_host(batch["time_s"]), days_ago) & frame_real[:, None]  # [B,V,T]
    has_frames = is_in_visit.any(2)
    clip_indices, visit_indices = has_frames.nonzero(as_tuple=True)
    is_own_frame = is_in_visit[clip_indices, visit_indices]  # [N,T]
    if not len(clip_indices):
        clip_indices = clip_indices.new_zeros(1)
        visit_indices = visit_indices.new_zeros(1)
        is_own_frame = frame_real[:1]
    visit_batch = _gather_frames(batch, clip_indices, is_own_frame)
    device = batch["video"].device
    return _Visits(send(clip_indices, device), send(visit_indices, device), visit_batch, send(has_frames, device))


def _assign_frames_to_visits(time_s: Tensor, days_ago: Tensor) -> Tensor:
    """Return which frames belong to which visit [B,V,T], from the times of frames [B,T] and of measurements [B,V]."""
    frame_days_ago = -time_s / SECONDS_PER_DAY
    distance_days = (frame_days_ago[:, None] - days_ago[..., None].to(frame_days_ago)).abs()  # [B,V,T]
    distance_days = distance_days.nan_to_num(torch.inf)
    nearest_visit = distance_days.argmin(1, keepdim=True)
    is_nearest = torch.zeros_like(distance_days, dtype=torch.bool).scatter(1, nearest_visit, True)
    return is_nearest & (distance_days < MAX_VISIT_DISTANCE_DAYS)


def _gather_frames(batch: Batch, clip_indices: Tensor, is_own_frame: Tensor) -> dict[str, Tensor]:
    """Return a batch with one clip per visit. Each begins with the visit's own frames, and is padded to the longest.

    Args:
        batch: the original clips.
        clip_indices: the original clip of each visit, [N].
        is_own_frame: which frames of that clip belong to the visit, [N,T].
    """
    max_frames = int(is_own_frame.sum(1).max())
    # Sorting puts a visit's own frames first: [no, no, yes, yes, no] gives the indices [2, 3, 0, 1, 4].
    frame_indices = (~is_own_frame).int().argsort(dim=1, stable=True)[:, :max_frames]
    visit_batch = {}
    for name in ("video", "time_s"):
        values = batch[name]
        visit_batch[name] = values[send(clip_indices[:, None], values.device), send(frame_indices, values.device)]
    visit_batch["frame_real"] = send(is_own_frame.gather(1, frame_indices), batch["video"].device)
    return visit_batch


def _fit_linear_trend(values: Tensor, years_ago: Tensor, is_measured: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean of past values [B,V], and their least-squares line extrapolated to the present, each [B,1].

    ``years_ago`` [B,V] is the age of each value.
    """
    weight = is_measured.to(values)
    count = weight.sum(1, keepdim=True).clamp(min=1)
    mean = (values * weight).sum(1, keepdim=True) / count
    mean_years = (years_ago * weight).sum(1, keepdim=True) / count
    centred_years = (years_ago - mean_years) * weight
    sum_of_products = (centred_years * (values - mean)).sum(1, keepdim=True)
    sum_of_squares = (centred_years * centred_years).sum(1, keepdim=True)
    slope = sum_of_products / sum_of_squares.clamp(min=1e-3)
    change_until_now = -slope * mean_years  # the line's change from `mean_years` ago to 0 years ago
    return mean, mean + change_until_now.clamp(-MAX_EXTRAPOLATION, MAX_EXTRAPOLATION)
