"""Predict frame by frame as frames arrive, with a causal model, and write a table and any masks.

Frames come from a file, from a folder that is being written, or from a camera or frame grabber
(--device-format v4l2 /dev/video0).
"""

import argparse
from pathlib import Path

from medvid.cli.options import add_options


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``stream``."""
    parser.add_argument("run_or_file", metavar="RUN|FILE", type=Path, help="a run directory, or a model file")
    parser.add_argument("path", metavar="PATH", help="a video, a folder of frames, or a device")
    parser.add_argument(
        "settings",
        metavar="key=value",
        nargs="*",
        default=[],
        help="clip.adapt=false turns test-time normalisation off; clip.adapt=true turns it on, even for a model that "
        "does not store the appearance statistics of its training videos",
    )
    parser.add_argument("--out", metavar="DIR", type=Path, default=Path("predictions"), help="default: predictions")
    add_options(parser, "device", "precision")
    parser.add_argument("--device-format", metavar="KIND", help="PATH is a camera: v4l2, avfoundation, dshow, lavfi")
    parser.add_argument("--queue", metavar="N", type=int, default=8, help="size of the queue of frames (default: 8)")
    parser.add_argument(
        "--drop", action="store_true", help="drop the oldest waiting frame instead of slowing the source"
    )
    parser.add_argument("--frames", metavar="N", type=int, help="stop after N predictions")
    parser.add_argument(
        "--idle",
        metavar="S",
        type=float,
        default=5,
        help="if PATH is a folder, stop after this many seconds without a new frame (default: 5)",
    )


def run(arguments: argparse.Namespace) -> None:
    """Run ``stream``."""
    from medvid.settings.inference_overrides import parse_adapt
    from medvid_standard.tools.stream.stream import predict_stream

    predict_stream(
        arguments.run_or_file,
        arguments.path,
        arguments.out,
        device_format=arguments.device_format,
        drop=arguments.drop,
        queue_size=arguments.queue,
        max_frames=arguments.frames,
        idle_s=arguments.idle,
        adapt=parse_adapt(arguments.settings),
        precision=arguments.precision,
    )
