"""Predict on videos with a trained model: masks, classes, numbers or scores, with a video to look at for each case.

Give one path or several, or wildcards such as clips/*.mp4. Add clip.fan_crop=auto to crop ultrasound to its sector, or
model.temporal_stage=false to segment each frame alone.
Frames that come one by one, from a camera or into a folder, are for medvid-run stream.
"""

import argparse
import os
from pathlib import Path

from medvid.cli.options import add_options


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``predict``."""
    add_options(parser, "run", "path")
    parser.add_argument("--out", metavar="DIR", type=Path, default=Path("predictions"), help="default: predictions")
    add_options(parser, "device", "precision")
    parser.add_argument("--format", metavar="NAME", default="", help="also write this format: see medvid-run plugins")
    parser.add_argument("--no-video", action="store_true", help="write no overlay videos")
    parser.add_argument(
        "--single-file",
        action="store_true",
        help="embed images and videos in predictions.html, so that it can be sent on its own",
    )
    parser.add_argument(
        "--overlap",
        metavar="N",
        type=int,
        default=0,
        help="frames that neighbouring windows share (default: 0, which means as in the run)",
    )
    parser.add_argument("--prompts", metavar="FILE", type=Path, help="points, boxes and masks (JSON), see the docs")
    parser.add_argument("--cache", metavar="DIR", help="where prepared videos are kept, for models that need them")


def run(arguments: argparse.Namespace) -> None:
    """Run the ``predict`` command."""
    from medvid.apply import predict

    # argparse puts every positional argument after the first path among the settings, further paths included.
    extra_paths = [argument for argument in arguments.settings if "=" not in argument or os.path.exists(argument)]
    predict(
        arguments.run_or_file,
        [arguments.path, *extra_paths] if extra_paths else arguments.path,
        arguments.out,
        video=not arguments.no_video,
        single_file=arguments.single_file,
        format=arguments.format,
        overlap=arguments.overlap,
        prompts=arguments.prompts,
        cache=arguments.cache or "",
        settings=[argument for argument in arguments.settings if argument not in extra_paths],
        precision=arguments.precision,
    )
