"""The simple rival for thin structures: a small U-Net on crops, whose levels see the maximum over the clip.

It starts from random weights. Both folders hold a ``manifest.csv`` of frame folders and mask folders of one class.
"""

import argparse
import csv
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor, nn

WIDTHS, SIDE = (12, 24, 48), 48


def read_frames(folder: Path) -> Tensor:
    return torch.from_numpy(np.stack([Image.open(path).convert("L") for path in sorted(folder.iterdir())])).float()


def read_cases(root: Path) -> Iterator[Tensor]:
    """Yield each standardised video together with its masks: [2,T,H,W]."""
    for row in csv.DictReader((root / "manifest.csv").read_text("utf-8").splitlines()):
        video, masks = read_frames(root / row["file"]), read_frames(root / row["mask"])
        video = (video - video.flatten(1).median(1)[0][:, None, None]) / video.std()
        yield torch.stack([video, masks.gt(0).float()])


def build_block(inputs: int, outputs: int) -> nn.Module:
    first, second = (nn.Conv2d(channels, outputs, 3, padding=1) for channels in (inputs, outputs))
    return nn.Sequential(first, nn.BatchNorm2d(outputs), nn.ReLU(), second, nn.BatchNorm2d(outputs), nn.ReLU())


class Network(nn.Module):
    def __init__(self, over_time: bool) -> None:
        super().__init__()
        self.over_time = over_time
        self.down = nn.ModuleList(build_block(*pair) for pair in pairwise((1, *WIDTHS)))
        self.mix = nn.ModuleList(nn.Conv2d(2 * width, width, 1) for width in WIDTHS)
        self.up = nn.ModuleList(build_block(fine + coarse, fine) for fine, coarse in pairwise(WIDTHS))
        self.out = nn.Conv2d(WIDTHS[0], 1, 1)

    def forward(self, video: Tensor) -> Tensor:
        """Map clips [B,T,H,W] to logits of the same shape."""
        x, levels = video.flatten(0, 1)[:, None].contiguous(memory_format=torch.channels_last), []
        for down, mix in zip(self.down, self.mix, strict=True):
            x = down(F.max_pool2d(x, 2) if levels else x)
            clip = x.unflatten(0, video.shape[:2])
            context = clip.amax(1, True).expand_as(clip).flatten(0, 1) if self.over_time else x
            levels.append(x + mix(torch.cat([x, context], 1)))
        x = levels.pop()
        for up in reversed(self.up):
            x = up(torch.cat([levels.pop(), F.interpolate(x, scale_factor=2)], 1))
        return self.out(x).view(video.shape)


def crop(case: Tensor, random: np.random.Generator) -> Tensor:
    frames = np.sort(random.choice(case.shape[1], 4, replace=False))
    top, left = random.integers(0, np.array(case.shape[2:]) - SIDE)
    cropped = case[:, frames, top : top + SIDE, left : left + SIDE]
    return cropped.flip(3) if random.random() < 0.5 else cropped


def train(network: nn.Module, cases: list[Tensor], seconds: float) -> int:
    """Train for so many CPU seconds, and return the number of steps."""
    optimiser, random = torch.optim.AdamW(network.parameters()), np.random.default_rng(0)
    start, steps = time.process_time(), 0
    while (done := (time.process_time() - start) / seconds) < 1:
        optimiser.param_groups[0]["lr"] = 5e-3 * min(done * 20 + 0.01, 1 - done)
        video, masks = torch.stack([crop(cases[i], random) for i in random.integers(len(cases), size=8)], 1)
        logits = network(video)
        found = logits.sigmoid()
        entropy = F.binary_cross_entropy_with_logits(logits, masks)
        dice = (2 * (found * masks).sum() + 1) / (found.sum() + masks.sum() + 1)
        (entropy + 1 - dice).backward()
        optimiser.step()
        optimiser.zero_grad()
        steps += 1
    return steps


@torch.inference_mode()
def score(network: nn.Module, video: Tensor, masks: Tensor) -> list[Tensor]:
    """Return the mean Dice of all frames, and the Dice of the first and the last."""
    found = network.eval()(video[None])[0] > 0
    dice = 2 * (found * masks).sum((1, 2)) / (found.sum((1, 2)) + masks.sum((1, 2)))
    return [dice.mean(), dice[0], dice[-1]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("training", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("seconds", type=float, help="CPU time of the training")
    parser.add_argument("sees", choices=("time", "frame"), help="the whole clip, or each frame alone")
    arguments = parser.parse_args()
    cases, held = list(read_cases(arguments.training)), list(read_cases(arguments.test))
    torch.manual_seed(0)
    network = Network(arguments.sees == "time")
    steps = train(network, cases, arguments.seconds)
    mean, first, last = np.mean([score(network, *case) for case in held], 0)
    print(f"{steps} steps; Dice {mean:.3f}; first frames {first:.3f}, last {last:.3f}")


if __name__ == "__main__":
    main()
