"""Plugin entry point: registers MONAI's networks, losses and metrics. Imports neither torch nor MONAI."""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Candidate, Card, ClipSpec, LossSpec, MetricSpec, ModelSpec, Settings

MEDVID_PLUGIN_API = (2, 11)

_TASKS = ("segmentation",)

_TRAINING: Settings = {
    "optimizer.name": "adamw",
    "optimizer.lr": 2e-3,
    "optimizer.weight_decay": 0.05,
    "optimizer.decay": "weights",
    "schedule.name": "cosine",
    "schedule.unit": "step",
    "schedule.warmup": 0.05,
}
_TINY: Settings = {"clip.frames": 2, "clip.size": (32, 32), "optimizer.lr": 1e-2, "train.batch_size": 2}
_SMALL: Settings = {"clip.frames": 2, "clip.size": (96, 96), "train.epochs": 40, "train.batch_size": 4}

_LARGE_SIDES = (192, 224, 256, 320, 384)
_SMALL_SIDES = (96, 128, 160, 192, 224, 256)


@hookimpl
def medvid_models() -> list[ModelSpec]:
    """Register three baselines, each in three widths. The planner picks the widest that fits the time budget."""
    dynunet = _declare_model(
        "DynUNet",
        summary="MONAI's DynUNet, the network of nnU-Net, applied to each frame separately.",
        paper="Isensee et al., nnU-Net, Nature Methods 2021",
        tiny={"model.filters": (4, 8, 8)},
        candidates=(
            _declare_candidate("filters", (32, 64, 128, 256, 512, 512), cost=24.0, memory=2.5, is_large=True),
            _declare_candidate("filters", (16, 32, 64, 128, 256), cost=6.5, memory=1.2),
            _declare_candidate("filters", (8, 16, 32, 64, 128), cost=2.6, memory=0.6),
        ),
    )
    segresnet = _declare_model(
        "SegResNet",
        summary="MONAI's SegResNet, a residual encoder with a light decoder, applied to each frame separately.",
        paper="Myronenko, 3D MRI Brain Tumor Segmentation Using Autoencoder Regularization, BrainLes 2018",
        tiny={"model.blocks_down": (1, 1)},
        candidates=(
            _declare_candidate("init_filters", 32, cost=23.0, memory=3.0, is_large=True),
            _declare_candidate("init_filters", 16, cost=7.0, memory=1.5),
            _declare_candidate("init_filters", 8, cost=3.0, memory=0.8),
        ),
    )
    swinunetr = _declare_model(
        "SwinUNETR",
        summary="MONAI's SwinUNETR, a Swin Transformer with a U-Net's decoder, applied to each frame separately.",
        paper="Hatamizadeh et al., Swin UNETR, BrainLes 2021",
        tiny={"model.feature_size": 12, "model.depths": (1, 1, 1, 1)},
        candidates=(
            _declare_candidate("feature_size", 48, cost=40.0, memory=8.0, is_large=True),
            _declare_candidate("feature_size", 24, cost=17.0, memory=4.3),
            _declare_candidate("feature_size", 12, cost=9.5, memory=2.5),
        ),
    )
    return [dynunet, segresnet, swinunetr]


@hookimpl
def medvid_losses() -> list[LossSpec]:
    """Register MONAI's common segmentation losses."""
    return [
        _declare_loss("dice", "DiceLoss", "LossConfig"),
        _declare_loss("dice-ce", "DiceCELoss", "LossConfig"),
        _declare_loss("dice-focal", "DiceFocalLoss", "FocalConfig"),
        _declare_loss("focal", "FocalLoss", "FocalConfig"),
        _declare_loss("generalized-dice", "GeneralizedDiceLoss", "GeneralizedDiceConfig"),
        _declare_loss("tversky", "TverskyLoss", "TverskyConfig"),
    ]


@hookimpl
def medvid_metrics() -> list[MetricSpec]:
    """Register MONAI's common segmentation metrics."""
    return [
        _declare_metric("dice", "MONAI's Dice, on frames that contain the class."),
        _declare_metric("iou", "MONAI's intersection over union, on frames that contain the class."),
        _declare_metric("surface-dice", "MONAI's normalised surface Dice, with a tolerance of 2 pixels."),
        _declare_metric("hausdorff", "MONAI's Hausdorff distance, in mm.", higher_is_better=False),
        _declare_metric("hd95", "MONAI's 95th percentile Hausdorff distance, in mm.", higher_is_better=False),
        _declare_metric("assd", "MONAI's average symmetric surface distance, in mm.", higher_is_better=False),
    ]


def _declare_model(
    class_name: str, summary: str, paper: str, tiny: Settings, candidates: tuple[Candidate, ...]
) -> ModelSpec:
    name = class_name.lower()
    narrowest = candidates[-1]
    return ModelSpec(
        name=f"monai-{name}",
        tasks=_TASKS,
        build=f"medvid_monai.network:build_{name}",
        config=f"medvid_monai.config:{class_name}Config",
        clip=ClipSpec(frames=1),
        streaming=True,
        recipe={**_TRAINING, "loss": "monai-dice-ce", "train.epochs": 100},
        presets={"tiny": {**_TINY, **tiny}, "small": {**_SMALL, **narrowest.settings}},
        candidates=candidates,
        card=Card(summary=summary, paper=paper, upstream=f"MONAI, monai.networks.nets.{class_name}"),
    )


def _declare_candidate(key: str, width: object, cost: float, memory: float, is_large: bool = False) -> Candidate:
    return Candidate(
        summary=f"random weights, with {key}={width}",
        settings={**_TRAINING, f"model.{key}": width},
        sides=_LARGE_SIDES if is_large else _SMALL_SIDES,
        frames=1,
        cost=cost,
        memory=memory,
        least_steps=5000 if is_large else 1000,
    )


def _declare_loss(name: str, class_name: str, config: str) -> LossSpec:
    return LossSpec(
        name=f"monai-{name}",
        tasks=_TASKS,
        build=f"medvid_monai.losses:build_{name.replace('-', '_')}",
        config=f"medvid_monai.config:{config}",
        card=Card(summary=f"MONAI's {class_name}, with each annotated frame as an image."),
    )


def _declare_metric(name: str, summary: str, higher_is_better: bool = True) -> MetricSpec:
    return MetricSpec(
        name=f"monai-{name}",
        tasks=_TASKS,
        build=f"medvid_monai.metrics:build_{name.replace('-', '_')}",
        higher_is_better=higher_is_better,
        card=Card(summary=summary),
    )
