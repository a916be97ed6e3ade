"""The candidate networks that ``preset=auto`` chooses from. Imports no torch.

There are three kinds: two ConvNeXts for lesions, the published network on SegFormer, and the standard U-Nets. The
ConvNeXts and the U-Nets get Mamba layers added.

A `Candidate` is a network configuration with its training settings. The planner picks one that fits the data and the
time budget, by these fields:

    sides, patches    the side lengths of the frames, or of the patches, that it can train on
    frames, span_s    the longest useful clip, and a clip's duration in seconds (0: the planner chooses it)
    cost, memory      CPU seconds and gigabytes of a training step, per million input pixels
    least_…           the training steps and the patients that it needs
    if_still          extra settings for structures that do not move
    select, inspect   the functions that decide whether it is eligible, and that choose its remaining settings
"""

from dataclasses import dataclass, replace

from medvid.planning.authors import MIN_VALIDATION_PATIENTS, SpecialCandidate
from medvid_core.specs import Candidate, Settings
from medvid_standard.unet import CANDIDATES as UNET_CANDIDATES
from medvid_vivim.learning_rates import CONVNEXT_LR_SCALE, SEGFORMER_FINE_TUNING_LR, SHORT_RUN_LR
from medvid_vivim.methods import PUBLISHED_NETWORK

_LIGHT_MAMBA: Settings = {"model.state_size": 8, "model.expansion": 1}

_LOSS_SETTINGS: Settings = {"loss": "dice-ce", "loss.structure.frames": "all"}
"""The loss is Dice plus cross-entropy. If the user chooses the structure loss instead, that trains all frames too."""

_CLIP_SPAN_S = 0.8
"""Without a temporal stage, a clip spans about one heartbeat. Frames that are closer together are mostly redundant."""


@dataclass(frozen=True, kw_only=True)
class LesionCandidate(SpecialCandidate):
    """A network that is chosen only for lesions, or if the user names its weights."""

    select: str = "medvid_vivim.choices:select_candidates"


@dataclass(frozen=True, kw_only=True)
class PublishedCandidate(SpecialCandidate):
    """The network as its paper describes it. It is chosen only if the user names weights that no other one has."""

    select: str = "medvid_vivim.choices:select_candidates"


def _add_mamba_layers(unet: Candidate) -> Candidate:
    """Turn a U-Net candidate into a Vivim. Only a U-Net with a whole encoder gets Mamba layers of the default size."""
    if unet.patches:
        return _add_mamba_for_patches(unet)
    has_truncated_encoder = "model.coarsest" in unet.settings
    if has_truncated_encoder:
        return _derive_candidate(unet, _LIGHT_MAMBA, num_frames=4, span_s=_CLIP_SPAN_S, extra_memory=0.7)
    return _derive_candidate(unet, mamba_settings={}, num_frames=5, span_s=_CLIP_SPAN_S, extra_memory=2.52)


def _add_mamba_for_patches(unet: Candidate) -> Candidate:
    """Add one Mamba layer at the coarsest level. For the other candidates, ``choices.py`` positions the layers."""
    mamba_settings = {**_LIGHT_MAMBA, "model.mamba_depths": (0, 0, 0, 1), "model.mamba_start": "identity"}
    candidate = _derive_candidate(unet, mamba_settings, num_frames=8, span_s=0.0, extra_memory=0.98)
    return replace(candidate, cost=unet.cost + 0.7, if_still={"model.clip_maximum": True})


def _derive_candidate(
    unet: Candidate, mamba_settings: Settings, *, num_frames: int, span_s: float, extra_memory: float
) -> Candidate:
    return replace(
        unet,
        summary=f"Mamba layers on {unet.summary}",
        settings={**unet.settings, **_LOSS_SETTINGS, **mamba_settings},
        frames=num_frames,
        span_s=span_s,
        memory=unet.memory + extra_memory,  # for the plain PyTorch scan, which stores the most activations
        inspect="medvid_vivim.choices:choose_settings",
    )


_PARTIAL_CONVNEXT = LesionCandidate(
    summary="ConvNeXt-T pretrained on ImageNet, without its last stage",
    weights="convnext-tiny",
    settings={
        "model.encoder": "convnext_tiny",
        "model.coarsest": 16,
        "train.trainable": "convnext",
        "optimizer.name": "muon",
        "optimizer.lr": SHORT_RUN_LR,
        "optimizer.lr_scale": {"encoder.net": CONVNEXT_LR_SCALE},
        "optimizer.weight_decay": 0.05,
        "optimizer.decay": "weights",
        "schedule.name": "cosine",
        "schedule.unit": "step",
        "schedule.warmup": 0.05,
    },
    sides=(96, 128, 160, 192, 224, 256, 320),
    cost=7.5,
    memory=0.7,
    least_steps=400,
    output_stride=4,
)

_CPU_SAVING_KEYS = ("model.coarsest", "train.trainable")
"""The settings that remove ConvNeXt's last stage and freeze some of its layers."""

_FULL_CONVNEXT = replace(
    _PARTIAL_CONVNEXT,
    summary="ConvNeXt-T pretrained on ImageNet, all of it trained",
    settings={key: value for key, value in _PARTIAL_CONVNEXT.settings.items() if key not in _CPU_SAVING_KEYS},
    sides=(224, 256, 320, 384, 448),
    cost=15.0,
    memory=1.8,
    least_steps=2000,
    least_patients=MIN_VALIDATION_PATIENTS,
    needs_gpu=True,
)

_SEGFORMER_CANDIDATE = replace(
    PublishedCandidate(**vars(PUBLISHED_NETWORK)),  # the same fields, in the class that `select` recognises
    settings={
        **_LOSS_SETTINGS,
        "optimizer.name": "adamw",
        "optimizer.lr": SEGFORMER_FINE_TUNING_LR,
        "optimizer.weight_decay": 0.01,
        "schedule.unit": "step",
        "schedule.warmup": 0.05,
    },
    least_steps=500,
)
"""The published network with medvid's training settings, for users who select its weights."""

CANDIDATES = (
    _add_mamba_layers(_FULL_CONVNEXT),
    _add_mamba_layers(_PARTIAL_CONVNEXT),
    _SEGFORMER_CANDIDATE,
    *map(_add_mamba_layers, UNET_CANDIDATES),
)
