"""How much does a single frame of the segment phantom say about which segment stands still? Prints Markdown.

Run from the repository: ``python benchmarks/one_frame.py``. A network is given the
exact contours of one frame: radius and thickness of both walls at many levels, and the length of the cavity. No network
that sees one picture can know more. It names the segments whose mask has the largest expected Dice.
"""

import argparse
from collections.abc import Sequence

import numpy as np
import torch
from measuring import machine, table
from torch import Tensor, nn

from medvid_standard.phantoms.heart import volume_curve
from medvid_standard.phantoms.segments import LOG_WIDTH_SD, SEGMENTS, sample_segmented_ventricle

LEVELS = 3
PATIENTS, TESTED = 60_000, 10_000


def contours(patients: int, seed: int, spread: float) -> tuple[Tensor, Tensor, Tensor]:
    """Draw patients, and one frame of each.

    Returns:
        Logarithms of radii, thicknesses and length [N,F]; the still segment [N], 6 for none; areas of the segments,
        in arbitrary units [N,6].
    """
    rng = np.random.default_rng(seed)
    level = np.tile(((np.arange(LEVELS) + 0.5) / LEVELS).astype(np.float32), 2)
    right = np.repeat([False, True], LEVELS)
    features, stills, areas = [], [], []
    for _ in range(patients):
        still, rate = int(rng.integers(-1, len(SEGMENTS))), float(rng.uniform(55, 95))
        drawn = sample_segmented_ventricle(rng, still, spread)
        time = np.array([rng.uniform(0, 60 / rate)])
        activation = (1 - volume_curve(time, rate)).astype(np.float32)
        radius, length = drawn.radius(level, right, activation), drawn.length(activation)
        rest, wall = drawn.compute_rest_shape(level, right)
        thickness = np.sqrt(radius**2 + (2 * rest + wall) * wall * (drawn.length_mm / length)) - radius
        features.append(np.log(np.concatenate([radius, thickness, length])))
        stills.append(still % 7)
        areas.append(thickness.reshape(len(SEGMENTS), -1).mean(1))
    return torch.tensor(np.array(features)).float(), torch.tensor(stills), torch.tensor(np.array(areas)).float()


def dice_of(chance: Tensor, areas: Tensor, still: Tensor) -> float:
    """Return the mean Dice, over patients with a still segment, of the masks with the largest expected Dice.

    Args:
        chance: how likely each segment stands still, [N,6].
        areas: of the segments, [N,6].
        still: the segment that does, [N]; 6: none.
    """
    order = chance.argsort(1, descending=True)
    covered = areas.gather(1, order).cumsum(1)  # by the most likely segment, the two most likely, …
    dice = 2 * areas[:, None] / (areas[:, None] + covered[..., None])  # [N, size of the mask, true segment]
    inside = order.argsort(1)[:, None] <= torch.arange(6)[None, :, None]
    dice = dice * inside
    best = (dice * chance[:, None]).sum(2).argmax(1)
    ill = still < 6
    return float(dice[torch.arange(len(best)), best][ill].gather(1, still[ill, None]).mean())


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--patients", type=int, default=PATIENTS)
    parser.add_argument("--epochs", type=int, default=30)
    parser.add_argument("--spread", type=float, default=LOG_WIDTH_SD)
    arguments = parser.parse_args(words)
    torch.manual_seed(0)
    x, y, _ = contours(arguments.patients, 1, arguments.spread)
    tests, still, areas = contours(min(TESTED, arguments.patients), 2, arguments.spread)
    centre, scale = x.mean(0), x.std(0)
    network = nn.Sequential(
        *(nn.Linear(x.shape[1], 256), nn.GELU(), nn.Dropout(0.1), nn.Linear(256, 256), nn.GELU(), nn.Linear(256, 7))
    )
    epochs = arguments.epochs
    optimizer = torch.optim.AdamW(network.parameters(), 1e-3, weight_decay=1e-2)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 2e-3, epochs * -(-len(x) // 512))
    for _ in range(epochs):
        for batch in torch.randperm(len(x)).split(512):
            loss = nn.functional.cross_entropy(network((x[batch] - centre) / scale), y[batch])
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            schedule.step()
    network.eval()
    with torch.no_grad():
        chance = network((tests - centre) / scale).softmax(1)
    right = float((chance[:, :6].argmax(1) == still)[still < 6].float().mean())
    informed, blind = (dice_of(found, areas, still) for found in (chance[:, :6], torch.full((len(tests), 6), 1 / 6)))
    print(f"# What one frame says about the segment that stands still\n\n{machine(torch.device('cpu'))}\n")
    rows = [
        ["exact contours of one frame", f"{informed:.3f}", f"{right:.3f}"],
        ["nothing", f"{blind:.3f}", f"{1 / 6:.3f}"],
    ]
    print(table(["known", "best Dice", "segment identified correctly"], rows))


if __name__ == "__main__":
    main()
