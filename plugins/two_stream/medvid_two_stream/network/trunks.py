"""Trunks by name: the slow networks, and those of torchvision and timm behind the same interface."""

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
    SLOW_BLOCKS,
    TORCHVISION_IMAGE,
    TORCHVISION_VIDEO,
    TrunkConfig,
    channels_of,
)
from medvid_two_stream.network.compact import WIDTH, CompactNet
from medvid_two_stream.network.slow import SlowResNet, Stem, head_window
from medvid_two_stream.network.stream import ClipStream, FrameStream, Head, Published, Stream

IMAGENET = ((0.485, 0.456, 0.406), (0.229, 0.224, 0.225))
MVIT = ((0.45, 0.45, 0.45), (0.225, 0.225, 0.225))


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
        place = tuple(x.shape[2:])
        x = self.pos_encoding(x.flatten(2).transpose(1, 2))
        for block in self.blocks:
            x, place = block(x, place)
        return torch.unflatten(self.norm(x)[:, 1:].transpose(1, 2), 2, place)


class TimmTrunk(nn.Module):
    """Any network of timm, up to its last feature maps.

    Attributes:
        width: the channels D of these maps.
        published: names in published files, and the usual normalisation.
    """

    def __init__(self, name: str, channels: int) -> None:
        super().__init__()
        self.net = create_backbone(name, channels, "model.trunk", num_classes=0)
        about = self.net.pretrained_cfg
        stem = next(iter(list_stems(self.net)), "")
        self.published = Published(stem, "", "body.net.", tuple(about["mean"]), tuple(about["std"]))
        prune_backbone(self.net)
        with try_backbone(self.net, channels) as frame:
            self.width: int = self(frame).shape[1]
        self.to(memory_format=torch.channels_last)

    def forward(self, frames: Tensor) -> Tensor:
        """[N,C,H,W] -> [N,D,H',W']."""
        return compute_last_maps(self.net, frames)[0]


def _with_channels(parent: nn.Module, name: str, channels: int) -> None:
    """Replace a first convolution by one for another number of channels."""
    old = cast(Any, getattr(parent, name))
    if old.in_channels == channels:
        return
    new = type(old)(channels, old.out_channels, old.kernel_size, old.stride, old.padding, bias=old.bias is not None)
    setattr(parent, name, new)


def image_net(trunk: str, channels: int) -> Any:
    """Return torchvision's image network for inputs of any number of channels, freshly initialised."""
    net = {"resnet18": resnet18, "resnet50": resnet50}[trunk](weights=None)
    _with_channels(net, "conv1", channels)
    return net.to(memory_format=torch.channels_last)


def _layers(net: nn.Module, without: tuple[str, ...]) -> nn.Sequential:
    """Return the named children of a network that runs them in sequence."""
    return nn.Sequential(OrderedDict((name, child) for name, child in net.named_children() if name not in without))


def _torchvision_video(trunk: str, channels: int) -> tuple[nn.Module, int, Published]:
    """Return the body, number of features and published names of a torchvision network."""
    if trunk == "mvit_v2_s":
        net = mvit_v2_s(weights=None)
        _with_channels(net, "conv_proj", channels)
        return MViTMaps(net), 768, Published("conv_proj.weight", "head", "body.", *MVIT)
    if trunk == "swin3d_t":
        net = swin3d_t(weights=None)
        _with_channels(net.patch_embed, "proj", channels)
        body = _layers(net, without=("avgpool", "head")).append(Permute([0, 4, 1, 2, 3]))  # its channels come last
        return body, net.num_features, Published("patch_embed.proj.weight", "head", "body.", *IMAGENET)
    net = {"r3d_18": r3d_18, "r2plus1d_18": r2plus1d_18}[trunk](weights=None)
    _with_channels(net.stem, "0", channels)
    return _layers(net, without=("avgpool", "fc")), 512, Published("stem.0.weight", "fc")


def make_stream(config: TrunkConfig, trunk: str, name: str, classes: int) -> Stream:
    """Make a stream.

    Args:
        config: its sizes.
        trunk: which network.
        name: its input.
        classes: K; 0 for features alone.
    """
    channels = channels_of(name)
    if trunk == COMPACT:
        return CompactNet(channels, Head(WIDTH, classes, config.dropout, peak=True), name in ("rgb", "masked-rgb"))
    if trunk in SLOW_BLOCKS:
        window = head_window(config.scratch) if config.compat else None
        head = Head(32 * config.width, classes, config.dropout, window, one_logit=config.compat)
        net = SlowResNet(channels, head, config.blocks or SLOW_BLOCKS[trunk], config.width, config.scratch)
        if config.compat:  # the original replaces the stem by one with torch's initialisation
            stem = cast(Stem, net.blocks[0]).conv
            stem.to(memory_format=torch.contiguous_format).reset_parameters()  # random values follow the layout
            stem.to(memory_format=torch.channels_last_3d)
        return net
    if trunk in TORCHVISION_IMAGE:
        net = image_net(trunk, channels)
        # the original's head has no dropout
        dropout = 0.0 if config.compat else config.dropout
        head = Head(net.fc.in_features, classes, dropout, one_logit=config.compat, per_frame=True)
        frames = _layers(net, without=("avgpool", "fc"))
        return FrameStream(frames, head, Published("conv1.weight", "fc", "body.", *IMAGENET), config.compat)
    if trunk not in TORCHVISION_VIDEO:
        backbone = TimmTrunk(trunk, channels)
        return FrameStream(backbone, Head(backbone.width, classes, config.dropout, per_frame=True), backbone.published)
    body, width, published = _torchvision_video(trunk, channels)
    return ClipStream(body, Head(width, classes, config.dropout), published)
