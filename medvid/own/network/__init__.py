"""Adapt a user's plain PyTorch network to medvid's model interface.

- ``building.py``: `build_network`, which the registry calls for a custom model
- ``wrapper.py``: `CustomNetwork`, which gives the network the video and returns its outputs by name
- ``padding.py``: finds by trial how much the video must be padded
- ``modes.py``: switches to evaluation mode, and finds the layers whose mode the user has set on purpose
"""

from medvid.own.network.building import Network, build_network, reject_lazy_layers
from medvid.own.network.modes import find_active_dropout, set_to_evaluation, set_to_prediction
from medvid.own.network.padding import make_trial_batch
from medvid.own.network.wrapper import AUXILIARY, CustomNetwork, copy_scheduled_attributes, describe_unclear_heads

__all__ = [
    "AUXILIARY",
    "CustomNetwork",
    "Network",
    "build_network",
    "copy_scheduled_attributes",
    "describe_unclear_heads",
    "find_active_dropout",
    "make_trial_batch",
    "reject_lazy_layers",
    "set_to_evaluation",
    "set_to_prediction",
]
