"""Build transformers' SAM 2 for video: of a published size, from a folder, or a tiny one."""

from __future__ import annotations

from typing import Any

from torch import nn

from medvid_medivista_sam import wrapping
from medvid_medivista_sam.sam2_config import HIERAS, RANDOM, Hiera, SAM2Config
from medvid_medivista_sam.wrapping import FILES, Network

_ADVICE = (
    "Use --weights medsam2, --weights sam2.1-tiny or --weights FILE.pt; or set model.weights=FOLDER, with config.json "
    "and model.safetensors (no pickled weights), e.g. those of facebook/sam2.1-hiera-tiny."
)


def network(config: SAM2Config) -> Network:
    """The network of a variant, of a local folder, or a tiny one."""
    if config.variant:
        return _untrained(HIERAS[config.variant], config.image_size)
    if config.weights == RANDOM:
        return _random()
    folder = wrapping.folder_with(FILES, config.weights, _ADVICE)
    return wrapping.pretrained(_library().Sam2VideoModel, folder, "SAM 2 for video", _ADVICE)


def _untrained(hiera: Hiera, side: int) -> Network:
    """SAM 2.1 for frames of this side. The library does not derive the sizes of its grids from ``image_size``."""
    library = _library()
    widths = [hiera.width * 2**stage for stage in range(4)]
    config = library.Sam2VideoConfig(
        image_size=side,
        vision_config={
            "backbone_config": {
                "model_type": "sam2_hiera_det_model",
                "hidden_size": hiera.width,
                "image_size": [side, side],
                "blocks_per_stage": list(hiera.blocks),
                "embed_dim_per_stage": widths,
                "num_attention_heads_per_stage": [hiera.heads * 2**stage for stage in range(4)],
                "window_size_per_stage": list(hiera.windows),
                "global_attention_blocks": list(hiera.global_blocks),
                "window_positional_embedding_background_size": [hiera.positions, hiera.positions],
            },
            "backbone_channel_list": widths[::-1],
            "backbone_feature_sizes": [[side // stride, side // stride] for stride in (4, 8, 16)],
        },
        prompt_encoder_config={"image_size": side},
        memory_attention_rope_feat_sizes=[side // 16, side // 16],
    )
    return library.Sam2VideoModel(config)


def _random() -> Network:
    """The smallest network that the library's code allows (64 channels of memory, more in the features)."""
    library = _library()
    side, width = 64, 128
    config = library.Sam2VideoConfig(
        vision_config={
            "backbone_config": {
                "model_type": "sam2_hiera_det_model",
                "hidden_size": 8,
                "image_size": [side, side],
                "blocks_per_stage": [1, 1, 2, 1],
                "embed_dim_per_stage": [8, 16, 24, 32],
                "num_attention_heads_per_stage": [1, 1, 1, 1],
                "window_size_per_stage": [4, 4, 2, 2],
                "global_attention_blocks": [3],
                "window_positional_embedding_background_size": [4, 4],
            },
            "backbone_channel_list": [32, 24, 16, 8],
            "backbone_feature_sizes": [[side // stride, side // stride] for stride in (4, 8, 16)],
            "fpn_hidden_size": width,
        },
        memory_attention_rope_feat_sizes=[side // 16, side // 16],
        **wrapping.tiny_tracker(side, width),
    )
    net = library.Sam2VideoModel(config)
    # untrained, the score that decides whether an object is hidden is noise, and hidden objects have no gradient
    nn.init.constant_(net.mask_decoder.pred_obj_score_head.proj_out.bias, 10.0)
    return net


def _library() -> Any:
    """The library's module of SAM 2 for video."""
    return wrapping.modeling("sam2_video")
