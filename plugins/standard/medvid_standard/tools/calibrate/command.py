"""Calibrate a model's probabilities and choose its thresholds, on the validation cases of its run."""

import argparse
from pathlib import Path

from medvid.cli.options import add_options


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``calibrate``."""
    parser.add_argument("run_directory", metavar="RUN", type=Path, help="a run directory")
    parser.add_argument("--data", metavar="PATH", help="where the run's data are now, if they have moved")
    parser.add_argument(
        "--sensitivity",
        metavar="S",
        type=float,
        default=0.9,
        help="the sensitivity that a threshold must reach (default: 0.9)",
    )
    parser.add_argument(
        "--prevalence",
        metavar="CLASS=SHARE",
        type=_parse_prevalence,
        action="append",
        default=[],
        help="shift the probabilities to this prevalence, e.g. stenosis=0.05; may be given for several classes",
    )
    alarms = parser.add_mutually_exclusive_group()
    alarms.add_argument("--threshold", metavar="SCORE", type=float, help="the score that an alarm or a lesion needs")
    alarms.add_argument("--false-alarms", metavar="N", type=float, help="allow so many false alarms an hour")
    parser.add_argument("--name", default="calibrated", help="writes RUN/NAME.safetensors (default: calibrated)")
    add_options(parser, "device")
    parser.add_argument("settings", metavar="key=value", nargs="*", help="as for evaluate, e.g. study.pool=median")


def _parse_prevalence(text: str) -> tuple[str, float]:
    try:
        name, prevalence = text.rsplit("=", 1)
        return name, float(prevalence)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text} is not of the form stenosis=0.05") from None


def run(arguments: argparse.Namespace) -> None:
    """Run ``calibrate``."""
    from medvid.fitting.calibrate_command import calibrate
    from medvid.fitting.calibration import CalibrationGoals

    aims = CalibrationGoals(
        arguments.sensitivity, dict(arguments.prevalence), arguments.threshold, arguments.false_alarms
    )
    calibrate(arguments.run_directory, arguments.data, arguments.settings, aims, arguments.name)
