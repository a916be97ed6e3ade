"""Command-line options that several commands share, including those of plugins. Does not import torch."""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import Literal


def add_options(
    parser: argparse.ArgumentParser, *names: Literal["run", "path", "device", "weights", "training", "precision"]
) -> None:
    """Add groups of standard options to a command's parser, in the given order.

    Args:
        parser: the command's parser.
        names: ``run``: a trained model, as ``arguments.run_or_file``. ``path``: videos to read, as ``arguments.path``
            and ``arguments.settings``. ``device``: ``--device``, which takes effect by itself. ``weights``:
            ``--weights``, ``--source`` and ``--yes``. ``training``: all options of ``train``.
            `TrainingRequest.from_arguments` reads these two. ``precision``: ``--precision``, for `Predictor.load`.
    """
    for name in names:
        _OPTIONS[name](parser)


def add_run(parser: argparse.ArgumentParser) -> None:
    """Add the positional argument for a trained model."""
    help_text = "a run directory, a model file, or the folder of a cross-validation (cv)"
    parser.add_argument("run_or_file", metavar="RUN|FILE|DIR", type=Path, help=help_text)


def add_path(parser: argparse.ArgumentParser) -> None:
    """Add the positional arguments for the input videos and their data set settings."""
    parser.add_argument(
        "path",
        metavar="PATH",
        help="a video, a folder of frames, a folder that holds several of these, or the folder of a data set",
    )
    parser.add_argument(
        "settings",
        metavar="key=value",
        nargs="*",
        help="how to read PATH, if its layout is not recognised or needs settings: dataset=NAME, dataset.KEY=VALUE; "
        "predict also takes study.…",
    )


def add_device(parser: argparse.ArgumentParser) -> None:
    """Add ``--device``. medvid applies it before the command runs, so the command need not read it."""
    parser.add_argument(
        "--device",
        dest="medvid_device",  # a plugin's command may have a --device of its own
        metavar="NAME",
        help="auto (the default: a GPU if there is one), cpu, cuda, cuda:N or mps",
    )


def add_precision(parser: argparse.ArgumentParser) -> None:
    """Add ``--precision``."""
    parser.add_argument(
        "--precision",
        choices=["float32", "bf16"],
        default="float32",
        help="bf16 computes the large layers in bfloat16, which is faster on many processors and changes the "
        "predictions slightly (default: float32)",
    )


def add_weights(parser: argparse.ArgumentParser, option: str = "--weights") -> None:
    """Add ``--weights``, ``--source`` and ``--yes``."""
    parser.add_argument(
        option, metavar="NAME|FILE", type=Path, help="a run, a file or a name (see: medvid-run plugins weights)"
    )
    parser.add_argument(
        "--source",
        metavar="KIND",
        help="format of FILE if it is not recognised, e.g. timm; timm:NAME reads only the submodule NAME",
    )
    parser.add_argument("--yes", action="store_true", help="accept the terms of NAME and download it without asking")


def add_training(parser: argparse.ArgumentParser) -> None:
    """Add all options of ``train``."""
    parser.add_argument("--model", metavar="NAME", help="which model (see: medvid-run plugins list)")
    parser.add_argument(
        "--data",
        metavar="NAME|PATH",
        help="a data set by name, or a folder or file of your own; with --resume, where the run's data are now",
    )
    parser.add_argument("--config", metavar="FILE", type=Path, help="settings from a YAML file")
    parser.add_argument("--out", metavar="DIR", type=Path, help="run directory (default: runs/MODEL-DATA-TIME)")
    parser.add_argument("--resume", metavar="RUN", type=Path, help="resume a stopped run")
    add_weights(parser)
    add_device(parser)
    parser.add_argument("--print-config", action="store_true", help="show the chosen settings and why, then stop")
    parser.add_argument("--expect-processes", metavar="N", type=int, help="stop unless exactly N processes run")
    parser.add_argument("settings", metavar="key=value", nargs="*", help="settings that override all others")


_OPTIONS: dict[str, Callable[[argparse.ArgumentParser], None]] = {
    "run": add_run,
    "path": add_path,
    "device": add_device,
    "precision": add_precision,
    "weights": add_weights,
    "training": add_training,
}
