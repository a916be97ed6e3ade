"""Time the augmentation of one clip with its masks. Prints Markdown."""

import argparse
import statistics
from collections.abc import Sequence
from functools import partial

import numpy as np
import torch
from measuring import machine, seconds, table

from medvid.media.augmenting.clips import RandomAugmentation
from medvid.media.augmenting.settings import AUGMENT_PRESETS, AugmentConfig
from medvid_core.box import Box
from medvid_core.data.clip import Clip, DecodedClip

CPU, FRAMES, SIDE = torch.device("cpu"), 16, 224
CHANGES = {
    "rotation, zoom, shift and tone": AugmentConfig(
        rotation_deg=10, scale=0.12, translate=0.05, brightness=0.2, contrast=0.2, gamma=0.2
    ),
    "`augment.preset=heavy`": AugmentConfig(**AUGMENT_PRESETS["heavy"]),
    "colour and sharpness for each frame": AugmentConfig(
        brightness=0.5, contrast=0.5, saturation=1, sharpness=2, colour_per_frame=True
    ),
}


def measure(config: AugmentConfig, calls: int) -> float:
    """Return the median seconds for one clip."""
    video = torch.randint(256, (FRAMES, 3, SIDE, SIDE), dtype=torch.uint8)
    masks = torch.randint(2, (FRAMES, SIDE, SIDE), dtype=torch.uint8)
    real = np.ones(FRAMES, bool)
    decoded = DecodedClip(video, masks, real, Box(0, 0, SIDE, SIDE), (SIDE, SIDE))
    clips = (Clip(video, masks, {}, {}, {}, real, decoded) for _ in range(calls))
    change = RandomAugmentation(config).change
    return statistics.median(seconds(partial(change, clip, seed), CPU) for seed, clip in enumerate(clips))


def main(words: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=101, help="calls for each row, of which the median counts")
    arguments = parser.parse_args(words)
    rows = [[name, f"{1000 * measure(config, arguments.calls):.0f}"] for name, config in CHANGES.items()]
    print(machine(CPU), end="\n\n")
    print(table(["changes", "ms"], rows))


if __name__ == "__main__":
    main()
