"""DINOv2's published weights (Oquab et al., TMLR 2024) for timm's Vision Transformer."""

import math
import re
from collections.abc import Mapping
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

_FROM_TRANSFORMERS = {
    r"^embeddings\.": "",
    r"^position_embeddings": "pos_embed",
    r"^patch_embeddings\.projection": "patch_embed.proj",
    r"^encoder\.layer\.": "blocks.",
    r"^layernorm\.": "norm.",
    r"attention\.attention": "attn",
    r"attention\.output\.dense": "attn.proj",
    r"layer_scale(\d)\.lambda1": r"ls\1.gamma",
}


def dinov2_for_timm(published: Mapping[str, Tensor], grid: tuple[int, int]) -> dict[str, Tensor]:
    """Convert Meta's or transformers' DINOv2 state dict to timm's keys, with position embeddings for a patch grid.

    The position embeddings are interpolated to ``grid`` (rows, columns) exactly as the original code does.
    """
    state = dict(published)
    for pattern, replacement in _FROM_TRANSFORMERS.items():
        state = {re.sub(pattern, replacement, key): value for key, value in state.items()}
    for key in [key for key in state if ".query." in key]:
        projections = [state.pop(key.replace("query", name)) for name in ("query", "key", "value")]
        state[key.replace("query", "qkv")] = torch.cat(projections)
    class_position = state["pos_embed"][:, :1]
    patch_positions = state["pos_embed"][:, 1:].float()
    side = math.isqrt(patch_positions.shape[1])
    has_registers = "register_tokens" in state
    if grid != (side, side):
        scales = tuple((count + 0.1) / side for count in grid)  # the original's offset against rounding down
        options: dict[str, Any] = {"size": grid, "antialias": True} if has_registers else {"scale_factor": scales}
        position_maps = patch_positions.mT.reshape(1, -1, side, side)
        patch_positions = F.interpolate(position_maps, mode="bicubic", **options).flatten(2).mT
    if has_registers:  # timm then has no position for the class token
        state["reg_token"] = state.pop("register_tokens")
        state |= {"cls_token": state["cls_token"] + class_position, "pos_embed": patch_positions}
    else:
        state["pos_embed"] = torch.cat([class_position, patch_positions], 1)
    return state
