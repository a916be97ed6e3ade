"""CNN-Mamba for phase and action recognition in whole recordings: a `VideoNet` followed by sequence decoders."""

from functools import partial
from typing import Any, cast

from torch import nn

from medvid_cnn_mamba.config import CNNMambaConfig
from medvid_cnn_mamba.network.video import Batch, Outputs, StreamState, VideoNet
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import Decoders, MambaStack


class DecodedNet(VideoNet):
    """A `VideoNet` whose frame logits are refined by `Decoders`, except in training.

    `step` predicts from the frames so far, and `forward` from all frames of its clip.
    """

    def __init__(self, config: CNNMambaConfig, outputs: tuple[OutputSpec, ...], sequence: nn.Module) -> None:
        other_outputs = [output.name for output in outputs if output.task != "frame_classification"]
        if other_outputs:
            raise ConfigError(
                f"model.decoder=true is only for classes of frames, and not for {', '.join(other_outputs)}. "
                "Set it to false, or choose other outputs=[…]."
            )
        super().__init__(config, outputs, sequence)
        self.decoders = Decoders(
            outputs,
            width=self.frames.encoder.width if config.frozen else 0,
            network_sees_time=bool(config.motion or config.layers),
            build_stack=partial(MambaStack, scan_backend=config.scan_backend),
        )

    def after_step(self, step: int) -> None:
        """Reset any decoders that were loaded with the initial weights, because training makes them stale."""
        if step <= 1:
            self.decoders.reset()

    def forward(self, batch: Batch) -> Outputs:
        """Return the logits [B,T,K] of each output."""
        hidden, features = self._encode(batch)
        logits = self.heads(hidden, None)
        return cast(Outputs, logits if self.training else self.decoders(logits, features, batch["frame_real"]))

    def initial_state(self, batch: int) -> StreamState:
        """Return the initial state of ``batch`` streams. Its ``sequence`` also holds the state of the decoders."""
        state = super().initial_state(batch)
        return state._replace(sequence=(state.sequence, self.decoders.initial_state(batch)))

    def step(self, frames: Batch, state: StreamState) -> tuple[Outputs, StreamState]:
        """Continue a stream by one or more frames."""
        network_state, decoder_state = state.sequence
        tokens, features = self.frames(frames, state.frames)
        hidden, network_state = cast(Any, self.sequence).step(tokens, network_state)
        logits, decoder_state = self.decoders.step(self.heads(hidden, None), features, decoder_state)
        return logits, state._replace(frames=self.frames.remember(frames), sequence=(network_state, decoder_state))

    def revise_answers(self, values: Outputs) -> Outputs:
        """Revise the predictions for all frames of a recording, once the whole recording is known."""
        return self.decoders.revise_answers(values)
