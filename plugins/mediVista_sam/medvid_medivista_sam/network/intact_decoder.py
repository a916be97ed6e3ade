"""The mask decoder of ``wiring=sam``: SAM's own, which can also predict all classes without a prompt.

The decoder's transformer works on this sequence of tokens:

    [IoU token, SAM's single-mask token, SAM's 3 multi-mask tokens, the prompt's tokens or one token per class]

A hypernetwork (an MLP) turns an output token into a *filter*. The mask's logit at a pixel is the dot product of that
filter with the upscaled image embedding.

Shapes: M frames of H x W pixels, and K classes.
"""

from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_medivista_sam.network.blocks import SAM_EPS
from medvid_medivista_sam.network.branch import UpscalingRefinement
from medvid_medivista_sam.network.decoder import MaskDecoder
from medvid_medivista_sam.network.encoder import EMBEDDING_DIM
from medvid_medivista_sam.network.model import DecoderInputs
from medvid_medivista_sam.network.stem import Skips
from medvid_medivista_sam.network.up_path import make_transposed_convs

NUM_SAM_MASK_TOKENS = 4
"""The first token gives SAM's single mask. The three multi-mask tokens are kept only because it attends to them."""

UPSCALED_CHANNELS = EMBEDDING_DIM // 8
"""Channels of SAM's upscaled embedding."""

CLASS_FILTER_GAIN = 3.0
"""Factor of the classes' filters, which start at 0 and must reach confident logits within a few hundred steps."""


class IntactDecoder(MaskDecoder):
    """SAM's decoder with its pretrained mask head, extended to predict all classes in one pass.

    In that pass, a learned token for each class replaces the prompt. SAM's hypernetwork turns each token into a filter,
    which a zero-initialised linear layer of that class then transforms.

    Args:
        num_classes: K.
        mlp_dim: hidden width of the feed-forward layers.
        refine: whether features of `PixelBranch` correct both stages of the upscaling.
    """

    def __init__(self, num_classes: int, mlp_dim: int, refine: bool) -> None:
        upsampler = make_transposed_convs(EMBEDDING_DIM, num_steps=2)
        super().__init__(NUM_SAM_MASK_TOKENS, EMBEDDING_DIM, mlp_dim, upsampler, channels=UPSCALED_CHANNELS)
        del self.output_hypernetworks_mlps[1:]  # only SAM's single-mask output is used
        for module in self.transformer.layers.modules():
            if isinstance(module, nn.LayerNorm):
                module.eps = SAM_EPS  # as in transformers
        self.class_tokens = nn.Parameter(0.5 * torch.randn(num_classes, EMBEDDING_DIM))
        self.class_norm = nn.GroupNorm(1, UPSCALED_CHANNELS)
        self.class_weight = nn.Parameter(torch.zeros(num_classes, UPSCALED_CHANNELS, UPSCALED_CHANNELS))
        self.class_bias = nn.Parameter(torch.zeros(num_classes, UPSCALED_CHANNELS))
        self.refine = (
            nn.ModuleList([UpscalingRefinement(2 * UPSCALED_CHANNELS), UpscalingRefinement(UPSCALED_CHANNELS)])
            if refine
            else None
        )

    def predict_classes(self, features: DecoderInputs, image_positions: Tensor, dense: Tensor) -> Tensor:
        """Logits [M,K,H/4,W/4] of all classes; `MaskDecoder.attend` describes the arguments."""
        class_queries = (self.mask_tokens.weight[0] + self.class_tokens)[None]
        tokens, image = self.attend(features.image, image_positions, class_queries, dense)
        class_tokens = tokens[:, 1 + NUM_SAM_MASK_TOKENS :]  # after the IoU token and SAM's mask tokens
        filters = self.output_hypernetworks_mlps[0](class_tokens)
        filters = torch.einsum("mkc,kcd->mkd", F.normalize(filters, dim=2), self.class_weight) + self.class_bias
        pixels = self.class_norm(self._upscale(image, features.skips))
        return torch.einsum("mkc,mchw->mkhw", CLASS_FILTER_GAIN * filters, pixels)

    def predict_mask(
        self,
        features: DecoderInputs,
        image_positions: Tensor,
        sparse: Tensor,
        dense: Tensor,
        use_sparse: Tensor | None = None,
    ) -> Tensor:
        """Logits [M,1,H/4,W/4] of SAM's single mask for a prompt."""
        tokens, image = self.attend(features.image, image_positions, sparse, dense, use_sparse)
        single_mask_token = tokens[:, 1:2]  # after the IoU token
        filters = self.output_hypernetworks_mlps[0](single_mask_token)
        return torch.einsum("mkc,mchw->mkhw", filters, self._upscale(image, features.skips))

    def _upscale(self, image: Tensor, skips: Skips | None) -> Tensor:
        """Run SAM's two upscaling steps: [M,256,H/16,W/16] -> [M,32,H/4,W/4]. ``skips`` correct each step."""
        first_conv, norm, activation, second_conv, _ = cast(nn.Sequential, self.output_upscaling)
        x = activation(norm(first_conv(image)))
        if self.refine is None or skips is None:
            return cast(Tensor, activation(second_conv(x)))
        refine_eighth, refine_quarter = self.refine
        x = refine_eighth(x, skips.eighth)
        x = activation(second_conv(x))
        return cast(Tensor, refine_quarter(x, skips.quarter))
