"""The plugin's entry point: it registers the Vivim model and the structure loss. Imports no torch."""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, ClipSpec, Head, LossSpec, ModelSpec
from medvid_vivim.learning_rates import SHORT_RUN_LR, TINY_PRESET_LR

MEDVID_PLUGIN_API = (2, 11)

_PAPER = "Yang et al., Vivim: a Video Vision Mamba for Medical Video Segmentation, IEEE TCSVT 2025"

_TINY_PRESET = {
    "model.depths": (1, 1, 1, 1),
    "model.widths": (4, 4, 8, 8),
    "model.heads": (1, 1, 2, 2),
    "model.decoder_width": 8,
    "model.mamba_depths": (1, 1, 1, 1),
    "model.state_size": 2,
    "clip.frames": 3,
    "clip.size": (32, 32),
    "optimizer.lr": TINY_PRESET_LR,
    "train.batch_size": 2,
    "loss.frames": "all",
}

_SMALL_PRESET = {
    "model.depths": (1, 1, 1, 1),
    "model.widths": (16, 32, 64, 96),
    "model.heads": (1, 2, 4, 6),
    "model.decoder_width": 64,
    "model.mamba_depths": (1, 1, 1, 1),
    "model.details": 8,
    "clip.frames": 8,
    "clip.stride": 2,
    "clip.size": (96, 96),
    "clip.sampling": "random",
    "clip.per_case": 2,
    "augment.horizontal_flip": 0.0,
    "augment.vertical_flip": 0.0,
    "augment.rotation_deg": 10.0,
    "augment.scale": 0.1,
    "optimizer.lr": SHORT_RUN_LR,
    "schedule.unit": "step",
    "train.epochs": 8,
    "train.batch_size": 2,
    "train.evaluate_every": 2,
    "loss": "dice-ce",
    "loss.structure.frames": "all",
}

# The tuples below hold patterns of parameter names, for the choices of train.trainable.
_DECODER_LAYERS = (
    "encoder.narrow.",
    "encoder.details.",
    "decoder.",
    "details.",
    "outlines.",
    "out.",
    "edgeocr_cls_head.",
    "temporal_stage.",
)

# With its first two levels and its depthwise convolutions frozen, a ConvNeXt trains twice as fast on a CPU.
_TRAINED_CONVNEXT_LAYERS = tuple(
    f"encoder.net.stages.[23].*{suffix}" for suffix in ("downsample.*", "norm.*", "mlp.*", "gamma")
)
_NEW_LAYERS = ("stages.", "maxima.", "statistics.", "motion.", "encoder.finest.", *_DECODER_LAYERS)

_EDGE_BRANCH = Head(
    name="edge branch",
    output="edge",
    trained_by=tuple(
        {"loss": "structure", "loss.edge": form, "model.edge_head": form} for form in ("paper", "released")
    ),
    without={"model.edge": False},
)


@hookimpl
def medvid_models() -> list[ModelSpec]:
    """Register Vivim."""
    from medvid_standard.pretrained import FOR_PYRAMID, IMPORT_TIMM
    from medvid_vivim.candidates import CANDIDATES
    from medvid_vivim.methods import FULL, METHODS, RECIPE
    from medvid_vivim.tables import TABLES
    from medvid_vivim.weights import WEIGHTS

    return [
        ModelSpec(
            name="vivim",
            tasks=("segmentation",),
            build="medvid_vivim.network:build",
            config="medvid_vivim.config:VivimConfig",
            presets={"tiny": _TINY_PRESET, "small": _SMALL_PRESET, "full": FULL},
            methods=METHODS,
            candidates=CANDIDATES,
            clip=ClipSpec(frames=5, size=(256, 256)),
            recipe=RECIPE,
            importers={
                "upstream": "medvid_vivim.importer:import_upstream",
                "segformer": "medvid_vivim.importer:import_segformer",
                "timm": IMPORT_TIMM,
            },
            recognises=FOR_PYRAMID,
            inherits_clips=False,
            upstream_config="medvid_vivim.upstream:from_upstream",
            trainable={
                "decoder": _DECODER_LAYERS,
                "temporal": ("encoder.stages.", "stages.", *_DECODER_LAYERS),
                "convnext": (*_TRAINED_CONVNEXT_LAYERS, *_NEW_LAYERS),
            },
            heads=(_EDGE_BRANCH,),
            # These may get no gradient: a loaded edge branch may stay untrained, and the temporal stage trains last.
            unused_parameters=("edgeocr_cls_head.*", "temporal_stage.*"),
            capturable=True,
            streaming=True,
            tables=TABLES,
            variant="medvid_vivim.upstream:describe_variant",
            shard_units=(
                "SegformerLayer",
                "MambaLayer",
                "BasicBlock",
                "Bottleneck",
                "ConvNeXtBlock",
                "Block",
                "EvaBlock",
            ),
            card=Card(
                summary=(
                    "Masks of every frame, with Mamba layers over time. The published network has them in each level "
                    "of a SegFormer. Plans use medvid's variant: a U-Net on a ResNet or, for lesions, a ConvNeXt, with "
                    "light Mamba layers."
                ),
                paper=_PAPER,
                upstream="https://github.com/scott-yjyang/Vivim",
                code_license="Apache-2.0 (written anew from a description; the original's code is CC BY-NC 4.0)",
                weights_license=(
                    "none included. Weights trained with the original fall under its CC BY-NC 4.0; NVIDIA's SegFormer "
                    "weights have terms of their own, for non-commercial use"
                ),
                weights=WEIGHTS,
                reproduced=(
                    "for the published network only, the outputs and gradients of the original code for the same "
                    "weights, up to float32 rounding. The paper's scores are not reproduced, because its trained "
                    "weights and the loaders of two of its data sets are not published"
                ),
            ),
        )
    ]


@hookimpl
def medvid_losses() -> list[LossSpec]:
    """Register the structure loss, which optionally includes the terms of the edge branch."""
    return [
        LossSpec(
            name="structure",
            tasks=("segmentation",),
            build="medvid_vivim.losses:build_structure",
            config="medvid_vivim.config:StructureLossConfig",
            capturable=True,
            card=Card(
                summary=(
                    "Cross-entropy plus boundary-weighted intersection over union, on the middle frame of a clip or on "
                    "all; with loss.edge also the terms of Vivim's edge branch."
                ),
                paper="Wei et al., F3Net, AAAI 2020; as computed by Vivim",
                code_license="Apache-2.0",
            ),
        )
    ]
