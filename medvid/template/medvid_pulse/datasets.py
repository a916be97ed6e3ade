"""A data set is an index: which cases there are, and where their streams come from."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from medvid_core import Case, Index, OutputSpec, Source
from medvid_pulse.config import DiscsConfig


def index(root: Path | None, config: DiscsConfig) -> Index:
    """List the cases. ``root`` is the folder of ``--data FOLDER``; these here are drawn and need none."""
    cases = []
    for number in range(config.cases):
        options = (number, config.size)
        streams = {
            "video": Source(reader=f"{__name__}:read_video", options=options),
            "mask": Source(reader=f"{__name__}:read_mask", options=options, values=(0, 1)),
        }
        name = f"disc-{number:03d}"
        cases.append(Case(case_id=name, group_id=name, frames=config.frames, streams=streams))
    outputs = (OutputSpec(name="mask", task="segmentation", classes=("disc",)),)
    return Index(cases=tuple(cases), outputs=outputs)


def read_mask(source: Source, frames: Sequence[int]) -> np.ndarray:
    """Return uint8 [T,H,W]: 1 in the disc."""
    number, size = source.options
    y, x, phase = np.random.default_rng(number).uniform((0.4, 0.4, 0), (0.6, 0.6, 6.28))
    rows, columns = np.mgrid[:size, :size] / size
    radius = 0.2 + 0.08 * np.sin(phase + np.array(frames))
    return (np.hypot(rows - y, columns - x) < radius[:, None, None]).astype(np.uint8)


def read_video(source: Source, frames: Sequence[int]) -> np.ndarray:
    """Return uint8 [T,H,W]: a brighter disc in noise, the same whenever a frame is read."""
    number, size = source.options
    rngs = [np.random.default_rng((number, frame)) for frame in frames]
    noise = np.stack([rng.normal(90, 30, (size, size)) for rng in rngs])
    return np.clip(noise + 60 * read_mask(source, frames), 0, 255).astype(np.uint8)
