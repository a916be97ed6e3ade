"""The network of ``model.anomaly=forecast``, which scores a frame by how badly it was predicted.

Shapes: B clips, T frames, E features of the image encoder. A "stream" is a video that is processed chunk by chunk.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn

from medvid_cnn_mamba.config import VideoNetConfig
from medvid_cnn_mamba.network.frames import FramesState
from medvid_cnn_mamba.network.video import SequenceNet, start_stream
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import State
from medvid_standard.prepare import ClipPlan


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
        """Return the cosine distance [B,T] between each frame's features and their forecast from the frame before.

        Args:
            encoder_features: [B,T,E].
            forecast: what each frame predicts for the next one, [B,T,E].
            previous_forecast: the last forecast of the previous chunk [B,1,E]; None at the start of a video.
        """
        first_forecast = encoder_features[:, :1] if previous_forecast is None else previous_forecast
        expected_features = torch.cat([first_forecast, forecast[:, :-1]], 1)
        return 1 - torch.cosine_similarity(expected_features, encoder_features, dim=2)

    def initial_state(self, batch: int) -> ForecastState:
        """Return the initial state of ``batch`` streams."""
        return ForecastState(frames=None, sequence=start_stream(self.sequence, batch), forecast=None)

    def step(self, frames: Mapping[str, Any], state: ForecastState) -> tuple[dict[str, Tensor], ForecastState]:
        """Continue a stream by one or more frames, as `VideoNet.step` does."""
        tokens, encoder_features = self.frames(frames, state.frames)
        features, sequence_state = cast(Any, self.sequence).step(tokens, state.sequence)
        forecast = self.foresee(features)
        score = self._score(encoder_features, forecast, state.forecast)
        return {self.output: score}, ForecastState(self.frames.remember(frames), sequence_state, forecast[:, -1:])
