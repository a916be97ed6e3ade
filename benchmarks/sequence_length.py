"""Time to process a sequence of frame features against its length: Mamba, a GRU and a Transformer.

Run from the repository: ``python benchmarks/sequence_length.py``.
"""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable, Sequence

import torch
from measuring import interleaved, machine, table
from torch import Tensor, nn

from medvid_standard.layers.temporal import GRUStack, MambaStack, TransformerStack
from medvid_standard.tools.compare.operations import operations

WIDTH, LAYERS = 256, 4
LENGTHS = (32, 64, 128, 256, 512, 1024, 2048, 4096)
QUICK = (8, 16)

NOTES = """
Each network has 4 layers, and processes the features of T frames, with the shape [1,T,256], in float32. The Mamba
network is causal and has a state size of 16. The GRU has a width of 256. The Transformer has 8 heads and a feed-forward
width of 512, and sees all frames. *forward* runs without gradients, and *training* is the forward and backward pass.
The networks are called alternately, and the times are medians.

The image network that computes the features is not included. It is the same for all three networks, and its cost is
linear in the number of frames. It does most of the work (11 GFLOP for 32 frames of 112x112 with convnextv2_atto).
"""


def networks() -> dict[str, nn.Module]:
    """The three networks, freshly initialised."""
    torch.manual_seed(0)
    return {
        "Mamba": MambaStack(WIDTH, LAYERS),
        "GRU": GRUStack(WIDTH, LAYERS),
        "Transformer": TransformerStack(WIDTH, LAYERS),
    }


def _forward(network: nn.Module, x: Tensor, real: Tensor) -> Callable[[], None]:
    def run() -> None:
        with torch.inference_mode():
            network.eval()(x, real)

    return run


def _training(network: nn.Module, x: Tensor, real: Tensor) -> Callable[[], None]:
    def run() -> None:
        network.train()(x, real).sum().backward()
        network.zero_grad(set_to_none=True)

    return run


def measure(length: int, device: torch.device, repeats: int) -> dict[tuple[str, str], float]:
    """Median seconds by network and kind of pass."""
    x = torch.randn(1, length, WIDTH, device=device)
    real = torch.ones(1, length, dtype=torch.bool, device=device)
    runs = {}
    for name, network in networks().items():
        network.to(device)
        runs[name, "forward"] = _forward(network, x, real)
        runs[name, "training"] = _training(network, x, real)
    for run in runs.values():
        run()
        run()
    times = interleaved(runs, dict.fromkeys(runs, repeats), device)
    return {key: statistics.median(found) for key, found in times.items()}


class _Alone(nn.Module):
    """A sequence network that takes a batch, as `operations` gives it."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, batch: dict[str, Tensor]) -> dict[str, Tensor]:
        return {"y": self.network(batch["x"], batch["real"])}


def gflops(length: int) -> dict[str, float]:
    """Operations of one forward pass."""
    batch = {"x": torch.randn(1, length, WIDTH), "real": torch.ones(1, length, dtype=torch.bool)}
    return {name: operations(_Alone(network).eval(), batch).flops / 1e9 for name, network in networks().items()}


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true", help="toy lengths, for the tests")
    parser.add_argument("--device", default="cuda" if torch.cuda.is_available() else "cpu")
    arguments = parser.parse_args(words)
    device = torch.device(arguments.device)
    lengths = QUICK if arguments.quick else LENGTHS
    print(f"# Cost against length\n\n{machine(device)}\n")
    found = {length: measure(length, device, 3 if arguments.quick else 9) for length in lengths}
    for kind in ("forward", "training"):
        print(f"## {kind}\n")
        head = ["frames", "Mamba, ms", "GRU, ms", "Transformer, ms", "GRU / Mamba", "Transformer / Mamba"]
        rows = []
        for length in lengths:
            ours, gru, attention = (found[length][name, kind] for name in ("Mamba", "GRU", "Transformer"))
            rows.append(
                [
                    str(length),
                    *(f"{1e3 * x:.2f}" for x in (ours, gru, attention)),
                    *(f"{x / ours:.2f}" for x in (gru, attention)),
                ]
            )
        print(table(head, rows), "\n")
    print("## Operations, forward\n")
    counted = {length: gflops(length) for length in lengths if length <= 1024}
    rows = [[str(length), *(f"{value:.3f}" for value in row.values())] for length, row in counted.items()]
    print(table(["frames", "Mamba, GFLOP", "GRU, GFLOP", "Transformer, GFLOP"], rows), "\n")
    print(NOTES)


if __name__ == "__main__":
    main()
