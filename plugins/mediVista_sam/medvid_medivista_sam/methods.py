"""The training protocols of the two MediViSTA papers, selected with ``train.method``.

Each `PublishedMethod` has the paper's settings and network, a cheaper configuration for short runs, and the known
deviations from the paper (``departures``). A deviation is reported only if the run has the settings that it maps to;
``{}`` means always. This module does not import torch.
"""

from dataclasses import replace

from medvid_core.specs import Candidate, PublishedMethod, Settings

_COMMON_SETTINGS: Settings = {
    "loss": "cross-entropy",
    "metrics": ("dice", "hausdorff", "asd", "temporal-consistency", "auto"),
    "augment.rotation_deg": 15.0,
    "augment.translate": 0.05,
    "augment.scale": 0.15,
    "augment.brightness": 0.3,
    "augment.contrast": 0.3,
}

_FIRST_PAPER_NETWORK = Candidate(
    summary="the network of the first paper, on SAM ViT-H",
    weights="sam-vit-huge",
    settings={"model.checkpointing": True},
    cost=400.0,
    memory=6.0,
    least_steps=2000,
)

_SECOND_PAPER_NETWORK = Candidate(
    summary="the network of the second paper, on SAM ViT-B",
    weights="sam-vit-base",
    settings={"model.checkpointing": True},
    cost=70.0,
    memory=4.0,
    least_steps=2000,
)

_SHORT_RUN_SETTINGS: Settings = {
    "model.start": "quick",
    "loss": "dice-ce",
    "optimizer.name": "muon",
    "optimizer.weight_decay": 0.05,
    "optimizer.decay": "weights",
    "optimizer.clip_norm": 1.0,
    "schedule.name": "cosine",
    "schedule.warmup": 0.05,
    "schedule.warmup_steps": 0,
}

_FIRST_PAPER_SHORT_RUN = Candidate(
    summary="the network of the first paper, on SAM ViT-B",
    weights="sam-vit-base",
    settings={
        **_SHORT_RUN_SETTINGS,
        "model.variant": "vit_b",
        "optimizer.lr": 1e-2,
        # This learning rate suits the narrow convolutions. Wider layers need lower ones.
        "optimizer.lr_scale": {
            "image_encoder.blocks": 0.01,
            "image_encoder.stem.levels.4": 0.1,
            "image_encoder.out_conv": 0.2,
            "mask_decoder.transformer": 0.03,
        },
        "train.batch_size": 4,
    },
    sides=(64, 96, 128),
    frames=2,
    cost=45.0,
    memory=8.0,
    least_steps=1000,
    output_stride=2,
)

_SECOND_PAPER_SHORT_RUN = replace(
    _SECOND_PAPER_NETWORK,
    settings={
        **_SHORT_RUN_SETTINGS,
        "optimizer.lr": 6e-3,
        "optimizer.lr_scale": {
            "image_encoder": 0.02,
            "image_encoder.factors": 0.3,
            "image_encoder.blocks.*.cores.*": 0.3,
            "mask_decoder.transformer": 0.1,
        },
    },
    sides=(128, 192, 256),
    frames=2,
    cost=50.0,
    memory=12.0,
    least_steps=1000,
)

_PAPER_UNAVAILABLE_NOTE = (
    "the paper's text could not be read, so the method is that of its authors' code and configuration"
)
_AUGMENTATION_NOTE = (
    "the augmentation is not published in full, so the method rotates, shifts, zooms and brightens clips"
)
_MISSED_STRUCTURE_NOTE = (
    "how its distance metrics treat a missed structure is not known: here it counts as the image's diagonal"
)

METHODS = (
    PublishedMethod(
        name="paper",
        source="MediViSTA's first paper",
        settings={
            **_COMMON_SETTINGS,
            "model.wiring": "paper",
            "model.variant": "vit_h",
            "clip.frames": 32,
            "clip.size": (128, 128),
            "optimizer.name": "madgrad",
            "optimizer.lr": 1e-4,
            "optimizer.weight_decay": 0.0,
            "schedule.name": "constant",
            "train.trainable": "figure",
            "train.epochs": 1000,
            "train.batch_size": 5,
        },
        network=_FIRST_PAPER_NETWORK,
        short=_FIRST_PAPER_SHORT_RUN,
        departures={
            _PAPER_UNAVAILABLE_NOTE: {},
            "the blocks are stacked as in its figure, whereas its code uses only the last": {"model.wiring": "paper"},
            "the steps of its decay are not published, so the method has a constant learning rate": {},
            _AUGMENTATION_NOTE: {},
            _MISSED_STRUCTURE_NOTE: {},
        },
    ),
    PublishedMethod(
        name="fusion",
        source="MediViSTA's second paper",
        settings={
            **_COMMON_SETTINGS,
            "model.wiring": "fusion",
            "model.variant": "vit_b",
            "model.low_rank": 32,
            "clip.frames": 10,
            "clip.size": (256, 256),
            "optimizer.name": "adamw",
            "optimizer.lr": 8e-4,
            "optimizer.weight_decay": 0.1,
            "schedule.name": "poly",
            "schedule.power": 7.0,
            "schedule.final_lr": 0.0,
            "schedule.warmup_steps": 250,
            "train.trainable": "adapters",
            "train.epochs": 400,
            "train.batch_size": 2,
            "train.precision": "fp16",
        },
        network=_SECOND_PAPER_NETWORK,
        short=_SECOND_PAPER_SHORT_RUN,
        departures={
            _PAPER_UNAVAILABLE_NOTE: {},
            "the block that fuses a frame with its wavelet detail is not published, and is our own design": {
                "model.wiring": "fusion",
                "model.cross_branch": True,
            },
            "the attention over time is scaled and normalised as usual, which its code omits": {"model.temporal": True},
            "training goes on to the end of the schedule, whereas its code stops after three quarters": {
                "train.patience": 0
            },
            _AUGMENTATION_NOTE: {},
            _MISSED_STRUCTURE_NOTE: {},
        },
    ),
)
