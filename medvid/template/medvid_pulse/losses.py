"""The loss. It returns a sum and a count instead of a mean, and medvid divides them over the whole batch."""

import torch
from torch import Tensor

from medvid_core import Batch, OutputSpec
from medvid_pulse.config import FocalConfig


def find_labelled_pixels(batch: Batch) -> Tensor:
    """Return which pixels have a label, bool [B,T,H,W]. Frames that only pad a clip have none."""
    frames = batch["frame_real"] & batch["mask_labelled"]
    return (batch["mask"] != 255) & frames[:, :, None, None]


class FocalLoss:
    """Cross-entropy times (1 - p)^gamma, p the probability of the true class (Lin et al., ICCV 2017)."""

    def __init__(self, config: FocalConfig, output: OutputSpec) -> None:
        self.gamma, self.output_name = config.gamma, output.name

    def counts(self, batch: Batch) -> dict[str, Tensor]:
        """Return the number of pixels that the loss is averaged over. A loss with several parts has a key for each."""
        return {"focal": find_labelled_pixels(batch).sum()}

    def __call__(self, outputs: dict[str, Tensor], batch: Batch) -> dict[str, Tensor]:
        """Return the loss summed over these pixels, under the same key as their count."""
        logits, valid = outputs[self.output_name].float(), find_labelled_pixels(batch)
        if logits.shape[2] == 1:  # sigmoid(z) is the softmax of (0, z)
            logits = torch.cat([torch.zeros_like(logits), logits], 2)
        truth = (batch["mask"] * valid).unsqueeze(2)
        log_p = logits.log_softmax(2).gather(2, truth).squeeze(2)[valid]
        return {"focal": -((1 - log_p.exp()) ** self.gamma * log_p).sum()}


def build(config: FocalConfig, outputs: tuple[OutputSpec, ...]) -> FocalLoss:
    """Build the loss."""
    return FocalLoss(config, outputs[0])
