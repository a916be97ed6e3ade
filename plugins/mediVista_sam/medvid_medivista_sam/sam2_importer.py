"""Weights of SAM 2.1 in Meta's layout, which MedSAM2 shares, renamed for transformers' ``Sam2VideoModel``.

For example:

    image_encoder.trunk.blocks.0.norm1.weight   ->  vision_encoder.backbone.blocks.0.layer_norm1.weight
    sam_mask_decoder.output_upscaling.3.bias    ->  mask_decoder.upscale_conv2.bias
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from medvid_core.errors import CheckpointError
from medvid_core.specs import Weights
from medvid_core.weights import ImportReport, load_strictly
from medvid_medivista_sam import wrapping
from medvid_medivista_sam.renaming import RenameRule, rename_key
from medvid_medivista_sam.sam2_config import HIERA_SIZES, SAM2Config

_DOWNSAMPLER_PREFIX = r"(?<=mask_downsampler\.)encoder\."
_MLP_HEAD_PREFIX = r"(_head|_mlps\.\d|^object_pointer_proj)\.layers\."

META_RULES: Sequence[RenameRule] = (
    (r"^sam_", ""),
    # image encoder
    (r"^image_encoder\.trunk\.", "vision_encoder.backbone."),
    (r"^image_encoder\.(neck\.convs\.\d)\.conv\.", r"vision_encoder.\1."),
    (r"\.patch_embed\.proj\.", ".patch_embed.projection."),
    # prompt encoder and mask decoder: Meta numbers convolution, norm and activation in one sequence, hence the // 3
    (r"\.pe_layer\.positional_encoding_gaussian_matrix$", ".shared_embedding.positional_embedding"),
    (r"\.mask_downscaling\.([036])\.", lambda m: f".mask_embed.conv{int(m[1]) // 3 + 1}."),
    (r"\.mask_downscaling\.([14])\.", lambda m: f".mask_embed.layer_norm{int(m[1]) // 3 + 1}."),
    (r"\.output_upscaling\.([03])\.", lambda m: f".upscale_conv{int(m[1]) // 3 + 1}."),
    (r"\.output_upscaling\.1\.", ".upscale_layer_norm."),
    # memory encoder
    (_DOWNSAMPLER_PREFIX + r"(0|3|6|9)\.", lambda m: f"layers.{int(m[1]) // 3}.conv."),
    (_DOWNSAMPLER_PREFIX + r"(1|4|7|10)\.", lambda m: f"layers.{int(m[1]) // 3}.layer_norm."),
    (_DOWNSAMPLER_PREFIX + r"12\.", "final_conv."),
    (r"\.pix_feat_proj\.", ".feature_projection."),
    (r"^memory_encoder\.out_proj\.", "memory_encoder.projection."),
    (r"\.fuser\.", ".memory_fuser."),
    (r"\.dwconv", ".depthwise_conv"),
    (r"\.pwconv", ".pointwise_conv"),
    (r"\.gamma$", ".scale"),
    # memory and object pointers
    (r"^maskmem_tpos_enc$", "memory_temporal_positional_encoding"),
    (r"^no_mem_embed$", "no_memory_embedding"),
    (r"^no_mem_pos_enc$", "no_memory_positional_encoding"),
    (r"^no_obj_ptr$", "no_object_pointer"),
    (r"^no_obj_embed_spatial$", "occlusion_spatial_embedding_parameter"),
    (r"^obj_ptr_proj\.", "object_pointer_proj."),
    (r"^obj_ptr_tpos_proj\.", "temporal_positional_encoding_projection_layer."),
    # everywhere: norms, attention, and MLPs of two and three layers
    (r"\.norm", ".layer_norm"),
    (r"\.out_proj\.", ".o_proj."),
    (r"\.mlp\.layers\.0\.", ".mlp.proj_in."),
    (r"\.mlp\.layers\.1\.", ".mlp.proj_out."),
    (_MLP_HEAD_PREFIX + r"0\.", r"\1.proj_in."),
    (_MLP_HEAD_PREFIX + r"1\.", r"\1.layers.0."),
    (_MLP_HEAD_PREFIX + r"2\.", r"\1.proj_out."),
)
"""Rules that rename Meta's keys to those of transformers. They are applied in this order."""

_BACKBONE_POSITIONS_KEY = "vision_encoder.backbone.pos_embed"
_POINT_EMBEDDING_KEYS = [f"net.prompt_encoder.point_embeddings.{label}.weight" for label in range(4)]
_PROMPT_POSITIONS_KEY = "net.prompt_encoder.shared_embedding.positional_embedding"


def import_meta(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load Meta's ``sam2.1_hiera_*.pt``, or a file fine-tuned from one, such as ``MedSAM2_latest.pt``.

    Raises:
        CheckpointError: keys are missing, unexpected or of another shape; the model is unchanged.
    """
    renamed_state = {f"net.{rename_key(key, META_RULES)}": value for key, value in state.items()}
    # Meta stores one embedding per point label, and transformers stores them all in one table.
    has_point_embeddings = all(
        key in renamed_state and renamed_state[key].shape == (1, 256) for key in _POINT_EMBEDDING_KEYS
    )
    if has_point_embeddings:
        renamed_state["net.prompt_encoder.point_embed.weight"] = torch.cat(
            [renamed_state.pop(key) for key in _POINT_EMBEDDING_KEYS]
        )
    if _PROMPT_POSITIONS_KEY in renamed_state:  # the library holds it twice
        renamed_state["net.shared_image_embedding.positional_embedding"] = renamed_state[_PROMPT_POSITIONS_KEY]
    hint = "Is it a file of SAM 2.1 (not 2.0) or MedSAM2? model.variant must name its size."
    return load_strictly(model, renamed_state, source="SAM 2.1 in Meta's layout", dead={}, hint=hint)


def import_hf(state: Mapping[str, Tensor], model: nn.Module) -> ImportReport:
    """Load the weights of transformers' ``Sam2VideoModel`` (``facebook/sam2.1-hiera-tiny`` and its larger versions).

    Raises:
        CheckpointError: as `import_meta`.
    """
    renamed_state = {f"net.{key}": value for key, value in state.items()}
    # These two are tied, so a file may store only one of them.
    tied_keys = (_PROMPT_POSITIONS_KEY, "net.shared_image_embedding.positional_embedding")
    for key, tied_key in (tied_keys, tied_keys[::-1]):
        if key not in renamed_state and tied_key in renamed_state:
            renamed_state[key] = renamed_state[tied_key]
    hint = "Is it the model.safetensors of transformers' Sam2VideoModel? model.variant must name its size."
    return load_strictly(model, renamed_state, source="transformers SAM 2.1", dead={}, hint=hint)


def recognises(path: Path) -> Weights | None:
    """Identify a ``Sam2VideoModel`` checkpoint by its keys and a ``config.json`` beside it; None for other files.

    Raises:
        CheckpointError: that ``config.json`` is damaged.
    """
    try:
        with safe_open(path, "pt") as file:
            keys = list(file.keys())
            if "no_object_pointer" not in keys or _BACKBONE_POSITIONS_KEY not in keys:
                return None
            width = file.get_slice(_BACKBONE_POSITIONS_KEY).get_shape()[1]
    except SafetensorError, OSError:
        return None
    depth = len({key.split(".")[3] for key in keys if key.startswith("vision_encoder.backbone.blocks.")})
    variants = [name for name, hiera in HIERA_SIZES.items() if (hiera.width, sum(hiera.blocks)) == (width, depth)]
    image_size = _read_image_size(path)
    settings: dict[str, Any]
    if variants and "occlusion_spatial_embedding_parameter" in keys:  # new in 2.1
        settings = {"model.weights": "", "model.variant": variants[0]}
        if image_size not in (None, SAM2Config.image_size):
            settings |= {"model.image_size": image_size, "clip.size": (image_size, image_size)}
    elif image_size is not None:
        settings = {"model.weights": str(path.parent.absolute())}
    else:
        return None
    terms = "unknown. Those of Meta's SAM 2 are: Apache-2.0"
    return Weights(name=f"{path.name}, with the keys of SAM 2", source="hf", file="", terms=terms, settings=settings)


def _read_image_size(weights_path: Path) -> int | None:
    """Return the input size from the ``config.json`` beside a ``model.safetensors``; None without these two files."""
    config_name, weights_name = wrapping.CHECKPOINT_FILES
    if weights_path.name != weights_name or not weights_path.with_name(config_name).is_file():
        return None
    config_class = wrapping.import_modeling("sam2_video").Sam2VideoConfig
    try:
        image_size: int = config_class.from_pretrained(weights_path.parent, local_files_only=True).image_size
    except Exception as error:  # damaged files fail in many ways
        raise CheckpointError(f"The config.json beside {weights_path} cannot be read: {error}") from error
    return image_size
