"""Build a program's optimiser with medvid's parameter groups, store its state, and try it on made-up gradients.

The program's function gets a plain list of parameters, as in any training script. Its groups are divided afterwards.
"""

import io
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from medvid.own.probing import leave_no_trace, quote_error
from medvid.own.sketches import Results, draw_noise, perturb, seed_generators
from medvid.own.stored_fingerprints import VALUES
from medvid_core.errors import ConfigError

type OptimizerFactory = Callable[..., Optimizer]
"""A class, a `functools.partial` or a function that takes a list of parameters."""

STATE_ENTRY = "own_optimizer"
"""The tensor of a checkpoint that holds the optimiser's whole ``state_dict``, as bytes."""

_EXAMPLE = "optimizer=partial(torch.optim.SGD, lr=0.01)"

_TRIAL_WEIGHTS = {"kernel": ((8, 4, 3, 3), 1.0), "matrix": ((8, 8), 1e-3), "bias": ((8,), 0.1), "idle": ((8, 8), 1e-7)}
"""The shape of each, and the size of its gradients. Tiny ones show an optimiser's epsilon."""

_TRIAL_STEPS = 14
"""Some optimisers change their rule after five or six steps, as RAdam and Lookahead do."""


class Rates(NamedTuple):
    """The largest learning rate and weight decay in an optimiser's groups; the latter is None if it knows none."""

    lr: float
    weight_decay: float | None


def read_rates(factory: OptimizerFactory) -> Rates:
    """Return the rates with which a program builds its optimiser. ConfigError: it does not build one."""
    if isinstance(factory, Optimizer):
        raise ConfigError(
            "This optimiser already has its parameters, but medvid builds or copies the network. Give its class, or "
            f"{_EXAMPLE}."
        )
    if not callable(factory):
        raise ConfigError(f"{factory!r} is not an optimiser. Give a class, a function of parameters, or {_EXAMPLE}.")
    with leave_no_trace():
        return _find_rates(_call_factory(factory, _make_trial_weights()))


def _call_factory(factory: OptimizerFactory, parameters: Sequence[nn.Parameter]) -> Optimizer:
    try:
        optimizer = factory(list(parameters))
    except Exception as error:
        raise ConfigError(
            f"Your optimiser cannot be built from a list of parameters: {quote_error(error)}. The list has weights of "
            f"any shape, and must be the only argument left open, as in {_EXAMPLE}."
        ) from error
    if not isinstance(optimizer, Optimizer):
        raise ConfigError(
            f"Your function for the optimiser returns a {type(optimizer).__name__}. Return only a "
            "torch.optim.Optimizer. The settings schedule.… choose the schedule."
        )
    held = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    if not {parameter for parameter in parameters if parameter.requires_grad} <= set(held) <= set(parameters):
        raise ConfigError(
            "Your optimiser must hold exactly the parameters that it is given: medvid trains its own copy of the "
            "network. To freeze some, use train.trainable or requires_grad_(False). For other rates, set "
            "optimizer.lr_scale."
        )
    return optimizer


def _find_rates(optimizer: Optimizer) -> Rates:
    groups = optimizer.param_groups
    if any(group.get("lr") is None for group in groups) or not max(group["lr"] for group in groups) > 0:
        raise ConfigError(f"Your optimiser has no learning rate above 0 for the schedule to change. Write {_EXAMPLE}.")
    decays = [float(group["weight_decay"]) for group in groups if "weight_decay" in group]
    return Rates(max(float(group["lr"]) for group in groups), max(decays, default=None))


def build_own_optimizer(factory: OptimizerFactory, groups: Sequence[Mapping[str, Any]]) -> Optimizer:
    """Return a program's optimiser, with each of its groups divided by medvid's ``groups``.

    The latter have ``params``, ``lr_scale`` and ``weight_decay``. If its own groups differ in their learning rate or
    their decay, they keep these ratios.
    """
    optimizer = _call_factory(factory, [parameter for group in groups for parameter in group["params"]])
    rates = _find_rates(optimizer)
    divided = []
    for own_group in optimizer.param_groups:
        members = set(own_group["params"])
        for group in groups:
            shared = [parameter for parameter in group["params"] if parameter in members]
            if not shared:
                continue
            entries = {"params": shared, "lr_scale": group["lr_scale"] * float(own_group["lr"]) / rates.lr}
            if "weight_decay" in own_group:
                ratio = float(own_group["weight_decay"]) / rates.weight_decay if rates.weight_decay else 1.0
                entries["weight_decay"] = group["weight_decay"] * ratio
            divided.append(own_group | entries)
    optimizer.param_groups[:] = divided  # in place: a wrapper shares this list with the optimiser inside it
    return optimizer


def pack_state(optimizer: Optimizer) -> dict[str, Tensor]:
    """Return the entry of a checkpoint for any state: optimisers also keep numbers and lists, and some in groups."""
    buffer = io.BytesIO()
    torch.save(optimizer.state_dict(), buffer)
    return {STATE_ENTRY: torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8)}


def unpack_state(packed: Tensor) -> dict[str, Any]:
    """Return the ``state_dict`` in an entry of `pack_state`. Only tensors and plain values are read, and no code."""
    return dict(torch.load(io.BytesIO(packed.numpy()), map_location="cpu", weights_only=True))


def check_optimizer(factory: OptimizerFactory, device: torch.device) -> None:
    """Refuse an optimiser that cannot take a step, or that goes on differently after its state has been restored."""
    steps = range(_TRIAL_STEPS)
    middle = _TRIAL_STEPS // 2
    with leave_no_trace():
        weights = _make_trial_weights(device)
        optimizer = _build_for_trial(factory, weights)
        try:
            _take_steps(optimizer, weights, steps[:middle])
        except Exception as error:
            raise ConfigError(
                f"Your optimiser fails in a step: {quote_error(error)}. medvid calls step() once for each batch, "
                "without a closure, and for weights of any shape. Choose an optimiser that works in this way."
            ) from error
        copies = [nn.Parameter(weight.detach().clone()) for weight in weights]
        resumed = _build_for_trial(factory, copies)
        advice = (
            "so a run could not resume exactly. Keep all that changes in self.state or self.param_groups, as tensors "
            "and plain Python values, and draw random numbers from PyTorch's default generator."
        )
        try:
            resumed.load_state_dict(unpack_state(pack_state(optimizer)[STATE_ENTRY]))
            _take_steps(resumed, copies, steps[middle:])
        except Exception as error:
            raise ConfigError(f"The state_dict of your optimiser cannot be restored, {advice}") from error
        _take_steps(optimizer, weights, steps[middle:])
    if not all(torch.allclose(*pair, rtol=1e-6, atol=0, equal_nan=True) for pair in zip(weights, copies, strict=True)):
        raise ConfigError(f"Your optimiser takes other steps once it is restored from its state_dict, {advice}")


def probe_optimizer(factory: OptimizerFactory, perturbation: float) -> Results:
    """Yield the numbers that an optimiser is built with, and how it moves made-up weights.

    The first show what only a long run would, such as a slightly slower average.
    """
    weights = _make_trial_weights()
    for index, group in enumerate(_call_factory(factory, weights).param_groups):
        for key, value in group.items():
            numbers = value if isinstance(value, tuple | list) else [value]
            if numbers and all(type(number) in (int, float) for number in numbers):
                yield f"{VALUES}: {key} of group {index}", str([float(number) for number in numbers])
    _take_steps(_build_for_trial(factory, weights), weights, range(_TRIAL_STEPS), perturbation)
    moves = (weight.detach() - initial.detach() for weight, initial in zip(weights, _make_trial_weights(), strict=True))
    yield f"{VALUES}: steps", tuple(moves)


def _make_trial_weights(device: torch.device | str = "cpu") -> list[nn.Parameter]:
    """Return weights that are so small that float32 resolves their steps."""
    return [nn.Parameter(0.01 * draw_noise(name, shape).to(device)) for name, (shape, _) in _TRIAL_WEIGHTS.items()]


def _build_for_trial(factory: OptimizerFactory, weights: Sequence[nn.Parameter]) -> Optimizer:
    decay = read_rates(factory).weight_decay or 0.0
    halves = weights[:2], weights[2:]
    return build_own_optimizer(factory, [{"params": half, "lr_scale": 1.0, "weight_decay": decay} for half in halves])


def _take_steps(
    optimizer: Optimizer, weights: Sequence[nn.Parameter], steps: Iterable[int], perturbation: float = 0.0
) -> None:
    for step in steps:
        seed_generators()  # as in training, no step depends on what earlier ones have drawn
        lull = 0.01 if step % 5 > 2 else 1.0  # some rules show only when gradients shrink, such as AMSGrad
        for weight, (name, (shape, size)) in zip(weights, _TRIAL_WEIGHTS.items(), strict=True):
            direction = draw_noise(f"trend of {name}", shape) + draw_noise(f"{name} in step {step}", shape)
            weight.grad = perturb(lull * size * direction, perturbation).to(weight.device)
        optimizer.step()
