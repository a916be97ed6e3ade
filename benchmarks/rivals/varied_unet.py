"""The simple rival for data from elsewhere: a U-Net on a pretrained ResNet-18, frame by frame, with wide augmentation.

The data are a folder with a ``manifest.csv`` of frame folders and mask folders, a folder of CAMUS patients, or a list
of the patients that lie beside it. Dice is the mean over the classes that a case has.
"""

import argparse
import csv
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import nibabel
import numpy as np
import timm
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor, nn

SIDE, BATCH = 112, 8


def read_frames(path: Path, mode: str) -> np.ndarray:
    """Read a folder of pictures or a NIfTI file: [T,H,W,C]."""
    if path.is_dir():
        return np.stack([np.atleast_3d(Image.open(file).convert(mode)) for file in sorted(path.iterdir())])
    return np.asarray(nibabel.load(path).dataobj).T[..., None]


def read_videos(data: Path, mode: str) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield frames [T,H,W,C] and masks [T,H,W] of class numbers."""
    if (data / "manifest.csv").is_file():
        rows = csv.DictReader((data / "manifest.csv").read_text("utf-8").splitlines())
        pairs = [(data / row["file"], data / row["mask"]) for row in rows]
    else:
        patients = sorted(data.iterdir()) if data.is_dir() else map(data.with_name, data.read_text("utf-8").split())
        videos = (video for patient in patients for video in sorted(patient.glob("*_half_sequence.nii.gz")))
        pairs = [(video, video.with_name(video.name.replace(".nii", "_gt.nii"))) for video in videos]
    for video, annotation in pairs:
        masks = read_frames(annotation, "L")[..., 0]
        yield read_frames(video, mode), np.where(masks == 255, 1, masks)


def read_cases(data: Path, mode: str) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield frames [T,C,SIDE,SIDE] between 0 and 1, and masks [T,H,W] at their own size."""
    for pictures, masks in read_videos(data, mode):
        frames = torch.tensor(pictures).permute(0, 3, 1, 2) / 255
        yield F.interpolate(frames, SIDE, mode="bilinear", antialias=True), torch.tensor(masks).long()


class Network(nn.Module):
    def __init__(self, classes: int) -> None:
        super().__init__()
        self.classes = classes
        self.encoder = timm.create_model(
            "resnet18.a1_in1k", pretrained=True, features_only=True, out_indices=(0, 1, 2, 3)
        )
        self.up = nn.ModuleList(
            nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1, bias=False), nn.BatchNorm2d(outputs), nn.ReLU())
            for inputs, outputs in ((256 + 128, 64), (64 + 64, 32), (32 + 64, 16))
        )
        self.out = nn.Conv2d(16, classes, 1)

    def forward(self, x: Tensor, size: int | Sequence[int]) -> Tensor:
        x = (x - x.mean((1, 2, 3), True)) / (x.std((1, 2, 3), keepdim=True) + 1e-3)
        *skips, x = self.encoder(x.expand(-1, 3, -1, -1).contiguous(memory_format=torch.channels_last))
        for up, skip in zip(self.up, reversed(skips), strict=True):
            x = up(torch.cat([skip, F.interpolate(x, skip.shape[2:], mode="bilinear")], 1))
        return F.interpolate(self.out(x), size, mode="bilinear")


def draw(low: float, high: float, *shape: int) -> Tensor:
    """Draw uniform numbers of this shape for each frame of a batch."""
    return torch.empty(BATCH, *shape).uniform_(low, high)


def augment(frames: Tensor, masks: Tensor) -> tuple[Tensor, Tensor]:
    """Turn, zoom, mirror, shift and blur the frames, and change their gamma and tint."""
    angle = draw(-0.5, 0.5) * draw(0, 1).sqrt()
    zoom = draw(-0.2, 0.5, 1).exp() * draw(-0.1, 0.1, 2).exp()
    sign = torch.where(draw(0, 1, 2) < 0.25, -1, 1)
    rotation = torch.stack([angle.cos(), -angle.sin(), angle.sin(), angle.cos()], 1).view(BATCH, 2, 2)
    matrix = torch.cat([rotation * (zoom * sign)[:, None], draw(-0.2, 0.2, 2, 1)], 2)
    grid = F.affine_grid(matrix, frames.shape, align_corners=False)
    frames = F.grid_sample(frames, grid, align_corners=False)
    masks = F.grid_sample(masks, grid, "nearest", align_corners=False)[:, 0].long()
    frames = torch.lerp(frames, F.avg_pool2d(frames, 3, 1, 1), draw(-1, 1, 1, 1, 1).clamp(min=0))
    return frames ** draw(-0.6, 0.6, 1, 1, 1).exp() * draw(0.9, 1.1, frames.shape[1], 1, 1), masks


def train(cases: list[tuple[Tensor, Tensor]], seconds: float) -> Network:
    frames = torch.cat([each for each, _ in cases])
    masks = torch.cat([F.interpolate(each[:, None].float(), SIDE, mode="nearest-exact") for _, each in cases])
    network = Network(int(masks.max()) + 1).to(memory_format=torch.channels_last)
    optimiser = torch.optim.AdamW(network.parameters(), fused=True)
    start, steps = time.process_time(), 0
    while (done := (time.process_time() - start) / seconds) < 1:
        optimiser.param_groups[0]["lr"] = 3e-3 * min(done * 20 + 0.01, 1 - done)
        chosen = torch.randint(len(frames), (BATCH,))
        inputs, targets = augment(frames[chosen], masks[chosen])
        logits = network(inputs, SIDE)
        found, true = logits.softmax(1), F.one_hot(targets, network.classes).permute(0, 3, 1, 2)
        entropy = F.cross_entropy(logits, targets)
        dice = (2 * (found * true).sum((0, 2, 3)) + 1) / ((found + true).sum((0, 2, 3)) + 1)
        (entropy + 1 - dice[1:].mean()).backward()
        optimiser.step()
        optimiser.zero_grad()
        steps += 1
    print(steps, "steps")
    return network.eval()


def score(predicted: Tensor, masks: Tensor, classes: int) -> Iterator[Tensor]:
    """Yield the Dice of each class over the frames that show it, or NaN if none does."""
    for label in range(1, classes):
        found, true = predicted == label, masks == label
        dice = 2 * (found & true).sum((1, 2)) / (found.sum((1, 2)) + true.sum((1, 2)))
        yield dice[true.flatten(1).any(1)].mean()


def print_dice(data: Path, dice: list[list[Tensor]]) -> None:
    """Print the mean over the cases, which have a Dice for each class."""
    mean = np.nanmean(np.nanmean(dice, 1))
    print(f"{data.name}: Dice {mean:.3f}; by class {np.nanmean(dice, 0).round(3)}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float, help="CPU time of the training")
    parser.add_argument("pixels", choices=("grey", "colour"))
    parser.add_argument("training", type=Path)
    parser.add_argument("tests", type=Path, nargs="*")
    arguments = parser.parse_args()
    mode = "RGB" if arguments.pixels == "colour" else "L"
    torch.manual_seed(0)
    network = train(list(read_cases(arguments.training, mode)), arguments.seconds)
    for data in arguments.tests:
        dice = []
        for frames, masks in read_cases(data, mode):
            with torch.inference_mode():
                predicted = network(frames, masks.shape[1:]).argmax(1)
            dice.append(list(score(predicted, masks, network.classes)))
        print_dice(data, dice)


if __name__ == "__main__":
    main()
