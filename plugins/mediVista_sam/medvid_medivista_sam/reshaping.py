"""Fit the tensors of a SAM checkpoint to a model with another position grid, or with grey frames.

``state`` is the checkpoint's state dict, already under the model's keys, and ``model_state`` is the model's own.
"""

from collections.abc import Mapping
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_medivista_sam.network.encoder import SAM_MEAN, SAM_STD
from medvid_medivista_sam.network.layers import resize_positions

_PATCH_WEIGHT_KEY = "image_encoder.patch_embed.proj.weight"
_PATCH_BIAS_KEY = "image_encoder.patch_embed.proj.bias"


class ResizedTensor(NamedTuple):
    """A tensor whose shape in the file differs from its shape in the model."""

    key: str
    file_shape: tuple[int, ...]
    model_shape: tuple[int, ...]


def resize_to_model(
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
    # An absolute embedding is [1,h,w,D]. Its grid may differ from the model's, but not its channels D.
    if name == "image_encoder.pos_embed" and value.dim() == 4 and value.shape[3] == shape[3]:
        return resize_positions(value, (shape[1], shape[2]))
    # A relative embedding is [offsets,D], and is interpolated along the offsets.
    if ".rel_pos_" in name and value.dim() == 2 and value.shape[1] == shape[1]:
        sequence = value.T[None]  # [1,D,offsets]
        resized_sequence = F.interpolate(sequence, size=shape[0], mode="linear", align_corners=False)
        return resized_sequence[0].T
    return value


def match_input_channels(state: dict[str, Tensor], model_state: Mapping[str, Tensor]) -> dict[str, Tensor]:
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
