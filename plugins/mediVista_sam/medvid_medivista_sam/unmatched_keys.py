"""The keys that a checkpoint and the MediViSTA model do not have in common, as glob patterns. `importer` uses them.

There are two kinds of table:

- `DropReasons` name keys of the *file* that are not loaded, and say why.
- The ``*_ADDED_KEYS`` name keys of the *model* that SAM's files lack. These keep their initial values.

Which tables apply depends on ``model.wiring``. ``sam`` keeps SAM intact and only adds layers. The published wirings
(``released``, ``paper`` and ``fusion``) replace parts of SAM.
"""

from collections.abc import Mapping

DropReasons = Mapping[str, str]
"""Glob patterns of checkpoint keys, each with the reason for dropping them, which the import report prints."""

# All checkpoints.

IOU_HEAD_KEYS: DropReasons = {
    "mask_decoder.iou_prediction_head.*": "the model does not use SAM's predicted mask quality",
}

# Checkpoints of SAM itself, loaded into wiring=sam.

MULTIMASK_KEYS: DropReasons = {
    "mask_decoder.output_hypernetworks_mlps.[123].*": "the model does not use SAM's three alternative masks",
}

INTACT_WIRING_ADDED_KEYS = (
    "image_encoder.factors.*",
    "image_encoder.blocks.*.temporal.*",
    "image_encoder.blocks.*.cores.*",
    "pixel_branch.*",
    "detail.*",
    "temporal_stage.*",
    "mask_decoder.class_*",
    "mask_decoder.refine.*",
)

# Checkpoints of SAM itself, loaded into a published wiring (released, paper or fusion), which replaces parts of SAM.

_MASK_HEAD_REASON = "the model predicts one mask per class instead of SAM's masks"
SAM_MASK_HEAD_KEYS: DropReasons = {
    "mask_decoder.mask_tokens.*": _MASK_HEAD_REASON,
    "mask_decoder.output_hypernetworks_mlps.*": _MASK_HEAD_REASON,
}
"""These are never loaded, although the model has keys of the same names."""

WIRING_DEPENDENT_KEYS: DropReasons = {
    "image_encoder.blocks.*.attn.rel_pos_?": "the blocks have no relative positions",
    "image_encoder.head.*": "timm's classifier",
    "image_encoder.pos_embed": "the encoder has sinusoidal positions instead",
    "image_encoder.patch_embed.*": "the encoder has a convolutional stem instead",
    "image_encoder.neck.*": "the encoder ends in a convolution of its own",
    "mask_decoder.output_upscaling.*": "the decoder has different upsampling layers",
}
"""Layers of SAM that the model may lack, depending on its wiring."""

PUBLISHED_WIRING_ADDED_KEYS = (
    "image_encoder.stem.*",
    "image_encoder.out_conv.*",
    "image_encoder.branch.*",
    "image_encoder.factors.*",
    "image_encoder.blocks.*.temporal*",
    "image_encoder.blocks.*.cross*",
    "image_encoder.blocks.*.adapter*",
    "image_encoder.blocks.*.cores*",
    "mask_decoder.up_path.*",
    "mask_decoder.mask_tokens.*",
    "mask_decoder.output_hypernetworks_mlps.*",
    "mask_decoder.output_upscaling.[4679].*",  # SAM upsamples in two steps, the model in four
)

WIRING_WARNINGS: Mapping[str, str] = {
    "paper": (
        "drops SAM's neck and mask head and, unless model.mlp_residual is set, a skip connection of every block: "
        "without model.start=quick, almost no image signal reaches the decoder, and prompts must be learned anew"
    ),
    "released": (
        "keeps only the last block of SAM's encoder, which it feeds from a new stem, and drops SAM's mask head: "
        "SAM's features are lost, and prompts must be learned anew"
    ),
    "fusion": "keeps SAM's encoder but drops its mask head: prompts must be learned anew",
}
"""For each published wiring, what is lost of SAM's pretraining."""

# Checkpoints of MediViSTA's own two versions.

FIRST_VERSION_UNUSED: DropReasons = {
    "image_encoder.pos_embed": "never used by the published code",
    "image_encoder.patch_embed.*": "never used by the published code",
    "image_encoder.neck.*": "never used by the published code",
    "image_encoder.blocks.*.cross_frame_attention.*": "never used by the published code",
    "mask_decoder.up3.*": "never used by the published code",
    "*.penc.inv_freq": "the model computes its position embeddings",
    "image_encoder.blocks.*.temporal_*": "model.temporal is off",
    "image_encoder.blocks.*.MLP_Adapter.*": "model.adapter is off",
    "mask_decoder.up?.*": "model.up_path selects different upsampling layers",
    "mask_decoder.ch_adjust*": "model.up_path selects different upsampling layers",
}

SECOND_VERSION_UNUSED: DropReasons = {
    "image_encoder.blocks.*.Space_Adapter.*": "used only in global blocks, with model.cross_branch",
    "image_encoder.blocks.*.refine_Adapter.*": "used only between global blocks, with model.cross_branch",
    "image_encoder.blocks.*.Temporal_Adapter.*": "model.temporal is off",
    "image_encoder.Conv.*": "model.cross_branch is off",
    "image_encoder.msag.*": "model.cross_branch is off",
    "image_encoder.cnn_embed.*": "model.cross_branch is off",
}
