"""The video encoders V-JEPA 2 and VideoMAE, wrapped from the transformers library.

Both are Vision Transformers in which a token covers a square patch of two successive frames (a tubelet). Their
checkpoints come in two layouts, the authors' and transformers'; ``convert`` accepts both::

    blocks.0.attn.qkv.weight            V-JEPA 2, as its authors name it
    layer.0.attention.query.weight      the first third of that tensor in transformers

The base class `Encoder` stores three arguments, and then calls ``build``: ``window``, the frames read at once;
``size``, their height and width; and ``design``, the published architecture. ``design.window`` and ``design.size`` are
those of the pretraining, and ``design.sizes`` are arguments for transformers' configuration, such as ``hidden_size``.

A subclass sets ``patch`` (pixels per token side), ``time_stride`` (frames per token), ``width`` and ``pooled_width``
(channels of a token and of the pooled vector), and ``unused`` (checkpoint keys to skip, with the reason). ``grid``, the
rows and columns of tokens, follows from ``size`` and ``patch``. The input is [B,window,3,H,W].
"""

import math
from collections.abc import Mapping
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import VideoMAEConfig, VideoMAEForPreTraining, VideoMAEModel, VJEPA2Config, VJEPA2Model

from medvid_encoders.backbones import (
    Encoder,
    EncoderOutput,
    StateDict,
    add_key_prefix,
    compute_sinusoidal_table,
    rename_keys,
)

_VIDEOMAE_NORM_EPS = 1e-6
"""The epsilon of the layer norms in the original VideoMAE, which differs from transformers' default."""


def _split_qkv(state: StateDict) -> StateDict:
    """Split the fused qkv projections of attention layers into query, key and value."""
    fused_keys = sorted(key for key in state if ".qkv." in key)
    split_state = {key: value for key, value in state.items() if ".qkv." not in key}
    for key in fused_keys:
        for name, projection in zip(("query", "key", "value"), state[key].chunk(3), strict=True):
            split_state[key.replace(".qkv.", f".{name}.")] = projection
    return split_state


class VJEPA2(Encoder):
    """V-JEPA 2 (Assran et al., arXiv 2506.09985), without its predictor."""

    patch = 16
    time_stride = 2
    unused: ClassVar[Mapping[str, str]] = {"predictor.*": "the predictor", "pos_embed": "positions are rotary"}

    def build(self) -> None:
        """Build the encoder. transformers derives the rotary positions from ``crop_size``, not from its input."""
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

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the tokens after the last norm, and their mean."""
        position_ids = self._compute_position_ids(video.device)
        tokens = self.network.embeddings(video)
        for layer in self.network.layer:
            tokens = layer(tokens, position_ids)[0]
        tokens = self.network.layernorm(tokens)
        return EncoderOutput(self.split_time_steps(tokens), tokens.mean(1))

    def _compute_position_ids(self, device: torch.device) -> Tensor | None:
        """Return the tokens' position ids [1,tokens] for a rectangular grid; None for a square one.

        transformers assumes a square grid. A rectangular grid therefore gets the ids of the top left corner of the
        smallest square that contains it.
        """
        rows, columns = self.grid
        if rows == columns:
            return None
        side = max(rows, columns)
        num_time_steps = self.window // self.time_stride
        square_ids = torch.arange(num_time_steps * side**2, device=device).view(num_time_steps, side, side)
        return square_ids[:, :rows, :columns].reshape(1, -1)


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
"""Regular expressions that rename the keys of the authors' checkpoints to those of transformers, applied in order."""


class VideoMAE(Encoder):
    """VideoMAE (Tong et al., NeurIPS 2022) and its second version (Wang et al., CVPR 2023)."""

    time_stride = 2
    unused: ClassVar[Mapping[str, str]] = {
        "decoder.*": "the decoder",
        "encoder_to_decoder.*": "the decoder",
        "mask_token": "the decoder",
        "head.*": "the classifier",
        "classifier.*": "the classifier",
    }

    def create_config(self) -> Any:
        """Return transformers' configuration for this design, window and frame size."""
        return VideoMAEConfig(
            image_size=self.size, num_frames=self.window, layer_norm_eps=_VIDEOMAE_NORM_EPS, **self.design.sizes
        )

    def _set_token_sizes(self, config: Any) -> None:
        """Set the width of a token, and the pixels that it covers, from transformers' configuration."""
        self.width = self.pooled_width = config.hidden_size
        self.patch = config.patch_size

    def build(self) -> None:
        """Build the network. Fine-tuned checkpoints normalise after mean pooling, not after the last layer."""
        config = self.create_config()
        self._set_token_sizes(config)
        self.network = VideoMAEModel(config)
        self.fc_norm = nn.LayerNorm(self.width, eps=_VIDEOMAE_NORM_EPS) if config.use_mean_pooling else nn.Identity()
        self.resample_positions(self.network.embeddings, self.width)

    def resample_positions(self, module: Any, width: int) -> None:
        """Replace ``module.position_embeddings`` with the pretraining's embeddings, interpolated to this token grid.

        VideoMAE's fixed sinusoidal embedding encodes a token's index in the flattened (time, row, column) grid. On a
        grid of another shape, the same index would mean another position.
        """
        published_side = self.design.size // self.patch
        published_grid = (self.design.window // self.time_stride, published_side, published_side)
        target_grid = (self.window // self.time_stride, *self.grid)
        if target_grid == published_grid:
            return
        table = compute_sinusoidal_table(math.prod(published_grid), width)  # [tokens,width]
        volume = table.T.reshape(1, width, *published_grid)
        resampled = F.interpolate(volume, target_grid, mode="trilinear")
        module.position_embeddings = resampled.flatten(2).mT  # [1,tokens,width]

    def convert(self, state: StateDict) -> StateDict:
        """Convert keys from the original's or transformers' layout."""
        return _split_qkv(rename_keys(state, {**_VIDEOMAE_RENAME_RULES, r"^videomae\.": "network."}))

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the tokens, and their mean."""
        tokens = self.network(video).last_hidden_state
        return EncoderOutput(self.split_time_steps(tokens), self.fc_norm(tokens.mean(1)))


class VideoMAEWithDecoder(VideoMAE):
    """VideoMAE as it is pretrained; `medvid_encoders.pretrain.network` calls its ``network`` directly."""

    unused: ClassVar[Mapping[str, str]] = {}

    def build(self) -> None:
        """Make encoder and decoder."""
        config = self.create_config()
        self._set_token_sizes(config)
        self.network = VideoMAEForPreTraining(config)
        self.network.decoder.norm.eps = _VIDEOMAE_NORM_EPS
        self.resample_positions(self.network.videomae.embeddings, self.width)
        self.resample_positions(self.network, config.decoder_hidden_size)

    def convert(self, state: StateDict) -> StateDict:
        """Convert keys from the original's or transformers' layout."""
        return add_key_prefix("network.", _split_qkv(rename_keys(state, _VIDEOMAE_RENAME_RULES)))
