"""The rules that translate the keys of a checkpoint file into those of the MediViSTA model.

There is one list of rules for each kind of file: SAM from transformers, and the first and the second version of the
original MediViSTA-SAM. Rules apply in order, each to the result of the one before. The comment above a group of rules
shows one of its keys, as ``file -> model``.
"""

import re
from collections.abc import Callable, Sequence

RenameRule = tuple[str, str | Callable[[re.Match[str]], str]]
"""The pattern and the replacement of `re.sub`."""


def rename_key(key: str, rules: Sequence[RenameRule]) -> str:
    """Apply the rules to a key, one after the other."""
    for pattern, replacement in rules:
        key = re.sub(pattern, replacement, key)
    return key


MLP_RULE: RenameRule = (r"^(image_encoder\.blocks\.\d+\.mlp)\.lin", r"\1.fc")
"""Meta calls the layers of an encoder block's MLP ``lin1`` and ``lin2``; the model has timm's ``fc1`` and ``fc2``."""

TRANSFORMERS_RULES: Sequence[RenameRule] = (
    # vision_encoder.layers.0.layer_norm1.weight -> image_encoder.blocks.0.norm1.weight
    (r"^vision_encoder\.layers\.(\d+)\.layer_norm", r"image_encoder.blocks.\1.norm"),
    (r"^vision_encoder\.layers\.", "image_encoder.blocks."),
    (r"^vision_encoder\.patch_embed\.projection\.", "image_encoder.patch_embed.proj."),
    (r"^vision_encoder\.neck\.conv1\.", "image_encoder.neck.0."),
    (r"^vision_encoder\.neck\.layer_norm1\.", "image_encoder.neck.1."),
    (r"^vision_encoder\.neck\.conv2\.", "image_encoder.neck.2."),
    (r"^vision_encoder\.neck\.layer_norm2\.", "image_encoder.neck.3."),
    (r"^vision_encoder\.pos_embed$", "image_encoder.pos_embed"),
    MLP_RULE,
    # prompt_encoder.mask_embed.conv1.weight -> prompt_encoder.mask_downscaling.0.weight
    (r"^prompt_encoder\.mask_embed\.conv1\.", "prompt_encoder.mask_downscaling.0."),
    (r"^prompt_encoder\.mask_embed\.layer_norm1\.", "prompt_encoder.mask_downscaling.1."),
    (r"^prompt_encoder\.mask_embed\.conv2\.", "prompt_encoder.mask_downscaling.3."),
    (r"^prompt_encoder\.mask_embed\.layer_norm2\.", "prompt_encoder.mask_downscaling.4."),
    (r"^prompt_encoder\.mask_embed\.conv3\.", "prompt_encoder.mask_downscaling.6."),
    (r"^prompt_encoder\.point_embed\.", "prompt_encoder.point_embeddings."),
    (
        r"^(prompt_encoder\.shared_embedding|shared_image_embedding)\.positional_embedding$",
        "prompt_encoder.pe_layer.positional_encoding_gaussian_matrix",
    ),
    # mask_decoder.transformer.layers.0.layer_norm1.weight -> mask_decoder.transformer.layers.0.norm1.weight
    (r"^(mask_decoder\.transformer\..*)layer_norm", r"\1norm"),
    (r"^mask_decoder\.upscale_conv1\.", "mask_decoder.output_upscaling.0."),
    (r"^mask_decoder\.upscale_layer_norm\.", "mask_decoder.output_upscaling.1."),
    (r"^mask_decoder\.upscale_conv2\.", "mask_decoder.output_upscaling.3."),
    # proj_in, layers.0, proj_out -> layers.0, layers.1, layers.2. The middle one goes first, to free its name.
    (r"(hypernetworks_mlps\.\d)\.layers\.0\.", r"\1.layers.1."),
    (r"(hypernetworks_mlps\.\d)\.proj_in\.", r"\1.layers.0."),
    (r"(hypernetworks_mlps\.\d)\.proj_out\.", r"\1.layers.2."),
)

_FILE_UP_LEVEL = r"^mask_decoder\.up(\d)\."
_MODEL_UP_LEVEL = r"mask_decoder.up_path.levels.\1."


def _shift_layer_index(module_name: str) -> Callable[[re.Match[str]], str]:
    """Return a replacement that names a layer of an attention module, and lowers the layer's index by one.

    The original's ``nn.Sequential`` begins with a pooling or resizing layer, which ours does not contain.
    """

    def make_key(match: re.Match[str]) -> str:
        level, layer_index = match.groups()
        return f"mask_decoder.up_path.levels.{level}.attention.{module_name}.{int(layer_index) - 1}."

    return make_key


FIRST_VERSION_RULES: Sequence[RenameRule] = (
    MLP_RULE,
    # image_encoder.down1.maxpool_conv.1.double_conv.0.weight -> image_encoder.stem.levels.1.0.weight
    (r"^image_encoder\.inc\.double_conv\.", "image_encoder.stem.levels.0."),
    (r"^image_encoder\.down(\d)\.maxpool_conv\.1\.double_conv\.", r"image_encoder.stem.levels.\1."),
    # image_encoder.blocks.0.MLP_Adapter.D_fc1.weight -> image_encoder.blocks.0.adapter.fc1.weight
    (r"^(image_encoder\.blocks\.\d+)\.temporal_norm1\.", r"\1.temporal_norm."),
    (r"^(image_encoder\.blocks\.\d+)\.cross_frame_attention\.", r"\1.cross_attn."),
    (r"^(image_encoder\.blocks\.\d+)\.MLP_Adapter\.D_fc", r"\1.adapter.fc"),
    # mask_decoder.up1.MHCA.query.weight -> mask_decoder.up_path.levels.1.attention.query
    (_FILE_UP_LEVEL + r"MHCA\.(query|key|value)\.weight$", _MODEL_UP_LEVEL + r"attention.\2"),
    (_FILE_UP_LEVEL + r"MHCA\.Yconv\.", _MODEL_UP_LEVEL + "attention.deep_in."),
    (_FILE_UP_LEVEL + r"MHCA\.conv\.", _MODEL_UP_LEVEL + "attention.gate."),
    # mask_decoder.up1.MHCA.Sconv.1.weight -> mask_decoder.up_path.levels.1.attention.fine_in.0.weight
    (_FILE_UP_LEVEL + r"MHCA\.Sconv\.(\d)\.", _shift_layer_index("fine_in")),
    (_FILE_UP_LEVEL + r"MHCA\.Yconv2\.(\d)\.", _shift_layer_index("deep_out")),
    (_FILE_UP_LEVEL + r"conv\.", _MODEL_UP_LEVEL + "merge."),
    (r"^mask_decoder\.ch_adjust\.", "mask_decoder.up_path.adjust."),
    (r"^mask_decoder\.ch_adjust1\.", "mask_decoder.up_path.final."),
)

SECOND_VERSION_RULES: Sequence[RenameRule] = (
    MLP_RULE,
    # image_encoder.msag.voteConv.0.weight -> image_encoder.branch.gate.vote.0.weight
    (r"^image_encoder\.Conv\.conv\.", "image_encoder.branch.conv."),
    (r"^image_encoder\.msag\.pointwiseConv\.", "image_encoder.branch.gate.point."),
    (r"^image_encoder\.msag\.ordinaryConv\.", "image_encoder.branch.gate.plain."),
    (r"^image_encoder\.msag\.dilationConv\.", "image_encoder.branch.gate.dilated."),
    (r"^image_encoder\.msag\.voteConv\.", "image_encoder.branch.gate.vote."),
    (r"^image_encoder\.cnn_embed\.downs\.(\d)\.maxpool_conv\.", r"image_encoder.branch.embed.\1."),
    # image_encoder.blocks.2.Space_Adapter.… -> image_encoder.blocks.2.cross.attention.…
    (r"^(image_encoder\.blocks\.\d+)\.Space_Adapter\.", r"\1.cross.attention."),
    (r"^(image_encoder\.blocks\.\d+)\.refine_Adapter\.conv\.", r"\1.cross.refine."),
    (r"^(image_encoder\.blocks\.\d+)\.Temporal_Adapter\.", r"\1.temporal."),
)
