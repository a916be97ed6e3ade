"""Prepare the videos of a data set for a model and cache the result, where training finds it.

With torchrun, every process takes its share. Cached results are not computed again; a stopped run continues with the
next video. If the preprocessor measures something, such as a walk, a table and a page show it.
"""

import argparse
from pathlib import Path

from medvid.cli.options import add_options


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``preprocess``."""
    parser.add_argument("--model", metavar="NAME", help="the model to prepare for", required=True)
    parser.add_argument(
        "--data", metavar="NAME|PATH", help="a data set by name, or a folder or file of your own, such as plain videos"
    )
    parser.add_argument("--cache", metavar="DIR", help="where to cache the result (default: the user's cache folder)")
    parser.add_argument("--out", metavar="DIR", default="measurements", help="folder for the table and the page")
    add_options(parser, "device")
    parser.add_argument("settings", metavar="key=value", nargs="*", help="settings, e.g. preprocess.stride=2")


def run(arguments: argparse.Namespace) -> None:
    """Run ``preprocess``."""
    from medvid_standard.tools.preprocess.prepare_dataset import prepare_dataset

    prepare_dataset(arguments.model, arguments.data, arguments.settings, arguments.cache or "", Path(arguments.out))
