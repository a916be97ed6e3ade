"""Adapters that turn a user's plain Python functions into medvid's losses and metrics.

The adapters get a function's name and not the function itself, which they fetch from `medvid.own.specs`.
"""

from medvid.own.functions.losses import NO_GRADIENT, FunctionLoss
from medvid.own.functions.metrics import FunctionMetric, build_metric

__all__ = ["NO_GRADIENT", "FunctionLoss", "FunctionMetric", "build_metric"]
