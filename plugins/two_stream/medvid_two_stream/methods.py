"""The preprocessing and training settings of the two-stream paper, for ``train.method=paper``. Imports no torch."""

from dataclasses import replace

from medvid_core.specs import Candidate, PublishedMethod, Settings
from medvid_standard.pretrained import RESNET50
from medvid_two_stream.preprocess.config import BACKGROUND
from medvid_two_stream.pretrained import DETECTOR, KINETICS, POSE, RAFT

RECIPE: Settings = {
    "preprocess": "gait",
    "loss": "two-stream",
    "metrics": ("accuracy", "f1", "auroc", "balanced-accuracy", "precision", "recall"),
    "optimizer.name": "adam",
    "optimizer.lr": 1e-4,
    "optimizer.weight_decay": 0.0,
    "schedule.name": "constant",
    "augment.horizontal_flip": 0.5,
    "train.epochs": 50,
    "train.batch_size": 8,
}

ORIGINAL: Settings = {
    "model.compat": True,
    "clip.mean": (0.0, 0.0, 0.0),
    "clip.std": (1.0, 1.0, 1.0),
    "train.batch_size": 3,
}
"""The preset that reproduces the original's numbers: its computations, and images in [0, 1] without normalisation."""

_PUBLISHED_NETWORK = Candidate(
    summary="a slow 3D ResNet-50 for each input",
    weights=KINETICS.name,
    cost=32.0,
    memory=3.2,
    least_steps=2000,
)

_SHORT_CANDIDATE = replace(
    _PUBLISHED_NETWORK,
    settings={
        "preprocess.size": 128,  # the flow of smaller frames blurs the limbs
        "augment.translate": 0.05,
        "augment.scale": 0.1,
        "optimizer.name": "muon",
        "optimizer.lr": 2e-3,
        "optimizer.weight_decay": 0.01,
        "optimizer.decay": "weights",
        "schedule.name": "cosine",
        "schedule.warmup": 0.05,
        "train.batch_size": 12,
        "train.patience": 0,
    },
    sides=(64, 96, 128),
    frames=5,
    least_steps=600,
)
"""The same network with smaller clips and faster training settings, for a short time budget."""

METHODS = (
    PublishedMethod(
        name="paper",
        source="the two-stream paper",
        settings={
            **RECIPE,
            **ORIGINAL,
            "model.trunk": "slow_r50",
            "model.inputs": ("masked-rgb", "flow"),
            "model.fusion": "separate",
            "preprocess.person": DETECTOR.name,
            "preprocess.score": 0.9,
            "preprocess.who": "shorter",
            "preprocess.mask": POSE.name,
            "preprocess.flow": RAFT.name,
            "preprocess.size": 224,
            "preprocess.rate": 16.0,
            "clip.frames": 17,
            "clip.size": (224, 224),
            "train.patience": 5,
            "metrics": ("accuracy", "f1", "auroc", "precision", "recall"),
        },
        network=_PUBLISHED_NETWORK,
        short=_SHORT_CANDIDATE,
        parts={"preprocess.person": DETECTOR, "preprocess.mask": POSE, "preprocess.flow": RAFT},
        substitutes={
            "weights": RESNET50.name,
            "preprocess.person": BACKGROUND,
            "preprocess.mask": BACKGROUND,
            "preprocess.flow": "dis",
        },
        departures={
            "its detector is torchvision's Faster R-CNN, and not that of detectron2": {
                "preprocess.person": DETECTOR.name
            },
            "frames are taken at an even rate, and the flow is scaled to match": {"preprocess.name": "gait"},
            "the crop around the person is steadied, and frames without a detection are kept": {
                "preprocess.name": "gait"
            },
            "validation judges the whole network and not its RGB stream, and scored clips are not mirrored": {},
            "a video gets one prediction, the mean of its clips, whereas the paper scores each clip": {},
        },
    ),
)
