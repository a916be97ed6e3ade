"""The interface of metrics. A metric gives one row of values per case, and a summary over all rows.

The metrics themselves come from plugins.
"""

from medvid_core.metrics.base import CaseMetric, Metric, ScoredFrames, confusion, mean, to_classes
from medvid_core.metrics.pixels import likeliest
from medvid_core.tasks.scored_case import PLACE, WEIGHTED, ScoredCase

__all__ = [
    "PLACE",
    "WEIGHTED",
    "CaseMetric",
    "Metric",
    "ScoredCase",
    "ScoredFrames",
    "confusion",
    "likeliest",
    "mean",
    "to_classes",
]
