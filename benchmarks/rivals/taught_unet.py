"""The simple rival for few labels: a U-Net on a ResNet-18, whose moving average labels the frames without masks.

Data are a folder of CAMUS patients, or a manifest of frame folders and mask folders. Dice is taken over all labelled
frames of a case, and then averaged over cases and classes. Without ``--unlabelled``, it learns from the masks alone.
"""

import argparse
import copy
import csv
import time
from collections.abc import Iterator
from pathlib import Path

import nibabel
import numpy as np
import timm
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor, nn

SIDE, BATCH = 112, 8
HALF = BATCH // 2


def shrink(frames: np.ndarray) -> Tensor:
    return F.interpolate(torch.tensor(frames)[:, None] / 255, SIDE, mode="bilinear", antialias=True)


def read_cases(data: Path, has_masks: bool = True) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield frames [T,1,SIDE,SIDE] and their masks [T,H,W]; without masks, the second tensor is empty."""
    if data.is_dir():
        for path in sorted(data.glob("*/*sequence.nii.gz")):
            masks = np.asarray(nibabel.load(str(path).replace(".nii", "_gt.nii")).dataobj).T if has_masks else ()
            yield shrink(np.asarray(nibabel.load(path).dataobj).T), torch.tensor(masks).long()
        return
    for row in csv.DictReader(data.read_text("utf-8").splitlines()):
        files, masks = sorted((data.parent / row["file"]).iterdir()), torch.empty(0)
        if has_masks:
            drawn, by_number = sorted((data.parent / row["mask"]).iterdir()), {int(file.stem): file for file in files}
            files = [by_number[int(file.stem)] for file in drawn]
            masks = torch.tensor(np.stack([Image.open(file) for file in drawn])).long()
            masks[masks == 255] = 1
        yield shrink(np.stack([Image.open(file).convert("L") for file in files])), masks


def build_block(source: int, target: int) -> nn.Module:
    return nn.Sequential(nn.Conv2d(source, target, 3, padding=1, bias=False), nn.BatchNorm2d(target), nn.ReLU())


class UNet(nn.Module):
    def __init__(self, classes: int) -> None:
        super().__init__()
        self.encoder = timm.create_model(
            "resnet18.a1_in1k", pretrained=True, features_only=True, out_indices=(0, 1, 2, 3)
        )
        self.up = nn.ModuleList([build_block(256 + 128, 64), build_block(64 + 64, 32), build_block(32 + 64, 16)])
        self.out = nn.Conv2d(16, classes, 1)

    def forward(self, x: Tensor, size: int | torch.Size = SIDE) -> Tensor:
        x = (x - x.mean((1, 2, 3), True)) / (x.std((1, 2, 3), keepdim=True) + 1e-3)
        *skips, x = self.encoder(x.expand(-1, 3, -1, -1).contiguous(memory_format=torch.channels_last))
        for up, skip in zip(self.up, skips[::-1], strict=True):
            x = up(torch.cat([skip, F.interpolate(x, skip.shape[2:], mode="bilinear")], 1))
        return F.interpolate(self.out(x), size, mode="bilinear")


def augment(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    def draw(low: float, high: float, *shape: int) -> Tensor:
        return torch.empty(BATCH, *shape).uniform_(low, high)

    angle, zoom = draw(-0.4, 0.4) * draw(0, 1).sqrt(), draw(-0.25, 0.25, 1).exp() * draw(-0.15, 0.15, 2).exp()
    matrix = torch.stack([angle.cos(), -angle.sin(), angle.sin(), angle.cos()], 1).view(-1, 2, 2) * zoom[:, None]
    grid = F.affine_grid(torch.cat([matrix, draw(-0.15, 0.15, 2, 1)], 2), list(x.shape), align_corners=False)
    x = F.grid_sample(x, grid, align_corners=False)
    y = F.grid_sample(y[:, None].float(), grid, "nearest", align_corners=False)[:, 0].long()
    blurred = torch.lerp(x, F.avg_pool2d(x, 3, 1, 1), draw(-1, 1, 1, 1, 1).clamp(min=0))
    return blurred ** draw(-0.6, 0.6, 1, 1, 1).exp(), y


def exchange_boxes(x: Tensor, y: Tensor) -> None:
    """Exchange a random box between a drawn and a model-labelled frame, in half of the pairs."""
    for one in range(HALF // 2):
        height, width = np.random.randint(SIDE // 3, 3 * SIDE // 4, 2)
        top, left = np.random.randint(SIDE - height), np.random.randint(SIDE - width)
        for each in (x, y):
            box = each[..., top : top + height, left : left + width]
            box[[one, one + HALF]] = box[[one + HALF, one]]


def train(seconds: float, frames: Tensor, masks: Tensor, others: list[Tensor]) -> UNet:
    """Train for so much CPU time, and return the moving average."""
    classes = int(masks.max()) + 1
    network = UNet(classes).to(memory_format=torch.channels_last)
    optimiser = torch.optim.AdamW(network.parameters(), fused=True)
    teacher, start, steps = copy.deepcopy(network).eval(), time.process_time(), 0
    while (done := (time.process_time() - start) / seconds) < 1:
        optimiser.param_groups[0]["lr"] = 3e-3 * min(done * 20 + 0.01, 1 - done)
        chosen = torch.randint(len(frames), (BATCH,))
        x, y = frames[chosen], masks[chosen]
        if is_teaching := bool(others) and done > 0.3:
            x[HALF:] = torch.stack([others[each] for each in torch.randint(len(others), (HALF,))])
            with torch.no_grad():
                y[HALF:] = teacher(x[HALF:]).argmax(1)
        x, y = augment(x, y)
        if is_teaching:
            exchange_boxes(x, y)
        logits = network(x)
        found, true = logits.softmax(1), F.one_hot(y, classes).permute(0, 3, 1, 2)
        dice = (2 * (found * true).sum((0, 2, 3)) + 1) / ((found + true).sum((0, 2, 3)) + 1)
        (F.cross_entropy(logits, y) + 1 - dice[1:].mean()).backward()
        optimiser.step()
        optimiser.zero_grad()
        steps += 1
        for mean, now in zip(teacher.state_dict().values(), network.state_dict().values(), strict=True):
            if mean.is_floating_point():
                mean.lerp_(now, max(0.02, 10 / (steps + 9)))
    return teacher


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float)
    parser.add_argument("labelled", type=Path)
    parser.add_argument("--unlabelled", type=Path)
    parser.add_argument("--test", type=Path, required=True)
    arguments = parser.parse_args()
    torch.manual_seed(0)
    np.random.seed(0)
    labelled = list(read_cases(arguments.labelled))
    masks = torch.cat([F.interpolate(y[:, None].float(), SIDE, mode="nearest-exact")[:, 0].long() for _, y in labelled])
    unlabelled = read_cases(arguments.unlabelled, has_masks=False) if arguments.unlabelled else ()
    others = [frame for frames, _ in unlabelled for frame in frames]
    teacher, scores = train(arguments.seconds, torch.cat([x for x, _ in labelled]), masks, others), []
    for x, true in read_cases(arguments.test):
        with torch.inference_mode():
            found = teacher(x, true.shape[1:]).argmax(1)
        pairs = [(found == label, true == label) for label in range(1, teacher.out.out_channels)]
        scores.append([float(2 * (one & other).sum() / (one.sum() + other.sum())) for one, other in pairs])
    dice = np.nanmean(scores, 0)
    print(f"Dice {dice.mean():.3f}; by class {dice.round(3)}")


if __name__ == "__main__":
    main()
