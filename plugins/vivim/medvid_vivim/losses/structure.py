"""The structure loss: as released, as intended, and as the ovarian extension computes it."""

from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from medvid_core.data.cases import UNLABELLED, Batch, Case
from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.losses.frames import FrameSelection, select_frames
from medvid_vivim.config import StructureLossConfig

WINDOW = 31
"""Side, in pixels, of the neighbourhood in which a pixel counts as near the boundary."""


class StructureLoss:
    """Binary cross-entropy plus a weighted soft intersection over union (Wei et al., AAAI 2020, as used by Vivim).

    With p = sigmoid(logit), mask m and weights w = 1 + 5 |mean of m over 31x31 - m| (zeros beyond the border counted):

        bce = mean over pixels of the cross-entropy
        iou = mean over frames of 1 - (I + s) / (U - I + s),  I = sum w p m,  U = sum w (p + m),  s = 1

    ``released``: the weights were meant for the cross-entropy too, but the original's call ``reduce='none'`` averages
    it first, so the weights cancel; its published results used this form. ``intended``: bce = mean over frames of (sum
    of w times the cross-entropy) / (sum of w), as F3Net has it. ``ovarian``: the same, with s = 1e-6.

    With several classes, released and intended (neither is in the original) take each foreground class against the
    rest, with the logit z_k - log(sum of exp z_j over j != k), whose sigmoid is the softmax probability. The ovarian
    extension takes every class, the background included, with its own logit z_k. All are averaged over those classes.

    With ``frames: centre`` only a window's own frame counts, at position (T - 1) // 2 (see `_centre`). Frames that are
    padding or without labels are left out; pixels marked 255 have weight 0 and count as background in the neighbourhood
    means.
    """

    def __init__(self, config: StructureLossConfig, output: OutputSpec) -> None:
        self.centre_only = config.frames == "centre"
        self.output_name = output.name
        self.classes = len(output.classes)
        self.weighted = config.form != "released"
        self.ovarian = config.form == "ovarian"
        self.smooth = 1e-6 if self.ovarian else 1.0

    def check_training(self, model: nn.Module, cases: Sequence[Case]) -> list[str]:
        """Refuse to train only the centre of clips of which every frame is used.

        Raises:
            ConfigError: what to change.
        """
        info = getattr(model, "medvid", None)  # a network made without medvid has none
        if self.centre_only and info is not None and info.frames > 1 and info.blend != "centre":
            raise ConfigError(
                f"loss.frames=centre trains only the middle frame of each clip, but clip.blend={info.blend} uses all "
                f"{info.frames}. Set loss.frames=all, or clip.blend=centre."
            )
        return []

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Numbers of labelled pixels (``bce``) and of frames with any (``iou``, and ``bce`` if it is weighted)."""
        pixels = (self.select_supervised(batch).take_masks(batch["mask"]) != UNLABELLED).flatten(1).sum(1)
        frames = (pixels > 0).sum()
        return {"bce": frames if self.weighted else pixels.sum(), "iou": frames}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Sums of the two parts over the elements that `counts` counts; logits [B,T,K,H,W], mask [B,T,H,W]."""
        frames = self.select_supervised(batch)
        mask = frames.take_masks(batch["mask"])
        logits = self._binary(frames.take(outputs[self.output_name]).float())
        return self.parts(logits, self.targets(mask), (mask != UNLABELLED)[:, None].float())

    def parts(self, logits: Tensor, target: Tensor, valid: Tensor) -> dict[str, Tensor]:
        """Sums of the two parts; binary logits and targets [M,F,H,W], labelled pixels [M,1,H,W]."""
        target = target * valid
        weight = (1 + 5 * (_neighbourhood_mean(target) - target).abs()) * valid
        entropy = F.binary_cross_entropy_with_logits(logits, target, reduction="none")
        if self.weighted:
            bce = (entropy * weight).sum((2, 3)) / weight.sum((2, 3)).clamp(min=1)
        else:
            bce = (entropy * valid).sum((2, 3))
        p = logits.sigmoid()
        intersection = (weight * p * target).sum((2, 3))
        total = (weight * (p + target)).sum((2, 3))
        iou = (1 - (intersection + self.smooth) / (total - intersection + self.smooth)) * valid.amax((2, 3))
        share = 1 / logits.shape[1]
        return {"bce": bce.sum() * share, "iou": iou.sum() * share}

    def select_supervised(self, batch: Batch) -> FrameSelection:
        """Select the real, labelled frames; with ``frames: centre``, only the centre of each clip."""
        real = batch["frame_real"]
        supervised = real & batch["mask_labelled"]
        if self.centre_only:
            return select_frames(supervised & _centre(real), most=len(real))
        return select_frames(supervised)

    def targets(self, mask: Tensor) -> Tensor:
        """Mask [M,H,W] -> binary or soft targets [M,F,H,W], one channel for each class that is treated separately."""
        if self.classes > 1:
            classes = torch.arange(0 if self.ovarian else 1, self.classes, device=mask.device)[:, None, None]
            return (mask[:, None] == classes).float()
        target = mask if mask.is_floating_point() else mask == 1
        return target[:, None].float()

    def _binary(self, logits: Tensor) -> Tensor:
        """Logits [M,K,H,W] -> binary logits [M,F,H,W] of the classes in `targets`."""
        if self.classes == 1 or self.ovarian:
            return logits
        rest = [torch.cat([logits[:, :k], logits[:, k + 1 :]], 1).logsumexp(1) for k in range(1, self.classes)]
        return logits[:, 1:] - torch.stack(rest, 1)


def _centre(real: Tensor) -> Tensor:
    """Mark the frame for which each window was made, bool [B,T], given which frames are real.

    This is position (T - 1) // 2, where dense sampling puts that frame, so each frame of a video is supervised once per
    epoch even if its window extends beyond the video. The original supervises position T // 2 of windows that start
    (T - 1) // 2 frames before theirs: the same for odd T, and so for its T = 5; for even T it supervises the next frame
    instead, which we do not reproduce.

    Where that position is padding (a video shorter than the window), the same rule is applied to the real frames
    alone.
    """
    length = real.shape[1]
    middle = (length - 1) // 2
    at_middle = torch.arange(length, device=real.device) == middle
    among_real = real & (real.cumsum(1) - 1 == (real.sum(1, keepdim=True) - 1) // 2)
    return torch.where(real[:, middle, None], at_middle, among_real)


def _neighbourhood_mean(x: Tensor) -> Tensor:
    """Mean over the window around each pixel of [M,F,H,W], zeros beyond the border counted; one axis at a time."""
    x = F.avg_pool2d(x, (WINDOW, 1), stride=1, padding=(WINDOW // 2, 0))
    return F.avg_pool2d(x, (1, WINDOW), stride=1, padding=(0, WINDOW // 2))
