"""Encoders for the content of each frame and for the changes between frames."""

from typing import Any, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_cnn_mamba.config import NO_ENCODER
from medvid_standard.layers import create_backbone, explain_wrong_size, fit_frames


def average_pool(images: Tensor, side: int) -> Tensor:
    """Adaptive average pooling, [N,C,H,W] -> [N,C,side,side], on any device.

    Apple's GPU has the operation only for sizes that divide; for others, rows and columns are multiplied by weights.
    """
    height, width = images.shape[2:]
    if images.device.type != "mps" or height % side == width % side == 0:
        return F.adaptive_avg_pool2d(images, side)
    row_weights = F.adaptive_avg_pool1d(torch.eye(height, device="cpu"), side).to(images)
    column_weights = F.adaptive_avg_pool1d(torch.eye(width, device="cpu"), side).to(images)
    with torch.autocast("mps", enabled=False):
        return row_weights.T @ images @ column_weights


class FrameEncoder(nn.Module):
    """A timm image network applied to each frame separately.

    Args:
        name: any model name of timm, e.g. ``convnextv2_atto``; or `NO_ENCODER`, which has no features.
        drop_path: probability of skipping a residual branch.
        size: side of a frame in pixels, for a network that is built for one size; 0: timm's default.
        frozen: whether its parameters are excluded from training.

    Raises:
        ConfigError: timm has no such model, or the model gives no features.
    """

    net: Any

    def __init__(self, name: str, drop_path: float = 0.0, size: int = 0, frozen: bool = False) -> None:
        super().__init__()
        self.name = name
        self.frozen = frozen
        if name == NO_ENCODER:
            self.net = nn.Identity()
            self.width = 0
            return
        options: dict[str, Any] = {"drop_path_rate": drop_path} if drop_path else {}
        if size:
            options["img_size"] = size
        self.net = create_backbone(name, num_classes=0, **options)
        self.net.to(memory_format=torch.channels_last)  # a third less time on a CPU
        # the width in front of the classifier, which differs from num_features in some networks (mobilenetv3)
        self.width = int(getattr(self.net, "head_hidden_size", None) or self.net.num_features)
        if frozen:
            self.requires_grad_(False).eval()

    @property
    def last_stage(self) -> str:
        """The name of the module in ``net`` with the last feature maps [N,C,h,w]; empty if it is not convolutional."""
        stages = getattr(self.net, "feature_info", None)
        if not isinstance(stages, list) or getattr(self.net, "output_fmt", "NCHW") != "NCHW":
            return ""
        name = str(stages[-1]["module"])
        return name if any(isinstance(layer, nn.Conv2d) for layer in self.net.get_submodule(name).modules()) else ""

    def train(self, mode: bool = True) -> FrameEncoder:
        """Set the training mode. A frozen encoder stays in evaluation mode."""
        return super().train(mode and not self.frozen)

    def fit_frames(self, frames: Tensor) -> Tensor:
        """Return frames [M,C,H,W] at a size that ``net`` accepts."""
        return fit_frames(self.net, frames)

    def forward(self, video: Tensor) -> Tensor:
        """[B,T,C,H,W] -> [B,T,D]."""
        frames = self.fit_frames(video.flatten(0, 1))
        with explain_wrong_size(self.net, frames):
            features = cast(Tensor, self.net(frames))
        return torch.unflatten(features, 0, video.shape[:2])


class MotionBranch(nn.Module):
    """Motion features from the difference between each frame and the previous one (0 for the first frame).

    The difference image is downsampled first, because speckle changes more than moving objects do. The features are
    the difference itself on a 16 x 16 grid, from which a linear layer can infer the position, direction and speed of
    motion; and the output of a small convolutional network on a 4 x 4 grid.
    """

    SIDE = 32
    """The side length to which the difference image is downsampled."""
    DIFFERENCE_GRID = 16
    FEATURE_GRID = 4

    def __init__(self, width: int) -> None:
        super().__init__()
        widths = (max(1, width // 4), max(1, width // 2), width)
        layers: list[nn.Module] = []
        for in_channels, out_channels in zip((3, *widths), widths, strict=False):
            # Per-frame normalisation would remove the speed of the motion, so this uses batch normalisation.
            layers += [
                nn.Conv2d(in_channels, out_channels, 3, stride=2, padding=1),
                nn.BatchNorm2d(out_channels),
                nn.GELU(),
            ]
        self.net = nn.Sequential(*layers)
        self.width = 3 * self.DIFFERENCE_GRID**2 + width * self.FEATURE_GRID**2

    def forward(self, video: Tensor, previous_frame: Tensor | None = None) -> Tensor:
        """Return the motion features of each frame.

        Args:
            video: [B,T,C,H,W].
            previous_frame: the frame before the first [B,C,H,W], or None at the start of a video.

        Returns:
            [B,T,D].
        """
        if previous_frame is None:
            previous_frame = video[:, 0]
        previous_frames = torch.cat([previous_frame[:, None], video[:, :-1]], 1)
        difference = average_pool((video - previous_frames).flatten(0, 1), self.SIDE)
        coarse_difference = average_pool(difference, self.DIFFERENCE_GRID).flatten(1)
        features = torch.cat([coarse_difference, self.net(difference).flatten(1)], 1)
        return torch.unflatten(features, 0, video.shape[:2])
