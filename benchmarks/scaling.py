"""Time and memory of a training step with ``train.compile`` and with ``train.checkpointing``.

Run from the repository: ``python benchmarks/scaling.py``. It calls the training loop's
own step, on the device that training would use. On a CPU, add ``--preset small``.
"""

from __future__ import annotations

import argparse
import datetime
import functools
import statistics
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import torch
from measuring import MIB, interleaved, machine, seconds, table

from medvid.settings.composition import compose
from medvid.system._memory import peak_bytes
from medvid.system.devices import create_accelerator
from medvid.training.setup import open_session
from medvid.training.start import Start
from medvid_core import plugins
from medvid_core.data.batches import to_device
from medvid_core.data.cases import Batch
from medvid_core.data.training_clips import TrainingClips, build_loader
from medvid_core.training.session import Session
from medvid_core.training.step import train_step
from medvid_standard.scaling.allocator import reuse_freed_memory

MODELS = {
    "unet": "dataset.cases=8",
    "vivim": "dataset.cases=8",
    "medivista-sam": "dataset.cases=8",
    "two-stream": "dataset.patients=8",
    "cnn-mamba": "dataset.patients=8",
}
"""Model → the setting that keeps its phantom small."""

HEAD = ["model", "train.…=true", "step, ms", "speed-up", "first step, s", "memory, MiB"]

NOTES = """
Each time is the median of {rounds} steps on one batch.

The settings of a model are timed alternately, and the *speed-up* is relative to the model's first row, which has
neither setting. The *first step* includes compiling. *memory* is the peak size of the tensors that a step allocates. It
is not measured for compiled steps."""


def first_batch(session: Session) -> Batch:
    """Return the batch that training would start with."""
    config = session.config
    clips = TrainingClips(session.data.splits["train"], session.items, session.clips, config.augment, config.seed)
    return to_device(next(iter(build_loader(clips, session.batches, 0, pin=False))), session.accelerator.device)


def measure(model: str, preset: str, ways: Sequence[str], rounds: int) -> list[list[str]]:
    """Return a row for training as usual, and one for each setting in ``ways``."""
    device, steps, rest = create_accelerator().device, {}, {}
    for way in ("", *ways):
        settings = [f"preset={preset}", MODELS[model], *([f"train.{way}=true"] if way else [])]
        with tempfile.TemporaryDirectory() as folder:
            composed = compose(plugins.registry(), model, None, settings)
            session = open_session(Start(composed=composed, registry=plugins.registry(), directory=Path(folder)))
        session.model.train()
        steps[way] = functools.partial(train_step, session, [first_batch(session)], 1e-5, False)
        first = seconds(steps[way], device)
        rest[way] = [f"{first:.1f}", "–" if way == "compile" else f"{peak_bytes(steps[way], device) / MIB:.0f}"]
    times = {
        way: statistics.median(each) for way, each in interleaved(steps, dict.fromkeys(steps, rounds), device).items()
    }
    return [
        [model, way or "–", f"{1000 * times[way]:.0f}", f"{times[''] / times[way]:.2f}", *rest[way]] for way in steps
    ]


def main(words: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    parser.add_argument("--ways", nargs="+", choices=("compile", "checkpointing"), default=["compile", "checkpointing"])
    parser.add_argument("--preset", default="full")
    parser.add_argument("--rounds", type=int, default=15)
    arguments = parser.parse_args(words)
    device = create_accelerator().device
    print(f"# A training step, preset {arguments.preset}\n\n{machine(device)} {datetime.date.today()}.\n")
    rows = []
    for model in arguments.models:
        torch.compiler.reset()
        rows += measure(model, arguments.preset, arguments.ways, arguments.rounds)
    print(table(HEAD, rows))
    print(NOTES.format(rounds=arguments.rounds))
    return 0


if __name__ == "__main__":
    reuse_freed_memory()
    sys.exit(main())
