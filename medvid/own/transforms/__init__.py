"""Custom augmentation: apply a user's transform to training clips, validate its results, and test it beforehand.

- ``applying.py``: `ClipTransform`, which applies it to each training clip, with a seed
- ``trials.py``: checks it before training, and records what it computes, so that a later edit is detected
- ``markers.py``: finds out how it moves pixels
"""

from medvid.own.transforms.applying import ClipTransform, build_transform
from medvid.own.transforms.trials import check_transform, probe_transform

__all__ = ["ClipTransform", "build_transform", "check_transform", "probe_transform"]
