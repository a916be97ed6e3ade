"""Rewrite the report of a finished run from its tables, or fill in a reporting checklist; nothing is scored again."""

import argparse
from pathlib import Path

from medvid_core.errors import ConfigError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``report``."""
    parser.add_argument("run_directory", metavar="RUN", type=Path, help="a run directory")
    parser.add_argument("--checklist", choices=("claim", "tripod"), help="fill in CLAIM 2024 or TRIPOD+AI instead")
    parser.add_argument("--study", metavar="YAML", type=Path, help="your own answers (default: RUN/study.yaml)")
    parser.add_argument(
        "--evaluation",
        metavar="DIR",
        type=Path,
        action="append",
        default=[],
        help="an evaluation outside RUN for the checklist; may be repeated",
    )


def run(arguments: argparse.Namespace) -> None:
    """Run ``report``."""
    if arguments.checklist:
        from medvid_standard.tools.checklist.write import write_checklist

        print(write_checklist(arguments.run_directory, arguments.checklist, arguments.study, arguments.evaluation))
    elif arguments.study or arguments.evaluation:
        raise ConfigError("--study and --evaluation are for checklists. Add --checklist claim or --checklist tripod.")
    else:
        from medvid.reports.html import rewrite_report

        print(rewrite_report(arguments.run_directory))
