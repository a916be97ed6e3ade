"""The simple rival for labels that motion carries: a small 3D network on frames and their differences.

It starts from random weights. Both folders hold a ``manifest.csv`` with the columns file and label. With a
column split, they may be the same folder.
"""

import argparse
import csv
import time
from pathlib import Path

import av
import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

SPAN = 16


def read_folder(root: Path, split: str) -> tuple[list[Tensor], list[str]]:
    table = csv.DictReader((root / "manifest.csv").read_text("utf-8-sig").splitlines())
    videos, rows = [], [row for row in table if row.get("split", split) == split]
    for row in rows:
        with av.open(str(root / row["file"])) as file:
            frames = [frame.reformat(80, 60, "gray").to_ndarray() for frame in file.decode(video=0)]
        videos.append(torch.from_numpy(np.stack(frames)))
    return videos, [row["label"] for row in rows]


def cut_clip(video: Tensor, start: int) -> Tensor:
    """Return every second frame of a span without the video's background, and their changes: [2,8,H,W]."""
    numbers = np.minimum(start + np.arange(0, SPAN + 1, 2), len(video) - 1)
    frames = video[numbers].float() - video[::8].float().median(0)[0]
    return torch.stack([frames[1:], frames.diff(dim=0)]) / 32


def build_network(classes: int) -> nn.Module:
    layers = [
        nn.Sequential(nn.Conv3d(inputs, outputs, 3, stride, 1), nn.BatchNorm3d(outputs), nn.ReLU())
        for inputs, outputs, stride in ((2, 16, (1, 2, 2)), (16, 32, 2), (32, 64, 2))
    ]
    network = nn.Sequential(*layers, nn.AdaptiveMaxPool3d(1), nn.Flatten(), nn.Linear(64, classes))
    return network.to(memory_format=torch.channels_last_3d)


def train(network: nn.Module, videos: list[Tensor], targets: Tensor, seconds: float) -> int:
    """Train for so many CPU seconds, and return the number of steps."""
    optimiser, random = torch.optim.AdamW(network.parameters()), np.random.default_rng(0)
    start, steps = time.process_time(), 0
    while (done := (time.process_time() - start) / seconds) < 1:
        optimiser.param_groups[0]["lr"] = 3e-3 * min(done * 20 + 0.01, 1 - done)
        chosen = random.integers(len(videos), size=8)
        clips = [cut_clip(videos[i], random.integers(max(1, len(videos[i]) - SPAN))) for i in chosen]
        F.cross_entropy(network(torch.stack(clips)), targets[chosen]).backward()
        optimiser.step()
        optimiser.zero_grad()
        steps += 1
    return steps


@torch.inference_mode()
def classify(network: nn.Module, video: Tensor) -> int:
    clips = [cut_clip(video, start) for start in range(0, max(1, len(video) - SPAN), 8)]
    return int(network.eval()(torch.stack(clips)).softmax(1).mean(0).argmax())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("training", type=Path)
    parser.add_argument("test", type=Path)
    parser.add_argument("seconds", type=float, help="CPU time of the training")
    arguments = parser.parse_args()
    (videos, labels), (held, truth) = read_folder(arguments.training, "train"), read_folder(arguments.test, "test")
    classes = sorted(set(labels))
    torch.manual_seed(0)
    network = build_network(len(classes))
    steps = train(network, videos, torch.tensor([classes.index(label) for label in labels]), arguments.seconds)
    right = [classes[classify(network, video)] == label for video, label in zip(held, truth, strict=True)]
    print(f"{steps} steps; accuracy {np.mean(right):.3f} on {len(held)} videos")


if __name__ == "__main__":
    main()
