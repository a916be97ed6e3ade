"""Train a model, evaluate it on held-out cases and write a report.

With --data, network, pretrained weights, clips and schedule are chosen from the data (preset=auto), for about 15
minutes on a CPU (train.minutes). Without it, the built-in phantom is used, with preset=small.
Any setting can be given as key=value, e.g. train.epochs=20; --print-config --verbose shows them all.
"""

import argparse

from medvid.cli.options import add_options
from medvid.run import train_or_print
from medvid.training.request import TrainingRequest


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``train``."""
    add_options(parser, "training")


def run(arguments: argparse.Namespace) -> None:
    """Run the ``train`` command."""
    train_or_print(TrainingRequest.from_arguments(arguments))
