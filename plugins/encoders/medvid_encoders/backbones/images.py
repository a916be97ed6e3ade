"""Encoders of single frames, from timm: DINOv2, DINOv3, EndoViT, SurgeNet, EchoCLIP, and any other by its name.

Their window is one frame, so ``video`` is [B,1,3,H,W]. `Encoder` explains the attributes that they set.
"""

import sys
from collections.abc import Mapping
from typing import Any, ClassVar

import timm
import torch
import torch.nn.functional as F
from timm.models.metaformer import Attention, LayerNorm2dNoBias, LayerNormNoBias, MetaFormer, SepConv
from torch import Tensor, nn

from medvid_encoders.backbones import Encoder, EncoderOutput, StateDict
from medvid_standard.layers import compute_last_maps, create_backbone, dinov2_for_timm


def _flatten_to_tokens(maps: Tensor) -> Tensor:
    """Turn the feature maps of single frames into the tokens of one time step: [B,D,rows,columns] -> [B,1,N,D]."""
    return maps.flatten(2).mT[:, None]


class TimmNetwork(Encoder):
    """Any timm network, at any input size that it supports."""

    patch = 1

    def build(self) -> None:
        """Build the network without a classifier, and find the shape of its last feature map with a trial input."""
        self.network = create_backbone(self.design.sizes["model_name"], num_classes=0)
        with torch.no_grad():
            maps, features = compute_last_maps(self.network.eval(), torch.zeros(1, 3, *self.size))
            self.pooled_width = self.network.forward_head(features).shape[1]
        self.network.train()
        self.width = maps.shape[1]
        self._grid = (maps.shape[2], maps.shape[3])

    @property
    def grid(self) -> tuple[int, int]:
        """Rows and columns of its last feature map."""
        return self._grid

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the last feature map as tokens, and the network's pooled vector."""
        maps, features = compute_last_maps(self.network, video[:, 0])
        return EncoderOutput(_flatten_to_tokens(maps), self.network.forward_head(features))


class Pyramid(Encoder):
    """A hierarchical network with output stride 32, such as SurgeNet's (Jaspers et al., Med Image Anal 2026)."""

    unused: ClassVar[Mapping[str, str]] = {"head.*": "the head of its pretraining"}

    def build(self, **options: Any) -> None:
        """Make timm's network without a classifier."""
        self.network = timm.create_model(**{"num_classes": 0, **options, **self.design.sizes})
        self.width = self.network.num_features
        self.pooled_width = self.network.num_classes or self.width

    def convert(self, state: StateDict) -> StateDict:
        """Rename the original's keys with the checkpoint filter of the network's module in timm."""
        timm_module = sys.modules[type(self.network).__module__]
        return super().convert(timm_module.checkpoint_filter_fn(dict(state), self.network))

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the last feature map as tokens, and the network's pooled vector."""
        maps = self.network.forward_features(video[:, 0])
        return EncoderOutput(_flatten_to_tokens(maps), self.network.forward_head(maps))


class CAFormer(Pyramid):
    """CAFormer, the architecture of SurgeNetXL."""

    def build(self, **options: Any) -> None:
        """Use ReLU, with which it was trained, instead of timm's StarReLU."""
        self.network = MetaFormer(
            token_mixers=[SepConv, SepConv, Attention, Attention],
            norm_layers=[LayerNorm2dNoBias] * 2 + [LayerNormNoBias] * 2,
            mlp_act=nn.ReLU,
            act1_layer=nn.ReLU,
            num_classes=0,
            **self.design.sizes,
        )
        self.width = self.pooled_width = self.network.num_features


class EchoCLIP(Pyramid):
    """The image network of EchoCLIP (Christensen et al., Nature Medicine 2024)."""

    unused: ClassVar[Mapping[str, str]] = {"[!v]*": "the text network"}

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the last feature map as tokens, and the frame's L2-normalised embedding."""
        tokens, pooled = super().forward(video)
        return EncoderOutput(tokens, F.normalize(pooled, dim=1))


class ViT(Pyramid):
    """A Vision Transformer with a class token, such as EndoViT (Batić et al., IJCARS 2024)."""

    unused: ClassVar[Mapping[str, str]] = {"decoder*": "the decoder", "*mask_token": "for pretraining only"}

    def build(self, **options: Any) -> None:
        """Pool by the class token: for DINOv3, timm would take the mean."""
        super().build(img_size=self.size, global_pool="token", **options)
        self.patch = self.network.patch_embed.patch_size[0]

    def forward(self, video: Tensor) -> EncoderOutput:
        """Return the patch tokens and the class token, after the last norm."""
        tokens = self.network.forward_features(video[:, 0])
        patch_tokens = tokens[:, None, self.network.num_prefix_tokens :]
        class_token = tokens[:, 0]
        return EncoderOutput(patch_tokens, class_token)


class DINOv2(ViT):
    """DINOv2 (Oquab et al., TMLR 2024), with or without registers."""

    def convert(self, state: StateDict) -> StateDict:
        """Convert keys from the original's or transformers' layout, and resample positions as the original does."""
        return Encoder.convert(self, dinov2_for_timm(state, self.grid))


class DINOv3(ViT):
    """DINOv3 (Siméoni et al., arXiv 2508.10104)."""

    def build(self, **options: Any) -> None:
        """Keep the rotary periods among the weights, as the original does."""
        super().build()
        self.network.rope.register_buffer("periods", self.network.rope.periods)
        for block in self.network.blocks:
            block.attn.qkv_bias_separate = True  # else timm reads the layer's weight, and skips an adapter on it

    def convert(self, state: StateDict) -> StateDict:
        """Apply the checkpoint's bias masks and keep its rotary periods; timm's conversion drops both."""
        masked = {key: value * state[f"{key}_mask"] for key, value in state.items() if f"{key}_mask" in state}
        return super().convert(state | masked) | {"network.rope.periods": state["rope_embed.periods"]}
