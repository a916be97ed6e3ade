"""Networks from timm, transformers, torchvision and MONAI that do the work of our recipes (see results/speed.md).

Each maps our batches to our outputs, has random weights, and lies in memory as its library's advice for speed says.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import timm
import torch
import torch.nn.functional as F
import torchvision
import transformers
from monai.networks import nets
from peft import LoraConfig, inject_adapter_in_model
from recipes import CLASSES, MASKS, Recipe, operations
from torch import Tensor, nn
from torchvision.models.video import resnet as video_resnet

Batch = Mapping[str, Any]
LABELS = len(CLASSES.classes)


class OnFrames(nn.Module):
    """An image network on each frame: [B,T,C,H,W] -> [B,T,...]."""

    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net.to(memory_format=torch.channels_last)

    def forward(self, video: Tensor) -> Tensor:
        found = self.net(video.flatten(0, 1).contiguous(memory_format=torch.channels_last))
        found = found if isinstance(found, Tensor) else found.pooler_output.flatten(1)
        return found.unflatten(0, video.shape[:2])


class Segmenter(OnFrames):
    """A U-Net on each frame."""

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        return {MASKS.name: super().forward(batch["video"])}


def unet(width: int) -> nn.Module:
    """Return MONAI's residual U-Net with five levels."""
    return nets.UNet(2, 3, len(MASKS.classes), [width << level for level in range(5)], (2,) * 4, num_res_units=2)


def segresnet(width: int) -> nn.Module:
    """Return MONAI's SegResNet."""
    return nets.SegResNet(2, width, 3, len(MASKS.classes), norm="batch")


def as_costly(make: Callable[[int], nn.Module], recipe: Recipe, wanted: float) -> Segmenter:
    """Return a U-Net at the width at which its forward pass has the number of operations nearest to the wanted one."""
    video = torch.empty(recipe.clips * recipe.frames, 3, *recipe.size, device="meta")

    def distance(width: int) -> float:
        with torch.device("meta"):
            return abs(operations(partial(make(width), video)) - wanted)

    return Segmenter(make(min(range(8, 65, 4), key=distance)))


class Sam(nn.Module):
    """transformers' SAM ViT-B at the size of the frames; its three masks without a prompt stand for the classes.

    Args:
        side: of the frames, in pixels.
        encoder: the library of the image encoder.
        adapters: train low-rank adapters in the encoder; otherwise it is frozen.
    """

    def __init__(self, side: int, encoder: str, adapters: bool) -> None:
        super().__init__()
        sizes = {"image_size": side}
        layers = {"num_hidden_layers": 0} if encoder == "timm" else {}
        config = transformers.SamConfig(vision_config=sizes | layers, prompt_encoder_config=sizes)
        self.sam = transformers.SamModel(config)
        for parameter in self.sam.vision_encoder.parameters():
            if parameter.ndim > 1:  # the default, 1e-10, would give denormal numbers, which are slow
                nn.init.normal_(parameter, std=0.02)
        if encoder == "timm":
            self.sam.vision_encoder = timm.create_model("samvit_base_patch16", img_size=side, global_pool="")
        self.sam.vision_encoder.requires_grad_(False)
        if adapters:
            inject_adapter_in_model(LoraConfig(r=32, target_modules=["qkv"]), self.sam.vision_encoder)

    def embed(self, video: Tensor) -> Tensor:
        """Grey frames [B,T,1,H,W] -> the embedding [B,T,256,H/16,W/16]."""
        found = self.sam.vision_encoder(video.flatten(0, 1).expand(-1, 3, -1, -1))
        return (found if isinstance(found, Tensor) else found[0]).unflatten(0, video.shape[:2])

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        video = batch["video"]
        embedding = batch["features"] if "features" in batch else self.embed(video)
        masks = self.sam(image_embeddings=embedding.flatten(0, 1)).pred_masks[:, 0]
        return {MASKS.name: F.interpolate(masks, video.shape[3:], mode="bilinear").unflatten(0, video.shape[:2])}


class OnClips(nn.Module):
    """A 3D network, with the layout of `OnFrames`: [B,T,C,H,W] -> [B,1,K]."""

    def __init__(self, net: nn.Module) -> None:
        super().__init__()
        self.net = net.to(memory_format=torch.channels_last_3d)

    def forward(self, video: Tensor) -> Tensor:
        return self.net(video.transpose(1, 2))[:, None]


def timm_resnet(channels: int = 3, classes: int = LABELS) -> nn.Module:
    """Return timm's ResNet-18 on each frame; without classes, it gives the features."""
    return OnFrames(timm.create_model("resnet18", in_chans=channels, num_classes=classes))


def torchvision_resnet(channels: int = 3, classes: int = LABELS) -> nn.Module:
    """Return torchvision's ResNet-18 on each frame; without classes, it gives the features."""
    net = torchvision.models.resnet18()
    net.conv1 = nn.Conv2d(channels, 64, 7, 2, 3, bias=False)
    net.fc = nn.Linear(512, classes) if classes else nn.Identity()
    return OnFrames(net)


def torchvision_slow(channels: int) -> nn.Module:
    """Return the slow ResNet-50 from torchvision's 3D blocks."""

    def stem() -> nn.Module:
        conv = nn.Conv3d(channels, 64, (1, 7, 7), (1, 2, 2), (0, 3, 3), bias=False)
        return nn.Sequential(conv, nn.BatchNorm3d(64), nn.ReLU(True), nn.MaxPool3d((1, 3, 3), (1, 2, 2), (0, 1, 1)))

    convolutions = [video_resnet.Conv3DNoTemporal] * 4
    net = video_resnet.VideoResNet(video_resnet.Bottleneck, convolutions, [3, 4, 6, 3], stem, LABELS)
    for block in (*net.layer3, *net.layer4):
        old = block.conv1[0]
        block.conv1[0] = nn.Conv3d(old.in_channels, old.out_channels, (3, 1, 1), padding=(1, 0, 0), bias=False)
    return OnClips(net)


class TwoStreams(nn.Module):
    """One network on the frames and one on the flow between them; with ``pairs``, both leave out the last frame."""

    def __init__(self, make: Callable[[int], nn.Module], pairs: bool) -> None:
        super().__init__()
        self.rgb, self.flow, self.pairs = make(3), make(2), pairs

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        video = batch["video"][:, :-1] if self.pairs else batch["video"]
        return {CLASSES.name: self.rgb(video).mean(1) + self.flow(batch["flow"][:, :-1]).mean(1)}


class MambaOnFrames(nn.Module):
    """An image encoder with so many features, and transformers' Mamba at the size of our planned one."""

    def __init__(self, encoder: nn.Module, features: int, frozen: bool = False) -> None:
        super().__init__()
        self.embed = encoder.requires_grad_(not frozen)
        config = transformers.MambaConfig(vocab_size=1, hidden_size=96, num_hidden_layers=2, use_cache=False)
        self.project, self.mamba, self.head = (
            nn.Linear(features, 96),
            transformers.MambaModel(config),
            nn.Linear(96, LABELS),
        )

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        features = batch["features"] if "features" in batch else self.embed(batch["video"])
        return {CLASSES.name: self.head(self.mamba(inputs_embeds=self.project(features))[0].mean(1))}


def dinov2(library: str, side: int) -> MambaOnFrames:
    """Return a frozen DINOv2-S with Mamba layers."""
    if library == "timm":
        encoder = timm.create_model("vit_small_patch14_dinov2", img_size=side, num_classes=0)
    else:
        encoder = transformers.Dinov2Model(
            transformers.Dinov2Config(hidden_size=384, num_attention_heads=6, image_size=side, patch_size=14)
        )
    return MambaOnFrames(OnFrames(encoder), 384, frozen=True)


def rivals(name: str, recipe: Recipe, forward_operations: float) -> dict[str, Callable[[], nn.Module]]:
    """Return the functions that build the rivals of a recipe, by name."""
    side, libraries = recipe.size[0], ("transformers", "timm")
    return {
        "Vivim, ResNet-18": {
            "MONAI UNet": partial(as_costly, unet, recipe, forward_operations),
            "MONAI SegResNet": partial(as_costly, segresnet, recipe, forward_operations),
        },
        "MediViSTA-SAM, frozen": {f"{each} SAM": partial(Sam, side, each, adapters=False) for each in libraries},
        "MediViSTA-SAM, adapters": {"transformers SAM, LoRA": partial(Sam, side, "transformers", adapters=True)},
        "two-stream, ResNet-18": {
            "timm ResNet-18": partial(TwoStreams, timm_resnet, pairs=True),
            "torchvision ResNet-18": partial(TwoStreams, torchvision_resnet, pairs=True),
        },
        "two-stream, slow ResNet-50": {"torchvision VideoResNet": partial(TwoStreams, torchvision_slow, pairs=False)},
        "CNN-Mamba, ResNet-18": {
            "timm ResNet-18, Mamba": lambda: MambaOnFrames(timm_resnet(classes=0), 512),
            "torchvision ResNet-18, Mamba": lambda: MambaOnFrames(torchvision_resnet(classes=0), 512),
        },
        "CNN-Mamba, DINOv2-S": {f"{each} DINOv2-S, Mamba": partial(dinov2, each, side) for each in libraries},
    }[name]
