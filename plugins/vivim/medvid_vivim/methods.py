"""The training settings of Vivim's paper, its released code and its ovarian extension. Imports no torch.

The *ovarian extension* is a version of the released code for several classes. The setting ``train.method`` selects one
of `METHODS`, which stand at the end of this file. Each is a `PublishedMethod` with:

- ``settings``: `RECIPE`, overridden by the settings of that source;
- ``network``: the published network with its cost, from which medvid estimates whether the time budget suffices;
- ``short``: the configuration for a time budget that does not;
- ``departures``: sentences on how this implementation differs from the source. In a tuple, all are reported. In a
  mapping, a sentence is reported only if the training has the settings that it maps to; ``{}`` means always.
"""

from dataclasses import replace

from medvid_core.specs import Candidate, PublishedMethod, Settings
from medvid_vivim.learning_rates import PUBLISHED_FINAL_LR, PUBLISHED_LR, SHORT_RUN_LR, WIDE_LAYERS_LR_SCALE

RECIPE: Settings = {
    "loss": "structure",
    "metrics": ("dice", "jaccard", "precision", "recall", "specificity", "f-measure", "mae"),
    "optimizer.name": "adam",
    "optimizer.lr": PUBLISHED_LR,
    "optimizer.weight_decay": 0.0,
    "schedule.name": "cosine",
    "schedule.unit": "epoch",
    "schedule.final_lr": PUBLISHED_FINAL_LR,
    "train.epochs": 200,
    "clip.sampling": "dense",
    "augment.horizontal_flip": 0.5,
    "augment.vertical_flip": 0.5,
    "augment.brightness": 0.5,
    "augment.contrast": 0.5,
    "train.batch_size": 8,
}
"""Vivim's default training settings, which presets and methods override."""

# The preset ``full``: the published size.
# The loss supervises only the centre frame of a clip, so only that frame's prediction is used.
FULL: Settings = {"model.variant": "mit_b3", "clip.frames": 5, "clip.size": (256, 256), "clip.blend": "centre"}

# The released code: 200 epochs of the recipe, colour jitter sampled for each frame separately, evaluation at 256x256.
_RELEASED_SETTINGS: Settings = {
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

# The paper: its edge branch, fewer epochs, smaller batches, and the metrics of its tables.
_PAPER_SETTINGS: Settings = {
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

# The ovarian extension. Its entry in `METHODS` adds the settings of colour, flips, cropping and precision.
_OVARIAN_SETTINGS: Settings = {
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


PUBLISHED_NETWORK = Candidate(
    summary="Vivim on SegFormer, its published encoder",
    weights="segformer-b3",
    sides=(96, 128, 160, 192, 224, 256),  # the frame sizes that it can work on
    frames=5,
    cost=16.0,  # CPU seconds of a training step, per million input pixels
    memory=7.0,  # gigabytes of activations, per million input pixels
    least_steps=2000,  # the optimiser steps that it needs
    output_stride=4,
)

# -- Configurations for small time budgets

_WIDE_LAYERS = (
    "*.block.[23].*",
    "*.patch_embeddings.[23].*",
    "encoder.stages.[23].*",
    "*.linear_c.[23].*",
    "*.linear_fuse.*",
)
"""Name patterns of the layers with the most channels: the last two encoder levels and their decoder inputs.

They get a learning rate of their own, because they do not learn at the rate that suits the narrow layers.
"""

_SHORT_RUN_SETTINGS: Settings = {
    "model.start": "quick",
    "augment.rotation_deg": 15.0,
    "augment.scale": 0.15,
    "augment.translate": 0.05,
    "optimizer.name": "muon",
    "optimizer.lr": SHORT_RUN_LR,
    "optimizer.lr_scale": dict.fromkeys(_WIDE_LAYERS, WIDE_LAYERS_LR_SCALE),
    "optimizer.weight_decay": 0.05,
    "optimizer.decay": "weights",
    "optimizer.clip_norm": 1.0,
    "schedule.unit": "step",
    "schedule.warmup": 0.05,
}

_SHORT_CANDIDATE = replace(PUBLISHED_NETWORK, settings=_SHORT_RUN_SETTINGS, frames=3, least_steps=400)

_ALL_FRAMES_SETTINGS: Settings = {"loss.frames": "all", "clip.blend": "mean", "clip.sampling": "random"}
"""Supervising all frames of a clip costs no extra time, and evaluation then needs no separate window per frame."""

_SHORT_ALL_FRAMES_CANDIDATE = replace(
    _SHORT_CANDIDATE, settings={**_SHORT_RUN_SETTINGS, **_ALL_FRAMES_SETTINGS}, frames=2
)
"""Its clips have only two frames: neighbouring frames are very similar, so more steps help more than longer clips."""

# -- The methods

_EMPTY_FRAMES_DEPARTURE = "a frame scores 1, and not 0, if both its prediction and its annotation are empty"

METHODS = (
    PublishedMethod(
        name="paper",
        source="Vivim's paper",
        settings={**RECIPE, **_PAPER_SETTINGS},
        network=PUBLISHED_NETWORK,
        short=_SHORT_ALL_FRAMES_CANDIDATE,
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
        settings={**RECIPE, **_RELEASED_SETTINGS},
        network=PUBLISHED_NETWORK,
        short=_SHORT_ALL_FRAMES_CANDIDATE,
        departures=(
            "the checkpoint is never chosen on the test set",
            "masks get no noise, and keep their sharp borders when they are resized",
            _EMPTY_FRAMES_DEPARTURE,
        ),
    ),
    PublishedMethod(
        name="ovarian",
        source="Vivim's ovarian extension",
        settings={
            **RECIPE,
            **_OVARIAN_SETTINGS,
            "augment.vertical_flip": 0.0,
            "augment.brightness": 0.3,
            "augment.contrast": 0.3,
            "clip.fan_crop": "auto",
            "clip.max_numerosity": 3,  # limits the number of clips
            "train.precision": "fp16",
        },
        network=PUBLISHED_NETWORK,
        short=_SHORT_CANDIDATE,
        departures={
            "a video without a fan.png is cropped to its estimated fan": {"clip.fan_crop": "auto"},
            "short videos and the last clip of a video are kept, and any limit of clips holds for each patient": {},
            "any flip, rotation and crop is the same for all frames of a clip": {},
            "colour augmentation is the same for all frames of a clip": {"augment.colour_per_frame": False},
            "validation clips are not augmented, and are scored as masks, not as class numbers": {},
            _EMPTY_FRAMES_DEPARTURE: {},
        },
    ),
)
