"""The training settings of Vivim's paper, its released code and its ovarian extension. Imports no torch.

``train.method`` selects one of `METHODS`. Each has a ``short`` configuration for small time budgets, and lists the
``departures`` of this implementation from its source. Where these are a mapping, a departure is reported only if the
run has the settings that it maps to; ``{}`` means always.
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

# The "full" preset. The loss supervises only the centre frame of a clip, so only that frame's prediction is used.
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

# The ovarian extension, without its fan crop and its limit on the number of clips, which METHODS adds.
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
"""The last two encoder levels and their decoder inputs. They do not learn at the rate that suits the narrow layers."""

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
"""Neighbouring frames are very similar, so a fixed budget is better spent on more steps than on longer clips."""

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
            "clip.max_numerosity": 3,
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
