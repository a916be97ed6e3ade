"""Builds a stream's trunk by name: a slow 3D ResNet, or a torchvision or timm network behind the same interface."""

from collections import OrderedDict
from typing import Any, cast

import torch
from torch import Tensor, nn
from torchvision.models import resnet18, resnet50
from torchvision.models.video import mvit_v2_s, r2plus1d_18, r3d_18, swin3d_t
from torchvision.ops import Permute

from medvid_standard.layers import compute_last_maps, create_backbone, list_stems, prune_backbone, try_backbone
from medvid_two_stream.config import (
    COMPACT,
    RGB_MODALITIES,
    SLOW_BLOCKS,
    TORCHVISION_IMAGE,
    TORCHVISION_VIDEO,
    TrunkConfig,
    count_channels,
)
from medvid_two_stream.network.compact import COMPACT_WIDTH, CompactNet
from medvid_two_stream.network.slow import SlowResNet, SlowStem, get_head_window
from medvid_two_stream.network.stream import CheckpointLayout, ClipStream, FrameStream, PooledClassifier, Stream

# The mean and the standard deviation of each colour channel, for images in [0, 1].
IMAGENET_NORMALISATION = ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
MVIT_NORMALISATION = ((0.45, 0.45, 0.45), (0.225, 0.225, 0.225))


class MViTMaps(nn.Module):
    """torchvision's MViT for clips of any length and size: features of all positions, not of the class token.

    Its relative positions are resized to the clip, as torchvision itself does between stages.
    """

    def __init__(self, net: Any) -> None:
        super().__init__()
        self.conv_proj = net.conv_proj
        self.pos_encoding = net.pos_encoding
        self.blocks = net.blocks
        self.norm = net.norm

    def forward(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,D,T/2,H/32,W/32]."""
        x = self.conv_proj(x)
        grid_shape = tuple(x.shape[2:])
        x = self.pos_encoding(x.flatten(2).transpose(1, 2))
        for block in self.blocks:
            x, grid_shape = block(x, grid_shape)
        return torch.unflatten(self.norm(x)[:, 1:].transpose(1, 2), 2, grid_shape)


class TimmTrunk(nn.Module):
    """Any network of timm, up to its last feature maps.

    Attributes:
        width: the channels D of these maps.
        published: the parameter names and the normalisation of its published checkpoints.
    """

    def __init__(self, name: str, channels: int) -> None:
        super().__init__()
        self.net = create_backbone(name, channels, "model.trunk", num_classes=0)
        pretrained_config = self.net.pretrained_cfg
        stem = next(iter(list_stems(self.net)), "")
        self.published = CheckpointLayout(
            stem=stem,
            classifier="",
            key_prefix="body.net.",
            mean=tuple(pretrained_config["mean"]),
            std=tuple(pretrained_config["std"]),
        )
        prune_backbone(self.net)
        with try_backbone(self.net, channels) as frame:
            self.width: int = self(frame).shape[1]
        self.to(memory_format=torch.channels_last)

    def forward(self, frames: Tensor) -> Tensor:
        """[N,C,H,W] -> [N,D,H',W']."""
        return compute_last_maps(self.net, frames)[0]


def _set_input_channels(parent: nn.Module, name: str, channels: int) -> None:
    """Replace a first convolution by one for another number of channels."""
    old_conv = cast(Any, getattr(parent, name))
    if old_conv.in_channels == channels:
        return
    new_conv = type(old_conv)(
        channels,
        old_conv.out_channels,
        old_conv.kernel_size,
        old_conv.stride,
        old_conv.padding,
        bias=old_conv.bias is not None,
    )
    setattr(parent, name, new_conv)


def build_image_network(trunk: str, channels: int) -> Any:
    """Return torchvision's image network for inputs of any number of channels, freshly initialised."""
    net = {"resnet18": resnet18, "resnet50": resnet50}[trunk](weights=None)
    _set_input_channels(net, "conv1", channels)
    return net.to(memory_format=torch.channels_last)


def _collect_layers(net: nn.Module, excluded: tuple[str, ...]) -> nn.Sequential:
    """Return the named children of a network that runs them in sequence."""
    return nn.Sequential(OrderedDict((name, child) for name, child in net.named_children() if name not in excluded))


def _build_torchvision_video(trunk: str, channels: int) -> tuple[nn.Module, int, CheckpointLayout]:
    """Return the body, the number of features and the checkpoint layout of a torchvision video network."""
    if trunk == "mvit_v2_s":
        net = mvit_v2_s(weights=None)
        _set_input_channels(net, "conv_proj", channels)
        return MViTMaps(net), 768, CheckpointLayout("conv_proj.weight", "head", "body.", *MVIT_NORMALISATION)
    if trunk == "swin3d_t":
        net = swin3d_t(weights=None)
        _set_input_channels(net.patch_embed, "proj", channels)
        body = _collect_layers(net, excluded=("avgpool", "head"))
        body.append(Permute([0, 4, 1, 2, 3]))  # Swin's channels come last
        layout = CheckpointLayout("patch_embed.proj.weight", "head", "body.", *IMAGENET_NORMALISATION)
        return body, net.num_features, layout
    net = {"r3d_18": r3d_18, "r2plus1d_18": r2plus1d_18}[trunk](weights=None)
    _set_input_channels(net.stem, "0", channels)
    return _collect_layers(net, excluded=("avgpool", "fc")), 512, CheckpointLayout("stem.0.weight", "fc")


def make_stream(config: TrunkConfig, trunk: str, input_name: str, num_classes: int) -> Stream:
    """Build a stream: a trunk and its classifier.

    Args:
        config: the model's settings.
        trunk: the trunk's architecture.
        input_name: the name of the stream's input, such as ``rgb``.
        num_classes: K; 0 for features alone.
    """
    channels = count_channels(input_name)
    if trunk == COMPACT:
        head = PooledClassifier(COMPACT_WIDTH, num_classes, config.dropout, peak=True)
        return CompactNet(channels, head, is_rgb=input_name in RGB_MODALITIES)
    if trunk in SLOW_BLOCKS:
        return _make_slow_stream(config, trunk, channels, num_classes)
    if trunk in TORCHVISION_IMAGE:
        return _make_resnet_stream(config, trunk, channels, num_classes)
    if trunk in TORCHVISION_VIDEO:
        body, width, layout = _build_torchvision_video(trunk, channels)
        return ClipStream(body, PooledClassifier(width, num_classes, config.dropout), layout)
    backbone = TimmTrunk(trunk, channels)
    head = PooledClassifier(backbone.width, num_classes, config.dropout, per_frame=True)
    return FrameStream(backbone, head, backbone.published)


def _make_slow_stream(config: TrunkConfig, trunk: str, channels: int, num_classes: int) -> SlowResNet:
    """Build a stream on a slow 3D ResNet."""
    window = get_head_window(config.scratch) if config.compat else None
    head = PooledClassifier(32 * config.width, num_classes, config.dropout, window, one_logit=config.compat)
    net = SlowResNet(channels, head, config.blocks or SLOW_BLOCKS[trunk], config.width, config.scratch)
    if config.compat:  # the original code replaces the stem by one with torch's initialisation
        stem = cast(SlowStem, net.blocks[0]).conv
        stem.to(memory_format=torch.contiguous_format).reset_parameters()  # random values follow the memory layout
        stem.to(memory_format=torch.channels_last_3d)
    return net


def _make_resnet_stream(config: TrunkConfig, trunk: str, channels: int, num_classes: int) -> FrameStream:
    """Build a stream on torchvision's 2D ResNet, which classifies each frame."""
    net = build_image_network(trunk, channels)
    dropout = 0.0 if config.compat else config.dropout  # the original code's head has no dropout
    head = PooledClassifier(net.fc.in_features, num_classes, dropout, one_logit=config.compat, per_frame=True)
    body = _collect_layers(net, excluded=("avgpool", "fc"))
    layout = CheckpointLayout("conv1.weight", "fc", "body.", *IMAGENET_NORMALISATION)
    return FrameStream(body, head, layout, scrambled=config.compat)
