"""The learning rate of each step, and the moving average of the weights."""

from __future__ import annotations

import math

import torch
from torch import nn
from torch.optim.swa_utils import get_ema_multi_avg_fn

from medvid_core.config.settings import OptimizerConfig, ScheduleConfig


def learning_rate(step: int, total: int, per_epoch: int, optimizer: OptimizerConfig, schedule: ScheduleConfig) -> float:
    """Return the learning rate of a step: linear warm-up, then the schedule that `ScheduleConfig` names.

    With ``unit: epoch`` the cosine equals PyTorch's ``CosineAnnealingLR`` stepped once per epoch (Loshchilov & Hutter,
    ICLR 2017, equation 5, without restarts), and ``poly`` its ``PolynomialLR``; ``step`` is its ``StepLR``.
    """
    warmup = schedule.warmup_steps or round(schedule.warmup * total)
    if step < warmup:
        return optimizer.lr * (step + 1) / (warmup + 1)
    if schedule.name == "constant":
        return optimizer.lr
    if schedule.name == "step":
        return optimizer.lr * schedule.gamma ** (step // per_epoch // schedule.every)
    if schedule.unit == "epoch":
        done, whole = step // per_epoch, max(1, math.ceil(total / per_epoch))
    else:
        done, whole = step - warmup, max(1, total - warmup)
    cosine = (1 + math.cos(math.pi * done / whole)) / 2
    left = cosine if schedule.name == "cosine" else (1 - done / whole) ** schedule.power
    return schedule.final_lr + (optimizer.lr - schedule.final_lr) * left


def average_decay(decay: float, step: int) -> float:
    """Return the decay of the moving average after ``step`` steps: lower at first, or it would keep the random start.

    min(decay, (1 + step) / (10 + step)), as in TensorFlow's ``ExponentialMovingAverage`` and timm's ``ModelEmaV3``.
    """
    return min(decay, (1 + step) / (10 + step))


def update_average(average: nn.Module, network: nn.Module, decay: float) -> None:
    """Move the average of the parameters; buffers are copied."""
    with torch.no_grad():
        get_ema_multi_avg_fn(decay)([*average.parameters()], [*network.parameters()], None)  # type: ignore[no-untyped-call]
        for kept_buffer, new_buffer in zip(average.buffers(), network.buffers(), strict=True):
            kept_buffer.copy_(new_buffer)
