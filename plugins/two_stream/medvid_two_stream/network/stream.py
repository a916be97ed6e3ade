"""A stream of a two-stream network: a trunk that computes feature maps from one input, and its classifier."""

from typing import NamedTuple, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_two_stream.network.inputs import flatten_to_images

KINETICS_MEAN = (0.43216, 0.394666, 0.37645)
KINETICS_STD = (0.22803, 0.22145, 0.216989)
"""Mean and standard deviation of torchvision's 3D networks, for images in [0, 1]."""

Window = tuple[int, int, int]


class CheckpointLayout(NamedTuple):
    """The parameter names and the input normalisation of a trunk's published checkpoints.

    Attributes:
        stem: the first convolution.
        classifier: prefix of the classifier's names.
        key_prefix: the prefix that this plugin's parameter names have in addition to the checkpoint's.
        mean: mean with which the images were normalised.
        std: standard deviation with which they were normalised.
    """

    stem: str
    classifier: str
    key_prefix: str = "body."
    mean: tuple[float, float, float] = KINETICS_MEAN
    std: tuple[float, float, float] = KINETICS_STD


class PooledClassifier(nn.Module):
    """A classifier: pooling, dropout and a linear layer.

    Args:
        width: features D.
        classes: K; 0 for no classifier, if another one reads the features.
        dropout: probability.
        window: pool over windows of this many frames, rows and columns, one step apart, classify each window and
            average the logits. As the classifier is affine, this equals a mean of the features whose weights over time
            form a trapezoid (with 17 frames and windows of 8: 1, 2, …, 8, 8, 8, …, 2, 1). The window shrinks to fit
            smaller maps. Dropout is sampled separately for every window. None: the mean over all positions, for any
            size.
        one_logit: two classes from one logit z, as (0, z): softmax is then sigmoid, cross-entropy binary.
        per_frame: do not pool over time, and return logits for every frame.
        peak: take the maximum over each frame in place of the mean, which detects a small person at any position.
    """

    def __init__(
        self,
        width: int,
        classes: int,
        dropout: float = 0.0,
        window: Window | None = None,
        one_logit: bool = False,
        per_frame: bool = False,
        peak: bool = False,
    ) -> None:
        super().__init__()
        self.norm_of_peaks = nn.BatchNorm3d(width) if peak else None  # maxima share a large mean, which slows learning
        self.width = width
        self.classes = classes
        self.window = window
        self.one_logit = one_logit and classes == 2
        self.per_frame = per_frame
        self.dropout = nn.Dropout(dropout)
        if classes:
            self.proj = nn.Linear(width, 1 if self.one_logit else classes)
            if not one_logit:  # the original's keeps torch's initialisation
                nn.init.normal_(self.proj.weight, std=0.01)
                nn.init.zeros_(self.proj.bias)

    def pool(self, maps: Tensor) -> Tensor:
        """Maps [B,D,T,H,W] -> [B,T',H',W',D]: one position, one per frame, or one per window."""
        if self.norm_of_peaks is not None:
            maps = self.norm_of_peaks(maps.amax((3, 4), keepdim=True))
        if self.window is None:
            return maps.mean((3, 4) if self.per_frame else (2, 3, 4), keepdim=True).permute(0, 2, 3, 4, 1)
        window = [min(side, map_side) for side, map_side in zip(self.window, maps.shape[2:], strict=True)]
        return F.avg_pool3d(maps, window, stride=1).permute(0, 2, 3, 4, 1)

    def forward(self, maps: Tensor) -> Tensor:
        """Maps [B,D,T,H,W] -> logits [B,K], or of every frame [B,T,K]. Without classes, D features take their place."""
        pooled_axes = (2, 3) if self.per_frame else (1, 2, 3)
        if not self.classes:
            return self.pool(maps).mean(pooled_axes)
        logits = self.proj(self.dropout(self.pool(maps))).mean(pooled_axes)
        return F.pad(logits, (1, 0)) if self.one_logit else logits


class Stream(nn.Module):
    """A trunk with its classifier; subclasses define the trunk in `run_trunk`.

    Attributes:
        published: the layout of this trunk's published checkpoints.
        head_name: the name of the submodule that is the classifier.
    """

    published: CheckpointLayout
    head_name = "head"

    def __init__(self) -> None:
        super().__init__()
        self.out = nn.Identity()

    @property
    def width(self) -> int:
        """The number of channels D of the trunk's last feature maps."""
        return self.classifier.width

    def run_trunk(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,D,T',H',W']."""
        raise NotImplementedError

    @property
    def classifier(self) -> PooledClassifier:
        """The classifier."""
        return cast(PooledClassifier, self.get_submodule(self.head_name))

    def maps(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> features [B,D,T',H',W'], passed through the module ``out``, which attribution explains."""
        return cast(Tensor, self.out(self.run_trunk(x)))

    def forward(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> logits [B,K], or of every frame [B,T,K]. Without classes, the D features take their place."""
        return cast(Tensor, self.classifier(self.maps(x)))


class ClipStream(Stream):
    """A stream whose trunk maps clips [B,C,T,H,W] to [B,D,T',H',W']."""

    def __init__(self, body: nn.Module, head: PooledClassifier, published: CheckpointLayout) -> None:
        super().__init__()
        self.body = body
        self.head = head
        self.published = published

    def run_trunk(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,D,T',H',W']."""
        return cast(Tensor, self.body(x))


class FrameStream(ClipStream):
    """A stream whose trunk maps single frames [N,C,H,W] to [N,D,H',W'].

    Args:
        body: the trunk.
        head: a classifier of every frame.
        published: the layout of this trunk's published checkpoints.
        scrambled: mix channels and time as the original does; see `flatten_to_images`.
    """

    def __init__(
        self, body: nn.Module, head: PooledClassifier, published: CheckpointLayout, scrambled: bool = False
    ) -> None:
        super().__init__(body, head, published)
        self.scrambled = scrambled

    def run_trunk(self, x: Tensor) -> Tensor:
        """[B,C,T,H,W] -> [B,D,T,H',W']."""
        maps = self.body(flatten_to_images(x, self.scrambled))
        return torch.unflatten(maps, 0, (x.shape[0], x.shape[2])).transpose(1, 2)
