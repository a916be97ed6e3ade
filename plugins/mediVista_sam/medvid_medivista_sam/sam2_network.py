"""Build transformers' SAM 2 for video: of a published size, from a folder, or a tiny one."""

from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from medvid_core.errors import CheckpointError
from medvid_core.specs import Weights
from medvid_core.weights import get_download_folder, read_state
from medvid_medivista_sam import wrapping
from medvid_medivista_sam.sam2_config import HIERA_SIZES, RANDOM_WEIGHTS, HieraSize, SAM2Config
from medvid_medivista_sam.sam2_importer import import_hf, import_meta
from medvid_medivista_sam.sam2_savings import remove_redundant_work
from medvid_medivista_sam.weights import SAM2_WEIGHTS
from medvid_medivista_sam.wrapping import CHECKPOINT_FILES, Network

_TINY_SIDE = 64
"""The default input size of the tiny network, in pixels."""

_ADVICE = (
    "Use --weights medsam2, --weights sam2.1-tiny or --weights FILE.pt (in Python: weights=…); "
    "or set model.weights=FOLDER, with config.json and model.safetensors (no pickled weights), "
    "e.g. those of facebook/sam2.1-hiera-tiny."
)


def build_network(config: SAM2Config) -> Network:
    """Return the network of a variant, of a local folder, of published weights, or a tiny one.

    Raises:
        ConfigError: no weights are given.
        CheckpointError: the weights are missing or damaged.
    """
    # If model.image_size is left at its default, the weights decide the size.
    custom_side = None if config.image_size == SAM2Config.image_size else config.image_size
    matching_weights = [weights for weights in SAM2_WEIGHTS if weights.name == config.weights]
    if config.variant:
        net = _build_untrained(HIERA_SIZES[config.variant], config.image_size)
    elif config.weights == RANDOM_WEIGHTS:
        net = _build_tiny(custom_side or _TINY_SIDE)
    elif matching_weights and not Path(config.weights).is_dir():
        net = _load_published(matching_weights[0], custom_side)
    else:
        folder = wrapping.require_weights_folder(CHECKPOINT_FILES, config.weights, _ADVICE)
        edit_config = partial(_set_image_size, side=custom_side) if custom_side else None
        model_class = wrapping.import_modeling("sam2_video").Sam2VideoModel
        net = wrapping.load_pretrained(model_class, folder, "SAM 2 for video", _ADVICE, edit_config)
    return remove_redundant_work(net)


def _load_published(weights: Weights, custom_side: int | None) -> Network:
    """Load published weights from the download folder, in Meta's or transformers' layout, whichever is there."""
    # sam2.1-tiny and sam2.1-hiera-tiny, for example, are the same weights in the two layouts.
    equivalents = [
        other for other in SAM2_WEIGHTS if other.name.replace("hiera-", "") == weights.name.replace("hiera-", "")
    ]
    downloaded = [other for other in (weights, *equivalents) if (get_download_folder() / other.file).is_file()]
    if not downloaded:
        raise CheckpointError(
            f"model.weights={weights.name} has not been downloaded to {get_download_folder()}. "
            f"Use --weights {weights.name} instead (in Python: weights={weights.name!r}), which downloads it."
        )
    side = custom_side or weights.settings.get("model.image_size", SAM2Config.image_size)
    net = _build_untrained(HIERA_SIZES[weights.settings["model.variant"]], side)
    if torch.get_default_device().type != "meta":
        checkpoint = downloaded[0]
        state = read_state(get_download_folder() / checkpoint.file)
        load = import_hf if checkpoint.source == "hf" else import_meta
        load(state, nn.ModuleDict({"net": net}))  # the importers expect a model that holds the network as `net`
    return net


def _set_image_size(config: Any, side: int) -> None:
    """Set the input size, and all grid sizes that follow from it: transformers derives none. No weight is affected."""
    config.image_size = config.prompt_encoder_config.image_size = side
    config.vision_config.backbone_config.image_size = [side, side]
    config.vision_config.backbone_feature_sizes = [[side // stride, side // stride] for stride in (4, 8, 16)]
    config.memory_attention_rope_feat_sizes = [side // 16, side // 16]


def _build_untrained(hiera: HieraSize, side: int) -> Network:
    """Build an untrained SAM 2.1 for square frames of this side."""
    widths = [hiera.width * 2**stage for stage in range(4)]
    heads = [hiera.heads * 2**stage for stage in range(4)]
    return _build(side, vision_config=_describe_encoder(hiera, widths, heads))


def _build_tiny(side: int) -> Network:
    """The smallest network that the library's code allows (64 channels of memory, more in the features)."""
    width = 128
    hiera = HieraSize(width=8, heads=1, blocks=(1, 1, 2, 1), global_blocks=(3,), windows=(4, 4, 2, 2), positions=4)
    encoder = _describe_encoder(hiera, widths=[8, 16, 24, 32], heads=[1, 1, 1, 1])
    net = _build(
        side, vision_config=encoder | {"fpn_hidden_size": width}, **wrapping.make_tiny_tracker_config(side, width)
    )
    # untrained, the score that decides whether an object is hidden is noise, and hidden objects have no gradient
    nn.init.constant_(net.mask_decoder.pred_obj_score_head.proj_out.bias, 10.0)
    return net


def _describe_encoder(hiera: HieraSize, widths: list[int], heads: list[int]) -> dict[str, Any]:
    """Return the library's settings for an image encoder, given the channels and heads of each stage."""
    backbone = {
        "model_type": "sam2_hiera_det_model",
        "hidden_size": hiera.width,
        "blocks_per_stage": list(hiera.blocks),
        "embed_dim_per_stage": widths,
        "num_attention_heads_per_stage": heads,
        "window_size_per_stage": list(hiera.windows),
        "global_attention_blocks": list(hiera.global_blocks),
        "window_positional_embedding_background_size": [hiera.positions, hiera.positions],
    }
    return {"backbone_config": backbone, "backbone_channel_list": widths[::-1]}


def _build(side: int, **settings: Any) -> Network:
    library = wrapping.import_modeling("sam2_video")
    config = library.Sam2VideoConfig(**settings)
    _set_image_size(config, side)
    return library.Sam2VideoModel(config)
