"""Compare Vivim with one whose Mamba layers are temporal convolutions, as the manual's page on changing a model does.

    python benchmarks/ablation.py PATIENTS/york-cines --out runs/ablation

Finished folds are kept.
"""

import argparse
from pathlib import Path

from torch import Tensor, nn

import medvid


class TemporalConvolution(nn.Module):
    """Mixes each place of a frame with the same place in the two frames before and after it."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.convolution = nn.Conv2d(width, width, (5, 1), padding=(2, 0))

    def forward(self, tokens: Tensor, frames: int) -> Tensor:
        grid = tokens.unflatten(1, (frames, -1)).permute(0, 3, 1, 2)  # [B,T·N,C] -> [B,C,T,N]
        return self.convolution(grid).permute(0, 2, 3, 1).flatten(1, 2)


def use_convolutions(network: nn.Module) -> None:
    for layer in network.modules():
        if hasattr(layer, "mamba"):
            layer.mamba = TemporalConvolution(layer.width)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the cines of York")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--minutes", type=float, default=4, help="for each of the six runs")
    arguments = parser.parse_args()
    ours = medvid.derive("vivim", name="vivim-conv", change=use_convolutions)
    rows = {"Mamba": "vivim", "Convolutions": ours}
    settings = {"dataset.classes": ["background", "lv", "myo"], "train.minutes": arguments.minutes}
    settings["train.measure"] = False  # so that every machine trains the same steps
    print(medvid.compare(rows, arguments.data, settings, folds=3, out=arguments.out, verbose=True))


if __name__ == "__main__":
    main()
