"""The per-frame U-Net, trained to memorise four frames.

Run from the repository: ``python benchmarks/learning_curve.py --data FOLDER > benchmarks/results/learning_curve.md``,
with any data set that has masks; its first case is used. The default for ``--data`` is the echo phantom. It also draws
``learning_curve.svg``.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import torch
from measuring import machine, table
from torch import nn

from medvid import create_loss, create_metric, open_dataset
from medvid_core import create_model
from medvid_core.config.settings import ClipConfig
from medvid_core.data.batches import collate
from medvid_core.data.cases import Batch
from medvid_core.data.loader import ClipPlan, load_sample
from medvid_core.metrics.base import ScoredFrames
from medvid_core.models.build import describe
from medvid_core.specs import OutputSpec

FRAMES, SIDE, LR = 4, 96, 2e-3

NOTES = """
Mean Dice on the four training frames, in evaluation mode, after the given number of steps of Adam (learning rate {lr})
on Dice and cross-entropy. The preset is *small* at {side} x {side} pixels, with one seed.
"""


def learn(model: nn.Module, batch: Batch, output: OutputSpec, steps: int, every: int) -> list[float]:
    """Train on one batch; return Dice at regular intervals of steps."""
    loss, dice = create_loss("dice-ce", (output,)), create_metric("dice", (output,))
    optimizer = torch.optim.Adam(model.parameters(), LR)
    found = []
    for step in range(1, steps + 1):
        parts, counts = loss(model.train()(batch), batch), loss.counts(batch)
        optimizer.zero_grad()
        torch.stack([parts[name] / counts[name] for name in parts]).sum().backward()
        optimizer.step()
        if step % every == 0:
            with torch.no_grad():
                logits = model.eval()(batch)[output.name][0]
            probabilities = logits.sigmoid() if len(output.classes) == 1 else logits.softmax(1)
            frames = ScoredFrames(probabilities, batch["mask"][0], batch["mask_labelled"][0])
            found.append(dice.per_frame(frames)["dice"].mean().item())
    return found


def draw(curves: dict[str, list[float]], steps: Sequence[int], path: Path) -> None:
    """Draw Dice against steps."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(5, 3.2), layout="constrained")
    axes = figure.add_subplot()
    for name, curve in curves.items():
        axes.plot(steps, curve, marker="o", label=name)
    axes.set(xlabel="training steps", ylabel="Dice", ylim=(-0.02, 1.02))
    axes.grid(alpha=0.3)
    axes.legend(frameon=False, loc="center right")
    figure.savefig(path)


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", default="echo-phantom", help="name or folder of a data set with masks")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--plot", type=Path, default=Path(__file__).with_name("results") / "learning_curve.svg")
    arguments = parser.parse_args(words)
    index = open_dataset(arguments.data)
    output = next(output for output in index.outputs if output.task == "segmentation")
    case = next(case for case in index.cases if case.has_target(output))
    labelled = [frame for frame in range(case.frames) if case.is_labelled(frame)]
    chosen = np.array(labelled)[np.linspace(0, len(labelled) - 1, FRAMES).astype(int)]
    torch.manual_seed(0)
    network = create_model("unet", outputs=(output,), preset="small")
    clip = ClipConfig(frames=FRAMES, size=(SIDE, SIDE))
    batch = collate([load_sample(case, chosen, np.ones(FRAMES, bool), ClipPlan(clip, describe(network).clip))])
    every = max(1, arguments.steps // 8)
    steps = range(every, arguments.steps + 1, every)
    curves = {"U-Net": learn(network, batch, output, arguments.steps, every)}
    print(f"# The U-Net's learning curve\n\n{machine(torch.device('cpu'))}\n")
    print(table(["steps", *map(str, steps)], [[name, *(f"{x:.3f}" for x in found)] for name, found in curves.items()]))
    print(NOTES.format(lr=LR, side=SIDE))
    draw(curves, steps, arguments.plot)


if __name__ == "__main__":
    main()
