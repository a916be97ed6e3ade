"""The structure loss: as released, as intended, and as the ovarian extension of Vivim computes it.

Shapes: B clips of T frames, of which M frames are supervised; K classes, of which F are scored as binary problems.
"""

from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.data.cases import UNLABELLED, Batch, Case
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.losses.frames import FrameSelection, select_frames
from medvid_vivim.config import StructureLossConfig

NEIGHBOURHOOD_SIZE = 31
"""Side, in pixels, of the neighbourhood in which a pixel counts as near the boundary."""
BOUNDARY_GAIN = 5
"""The factor by which F3Net's pixel weights grow near the boundary."""


class StructureLoss:
    """Binary cross-entropy plus a weighted soft intersection over union (Wei et al., AAAI 2020, as used by Vivim).

    With p = sigmoid(logit), mask m and weights w = 1 + 5 |mean of m over 31x31 - m| (zeros beyond the border counted):

        bce = mean over pixels of the cross-entropy
        iou = mean over frames of 1 - (I + s) / (U - I + s),  I = sum w p m,  U = sum w (p + m),  s = 1

    ``loss.form`` selects one of three variants:

    - ``released``: the cross-entropy is unweighted. The original's call ``reduce='none'`` averages it before the
      weights are applied, so they cancel. Vivim's published results used this variant.
    - ``intended``: bce = mean over frames of (sum of w times the cross-entropy) / (sum of w), as in F3Net.
    - ``ovarian``: like ``intended``, with s = 1e-6.

    With several classes, released and intended (neither is in the original) take each foreground class against the
    rest, with the logit z_k - log(sum of exp z_j over j != k), whose sigmoid is the softmax probability. The ovarian
    extension takes every class, the background included, with its own logit z_k. All are averaged over those classes.

    With ``frames: centre`` only the centre frame of a clip counts, at position (T - 1) // 2 (see
    `_mark_centre_frames`). Padding and unlabelled frames are excluded; pixels marked 255 have weight 0 and count as
    background in the neighbourhood means.
    """

    def __init__(self, config: StructureLossConfig, output: OutputSpec) -> None:
        self.is_centre_only = config.frames == "centre"
        self.output_name = output.name
        self.num_classes = len(output.classes)
        self.is_weighted = config.form != "released"
        self.is_ovarian = config.form == "ovarian"
        self.smooth = 1e-6 if self.is_ovarian else 1.0

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Check that the loss does not supervise only centre frames while prediction uses every frame of a clip.

        Raises:
            ConfigError: ``loss.frames=centre`` is combined with another ``clip.blend`` than ``centre``.
        """
        info = getattr(model, "medvid", None)  # a network made without medvid has none
        if self.is_centre_only and info is not None and info.frames > 1 and info.blend != "centre":
            raise ConfigError(
                f"loss.frames=centre trains only the middle frame of each clip, but clip.blend={info.blend} uses all "
                f"{info.frames}. Set loss.frames=all, or clip.blend=centre."
            )
        return []

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return each term's denominator: labelled frames for ``iou`` and a weighted ``bce``, else labelled pixels."""
        mask = self.select_supervised(batch).take_masks(batch["mask"])
        pixel_counts = (mask != UNLABELLED).flatten(1).sum(1)
        num_frames = (pixel_counts > 0).sum()
        return {"bce": num_frames if self.is_weighted else pixel_counts.sum(), "iou": num_frames}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return both terms, summed over the elements that `counts` counts; logits [B,T,K,H,W], mask [B,T,H,W]."""
        frames = self.select_supervised(batch)
        mask = frames.take_masks(batch["mask"])
        logits = self._to_binary_logits(frames.take(outputs[self.output_name]).float())
        return self.compute_terms(logits, self.make_targets(mask), (mask != UNLABELLED)[:, None].float())

    def compute_terms(self, logits: Tensor, target: Tensor, valid: Tensor) -> dict[str, Tensor]:
        """Return the sums of both terms, for binary logits and targets [M,F,H,W] and labelled pixels [M,1,H,W]."""
        target = target * valid
        weight = (1 + BOUNDARY_GAIN * (_compute_neighbourhood_mean(target) - target).abs()) * valid
        cross_entropy = F.binary_cross_entropy_with_logits(logits, target, reduction="none")
        if self.is_weighted:
            bce = (cross_entropy * weight).sum((2, 3)) / weight.sum((2, 3)).clamp(min=1)
        else:
            bce = (cross_entropy * valid).sum((2, 3))
        probabilities = logits.sigmoid()
        intersection = (weight * probabilities * target).sum((2, 3))
        total = (weight * (probabilities + target)).sum((2, 3))
        iou = (1 - (intersection + self.smooth) / (total - intersection + self.smooth)) * valid.amax((2, 3))
        class_weight = 1 / logits.shape[1]
        return {"bce": bce.sum() * class_weight, "iou": iou.sum() * class_weight}

    def select_supervised(self, batch: Batch) -> FrameSelection:
        """Select the labelled frames that are not padding; with ``frames: centre``, only the centre of each clip."""
        is_real = batch["frame_real"]
        is_supervised = is_real & batch["mask_labelled"]
        if self.is_centre_only:
            return select_frames(is_supervised & _mark_centre_frames(is_real), most=len(is_real))
        return select_frames(is_supervised)

    def make_targets(self, mask: Tensor) -> Tensor:
        """Mask [M,H,W] -> binary or soft targets [M,F,H,W], one channel for each class that is treated separately."""
        if self.num_classes > 1:
            classes = torch.arange(0 if self.is_ovarian else 1, self.num_classes, device=mask.device)[:, None, None]
            return (mask[:, None] == classes).float()
        target = mask if mask.is_floating_point() else mask == 1
        return target[:, None].float()

    def _to_binary_logits(self, logits: Tensor) -> Tensor:
        """Logits [M,K,H,W] -> binary logits [M,F,H,W] of the classes in `make_targets`."""
        if self.num_classes == 1 or self.is_ovarian:
            return logits
        other_class_logits = [
            torch.cat([logits[:, :k], logits[:, k + 1 :]], 1).logsumexp(1) for k in range(1, self.num_classes)
        ]
        return logits[:, 1:] - torch.stack(other_class_logits, 1)


def _mark_centre_frames(is_real: Tensor) -> Tensor:
    """Return a mask [B,T] of each clip's centre frame. ``is_real`` [B,T] is False for padding.

    This is position (T - 1) // 2, where dense sampling puts that frame, so each frame of a video is supervised once per
    epoch even if its window extends beyond the video. The original supervises position T // 2 of windows that start
    (T - 1) // 2 frames before theirs: the same for odd T, and so for its T = 5; for even T it supervises the next frame
    instead, which we do not reproduce.

    Where that position is padding (a video shorter than the window), the same rule is applied to the real frames
    alone.
    """
    num_frames = is_real.shape[1]
    middle = (num_frames - 1) // 2
    is_middle = torch.arange(num_frames, device=is_real.device) == middle
    index_among_real = is_real.cumsum(1) - 1
    is_middle_of_real = is_real & (index_among_real == (is_real.sum(1, keepdim=True) - 1) // 2)
    return torch.where(is_real[:, middle, None], is_middle, is_middle_of_real)


def _compute_neighbourhood_mean(x: Tensor) -> Tensor:
    """Mean over the window around each pixel of [M,F,H,W], zeros beyond the border counted; one axis at a time."""
    x = F.avg_pool2d(x, (NEIGHBOURHOOD_SIZE, 1), stride=1, padding=(NEIGHBOURHOOD_SIZE // 2, 0))
    return F.avg_pool2d(x, (1, NEIGHBOURHOOD_SIZE), stride=1, padding=(0, NEIGHBOURHOOD_SIZE // 2))
