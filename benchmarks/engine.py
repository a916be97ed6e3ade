"""What the training engine adds to a plain PyTorch loop, and how often a step lets the host wait for a GPU.

Run from the repository: ``python benchmarks/engine.py``. Nothing is downloaded: the networks have
random weights. The waits are counted on the stand-in of ``tests/gpu``, which needs PyTorch for CUDA on Linux.
"""

from __future__ import annotations

import argparse
import json
import statistics
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from measuring import measure_in_child, table

if TYPE_CHECKING:
    from medvid_core.data import Batch
    from medvid_core.training import Session

ECHO = "dataset.cases=4 dataset.frames=5 dataset.size=[40,40]"
MOTION = "dataset.patients=8 dataset.frames=12 dataset.size=[32,32]"
GAIT = "dataset.patients=8 preprocess.person=none"
DATA = {"vivim": ECHO, "medivista-sam": ECHO, "two-stream": GAIT, "cnn-mamba": MOTION}

RECIPES = {
    "vivim": ("on ResNet-18 pretrained on ImageNet, without its last stage", 2, 2, (144, 176)),
    "medivista-sam": ("frozen, with a convolutional branch", 2, 2, (224, 224)),
    "two-stream": ("ResNet-18", 8, 8, (64, 64)),
    "cnn-mamba": ("DINOv2-S on every 4th frame, and a network for motion at 64", 8, 12, (224, 224)),
}
"""Model → words of its candidate's summary; and clips, frames and size as planned for real data on two cores."""

COUNTED = {
    "vivim": "--model vivim",
    "vivim, edge loss": "--model vivim model.edge=true model.edge_head=paper loss.edge=paper",
    "medivista-sam, prompts": "--model medivista-sam model.prompt_rate=1",
    "two-stream": "--model two-stream",
    "cnn-mamba, time gaps": "--model cnn-mamba model.time_gaps=true",
}


def planned_session(model: str, folder: Path) -> Session:
    """Open a run with the settings of the model's candidate."""
    from medvid.settings import compose
    from medvid.training.setup import open_session
    from medvid.training.start import Start
    from medvid_core import plugins
    from medvid_core.plan import Choice, Plan
    from medvid_core.specs import ModelSpec

    (summary, clips, frames, size), registry = RECIPES[model], plugins.registry()
    spec = registry.get(ModelSpec, model)
    candidate = next(each for each in spec.candidates if summary in each.summary)
    weights = next(each for each in spec.card.weights if each.name == candidate.weights)
    shape = {"train.batch_size": clips, "clip.frames": frames, "clip.size": size, "train.epochs": 10_000}
    if model == "vivim":  # on clips, the plan gives it these layers
        shape["model.mamba_depths"] = (0, 0, 1, 1)
    plan = Plan((Choice("network", "", {**weights.settings, **candidate.settings, **shape}),))
    composed = compose(registry, model, None, [*DATA[model].split(), f"cache={folder / 'cache'}"], plan=plan)
    return open_session(Start(composed=composed, registry=registry, directory=folder))


def plain_step(session: Session, batch: Batch) -> Callable[[], None]:
    """Return a step as one would write it by hand. ``forward`` goes past the hooks that check inputs and outputs."""
    import torch

    from medvid_core.training.optim import update_average

    network, loss, optimizer = session.network, session.loss, session.optimizer.optimizer
    config, parameters = session.config, list(network.parameters())

    def step() -> None:
        counts, sums = loss.counts(batch), loss(network.forward(batch), batch)
        sum(part / counts[name].clamp(min=1) for name, part in sums.items()).backward()
        if config.optimizer.clip_norm:
            torch.nn.utils.clip_grad_norm_(parameters, config.optimizer.clip_norm)
        optimizer.step()
        optimizer.zero_grad()
        if session.average is not None:
            update_average(session.average, network, config.train.ema)

    return step


def overhead(model: str, seconds: float, folder: Path) -> dict[str, float]:
    """Time plain steps and the engine's in turns, on the same weights, batch and random numbers."""
    import torch

    from medvid_core.data import ClipKey, collate
    from medvid_core.training import loop
    from medvid_core.training.step import compute_step_seed

    session = planned_session(model, folder)
    cases = session.data.splits["train"]
    session.observers.notify("medvid_run_started", run=session.run, cases=cases, clip=session.config.clip)
    batch = collate([session.build_dataset()[ClipKey(0, 0, 0)]] * session.batches.batch_size)
    schedule, plain = loop._Schedule(session), plain_step(session, batch)
    session.model.train()

    def engine() -> None:
        lr = schedule.compute_learning_rate()
        schedule.finish_step(loop.train_step(session, [batch], lr, False)[0], lr)

    engine()
    times: dict[Callable[[], None], list[float]] = {plain: [], engine: []}
    while len(times[plain]) < 4 or sum(map(sum, times.values())) < seconds:
        seed = compute_step_seed(session.config.seed, session.state.step, 0, 0)
        for step in (plain, engine) if len(times[plain]) % 2 else (engine, plain):
            torch.manual_seed(seed)
            began = time.process_time()
            step()
            times[step].append(time.process_time() - began)
    ratios = [ours / theirs for ours, theirs in zip(times[engine], times[plain], strict=True)]
    return {"plain_ms": 1000 * statistics.median(times[plain]), "ratio": statistics.median(ratios), "n": len(ratios)}


def waits() -> list[int]:
    """Count the waits in the second step of each of `COUNTED`."""
    short = "preset=tiny train.max_steps=2 train.workers=0 train.precision=bf16"
    with tempfile.TemporaryDirectory() as folder:
        commands = [
            f"{words} {short} {DATA[words.split()[1]]} 'cache={folder}/cache' --out '{folder}/{number}'"
            for number, words in enumerate(COUNTED.values())
        ]
        script = str(Path(__file__).resolve().parents[1] / "tests" / "gpu" / "on_cuda.py")
        runs = measure_in_child(script, "--steps-only", *commands)
    if failed := [run["error"] for run in runs if run["error"]]:
        raise RuntimeError(failed[0])
    return [sum(run["waits"][1].values()) for run in runs]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--models", nargs="+", choices=RECIPES, default=list(RECIPES))
    parser.add_argument("--seconds", type=float, default=7.0, help="of steps for each model; at least four pairs")
    parser.add_argument("--no-waits", action="store_true", help="do not count the waits")
    parser.add_argument("--here", action="store_true", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.here:
        from medvid_standard.scaling.allocator import reuse_freed_memory

        reuse_freed_memory()  # as the command does
        found = {}
        for model in arguments.models:
            with tempfile.TemporaryDirectory() as folder:
                found[model] = overhead(model, arguments.seconds, Path(folder))
        print(json.dumps(found))
        return
    timed = measure_in_child(__file__, "--here", "--seconds", str(arguments.seconds), "--models", *arguments.models)
    rows = [[model, f"{each['plain_ms']:.0f}", f"{each['ratio']:.3f} ({each['n']})"] for model, each in timed.items()]
    print(table(["model", "plain step, ms", "engine / plain (pairs)"], rows), end="\n\n")
    if not arguments.no_waits:
        print(table(["model", "waits for the GPU in a step"], zip(COUNTED, map(str, waits()), strict=True)))


if __name__ == "__main__":
    main()
