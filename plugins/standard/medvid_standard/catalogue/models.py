"""The models of this distribution."""

from dataclasses import replace

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import ClipSpec, ModelSpec, Settings
from medvid_standard.catalogue.common import DENSE_TASKS, make_card


@hookimpl
def medvid_models() -> list[ModelSpec]:
    """The baselines that video models must beat, for masks and for points."""
    unet = _make_unet_spec()
    return [
        unet,
        replace(
            unet,
            name="unet-points",
            tasks=("points",),
            build="medvid_standard.unet.unet:build_points",
            implies=f"{__name__}:_imply_landmarks",
            recipe={"loss": "by-task", "metrics": ("auto",), "dataset": "echo-landmarks", "train.epochs": 100},
            card=replace(
                unet.card,
                summary="The same U-Net with maps that locate points: landmarks, joints, the ends of a line.",
                paper="Sun et al., Integral Human Pose Regression, ECCV 2018 (from maps to points)",
            ),
        ),
    ]


def _imply_landmarks(settings: Settings) -> Settings:
    """Make the data set ``annotations`` read its points as landmarks, which this model predicts."""
    return {"dataset.landmarks": True} if settings.get("dataset.name") == "annotations" else {}


def _make_unet_spec() -> ModelSpec:
    from medvid_standard.pretrained import FOR_PYRAMID, IMPORT_TIMM
    from medvid_standard.unet.candidates import CANDIDATES, WEIGHTS

    return ModelSpec(
        name="unet",
        tasks=DENSE_TASKS,
        build="medvid_standard.unet.unet:build",
        config="medvid_standard.unet.config:UNetConfig",
        clip=ClipSpec(frames=5, size=(256, 256), multiple=16),
        candidates=CANDIDATES,
        importers={"timm": IMPORT_TIMM},
        recognises=FOR_PYRAMID,
        inherits_clips=False,
        streaming=True,
        shard_units=("ResidualUnit", "BasicBlock", "Bottleneck", "Block", "EvaBlock"),
        capturable=True,
        presets={
            "tiny": {"model.channels": (4, 8), "clip.frames": 3, "clip.size": (32, 32), "train.batch_size": 2},
            "small": {
                "model.channels": (16, 32, 64, 128),
                "clip.frames": 4,
                "clip.size": (96, 96),
                "optimizer.lr": 2e-3,
                "train.epochs": 20,
                "train.batch_size": 4,
            },
            "full": {},
        },
        recipe={
            "loss": "dice-ce",
            "metrics": ("dice", "jaccard", "precision", "recall", "specificity", "f-measure", "mae"),
            "train.epochs": 100,
        },
        card=make_card(
            summary="U-Net applied to each frame separately: a baseline that sees no other frames.",
            paper="Ronneberger et al., MICCAI 2015; residual units as in Kerfoot et al., STACOM 2018",
            upstream="MONAI, monai.networks.nets.UNet",
            weights=WEIGHTS,
        ),
    )
