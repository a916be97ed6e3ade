"""The selective scan of Mamba on any device, and the mixers built on it.

Names are loaded when first used, so that importing the package does not import torch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__version__ = "0.10.0"

_MODULE_BY_NAME = {
    "BACKENDS": "backends",
    "BidirectionalMixer": "mamba",
    "MambaMixer": "mamba",
    "MixerState": "mamba",
    "ScanError": "errors",
    "ScanMixer": "mamba",
    "SpatioTemporalMixer": "mamba",
    "causal_conv1d": "conv",
    "choose_backend": "backends",
    "depthwise_conv": "depthwise",
    "selective_scan": "scan",
}

__all__ = [
    "BACKENDS",
    "BidirectionalMixer",
    "MambaMixer",
    "MixerState",
    "ScanError",
    "ScanMixer",
    "SpatioTemporalMixer",
    "causal_conv1d",
    "choose_backend",
    "depthwise_conv",
    "selective_scan",
]

if TYPE_CHECKING:
    from medvid_scan.backends import BACKENDS, choose_backend
    from medvid_scan.conv import causal_conv1d
    from medvid_scan.depthwise import depthwise_conv
    from medvid_scan.errors import ScanError
    from medvid_scan.mamba import BidirectionalMixer, MambaMixer, MixerState, ScanMixer, SpatioTemporalMixer
    from medvid_scan.scan import selective_scan


def __getattr__(name: str) -> Any:
    if name not in _MODULE_BY_NAME:
        raise AttributeError(f"module 'medvid_scan' has no attribute {name!r}")
    return getattr(importlib.import_module(f"medvid_scan.{_MODULE_BY_NAME[name]}"), name)
