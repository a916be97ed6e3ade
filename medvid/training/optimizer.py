"""Choose the parameters that are trained, build their optimiser, and give each step its learning rate."""

import fnmatch
import math
from collections.abc import Container
from typing import Any

import torch
from torch import nn

from medvid.fitting.muon import Muon
from medvid.own.changes import Changes, get_changes
from medvid.own.optimizers import build_own_optimizer
from medvid.own.specs import get_object
from medvid.settings.training import OptimizerConfig, ScheduleConfig
from medvid.system.packages import install_command
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.optional_methods import find_methods
from medvid_core.specs import ModelSpec


def build_optimizer(
    config: OptimizerConfig,
    model: nn.Module,
    loss: nn.Module | None = None,
    *,
    is_selection: bool = False,
    optional: Container[str] = (),
) -> torch.optim.Optimizer:
    """Build the optimiser over the trained parameters, grouped by decay and learning-rate factor.

    A group's ``lr_scale`` is its factor; the training loop multiplies the rate of each step with it. The
    parameters of a ``loss`` form a group that does not decay. If either trains in stages, its frozen parameters
    are included too. If the trained parameters are a selection by ``train.trainable``, a factor may name the others.
    The ``optional`` patterns of factors need not fit any parameter. The new layers of a derived model take only the
    factors whose patterns fit nothing in its base model.

    Raises:
        ConfigError: ``optimizer.lr_scale`` names parameters that do not exist or are not trained; or the optimiser's
            library is not installed.
    """
    trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    if not trained:
        raise ConfigError("The network has nothing to train. Call .requires_grad_(True) on the part that should learn.")
    frozen = {name: parameter for name, parameter in model.named_parameters() if name not in trained}
    late = frozen if find_methods(model).has_stages else {}
    names = (*trained, *(frozen if is_selection else late))
    changes = get_changes(model)
    for pattern in config.lr_scale:
        if pattern not in optional and not any(_fits(name, pattern) for name in (*names, *changes.original)):
            roots = list(dict.fromkeys(".".join(name.split(".")[:2]) for name in trained))
            raise ConfigError(
                f"optimizer.lr_scale names {pattern!r}, which fits no trained parameter."
                f"{did_you_mean(pattern, [*roots, *trained])} Their names begin: {', '.join(roots)}."
            )
    described = _group_parameters(config, trained, changes)
    loss_has_stages = find_methods(loss).has_stages
    loss_parameters = () if loss is None else loss.parameters()
    if of_loss := [each for each in loss_parameters if each.requires_grad or loss_has_stages]:
        described.append({"params": of_loss, "lr_scale": 1.0, "weight_decay": 0.0})
    described += _group_parameters(config, late, changes)  # last, because checkpoints know parameters by their number
    if config.is_own:
        return build_own_optimizer(get_object("optimizer", config.name), described)
    if config.name == "madgrad":
        try:
            from timm.optim.madgrad import MADGRAD
        except ImportError as error:
            raise ConfigError(f"optimizer.name=madgrad needs timm. Type: {install_command('timm')}") from error
        madgrad: torch.optim.Optimizer = MADGRAD(described, lr=config.lr, momentum=config.momentum)
        return madgrad
    if config.name == "muon":
        return Muon(described, config.lr, config.betas, config.momentum)
    if config.name == "sgd":
        return torch.optim.SGD(described, lr=config.lr, momentum=config.momentum)
    kind = torch.optim.Adam if config.name == "adam" else torch.optim.AdamW
    return kind(described, lr=config.lr, betas=config.betas, fused=True)  # on a CPU, a fifth of the time


def _group_parameters(
    config: OptimizerConfig, parameters: dict[str, nn.Parameter], changes: Changes
) -> list[dict[str, Any]]:
    for_new_layers = [each for each in config.lr_scale if not any(_fits(name, each) for name in changes.original)]
    groups: dict[tuple[float, float], list[nn.Parameter]] = {}
    for name, parameter in parameters.items():
        patterns = for_new_layers if name in changes.new else config.lr_scale
        fitting = [each for each in patterns if _fits(name, each) or _fits(changes.former_names.get(name, name), each)]
        factor = config.lr_scale.get(max(fitting, key=len, default=""), 1.0)
        # mamba-ssm's attribute marks parameters that must not decay, whatever their shape
        decays = config.decay == "all" or (parameter.ndim > 1 and not getattr(parameter, "_no_weight_decay", False))
        groups.setdefault((factor, config.weight_decay if decays else 0.0), []).append(parameter)
    return [{"params": group, "lr_scale": factor, "weight_decay": decay} for (factor, decay), group in groups.items()]


def _fits(name: str, pattern: str) -> bool:
    """Whether a parameter lies in the module a pattern names, or the pattern (``*``, ``?``) fits all of its name."""
    return f"{name}.".startswith(f"{pattern.rstrip('.')}.") or fnmatch.fnmatchcase(name, pattern)


def freeze(model: nn.Module, spec: ModelSpec, choice: str) -> None:
    """Leave only the parameters of the named choice trainable, and the new layers of a derived model.

    Raises:
        ConfigError: the model has no such choice.
    """
    if choice == "all":
        return
    if choice not in spec.trainable:
        known = ["all", *spec.trainable]
        raise ConfigError(
            f"train.trainable={choice!r}: model {spec.name!r} has no such choice.{did_you_mean(choice, known)} "
            f"Known: {', '.join(known)}."
        )
    changes = get_changes(model)
    for name, parameter in model.named_parameters():
        is_chosen = any(_fits(changes.former_names.get(name, name), pattern) for pattern in spec.trainable[choice])
        parameter.requires_grad_(changes.learning.get(name, is_chosen))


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
