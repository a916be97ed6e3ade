"""Checkpoint conversion for SAM (in the layouts of Meta, timm and transformers) and both versions of MediViSTA-SAM.

Our parameters use Meta's and timm's names; other layouts are renamed with regular expressions. Position embeddings of
another grid size are interpolated, as SAM itself does for other frame sizes. Loading is strict: every key of a file is
either loaded or dropped with a stated reason, and otherwise the file is rejected.
"""

import fnmatch
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_medivista_sam.config import VARIANTS
from medvid_medivista_sam.network.encoder import SAM_MEAN, SAM_STD
from medvid_medivista_sam.network.layers import resize_positions
from medvid_medivista_sam.network.model import MediViSTA

ENCODER_PREFIX = "image_encoder."

Shape = tuple[int, ...]
RenameRule = tuple[str, str | Callable[[re.Match[str]], str]]

_MLP_RULE: RenameRule = (r"^(image_encoder\.blocks\.\d+\.mlp)\.lin", r"\1.fc")

SAM_MASK_HEAD_KEYS: Mapping[str, str] = {
    "mask_decoder.mask_tokens.*": "belongs to SAM's own masks, which are not the classes here",
    "mask_decoder.output_hypernetworks_mlps.*": "belongs to SAM's own masks, which are not the classes here",
}
"""Keys of SAM that are never loaded, although the model has some with the same names."""

IOU_HEAD_KEYS: Mapping[str, str] = {
    "mask_decoder.iou_prediction_head.*": "estimates the quality of a mask, which nothing reads",
}

WIRING_DEPENDENT_KEYS: Mapping[str, str] = {
    "image_encoder.blocks.*.attn.rel_pos_?": "the blocks have no relative positions",
    "image_encoder.head.*": "timm's classifier",
    "image_encoder.pos_embed": "the encoder has sinusoidal positions instead",
    "image_encoder.patch_embed.*": "the encoder has a convolutional stem instead",
    "image_encoder.neck.*": "the encoder ends in a convolution of its own",
    "mask_decoder.output_upscaling.*": "the way up to pixels is another",
}
"""Keys of SAM that may have no counterpart in the model, depending on its wiring, with the reason."""

MULTIMASK_KEYS: Mapping[str, str] = {
    "mask_decoder.output_hypernetworks_mlps.[123].*": "gives SAM's three alternatives to its single mask",
}
"""The only keys of `SAM_MASK_HEAD_KEYS` that ``wiring=sam`` drops: the heads of SAM's multi-mask output."""

ADDED_TO_SAM = (
    "image_encoder.factors.*",
    "image_encoder.blocks.*.temporal.*",
    "image_encoder.blocks.*.cores.*",
    "pixel_branch.*",
    "detail.*",
    "temporal_stage.*",
    "mask_decoder.class_*",
    "mask_decoder.refine.*",
)
"""Entries of ``wiring=sam`` that a SAM file does not contain."""

WIRING_WARNINGS: Mapping[str, str] = {
    "paper": (
        "drops SAM's neck and mask head and, unless model.mlp_residual is set, a skip connection of every block: "
        "without model.start=quick, next to nothing of the image gets through, and prompts must be learned anew"
    ),
    "released": (
        "keeps only the last block of SAM's encoder, which it feeds from a new stem, and drops SAM's mask head: "
        "SAM's features are lost, and prompts must be learned anew"
    ),
    "fusion": "keeps SAM's encoder but drops its mask head: prompts must be learned anew",
}
"""For each published wiring, which of SAM's pretrained abilities are lost."""

UNUSED_BLOCK_REASON = "the published code, and so model.wiring=released, keeps the last block's result alone"

NOT_IN_SAM = (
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
    "mask_decoder.output_upscaling.[4679].*",  # SAM's has two stages, ours four
)
"""Entries of the model that a SAM file does not contain."""


@dataclass(frozen=True, kw_only=True)
class SamReport(ImportReport):
    """The outcome of loading a file.

    Attributes:
        resized: entries resized to fit the model, with the shapes in the file and in the model.
        caveat: a warning if the model's wiring does not keep SAM intact.
    """

    resized: tuple[tuple[str, Shape, Shape], ...] = ()
    caveat: str = ""

    def text(self) -> str:
        """Format the report for the user."""
        heading, *details = super().text().splitlines()
        lines = [heading]
        for name, file_shape, model_shape in self.resized:
            lines.append(f"  resized, {name}: {file_shape} in the file, {model_shape} here")
        lines.extend(details)
        if self.caveat:
            lines.append(f"Note: {self.caveat}")
        return "\n".join(lines)


def import_meta(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load SAM from Meta's files (``sam_vit_b_01ec64.pth``, and those of vit_l and vit_h).

    The modules that MediViSTA adds keep their initial weights. Only ``wiring=sam`` loads SAM's mask head.

    Raises:
        CheckpointError: the file is of another variant, or keys are missing, unexpected or of another shape; the model
            is unchanged.
    """
    hint = "Is it a file of SAM as Meta publishes it? model.variant must name its size."
    return _load_sam(state, model, "Meta SAM", [_MLP_RULE], hint)


def import_timm(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load SAM's image encoder from timm's weights (``samvit_base_patch16.sa1b`` and its larger versions).

    Such files have neither prompt encoder nor mask decoder: both stay as initialised.

    Raises:
        CheckpointError: as `import_meta`.
    """
    hint = "Is it timm's samvit_base_patch16, samvit_large_patch16 or samvit_huge_patch16? model.variant must fit."
    prefixed_state = {ENCODER_PREFIX + key: value for key, value in state.items()}
    return _load_sam(
        prefixed_state, model, "timm SAM", [], hint, missing_modules=("prompt_encoder.*", "mask_decoder.*")
    )


TRANSFORMERS_RULES: Sequence[RenameRule] = (
    (r"^vision_encoder\.layers\.(\d+)\.layer_norm", r"image_encoder.blocks.\1.norm"),
    (r"^vision_encoder\.layers\.", "image_encoder.blocks."),
    (r"^vision_encoder\.patch_embed\.projection\.", "image_encoder.patch_embed.proj."),
    (r"^vision_encoder\.neck\.conv1\.", "image_encoder.neck.0."),
    (r"^vision_encoder\.neck\.layer_norm1\.", "image_encoder.neck.1."),
    (r"^vision_encoder\.neck\.conv2\.", "image_encoder.neck.2."),
    (r"^vision_encoder\.neck\.layer_norm2\.", "image_encoder.neck.3."),
    (r"^vision_encoder\.pos_embed$", "image_encoder.pos_embed"),
    _MLP_RULE,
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
    (r"^(mask_decoder\.transformer\..*)layer_norm", r"\1norm"),
    (r"^mask_decoder\.upscale_conv1\.", "mask_decoder.output_upscaling.0."),
    (r"^mask_decoder\.upscale_layer_norm\.", "mask_decoder.output_upscaling.1."),
    (r"^mask_decoder\.upscale_conv2\.", "mask_decoder.output_upscaling.3."),
    (r"(hypernetworks_mlps\.\d)\.layers\.0\.", r"\1.layers.1."),
    (r"(hypernetworks_mlps\.\d)\.proj_in\.", r"\1.layers.0."),
    (r"(hypernetworks_mlps\.\d)\.proj_out\.", r"\1.layers.2."),
)


def import_hf(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load SAM from the weights of transformers' ``SamModel`` (``facebook/sam-vit-base`` and its larger versions).

    Raises:
        CheckpointError: as `import_meta`.
    """
    hint = "Is it the model.safetensors of transformers' SamModel? model.variant must name its size."
    renamed_state = {rename_key(key, TRANSFORMERS_RULES): value for key, value in state.items()}
    return _load_sam(renamed_state, model, "transformers SAM", [], hint)


_UP = r"^mask_decoder\.up(\d)\."
_LEVEL = r"mask_decoder.up_path.levels.\1."

FIRST_VERSION_RULES: Sequence[RenameRule] = (
    _MLP_RULE,
    (r"^image_encoder\.inc\.double_conv\.", "image_encoder.stem.levels.0."),
    (r"^image_encoder\.down(\d)\.maxpool_conv\.1\.double_conv\.", r"image_encoder.stem.levels.\1."),
    (r"^(image_encoder\.blocks\.\d+)\.temporal_norm1\.", r"\1.temporal_norm."),
    (r"^(image_encoder\.blocks\.\d+)\.cross_frame_attention\.", r"\1.cross_attn."),
    (r"^(image_encoder\.blocks\.\d+)\.MLP_Adapter\.D_fc", r"\1.adapter.fc"),
    (_UP + r"MHCA\.(query|key|value)\.weight$", _LEVEL + r"attention.\2"),
    (_UP + r"MHCA\.Yconv\.", _LEVEL + "attention.deep_in."),
    (_UP + r"MHCA\.conv\.", _LEVEL + "attention.gate."),
    # Upstream, these follow a pooling or resizing layer in a Sequential, so our indices are lower by one.
    (_UP + r"MHCA\.Sconv\.(\d)\.", lambda m: f"mask_decoder.up_path.levels.{m[1]}.attention.fine_in.{int(m[2]) - 1}."),
    (
        _UP + r"MHCA\.Yconv2\.(\d)\.",
        lambda m: f"mask_decoder.up_path.levels.{m[1]}.attention.deep_out.{int(m[2]) - 1}.",
    ),
    (_UP + r"conv\.", _LEVEL + "merge."),
    (r"^mask_decoder\.ch_adjust\.", "mask_decoder.up_path.adjust."),
    (r"^mask_decoder\.ch_adjust1\.", "mask_decoder.up_path.final."),
)

FIRST_VERSION_UNUSED: Mapping[str, str] = {
    "image_encoder.pos_embed": "never used by the published code",
    "image_encoder.patch_embed.*": "never used by the published code",
    "image_encoder.neck.*": "never used by the published code",
    "image_encoder.blocks.*.cross_frame_attention.*": "never used by the published code",
    "mask_decoder.up3.*": "never used by the published code",
    "*.penc.inv_freq": "positions are computed",
    "image_encoder.blocks.*.temporal_*": "model.temporal is off",
    "image_encoder.blocks.*.MLP_Adapter.*": "model.adapter is off",
    "mask_decoder.up?.*": "model.up_path is another",
    "mask_decoder.ch_adjust*": "model.up_path is another",
}


def import_v1(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load the first version's state dict, for ``wiring=released`` or ``wiring=paper``.

    With ``released`` the network computes the same as the published code. With ``paper`` all blocks are loaded,
    although the published code trains and uses only the last.

    Raises:
        CheckpointError: the model is of another wiring, the file of another variant or number of classes, or keys are
            missing, unexpected or of another shape; the model is unchanged.
    """
    config = _require_medivista(model).config
    if config.wiring not in ("released", "paper"):
        raise CheckpointError("Weights of the first version need model.wiring=released or model.wiring=paper.")
    missing_patterns = ["image_encoder.blocks.*.cross_norm.*", "image_encoder.blocks.*.attn.rel_pos_?"]
    if config.up_path == "sam":
        missing_patterns.append("mask_decoder.output_upscaling.*")
    hint = "The output must have as many classes as the file (mask_tokens), and model.variant its size."
    name = "MediViSTA-SAM, first version"
    return _load_state(
        state, model, name, FIRST_VERSION_RULES, IOU_HEAD_KEYS, FIRST_VERSION_UNUSED, missing_patterns, hint
    )


SECOND_VERSION_RULES: Sequence[RenameRule] = (
    _MLP_RULE,
    (r"^image_encoder\.Conv\.conv\.", "image_encoder.branch.conv."),
    (r"^image_encoder\.msag\.pointwiseConv\.", "image_encoder.branch.gate.point."),
    (r"^image_encoder\.msag\.ordinaryConv\.", "image_encoder.branch.gate.plain."),
    (r"^image_encoder\.msag\.dilationConv\.", "image_encoder.branch.gate.dilated."),
    (r"^image_encoder\.msag\.voteConv\.", "image_encoder.branch.gate.vote."),
    (r"^image_encoder\.cnn_embed\.downs\.(\d)\.maxpool_conv\.", r"image_encoder.branch.embed.\1."),
    (r"^(image_encoder\.blocks\.\d+)\.Space_Adapter\.", r"\1.cross.attention."),
    (r"^(image_encoder\.blocks\.\d+)\.refine_Adapter\.conv\.", r"\1.cross.refine."),
    (r"^(image_encoder\.blocks\.\d+)\.Temporal_Adapter\.", r"\1.temporal."),
)

SECOND_VERSION_UNUSED: Mapping[str, str] = {
    "image_encoder.blocks.*.Space_Adapter.*": "used in global blocks alone, with model.cross_branch",
    "image_encoder.blocks.*.refine_Adapter.*": "used between global blocks alone, with model.cross_branch",
    "image_encoder.blocks.*.Temporal_Adapter.*": "model.temporal is off",
    "image_encoder.Conv.*": "model.cross_branch is off",
    "image_encoder.msag.*": "model.cross_branch is off",
    "image_encoder.cnn_embed.*": "model.cross_branch is off",
}


def import_v2(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load the second version's state dict, for ``wiring=fusion``; unpublished parts stay as initialised.

    Set ``model.grid`` to the file's (16 for frames of 256 pixels) to keep its table of positions as it is.

    Raises:
        CheckpointError: as `import_v1`.
    """
    if _require_medivista(model).config.wiring != "fusion":
        raise CheckpointError("Weights of the second version need model.wiring=fusion.")
    missing_patterns = ("image_encoder.branch.detail.*", "image_encoder.factors.*", "image_encoder.blocks.*.cores.*")
    hint = "The output must have as many classes as the file (mask_tokens), and model.variant its size."
    return _load_state(
        state,
        model,
        "MediViSTA, second version",
        SECOND_VERSION_RULES,
        IOU_HEAD_KEYS,
        SECOND_VERSION_UNUSED,
        missing_patterns,
        hint,
    )


def _load_sam(
    state: Mapping[str, Tensor],
    model: nn.Module,
    source: str,
    rules: Sequence[RenameRule],
    hint: str,
    missing_modules: Sequence[str] = (),
) -> SamReport:
    """Load a checkpoint of SAM itself, which may lack `missing_modules`; see `_load_state` for the rest."""
    wiring = _require_medivista(model).config.wiring
    dropped = MULTIMASK_KEYS if wiring == "sam" else SAM_MASK_HEAD_KEYS
    missing_patterns = ADDED_TO_SAM if wiring == "sam" else NOT_IN_SAM
    report = _load_state(
        state,
        model,
        source,
        rules,
        {**dropped, **IOU_HEAD_KEYS},
        WIRING_DEPENDENT_KEYS,
        (*missing_patterns, *missing_modules),
        hint,
    )
    if wiring == "sam":
        return report
    return replace(
        report, caveat=f"model.wiring={wiring} {WIRING_WARNINGS[wiring]}. model.wiring=sam keeps SAM intact."
    )


def _load_state(
    state: Mapping[str, Tensor],
    model: nn.Module,
    source: str,
    rules: Sequence[RenameRule],
    dropped: Mapping[str, str],
    dropped_if_unmatched: Mapping[str, str],
    missing_patterns: Sequence[str],
    hint: str,
) -> SamReport:
    """Rename, filter and resize the entries of a state dict, and load them strictly.

    Args:
        state: the file's state dict.
        model: the model to load into.
        source: readable name for the kind of file.
        rules: translation of the file's names into the model's.
        dropped: patterns of keys that are always dropped, with the reason.
        dropped_if_unmatched: patterns of keys that are dropped only if the model has no such entry, with the reason.
        missing_patterns: patterns of model entries that such files do not contain. They keep their initial values.
        hint: advice for the error message if the file does not match the model.
    """
    medivista = _require_medivista(model)
    _check_variant(state, medivista, source)
    if medivista.config.wiring == "released":
        last_block = medivista.image_encoder.shape.depth - 1
        dropped = {**dropped, **{f"image_encoder.blocks.{index}.*": UNUSED_BLOCK_REASON for index in range(last_block)}}
        rules = [*rules, (rf"^image_encoder\.blocks\.{last_block}\.", "image_encoder.blocks.0.")]
    model_state = model.state_dict()
    drop_reasons: dict[str, str] = {}
    renamed_state: dict[str, Tensor] = {}
    resized = []
    for key, value in state.items():
        reason = next((reason for pattern, reason in dropped.items() if fnmatch.fnmatchcase(key, pattern)), None)
        if reason is not None:
            drop_reasons[key] = reason
            continue
        name = rename_key(key, rules)
        if name not in model_state:
            name = key  # unmatched keys are reported under their name in the file
        renamed_state[name] = value
        if name in model_state and model_state[name].shape != value.shape:
            renamed_state[name] = _resize_position_embedding(name, value, model_state[name].shape)
            resized.append((name, tuple(value.shape), tuple(model_state[name].shape)))
    weight_key = "image_encoder.patch_embed.proj.weight"
    bias_key = "image_encoder.patch_embed.proj.bias"
    model_is_grey = weight_key in model_state and model_state[weight_key].shape[1] == 1
    if model_is_grey and weight_key in renamed_state and bias_key in renamed_state:
        weight = renamed_state[weight_key]
        if weight.shape[1] == 3:
            renamed_state[weight_key], renamed_state[bias_key] = convert_patch_embedding_to_grey(
                weight, renamed_state[bias_key]
            )
    report = load_strictly(
        model, renamed_state, source=source, dead=dropped_if_unmatched, fresh=missing_patterns, hint=hint
    )
    report_fields = {field.name: getattr(report, field.name) for field in fields(report)}
    report_fields["dropped"] = (*drop_reasons.items(), *report.dropped)
    return SamReport(**report_fields, resized=tuple(resized))


def convert_patch_embedding_to_grey(weight: Tensor, bias: Tensor) -> tuple[Tensor, Tensor]:
    """Convert SAM's RGB patch embedding to one for grey frames in 0..1, with exactly the same result.

    SAM sees (255 g - mean) / std in each channel; scale and shift become part of weight [D,1,p,p] and bias [D].
    """
    mean, std = (weight.new_tensor(values)[:, None, None] for values in (SAM_MEAN, SAM_STD))
    scaled = weight / std
    return 255 * scaled.sum(1, keepdim=True), bias - (scaled * mean).sum((1, 2, 3))


def _resize_position_embedding(name: str, value: Tensor, shape: torch.Size) -> Tensor:
    """Interpolate an absolute or relative position embedding. Other tensors are unchanged, and rejected later."""
    if name == "image_encoder.pos_embed" and value.dim() == 4 and value.shape[3] == shape[3]:
        return resize_positions(value, (shape[1], shape[2]))
    if ".rel_pos_" in name and value.dim() == 2 and value.shape[1] == shape[1]:
        return F.interpolate(value.T[None], size=shape[0], mode="linear", align_corners=False)[0].T
    return value


def rename_key(key: str, rules: Sequence[RenameRule]) -> str:
    """Apply the rules to a key, one after the other."""
    for pattern, replacement in rules:
        key = re.sub(pattern, replacement, key)
    return key


def _require_medivista(model: nn.Module) -> MediViSTA:
    if not isinstance(model, MediViSTA):
        raise CheckpointError(f"These weights are for MediViSTA-SAM; the model is {type(model).__name__}.")
    return model


def _check_variant(state: Mapping[str, Tensor], model: MediViSTA, source: str) -> None:
    """Reject a checkpoint of another encoder size with one clear message, rather than one error per key."""
    block_indices = {int(m[1]) for key in state if (m := re.match(r"image_encoder\.blocks\.(\d+)\.", key))}
    norm = state.get("image_encoder.blocks.0.norm1.weight")
    if not block_indices or norm is None:
        raise CheckpointError(f"The file holds no image encoder of the kind {source}: it has no block 0.")
    file_size = (len(block_indices), len(norm))  # depth and width
    model_size = (model.image_encoder.shape.depth, model.image_encoder.shape.dim)
    if file_size != model_size:
        names = {(variant.depth, variant.dim): name for name, variant in VARIANTS.items()}
        remedy = f"Set model.variant={names[file_size]}." if file_size in names else "No model.variant is of that size."
        raise CheckpointError(
            f"The file ({source}) has {file_size[0]} blocks of width {file_size[1]}, "
            f"the model {model_size[0]} of width {model_size[1]}. {remedy}"
        )
