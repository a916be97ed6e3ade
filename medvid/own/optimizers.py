"""Custom optimisers: build one with medvid's parameter groups, store its state, and test it on synthetic gradients.

The user gives a *factory*, such as ``partial(torch.optim.SGD, lr=0.01)``. It gets a plain list of parameters, as in any
training script. medvid itself groups parameters by learning-rate scale and weight decay, so the optimiser's groups are
subdivided afterwards.

Before training, `check_optimizer` tests that a run could resume exactly. `probe_optimizer` records what the optimiser
computes, so that a later edit is detected (see ``fingerprints/``).
"""

import io
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from medvid.own.probing import preserve_random_state, quote_error
from medvid.own.sketches import ProbeResults, draw_noise, perturb, seed_generators
from medvid.own.stored_fingerprints import VALUES
from medvid_core.errors import ConfigError

type OptimizerFactory = Callable[..., Optimizer]
"""A class, a `functools.partial` or a function that takes a list of parameters."""

STATE_ENTRY = "own_optimizer"
"""The tensor of a checkpoint that holds the optimiser's whole ``state_dict``, as bytes."""

_EXAMPLE = "optimizer=partial(torch.optim.SGD, lr=0.01)"


class _TrialWeight(NamedTuple):
    """A synthetic parameter on which an optimiser is tested."""

    shape: tuple[int, ...]
    gradient_magnitude: float


_TRIAL_WEIGHTS = {
    "kernel": _TrialWeight(shape=(8, 4, 3, 3), gradient_magnitude=1.0),
    "matrix": _TrialWeight(shape=(8, 8), gradient_magnitude=1e-3),
    "bias": _TrialWeight(shape=(8,), gradient_magnitude=0.1),
    "idle": _TrialWeight(shape=(8, 8), gradient_magnitude=1e-7),
}
"""The shape and gradient magnitude of each test weight. Tiny gradients reveal an optimiser's epsilon.

The names seed the noise, so stored fingerprints depend on them.
"""

_TRIAL_STEPS = 14
"""Some optimisers change their rule after five or six steps, as RAdam and Lookahead do."""


class Rates(NamedTuple):
    """The largest learning rate and weight decay in an optimiser's groups. The latter is None if it has none."""

    lr: float
    weight_decay: float | None


def read_rates(factory: OptimizerFactory) -> Rates:
    """Return the learning rate and weight decay of a user's optimiser. Raises a `ConfigError` if it cannot be built."""
    if isinstance(factory, Optimizer):
        raise ConfigError(
            "This optimiser already has its parameters, but medvid builds or copies the network. Give its class, or "
            f"{_EXAMPLE}."
        )
    if not callable(factory):
        raise ConfigError(f"{factory!r} is not an optimiser. Give a class, a function of parameters, or {_EXAMPLE}.")
    with preserve_random_state():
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
    optimized_parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    trainable_parameters = {parameter for parameter in parameters if parameter.requires_grad}
    holds_given_parameters = trainable_parameters <= set(optimized_parameters) <= set(parameters)
    if not holds_given_parameters:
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


def build_custom_optimizer(factory: OptimizerFactory, groups: Sequence[Mapping[str, Any]]) -> Optimizer:
    """Build a user's optimiser, and subdivide each of its parameter groups by medvid's ``groups``.

    These have ``params``, ``lr_scale`` and ``weight_decay``. If the user's groups differ in their learning rate or
    weight decay, the ratios between them are preserved:

        user's groups      [a, b] with lr 0.01      [c] with lr 0.001
        medvid's groups    [a] with lr_scale 1      [b, c] with lr_scale 0.5
        result             [a] with lr_scale 1      [b] with lr_scale 0.5      [c] with lr_scale 0.05
    """
    optimizer = _call_factory(factory, [parameter for group in groups for parameter in group["params"]])
    max_rates = _find_rates(optimizer)
    new_groups = []
    for user_group in optimizer.param_groups:
        members = set(user_group["params"])
        for medvid_group in groups:
            common_parameters = [parameter for parameter in medvid_group["params"] if parameter in members]
            if common_parameters:
                rates = _combine_rates(user_group, medvid_group, max_rates)
                new_groups.append(user_group | {"params": common_parameters} | rates)
    optimizer.param_groups[:] = new_groups  # in place: a wrapper shares this list with the optimiser inside it
    return optimizer


def _combine_rates(user_group: Mapping[str, Any], medvid_group: Mapping[str, Any], max_rates: Rates) -> dict[str, Any]:
    """Return medvid's ``lr_scale`` and ``weight_decay``, each times the user's value relative to the largest one."""
    rates = {"lr_scale": medvid_group["lr_scale"] * float(user_group["lr"]) / max_rates.lr}
    if "weight_decay" in user_group:
        ratio = float(user_group["weight_decay"]) / max_rates.weight_decay if max_rates.weight_decay else 1.0
        rates["weight_decay"] = medvid_group["weight_decay"] * ratio
    return rates


def pack_state(optimizer: Optimizer) -> dict[str, Tensor]:
    """Serialise an optimiser's state as one byte tensor, since it may hold numbers and lists as well as tensors."""
    buffer = io.BytesIO()
    torch.save(optimizer.state_dict(), buffer)
    return {STATE_ENTRY: torch.frombuffer(buffer.getbuffer(), dtype=torch.uint8)}


def unpack_state(packed: Tensor) -> dict[str, Any]:
    """Return the ``state_dict`` in an entry of `pack_state`. Only tensors and plain values are read, and no code."""
    return dict(torch.load(io.BytesIO(packed.numpy()), map_location="cpu", weights_only=True))


def check_optimizer(factory: OptimizerFactory, device: torch.device) -> None:
    """Reject an optimiser that cannot take a step, or that behaves differently after its state is restored.

    Half-way through a trial, the weights and the state are copied to a second optimiser. Both then take the remaining
    steps, which update their weights in place, and must end with the same weights.
    """
    first_steps = range(_TRIAL_STEPS // 2)
    remaining_steps = range(_TRIAL_STEPS // 2, _TRIAL_STEPS)
    with preserve_random_state():
        weights = _make_trial_weights(device)
        optimizer = _build_for_trial(factory, weights)
        try:
            _take_steps(optimizer, weights, first_steps)
        except Exception as error:
            raise ConfigError(
                f"Your optimiser fails in a step: {quote_error(error)}. medvid calls step() once for each batch, "
                "without a closure, and for weights of any shape. Choose an optimiser that works in this way."
            ) from error
        copies = [nn.Parameter(weight.detach().clone()) for weight in weights]
        resumed_optimizer = _build_for_trial(factory, copies)
        advice = (
            "so a run could not resume exactly. Keep all that changes in self.state or self.param_groups, as tensors "
            "and plain Python values, and draw random numbers from PyTorch's default generator."
        )
        try:
            resumed_optimizer.load_state_dict(unpack_state(pack_state(optimizer)[STATE_ENTRY]))
            _take_steps(resumed_optimizer, copies, remaining_steps)
        except Exception as error:
            raise ConfigError(f"The state_dict of your optimiser cannot be restored, {advice}") from error
        _take_steps(optimizer, weights, remaining_steps)
    pairs = zip(weights, copies, strict=True)
    resumes_exactly = all(torch.allclose(weight, copy, rtol=1e-6, atol=0, equal_nan=True) for weight, copy in pairs)
    if not resumes_exactly:
        raise ConfigError(f"Your optimiser takes other steps once it is restored from its state_dict, {advice}")


def probe_optimizer(factory: OptimizerFactory, perturbation: float) -> ProbeResults:
    """Yield an optimiser's hyperparameters, and its updates to synthetic weights.

    The hyperparameters reveal differences that only a long run would show, such as a slightly slower moving average.
    """
    weights = _make_trial_weights()
    for index, group in enumerate(_call_factory(factory, weights).param_groups):
        for key, value in group.items():
            numbers = value if isinstance(value, tuple | list) else [value]
            if numbers and all(type(number) in (int, float) for number in numbers):
                yield f"{VALUES}: {key} of group {index}", str([float(number) for number in numbers])
    _take_steps(_build_for_trial(factory, weights), weights, range(_TRIAL_STEPS), perturbation)
    updates = (
        weight.detach() - initial.detach() for weight, initial in zip(weights, _make_trial_weights(), strict=True)
    )
    yield f"{VALUES}: steps", tuple(updates)


def _make_trial_weights(device: torch.device | str = "cpu") -> list[nn.Parameter]:
    """Return test weights that are small enough for float32 to resolve their updates."""
    return [nn.Parameter(0.01 * draw_noise(name, shape).to(device)) for name, (shape, _) in _TRIAL_WEIGHTS.items()]


def _build_for_trial(factory: OptimizerFactory, weights: Sequence[nn.Parameter]) -> Optimizer:
    """Build the optimiser with two parameter groups, so that the tests cover the subdivision of groups too."""
    decay = read_rates(factory).weight_decay or 0.0
    halves = weights[:2], weights[2:]
    return build_custom_optimizer(
        factory, [{"params": half, "lr_scale": 1.0, "weight_decay": decay} for half in halves]
    )


def _take_steps(
    optimizer: Optimizer, weights: Sequence[nn.Parameter], steps: Iterable[int], perturbation: float = 0.0
) -> None:
    """Update the weights in place, with gradients that depend only on the step's number: a fixed trend plus noise.

    ``perturbation`` disturbs the gradients slightly, to show how far rounding errors could move a fingerprint.
    """
    for step in steps:
        seed_generators()  # as in training, no step depends on what earlier ones have drawn
        # Two steps in five have small gradients, since some rules, such as AMSGrad, show only when gradients shrink.
        gradient_scale = 0.01 if step % 5 > 2 else 1.0
        for weight, (name, (shape, gradient_magnitude)) in zip(weights, _TRIAL_WEIGHTS.items(), strict=True):
            direction = draw_noise(f"trend of {name}", shape) + draw_noise(f"{name} in step {step}", shape)
            weight.grad = perturb(gradient_scale * gradient_magnitude * direction, perturbation).to(weight.device)
        optimizer.step()
