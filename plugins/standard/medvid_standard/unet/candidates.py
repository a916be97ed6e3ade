"""The network sizes that ``preset=auto`` chooses from, for a U-Net on a timm encoder and networks built on one.

Each `Candidate` gives the settings of one network, the input sizes that it suits, and estimates of its cost, from which
the planner picks one for the data and the machine. This module imports no torch.

``sides`` are the frame sizes to choose from, and ``patches`` the patch sizes, in pixels. ``least_steps`` and
``least_patients`` are the training steps and patients that a network needs. `Candidate` documents all fields.
"""

from dataclasses import replace

from medvid.planning.authors import FEW_PATIENTS, SpecialCandidate
from medvid_core.specs import Candidate, Settings
from medvid_standard.pretrained import BACKBONES, adapt_to_pyramid

WEIGHTS = tuple(map(adapt_to_pyramid, BACKBONES))

_INSPECT = "medvid_standard.unet.choices:choose_common_exposure"

_RECIPE: Settings = {
    "optimizer.name": "adamw",
    "optimizer.lr": 2e-3,
    "optimizer.weight_decay": 0.05,
    "optimizer.decay": "weights",
    "schedule.name": "cosine",
    "schedule.unit": "step",
    "schedule.warmup": 0.05,
}

# Networks for whole frames, from the largest to the smallest.
LARGE = Candidate(
    summary="ResNet-50 pretrained on ImageNet",
    weights="resnet50",
    settings={**_RECIPE, "model.encoder": "resnet50", "optimizer.lr": 1e-3, "optimizer.lr_scale": {"encoder.net": 0.3}},
    sides=(224, 256, 320, 384),
    inspect=_INSPECT,
    frames=1,
    cost=11.0,
    memory=2.0,
    least_steps=10_000,
    output_stride=2,
    allows_patches=True,
    least_patients=FEW_PATIENTS,
)
USUAL = Candidate(
    summary="ResNet-18 pretrained on ImageNet",
    weights="resnet18",
    settings={**_RECIPE, "model.encoder": "resnet18"},
    sides=(224, 256, 320),
    inspect=_INSPECT,
    frames=1,
    cost=5.0,
    memory=0.7,
    least_steps=4000,
    output_stride=2,
    allows_patches=True,
)
SMALL = SpecialCandidate(
    summary="ResNet-18 pretrained on ImageNet, without its last stage",
    weights="resnet18",
    settings={**USUAL.settings, "model.coarsest": 16, "optimizer.name": "muon"},
    sides=(96, 128, 160, 192, 224),
    inspect=_INSPECT,
    frames=1,
    cost=6.0,
    memory=0.7,
    least_steps=550,
    lr_minutes=6,
    output_stride=2,
    allows_patches=True,
)
RANDOM = replace(SMALL, summary="ResNet-18 with random weights, without its last stage", weights="")

# Networks for thin structures, such as vessels, which train on patches at full resolution.
FINE = Candidate(
    summary="the first stages of ResNet-18, pretrained on ImageNet, and a level at full resolution",
    weights="resnet18",
    settings={
        **USUAL.settings,
        "model.coarsest": 8,
        "model.full_resolution": True,
        "model.local_contrast": True,
        "optimizer.name": "muon",
        "optimizer.lr": 3e-3,
    },
    tasks=("segmentation",),
    patches=(32, 48, 64, 96, 128),
    inspect=_INSPECT,
    frames=1,
    cost=5.0,
    memory=1.1,
    least_steps=400,
)
FINE_RANDOM = replace(
    FINE, summary="the first stages of ResNet-18, with random weights, and a level at full resolution", weights=""
)
FINE_DEEP = SpecialCandidate(
    summary="ResNet-18 without its last stage, pretrained on ImageNet, and a level at full resolution",
    weights="resnet18",
    settings={**FINE.settings, "model.coarsest": 16},
    tasks=FINE.tasks,
    patches=(96, 128, 192),
    inspect=_INSPECT,
    frames=1,
    cost=7.0,
    memory=1.2,
    least_steps=2000,
    needs_gpu=True,
)
ON_PATCHES = (FINE_DEEP, FINE, FINE_RANDOM)

CANDIDATES = (LARGE, USUAL, SMALL, RANDOM, *ON_PATCHES)
