"""The class of this plugin's candidate networks, and the settings that several candidates share."""

from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from medvid.planning.authors import SpecialCandidate
from medvid_core.specs import Settings, Weights
from medvid_standard.pretrained import DINOV2_S, RESNET18

GENERAL = ""
"""`CnnCandidate.segments` of a candidate that is not designed for one kind of labels."""

MEMORY_BANK = "normal"
"""`CnnCandidate.segments` of a memory bank of normal videos, which detects anomalies without frame labels."""

SHORT_RUN_SETTINGS: Settings = {"optimizer.lr": 1e-3, "train.ema": 0.0}
FROZEN_SETTINGS: Settings = {
    **SHORT_RUN_SETTINGS,
    "model.frozen": True,
    "model.linear_probe": True,
    "augment.preset": "none",
}

FIXED_CLIP_SETTINGS: Settings = {"augment.preset": "none", "clip.sampling": "all"}
"""The same clips in every epoch, so that the features of a frozen encoder can be cached."""

SLOW_APPEARANCE_SETTINGS: Settings = {"optimizer.lr_scale": {"frames.project.*": 0.02}}
"""A low learning rate for the projection of frozen appearance features, which would otherwise mask the motion."""


@dataclass(frozen=True, kw_only=True)
class CnnCandidate(SpecialCandidate):
    """A candidate of this plugin. ``choices.py`` selects among them, and ``schedules.py`` estimates their run time.

    Attributes:
        segments: the labels that it is designed for: ``long`` phases, ``short`` actions, ``instants``, `MEMORY_BANK`
            or `GENERAL`.
        trained_side: if set, the trained layers read their own augmented frames with this side length, in addition to
            the frozen encoder's frames. ``cost`` then refers to those pixels.
        encoder_stride: if set, the frozen encoder processes only every n-th frame, and is not needed in training.
        max_encoder_fraction: the largest fraction of the budget for ``encoder_cost``; 0 for the default.
        min_passes: if set, the candidate is chosen only if the budget allows ``least_steps``, and also this many
            passes over the clips. The steps for these passes are capped at twice ``least_steps``.
        min_windows: if set, a video with one label is scored on all its windows or, if time is short, on this many.
    """

    select: str = "medvid_cnn_mamba.choices:select_candidates"
    schedule: str = "medvid_cnn_mamba.schedules:CnnSchedule"
    segments: str = GENERAL
    trained_side: int = 0
    encoder_stride: int = 0
    max_encoder_fraction: float = 0.0
    min_passes: int = 0
    min_windows: int = 0

    @property
    def is_specialised(self) -> bool:
        """Whether the candidate is designed for one kind of segments."""
        return bool(self.segments)


class FrozenEncoder(NamedTuple):
    """A pretrained image encoder that is not trained.

    Attributes:
        name: its name in the summary of a candidate.
        weights: its pretrained weights.
        sides: the side lengths of the frames that it may read, in pixels.
        cost: its CPU seconds per million pixels.
        size_settings: the settings that build it for that frame size, if it needs any.
    """

    name: str
    weights: Weights
    sides: tuple[int, ...]
    cost: float
    size_settings: Settings = MappingProxyType({})


CLIP_TASK_ENCODERS = (
    FrozenEncoder("DINOv2-S", DINOV2_S, sides=(224,), cost=4.4),
    FrozenEncoder("ResNet-18", RESNET18, sides=(112, 160, 224), cost=1.6),
)

FRAME_TASK_ENCODERS = (
    FrozenEncoder("DINOv2-S", DINOV2_S, sides=(168,), cost=4.4, size_settings={"model.encoder_size": 168}),
    # for users who set this size
    FrozenEncoder(
        "DINOv2-S at 224 pixels", DINOV2_S, sides=(224,), cost=4.4, size_settings={"model.encoder_size": 224}
    ),
    FrozenEncoder("ResNet-18", RESNET18, sides=(112, 160, 224), cost=1.6),
)
"""The encoders for frame classification, which needs many frames more than large ones."""
