"""The network. It takes a batch, which is a dict of tensors, and returns a dict of outputs."""

from torch import Tensor, nn

from medvid_core import Batch, OutputSpec
from medvid_pulse.config import NetworkConfig


class Network(nn.Module):
    """Maps ``video`` [B,T,3,H,W] to logits [B,T,K,H,W], for B clips of T frames and K classes."""

    def __init__(self, config: NetworkConfig, output: OutputSpec) -> None:
        super().__init__()
        self.output_name = output.name
        self.layers = nn.Sequential(
            nn.Conv3d(3, config.width, 3, padding=1),
            nn.GELU(),
            nn.Conv3d(config.width, config.width, 3, padding=1),
            nn.GELU(),
            nn.Conv3d(config.width, len(output.classes), 1),
        )

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        """Return a dict of outputs: logits, never probabilities."""
        frames = batch["video"].transpose(1, 2)  # [B,3,T,H,W]
        return {self.output_name: self.layers(frames).transpose(1, 2)}


def build(config: NetworkConfig, outputs: tuple[OutputSpec, ...]) -> Network:
    """Build the network for the output that the data set defines. A data set has at most one segmentation."""
    return Network(config, outputs[0])
