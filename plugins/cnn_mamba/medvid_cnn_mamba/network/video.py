"""A network over frames: encoder, motion, sequence, pool, heads. CNN-Mamba and its baselines all use this network."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from medvid_cnn_mamba.config import CNNConfig, CNNTCNConfig, VideoNetConfig
from medvid_cnn_mamba.network.frames import Frames, FramesState
from medvid_core import on_host, send
from medvid_core.errors import ConfigError, DataError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.layers import Heads, LinearProbe, Pool, PoolState, Refinement, State, Video, as_batch
from medvid_standard.prepare import ClipPlan

Batch = Mapping[str, Any]
Outputs = dict[str, Tensor]


class History(nn.Module):
    """Forecasts the number at the next visit from what was measured, and what the network sees, at the earlier ones.

    The network answers for every visit separately, so that it learns from all measurements (see `ByTask`), and a wrong
    one can be told from a change. The forecast corrects the last measurement, knowing for both series the last value,
    the mean and where a straight line leads: what a mixed model knows, twice.

    Args:
        outputs: the requested outputs: one number.

    Raises:
        ConfigError: there are others.
    """

    def __init__(self, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        if [(output.task, len(output.classes)) for output in outputs] != [("regression", 1)]:
            raise ConfigError("model.history=true forecasts one number at the next visit. Choose outputs=[…].")
        self.output = outputs[0].name
        # the mean and standard deviation of what is forecast: a network predicts in these units
        self.center, self.scale = (outputs[0].center or (0.0,))[0], (outputs[0].scale or (1.0,))[0]
        last = nn.Linear(32, 1)
        self.correct = nn.Sequential(nn.Linear(8, 32), nn.GELU(), last)
        nn.init.zeros_(last.weight)  # start from the last value carried forward
        nn.init.zeros_(last.bias)

    def forward(self, batch: Batch, answer: Callable[[Batch], Outputs]) -> Outputs:
        """Return the forecast [B,1]; in training also the answer for each visit [B,8], NaN where the clip lacks it.

        Args:
            batch: clips that show all visits, one after the other.
            answer: the network of single visits.

        Raises:
            DataError: nothing was measured before.
        """
        if self.output not in batch["history"]:
            raise DataError(
                "model.history=true needs numbers measured at earlier visits, which these data lack. Name the number "
                "with dataset.progression, or train with model.history=false."
            )
        known = batch["history"][self.output]
        years = (known[..., 1] / 365.25).nan_to_num(0)
        measured = (known[..., 0] - self.center) / self.scale
        there = measured.isfinite()
        measured = measured.nan_to_num(0)
        clip, visit, frames, shown = _by_visit(batch, on_host(known)[..., 1])
        answers = answer(frames)[self.output][:, 0].to(measured)
        # where a clip lacks a visit, what was measured stands in
        seen = torch.where(shown, measured.index_put((clip, visit), answers), measured)
        last = measured[:, :1]
        courses = (*_course(measured, years, there), seen[:, :1], *_course(seen, years, there))
        about = [last, years[:, :1].sqrt(), there.sum(1, keepdim=True).to(last)]
        found = {self.output: last + self.correct(torch.cat([*(value - last for value in courses), *about], 1))}
        return {**found, f"{self.output}/visits": seen.where(shown, torch.nan)} if self.training else found


def _by_visit(batch: Batch, days: Tensor) -> tuple[Tensor, Tensor, Outputs, Tensor]:
    """Cut clips into visits. A frame belongs to the nearest measurement, at most half a day away.

    The visits are found on the host, since their number would have to wait for a GPU.

    Args:
        batch: the clips.
        days: from each measurement to the visit to be forecast [B,8], on the host; NaN where there is none.

    Returns:
        The clip [N] and measurement [N] that each visit belongs to; a batch of the visits; and which measurements have
        frames [B,8]. If none has any, the batch holds the first clip, for processes that wait for gradients.
    """
    ago, frame_real = -on_host(batch["time_s"]) / 86_400, on_host(batch["frame_real"])
    apart = (ago[:, None] - days[..., None].to(ago)).abs().nan_to_num(torch.inf)  # [B,8,T]
    nearest = torch.zeros_like(apart, dtype=torch.bool).scatter(1, apart.argmin(1, keepdim=True), True)
    inside = nearest & (apart < 0.5) & frame_real[:, None]
    shown = inside.any(2)
    clip, visit = shown.nonzero(as_tuple=True)
    real = inside[clip, visit]
    if not len(clip):
        clip, visit, real = clip.new_zeros(1), visit.new_zeros(1), frame_real[:1]
    order = (~real).int().argsort(dim=1, stable=True)[:, : int(real.sum(1).max())]
    frames = {
        name: batch[name][send(clip[:, None], batch[name].device), send(order, batch[name].device)]
        for name in ("video", "time_s")
    }
    clip, visit, real, shown = (
        send(each, batch["video"].device) for each in (clip, visit, real.gather(1, order), shown)
    )
    return clip, visit, {**frames, "frame_real": real}, shown


def _course(values: Tensor, years: Tensor, real: Tensor) -> tuple[Tensor, Tensor]:
    """Return the mean of values [B,8] measured so many years ago, and where their straight line is now, each [B,1]."""
    weight = real.to(values)
    count = weight.sum(1, keepdim=True).clamp(min=1)
    mean, middle = ((x * weight).sum(1, keepdim=True) / count for x in (values, years))
    apart = (years - middle) * weight
    slope = (apart * (values - mean)).sum(1, keepdim=True) / (apart * apart).sum(1, keepdim=True).clamp(min=1e-3)
    return mean, mean + (-slope * middle).clamp(-5, 5)


class NetState(NamedTuple):
    """The state of a stream, whose size does not grow. ``sums`` are the linear probe's, and the number of frames."""

    frames: FramesState | None
    sequence: State
    pool: PoolState
    sums: tuple[Tensor, ...] = ()


class SequenceNet(nn.Module):
    """Frames -> sequence: what `VideoNet` and `ForecastNet` share."""

    sequence: nn.Module

    def __init__(self, config: VideoNetConfig) -> None:
        super().__init__()
        self.width = config.width
        self.frames = Frames(config)

    def features(self, video: Video) -> Tensor:
        """Return the temporal network's features [B,T,D], which the heads read."""
        return self._encode(as_batch(self, video))[0]

    def _encode(self, batch: Batch) -> tuple[Tensor, Tensor]:
        """Return the features of the temporal network [B,T,D], and those of the encoder that it has read [B,T,E]."""
        tokens, seen = self.frames(batch)
        return self.sequence(tokens, batch["frame_real"]), seen


def _start_stream(block: Any, *arguments: Any) -> Any:
    """Return the first state of a block. ConfigError: the block cannot take a video step by step."""
    if not hasattr(block, "step") or getattr(block, "bidirectional", False):
        raise ConfigError(
            "This network looks ahead in time, so it cannot stream. Use a causal one, in which a replaced block has "
            "`initial_state` and `step`."
        )
    return block.initial_state(*arguments)


class VideoNet(SequenceNet):
    """Frames -> sequence -> pool -> heads.

    Args:
        config: sizes.
        outputs: the requested outputs.
        sequence: the temporal network, [B,T,D] and which frames are real [B,T] -> [B,T,D].
    """

    def __init__(self, config: VideoNetConfig, outputs: tuple[OutputSpec, ...], sequence: nn.Module) -> None:
        super().__init__(config)
        self.history = History(outputs) if config.history else None
        self.sequence = sequence
        # if only outputs for frames are requested, learnt pooling would get no training
        clips = any(task_of(output).belongs_to != "frame" for output in outputs)
        self.pool = Pool(config.width, config.pooling if clips else "mean")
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
        """Train on small frames if only the frozen encoder needs large ones; see `Frames.training_clips`."""
        return self.frames.training_clips(clips)

    def after_step(self, step: int) -> None:
        """Forget a linear probe that came with the starting weights."""
        if self.linear is not None:
            self.linear.reset()

    @property
    def attribution_layer(self) -> str:
        """The module whose output [B*T,C,h,w] Grad-CAM explains; empty if there is none for all frames in order."""
        if self.history is None and self.frames.project is None:
            return "frames.motion.net" if self.linear is None or self.linear.uses_network else ""
        stage = self.frames.encoder.last_stage if self.history is None else ""
        return f"frames.encoder.net.{stage}" if stage else ""

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return every output of a batch with ``video`` [B,T,C,H,W] and ``frame_real`` [B,T]."""
        return self._answer(batch) if self.history is None else self.history(batch, self._answer)

    def _answer(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        real = batch["frame_real"]
        features, seen = self._encode(batch)
        found: Outputs = self.heads(features, self.pool(features, real))
        if self.linear is None or self.training:
            return found
        if stride := self.frames.probe_stride:
            seen, real = self.frames.encode(batch), real[:, ::stride]
        return cast(Outputs, self.linear(found, self.linear.sums(seen, real)))

    def initial_state(self, batch: int) -> NetState:
        """Return what ``batch`` streams start from.

        Raises:
            ConfigError: this network looks ahead.
        """
        if self.history is not None:
            raise ConfigError("A network with model.history=true forecasts from whole histories, so it cannot stream.")
        like = next(self.heads.parameters())
        return NetState(None, _start_stream(self.sequence, batch), _start_stream(self.pool, batch, like))

    def step(self, frames: Mapping[str, Any], state: NetState) -> tuple[dict[str, Tensor], NetState]:
        """Continue a stream by one or more frames; piece by piece this equals `forward` of the whole clip.

        Args:
            frames: a batch with the new frames, all of them real.
            state: returned by the previous step, or `initial_state`.

        Returns:
            Outputs for the new frames and for all frames so far; and the new state.
        """
        video = frames["video"]
        real = torch.ones(video.shape[:2], dtype=torch.bool, device=video.device)
        tokens, seen = self.frames(frames, state.frames)
        features, sequence = cast(Any, self.sequence).step(tokens, state.sequence)
        pooled, pool = self.pool.step(features, real, state.pool)
        found, sums = self.heads(features, pooled), state.sums
        if self.linear is not None:
            earlier, count = sums or (None, real.new_zeros((), dtype=torch.long))
            if stride := self.frames.probe_stride:
                seen = self.frames.encoder(video)
                real = real & ((count + torch.arange(video.shape[1], device=video.device)) % stride == 0)
            sums = (self.linear.sums(seen, real, earlier), count + video.shape[1])
            found = self.linear(found, sums[0])
        return found, NetState(self.frames.remember(frames), sequence, pool, sums)


class StagedNet(VideoNet):
    """MS-TCN: what the first stage says of each frame is corrected by further ones (Farha & Gall, CVPR 2019).

    In training, the results of the earlier stages are also returned, as ``<output>/stage<k>``: the loss trains each.
    """

    def __init__(self, config: CNNTCNConfig, outputs: tuple[OutputSpec, ...], sequence: nn.Module) -> None:
        super().__init__(config, outputs, sequence)
        self.refined = tuple(output.name for output in outputs if task_of(output).belongs_to == "frame")
        labels = {output.name: 1 if output.task == "anomaly" else len(output.classes) for output in outputs}
        self.refinements = nn.ModuleList(
            nn.ModuleList(Refinement(labels[name], config.stage_width, config.layers) for _ in range(config.stages - 1))
            for name in self.refined
        )

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return every output of a batch, see `VideoNet`."""
        found = super().forward(batch)
        for name, stages in zip(self.refined, self.refinements, strict=True):
            for number, stage in enumerate(cast(nn.ModuleList, stages), 1):
                before = found[name]
                if self.training:
                    found[f"{name}/stage{number}"] = before
                logits = stage(before[..., None] if before.ndim == 2 else before, batch["frame_real"])
                found[name] = logits[..., 0] if before.ndim == 2 else logits
        return found


class ForecastState(NamedTuple):
    """The state of a forecasting stream; the forecast of the next frame's features is None before the first frame."""

    frames: FramesState | None
    sequence: State
    forecast: Tensor | None


class ForecastNet(SequenceNet):
    """Anomaly as surprise: a causal network, trained on normal videos, predicts the features of the next frame.

    score_t = 1 - cos(forecast made at t-1, features of frame t), in [0, 2]; the first frame scores 0. The frame encoder
    is frozen: if trained too, it would make all features alike, and nothing would be a surprise.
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
        """Take features from the cache if ``model.frozen`` asks for it; see `ClipPlan.adapt_to`."""
        return self.frames.cached_clips(clips)

    def train(self, mode: bool = True) -> ForecastNet:
        """Set the mode; the frozen encoder stays in evaluation mode."""
        super().train(mode)
        self.frames.encoder.eval()
        return self

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the score [B,T]."""
        features, seen = self._encode(batch)
        return {self.output: self._score(seen, self.foresee(features), None)}

    def _score(self, seen: Tensor, forecast: Tensor, before: Tensor | None) -> Tensor:
        first = seen[:, :1] if before is None else before
        return 1 - torch.cosine_similarity(torch.cat([first, forecast[:, :-1]], 1), seen, dim=2)

    def initial_state(self, batch: int) -> ForecastState:
        """Return what ``batch`` streams start from."""
        return ForecastState(None, _start_stream(self.sequence, batch), None)

    def step(self, frames: Mapping[str, Any], state: ForecastState) -> tuple[dict[str, Tensor], ForecastState]:
        """Go on with a stream, as `VideoNet.step`."""
        tokens, seen = self.frames(frames, state.frames)
        features, sequence = cast(Any, self.sequence).step(tokens, state.sequence)
        forecast = self.foresee(features)
        score = self._score(seen, forecast, state.forecast)
        return {self.output: score}, ForecastState(self.frames.remember(frames), sequence, forecast[:, -1:])
