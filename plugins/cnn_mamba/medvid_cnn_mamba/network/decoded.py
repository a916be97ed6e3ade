"""CNN-Mamba for the phases and actions of whole recordings: the network over frames, followed by decoders."""

from functools import partial
from typing import Any, cast

from torch import nn

from medvid_cnn_mamba.config import CNNMambaConfig
from medvid_cnn_mamba.network.video import Batch, NetState, Outputs, VideoNet
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import Decoders, MambaStack


class DecodedNet(VideoNet):
    """A `VideoNet` whose classes of frames pass through `Decoders`, except in training.

    `step` answers from the frames so far, and `forward` from all frames of its clip.
    """

    def __init__(self, config: CNNMambaConfig, outputs: tuple[OutputSpec, ...], sequence: nn.Module) -> None:
        if others := [output.name for output in outputs if output.task != "frame_classification"]:
            raise ConfigError(
                f"model.decoder=true is only for classes of frames, and not for {', '.join(others)}. Set it to false, "
                "or choose other outputs=[…]."
            )
        super().__init__(config, outputs, sequence)
        self.decoders = Decoders(
            outputs,
            width=self.frames.encoder.width if config.frozen else 0,
            network_sees_time=bool(config.motion or config.layers),
            build_stack=partial(MambaStack, scan_backend=config.scan_backend),
        )

    def after_step(self, step: int) -> None:
        """Forget decoders that came with the starting weights."""
        if step <= 1:
            self.decoders.reset()

    def forward(self, batch: Batch) -> Outputs:
        """Return the logits [B,T,K] of each output."""
        hidden, features = self._encode(batch)
        logits = self.heads(hidden, None)
        return cast(Outputs, logits if self.training else self.decoders(logits, features, batch["frame_real"]))

    def initial_state(self, batch: int) -> NetState:
        """Return what ``batch`` streams start from. Its ``sequence`` also holds the state of the decoders."""
        state = super().initial_state(batch)
        return state._replace(sequence=(state.sequence, self.decoders.initial_state(batch)))

    def step(self, frames: Batch, state: NetState) -> tuple[Outputs, NetState]:
        """Continue a stream by one or more frames."""
        of_network, of_decoders = state.sequence
        tokens, features = self.frames(frames, state.frames)
        hidden, of_network = cast(Any, self.sequence).step(tokens, of_network)
        found, of_decoders = self.decoders.step(self.heads(hidden, None), features, of_decoders)
        return found, state._replace(frames=self.frames.remember(frames), sequence=(of_network, of_decoders))

    def revise_answers(self, values: Outputs) -> Outputs:
        """Answer for each frame of a recording again, now that its end is known."""
        return self.decoders.revise_answers(values)
