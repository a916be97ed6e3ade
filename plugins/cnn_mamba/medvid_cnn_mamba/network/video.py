"""The network that CNN-Mamba and its baselines share: frame embedding, temporal network, pooling and task heads.

::

    video [B,T,C,H,W] → frames (embedding) → sequence (temporal network) [B,T,D] → pool → heads → outputs

`VideoNet` is that network, and `MultiStageNet` also refines its frame logits.

Shapes: B clips, T frames, D features of the temporal network, and E features of the image encoder. A frame is "real" if
it is not padding. A "stream" is a video that is processed chunk by chunk.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from medvid_cnn_mamba.config import CNNConfig, CNNTCNConfig, VideoNetConfig
from medvid_cnn_mamba.network.frames import FrameEmbedding, FramesState
from medvid_cnn_mamba.network.visits import VisitForecaster
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_core.tasks import task_of
from medvid_standard.layers import Heads, LinearProbe, Pool, PoolState, Refinement, State, Video, as_batch
from medvid_standard.prepare import ClipPlan

Batch = Mapping[str, Any]
Outputs = dict[str, Tensor]


class SequenceNet(nn.Module):
    """The base of `VideoNet` and `ForecastNet`: a frame embedding followed by a temporal network, ``sequence``."""

    sequence: nn.Module

    def __init__(self, config: VideoNetConfig) -> None:
        super().__init__()
        self.width = config.width
        self.frames = FrameEmbedding(config)

    def features(self, video: Video) -> Tensor:
        """Return the temporal network's features [B,T,D], which the heads read."""
        features, _ = self._encode(as_batch(self, video))
        return features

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
        reads_only_motion = self.frames.project is None
        if reads_only_motion:
            is_replaced_by_probe = self.linear is not None and not self.linear.uses_network
            return "" if is_replaced_by_probe else "frames.motion.net"
        layer_name = self.frames.encoder.last_stage
        return f"frames.encoder.net.{layer_name}" if layer_name else ""

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return every output of a batch with ``video`` [B,T,C,H,W] and ``frame_real`` [B,T]."""
        if self.history is not None:
            return cast(Outputs, self.history(batch, predict_visits=self._predict))
        return self._predict(batch)

    def _predict(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the outputs of the heads, combined with those of any linear probe outside training."""
        is_real = batch["frame_real"]
        features, encoder_features = self._encode(batch)
        outputs: Outputs = self.heads(features, self.pool(features, is_real))
        if self.linear is None or self.training:
            return outputs
        stride = self.frames.probe_stride
        if stride:  # only the probe reads the encoder, which has therefore not run yet
            encoder_features = self.frames.encode(batch)
            is_real = is_real[:, ::stride]
        probe_sums = self.linear.sums(encoder_features, is_real)
        return cast(Outputs, self.linear(outputs, probe_sums))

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
            sequence=start_stream(self.sequence, batch),
            pool=start_stream(self.pool, batch, reference_parameter),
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
            probe_sums, num_frames = self._step_probe(self.linear, video, encoder_features, is_real, state)
            outputs = self.linear(outputs, probe_sums)
            probe_state = (probe_sums, num_frames)
        return outputs, StreamState(self.frames.remember(frames), sequence_state, pool_state, probe_state)

    def _step_probe(
        self, probe: LinearProbe, video: Tensor, encoder_features: Tensor, is_real: Tensor, state: StreamState
    ) -> tuple[Tensor, Tensor]:
        """Add a chunk to the probe's running sums over time. Return the sums, and the number of frames so far."""
        if state.sums:
            previous_sums, num_earlier_frames = state.sums
        else:  # the first chunk
            previous_sums = None
            num_earlier_frames = is_real.new_zeros((), dtype=torch.long)
        num_new_frames = video.shape[1]
        is_probed = is_real
        stride = self.frames.probe_stride
        if stride:  # the probe reads every n-th frame, counted from the stream's start; the encoder has not run yet
            encoder_features = self.frames.encoder(video)
            frame_indices = num_earlier_frames + torch.arange(num_new_frames, device=video.device)
            is_probed = is_real & (frame_indices % stride == 0)
        return probe.sums(encoder_features, is_probed, previous_sums), num_earlier_frames + num_new_frames


def start_stream(block: Any, *arguments: Any) -> Any:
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
