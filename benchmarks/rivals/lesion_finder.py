"""The simple rival for lesions: a pretrained ConvNeXt-T, fine-tuned on small pictures under a light decoder.

The data are a table with the columns ``file``, ``mask`` and ``split``, or a folder with ``image*/`` and ``mask*/``.
The masks of a video are a folder, and those of a picture may be a pattern. For each test set, the script prints the
Dice and the share of empty frames that are marked.
"""

import argparse
import csv
import json
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path

import av
import numpy as np
import timm
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor, nn

SIDE, BATCH = 160, 6
RATES = (2e-4, 5e-3)
"""The learning rates of the encoder and of the decoder."""


def list_files(data: Path, split: str) -> list[tuple[Path, Path]]:
    """Return the file and the masks of each case in a folder, or in one part of a table."""
    if data.is_dir():
        return list(zip(sorted(data.glob("image*/*.png")), sorted(data.glob("mask*/*.png")), strict=True))
    rows = csv.DictReader(data.read_text("utf-8").splitlines())
    return [(data.parent / row["file"], data.parent / row["mask"]) for row in rows if row["split"] == split]


def read_mask(file: Path) -> np.ndarray:
    """Read a mask of 0 and 1, or of black and white with grey edges."""
    grey = np.asarray(Image.open(file).convert("L"))
    return grey > grey.max() / 2


def read_cases(data: Path, split: str) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield frames [T,3,SIDE,SIDE] between 0 and 1, and Boolean masks [T,1,H,W] at their own size."""
    for file, drawn in list_files(data, split):
        if drawn.is_dir():
            with av.open(file) as video:
                pictures = [frame.to_image() for frame in video.decode(video=0)]
            masks = np.stack([read_mask(each) for each in sorted(drawn.iterdir())])
        else:
            pictures = [Image.open(file).convert("RGB")]
            masks = np.stack([read_mask(each) for each in drawn.parent.glob(drawn.name)]).any(0, keepdims=True)
        frames = np.stack([each.resize((SIDE, SIDE), Image.Resampling.BILINEAR) for each in pictures])
        yield torch.tensor(frames).permute(0, 3, 1, 2) / 255, torch.tensor(masks)[:, None]


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.encoder = timm.create_model("convnext_tiny.fb_in22k_ft_in1k", pretrained=True, features_only=True)
        widths = self.encoder.feature_info.channels()
        self.lateral = nn.ModuleList(nn.Sequential(nn.Conv2d(width, 48, 1), nn.BatchNorm2d(48)) for width in widths)
        self.head = nn.Sequential(
            nn.ReLU(), nn.Conv2d(48, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU(), nn.Conv2d(32, 1, 1)
        )

    def forward(self, frames: Tensor, size: int | Sequence[int]) -> Tensor:
        levels = self.encoder(((frames - 0.45) / 0.225).contiguous(memory_format=torch.channels_last))
        narrowed = (lateral(level) for lateral, level in zip(self.lateral, levels, strict=True))
        fused = sum(F.interpolate(level, SIDE // 4, mode="bilinear") for level in narrowed)
        return F.interpolate(self.head(fused), size, mode="bilinear")


def draw(low: float, high: float, *shape: int) -> Tensor:
    """Draw uniform numbers of this shape for each frame of a batch."""
    return torch.empty(BATCH, *shape).uniform_(low, high)


def augment(frames: Tensor, masks: Tensor) -> tuple[Tensor, Tensor]:
    """Turn, zoom, mirror and shift the frames, and change their gamma."""
    angle = draw(-0.2, 0.2)
    zoom = draw(-0.25, 0.2, 1).exp() * torch.stack([draw(-1, 1).sign(), torch.ones(BATCH)], 1)
    rotation = torch.stack([angle.cos(), -angle.sin(), angle.sin(), angle.cos()], 1).view(BATCH, 2, 2)
    matrix = torch.cat([rotation * zoom[:, None], draw(-0.15, 0.15, 2, 1)], 2)
    grid = F.affine_grid(matrix, frames.shape, align_corners=False)
    frames, masks = (F.grid_sample(each, grid, align_corners=False) for each in (frames, masks))
    return frames ** draw(-0.3, 0.3, 1, 1, 1).exp(), masks


def train(cases: list[tuple[Tensor, Tensor]], seconds: float) -> Network:
    frames = torch.cat([each for each, _ in cases])
    masks = torch.cat([F.interpolate(each.float(), SIDE, mode="area") for _, each in cases])
    network = Network().to(memory_format=torch.channels_last)
    decoder = [*network.lateral.parameters(), *network.head.parameters()]
    optimiser = torch.optim.AdamW([{"params": network.encoder.parameters()}, {"params": decoder}], fused=True)
    start = time.process_time()
    while (done := (time.process_time() - start) / seconds) < 1:
        for group, rate in zip(optimiser.param_groups, RATES, strict=True):
            group["lr"] = rate * min(done * 15 + 0.01, 1 - done)
        chosen = torch.randint(len(frames), (BATCH,))
        inputs, true = augment(frames[chosen], masks[chosen])
        logits = network(inputs, SIDE)
        found = logits.sigmoid()
        dice = (2 * (found * true).sum((2, 3)) + 1) / ((found + true).sum((2, 3)) + 1)
        (F.binary_cross_entropy_with_logits(logits, true) + 1 - dice.mean()).backward()
        optimiser.step()
        optimiser.zero_grad()
    return network.eval()


@torch.inference_mode()
def score(network: Network, data: Path) -> dict[str, float]:
    """Return the Dice on frames with a lesion as a mean over the cases, and the share of all empty frames marked."""
    scores = defaultdict(list)
    for frames, true in read_cases(data, "test"):
        found = torch.cat([network(part, true.shape[2:]) > 0 for part in frames.split(BATCH)]).flatten(1)
        true = true.flatten(1)
        dice, has_lesion = 2 * (found & true).sum(1) / (found.sum(1) + true.sum(1)), true.any(1)
        if has_lesion.any():
            scores["dice-present"].append(float(dice[has_lesion].mean()))
        scores["empty-frames-marked"] += found[~has_lesion].any(1).tolist()
    return {name: float(np.mean(values)) for name, values in scores.items() if values}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float, help="CPU time of the training")
    parser.add_argument("training", type=Path)
    parser.add_argument("tests", type=Path, nargs="*")
    arguments = parser.parse_args()
    torch.manual_seed(0)
    network = train(list(read_cases(arguments.training, "train")), arguments.seconds)
    print(json.dumps([score(network, data) for data in arguments.tests]))


if __name__ == "__main__":
    main()
