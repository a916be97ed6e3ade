"""Encoders for the content of each frame and for the changes between frames."""

from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_cnn_mamba.config import NO_ENCODER
from medvid_standard.layers import create_backbone, explain_wrong_size, fit_frames


def average_pooled(images: Tensor, side: int) -> Tensor:
    """Adaptive average pooling, [N,C,H,W] -> [N,C,side,side], on any device.

    Apple's GPU has the operation only for sizes that divide; for others, rows and columns are multiplied by weights.
    """
    height, width = images.shape[2:]
    if images.device.type != "mps" or height % side == width % side == 0:
        return F.adaptive_avg_pool2d(images, side)
    rows, columns = (F.adaptive_avg_pool1d(torch.eye(size, device="cpu"), side).to(images) for size in (height, width))
    with torch.autocast("mps", enabled=False):
        return rows.T @ images @ columns


class FrameEncoder(nn.Module):
    """A timm image network applied to each frame separately.

    Args:
        name: any model name of timm, e.g. ``convnextv2_atto``; or `NO_ENCODER`, which has no features.
        drop_path: probability of skipping a residual branch.
        size: side of a frame in pixels, for a network that is built for one size; 0: timm's own.
        frozen: whether it is left as it is by training.

    Raises:
        ConfigError: timm has no such model, or the model gives no features.
    """

    net: Any

    def __init__(self, name: str, drop_path: float = 0.0, size: int = 0, frozen: bool = False) -> None:
        super().__init__()
        self.name = name
        self.frozen = frozen
        if name == NO_ENCODER:
            self.net, self.width = nn.Identity(), 0
            return
        options: dict[str, Any] = {"drop_path_rate": drop_path} if drop_path else {}
        options |= {"img_size": size} if size else {}
        self.net = create_backbone(name, num_classes=0, **options)
        self.net.to(memory_format=torch.channels_last)  # a third less time on a CPU
        # the width in front of the classifier, which differs from num_features in some networks (mobilenetv3)
        self.width = int(getattr(self.net, "head_hidden_size", None) or self.net.num_features)
        if frozen:
            self.requires_grad_(False).eval()

    @property
    def last_stage(self) -> str:
        """The module of ``net`` that gives the last feature maps [N,C,h,w]; empty for a network of another kind."""
        stages = getattr(self.net, "feature_info", None)
        if not isinstance(stages, list) or getattr(self.net, "output_fmt", "NCHW") != "NCHW":
            return ""
        name = str(stages[-1]["module"])
        return name if any(isinstance(layer, nn.Conv2d) for layer in self.net.get_submodule(name).modules()) else ""

    def train(self, mode: bool = True) -> FrameEncoder:
        """Set the mode; what is frozen stays in evaluation mode."""
        return super().train(mode and not self.frozen)

    def fit_frames(self, frames: Tensor) -> Tensor:
        """Return frames [M,C,H,W] at a size that ``net`` takes."""
        return fit_frames(self.net, frames)

    def forward(self, video: Tensor) -> Tensor:
        """[B,T,C,H,W] -> [B,T,D]."""
        frames = self.fit_frames(video.flatten(0, 1))
        with explain_wrong_size(self.net, frames):
            features = cast(Tensor, self.net(frames))
        return torch.unflatten(features, 0, video.shape[:2])


class MotionBranch(nn.Module):
    """The changes since the previous frame (0 for the first), downsized: speckle changes more than moving objects do.

    They are the difference itself on 16 x 16 fields, each a feature, so that a linear layer can tell what moves where,
    in which direction and how fast; and the features that a small convolutional network computes from it, on 4 x 4
    fields.
    """

    SIDE, FIELDS, CONVOLVED = 32, 16, 4

    def __init__(self, width: int) -> None:
        super().__init__()
        widths = (max(1, width // 4), max(1, width // 2), width)
        layers: list[nn.Module] = []
        for source, target in zip((3, *widths), widths, strict=False):
            # no norm for each frame separately: that would remove how fast things move
            layers += [nn.Conv2d(source, target, 3, stride=2, padding=1), nn.BatchNorm2d(target), nn.GELU()]
        self.net = nn.Sequential(*layers)
        self.width = 3 * self.FIELDS**2 + width * self.CONVOLVED**2

    def forward(self, video: Tensor, before: Tensor | None = None) -> Tensor:
        """Return the features of the change.

        Args:
            video: [B,T,C,H,W].
            before: the frame in front of the first [B,C,H,W]; None: there is none.

        Returns:
            [B,T,D].
        """
        previous = torch.cat([(video[:, 0] if before is None else before)[:, None], video[:, :-1]], 1)
        change = average_pooled((video - previous).flatten(0, 1), self.SIDE)
        plain = average_pooled(change, self.FIELDS).flatten(1)
        return torch.unflatten(torch.cat([plain, self.net(change).flatten(1)], 1), 0, video.shape[:2])
