"""Compare models on the same test cases: results, with intervals and tests over patients, and cost.

Either finished runs or cross-validations (medvid-run compare RUN RUN …), or models to train first (--models A,B,…):
these are trained into DIR/<row>/seed<k>; existing runs are kept, stopped ones resumed. NAME=RUN and NAME=MODEL name
the rows. --table takes the rows of a model's paper instead, and --row adds your own. The others are compared with the
first. Writes comparison.md, .tex, .csv, .json and .html to DIR.
"""

import argparse
import glob
import os
from dataclasses import replace
from pathlib import Path

from medvid.cli.options import add_options
from medvid.training.request import TrainingRequest
from medvid_core.specs import Row


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``compare``."""
    parser.add_argument("--models", metavar="A,B,…", help="models to train and compare; NAME=MODEL names a row")
    parser.add_argument("--table", metavar="NAME", help="with one model: a table of its paper, such as ablation")
    parser.add_argument(
        "--row", metavar='"NAME: key=value …"', action="append", default=[], help="a further row; may be repeated"
    )
    parser.add_argument("--data", metavar="NAME|PATH", help="with --models: a data set by name, or a folder or file")
    parser.add_argument("--folds", metavar="N", type=int, help="with --models: cross-validate them on the same N folds")
    parser.add_argument(
        "--seeds", metavar="N", type=int, default=1, help="with --models: runs of each model (default: 1)"
    )
    parser.add_argument("--out", metavar="DIR", type=Path, required=True, help="where to write")
    parser.add_argument("--test-data", metavar="NAME|PATH", help="also score and compare on these, in DIR/test-data")
    parser.add_argument(
        "--test-setting",
        metavar="key=value",
        action="append",
        default=[],
        help="for --test-data, as evaluate takes it: dataset.…, evaluate.map, metrics; may be repeated",
    )
    add_options(parser, "weights", "device")
    parser.add_argument("--no-cost", action="store_true", help="do not measure time, memory and energy")
    parser.add_argument(
        "--resamples", metavar="N", type=int, default=2000, help="bootstrap resamples of patients (default: 2000)"
    )
    parser.add_argument(
        "settings",
        metavar="RUN|key=value",
        nargs="*",
        help="finished runs or cross-validations, also as NAME=RUN, and further metrics or other settings of scoring; "
        "or, with --models, settings for all of them",
    )


def run(arguments: argparse.Namespace) -> None:
    """Run ``compare``."""
    named_models = (argument.rpartition("=") for argument in (arguments.models or "").split(",") if argument)
    models = [Row(name.strip(), model=model.strip()) for name, _, model in named_models]
    runs, settings = _separate_runs_and_settings(arguments.settings, takes_settings=bool(models or arguments.row))
    load_average = os.getloadavg()[0] if hasattr(os, "getloadavg") else None  # now, before our own work adds load
    from medvid.experiments.compare.experiment import CompareOptions, train_and_compare

    options = CompareOptions(
        runs=runs,
        models=models,
        table=arguments.table,
        rows=arguments.row,
        folds=arguments.folds,
        seeds=arguments.seeds,
        test_data=arguments.test_data,
        test_settings=arguments.test_setting,
        measures_cost=not arguments.no_cost,
        resamples=arguments.resamples,
        load_average=load_average,
    )
    train_and_compare(
        replace(TrainingRequest.from_arguments(arguments), settings=settings, out=None), options, arguments.out
    )


def _separate_runs_and_settings(arguments: list[str], takes_settings: bool) -> tuple[dict[str, list[Path]], list[str]]:
    """Return the run directories by the name of their row, and the overrides.

    Unless ``takes_settings``, an argument ``NAME=FOLDER`` names a row.
    """
    runs: dict[str, list[Path]] = {}
    settings = []
    for argument in arguments:
        name, _, location = argument.partition("=")
        is_setting_name = "." in name or name == "metrics"
        may_name_row = bool(name and location) and not takes_settings
        if "=" not in argument or Path(argument).is_dir():
            runs.setdefault("", []).extend(_expand_pattern(argument))
        elif may_name_row and (_expand_pattern(location)[0].is_dir() or not is_setting_name):
            runs.setdefault(name, []).extend(_expand_pattern(location))
        else:
            settings.append(argument)
    return runs, settings


def _expand_pattern(pattern: str) -> list[Path]:
    """Return the paths that match a pattern. No shell expands ``NAME=runs/*``, and Windows' shells expand nothing."""
    path = os.path.expanduser(pattern)
    matches = sorted(glob.glob(path)) if "*" in pattern else []
    return [Path(match) for match in matches or [path]]
