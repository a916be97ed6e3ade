"""Train every installed model on the same fixed questions, and write one table for each: board.md.

Each model uses its preset small. Finished runs are kept, stopped ones resumed: repeat the command after a stop,
or after installing another model.
"""

import argparse
from pathlib import Path

from medvid.cli.options import add_options
from medvid_core.errors import ConfigError


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``board``."""
    parser.add_argument("--questions", metavar="A,B,…", default="", help="only these questions")
    parser.add_argument("--models", metavar="A,B,…", default="", help="only these models")
    parser.add_argument("--seeds", metavar="N", type=int, default=1, help="runs of each model (default: 1)")
    parser.add_argument(
        "--folder",
        metavar="QUESTION=DIR",
        action="append",
        default=[],
        help="the data for a question that has no built-in data",
    )
    parser.add_argument(
        "--out", metavar="DIR", type=Path, default=Path("board"), help="where to write (default: board)"
    )
    add_options(parser, "device")
    parser.add_argument("settings", metavar="key=value", nargs="*", help="settings for all models")


def run(arguments: argparse.Namespace) -> None:
    """Run ``board``."""
    from medvid.experiments.presentation import log_table
    from medvid.system.devices import create_accelerator
    from medvid.system.folder import reserve_folder
    from medvid.system.progress import Progress
    from medvid_standard.tools.board.board import write_board

    folders = dict(argument.partition("=")[::2] for argument in arguments.folder)
    if missing := [name for name, folder in folders.items() if not folder]:
        raise ConfigError(f"--folder {missing[0]} names no folder. Write it as --folder QUESTION=DIR.")
    data = {name: Path(folder) for name, folder in folders.items()}
    questions = [name for name in arguments.questions.split(",") if name]
    models = [name for name in arguments.models.split(",") if name]
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)
    with reserve_folder(accelerator, arguments.out) as out:
        tables = write_board(questions, models, arguments.seeds, arguments.settings, data, out, progress.say)
    for table in tables:
        progress.say(f"\n{table.title}", stdout=True)
        log_table(progress, table)
    progress.say(f"wrote    {arguments.out / 'board.md'}")
