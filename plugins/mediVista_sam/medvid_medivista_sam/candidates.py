"""The networks that ``preset=auto`` chooses from. Imports no torch."""

from dataclasses import replace

from medvid.planning.authors import FEW_PATIENTS, HANDFUL, SpecialCandidate
from medvid_core.specs import Candidate, Settings

_INTACT: Settings = {
    "model.wiring": "sam",
    "model.prompt_rate": 0.1,
    "loss.dice_weight": 1.0,
    "optimizer.lr": 2e-3,
}

_GENTLY = {"prompt_encoder": 0.25, "mask_decoder.transformer": 0.25, "mask_decoder.output_*": 0.25}
"""Factors of the learning rate: what SAM has learned changes more slowly than what is new."""

_FROZEN: Settings = {**_INTACT, "model.frozen": True, "model.jitter": 0.7, "optimizer.lr_scale": _GENTLY}

_BRANCHES: Settings = {
    **_FROZEN,
    "train.trainable": "branches",
    "optimizer.name": "muon",
    "optimizer.lr": 3e-3,
    "optimizer.lr_scale": {"mask_decoder.output_*": 0.25},
}
"""Beside a convolutional branch, SAM's transformers stay as they are, and the time goes into the new layers."""

_BRANCH_PATIENTS = 2
"""The convolutional branch starts from random weights: from a single video, it may learn only that video's looks."""

_DETAIL: Settings = {"model.full_resolution": True, "model.cross_branch": False, "optimizer.lr": 3e-3}

_FINE = Candidate(
    summary="SAM ViT-B, its encoder frozen, with a path at full resolution",
    weights="sam-vit-base",
    settings={**_BRANCHES, **_DETAIL, "model.jitter": 0.0},
    sides=(),
    frames=8,
    cost=3.3,
    encoder_cost=20.0,
    least_steps=200,
    if_still={"model.pixel_attention": True},
)

_ADAPTERS: Settings = {
    **_INTACT,
    "train.trainable": "adapters",
    "optimizer.lr": 1e-3,
    "optimizer.lr_scale": {**_GENTLY, "image_encoder": 0.15},
}

_ADAPTED = SpecialCandidate(
    summary="SAM ViT-B with adapters in its encoder",
    weights="sam-vit-base",
    settings={**_ADAPTERS, "model.checkpointing": True},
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
    settings=_ADAPTERS,
    cost=43.0,
    memory=8.0,
    least_patients=HANDFUL,
    needs_gpu=True,
)

_FINE_ADAPTED = replace(
    _ADAPTED,
    summary="SAM ViT-B with adapters in its encoder, and a path at full resolution",
    settings={**_ADAPTED.settings, "model.full_resolution": True, "model.cross_branch": False},
    sides=(),
    frames=_FINE.frames,
    cost=65.0,
    output_stride=1,
    least_patients=HANDFUL,
    if_still=_FINE.if_still,
    needs_gpu=True,
)

_NETWORKS = (
    _ADAPTED_ON_GPU,
    _ADAPTED,
    Candidate(
        summary="SAM ViT-B, its encoder frozen, with a convolutional branch",
        weights="sam-vit-base",
        settings={**_BRANCHES, "augment.skip_encoder": 0.3},
        sides=(224,),
        frames=2,
        cost=1.8,
        encoder_cost=12.8,
        least_steps=200,
        output_stride=4,
        least_patients=_BRANCH_PATIENTS,
    ),
    Candidate(
        summary="SAM ViT-B, its encoder frozen",
        weights="sam-vit-base",
        settings={**_FROZEN, "model.cross_branch": False},
        sides=(224,),
        frames=2,
        cost=1.1,
        encoder_cost=12.8,
        least_steps=100,
        output_stride=4,
    ),
    Candidate(
        summary="a small network of SAM's design",
        settings={**_INTACT, "model.variant": "tiny", "optimizer.lr_scale": _GENTLY},
        frames=2,
        cost=1.4,
        output_stride=4,
    ),
    _FINE_ADAPTED,
    _FINE,
    replace(
        _FINE,
        summary="a small network of SAM's design, with a path at full resolution",
        weights="",
        settings={**_INTACT, **_DETAIL, "model.variant": "tiny"},
        cost=3.9,
        encoder_cost=0.0,
    ),
)

CANDIDATES = tuple(replace(each, inspect="medvid_medivista_sam.choices:choose_settings") for each in _NETWORKS)
