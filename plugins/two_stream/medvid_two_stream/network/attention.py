"""Single-stream baselines with attention: an attention branch network, and cross-attention to a mask or to flow."""

from collections.abc import Mapping
from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.specs import OutputSpec
from medvid_two_stream.config import AttentionBranchConfig, CrossAttentionConfig, TrunkConfig, count_channels
from medvid_two_stream.network.decision import require_single_output
from medvid_two_stream.network.inputs import build_input
from medvid_two_stream.network.stream import Stream
from medvid_two_stream.network.trunks import make_stream

WIDTH_MULTIPLE = 8
"""The fast attention kernels need widths that are multiples of this."""


class OneStream(nn.Module):
    """A network of one stream whose features are modified before the classifier."""

    def __init__(self, config: TrunkConfig, name: str, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__()
        self.config = config
        self.input = name
        self.output = require_single_output(outputs)
        self.streams = nn.ModuleDict({name: make_stream(config, config.trunk, name, len(self.output.classes))})
        self.stream.classifier.per_frame = False  # one prediction per clip, even from a 2D trunk

    @property
    def stream(self) -> Stream:
        """The network's only stream."""
        return cast(Stream, self.streams[self.input])

    @property
    def attribution_layer(self) -> dict[str, str]:
        """The module whose output [B,D,T',H',W'] is explained."""
        return {self.input: f"streams.{self.input}.out"}


class AttentionBranch(OneStream):
    """A branch with its own classifier makes a map A in (0, 1), and features are weighted by 1 + A.

    Attention branch network (Fukui et al., CVPR 2019, section 3), in 3D: both classifiers are trained, ``NAME/branch``
    and ``NAME/main``, and the latter decides.
    """

    def __init__(self, config: AttentionBranchConfig, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(config, config.input, outputs)
        width = self.stream.classifier.width
        num_classes = len(self.output.classes)
        self.bn_att = nn.BatchNorm3d(width)
        self.att_conv = nn.Conv3d(width, num_classes, 1, bias=False)
        self.bn_att2 = nn.BatchNorm3d(num_classes)
        self.att_conv2 = nn.Conv3d(num_classes, num_classes, 1, bias=False)
        self.att_conv3 = nn.Conv3d(num_classes, 1, 1, bias=False)
        self.bn_att3 = nn.BatchNorm3d(1)

    def attend(self, maps: Tensor) -> tuple[Tensor, Tensor]:
        """Features [B,D,T,H,W] -> the map A [B,1,T,H,W] and the branch's logits at every position [B,K,T,H,W]."""
        class_maps = F.relu(self.bn_att2(self.att_conv(self.bn_att(maps))))
        return self.bn_att3(self.att_conv3(class_maps)).sigmoid(), self.att_conv2(class_maps)

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the decision [B,K] and the logits of both classifiers."""
        maps = self.stream.maps(build_input(batch, self.input))
        attention, branch_logits = self.attend(maps)
        main_logits = self.stream.classifier(maps * attention + maps)
        name = self.output.name
        return {
            name: main_logits.log_softmax(1),
            f"{name}/branch": branch_logits.mean((2, 3, 4)),
            f"{name}/main": main_logits,
        }


class CrossAttentionFusion(nn.Module):
    """Residual single-head cross-attention from features to a context map: ``x + softmax(q k^T / sqrt(D)) v``.

    With queries q = Wq x + bq of features, and keys k = Wk c and values v = Wv c + bv of a map c of few channels, the
    product q·k_j is (Wk^T q)·c_j, and the weights sum to 1, so that

        softmax(q k^T / sqrt(D)) v = Wv (softmax((Wk^T q) c^T / sqrt(D)) c) + bv,

    the same in exact arithmetic, but the attention works on vectors as wide as the map (1 or 2) rather than D = 2048.
    (There is no bias for the keys: it would add the same to all scores of a query and cancel.) PyTorch's
    `scaled_dot_product_attention` computes it without the N x N matrix of scores, N = T·H·W.

    Args:
        width: features D.
        context_channels: channels of the map.
    """

    def __init__(self, width: int, context_channels: int) -> None:
        super().__init__()
        self.query_proj = nn.Conv3d(width, width, 1)
        self.key_proj = nn.Conv3d(context_channels, width, 1, bias=False)
        self.value_proj = nn.Conv3d(context_channels, width, 1)

    def forward(self, x: Tensor, context: Tensor) -> Tensor:
        """Return x [B,D,T,H,W] plus its attention to the context [B,C,T',H',W'], which is resized to fit."""
        if context.shape[2:] != x.shape[2:]:
            context = F.interpolate(context, x.shape[2:], mode="trilinear", align_corners=False)
        context_tokens = context.flatten(2).transpose(1, 2)
        context_tokens = F.pad(context_tokens, (0, -context_tokens.shape[2] % WIDTH_MULTIPLE))
        key_weight = self.key_proj.weight.flatten(1)
        queries = self.query_proj(x).flatten(2).transpose(1, 2)
        queries = queries @ F.pad(key_weight, (0, -key_weight.shape[1] % WIDTH_MULTIPLE))  # Wk^T q
        scale = x.shape[1] ** -0.5
        attended = F.scaled_dot_product_attention(
            queries[:, None], context_tokens[:, None], context_tokens[:, None], scale=scale
        )
        attended = attended[:, 0][..., : context.shape[1]].transpose(1, 2)  # without the head axis and the padding
        return x + cast(Tensor, self.value_proj(torch.unflatten(attended, 2, x.shape[2:])))


class CrossAttention(OneStream):
    """A stream whose last features attend to the person's mask or optical flow (see `CrossAttentionFusion`)."""

    def __init__(self, config: CrossAttentionConfig, outputs: tuple[OutputSpec, ...]) -> None:
        super().__init__(config, config.input, outputs)
        self.context = config.context
        self.fusion = CrossAttentionFusion(self.stream.classifier.width, count_channels(config.context))

    def forward(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the logits [B,K]."""
        maps = self.stream.maps(build_input(batch, self.input))
        return {self.output.name: self.stream.classifier(self.fusion(maps, build_input(batch, self.context)))}
