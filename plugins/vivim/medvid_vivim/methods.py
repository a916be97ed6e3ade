"""How Vivim's paper, its released code and its ovarian extension train the network. Imports no torch."""

from dataclasses import replace

from medvid_core.specs import Candidate, PublishedMethod, Settings

RECIPE: Settings = {
    "loss": "structure",
    "metrics": ("dice", "jaccard", "precision", "recall", "specificity", "f-measure", "mae"),
    "optimizer.name": "adam",
    "optimizer.lr": 1e-4,
    "optimizer.weight_decay": 0.0,
    "schedule.name": "cosine",
    "schedule.unit": "epoch",
    "schedule.final_lr": 1e-6,
    "train.epochs": 200,
    "clip.sampling": "dense",
    "augment.horizontal_flip": 0.5,
    "augment.vertical_flip": 0.5,
    "augment.brightness": 0.5,
    "augment.contrast": 0.5,
    "train.batch_size": 8,
}

# the loss trains only the centre frame of a clip, so only that frame is used
FULL: Settings = {"model.variant": "mit_b3", "clip.frames": 5, "clip.size": (256, 256), "clip.blend": "centre"}

# as the original's code trains: 200 epochs of the recipe, colours drawn for every frame separately, scored at 256x256
_AS_RELEASED: Settings = {
    **FULL,
    "augment.saturation": 1.0,
    "augment.sharpness": 2.0,
    "augment.colour_per_frame": True,
    "train.evaluate_every": 5,
    "evaluate.at": "model",
    "metrics": (
        *("threshold-mean-dice", "threshold-mean-jaccard", "threshold-mean-precision", "threshold-mean-recall"),
        *("threshold-mean-specificity", "s-measure", "e-measure", "stretched-mae", "dice", "jaccard"),
    ),
}

# as the paper says: its edge branch, shorter, smaller batches, and the measures of its tables
_AS_IN_THE_PAPER: Settings = {
    **FULL,
    "model.edge": True,
    "model.edge_head": "paper",
    "loss.edge": "paper",
    "train.epochs": 100,
    "train.batch_size": 4,
    "metrics": (
        *("dice", "jaccard", "precision", "recall", "threshold-max-dice", "threshold-max-specificity"),
        *("threshold-max-jaccard", "s-measure", "e-measure", "stretched-mae"),
    ),
}

# as the ovarian extension trains, but without its crop and its limit of clips
_OVARIAN: Settings = {
    **FULL,
    "model.mamba_drop_path": 0.2,
    "model.mamba_drop_path_by": "stage",
    "model.map_dropout": 0.15,
    "model.decoder_dropout": 0.19,
    "model.channel_dropout": 0.3,
    "loss": "focal-tversky",
    "metrics": ("dice-present", "jaccard-present", "precision-present", "recall-present", "dice", "jaccard"),
    "optimizer.name": "adamw",
    "optimizer.weight_decay": 1e-2,
    "train.epochs": 100,
    "train.batch_size": 3,
    "clip.sampling": "all",
    "clip.blend": "mean",  # every frame of a clip is supervised
    "augment.preset": "medium",
}


NETWORK = Candidate(
    summary="Vivim on SegFormer, its published encoder",
    weights="segformer-b3",
    sides=(96, 128, 160, 192, 224, 256),
    frames=5,
    cost=16.0,
    memory=7.0,
    least_steps=2000,
    output_stride=4,
)

_WIDE_LAYERS = (
    "*.block.[23].*",
    "*.patch_embeddings.[23].*",
    "encoder.stages.[23].*",
    "*.linear_c.[23].*",
    "*.linear_fuse.*",
)
"""The last two stages and their way into the decoder. At the rate that suits the narrow layers, they learn nothing."""

_SHORT_RUN: Settings = {
    "model.start": "quick",
    "augment.rotation_deg": 15.0,
    "augment.scale": 0.15,
    "augment.translate": 0.05,
    "optimizer.name": "muon",
    "optimizer.lr": 2e-3,
    "optimizer.lr_scale": dict.fromkeys(_WIDE_LAYERS, 0.1),
    "optimizer.weight_decay": 0.05,
    "optimizer.decay": "weights",
    "optimizer.clip_norm": 1.0,
    "schedule.unit": "step",
    "schedule.warmup": 0.05,
}

_SHORT = replace(NETWORK, settings=_SHORT_RUN, frames=3, least_steps=400)

_ON_ALL_FRAMES: Settings = {"loss.frames": "all", "clip.blend": "mean", "clip.sampling": "random"}
"""A step learns from all its frames at no further cost, and scoring needs no window for each frame."""

_SHORT_ON_ALL_FRAMES = replace(_SHORT, settings={**_SHORT_RUN, **_ON_ALL_FRAMES}, frames=2)
"""Neighbouring frames are much alike, so more steps teach more than longer clips do."""

_EMPTY_FRAMES = "a frame scores 1, and not 0, if both its prediction and its annotation are empty"

METHODS = (
    PublishedMethod(
        name="paper",
        source="Vivim's paper",
        settings={**RECIPE, **_AS_IN_THE_PAPER},
        network=NETWORK,
        short=_SHORT_ON_ALL_FRAMES,
        departures={
            "the boundary loss lacks its affine term, until loss.regressor names the file of InverseForm's regressor": {
                "loss.edge": "paper",
                "loss.regressor": None,
            },
            "the scan is computed as in the released code": {},
            "the structure loss is computed as in the released code": {"loss.form": "released"},
            "the paper names no augmentation and no supervised frames, so the method takes its mirroring, brightness, "
            "contrast and centre frame from the released code": {},
        },
    ),
    PublishedMethod(
        name="released",
        source="Vivim's released code",
        settings={**RECIPE, **_AS_RELEASED},
        network=NETWORK,
        short=_SHORT_ON_ALL_FRAMES,
        departures=(
            "the checkpoint is never chosen on the test set",
            "masks get no noise, and keep their sharp borders when they are resized",
            _EMPTY_FRAMES,
        ),
    ),
    PublishedMethod(
        name="ovarian",
        source="Vivim's ovarian extension",
        settings={
            **RECIPE,
            **_OVARIAN,
            "augment.vertical_flip": 0.0,
            "augment.brightness": 0.3,
            "augment.contrast": 0.3,
            "clip.fan_crop": "auto",
            "clip.max_numerosity": 3,
            "train.precision": "fp16",
        },
        network=NETWORK,
        short=_SHORT,
        departures={
            "a video without a fan.png is cropped to its estimated fan": {"clip.fan_crop": "auto"},
            "short videos and the last clip of a video are kept, and any limit of clips holds for each patient": {},
            "any mirroring, turning and cropping is the same for all frames of a clip": {},
            "so are changes of colour": {"augment.colour_per_frame": False},
            "validation clips are not augmented, and are scored as masks, not as class numbers": {},
            _EMPTY_FRAMES: {},
        },
    ),
)
