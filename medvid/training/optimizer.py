"""Select the trainable parameters, build their optimiser, and compute the learning rate of each step.

Parameters are selected by *patterns*: the name of a module (``encoder.layer1``) or a glob (``*.bias``). A *derived
model* is an installed one, its *base*, that the user has modified. Its `ParameterChanges` list the base's parameters
(``original``), the added ones (``new``) and the earlier names of moved ones (``former_names``), so that patterns which
were written for the base still apply.
"""

import fnmatch
import math
from collections.abc import Container
from typing import Any

import torch
from torch import nn

from medvid.fitting.muon import Muon
from medvid.own.changes import ParameterChanges, get_changes
from medvid.own.optimizers import build_custom_optimizer
from medvid.own.specs import get_registered_object
from medvid.settings.training import OptimizerConfig, ScheduleConfig
from medvid.system.packages import install_command
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.optional_methods import find_optional_methods
from medvid_core.specs import ModelSpec


def build_optimizer(
    config: OptimizerConfig,
    model: nn.Module,
    loss: nn.Module | None = None,
    *,
    is_selection: bool = False,
    optional_patterns: Container[str] = (),
) -> torch.optim.Optimizer:
    """Build the optimiser over the trainable parameters, grouped by weight decay and learning rate factor.

    Each group has its factor under ``lr_scale``; the training loop multiplies the rate of each step with it. The new
    layers of a derived model get only those factors whose patterns match nothing in its base model. If the network or
    the loss trains in phases, its frozen parameters are included too, since a later phase may unfreeze them.

    Args:
        config: the optimiser's settings.
        model: the network.
        loss: a loss with parameters. They form a group without weight decay.
        is_selection: whether ``train.trainable`` has frozen some parameters. A pattern may then match frozen ones.
        optional_patterns: patterns of ``optimizer.lr_scale`` that need not match any parameter.

    Raises:
        ConfigError: ``optimizer.lr_scale`` names parameters that do not exist or are not trained; or the optimiser's
            library is not installed.
    """
    trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
    if not trained:
        raise ConfigError("The network has nothing to train. Call .requires_grad_(True) on the part that should learn.")
    frozen = {name: parameter for name, parameter in model.named_parameters() if name not in trained}
    unfrozen_later = frozen if find_optional_methods(model).has_step_hooks else {}
    matchable_names = (*trained, *(frozen if is_selection else unfrozen_later))
    changes = get_changes(model)
    for pattern in config.lr_scale:
        is_matched = any(_matches(name, pattern) for name in (*matchable_names, *changes.original))
        if not is_matched and pattern not in optional_patterns:
            raise ConfigError(_explain_unmatched_pattern(pattern, list(trained)))
    param_groups = _group_parameters(config, trained, changes)
    loss_has_phases = find_optional_methods(loss).has_step_hooks
    loss_parameters = () if loss is None else loss.parameters()
    trained_loss_parameters = [parameter for parameter in loss_parameters if parameter.requires_grad or loss_has_phases]
    if trained_loss_parameters:
        param_groups.append({"params": trained_loss_parameters, "lr_scale": 1.0, "weight_decay": 0.0})
    # These come last, because checkpoints identify parameters by their index.
    param_groups += _group_parameters(config, unfrozen_later, changes)
    return _create_optimizer(config, param_groups)


def _explain_unmatched_pattern(pattern: str, trained_names: list[str]) -> str:
    prefixes = list(dict.fromkeys(".".join(name.split(".")[:2]) for name in trained_names))
    return (
        f"optimizer.lr_scale names {pattern!r}, which fits no trained parameter."
        f"{did_you_mean(pattern, [*prefixes, *trained_names])} Their names begin: {', '.join(prefixes)}."
    )


def _create_optimizer(config: OptimizerConfig, param_groups: list[dict[str, Any]]) -> torch.optim.Optimizer:
    """Return the optimiser that ``optimizer.name`` names."""
    if config.is_custom:
        return build_custom_optimizer(get_registered_object("optimizer", config.name), param_groups)
    if config.name == "madgrad":
        try:
            from timm.optim.madgrad import MADGRAD
        except ImportError as error:
            raise ConfigError(f"optimizer.name=madgrad needs timm. Type: {install_command('timm')}") from error
        madgrad: torch.optim.Optimizer = MADGRAD(param_groups, lr=config.lr, momentum=config.momentum)
        return madgrad
    if config.name == "muon":
        return Muon(param_groups, config.lr, config.betas, config.momentum)
    if config.name == "sgd":
        return torch.optim.SGD(param_groups, lr=config.lr, momentum=config.momentum)
    optimizer_class = torch.optim.Adam if config.name == "adam" else torch.optim.AdamW
    # On a CPU, the fused kernel takes a fifth of the time.
    return optimizer_class(param_groups, lr=config.lr, betas=config.betas, fused=True)


def _group_parameters(
    config: OptimizerConfig, parameters: dict[str, nn.Parameter], changes: ParameterChanges
) -> list[dict[str, Any]]:
    """Group parameters by learning rate factor and weight decay. Of the matching patterns, the longest applies."""
    new_layer_patterns = [
        pattern for pattern in config.lr_scale if not any(_matches(name, pattern) for name in changes.original)
    ]
    groups: dict[tuple[float, float], list[nn.Parameter]] = {}
    for name, parameter in parameters.items():
        patterns = new_layer_patterns if name in changes.new else config.lr_scale
        former_name = changes.former_names.get(name, name)
        matching = [pattern for pattern in patterns if _matches(name, pattern) or _matches(former_name, pattern)]
        factor = config.lr_scale.get(max(matching, key=len, default=""), 1.0)
        # Unless all parameters decay, only matrices and kernels do, not biases or normalisation weights. The attribute
        # `_no_weight_decay` is how mamba-ssm exempts further ones.
        decays = config.decay == "all" or (parameter.ndim > 1 and not getattr(parameter, "_no_weight_decay", False))
        groups.setdefault((factor, config.weight_decay if decays else 0.0), []).append(parameter)
    return [{"params": group, "lr_scale": factor, "weight_decay": decay} for (factor, decay), group in groups.items()]


def _matches(name: str, pattern: str) -> bool:
    """Return whether a parameter is in the module that a pattern names, or its name matches the glob pattern."""
    return f"{name}.".startswith(f"{pattern.rstrip('.')}.") or fnmatch.fnmatchcase(name, pattern)


def freeze(model: nn.Module, spec: ModelSpec, choice: str) -> None:
    """Freeze all parameters except those of a ``choice`` in `ModelSpec.trainable`, and a derived model's new layers.

    Raises:
        ConfigError: the model has no such choice.
    """
    if choice == "all":
        return
    if choice not in spec.trainable:
        choices = ["all", *spec.trainable]
        raise ConfigError(
            f"train.trainable={choice!r}: model {spec.name!r} has no such choice.{did_you_mean(choice, choices)} "
            f"Known: {', '.join(choices)}."
        )
    changes = get_changes(model)
    for name, parameter in model.named_parameters():
        is_chosen = any(_matches(changes.former_names.get(name, name), pattern) for pattern in spec.trainable[choice])
        parameter.requires_grad_(changes.requires_grad.get(name, is_chosen))


def compute_learning_rate(
    step: int, total_steps: int, epoch_steps: int, optimizer: OptimizerConfig, schedule: ScheduleConfig
) -> float:
    """Return the learning rate of a step: linear warm-up, then the schedule that `ScheduleConfig` names.

    With ``unit: epoch`` the cosine equals PyTorch's ``CosineAnnealingLR`` stepped once per epoch (Loshchilov & Hutter,
    ICLR 2017, equation 5, without restarts), and ``poly`` its ``PolynomialLR``; ``step`` is its ``StepLR``.
    """
    warmup = schedule.warmup_steps or round(schedule.warmup * total_steps)
    if step < warmup:
        return optimizer.lr * (step + 1) / (warmup + 1)
    if schedule.name == "constant":
        return optimizer.lr
    if schedule.name == "step":
        return optimizer.lr * schedule.gamma ** (step // epoch_steps // schedule.every)
    if schedule.unit == "epoch":
        elapsed = step // epoch_steps
        duration = max(1, math.ceil(total_steps / epoch_steps))
    else:
        elapsed = step - warmup
        duration = max(1, total_steps - warmup)
    cosine = (1 + math.cos(math.pi * elapsed / duration)) / 2
    decay_factor = cosine if schedule.name == "cosine" else (1 - elapsed / duration) ** schedule.power
    return schedule.final_lr + (optimizer.lr - schedule.final_lr) * decay_factor
