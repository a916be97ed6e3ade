"""Plugin entry point: registers MediViSTA-SAM, SAM 2 and SAM 3 with their recipes, presets and pretrained weights.

The training settings come first: a *recipe* holds a model's defaults, and a *preset* overrides them for one size. The
three `ModelSpec` follow. Classes and functions are referenced by ``module:name`` strings, so that this module does not
import torch.
"""

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, ClipSpec, ModelSpec, Settings
from medvid_medivista_sam.weights import SAM2_WEIGHTS, SAM_WEIGHTS

MEDVID_PLUGIN_API = (2, 11)

_SAM_CITATION = "Kirillov et al., Segment Anything, ICCV 2023"

# -- Training settings

_METRICS = ("dice", "jaccard", "hausdorff", "hd95", "asd", "assd")

# MediViSTA-SAM's defaults. Its presets (tiny, small, full) override them.
_MEDIVISTA_RECIPE: Settings = {
    # cross-entropy plus 0.5 x soft Dice; both ignore unannotated pixels and frames
    "loss": "dice-ce",
    "loss.dice_weight": 0.5,
    "metrics": _METRICS,
    "model.prompt_rate": 0.25,
    "optimizer.name": "adamw",
    "optimizer.lr": 1e-4,
    "optimizer.weight_decay": 0.05,
    "optimizer.decay": "weights",
    "optimizer.clip_norm": 1.0,
    "schedule.name": "cosine",
    "schedule.final_lr": 1e-6,
    "schedule.warmup": 0.05,
    "augment.rotation_deg": 15.0,
    "augment.scale": 0.15,
    "augment.translate": 0.05,
    "augment.brightness": 0.3,
    "augment.contrast": 0.3,
    "train.epochs": 100,
    "train.batch_size": 4,
}

_TINY_PRESET: Settings = {
    "model.variant": "tiny",
    "clip.frames": 3,
    "clip.size": (32, 32),
    "optimizer.lr": 1e-2,
    "schedule.warmup": 0.0,
    "train.batch_size": 2,
}

_SMALL_PRESET: Settings = {
    "model.variant": "small",
    "clip.frames": 4,
    "clip.size": (96, 96),
    "clip.per_case": 4,
    "model.prompt_rate": 0.1,
    "loss.dice_weight": 1.0,
    "optimizer.lr": 3e-3,
    "train.ema": 0.95,
    "train.epochs": 9,
    "train.batch_size": 2,
    "train.evaluate_every": 3,
}

_FULL_PRESET: Settings = {"model.checkpointing": True}

# The presets of SAM 2 and SAM 3.
_TRACKER_PRESETS: dict[str, Settings] = {
    "tiny": {
        "model.weights": "random",
        "clip.frames": 4,
        "clip.size": (32, 32),
        "optimizer.lr": 1e-3,
        "train.batch_size": 2,
    },
    "small": {"clip.frames": 16, "clip.size": (256, 256), "train.batch_size": 1},
    "full": {"train.batch_size": 1},
}

_ADDED_MODULES = (
    "image_encoder.stem",
    "image_encoder.out_conv",
    "image_encoder.branch",
    "image_encoder.factors",
    "image_encoder.blocks.*.temporal*",
    "image_encoder.blocks.*.cross*",
    "image_encoder.blocks.*.adapter*",
    "image_encoder.blocks.*.cores*",
    "prompt_encoder",
    "mask_decoder",
    "pixel_branch",
    "detail",
    "temporal_stage",
)

TRAINABLE = {
    "adapters": _ADDED_MODULES,
    "figure": (*_ADDED_MODULES, "image_encoder.patch_embed", "image_encoder.pos_embed", "image_encoder.neck"),
    "branches": (
        "pixel_branch",
        "detail",
        "temporal_stage",
        "mask_decoder.class_*",
        "mask_decoder.refine",
        "mask_decoder.output_upscaling",
    ),
}
"""The named sets of parameters that a run may train, as glob patterns. All other parameters are frozen.

- ``adapters``: everything added to SAM, and SAM's prompt encoder and mask decoder.
- ``figure``: what the figure in the MediViSTA-SAM paper shows as trained. That is everything except norm1, attn, norm2
  and mlp of the encoder's blocks.
- ``branches``: the convolutional branches, the outputs for classes, and SAM's upscaling (meant for ``wiring=sam``).
"""

PROMPT_ONLY_PARAMETERS = (
    "prompt_encoder.point_embeddings.*",
    "prompt_encoder.not_a_point_embed.*",
    "prompt_encoder.mask_downscaling.*",
)
"""Parameters that receive no gradient from a clip without prompts."""

# -- The models


@hookimpl
def medvid_models() -> list[ModelSpec]:
    """Register MediViSTA-SAM, and the video models of SAM 2 and SAM 3."""
    return [_describe_medivista(), _describe_sam2_video(), _describe_sam3_video()]


def _describe_medivista() -> ModelSpec:
    from medvid_medivista_sam.candidates import CANDIDATES
    from medvid_medivista_sam.methods import METHODS
    from medvid_medivista_sam.tables import TABLES

    importer = "medvid_medivista_sam.importer"
    return ModelSpec(
        name="medivista-sam",
        tasks=("segmentation",),
        build="medvid_medivista_sam.network:build",
        config="medvid_medivista_sam.config:MediViSTAConfig",
        # frames in 0..1: the network normalises them itself
        clip=ClipSpec(frames=10, size=(256, 256), multiple=16, channels=1, mean=(0.0,), std=(1.0,)),
        channels="medvid_medivista_sam.config:count_channels",
        presets={"tiny": _TINY_PRESET, "small": _SMALL_PRESET, "full": _FULL_PRESET},
        candidates=CANDIDATES,
        methods=METHODS,
        implies="medvid_medivista_sam.config:implies",
        recipe=_MEDIVISTA_RECIPE,
        tables=TABLES,
        importers={
            "meta": f"{importer}:import_meta",
            "timm": f"{importer}:import_timm",
            "hf": f"{importer}:import_hf",
            "upstream": f"{importer}:import_v1",
            "upstream-v2": f"{importer}:import_v2",
        },
        trainable=TRAINABLE,
        variant="medvid_medivista_sam.config:describe_variant",
        # The temporal stage gets no gradient until it is trained, after the rest of the network.
        unused_parameters=(*PROMPT_ONLY_PARAMETERS, "temporal_stage.*"),
        shard_units=("SpatioTemporalBlock", "FusionBlock"),
        capturable=True,  # a training step can be captured as a CUDA graph
        prompts="medvid_standard.prompts.follow",
        card=Card(
            summary=(
                "The Segment Anything Model for medical video, with attention across frames, a convolutional "
                "branch and a mask for each class. Prompts are optional. Plans use medvid's variant, wiring=sam."
            ),
            paper=(
                "Kim et al., MediViSTA-SAM, arXiv 2309.13539 (wiring=paper, released); MediViSTA, IEEE JBHI 2025, "
                f"doi 10.1109/JBHI.2025.3540306 (wiring=fusion); {_SAM_CITATION}"
            ),
            upstream="https://github.com/kimsekeun/MediViSTA-SAM, https://github.com/SekeunKim/MediViSTA",
            code_license="Apache-2.0",
            weights_license="none included, none published; Meta's SAM weights are Apache-2.0",
            weights=SAM_WEIGHTS,
            reproduced=(
                "outputs and gradients of the published code of both versions, on random weights. The unpublished "
                "parts (training code, the second version's fusion block) are our own design. So is wiring=sam, "
                "which gives the same masks as transformers' SamModel with Meta's weights"
            ),
        ),
    )


def _describe_sam2_video() -> ModelSpec:
    return ModelSpec(
        name="sam2-video",
        tasks=("segmentation",),
        build="medvid_medivista_sam.sam2:SAM2Video",
        config="medvid_medivista_sam.sam2_config:SAM2Config",
        implies="medvid_medivista_sam.sam2_config:implies",
        recognises="medvid_medivista_sam.sam2_importer:recognises",
        clip=ClipSpec(frames=16, size=(1024, 1024)),
        presets=_TRACKER_PRESETS,
        needs_weights=True,
        recipe={
            "loss": "dice-ce",
            "metrics": _METRICS,
            "optimizer.lr": 1e-5,
            "train.epochs": 10,
            "model.prompt_from": "box",
            "evaluate.prompt": "box",
        },
        importers={
            "meta": "medvid_medivista_sam.sam2_importer:import_meta",
            "hf": "medvid_medivista_sam.sam2_importer:import_hf",
        },
        trainable={"decoder": ("net.mask_decoder", "net.memory_*")},
        unused_parameters=(
            "*.iou_prediction_head.*",
            "*.pred_obj_score_head.*",
            "net.no_memory_positional_encoding",
            # used only for mask prompts, and the recipe prompts with boxes
            "net.mask_downsample.*",
            "net.prompt_encoder.mask_embed.*",
        ),
        prompts="medvid_standard.prompts.follow",
        card=Card(
            summary="SAM 2's video model from the transformers library: tracks the prompted objects.",
            paper="Ravi et al., SAM 2: Segment Anything in Images and Videos, ICLR 2025",
            upstream="https://github.com/facebookresearch/sam2",
            code_license="Apache-2.0",
            weights_license="none included; Meta's are Apache-2.0, MedSAM2's for research and education only",
            weights=SAM2_WEIGHTS,
            reproduced="the outputs of transformers' own video sessions, to the bit",
        ),
    )


def _describe_sam3_video() -> ModelSpec:
    return ModelSpec(
        name="sam3-video",
        tasks=("segmentation",),
        build="medvid_medivista_sam.sam3:SAM3Video",
        config="medvid_medivista_sam.sam3_config:SAM3Config",
        implies="medvid_medivista_sam.sam3_config:implies",
        clip=ClipSpec(frames=16, size=(1008, 1008), mean=(0.5, 0.5, 0.5), std=(0.5, 0.5, 0.5)),
        presets=_TRACKER_PRESETS,
        needs_weights=True,
        recipe={"loss": "dice-ce", "metrics": _METRICS, "optimizer.lr": 1e-5, "train.epochs": 10},
        unused_parameters=(
            "*.box_head.*",
            "*.semantic_projection.*",
            "*.fpn_layers.3.*",
            "*.pixel_decoder.*.2.*",
        ),
        card=Card(
            summary="SAM 3's video model from the transformers library: finds and tracks objects named in text.",
            paper="Carion et al., SAM 3: Segment Anything with Concepts, 2025",
            upstream="https://github.com/facebookresearch/sam3",
            code_license="Apache-2.0",
            weights_license="none included; Meta gives access on request, under its own SAM License",
            reproduced="the masks of transformers' own video sessions, on random weights; not tried with Meta's",
        ),
    )
