"""The optimiser Muon, which needs fewer steps than AdamW for the same loss.

Muon replaces the momentum of a weight matrix by a nearly orthogonal matrix, so that all its directions learn equally
fast (Jordan et al., 2024). The update is scaled to the usual size of AdamW's, so both take the same learning rates (Liu
et al., arXiv 2502.16982).

PyTorch's Muon takes no convolutions. Both it and timm's compute in bfloat16, which most CPUs emulate slowly.
"""

import functools
import math
from collections.abc import Iterable, Sequence
from itertools import chain, compress, islice
from typing import Any, cast

import torch
from torch import Tensor

NEWTON_SCHULZ_COEFFICIENTS = (3.4445, -4.775, 2.0315)
NUM_ITERATIONS = 4
"""The coefficients of Jordan's polynomial, which drives singular values towards 1, and how often it is applied."""

UPDATE_RMS = 0.2
"""The root mean square of an update, in units of the learning rate."""

MIN_MATRIX_SIDE = 12
MAX_MATRIX_SIDE = 256
"""Limits on the shorter side of the matrices that Muon trains. Narrower ones, such as a classification layer, gain
nothing, and for wider ones the iteration would take a CPU longer than the backward pass."""

MIN_BLOCK_ROWS = 64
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

    @torch.no_grad()
    def step(self, closure: None = None) -> None:  # type: ignore[override]
        """Update the parameters. The gradients of the matrices are cleared, so that AdamW skips them.

        Nothing here synchronises with the host, and a group's learning rate may be a tensor (for CUDA graphs).
        """
        matrices = [
            [weight for weight in compress(group["params"], group["is_matrix"]) if weight.grad is not None]
            for group in self.param_groups
        ]
        if weights := list(chain.from_iterable(matrices)):
            updates = iter(_compute_updates(self._advance_momentum(weights)))
            for group, group_weights in zip(self.param_groups, matrices, strict=True):
                if group_weights:
                    self._apply_updates(group, group_weights, list(islice(updates, len(group_weights))))
        super().step()

    def _advance_momentum(self, weights: list[Tensor]) -> list[Tensor]:
        """Move the weights' gradients into their momentum, and return the Nesterov update direction."""
        gradients = [cast(Tensor, weight.grad) for weight in weights]
        for weight in weights:
            weight.grad = None
            if not (state := self.state[weight]):
                state.update(step=torch.zeros(()), exp_avg=torch.zeros_like(weight))  # AdamW's loader needs a step
        averages = [self.state[weight]["exp_avg"] for weight in weights]
        # With fp16, the gradient scaler sets these two attributes, and leaves it to a fused optimiser to heed them.
        if (scale := getattr(self, "grad_scale", None)) is not None:
            torch._foreach_div_(gradients, scale)
        if (found_inf := getattr(self, "found_inf", None)) is not None:
            has_overflowed = found_inf > 0
            gradients = [torch.where(has_overflowed, *pair) for pair in zip(averages, gradients, strict=True)]
        torch._foreach_lerp_(averages, gradients, 1 - self.momentum)
        return list(torch._foreach_lerp(gradients, averages, self.momentum))

    def _apply_updates(self, group: dict[str, Any], weights: list[Tensor], updates: list[Tensor]) -> None:
        lr = group["lr"]
        if (found_inf := getattr(self, "found_inf", None)) is not None:
            lr = lr * (found_inf == 0)
        torch._foreach_mul_(weights, 1 - lr * group["weight_decay"])
        torch._foreach_mul_(updates, lr)
        torch._foreach_sub_(weights, updates)


def _is_matrix(weight: Tensor) -> bool:
    """Return whether Muon trains a parameter. Those exempt from decay, such as the scan's A, are not linear maps."""
    if weight.ndim < 2 or getattr(weight, "_no_weight_decay", False):
        return False
    return MIN_MATRIX_SIDE <= min(len(weight), math.prod(weight.shape[1:])) <= MAX_MATRIX_SIDE


def _compute_updates(directions: list[Tensor]) -> list[Tensor]:
    """Orthogonalise each direction as a matrix with a row for each output channel, and scale it to `UPDATE_RMS`."""
    if hasattr(directions[0], "full_tensor"):  # with train.shard, each process has only some of the rows
        from torch.distributed.tensor import DTensor, distribute_tensor

        shards = cast(list[DTensor], directions)
        updates = _compute_updates([shard.full_tensor() for shard in shards])
        return [
            distribute_tensor(update.contiguous(), shard.device_mesh, shard.placements, src_data_rank=None)
            for update, shard in zip(updates, shards, strict=True)
        ]
    # Channels come last, as our convolutions store their weights, which saves a copy.
    updates = [direction.movedim(1, -1).contiguous() for direction in directions]
    blocks = [block for update in updates for block in _split_into_blocks(update.flatten(1))]
    by_shape: dict[torch.Size, list[Tensor]] = {}
    for block in blocks:
        by_shape.setdefault(block.shape, []).append(block)
    orthogonal = orthogonalise([torch.stack(same_shape) for same_shape in by_shape.values()])
    torch._foreach_mul_(orthogonal, [UPDATE_RMS * math.sqrt(columns) for _, columns in by_shape])
    for same_shape, results in zip(by_shape.values(), orthogonal, strict=True):
        torch._foreach_copy_(same_shape, results.unbind())  # the blocks are views of the updates
    return [update.movedim(-1, 1) for update in updates]


def _split_into_blocks(matrix: Tensor) -> tuple[Tensor, ...]:
    """Return views of a matrix, or of its transpose if it is tall, with at least `MIN_BLOCK_ROWS` rows if possible."""
    wide = matrix.T if matrix.shape[0] > matrix.shape[1] else matrix
    return wide.tensor_split(max(1, len(wide) // MIN_BLOCK_ROWS))


def orthogonalise(stacks: Sequence[Tensor]) -> list[Tensor]:
    """Return wide matrices with the same singular vectors, whose singular values are near 1 unless they were tiny.

    Each iteration multiplies a matrix by a polynomial of its Gram matrix. These factors are small and square, so they
    are collected first, for all matrices with equally many rows at once. A long matrix takes part in only two products.

    Args:
        stacks: matrices [N,rows,columns], with at least as many columns as rows.
    """
    results: dict[int, Tensor] = {}
    for rows in {stack.shape[1] for stack in stacks}:
        members = {index: stack for index, stack in enumerate(stacks) if stack.shape[1] == rows}
        grams = torch.cat([stack @ stack.mT for stack in members.values()])
        factors = torch.split(_find_whitening_factors(grams), [len(stack) for stack in members.values()])
        for (index, stack), factor in zip(members.items(), factors, strict=True):
            results[index] = factor @ stack
    return [results[index] for index in range(len(stacks))]


def _find_whitening_factors(grams: Tensor) -> Tensor:
    """Return the product of Newton-Schulz's factors for each Gram matrix [N,rows,rows]."""
    constant, linear, quadratic = NEWTON_SCHULZ_COEFFICIENTS
    squared_norms = grams.diagonal(dim1=1, dim2=2).sum(1).clamp(min=1e-24)[:, None, None]
    grams = grams / squared_norms
    # No eigenvalue is larger than this bound, and the iteration needs them below 1.
    bounds = torch.linalg.matrix_norm(grams, keepdim=True).clamp(min=1 / grams.shape[1])
    grams = grams / bounds
    factors: list[Tensor] = []
    for _ in range(NUM_ITERATIONS):
        if factors:
            grams = factors[-1] @ grams @ factors[-1]
        factors.append(torch.baddbmm(grams, grams, grams, beta=linear, alpha=quadratic))
        factors[-1].diagonal(dim1=1, dim2=2).add_(constant)
    product = functools.reduce(torch.bmm, reversed(factors))
    return product * torch.rsqrt(bounds * squared_norms)
