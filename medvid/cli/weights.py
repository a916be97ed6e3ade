"""For commands written for an earlier release; `TrainingRequest.initial_weights` has taken its place."""

from __future__ import annotations

import argparse

from medvid.training.request import TrainingRequest
from medvid_core.specs import Weights


def settle_weights(arguments: argparse.Namespace) -> Weights | None:
    """Turn ``arguments.weights`` into a file and ``arguments.source`` into its importer; return the card's entry."""
    found = TrainingRequest.of(arguments).initial_weights()
    arguments.weights, arguments.source = found.weights, found.source
    return found.listed
