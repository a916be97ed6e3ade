"""MONAI's losses, computed on the annotated frames of a batch."""

from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial

import torch
from monai import losses
from torch import Tensor

from medvid_core import Batch, OutputSpec
from medvid_core.data.cases import UNLABELLED
from medvid_core.losses import segmentation_output
from medvid_monai.config import LossConfig

_SATURATED_LOGIT = 30.0
"""A logit so large that the residual probability, summed over a frame, is below MONAI's smoothing term of 1e-5."""


class FrameLoss:
    """Adapts a MONAI loss, a mean over images, to medvid's `Loss`: a sum over the annotated frames, and their count.

    Args:
        term_name: the name under which the loss is logged.
        loss_class: MONAI's class. It gets the settings, and sigmoid for one class or softmax for several.
        config: the settings.
        outputs: the data set's outputs.
    """

    def __init__(
        self,
        term_name: str,
        loss_class: Callable[..., Callable[[Tensor, Tensor], Tensor]],
        config: LossConfig,
        outputs: tuple[OutputSpec, ...],
    ) -> None:
        self.term_name = term_name
        self.output = segmentation_output(outputs)
        self.is_binary = len(self.output.classes) == 1
        options = asdict(config)
        if self.is_binary:
            options["include_background"] = True  # the only channel is the structure's
        if loss_class is losses.FocalLoss:
            options["use_softmax"] = not self.is_binary
        else:
            options["sigmoid" if self.is_binary else "softmax"] = True
        self.loss = loss_class(to_onehot_y=not self.is_binary, **options)

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of annotated frames."""
        return {self.term_name: _find_annotated(batch).sum()}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return MONAI's value for the annotated frames, times their number."""
        is_annotated = _find_annotated(batch)
        logits = outputs[self.output.name][is_annotated].float()
        if not len(logits):
            return {self.term_name: logits.sum()}
        # Not all of these losses can ignore pixels, so unlabelled pixels become correctly predicted background.
        target = batch["mask"][is_annotated][:, None]
        is_unlabelled = target == UNLABELLED
        background = torch.full_like(logits[:1, :, :1, :1], -_SATURATED_LOGIT)
        if not self.is_binary:
            background[:, 0] = _SATURATED_LOGIT
        logits = torch.where(is_unlabelled, background, logits)
        target = target.masked_fill(is_unlabelled, 0).float()
        return {self.term_name: self.loss(logits, target) * len(logits)}


def _find_annotated(batch: Batch) -> Tensor:
    """Return which frames have a labelled pixel, bool [B,T]."""
    has_pixels = (batch["mask"] != UNLABELLED).flatten(2).any(2)
    return batch["frame_real"] & batch["mask_labelled"] & has_pixels


build_dice = partial(FrameLoss, "dice", losses.DiceLoss)
build_dice_ce = partial(FrameLoss, "dice-ce", losses.DiceCELoss)
build_dice_focal = partial(FrameLoss, "dice-focal", losses.DiceFocalLoss)
build_focal = partial(FrameLoss, "focal", losses.FocalLoss)
build_generalized_dice = partial(FrameLoss, "generalized-dice", losses.GeneralizedDiceLoss)
build_tversky = partial(FrameLoss, "tversky", losses.TverskyLoss)
