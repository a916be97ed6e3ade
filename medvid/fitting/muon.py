"""The optimiser Muon, which needs fewer steps than AdamW for the same loss.

Muon replaces the momentum of a weight matrix by a nearly orthogonal matrix, so that all its directions learn equally
fast (Jordan et al., 2024). The update is scaled to the usual size of AdamW's, so both take the same learning rates (Liu
et al., arXiv 2502.16982).

PyTorch's Muon takes no convolutions. Both it and timm's compute in bfloat16, which most CPUs emulate slowly.
"""

import math
from collections.abc import Iterable
from itertools import compress
from typing import Any

import torch
from torch import Tensor

NEWTON_SCHULZ, ITERATIONS = (3.4445, -4.775, 2.0315), 4
"""The coefficients of Jordan's polynomial, which drives singular values towards 1, and how often it is applied."""

UPDATE_RMS = 0.2
"""The root mean square of an update, in units of the learning rate."""

NARROWEST, WIDEST = 12, 256
"""The shorter side of the matrices that Muon trains. Narrower ones, such as a layer of class scores, gain nothing, and
for wider ones the iteration would take a CPU longer than the backward pass."""

BLOCK = 64
"""A matrix is orthogonalised in blocks of at least so many rows. That learns as well, in a third of the time."""


class Muon(torch.optim.AdamW):
    """Muon for the weights of linear layers and convolutions, and AdamW for all other parameters."""

    def __init__(
        self, groups: Iterable[dict[str, Any]], lr: float, betas: tuple[float, float], momentum: float
    ) -> None:
        super().__init__(groups, lr=lr, betas=betas, fused=True)
        self.momentum = momentum
        for group in self.param_groups:  # by position, since sharding replaces the parameters
            group["is_matrix"] = [_is_matrix(weight) for weight in group["params"]]
        self._step_supports_amp_scaling = False  # with fp16, the scaler must unscale gradients and skip bad steps

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Update the parameters. This consumes the gradients of the matrices, so that AdamW passes over them."""
        for group in self.param_groups:
            for weight in compress(group["params"], group["is_matrix"]):
                if weight.grad is None:
                    continue
                if not (state := self.state[weight]):
                    state.update(step=torch.zeros(()), exp_avg=torch.zeros_like(weight))  # AdamW's loader needs a step
                average = state["exp_avg"].lerp_(weight.grad, 1 - self.momentum)
                update = _compute_update(weight.grad.lerp(average, self.momentum))  # Nesterov's look ahead
                weight.mul_(1 - group["lr"] * group["weight_decay"]).sub_(update, alpha=group["lr"])
                weight.grad = None
        super().step()


def _is_matrix(weight: Tensor) -> bool:
    """Whether Muon trains a parameter. Those that a layer exempts from decay, such as the scan's A, are no maps."""
    if weight.ndim < 2 or getattr(weight, "_no_weight_decay", False):
        return False
    return NARROWEST <= min(len(weight), math.prod(weight.shape[1:])) <= WIDEST


def _compute_update(direction: Tensor) -> Tensor:
    """Orthogonalise a direction as a matrix with a row for each output channel, and scale it to `UPDATE_RMS`."""
    if hasattr(direction, "full_tensor"):  # with train.shard, each process has only some of the rows
        from torch.distributed.tensor import DTensor, distribute_tensor

        assert isinstance(direction, DTensor)
        whole = _compute_update(direction.full_tensor()).contiguous()
        return distribute_tensor(whole, direction.device_mesh, direction.placements, src_data_rank=None)
    channels_last = direction.movedim(1, -1)  # as our convolutions store their weights, which saves a copy
    matrix = channels_last.flatten(1)
    is_tall = matrix.shape[0] > matrix.shape[1]
    wide = matrix.T if is_tall else matrix
    blocks = wide.tensor_split(max(1, len(wide) // BLOCK))
    update = torch.cat([orthogonalise(block) for block in blocks]).mul_(UPDATE_RMS * math.sqrt(wide.shape[1]))
    return (update.T if is_tall else update).reshape(channels_last.shape).movedim(-1, 1)


def orthogonalise(matrix: Tensor) -> Tensor:
    """Return a wide matrix with the same singular vectors, whose singular values are near 1 unless they were tiny.

    Each iteration multiplies the matrix by a polynomial of its Gram matrix. These factors are small and square, so they
    are collected first, and the long matrix itself takes part in only two products.
    """
    constant, linear, quadratic = NEWTON_SCHULZ
    matrix = matrix / matrix.norm().clamp(min=1e-12)
    gram = matrix @ matrix.T
    bound = gram.norm().clamp(min=1 / len(gram))  # no eigenvalue is larger, and the iteration needs them below 1
    gram, factors = gram / bound, list[Tensor]()
    for _ in range(ITERATIONS):
        if factors:
            gram = factors[-1] @ gram @ factors[-1]
        factors.append(torch.addmm(gram, gram, gram, beta=linear, alpha=quadratic))
        factors[-1].diagonal().add_(constant)
    result: Tensor = (torch.linalg.multi_dot(factors[::-1]) / bound.sqrt()) @ matrix
    return result
