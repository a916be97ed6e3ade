"""Checkpoint conversion for SAM (in the layouts of Meta, timm and transformers) and both versions of MediViSTA-SAM.

    function       file                                               model.wiring
    import_meta    SAM, as Meta publishes it                          any
    import_timm    SAM's image encoder, from timm                     any
    import_hf      SAM, from transformers                             any
    import_v1      first version (MediViSTA-SAM, arXiv 2309.13539)    released, paper
    import_v2      second version (MediViSTA, IEEE JBHI 2025)         fusion

``model.wiring`` selects the architecture; a fourth value, ``sam``, is an unmodified SAM with added layers.

Each function describes its kind of file with a `CheckpointFormat`. `_load_state` then takes four steps:

1. Drop the keys that the model does not use. `unmatched_keys` lists them as `DropReasons`: glob pattern -> reason.
2. Rename the others to the model's names, which are Meta's and timm's (`renaming`)::

       vision_encoder.layers.0.layer_norm1.weight  (transformers)  ->  image_encoder.blocks.0.norm1.weight
       image_encoder.blocks.0.mlp.lin1.weight      (Meta)          ->  image_encoder.blocks.0.mlp.fc1.weight

3. Interpolate position embeddings of another grid size, and convert an RGB patch embedding for a grey model
   (`reshaping`).
4. Load strictly: a key that is neither loaded nor dropped with a reason makes the file invalid.
"""

import fnmatch
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import NamedTuple

from torch import Tensor, nn

from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_medivista_sam.config import VARIANTS
from medvid_medivista_sam.network.model import MediViSTA
from medvid_medivista_sam.renaming import (
    FIRST_VERSION_RULES,
    MLP_RULE,
    SECOND_VERSION_RULES,
    TRANSFORMERS_RULES,
    RenameRule,
    rename_key,
)
from medvid_medivista_sam.reshaping import ResizedTensor, match_input_channels, resize_to_model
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

UNUSED_BLOCK_REASON = "model.wiring=released uses only the last encoder block, as the published code does"

_MEDIVISTA_HINT = (
    "The output must have as many classes as the file has mask_tokens, and model.variant must match the file's size."
)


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


# -- One importer for each kind of file


def import_meta(state: Mapping[str, Tensor], model: nn.Module) -> SamReport:
    """Load SAM from Meta's files (``sam_vit_b_01ec64.pth``, and those of vit_l and vit_h).

    The modules that MediViSTA adds keep their initial weights. Only ``wiring=sam`` loads SAM's mask head.

    Raises:
        CheckpointError: the file is of another variant, or keys are missing, unexpected or of another shape; the model
            is unchanged.
    """
    hint = "Is it a file of SAM as Meta publishes it? model.variant must name its size."
    return _load_sam(state, model, name="Meta SAM", hint=hint, rename_rules=[MLP_RULE])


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
    resized_state, resized = resize_to_model(renamed_state, model_state)
    converted_state = match_input_channels(resized_state, model_state)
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
    block_matches = [re.match(r"image_encoder\.blocks\.(\d+)\.", key) for key in state]
    block_indices = {int(match[1]) for match in block_matches if match}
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
