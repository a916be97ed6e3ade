"""Vivim's pretrained starts, and the networks that ``preset=auto`` chooses from. Imports no torch."""

from dataclasses import dataclass, replace

from medvid.planning.authors import HANDFUL, SpecialCandidate
from medvid_core.specs import Candidate, Settings, Weights
from medvid_standard.unet import CANDIDATES as UNET_CANDIDATES
from medvid_standard.unet import WEIGHTS as TIMM_WEIGHTS
from medvid_vivim.config import VARIANTS, VivimConfig
from medvid_vivim.methods import NETWORK

_SEGFORMER = "nvidia/segformer-b3-finetuned-ade-512-512"

WEIGHTS = (
    Weights(
        name="segformer-b3",
        source="segformer",
        file="segformer-b3-finetuned-ade-512-512.bin",
        repository=_SEGFORMER,
        repository_file="pytorch_model.bin",
        page=f"https://huggingface.co/{_SEGFORMER}",
        megabytes=190,
        terms="NVIDIA's licence for SegFormer: non-commercial use only",
        restricted=True,
        trained_on="photographs (ImageNet-1k, ADE20K)",
        keys={
            r".*(encoder\.block\.2\.17\.layer_norm_1|stages\.2\.blocks\.17\.layernorm_before)\.weight": (320,),
            r".*(block\.2|stages\.2\.blocks)\.18\..*": None,
        },
        settings={"model.encoder": "", "model.variant": "mit_b3"},
    ),
    *TIMM_WEIGHTS,
)
"""SegFormer-B3 is the start of the published Vivim. Its terms keep it from being a default."""

_LIGHT: Settings = {"model.state_size": 8, "model.expansion": 1}

_LOSS: Settings = {"loss": "dice-ce", "loss.structure.frames": "all"}
"""These networks predict all frames of a clip, so the paper's loss must train them all if a user chooses it."""

_SPAN_S = 0.8
"""Without a temporal stage, a clip spans about a heartbeat. Closer frames tell each other little."""


@dataclass(frozen=True, kw_only=True)
class LesionCandidate(SpecialCandidate):
    """A network that is chosen only for lesions, or if the user names its weights."""

    select: str = "medvid_vivim.choices:select_candidates"


@dataclass(frozen=True, kw_only=True)
class PublishedCandidate(SpecialCandidate):
    """The network as its paper describes it. It is chosen only if the user names weights that no other one has."""

    select: str = "medvid_vivim.choices:select_candidates"


def _with_mamba(base: Candidate, layers: Settings, frames: int, memory: float) -> Candidate:
    return replace(
        base,
        summary=f"Mamba layers on {base.summary}",
        settings={**base.settings, **_LOSS, **layers},
        frames=frames,
        span_s=0.0 if base.patches else _SPAN_S,
        memory=base.memory + memory,  # with the scan in plain PyTorch, which keeps the most
        inspect="medvid_vivim.choices:choose_settings",
    )


def _extend_unet(base: Candidate) -> Candidate:
    """Add Mamba layers to a U-Net. On whole frames, the data decide where they lie: see ``choices.py``."""
    if base.patches:
        layers = {**_LIGHT, "model.mamba_depths": (0, 0, 0, 1), "model.mamba_start": "identity"}
        on_patches = _with_mamba(base, layers, frames=8, memory=0.98)
        return replace(on_patches, cost=base.cost + 0.7, if_still={"model.clip_maximum": True})
    if "model.coarsest" in base.settings:
        return _with_mamba(base, _LIGHT, frames=4, memory=0.7)
    return _with_mamba(base, {}, frames=5, memory=2.52)


_FOR_LESIONS = LesionCandidate(
    summary="ConvNeXt-T pretrained on ImageNet, without its last stage",
    weights="convnext-tiny",
    settings={
        "model.encoder": "convnext_tiny",
        "model.coarsest": 16,
        "train.trainable": "convnext",
        "optimizer.name": "muon",
        "optimizer.lr": 2e-3,
        "optimizer.lr_scale": {"encoder.net": 0.15},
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

_CPU_SAVINGS = ("model.coarsest", "train.trainable")
_WHOLE_FOR_LESIONS = replace(
    _FOR_LESIONS,
    summary="ConvNeXt-T pretrained on ImageNet, all of it trained",
    settings={key: value for key, value in _FOR_LESIONS.settings.items() if key not in _CPU_SAVINGS},
    sides=(224, 256, 320, 384, 448),
    cost=15.0,
    memory=1.8,
    least_steps=2000,
    least_patients=HANDFUL,
    needs_gpu=True,
)

_ON_SEGFORMER = replace(
    PublishedCandidate(**vars(NETWORK)),
    settings={
        **_LOSS,
        "optimizer.name": "adamw",
        "optimizer.lr": 2e-4,
        "optimizer.weight_decay": 0.01,
        "schedule.unit": "step",
        "schedule.warmup": 0.05,
    },
    least_steps=500,
)
"""The published network with a recipe of ours, for those who name its weights."""

CANDIDATES = (
    *map(_extend_unet, (_WHOLE_FOR_LESIONS, _FOR_LESIONS)),
    _ON_SEGFORMER,
    *map(_extend_unet, UNET_CANDIDATES),
)

_PUBLISHED_SIZES = {
    **dict(zip(("depths", "widths", "decoder_width"), VARIANTS[VivimConfig.variant], strict=True)),
    **{
        name: getattr(VivimConfig, name)
        for name in ("variant", "heads", "reductions", "mamba_depths", "state_size", "conv_width", "expansion")
    },
}


def describe_variant(config: Settings) -> str:
    """Say how a network differs from the published Vivim; see `ModelSpec.variant`."""
    given = {name: tuple(value) if isinstance(value, list) else value for name, value in config.items() if value}
    if config.get("encoder"):
        difference = f"a U-Net on {config['encoder']} with Mamba layers"
    elif config.get("details"):
        difference = "with a detail branch"
    elif any(given.get(name, size) != size for name, size in _PUBLISHED_SIZES.items()):
        difference = "of another size"
    else:
        return ""
    return f"medvid's variant of Vivim, {difference}. The published method is train.method=paper"
