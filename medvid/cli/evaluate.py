"""Score a trained model case by case on a data set; the data of its own run by default."""

import argparse
from pathlib import Path

from medvid.cli.options import add_options


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``evaluate``."""
    add_options(parser, "run")
    parser.add_argument("--data", metavar="NAME|PATH", help="a data set by name, or a folder or file of your own")
    parser.add_argument(
        "--split",
        choices=["train", "val", "test", "all"],
        help="which cases to score (default: test, if the data are those of the run or name their own test cases; "
        "otherwise all)",
    )
    parser.add_argument(
        "--by",
        metavar="COLUMN",
        action="append",
        default=[],
        help="also show the result by the values of a column: metadata such as vendor, or view, split, group, stratum; "
        "may be given several times",
    )
    parser.add_argument("--out", metavar="DIR", type=Path, help="where to write (default: beside the model)")
    add_options(parser, "device", "precision")
    parser.add_argument(
        "settings",
        metavar="key=value",
        nargs="*",
        help="evaluate.…, metrics, clip.overlap, clip.blend, dataset.…, split.…, study.…; e.g. evaluate.at=model",
    )


def run(arguments: argparse.Namespace) -> None:
    """Run the ``evaluate`` command."""
    from medvid.experiments.cv.evaluating import EvaluationRequest, evaluate_stored

    request = EvaluationRequest(
        arguments.run_or_file,
        arguments.data,
        arguments.split,
        arguments.out,
        arguments.settings,
        arguments.by,
        precision=arguments.precision,
    )
    evaluate_stored(request)
