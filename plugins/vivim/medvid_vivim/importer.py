"""Checkpoint import for the original Vivim (and its forks), and for SegFormer.

This implementation uses the original's parameter names, so an import does little more than drop unused entries.
"""

import re
from collections.abc import Mapping, Sequence
from typing import cast

from torch import Tensor, nn

from medvid_core.errors import CheckpointError
from medvid_core.weights import ImportReport, load_strictly
from medvid_vivim.network import Vivim

UNUSED_KEYS: Mapping[str, str] = {
    "encoder.downsample_layers.layer_norm.*": "SegFormer's norm at the end of a stage, which Vivim skips",
    "decoder.classifier.*": "SegFormer's own classifier, which Vivim replaces by 'out'",
    "criterion.*": "part of the training loss, not of the network",
}
"""Patterns of checkpoint keys that the network does not use, each with the reason."""

LIGHTNING_PREFIX = "model."

_SEGFORMER_NAMES = {
    r"\bstages\.(\d+)\.blocks\.": r"encoder.block.\1.",
    r"\bstages\.(\d+)\.(patch_embeddings|layer_norm)\.": r"encoder.\2.\1.",
    r"\.q_proj\.": ".self.query.",
    r"\.k_proj\.": ".self.key.",
    r"\.v_proj\.": ".self.value.",
    r"\.o_proj\.": ".output.dense.",
    r"\.sequence_reduction\.sequence_reduction\.": ".self.sr.",
    r"\.sequence_reduction\.layer_norm\.": ".self.layer_norm.",
    r"\.mlp\.fc": ".mlp.dense",
    r"\.layernorm_before\.": ".layer_norm_1.",
    r"\.layernorm_after\.": ".layer_norm_2.",
    r"\.linear_projections\.": ".linear_c.",
    r"^(segformer\.)?encoder\.": "encoder.downsample_layers.",
    r"^decode_head\.": "decoder.",
}
"""Regular expression replacements, applied in order.

They first map the module names of Hugging Face transformers to the keys of its checkpoint files, and then those keys
to Vivim's.
"""


def import_upstream(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load a state dict of the original Vivim or of its ovarian fork, bare or from a Lightning checkpoint.

    Raises:
        CheckpointError: keys are missing, unexpected or of another shape; the model is unchanged.
    """
    # Remove only a leading prefix, because the names of nested modules may also contain "model.".
    unprefixed_state = {key.removeprefix(LIGHTNING_PREFIX): value for key, value in state.items()}
    if len(unprefixed_state) != len(state):
        raise CheckpointError(
            f"Some keys occur with and without the prefix {LIGHTNING_PREFIX!r}, so it is unclear which to load."
        )
    hint = (
        "An edge head in the file (edgeocr_cls_head) needs model.edge=true. The file's number of classes must match "
        "the output, and its widths and depths the model. config_from_upstream translates the original's arguments."
    )
    return _load(model, unprefixed_state, source="original Vivim", unused_keys=UNUSED_KEYS, new_keys=[], hint=hint)


def import_segformer(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load encoder and decoder from a Hugging Face SegFormer checkpoint; Mamba layers and heads stay as initialised.

    A checkpoint of the encoder alone (ImageNet classification) leaves the decoder as initialised too.

    Raises:
        CheckpointError: keys are missing, unexpected or of another shape; the model is unchanged.
    """
    renamed_state = {_rename_segformer_key(key): value for key, value in state.items()}
    new_keys = ["encoder.stages.*", "out.*", "edgeocr_cls_head.*"]
    if not any(key.startswith("decoder.") for key in renamed_state):
        new_keys.append("decoder.*")
    unused_keys = {**UNUSED_KEYS, "classifier.*": "SegFormer's image classifier"}
    hint = "Choose the same encoder with model.variant, and the same decoder width with model.decoder_width."
    return _load(model, renamed_state, "SegFormer", unused_keys, new_keys, hint)


def _load(
    model: nn.Module,
    state: Mapping[str, Tensor],
    source: str,
    unused_keys: Mapping[str, str],
    new_keys: Sequence[str],
    hint: str,
) -> ImportReport:
    """Load weights strictly, except that ``unused_keys`` are skipped and ``new_keys`` may be missing.

    No published checkpoint has the detail branch (``model.details``). If it is missing, it is initialised so that it
    adds nothing to the output.
    """
    new_keys = [*new_keys, "details.*", "outlines.*"]
    report = load_strictly(model, state, source=source, dead=unused_keys, fresh=new_keys, hint=hint)
    if any(name.startswith("details.") for name in report.initialised):
        cast(Vivim, model).zero_detail_branch()
    return report


def _rename_segformer_key(key: str) -> str:
    for pattern, replacement in _SEGFORMER_NAMES.items():
        key = re.sub(pattern, replacement, key)
    return key
