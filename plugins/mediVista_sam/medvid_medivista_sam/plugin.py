"""Plugin entry point: registers MediViSTA-SAM, SAM 2 and SAM 3 with their recipes, presets and pretrained weights.

The file has three parts: the training settings (recipe and presets), the catalogue of pretrained weights, and the three
`ModelSpec` that combine them. Classes and functions are referenced by ``module:name`` strings, so that this module does
not import torch.
"""

from dataclasses import replace
from typing import NamedTuple

from medvid_core.hookspecs import hookimpl
from medvid_core.specs import Card, ClipSpec, ModelSpec, Settings, Weights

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

# -- Pretrained weights
#
# ``Weights.keys`` recognises a local file as one of these checkpoints. It maps regular expressions of keys to a test:
#     (768,)    such a key exists, and its tensor's shape begins with 768
#     ()        such a key exists
#     None      no such key exists

_META_URL = "https://dl.fbaipublicfiles.com"
_MEDSAM2_URL = "https://huggingface.co/wanglab/MedSAM2"


class _PinnedFile(NamedTuple):
    """One version of a file on the Hugging Face Hub: the repository's commit, and the file's checksum."""

    revision: str
    sha256: str


def _describe_meta_sam(variant: str, file: str, *, width: int, megabytes: int) -> Weights:
    """Describe one of Meta's SAM checkpoints; ``width`` is the number of channels of its encoder."""
    return Weights(
        name=f"sam-{variant}".replace("_", "-"),
        source="meta",
        file=file,
        url=f"{_META_URL}/segment_anything/{file}",
        page="https://github.com/facebookresearch/segment-anything",
        megabytes=megabytes,
        terms="Apache-2.0",
        trained_on="photographs (SA-1B)",
        keys={
            r"image_encoder\.blocks\.0\.mlp\.lin2\.weight": (width,),
            # A block has no layers but SAM's own, unlike in the files of MediViSTA.
            r"image_encoder\.blocks\.0\.(?!(norm[12]|attn|mlp)\.).*": None,
        },
        settings={"model.variant": variant},
    )


def _describe_hub_sam(variant: str, size: str, *, width: int, megabytes: int, pinned: _PinnedFile) -> Weights:
    """Describe a SAM checkpoint in transformers' layout."""
    return Weights(
        name=f"sam-vit-{size}",
        source="hf",
        file=f"sam-vit-{size}.safetensors",
        repository=f"facebook/sam-vit-{size}",
        revision=pinned.revision,
        sha256=pinned.sha256,
        page=f"https://huggingface.co/facebook/sam-vit-{size}",
        megabytes=megabytes,
        terms="Apache-2.0",
        trained_on="photographs (SA-1B)",
        keys={r"vision_encoder\.layers\.0\.mlp\.lin2\.weight": (width,), r"mask_decoder\.iou_token\.weight": ()},
        settings={"model.variant": variant},
    )


def _describe_timm_encoder(variant: str, size: str, *, width: int) -> Weights:
    """Describe a checkpoint of SAM's image encoder alone, in timm's layout."""
    name = f"samvit_{size}_patch16.sa1b"
    return Weights(
        name=f"sam-encoder-{size}",
        source="timm",
        file=f"{name}.safetensors",
        repository=f"timm/{name}",
        page=f"https://huggingface.co/timm/{name}",
        terms="Apache-2.0",
        trained_on="photographs (SA-1B)",
        keys={r"blocks\.0\.mlp\.fc2\.weight": (width,), r"blocks\.0\.attn\.rel_pos_h": (), r"neck\.0\.weight": (256,)},
        settings={"model.variant": variant},
    )


def _describe_sam2(variant: str, *, depth: int, megabytes: int) -> Weights:
    """Describe one of Meta's SAM 2.1 checkpoints, which is recognised by ``depth``, its number of encoder blocks."""
    file = f"sam2.1_hiera_{variant}.pt"
    return Weights(
        name=f"sam2.1-{variant}".replace("_", "-"),
        source="meta",
        file=file,
        url=f"{_META_URL}/segment_anything_2/092824/{file}",
        page="https://github.com/facebookresearch/sam2",
        megabytes=megabytes,
        terms="Apache-2.0",
        trained_on="photographs and everyday videos (SA-1B, SA-V)",
        keys={
            rf"image_encoder\.trunk\.blocks\.{depth - 1}\.norm2\.weight": (),
            rf"image_encoder\.trunk\.blocks\.{depth}\..*": None,
            "no_obj_embed_spatial": (1, 64),  # new in 2.1
        },
        settings={"model.weights": "", "model.variant": variant},
    )


def _describe_medsam2(name: str, file: str, trained_on: str) -> Weights:
    """Describe a checkpoint of MedSAM2: the tiny SAM 2.1, fine-tuned on frames of 512 pixels."""
    base = _describe_sam2("tiny", depth=12, megabytes=156)
    return replace(
        base,
        name=name,
        file=file,
        url=f"{_MEDSAM2_URL}/resolve/main/{file}",
        page=_MEDSAM2_URL,
        terms="research and education only (CC-BY-SA-4.0 on the model card)",
        restricted=True,
        trained_on=trained_on,
        settings={**base.settings, "model.image_size": 512, "clip.size": (512, 512)},
    )


_SAM_BASE = _PinnedFile(
    revision="70c1a07f894ebb5b307fd9eaaee97b9dfc16068f",
    sha256="892c410e496344e527255ccdcb2cb7244a609acb5389c7c4fdba1288f861c579",
)
_SAM_LARGE = _PinnedFile(
    revision="6851e0441005b0fb96f2cc4dfac472f3d1b14af1",
    sha256="a57e1b13cd1545938dfcbc9fb26df7f60de6650237a9383382a874a623564b81",
)
_SAM_HUGE = _PinnedFile(
    revision="87aecf0df4ce6b30cd7de76e87673c49644bdf67",
    sha256="edfb0462392541fca9af44ff039bfb32dbd0c939997f3abb77a26e23af7afd7c",
)

# Only the files in transformers' layout have a verified checksum.
_SAM_WEIGHTS = (
    _describe_hub_sam("vit_b", "base", width=768, megabytes=375, pinned=_SAM_BASE),
    _describe_hub_sam("vit_l", "large", width=1024, megabytes=1249, pinned=_SAM_LARGE),
    _describe_hub_sam("vit_h", "huge", width=1280, megabytes=2564, pinned=_SAM_HUGE),
    _describe_meta_sam("vit_b", "sam_vit_b_01ec64.pth", width=768, megabytes=375),
    _describe_meta_sam("vit_l", "sam_vit_l_0b3195.pth", width=1024, megabytes=1250),
    _describe_meta_sam("vit_h", "sam_vit_h_4b8939.pth", width=1280, megabytes=2564),
    _describe_timm_encoder("vit_b", "base", width=768),
    _describe_timm_encoder("vit_l", "large", width=1024),
    _describe_timm_encoder("vit_h", "huge", width=1280),
)

SAM2_WEIGHTS = (
    Weights(
        name="sam2.1-hiera-tiny",
        source="hf",
        file="sam2.1-hiera-tiny.safetensors",
        repository="facebook/sam2.1-hiera-tiny",
        revision="de431c4043854a71d8101e17995dfe596bf101a5",
        sha256="48c14467e5cf9e51870511feb72c89688e82dd74523142c0538b663e193ac2a7",
        page="https://huggingface.co/facebook/sam2.1-hiera-tiny",
        megabytes=156,
        terms="Apache-2.0",
        trained_on="photographs and everyday videos (SA-1B, SA-V)",
        keys={
            r"vision_encoder\.backbone\.blocks\.11\.layer_norm2\.weight": (),
            r"vision_encoder\.backbone\.blocks\.12\..*": None,
            "occlusion_spatial_embedding_parameter": (1, 64),
        },
        settings=_describe_sam2("tiny", depth=12, megabytes=156).settings,
    ),
    _describe_medsam2("medsam2", "MedSAM2_latest.pt", "medical volumes and videos"),
    _describe_medsam2("medsam2-us-heart", "MedSAM2_US_Heart.pt", "echocardiograms"),
    _describe_sam2("tiny", depth=12, megabytes=156),
    _describe_sam2("small", depth=16, megabytes=184),
    _describe_sam2("base_plus", depth=24, megabytes=323),
    _describe_sam2("large", depth=48, megabytes=898),
)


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
        capturable=True,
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
            weights=_SAM_WEIGHTS,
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
