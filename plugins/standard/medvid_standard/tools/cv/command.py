"""Cross-validate: train on all folds but one, test on that one, and pool the results.

Patients are kept together and folds balanced; they are written to DIR/folds.json, which may be edited. Every fold is a
run, DIR/fold<k>; existing runs are kept, a stopped one is resumed. A setting with several values
(optimizer.lr=1e-3,1e-4) is searched over, using only validation cases. Writes cv.md, .csv, .json and .html to DIR;
evaluate and predict accept DIR and use the mean of its models.
"""

import argparse
from pathlib import Path

from medvid.cli.options import add_options
from medvid.formatting import escape_control_characters
from medvid.training.request import TrainingRequest


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``cv``."""
    parser.add_argument("--model", metavar="NAME", help="which model (see: medvid-run plugins list)")
    parser.add_argument("--data", metavar="NAME|PATH", help="a data set by name, or a folder or file of your own")
    parser.add_argument(
        "--folds", metavar="N", type=int, help="number of folds (default: as in DIR/folds.json, else 5)"
    )
    parser.add_argument("--max-folds", metavar="N", type=int, help="train only the first N folds")
    parser.add_argument("--final", action="store_true", help="then train DIR/final on all cases, without validation")
    parser.add_argument(
        "--final-epochs",
        metavar="N",
        type=int,
        help="epochs of that training (default: the mean best epoch of the folds)",
    )
    parser.add_argument("--out", metavar="DIR", type=Path, help="folder (default: runs/cv-MODEL-DATA)")
    parser.add_argument("--config", metavar="FILE", type=Path, help="settings from a YAML file")
    add_options(parser, "weights")
    parser.add_argument(
        "--resamples", metavar="N", type=int, default=2000, help="bootstrap resamples of patients (default: 2000)"
    )
    add_options(parser, "device")
    parser.add_argument("--print-config", action="store_true", help="show the chosen settings and why, then stop")
    parser.add_argument("settings", metavar="key=value[,value…]", nargs="*", help="settings that override all others")


def run(arguments: argparse.Namespace) -> None:
    """Run ``cv``."""
    from medvid.experiments.cv.cv import cross_validate, explain
    from medvid.experiments.cv.options import CvOptions

    request = TrainingRequest.from_arguments(arguments)
    options = CvOptions(
        folds=arguments.folds,
        max_folds=arguments.max_folds,
        final=arguments.final,
        final_epochs=arguments.final_epochs,
        resamples=arguments.resamples,
    )
    if arguments.print_config:
        print(escape_control_characters(explain(request, options)))
    else:
        cross_validate(request, options)
