"""Compare models on the same test cases: results, with intervals and tests over patients, and cost.

Either finished runs (medvid-run compare RUN RUN …), or models to train first (--models A,B,…): these are trained into
DIR/<model>/seed<k>; existing runs are kept, stopped ones resumed. The others are compared with the first. Writes
comparison.md, .tex, .csv, .json and .html to DIR.
"""

from __future__ import annotations

import argparse
import glob
import os
from dataclasses import replace
from pathlib import Path

from medvid.cli import add_options
from medvid.settings import choose_model
from medvid.training import Outset, TrainingRequest
from medvid_core import plugins
from medvid_core.errors import ConfigError
from medvid_standard.render.markdown import for_terminal


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``compare``."""
    parser.add_argument("--models", metavar="A,B,…", help="models to train and compare")
    parser.add_argument("--data", metavar="NAME|PATH", help="with --models: a data set by name, or a folder or file")
    parser.add_argument(
        "--seeds", metavar="N", type=int, default=1, help="with --models: runs of each model (default: 1)"
    )
    parser.add_argument("--out", metavar="DIR", type=Path, required=True, help="where to write")
    parser.add_argument(
        "--yes", action="store_true", help="with --models: accept the terms of weights and download them without asking"
    )
    add_options(parser, "device")
    parser.add_argument("--no-cost", action="store_true", help="do not measure time, memory and energy")
    parser.add_argument(
        "--resamples", metavar="N", type=int, default=2000, help="bootstrap resamples of patients (default: 2000)"
    )
    parser.add_argument(
        "settings",
        metavar="RUN|key=value",
        nargs="*",
        help="finished runs; or, with --models, settings for all of them",
    )


def run(arguments: argparse.Namespace) -> None:
    """Run ``compare``."""
    runs, settings = _sorted_out(arguments.settings)
    models = [name for name in (arguments.models or "").split(",") if name]
    _check(arguments, models, runs, settings)
    load_average = os.getloadavg()[0] if hasattr(os, "getloadavg") else None  # now, before our own work adds load
    from medvid.system import create_accelerator, reserved
    from medvid_core.runtime import Progress
    from medvid_standard.tools.compare.compare import compare
    from medvid_standard.tools.compare.cost import CostSettings
    from medvid_standard.tools.train_many import train_missing

    front = create_accelerator()
    progress = Progress(front.is_main_process)
    with reserved(front, arguments.out) as out:
        if models:
            registry = plugins.registry()
            outsets = _outsets(arguments, models, settings, out)
            runs = train_missing(
                models, arguments.data, arguments.seeds, settings, out, registry, progress.say, outsets
            )
        if not front.is_main_process:
            return
        cost = None if arguments.no_cost else CostSettings()
        compare(runs, out, cost, front.device, arguments.resamples, progress.say, load_average)
        print(for_terminal((out / "comparison.md").read_text("utf-8")))
        progress.say(f"wrote    {out / 'comparison.html'}")


def _outsets(
    arguments: argparse.Namespace, models: list[str], settings: list[str], out: Path
) -> dict[str, Outset] | None:
    """Return a plan for each model, for the same time budget; None unless all get one."""
    from medvid_standard.tools.train_many import runs_of

    registry, shared = plugins.registry(), TrainingRequest(data=arguments.data, settings=settings, yes=arguments.yes)
    specs = {model: choose_model(registry, model, settings, None) for model in models}
    begun = {model: sorted(runs_of(out, registry.name_of("model", specs[model])).glob("seed*")) for model in models}
    if not all(replace(shared, model=model).wants_plan() for model in models):
        return None
    outsets = {}
    for model in sorted(models, key=lambda model: not begun[model]):  # one begun without a plan decides for all
        outsets[model] = replace(shared, model=model).outset(next(iter(begun[model]), None), searches=True)
        if outsets[model].plan is None:
            return None
    return outsets


def _sorted_out(words: list[str]) -> tuple[list[Path], list[str]]:
    """Return which words are runs and which are settings: a setting has a ``=`` and is not a folder."""
    settings = [word for word in words if "=" in word and not Path(word).is_dir()]
    runs = [word for word in words if word not in settings]
    matches = (sorted(glob.glob(word)) if "*" in word else () for word in runs)  # Windows' shells do not expand these
    return [Path(each) for word, found in zip(runs, matches, strict=True) for each in found or [word]], settings


def _check(arguments: argparse.Namespace, models: list[str], runs: list[Path], settings: list[str]) -> None:
    if bool(models) == bool(runs):
        raise ConfigError(
            "compare takes either finished runs (medvid-run compare RUN RUN … --out DIR) or models to train "
            "(medvid-run compare --models A,B --out DIR)."
        )
    if runs and (settings or arguments.data or arguments.seeds != 1):
        raise ConfigError("Finished runs have their settings and data; --data, --seeds and key=value are for --models.")
    if arguments.resamples < 100:
        raise ConfigError(f"--resamples {arguments.resamples} cannot be used: it must be at least 100.")
