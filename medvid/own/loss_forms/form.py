"""The formats in which a user's loss ``(logits, target)`` may take its target.

Libraries disagree on the target. For logits [N,K,H,W], PyTorch's cross-entropy takes class indices [N,H,W], while
MONAI's Dice loss takes a one-hot mask [N,K,H,W] or, with ``to_onehot_y``, indices [N,1,H,W].
"""

from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from medvid.own.conventions import list_arguments, takes_truth_first


@dataclass(frozen=True)
class LossForm:
    """One way to call a loss.

    Attributes:
        target: the format of the target. ``plain``: unchanged. ``one-hot``: [N,K,…]. ``channel``: class indices with a
            channel axis, [N,1,…]. ``squeezed``: a binary mask as [N,H,W], or a single number as [N].
        adds_background: whether a background logit of 0 is put before the logit of a binary mask. The softmax of the
            two equals the sigmoid of the one.
    """

    target: str = "plain"
    adds_background: bool = False

    def call(self, function: Any, heads: list[Tensor], target: Tensor) -> Any:
        """Call a loss with the logits of the first head, or of all heads if it takes a list."""
        if self.adds_background:
            heads = [torch.cat([torch.zeros_like(head), head], 1) for head in heads]
            target = target[:, 0].long()
        if self.target == "one-hot":
            target = encode_one_hot(target, heads[0].shape[1])
        elif self.target == "channel":
            target = target[:, None].float()
        elif self.target == "squeezed":
            target = target[:, 0]
        logits = heads if takes_all_heads(function) else heads[0]
        return function(target, logits) if takes_truth_first(function) else function(logits, target)


def takes_all_heads(function: Any) -> bool:
    """Return whether the first argument of a loss is annotated as a list, as for deep supervision."""
    return any("list" in str(first.annotation).lower() for first in list_arguments(function)[:1])


def encode_one_hot(labels: Tensor, num_classes: int) -> Tensor:
    """Return class indices [N,…] as one-hot floats [N,K,…]."""
    return F.one_hot(labels, num_classes).movedim(-1, 1).float().contiguous()
