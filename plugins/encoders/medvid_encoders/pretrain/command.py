"""Pretrain on videos without labels: continue VideoMAE's self-supervised training, which reconstructs masked patches.

--data is any folder of videos. --weights names the VideoMAE to start from; without it, training starts from random
weights. The run writes encoder.safetensors, which --weights of probe and segmenter takes. All options are those of
train, with the model masked-autoencoder.
"""

import argparse
from dataclasses import replace

from medvid.cli.options import add_options
from medvid.run import train_or_print
from medvid.settings.parsing import format_override
from medvid.training.request import TrainingRequest


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of ``pretrain``."""
    add_options(parser, "training")


def run(arguments: argparse.Namespace) -> None:
    """Run the ``pretrain`` command."""
    request = TrainingRequest.from_arguments(arguments)
    if request.resume is None:
        # The data set ``unlabelled-videos`` wraps the user's data set, and gets its settings as ``dataset.read``.
        dataset_overrides = [override for override in request.settings if override.startswith(("dataset=", "dataset."))]
        settings = ["dataset=unlabelled-videos"] if request.data else []
        settings += [override for override in request.settings if override not in dataset_overrides]
        if dataset_overrides:
            settings.append(format_override("dataset.read", dataset_overrides))
        request = replace(request, model=request.model or "masked-autoencoder", settings=settings)
    train_or_print(request)
