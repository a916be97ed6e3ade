"""The data set. It lists one case for each video, and says how to read its frames; medvid cuts the clips."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from medvid_core import Case, Index, OutputSpec, Source
from medvid_pulse.config import DiscsConfig


def list_cases(root: Path | None, config: DiscsConfig) -> Index:
    """List the cases. ``root`` is the folder of ``--data FOLDER``; these videos are generated, and need none."""
    cases = []
    for number in range(config.cases):
        options = (number, config.size)
        streams = {
            "video": Source(reader=f"{__name__}:read_video", options=options),
            "mask": Source(reader=f"{__name__}:read_mask", options=options, values=(0, 1)),
        }
        name = f"disc-{number:03d}"
        # `group_id` is the patient. All cases of a patient stay together in training, validation or test.
        cases.append(Case(case_id=name, group_id=name, frames=config.frames, streams=streams))
    # To classify instead, give each case `targets={"label": 0}` or 1, and use the output
    # OutputSpec(name="label", task="classification", classes=("normal", "ill")).
    outputs = (OutputSpec(name="mask", task="segmentation", classes=("disc",)),)
    return Index(cases=tuple(cases), outputs=outputs, synthetic=True)  # reports then say that these are no patients


def read_mask(source: Source, frames: Sequence[int]) -> np.ndarray:
    """Return the masks of some frames as uint8 [T,H,W], with 1 inside the disc."""
    number, size = source.options
    y, x, phase = np.random.default_rng(number).uniform((0.4, 0.4, 0), (0.6, 0.6, 6.28))
    rows, columns = np.mgrid[:size, :size] / size
    radius = 0.2 + 0.08 * np.sin(phase + np.array(frames))
    return (np.hypot(rows - y, columns - x) < radius[:, None, None]).astype(np.uint8)


def read_video(source: Source, frames: Sequence[int]) -> np.ndarray:
    """Return some frames as uint8 [T,H,W]: a bright disc in noise. A frame must be the same whenever it is read."""
    number, size = source.options
    rngs = [np.random.default_rng((number, frame)) for frame in frames]
    noise = np.stack([rng.normal(90, 30, (size, size)) for rng in rngs])
    return np.clip(noise + 60 * read_mask(source, frames), 0, 255).astype(np.uint8)
