"""V-JEPA 2 and VideoMAE, from transformers."""

import math
from collections.abc import Mapping
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import VideoMAEConfig, VideoMAEForPreTraining, VideoMAEModel, VJEPA2Config, VJEPA2Model

from medvid_encoders.backbones import (
    Encoder,
    Features,
    StateDict,
    add_key_prefix,
    compute_sinusoidal_table,
    rename_keys,
)


def _split_qkv(state: StateDict) -> StateDict:
    """Split the fused qkv projections of attention layers into query, key and value."""
    split_state = {key: value for key, value in state.items() if ".qkv." not in key}
    for key in sorted(state.keys() - split_state.keys()):
        for name, projection in zip(("query", "key", "value"), state[key].chunk(3), strict=True):
            split_state[key.replace(".qkv.", f".{name}.")] = projection
    return split_state


class VJEPA2(Encoder):
    """V-JEPA 2 (Assran et al., arXiv 2506.09985), without its predictor."""

    patch = 16
    time_stride = 2
    unused: ClassVar[Mapping[str, str]] = {"predictor.*": "the predictor", "pos_embed": "positions are rotary"}

    def build(self) -> None:
        """Set ``crop_size``: the library takes the rotary positions from it, not from the frames."""
        config = VJEPA2Config(crop_size=max(self.size), pred_num_hidden_layers=0, **self.design.sizes)
        self.network = VJEPA2Model(config).encoder
        self.width = self.pooled_width = config.hidden_size

    def convert(self, state: StateDict) -> StateDict:
        """Convert keys from the original's or transformers' layout."""
        rules = {
            r"^encoder\.": "",
            r"^blocks\.": "layer.",
            r"^patch_embed\.": "embeddings.patch_embeddings.",
            r"^norm\.": "layernorm.",
            r"\.attn\.": ".attention.",
        }
        return super().convert(_split_qkv(rename_keys(state, rules)))

    def forward(self, video: Tensor) -> Features:
        """Return the tokens after the last norm, and their mean."""
        rows, columns = self.grid
        side = max(self.grid)
        position_ids = None
        if rows != columns:  # transformers supports only square grids, so use the positions in a corner of one
            square = torch.arange(self.window // 2 * side**2, device=video.device).view(-1, side, side)
            position_ids = square[:, :rows, :columns].reshape(1, -1)
        tokens = self.network.embeddings(video)
        for layer in self.network.layer:
            tokens = layer(tokens, position_ids)[0]
        tokens = self.network.layernorm(tokens)
        return Features(self.split_time_steps(tokens), tokens.mean(1))


_VIDEOMAE_RENAME_RULES = {
    r"^(encoder\.)?blocks\.": "videomae.encoder.layer.",
    r"^(encoder\.)?patch_embed\.proj": "videomae.embeddings.patch_embeddings.projection",
    r"^encoder\.norm\.": "videomae.layernorm.",
    r"^decoder\.blocks\.": "decoder.decoder_layers.",
    r"\.attn\.proj\.": ".attention.output.dense.",
    r"\.attn\.": ".attention.attention.",
    r"\.q_bias": ".query.bias",
    r"\.v_bias": ".value.bias",
    r"\.norm1\.": ".layernorm_before.",
    r"\.norm2\.": ".layernorm_after.",
    r"\.mlp\.fc1\.": ".intermediate.dense.",
    r"\.mlp\.fc2\.": ".output.dense.",
}
"""From the names of the original to those of transformers."""


class VideoMAE(Encoder):
    """VideoMAE (Tong et al., NeurIPS 2022) and its second version (Wang et al., CVPR 2023)."""

    time_stride = 2
    unused: ClassVar[Mapping[str, str]] = {
        **dict.fromkeys(("decoder.*", "encoder_to_decoder.*", "mask_token"), "the decoder"),
        **dict.fromkeys(("head.*", "classifier.*"), "the classifier"),
    }

    def create_config(self) -> Any:
        """Return transformers' configuration, with the original's epsilon, and set the size attributes from it."""
        config: Any = VideoMAEConfig(
            image_size=self.size, num_frames=self.window, layer_norm_eps=1e-6, **self.design.sizes
        )
        self.width = self.pooled_width = config.hidden_size
        self.patch = config.patch_size
        return config

    def build(self) -> None:
        """Build the network. Fine-tuned checkpoints normalise after mean pooling, not after the last layer."""
        config = self.create_config()
        self.network = VideoMAEModel(config)
        self.fc_norm = nn.LayerNorm(self.width, eps=1e-6) if config.use_mean_pooling else nn.Identity()
        self.resample_positions(self.network.embeddings, self.width)

    def resample_positions(self, owner: Any, width: int) -> None:
        """Interpolate the published position encoding to our grid.

        It encodes a token's flat index, which on a grid of another shape would refer to another position.
        """
        side = self.design.size // self.patch
        published_grid = (self.design.window // 2, side, side)
        target_grid = (self.window // 2, *self.grid)
        if target_grid != published_grid:
            table = compute_sinusoidal_table(math.prod(published_grid), width).T.reshape(1, width, *published_grid)
            owner.position_embeddings = F.interpolate(table, target_grid, mode="trilinear").flatten(2).mT

    def convert(self, state: StateDict) -> StateDict:
        """Convert keys from the original's or transformers' layout."""
        return _split_qkv(rename_keys(state, {**_VIDEOMAE_RENAME_RULES, r"^videomae\.": "network."}))

    def forward(self, video: Tensor) -> Features:
        """Return the tokens, and their mean."""
        tokens = self.network(video).last_hidden_state
        return Features(self.split_time_steps(tokens), self.fc_norm(tokens.mean(1)))


class VideoMAEWithDecoder(VideoMAE):
    """VideoMAE as it is pretrained; `medvid_encoders.pretrain.network` calls its ``network`` directly."""

    unused: ClassVar[Mapping[str, str]] = {}

    def build(self) -> None:
        """Make encoder and decoder."""
        config = self.create_config()
        self.network = VideoMAEForPreTraining(config)
        self.network.decoder.norm.eps = 1e-6
        self.resample_positions(self.network.videomae.embeddings, self.width)
        self.resample_positions(self.network, config.decoder_hidden_size)

    def convert(self, state: StateDict) -> StateDict:
        """Convert keys from the original's or transformers' layout."""
        return add_key_prefix("network.", _split_qkv(rename_keys(state, _VIDEOMAE_RENAME_RULES)))
