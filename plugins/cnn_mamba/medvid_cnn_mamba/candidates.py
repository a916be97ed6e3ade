"""The pretrained starts, and the networks that ``preset=auto`` chooses from. Imports no torch."""

from __future__ import annotations

from dataclasses import replace

from medvid_core.specs import Candidate, Settings
from medvid_standard.pretrained import DINOV2_S, RESNET18, RESNET50

_DINOV2: Settings = {"model.encoder": "vit_small_patch14_dinov2", "model.encoder_size": 224, "clip.size": (224, 224)}

WEIGHTS = (
    replace(RESNET18, source="timm", settings={"model.encoder": "resnet18"}),
    replace(RESNET50, source="timm", settings={"model.encoder": "resnet50"}),
    replace(DINOV2_S, source="dinov2", settings=_DINOV2),
)

_SHORT_RUN: Settings = {"optimizer.lr": 1e-3, "train.ema": 0.0}
_FROZEN: Settings = {**_SHORT_RUN, "model.frozen": True, "model.linear_probe": True, "augment.preset": "none"}


def implies(settings: Settings) -> Settings:
    """Return, for a frozen encoder, a sampling with which every epoch finds the same features."""
    frozen = str(settings.get("model.frozen")).lower() == "true"
    return {"augment.preset": "none", "clip.sampling": "all"} if frozen else {}


def on_encoder(small: Settings) -> tuple[Candidate, ...]:
    """Return the candidates of a network over frames, given the settings of its small temporal network."""
    tuned = Candidate(
        summary="ResNet-18, fine-tuned",
        settings={**small, **_SHORT_RUN, "optimizer.lr_scale": {"frames.encoder": 0.2}, "train.calibrate": True},
        weights=RESNET18.name,
        sides=(112, 160, 224),
        frames=16,
        cost=4.6,
        least_steps=800,
        least_patients=150,
    )
    frozen = [
        Candidate(
            summary=f"{name}, frozen, with a linear probe and temporal layers",
            settings={**small, **_FROZEN},
            weights=weights.name,
            sides=sides,
            frames=16,
            cost=0.03,
            encoder_cost=cost,
            least_steps=300,
            least_patients=40,
        )
        for name, weights, sides, cost in (
            ("DINOv2-S", DINOV2_S, (224,), 4.4),
            ("ResNet-18", RESNET18, (112, 160, 224), 1.6),
        )
    ]
    linear = [
        replace(
            each,
            summary=each.summary.replace("and temporal layers", "alone"),
            settings={**each.settings, "model.motion": False, "train.max_steps": 0},
            tasks=("classification", "multilabel", "ordinal", "regression"),
            frames=8,
            least_steps=1,
            least_patients=0,
        )
        for each in frozen
    ]
    for_frames = [replace(each, least_patients=0) for each in frozen]  # every frame is an example
    return (tuned, *frozen, *linear, *for_frames, from_scratch({"model.encoder": "test_resnet", **small}, 0.75))


def from_scratch(settings: Settings, cost: float) -> Candidate:
    """Return a small network without weights, at a cost per million pixels."""
    return Candidate(
        summary="a small network, from random weights",
        settings={**settings, **_SHORT_RUN, "train.calibrate": True},
        sides=(64, 96, 112),
        frames=16,
        cost=cost,
        least_steps=300,
    )
