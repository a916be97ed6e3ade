"""Checkpoint conversion for SAM (in the layouts of Meta, timm and transformers) and both versions of MediViSTA-SAM.

    function       file                                               model.wiring
    import_meta    SAM, as Meta publishes it                          any
    import_timm    SAM's image encoder, from timm                     any
    import_hf      SAM, from transformers                             any
    import_v1      first version (MediViSTA-SAM, arXiv 2309.13539)    released, paper
    import_v2      second version (MediViSTA, IEEE JBHI 2025)         fusion

``model.wiring`` selects the architecture; a fourth value, ``sam``, is an unmodified SAM with added layers.

Each function describes its kind of file with a `CheckpointFormat`. `_load_state` then takes four steps:

1. Drop the keys that the model does not use. `unmatched_keys` lists them, with the reasons.
2. Rename the others to the model's names, which are Meta's and timm's::

       vision_encoder.layers.0.layer_norm1.weight  (transformers)  ->  image_encoder.blocks.0.norm1.weight
       image_encoder.blocks.0.mlp.lin1.weight      (Meta)          ->  image_encoder.blocks.0.mlp.fc1.weight

3. Interpolate position embeddings of another grid size, and convert an RGB patch embedding for a grey model.
4. Load strictly: a key that is neither loaded nor dropped with a reason makes the file invalid.
"""

import fnmatch
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_medivista_sam.config import VARIANTS
from medvid_medivista_sam.network.encoder import SAM_MEAN, SAM_STD
from medvid_medivista_sam.network.layers import resize_positions
from medvid_medivista_sam.network.model import MediViSTA
from medvid_medivista_sam.unmatched_keys import (
    FIRST_VERSION_UNUSED,
    INTACT_WIRING_ADDED_KEYS,
    IOU_HEAD_KEYS,
    MULTIMASK_KEYS,
    PUBLISHED_WIRING_ADDED_KEYS,
    SAM_MASK_HEAD_KEYS,
    SECOND_VERSION_UNUSED,
    WIRING_DEPENDENT_KEYS,
    WIRING_WARNINGS,
    DropReasons,
)

ENCODER_PREFIX = "image_encoder."

_PATCH_WEIGHT_KEY = "image_encoder.patch_embed.proj.weight"
_PATCH_BIAS_KEY = "image_encoder.patch_embed.proj.bias"

UNUSED_BLOCK_REASON = "model.wiring=released uses only the last encoder block, as the published code does"

_MEDIVISTA_HINT = (
    "The output must have as many classes as the file has mask_tokens, and model.variant must match the file's size."
)

Shape = tuple[int, ...]
RenameRule = tuple[str, str | Callable[[re.Match[str]], str]]
"""The pattern and the replacement of `re.sub`."""


@dataclass(frozen=True, kw_only=True)
class CheckpointFormat:
    """How the keys of one kind of checkpoint file correspond to those of the model.

    Attributes:
        name: the format's name in reports and error messages.
        hint: advice for the error message if a file does not match the model.
        rename_rules: translate the file's keys into the model's.
        always_dropped: keys of the file that are never loaded.
        dropped_if_unmatched: keys of the file that are dropped only if the model has no such key.
        not_in_file: glob patterns of the model's keys that such files lack. They keep their initial values.
    """

    name: str
    hint: str
    rename_rules: Sequence[RenameRule]
    always_dropped: DropReasons
    dropped_if_unmatched: DropReasons
    not_in_file: Sequence[str]


class ResizedTensor(NamedTuple):
    """A tensor whose shape in the file differs from its shape in the model."""

    key: str
    file_shape: Shape
    model_shape: Shape


class EncoderSize(NamedTuple):
    """The number of transformer blocks of an image encoder, and their channels."""

    depth: int
    width: int


@dataclass(frozen=True, kw_only=True)
class SamReport(ImportReport):
    """The outcome of loading a file.

    Attributes:
        resized: entries resized to fit the model, with the shapes in the file and in the model.
        caveat: a warning if the model's wiring does not keep SAM intact.
    """

    resized: tuple[ResizedTensor, ...] = ()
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


# -- Rename rules: from the keys of a file to those of the model

_MLP_RULE: RenameRule = (r"^(image_encoder\.blocks\.\d+\.mlp)\.lin", r"\1.fc")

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
    _MLP_RULE,
    (r"^image_encoder\.inc\.double_conv\.", "image_encoder.stem.levels.0."),
    (r"^image_encoder\.down(\d)\.maxpool_conv\.1\.double_conv\.", r"image_encoder.stem.levels.\1."),
    (r"^(image_encoder\.blocks\.\d+)\.temporal_norm1\.", r"\1.temporal_norm."),
    (r"^(image_encoder\.blocks\.\d+)\.cross_frame_attention\.", r"\1.cross_attn."),
    (r"^(image_encoder\.blocks\.\d+)\.MLP_Adapter\.D_fc", r"\1.adapter.fc"),
    (_FILE_UP_LEVEL + r"MHCA\.(query|key|value)\.weight$", _MODEL_UP_LEVEL + r"attention.\2"),
    (_FILE_UP_LEVEL + r"MHCA\.Yconv\.", _MODEL_UP_LEVEL + "attention.deep_in."),
    (_FILE_UP_LEVEL + r"MHCA\.conv\.", _MODEL_UP_LEVEL + "attention.gate."),
    (_FILE_UP_LEVEL + r"MHCA\.Sconv\.(\d)\.", _shift_layer_index("fine_in")),
    (_FILE_UP_LEVEL + r"MHCA\.Yconv2\.(\d)\.", _shift_layer_index("deep_out")),
    (_FILE_UP_LEVEL + r"conv\.", _MODEL_UP_LEVEL + "merge."),
    (r"^mask_decoder\.ch_adjust\.", "mask_decoder.up_path.adjust."),
    (r"^mask_decoder\.ch_adjust1\.", "mask_decoder.up_path.final."),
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


def rename_key(key: str, rules: Sequence[RenameRule]) -> str:
    """Apply the rules to a key, one after the other."""
    for pattern, replacement in rules:
        key = re.sub(pattern, replacement, key)
    return key


# -- One importer for each kind of file


def import_meta(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load SAM from Meta's files (``sam_vit_b_01ec64.pth``, and those of vit_l and vit_h).

    The modules that MediViSTA adds keep their initial weights. Only ``wiring=sam`` loads SAM's mask head.

    Raises:
        CheckpointError: the file is of another variant, or keys are missing, unexpected or of another shape; the model
            is unchanged.
    """
    hint = "Is it a file of SAM as Meta publishes it? model.variant must name its size."
    return _load_sam(state, model, name="Meta SAM", hint=hint, rename_rules=[_MLP_RULE])


def import_timm(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load SAM's image encoder from timm's weights (``samvit_base_patch16.sa1b`` and its larger versions).

    Such files have neither prompt encoder nor mask decoder: both stay as initialised.

    Raises:
        CheckpointError: as `import_meta`.
    """
    hint = "Is it timm's samvit_base_patch16, samvit_large_patch16 or samvit_huge_patch16? model.variant must fit."
    prefixed_state = {ENCODER_PREFIX + key: value for key, value in state.items()}
    missing_modules = ("prompt_encoder.*", "mask_decoder.*")
    return _load_sam(prefixed_state, model, name="timm SAM", hint=hint, missing_modules=missing_modules)


def import_hf(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load SAM from the weights of transformers' ``SamModel`` (``facebook/sam-vit-base`` and its larger versions).

    Raises:
        CheckpointError: as `import_meta`.
    """
    hint = "Is it the model.safetensors of transformers' SamModel? model.variant must name its size."
    renamed_state = {rename_key(key, TRANSFORMERS_RULES): value for key, value in state.items()}
    return _load_sam(renamed_state, model, name="transformers SAM", hint=hint)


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
    not_in_file = ["image_encoder.blocks.*.cross_norm.*", "image_encoder.blocks.*.attn.rel_pos_?"]
    if config.up_path == "sam":
        not_in_file.append("mask_decoder.output_upscaling.*")
    file_format = CheckpointFormat(
        name="MediViSTA-SAM, first version",
        hint=_MEDIVISTA_HINT,
        rename_rules=FIRST_VERSION_RULES,
        always_dropped=IOU_HEAD_KEYS,
        dropped_if_unmatched=FIRST_VERSION_UNUSED,
        not_in_file=not_in_file,
    )
    return _load_state(state, model, file_format)


def import_v2(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load the second version's state dict, for ``wiring=fusion``; unpublished parts stay as initialised.

    Set ``model.grid`` to the file's (16 for frames of 256 pixels) to keep its table of positions as it is.

    Raises:
        CheckpointError: as `import_v1`.
    """
    if _require_medivista(model).config.wiring != "fusion":
        raise CheckpointError("Weights of the second version need model.wiring=fusion.")
    file_format = CheckpointFormat(
        name="MediViSTA, second version",
        hint=_MEDIVISTA_HINT,
        rename_rules=SECOND_VERSION_RULES,
        always_dropped=IOU_HEAD_KEYS,
        dropped_if_unmatched=SECOND_VERSION_UNUSED,
        not_in_file=("image_encoder.branch.detail.*", "image_encoder.factors.*", "image_encoder.blocks.*.cores.*"),
    )
    return _load_state(state, model, file_format)


# -- Loading


def _load_sam(
    state: Mapping[str, Tensor],
    model: nn.Module,
    *,
    name: str,
    hint: str,
    rename_rules: Sequence[RenameRule] = (),
    missing_modules: Sequence[str] = (),
) -> SamReport:
    """Load a checkpoint of SAM itself, and warn if the model's wiring loses some of its pretraining.

    ``missing_modules`` are glob patterns of SAM's own keys that the file lacks. The other arguments are fields of
    `CheckpointFormat`.
    """
    wiring = _require_medivista(model).config.wiring
    keeps_sam_intact = wiring == "sam"
    dropped_head_keys = MULTIMASK_KEYS if keeps_sam_intact else SAM_MASK_HEAD_KEYS
    added_keys = INTACT_WIRING_ADDED_KEYS if keeps_sam_intact else PUBLISHED_WIRING_ADDED_KEYS
    file_format = CheckpointFormat(
        name=name,
        hint=hint,
        rename_rules=rename_rules,
        always_dropped={**dropped_head_keys, **IOU_HEAD_KEYS},
        dropped_if_unmatched=WIRING_DEPENDENT_KEYS,
        not_in_file=(*added_keys, *missing_modules),
    )
    report = _load_state(state, model, file_format)
    if keeps_sam_intact:
        return report
    warning = f"The setting model.wiring={wiring} {WIRING_WARNINGS[wiring]}. To keep SAM intact, set model.wiring=sam."
    return replace(report, caveat=warning)


def _load_state(state: Mapping[str, Tensor], model: nn.Module, file_format: CheckpointFormat) -> SamReport:
    """Filter, rename and resize the tensors of a state dict, and load them strictly."""
    medivista = _require_medivista(model)
    _check_variant(state, medivista, file_format.name)
    if medivista.config.wiring == "released":
        file_format = _keep_only_last_block(file_format, medivista.image_encoder.shape.depth)

    model_state = model.state_dict()
    reason_by_dropped_key = _find_dropped_keys(state, file_format.always_dropped)
    kept_state = {key: tensor for key, tensor in state.items() if key not in reason_by_dropped_key}
    renamed_state = _rename_to_model_keys(kept_state, file_format.rename_rules, model_state)
    resized_state, resized = _resize_to_model(renamed_state, model_state)
    converted_state = _match_input_channels(resized_state, model_state)
    report = load_strictly(
        model,
        converted_state,
        source=file_format.name,
        dead=file_format.dropped_if_unmatched,
        fresh=file_format.not_in_file,
        hint=file_format.hint,
    )

    # Extend the report with what was dropped and resized before loading.
    report_fields = {field.name: getattr(report, field.name) for field in fields(report)}
    report_fields["dropped"] = (*reason_by_dropped_key.items(), *report.dropped)
    return SamReport(**report_fields, resized=resized)


def _require_medivista(model: nn.Module) -> MediViSTA:
    if not isinstance(model, MediViSTA):
        raise CheckpointError(f"These weights are for MediViSTA-SAM; the model is {type(model).__name__}.")
    return model


def _check_variant(state: Mapping[str, Tensor], model: MediViSTA, source: str) -> None:
    """Reject a checkpoint of another encoder size with one clear message, rather than one error per key."""
    block_indices = {int(match[1]) for key in state if (match := re.match(r"image_encoder\.blocks\.(\d+)\.", key))}
    norm_weight = state.get("image_encoder.blocks.0.norm1.weight")
    if not block_indices or norm_weight is None:
        raise CheckpointError(f"The file holds no image encoder of the kind {source}: it has no block 0.")
    file_size = EncoderSize(depth=len(block_indices), width=len(norm_weight))
    model_size = EncoderSize(depth=model.image_encoder.shape.depth, width=model.image_encoder.shape.dim)
    if file_size == model_size:
        return
    variant_by_size = {EncoderSize(variant.depth, variant.dim): name for name, variant in VARIANTS.items()}
    if file_size in variant_by_size:
        advice = f"Set model.variant={variant_by_size[file_size]}."
    else:
        advice = "No model.variant is of that size."
    raise CheckpointError(
        f"The file ({source}) has {file_size.depth} blocks of width {file_size.width}, "
        f"the model {model_size.depth} of width {model_size.width}. {advice}"
    )


def _keep_only_last_block(file_format: CheckpointFormat, depth: int) -> CheckpointFormat:
    """Adapt a format to ``wiring=released``, whose only encoder block corresponds to the file's last one."""
    last_block = depth - 1
    earlier_blocks = {f"image_encoder.blocks.{index}.*": UNUSED_BLOCK_REASON for index in range(last_block)}
    last_to_first = (rf"^image_encoder\.blocks\.{last_block}\.", "image_encoder.blocks.0.")
    return replace(
        file_format,
        always_dropped={**file_format.always_dropped, **earlier_blocks},
        rename_rules=[*file_format.rename_rules, last_to_first],
    )


def _find_dropped_keys(state: Mapping[str, Tensor], drop_reasons: DropReasons) -> dict[str, str]:
    """Return the keys that match a pattern, each with the reason of its first matching pattern."""
    reason_by_key = {}
    for key in state:
        for pattern, reason in drop_reasons.items():
            if fnmatch.fnmatchcase(key, pattern):
                reason_by_key[key] = reason
                break
    return reason_by_key


def _rename_to_model_keys(
    state: Mapping[str, Tensor], rules: Sequence[RenameRule], model_state: Mapping[str, Tensor]
) -> dict[str, Tensor]:
    """Rename the keys that the model has. The others keep their name in the file, under which they are reported."""
    renamed_state = {}
    for file_key, tensor in state.items():
        model_key = rename_key(file_key, rules)
        renamed_state[model_key if model_key in model_state else file_key] = tensor
    return renamed_state


def _resize_to_model(
    state: Mapping[str, Tensor], model_state: Mapping[str, Tensor]
) -> tuple[dict[str, Tensor], tuple[ResizedTensor, ...]]:
    """Return the state with its position embeddings resized, and all tensors whose shapes differed from the model's."""
    resized_state = dict(state)
    resized = []
    for key, tensor in state.items():
        if key in model_state and model_state[key].shape != tensor.shape:
            model_shape = model_state[key].shape
            resized_state[key] = _resize_position_embedding(key, tensor, model_shape)
            resized.append(ResizedTensor(key, tuple(tensor.shape), tuple(model_shape)))
    return resized_state, tuple(resized)


def _resize_position_embedding(name: str, value: Tensor, shape: torch.Size) -> Tensor:
    """Interpolate an absolute or relative position embedding. Other tensors are unchanged, and rejected later."""
    if name == "image_encoder.pos_embed" and value.dim() == 4 and value.shape[3] == shape[3]:
        return resize_positions(value, (shape[1], shape[2]))
    if ".rel_pos_" in name and value.dim() == 2 and value.shape[1] == shape[1]:
        return F.interpolate(value.T[None], size=shape[0], mode="linear", align_corners=False)[0].T
    return value


def _match_input_channels(state: dict[str, Tensor], model_state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the state with its RGB patch embedding converted to grey, if the model's patch embedding is grey."""
    model_is_grey = _PATCH_WEIGHT_KEY in model_state and model_state[_PATCH_WEIGHT_KEY].shape[1] == 1
    file_has_patch_embedding = _PATCH_WEIGHT_KEY in state and _PATCH_BIAS_KEY in state
    needs_conversion = model_is_grey and file_has_patch_embedding and state[_PATCH_WEIGHT_KEY].shape[1] == 3
    if not needs_conversion:
        return state
    weight, bias = convert_patch_embedding_to_grey(state[_PATCH_WEIGHT_KEY], state[_PATCH_BIAS_KEY])
    return {**state, _PATCH_WEIGHT_KEY: weight, _PATCH_BIAS_KEY: bias}


def convert_patch_embedding_to_grey(weight: Tensor, bias: Tensor) -> tuple[Tensor, Tensor]:
    """Convert SAM's RGB patch embedding to one for grey frames in 0..1, with exactly the same result.

    SAM sees (255 g - mean) / std in each channel; scale and shift become part of weight [D,1,p,p] and bias [D].
    """
    mean = weight.new_tensor(SAM_MEAN)[:, None, None]
    std = weight.new_tensor(SAM_STD)[:, None, None]
    scaled_weight = weight / std
    grey_weight = 255 * scaled_weight.sum(1, keepdim=True)
    grey_bias = bias - (scaled_weight * mean).sum((1, 2, 3))
    return grey_weight, grey_bias
