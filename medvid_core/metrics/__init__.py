"""The interface of metrics. A metric gives one row of values per case, and a summary over all rows.

The metrics themselves come from plugins.
"""

from medvid_core.metrics.base import CaseMetric, Metric, compute_confusion_matrix, mean
from medvid_core.metrics.pixels import argmax_classes
from medvid_core.metrics.scored_frames import ScoredFrames, to_classes
from medvid_core.tasks.scored_case import LOCATION_SUFFIX, WEIGHTED_SUFFIX, ScoredCase

__all__ = [
    "LOCATION_SUFFIX",
    "WEIGHTED_SUFFIX",
    "CaseMetric",
    "Metric",
    "ScoredCase",
    "ScoredFrames",
    "argmax_classes",
    "compute_confusion_matrix",
    "mean",
    "to_classes",
]
