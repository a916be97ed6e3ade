"""The network that CNN-Mamba and its baselines share: frame embedding, temporal network, pooling and task heads.

::

    video [B,T,C,H,W] → frames (embedding) → sequence (temporal network) [B,T,D] → pool → heads → outputs

`VideoNet` is that network, `MultiStageNet` refines its frame logits, and `ForecastNet` scores anomalies instead.
`VisitForecaster`, at the end, is an optional part of `VideoNet` for follow-up visits.

Shapes: B clips, T frames, D features of the temporal network, and E features of the image encoder. A frame is "real" if
it is not padding. A "stream" is a video that is processed chunk by chunk.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from medvid_cnn_mamba.config import CNNConfig, CNNTCNConfig, VideoNetConfig
from medvid_cnn_mamba.network.frames import FrameEmbedding, FramesState
from medvid_core import on_host, send
from medvid_core.errors import ConfigError, DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.layers import Heads, LinearProbe, Pool, PoolState, Refinement, State, Video, as_batch
from medvid_standard.prepare import ClipPlan

Batch = Mapping[str, Any]
Outputs = dict[str, Tensor]

DAYS_PER_YEAR = 365.25
SECONDS_PER_DAY = 86_400

MAX_VISIT_DISTANCE_DAYS = 0.5
"""A frame belongs to a measurement's visit if their times differ by less than this."""

MAX_EXTRAPOLATION = 5
"""The limit, in standard deviations, of how far a linear trend may lead away from the mean."""


class SequenceNet(nn.Module):
    """The base of `VideoNet` and `ForecastNet`: a frame embedding followed by a temporal network, ``sequence``."""

    sequence: nn.Module

    def __init__(self, config: VideoNetConfig) -> None:
        super().__init__()
        self.width = config.width
        self.frames = FrameEmbedding(config)

    def features(self, video: Video) -> Tensor:
        """Return the temporal network's features [B,T,D], which the heads read."""
        return self._encode(as_batch(self, video))[0]

    def _encode(self, batch: Batch) -> tuple[Tensor, Tensor]:
        """Return the features of the temporal network [B,T,D], and those of the encoder that it has read [B,T,E]."""
        tokens, encoder_features = self.frames(batch)
        return self.sequence(tokens, batch["frame_real"]), encoder_features


class StreamState(NamedTuple):
    """The fixed-size state of a stream.

    Attributes:
        frames: what the frame embedding remembers of the previous chunk; None at the start.
        sequence: the state of the temporal network.
        pool: the state of the pooling.
        sums: the linear probe's running sums, and the number of frames so far; empty at the start.
    """

    frames: FramesState | None
    sequence: State
    pool: PoolState
    sums: tuple[Tensor, ...] = ()


class VideoNet(SequenceNet):
    """A frame embedding, a temporal network, pooling over time, and one head per output.
    Two parts are optional. ``linear`` is a linear probe of the frozen encoder's features, whose predictions are
    combined with those of the heads. ``history`` runs the network once per visit, and forecasts the next visit.

    Args:
        config: sizes.
        outputs: the requested outputs.
        sequence: the temporal network, [B,T,D] and which frames are real [B,T] -> [B,T,D].
    """

    def __init__(self, config: VideoNetConfig, outputs: tuple[OutputSpec, ...], sequence: nn.Module) -> None:
        super().__init__(config)
        self.history = VisitForecaster(outputs) if config.history else None
        self.sequence = sequence
        # With only frame-level outputs, attention pooling would get no gradient.
        has_clip_outputs = any(task_of(output).belongs_to != "frame" for output in outputs)
        self.pool = Pool(config.width, config.pooling if has_clip_outputs else "mean")
        self.heads = Heads(config.width, outputs, config.dropout)
        self.linear: LinearProbe | None = None
        if config.linear_probe:
            self.linear = LinearProbe(
                self.frames.encoder.width,
                outputs,
                is_rival=config.motion_size > 0,
                fits_trend=not isinstance(config, CNNConfig),
            )

    def cached_clips(self, clips: ClipPlan) -> ClipPlan:
        """Take the features of a frozen encoder from the cache; see `ClipPlan.adapt_to`."""
        return self.frames.cached_clips(clips) if self.history is None else clips

    def training_clips(self, clips: ClipPlan) -> ClipPlan | None:
        """Train on small frames if only the frozen encoder needs large ones; see `FrameEmbedding.training_clips`."""
        return self.frames.training_clips(clips)

    def after_step(self, step: int) -> None:
        """Reset any linear probe that was loaded with the initial weights, because training makes it stale."""
        if self.linear is not None:
            self.linear.reset()

    @property
    def attribution_layer(self) -> str:
        """The module whose output [B*T,C,h,w] Grad-CAM explains; empty if there is none for all frames in order."""
        if self.history is not None:
            return ""
        if self.frames.project is None:  # the temporal network reads only the motion path
            return "frames.motion.net" if self.linear is None or self.linear.uses_network else ""
        layer_name = self.frames.encoder.last_stage
        return f"frames.encoder.net.{layer_name}" if layer_name else ""

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return every output of a batch with ``video`` [B,T,C,H,W] and ``frame_real`` [B,T]."""
        return self._predict(batch) if self.history is None else self.history(batch, self._predict)

    def _predict(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the outputs of the heads, combined with those of any linear probe outside training."""
        is_real = batch["frame_real"]
        features, encoder_features = self._encode(batch)
        outputs: Outputs = self.heads(features, self.pool(features, is_real))
        if self.linear is None or self.training:
            return outputs
        if stride := self.frames.probe_stride:
            encoder_features = self.frames.encode(batch)
            is_real = is_real[:, ::stride]
        return cast(Outputs, self.linear(outputs, self.linear.sums(encoder_features, is_real)))

    def initial_state(self, batch: int) -> StreamState:
        """Return the initial state of ``batch`` streams.

        Raises:
            ConfigError: this network is not causal.
        """
        if self.history is not None:
            raise ConfigError("A network with model.history=true forecasts from whole histories, so it cannot stream.")
        reference_parameter = next(self.heads.parameters())
        return StreamState(
            frames=None,
            sequence=_start_stream(self.sequence, batch),
            pool=_start_stream(self.pool, batch, reference_parameter),
        )

    def step(self, frames: Mapping[str, Any], state: StreamState) -> tuple[dict[str, Tensor], StreamState]:
        """Continue a stream by one or more frames. Chunk by chunk, this equals `forward` of the whole clip.

        Args:
            frames: a batch with the new frames, all of them real.
            state: returned by the previous step, or `initial_state`.

        Returns:
            Outputs for the new frames and for all frames so far; and the new state.
        """
        video = frames["video"]
        is_real = torch.ones(video.shape[:2], dtype=torch.bool, device=video.device)
        tokens, encoder_features = self.frames(frames, state.frames)
        features, sequence_state = cast(Any, self.sequence).step(tokens, state.sequence)
        pooled, pool_state = self.pool.step(features, is_real, state.pool)
        outputs = self.heads(features, pooled)
        probe_state = state.sums
        if self.linear is not None:
            previous_sums, num_earlier_frames = state.sums or (None, is_real.new_zeros((), dtype=torch.long))
            is_probed = is_real
            if stride := self.frames.probe_stride:  # the probe reads every n-th frame, counted from the stream's start
                encoder_features = self.frames.encoder(video)
                frame_indices = num_earlier_frames + torch.arange(video.shape[1], device=video.device)
                is_probed = is_real & (frame_indices % stride == 0)
            probe_sums = self.linear.sums(encoder_features, is_probed, previous_sums)
            probe_state = (probe_sums, num_earlier_frames + video.shape[1])
            outputs = self.linear(outputs, probe_sums)
        return outputs, StreamState(self.frames.remember(frames), sequence_state, pool_state, probe_state)


def _start_stream(block: Any, *arguments: Any) -> Any:
    """Return the initial stream state of a module.

    Raises:
        ConfigError: the module cannot process a video step by step.
    """
    if not hasattr(block, "step") or getattr(block, "bidirectional", False):
        raise ConfigError(
            "This network looks ahead in time, so it cannot stream. Use a causal one, in which a replaced block has "
            "`initial_state` and `step`."
        )
    return block.initial_state(*arguments)


class MultiStageNet(VideoNet):
    """MS-TCN (Farha & Gall, CVPR 2019): each further stage refines the frame logits of the stage before it.

    In training, the results of the earlier stages are also returned, as ``<output>/stage<k>``: the loss trains each.
    """

    def __init__(self, config: CNNTCNConfig, outputs: tuple[OutputSpec, ...], sequence: nn.Module) -> None:
        super().__init__(config, outputs, sequence)
        self.refined_outputs = tuple(output.name for output in outputs if task_of(output).belongs_to == "frame")
        num_logits = {output.name: 1 if output.task == "anomaly" else len(output.classes) for output in outputs}
        self.refinements = nn.ModuleList(
            nn.ModuleList(
                Refinement(num_logits[name], config.stage_width, config.layers) for _ in range(config.stages - 1)
            )
            for name in self.refined_outputs
        )

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return every output of a batch, see `VideoNet`."""
        outputs = super().forward(batch)
        for name, stages in zip(self.refined_outputs, self.refinements, strict=True):
            for stage_number, stage in enumerate(cast(nn.ModuleList, stages), 1):
                previous_logits = outputs[name]
                if self.training:
                    outputs[f"{name}/stage{stage_number}"] = previous_logits
                if previous_logits.ndim == 2:  # an anomaly score [B,T] has no class axis
                    outputs[name] = stage(previous_logits[..., None], batch["frame_real"])[..., 0]
                else:
                    outputs[name] = stage(previous_logits, batch["frame_real"])
        return outputs


class ForecastState(NamedTuple):
    """The state of a forecasting stream; the forecast of the next frame's features is None before the first frame."""

    frames: FramesState | None
    sequence: State
    forecast: Tensor | None


class ForecastNet(SequenceNet):
    """Anomaly detection by prediction error: a causal network learns from normal videos to predict the next frame.

    score_t = 1 - cos(forecast made at t-1, features of frame t), in [0, 2]; the first frame scores 0. The frame encoder
    is frozen: if it were trained too, its features would collapse to a constant, and the error would always be 0.
    """

    scores_error = True

    def __init__(self, config: VideoNetConfig, outputs: tuple[OutputSpec, ...], sequence: nn.Module) -> None:
        super().__init__(config)
        if [output.task for output in outputs] != ["anomaly"]:
            raise ConfigError("model.anomaly=forecast gives one anomaly score and nothing else. Choose outputs=[…].")
        self.output = outputs[0].name
        self.frames.encoder.requires_grad_(False)
        self.sequence = sequence
        self.foresee = nn.Linear(config.width, self.frames.encoder.width)

    def cached_clips(self, clips: ClipPlan) -> ClipPlan:
        """Take features from the cache if ``model.frozen`` is set; see `ClipPlan.adapt_to`."""
        return self.frames.cached_clips(clips)

    def train(self, mode: bool = True) -> ForecastNet:
        """Set the mode; the frozen encoder stays in evaluation mode."""
        super().train(mode)
        self.frames.encoder.eval()
        return self

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the score [B,T]."""
        features, encoder_features = self._encode(batch)
        return {self.output: self._score(encoder_features, self.foresee(features), previous_forecast=None)}

    def _score(self, encoder_features: Tensor, forecast: Tensor, previous_forecast: Tensor | None) -> Tensor:
        """Return the cosine distance [B,T] between each frame's features and their forecast from the frame before."""
        first_forecast = encoder_features[:, :1] if previous_forecast is None else previous_forecast
        return 1 - torch.cosine_similarity(torch.cat([first_forecast, forecast[:, :-1]], 1), encoder_features, dim=2)

    def initial_state(self, batch: int) -> ForecastState:
        """Return the initial state of ``batch`` streams."""
        return ForecastState(frames=None, sequence=_start_stream(self.sequence, batch), forecast=None)

    def step(self, frames: Mapping[str, Any], state: ForecastState) -> tuple[dict[str, Tensor], ForecastState]:
        """Continue a stream by one or more frames, as `VideoNet.step` does."""
        tokens, encoder_features = self.frames(frames, state.frames)
        features, sequence_state = cast(Any, self.sequence).step(tokens, state.sequence)
        forecast = self.foresee(features)
        score = self._score(encoder_features, forecast, state.forecast)
        return {self.output: score}, ForecastState(self.frames.remember(frames), sequence_state, forecast[:, -1:])


# Forecasting the next visit (model.history=true)


class VisitForecaster(nn.Module):
    """Forecasts a value at the next visit from the measurements and the videos of earlier visits.

    It reads up to 8 earlier visits, the latest first, and has two series of values for them:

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
        output_layer = nn.Linear(32, 1)
        self.correct = nn.Sequential(nn.Linear(8, 32), nn.GELU(), output_layer)
        nn.init.zeros_(output_layer.weight)  # start from the last observation carried forward
        nn.init.zeros_(output_layer.bias)

    def forward(self, batch: Batch, predict_visits: Callable[[Batch], Outputs]) -> Outputs:
        """Return the forecast [B,1]; in training also the estimate for each visit [B,8], NaN where it has no frames.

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
        history = batch["history"][self.output]  # [B,8,2]: each measurement's value, and its age in days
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
        """Return the last measurement plus the MLP's correction, [B,1]. All arguments are [B,8]."""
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
        has_frames: which measurements have frames, [B,8].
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
        days_ago: from each measurement to the visit to be forecast [B,8], on the host; NaN where there is none.

    Returns:
        The visits. If no measurement has frames, the first clip stands in as one visit, so that distributed training
        still gets gradients from this process.
    """
    frame_days_ago = -on_host(batch["time_s"]) / SECONDS_PER_DAY
    frame_real = on_host(batch["frame_real"])
    distance_days = (frame_days_ago[:, None] - days_ago[..., None].to(frame_days_ago)).abs()  # [B,8,T]
    distance_days = distance_days.nan_to_num(torch.inf)
    nearest_visit = distance_days.argmin(1, keepdim=True)
    is_nearest = torch.zeros_like(distance_days, dtype=torch.bool).scatter(1, nearest_visit, True)
    is_in_visit = is_nearest & (distance_days < MAX_VISIT_DISTANCE_DAYS) & frame_real[:, None]
    has_frames = is_in_visit.any(2)
    clip_indices, visit_indices = has_frames.nonzero(as_tuple=True)
    is_real = is_in_visit[clip_indices, visit_indices]
    if not len(clip_indices):
        clip_indices = clip_indices.new_zeros(1)
        visit_indices = visit_indices.new_zeros(1)
        is_real = frame_real[:1]
    # Move each visit's frames to the front, and cut all visits to the length of the longest.
    max_frames = int(is_real.sum(1).max())
    frame_indices = (~is_real).int().argsort(dim=1, stable=True)[:, :max_frames]
    visit_batch = {
        name: batch[name][send(clip_indices[:, None], batch[name].device), send(frame_indices, batch[name].device)]
        for name in ("video", "time_s")
    }
    device = batch["video"].device
    visit_batch["frame_real"] = send(is_real.gather(1, frame_indices), device)
    return _Visits(send(clip_indices, device), send(visit_indices, device), visit_batch, send(has_frames, device))


def _fit_linear_trend(values: Tensor, years_ago: Tensor, is_measured: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean of past values [B,8], and their least-squares line extrapolated to the present, each [B,1].

    ``years_ago`` [B,8] is the age of each value.
    """
    weight = is_measured.to(values)
    count = weight.sum(1, keepdim=True).clamp(min=1)
    mean = (values * weight).sum(1, keepdim=True) / count
    mean_years = (years_ago * weight).sum(1, keepdim=True) / count
    centred_years = (years_ago - mean_years) * weight
    sum_of_products = (centred_years * (values - mean)).sum(1, keepdim=True)
    sum_of_squares = (centred_years * centred_years).sum(1, keepdim=True)
    slope = sum_of_products / sum_of_squares.clamp(min=1e-3)
    return mean, mean + (-slope * mean_years).clamp(-MAX_EXTRAPOLATION, MAX_EXTRAPOLATION)
