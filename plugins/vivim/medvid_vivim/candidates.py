"""Vivim's pretrained weights, and the candidate networks that ``preset=auto`` chooses from. Imports no torch.

A `Candidate` is a network configuration with its training settings and its estimated cost in time and memory. The
planner picks one that fits the data and the budget. Its fields are documented in `Candidate`; in particular, ``sides``
are the frame sizes to choose from, and ``if_still`` holds extra settings for structures that do not move.
"""

from dataclasses import dataclass, replace

from medvid.planning.authors import MIN_VALIDATION_PATIENTS, SpecialCandidate
from medvid_core.specs import Candidate, Settings, Weights
from medvid_standard.unet import CANDIDATES as UNET_CANDIDATES
from medvid_standard.unet import WEIGHTS as TIMM_WEIGHTS
from medvid_vivim.config import VARIANTS, VivimConfig
from medvid_vivim.learning_rates import CONVNEXT_LR_SCALE, SEGFORMER_FINE_TUNING_LR, SHORT_RUN_LR
from medvid_vivim.methods import PUBLISHED_NETWORK

_SEGFORMER_REPOSITORY = "nvidia/segformer-b3-finetuned-ade-512-512"

WEIGHTS = (
    Weights(
        name="segformer-b3",
        source="segformer",
        file="segformer-b3-finetuned-ade-512-512.bin",
        repository=_SEGFORMER_REPOSITORY,
        repository_file="pytorch_model.bin",
        page=f"https://huggingface.co/{_SEGFORMER_REPOSITORY}",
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
"""The published Vivim is initialised from SegFormer-B3, which is no default here because of its licence."""

_LIGHT_MAMBA: Settings = {"model.state_size": 8, "model.expansion": 1}

_LOSS_SETTINGS: Settings = {"loss": "dice-ce", "loss.structure.frames": "all"}
"""These networks predict all frames of a clip, so the paper's loss must train them all if a user chooses it."""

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


def _add_mamba_layers(base: Candidate, mamba_settings: Settings, num_frames: int, extra_memory: float) -> Candidate:
    """Return a U-Net candidate with Mamba layers added, and with clips of ``num_frames`` frames."""
    return replace(
        base,
        summary=f"Mamba layers on {base.summary}",
        settings={**base.settings, **_LOSS_SETTINGS, **mamba_settings},
        frames=num_frames,
        span_s=0.0 if base.patches else _CLIP_SPAN_S,
        memory=base.memory + extra_memory,  # for the plain PyTorch scan, which stores the most activations
        inspect="medvid_vivim.choices:choose_settings",
    )


def _extend_unet(base: Candidate) -> Candidate:
    """Add Mamba layers to a U-Net. Unless it trains on patches, ``choices.py`` positions them to suit the data."""
    if base.patches:
        mamba_settings = {**_LIGHT_MAMBA, "model.mamba_depths": (0, 0, 0, 1), "model.mamba_start": "identity"}
        patch_candidate = _add_mamba_layers(base, mamba_settings, num_frames=8, extra_memory=0.98)
        return replace(patch_candidate, cost=base.cost + 0.7, if_still={"model.clip_maximum": True})
    if "model.coarsest" in base.settings:
        return _add_mamba_layers(base, _LIGHT_MAMBA, num_frames=4, extra_memory=0.7)
    return _add_mamba_layers(base, {}, num_frames=5, extra_memory=2.52)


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
    PublishedCandidate(**vars(PUBLISHED_NETWORK)),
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
    *map(_extend_unet, (_FULL_CONVNEXT, _PARTIAL_CONVNEXT)),
    _SEGFORMER_CANDIDATE,
    *map(_extend_unet, UNET_CANDIDATES),
)

_PUBLISHED_SIZES = {
    **VARIANTS[VivimConfig.variant]._asdict(),
    **{
        name: getattr(VivimConfig, name)
        for name in ("variant", "heads", "reductions", "mamba_depths", "state_size", "conv_width", "expansion")
    },
}


def describe_variant(config: Settings) -> str:
    """Describe how a network differs from the published Vivim, or return "" if it does not; see `ModelSpec.variant`."""
    nonempty_settings = {
        name: tuple(value) if isinstance(value, list) else value for name, value in config.items() if value
    }
    if config.get("encoder"):
        difference = f"a U-Net on {config['encoder']} with Mamba layers"
    elif config.get("details"):
        difference = "with a detail branch"
    elif any(nonempty_settings.get(name, size) != size for name, size in _PUBLISHED_SIZES.items()):
        difference = "of another size"
    else:
        return ""
    return f"medvid's variant of Vivim, {difference}. The published method is train.method=paper"
