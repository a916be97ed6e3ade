"""The network configurations (candidates) that the planner chooses from for ``preset=auto``.

All use ``wiring=sam``, which keeps the pretrained SAM intact. They differ in which layers are trained, and in the
resolution of the masks. This module does not import torch.

`Candidate` explains the fields. In short, ``sides`` are the frame sizes to choose from, ``cost`` and ``memory`` are
estimates for the planner's budget, ``least_*`` are minimum requirements, and ``if_still`` holds extra settings for
structures that do not move.
"""

from dataclasses import replace

from medvid.planning.authors import FEW_PATIENTS, MIN_VALIDATION_PATIENTS, SpecialCandidate
from medvid_core.specs import Candidate, Settings

_INTACT_SAM: Settings = {
    "model.wiring": "sam",
    "model.prompt_rate": 0.1,
    "loss.dice_weight": 1.0,
    "optimizer.lr": 2e-3,
}

_PRETRAINED_LR_SCALE = {"prompt_encoder": 0.25, "mask_decoder.transformer": 0.25, "mask_decoder.output_*": 0.25}
"""Learning rate multipliers, so that SAM's pretrained layers change more slowly than the new layers."""

_FROZEN_ENCODER: Settings = {
    **_INTACT_SAM,
    "model.frozen": True,
    "model.jitter": 0.7,
    "optimizer.lr_scale": _PRETRAINED_LR_SCALE,
}

_TRAIN_BRANCHES: Settings = {
    **_FROZEN_ENCODER,
    "train.trainable": "branches",
    "optimizer.name": "muon",
    "optimizer.lr": 3e-3,
    "optimizer.lr_scale": {"mask_decoder.output_*": 0.25},
}
"""Train the convolutional branch and the other new layers. SAM's transformers stay frozen, which saves time."""

_MIN_PATIENTS_FOR_BRANCH = 2
"""The convolutional branch starts from random weights, so it may overfit to the appearance of a single video."""

_FULL_RESOLUTION: Settings = {"model.full_resolution": True, "model.cross_branch": False, "optimizer.lr": 3e-3}

_FROZEN_FULL_RESOLUTION = Candidate(
    summary="SAM ViT-B, its encoder frozen, with a path at full resolution",
    weights="sam-vit-base",
    settings={**_TRAIN_BRANCHES, **_FULL_RESOLUTION, "model.jitter": 0.0},
    sides=(),
    frames=8,
    cost=3.3,
    encoder_cost=20.0,
    least_steps=200,
    if_still={"model.pixel_attention": True},
)

_TRAIN_ADAPTERS: Settings = {
    **_INTACT_SAM,
    "train.trainable": "adapters",
    "optimizer.lr": 1e-3,
    "optimizer.lr_scale": {**_PRETRAINED_LR_SCALE, "image_encoder": 0.15},
}

_ADAPTED = SpecialCandidate(
    summary="SAM ViT-B with adapters in its encoder",
    weights="sam-vit-base",
    settings={**_TRAIN_ADAPTERS, "model.checkpointing": True},
    sides=(224, 448),  # whole windows of 14 patches
    frames=4,
    cost=57.0,
    least_steps=1000,
    output_stride=4,
    least_patients=FEW_PATIENTS,
)

_ADAPTED_ON_GPU = replace(
    _ADAPTED,
    summary="SAM ViT-B with adapters in its encoder, without gradient checkpointing",
    settings=_TRAIN_ADAPTERS,
    cost=43.0,
    memory=8.0,
    least_patients=MIN_VALIDATION_PATIENTS,
    needs_gpu=True,
)

_ADAPTED_FULL_RESOLUTION = replace(
    _ADAPTED,
    summary="SAM ViT-B with adapters in its encoder, and a path at full resolution",
    settings={**_ADAPTED.settings, "model.full_resolution": True, "model.cross_branch": False},
    sides=(),
    frames=_FROZEN_FULL_RESOLUTION.frames,
    cost=65.0,
    output_stride=1,
    least_patients=MIN_VALIDATION_PATIENTS,
    if_still=_FROZEN_FULL_RESOLUTION.if_still,
    needs_gpu=True,
)

_NETWORKS = (
    _ADAPTED_ON_GPU,
    _ADAPTED,
    Candidate(
        summary="SAM ViT-B, its encoder frozen, with a convolutional branch",
        weights="sam-vit-base",
        settings={**_TRAIN_BRANCHES, "augment.skip_encoder": 0.3},
        sides=(224,),
        frames=2,
        cost=1.8,
        encoder_cost=12.8,
        least_steps=200,
        output_stride=4,
        least_patients=_MIN_PATIENTS_FOR_BRANCH,
    ),
    Candidate(
        summary="SAM ViT-B, its encoder frozen",
        weights="sam-vit-base",
        settings={**_FROZEN_ENCODER, "model.cross_branch": False},
        sides=(224,),
        frames=2,
        cost=1.1,
        encoder_cost=12.8,
        least_steps=100,
        output_stride=4,
    ),
    Candidate(
        summary="a small network of SAM's design",
        settings={**_INTACT_SAM, "model.variant": "tiny", "optimizer.lr_scale": _PRETRAINED_LR_SCALE},
        frames=2,
        cost=1.4,
        output_stride=4,
    ),
    _ADAPTED_FULL_RESOLUTION,
    _FROZEN_FULL_RESOLUTION,
    replace(
        _FROZEN_FULL_RESOLUTION,
        summary="a small network of SAM's design, with a path at full resolution",
        weights="",
        settings={**_INTACT_SAM, **_FULL_RESOLUTION, "model.variant": "tiny"},
        cost=3.9,
        encoder_cost=0.0,
    ),
)

CANDIDATES = tuple(
    replace(candidate, inspect="medvid_medivista_sam.choices:choose_settings") for candidate in _NETWORKS
)
