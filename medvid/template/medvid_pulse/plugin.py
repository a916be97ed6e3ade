"""What this plugin offers. medvid finds this module through the entry point in ``pyproject.toml``.

Code is named as ``"module:attribute"`` and imported when it is needed, so this module must not import torch.
"""

from medvid_core import Card, DatasetSpec, LossSpec, MetricSpec, ModelSpec, hookimpl
from medvid_core.specs import Candidate

MEDVID_PLUGIN_API = (2, 3)


@hookimpl
def medvid_models() -> list[ModelSpec]:
    return [
        ModelSpec(
            name="pulse",
            tasks=("segmentation",),
            build="medvid_pulse.network:build",
            config="medvid_pulse.config:NetworkConfig",
            card=Card(summary="Three convolutions over space and time."),
            # The rest is optional. The recipe holds default settings, and a preset overrides some of them.
            presets={
                "tiny": {"model.width": 8, "clip.frames": 3, "clip.size": (32, 32), "train.batch_size": 2},
                "small": {"clip.frames": 4, "clip.size": (64, 64), "train.epochs": 20, "train.batch_size": 4},
            },
            recipe={
                "dataset": "pulse-discs",
                "loss": "pulse-focal",
                "metrics": ("dice", "pulse-area"),
                "optimizer.lr": 1e-2,
            },
            # With --data, the plan takes the first of these networks that the time budget pays for.
            candidates=(
                Candidate(summary="32 feature maps", settings={"model.width": 32}, frames=4, cost=5.0),
                Candidate(summary="16 feature maps", settings={"model.width": 16}, frames=4, cost=2.0, sides=(64, 128)),
            ),
        )
    ]


@hookimpl
def medvid_datasets() -> list[DatasetSpec]:
    return [
        DatasetSpec(
            name="pulse-discs",
            tasks=("segmentation",),
            index="medvid_pulse.datasets:list_cases",
            config="medvid_pulse.config:DiscsConfig",
            card=Card(summary="Discs that grow and shrink in noise, generated on the fly."),
        )
    ]


@hookimpl
def medvid_losses() -> list[LossSpec]:
    return [
        LossSpec(
            name="pulse-focal",
            tasks=("segmentation",),
            build="medvid_pulse.losses:build",
            config="medvid_pulse.config:FocalConfig",
            card=Card(summary="Focal loss, for small objects."),
        )
    ]


@hookimpl
def medvid_metrics() -> list[MetricSpec]:
    return [
        MetricSpec(
            name="pulse-area",
            tasks=("segmentation",),
            build="medvid_pulse.metrics:AreaError",
            higher_is_better=False,
            card=Card(summary="Difference of areas, in percent of the frame."),
        )
    ]
