"""The loss of the two-stream networks."""

from collections.abc import Mapping
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid_core.errors import ConfigError
from medvid_core.specs import OutputSpec
from medvid_standard.layers import send_constant
from medvid_two_stream.config import TwoStreamLossConfig
from medvid_two_stream.network.inputs import mark_real_steps


class TwoStreamLoss:
    """The cross-entropy of all logits that a network returns for an output, so the network decides what is trained.

    These are all entries ``NAME/…`` beside the decision ``NAME``: the logits of each stream (the original's
    ``different_loss``), or their fusion (``sum_loss``); their losses are added. If a network returns no such entries,
    the decision itself is trained. Logits of frames [B,T',K] get the label of their clip, and a clip's loss is the mean
    over its real frames.
    """

    def __init__(self, config: TwoStreamLossConfig, outputs: tuple[OutputSpec, ...]) -> None:
        self.config = config
        self.output_names = tuple(output.name for output in outputs)
        for output in outputs:
            if config.class_weights and len(config.class_weights) != len(output.classes):
                raise ConfigError(
                    f"loss.class_weights has {len(config.class_weights)} values for the {len(output.classes)} classes "
                    f"of {output.name!r}."
                )

    def counts(self, batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the number of clips whose class is known, for every output."""
        return {name: _get_target(batch, name)[1].sum() for name in self.output_names}

    def __call__(self, outputs: Mapping[str, Tensor], batch: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the summed loss of every output."""
        losses = {}
        for name in self.output_names:
            target, is_known = _get_target(batch, name)
            trained_logits = [logits for key, logits in outputs.items() if key.startswith(f"{name}/")]
            if not trained_logits:
                trained_logits = [outputs[name]]
            stream_losses = torch.stack(
                [self._compute_clip_losses(logits.float(), target, batch["frame_real"]) for logits in trained_logits]
            )
            clip_losses = stream_losses.mean(0) if self.config.average else stream_losses.sum(0)
            losses[name] = torch.where(is_known, clip_losses, 0).sum()
        return losses

    def _compute_clip_losses(self, logits: Tensor, target: Tensor, frame_real: Tensor) -> Tensor:
        """Return the loss of every clip [B]."""
        weights = send_constant(self.config.class_weights, logits) if self.config.class_weights else None
        if logits.dim() == 2:
            return F.cross_entropy(logits, target, weights, reduction="none")
        is_real = mark_real_steps(frame_real, logits.shape[1])
        step_targets = target[:, None].expand(logits.shape[:2])
        step_losses = F.cross_entropy(logits.transpose(1, 2), step_targets, weights, reduction="none")
        return torch.where(is_real, step_losses, 0).sum(1) / is_real.sum(1)


def _get_target(batch: Mapping[str, Any], name: str) -> tuple[Tensor, Tensor]:
    """Return the class index of each clip [B], which is 0 where unknown, and a mask [B] of the known ones."""
    if name not in batch["targets"]:
        none_known = batch["frame_real"].new_zeros(len(batch["frame_real"]))
        return none_known.long(), none_known
    is_known = batch["targets_present"][name]
    return torch.where(is_known, batch["targets"][name].long(), 0), is_known
