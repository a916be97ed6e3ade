"""Losses for small structures: focal, Tversky, their sum, recall, cross-entropy with more weight on outlines.

Only labelled pixels of labelled, real (not padding) frames count. A single class is treated as two: background and
foreground. Each loss returns sums, and `counts` the number of items by which the training loop divides them.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property, partial

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.data.cases import UNLABELLED, Batch
from medvid_core.errors import ConfigError
from medvid_core.losses import segmentation_output
from medvid_core.specs import OutputSpec
from medvid_standard.layers.constants import send_constant
from medvid_standard.losses.config import BoundaryCEConfig, FocalConfig, FocalTverskyConfig, RecallConfig, TverskyConfig
from medvid_standard.losses.frames import FrameSelection, select_frames
from medvid_standard.losses.segmentation import WeightedSum, at_least_float32, build_for_masks

_FOCAL_EPS = 1e-6
"""Added to probabilities inside a logarithm, as in the published code."""
_DEFAULT_BACKGROUND_WEIGHT = 0.05
"""The background's fraction of the weights if none are given: for three classes, the published 0.05, 0.475, 0.475."""


@dataclass(frozen=True)
class LabelledFrames:
    """The M annotated, real frames of a batch.

    Attributes:
        logits: of every class, the background first, [M,K,H,W].
        mask: class of every pixel, long [M,H,W].
        clip_indices: the clip in the batch to which each frame belongs, long [M].
    """

    logits: Tensor
    mask: Tensor
    clip_indices: Tensor

    @cached_property
    def valid(self) -> Tensor:
        """Annotated pixels, float [M,1,H,W]."""
        return (self.mask != UNLABELLED).unsqueeze(1).to(self.logits)

    @cached_property
    def target(self) -> Tensor:
        """One-hot class of each pixel, float [M,K,H,W]; all zero if unlabelled."""
        class_indices = torch.arange(self.logits.shape[1], device=self.mask.device).view(-1, 1, 1)
        return (self.mask.unsqueeze(1) == class_indices).to(self.logits)

    @cached_property
    def probabilities(self) -> Tensor:
        """Softmax, [M,K,H,W]."""
        return self.logits.softmax(1)

    @cached_property
    def one_vs_rest_logits(self) -> Tensor:
        """z_k - log(sum of exp z_j over j != k), whose sigmoid is the softmax probability, [M,K,H,W]."""
        logits = self.logits
        rest = [torch.cat([logits[:, :k], logits[:, k + 1 :]], 1).logsumexp(1) for k in range(logits.shape[1])]
        return logits - torch.stack(rest, 1)


def gather_labelled_frames(outputs: Mapping[str, Tensor], batch: Batch, name: str) -> LabelledFrames:
    """Return the annotated frames; logits [B,T,K,H,W], mask [B,T,H,W]."""
    frames = _select_labelled_frames(batch)
    logits = at_least_float32(frames.take(outputs[name]))
    if logits.shape[1] == 1:
        logits = torch.cat([torch.zeros_like(logits), logits], 1)
    return LabelledFrames(logits, frames.take_masks(batch["mask"]), frames.clips)


def _select_labelled_frames(batch: Batch) -> FrameSelection:
    return select_frames(batch["frame_real"] & batch["mask_labelled"])


def count_labelled_pixels(batch: Batch) -> Tensor:
    """Return how many pixels of each annotated, real frame are labelled, long [M]."""
    pixels: Tensor = (_select_labelled_frames(batch).take_masks(batch["mask"]) != UNLABELLED).flatten(1).sum(1)
    return pixels


def sum_per_clip(frames: LabelledFrames, counts: Tensor, num_clips: int) -> Tensor:
    """Sum counts of frames [M,K] over each clip of a batch; return the sums of its clip for every frame, [M,K]."""
    return counts.new_zeros(num_clips, counts.shape[1]).index_add(0, frames.clip_indices, counts)[frames.clip_indices]


class Focal:
    """Class-balanced focal loss, each class against all others.

    Mean over labelled pixels of Σ_c α_c [t (1 - p)^γ + (1 - t) p^γ] BCE(p, t), with the softmax probability p of class
    c and t = 1 for pixels of that class (Lin et al., ICCV 2017; in this form in the ovarian extension of Vivim).

    ``balance=frequency``: α_c is proportional to one over the number of pixels of class c, and all α_c add up to 1. The
    published code counts pixels in a whole batch, here they are counted per clip: the same if a batch is one clip, and
    independent of accumulation and processes. A class that is missing from a clip then takes practically all the
    weight.
    """

    def __init__(self, config: FocalConfig, output: OutputSpec) -> None:
        num_classes = max(2, len(output.classes))
        if config.alpha and len(config.alpha) != num_classes:
            raise ConfigError(
                f"loss.alpha has {len(config.alpha)} values for {num_classes} classes, the background included."
            )
        foreground_weight = (1 - _DEFAULT_BACKGROUND_WEIGHT) / (num_classes - 1)
        self.alpha = config.alpha or (_DEFAULT_BACKGROUND_WEIGHT, *[foreground_weight] * (num_classes - 1))
        self.by_frequency = config.balance == "frequency"
        self.gamma = config.gamma
        self.name = output.name

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of labelled pixels."""
        return {"focal": count_labelled_pixels(batch).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the summed focal loss of the pixels."""
        frames = gather_labelled_frames(outputs, batch, self.name)
        p = frames.probabilities
        t = frames.target
        entropy = -(t * (p + _FOCAL_EPS).log() + (1 - t) * (1 - p + _FOCAL_EPS).log())
        focal_factor = t * (1 - p) ** self.gamma + (1 - t) * p**self.gamma
        class_losses = (focal_factor * entropy * frames.valid).sum((2, 3))
        return {"focal": (class_losses * self._compute_class_weights(frames, len(batch["mask"]))).sum()}

    def _compute_class_weights(self, frames: LabelledFrames, num_clips: int) -> Tensor:
        """Return α of every frame and class, [M,K] or [K]."""
        if not self.by_frequency:
            return send_constant(self.alpha, frames.logits)
        pixel_counts = sum_per_clip(frames, frames.target.sum((2, 3)), num_clips)
        inverse = 1 / (pixel_counts + 1e-6)
        return inverse / inverse.sum(1, keepdim=True)


class Tversky:
    """One minus the Tversky index of each frame and class, the background included (Salehi et al., MLMI 2017).

    1 - (TP + s) / (TP + a FP + b FN + s) with soft counts; mean over classes, then over frames. With a = b = 1/2 this
    is soft Dice. A class missing from a frame costs about 1 as soon as its probabilities add up to more than s: nearly
    always for the published s; with s = 1, a small false area costs little.
    """

    def __init__(self, config: TverskyConfig, output: OutputSpec) -> None:
        self.false_positive = config.false_positive
        self.false_negative = config.false_negative
        self.smooth = config.smooth
        self.name = output.name

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of frames with a labelled pixel."""
        return {"tversky": (count_labelled_pixels(batch) > 0).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sum over frames."""
        frames = gather_labelled_frames(outputs, batch, self.name)
        probabilities = frames.probabilities * frames.valid
        target = frames.target
        tp = (probabilities * target).sum((2, 3))
        fp = probabilities.sum((2, 3)) - tp
        fn = target.sum((2, 3)) - tp
        tversky_index = (tp + self.smooth) / (tp + self.false_positive * fp + self.false_negative * fn + self.smooth)
        has_labels = frames.valid.flatten(1).amax(1)
        return {"tversky": ((1 - tversky_index).mean(1) * has_labels).sum()}


class Recall:
    """Recall loss: cross-entropy with more weight on classes of which much is missed (Tian et al., ICRA 2022).

    -1/N Σ_c Σ_(n: y_n = c) FN_c / (FN_c + TP_c) log p_(n,c) over N labelled pixels, the background included. A pixel is
    found (TP) if its true class is the likeliest, else missed (FN); the weight, one minus the recall, is treated as
    constant. A class that is found completely has no weight, and a class without pixels costs nothing.

    The paper computes the recall over a whole batch, here it is computed per clip: the same if a batch is one clip, and
    independent of accumulation and processes.
    """

    def __init__(self, config: RecallConfig, output: OutputSpec) -> None:
        self.name = output.name

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of labelled pixels."""
        return {"recall": count_labelled_pixels(batch).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the summed recall loss of the pixels."""
        frames = gather_labelled_frames(outputs, batch, self.name)
        num_clips = len(batch["mask"])
        is_missed = (frames.logits.argmax(1) != frames.mask).unsqueeze(1)
        false_negatives = sum_per_clip(frames, (frames.target * is_missed).sum((2, 3)), num_clips)
        pixel_counts = sum_per_clip(frames, frames.target.sum((2, 3)), num_clips)
        entropy = F.cross_entropy(frames.logits, frames.mask, ignore_index=UNLABELLED, reduction="none")
        class_entropy = (frames.target * entropy.unsqueeze(1)).sum((2, 3))
        return {"recall": (false_negatives / pixel_counts.clamp(min=1) * class_entropy).sum()}


class BoundaryCE:
    """Cross-entropy plus, on the outlines of each class, its binary cross-entropy against all others.

    Mean over labelled pixels of CE + w / K Σ_c b_c BCE(p_c, t_c), where b_c = 1 at a pixel if exactly one of it and its
    right or lower neighbour is of class c (the ovarian extension of Vivim, with w = 0.5).
    """

    def __init__(self, config: BoundaryCEConfig, output: OutputSpec) -> None:
        self.weight = config.boundary_weight
        self.name = output.name

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of labelled pixels, for both terms."""
        pixels = count_labelled_pixels(batch).sum()
        return {"cross_entropy": pixels, "boundary": pixels}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the sums over pixels."""
        frames = gather_labelled_frames(outputs, batch, self.name)
        entropy = F.cross_entropy(frames.logits, frames.mask, ignore_index=UNLABELLED, reduction="sum")
        binary_entropy = F.binary_cross_entropy_with_logits(frames.one_vs_rest_logits, frames.target, reduction="none")
        boundary = (binary_entropy * _find_boundaries(frames)).sum() / frames.logits.shape[1]
        return {"cross_entropy": entropy, "boundary": self.weight * boundary}


def _find_boundaries(frames: LabelledFrames) -> Tensor:
    """Return where a labelled pixel and its labelled right or lower neighbour differ, by class, float [M,K,H,W]."""
    target = frames.target
    valid = frames.valid
    right = (target[..., :-1] - target[..., 1:]).abs() * valid[..., :-1] * valid[..., 1:]
    below = (target[..., :-1, :] - target[..., 1:, :]).abs() * valid[..., :-1, :] * valid[..., 1:, :]
    return torch.maximum(F.pad(right, (0, 1)), F.pad(below, (0, 0, 0, 1)))


def build_focal_tversky(config: FocalTverskyConfig, outputs: tuple[OutputSpec, ...]) -> WeightedSum:
    """Build the weighted sum of the focal and the Tversky loss."""
    output = segmentation_output(outputs)
    return WeightedSum((config.focal_weight, Focal(config, output)), (config.tversky_weight, Tversky(config, output)))


build_tversky = partial(build_for_masks, Tversky)
build_recall = partial(build_for_masks, Recall)
build_boundary_ce = partial(build_for_masks, BoundaryCE)
