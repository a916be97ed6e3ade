"""Propagate a few outlined frames, boxes or clicks through whole videos with SAM 2.1, and write a training data set.

The drawings come from annotation files or sparse masks in FOLDER, or from --prompts. With --model, a trained model
proposes masks for the videos that nobody has drawn on. Repeat the command to resume it, or after a correction: only
what has changed is computed again.
"""

import argparse
from pathlib import Path

from medvid.cli.options import add_options
from medvid_annotate.page import server


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``annotate``."""
    folder_help = "videos with their annotation files, a data set with sparse masks, or an earlier output of annotate"
    parser.add_argument("folder", metavar="FOLDER", type=Path, help=folder_help)
    settings_help = "how to read FOLDER, if it needs settings: dataset=NAME, dataset.KEY=VALUE"
    parser.add_argument("settings", metavar="key=value", nargs="*", help=settings_help)
    parser.add_argument("--out", metavar="DIR", type=Path, help="the data set to write (default: FOLDER-annotated)")
    parser.add_argument("--prompts", metavar="FILE", type=Path, help="points, boxes and masks (JSON), as for predict")
    model_help = "a run, a model file or a cross-validation: it proposes masks for videos without drawings"
    parser.add_argument("--model", metavar="RUN", type=Path, help=model_help)
    only_help = "the videos for --model and --page, such as those that a report suggests (default: all)"
    parser.add_argument("--only", metavar="CASE_ID", nargs="+", default=(), help=only_help)
    parser.add_argument("--format", metavar="NAME", default="", help="also write this format, such as cvat")
    weights_help = "the weights of SAM 2.1 (default: sam2.1-hiera-tiny; see: medvid-run plugins weights)"
    parser.add_argument("--weights", metavar="NAME|FILE", default="", help=weights_help)
    size_help = "side in pixels at which SAM 2 sees the frames (default: 512; 1024 is finer, and several times slower)"
    parser.add_argument("--image-size", metavar="N", type=int, default=0, help=size_help)
    parser.add_argument("--yes", action="store_true", help="accept the terms of NAME and download it without asking")
    server.add_arguments(parser)
    add_options(parser, "device")


def run(arguments: argparse.Namespace) -> None:
    """Run the command ``annotate``."""
    from medvid_annotate.indexing import open_project
    from medvid_annotate.spreading import propagate_all, propose_all

    listener = server.open_port(arguments)
    project = open_project(
        arguments.folder,
        arguments.out,
        settings=arguments.settings,
        prompts=arguments.prompts,
        weights=arguments.weights,
        image_size=arguments.image_size,
        agreed=arguments.yes,
        only=arguments.only,
    )
    if arguments.model:
        propose_all(project, arguments.model)
    if listener:
        server.serve_page(project, listener)
    else:
        propagate_all(project, arguments.format)
