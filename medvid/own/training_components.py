"""Register the ``optimizer`` and ``transform`` arguments of a call, and convert them to settings."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from medvid.own.naming import choose_free_name
from medvid.own.optimizers import OptimizerFactory, read_rates
from medvid.own.specs import register_temporarily
from medvid.settings.parsing import GivenSettings, parse_overrides, to_overrides
from medvid_core.config.values import flatten
from medvid_core.errors import ConfigError

type GivenOptimizer = OptimizerFactory | str
type Transform = Callable[..., Any]

RATES = ("optimizer.lr", "optimizer.weight_decay")
"""The settings whose values are read from a custom optimiser."""


@contextmanager
def register_optimizer_and_transform(
    optimizer: GivenOptimizer | None,
    transform: Transform | None,
    given_settings: GivenSettings,
    out: Path | None = None,
    row: Path | None = None,
) -> Iterator[dict[str, Any]]:
    """Context manager that registers a custom optimiser and transform, and yields the settings that select them.

    See `choose_free_name` for ``out`` and ``row``.

    Raises:
        ConfigError: one of them has the wrong type, or a setting contradicts it.
    """
    overrides = {} if optimizer is None else parse_overrides(to_overrides(given_settings))
    settings: dict[str, Any] = {}
    with ExitStack() as stack:
        if "optimizer.name" in overrides:
            raise ConfigError("The optimiser is given twice. Leave out either optimizer.name or your own.")
        if isinstance(optimizer, str):
            settings["optimizer.name"] = optimizer
        elif optimizer is not None:
            settings |= _adopt_rates(optimizer, overrides)
            name = choose_free_name("optimizer", optimizer, out, row)
            settings["optimizer.name"] = stack.enter_context(register_temporarily("optimizer", name, optimizer))
        if transform is not None:
            if not callable(transform) or isinstance(transform, type):
                raise ConfigError(
                    f"{transform!r} is not a transform. Give a function of (video, mask), or an instance, such as "
                    "v2.RandomHorizontalFlip(). Join several with v2.Compose."
                )
            name = choose_free_name("transform", transform, out, row)
            settings["augment.transform"] = stack.enter_context(register_temporarily("transform", name, transform))
        yield settings


@contextmanager
def register_row_components(
    row_settings: Mapping[str, Any], shared_settings: GivenSettings, out: Path, row: Path | None
) -> Iterator[dict[str, Any]]:
    """Register the ``optimizer`` and ``transform`` of a comparison's row, and yield its settings with their names."""
    other_settings = flatten(row_settings)
    optimizer = other_settings.pop("optimizer", None)
    transform = other_settings.pop("transform", None)
    overrides = {key: value for key, value in parse_overrides(to_overrides(shared_settings)).items() if key in RATES}
    overrides |= {key: value for key, value in other_settings.items() if key.startswith("optimizer.")}
    with register_optimizer_and_transform(optimizer, transform, overrides, out, row) as settings:
        yield other_settings | settings


def _adopt_rates(optimizer: OptimizerFactory, overrides: Mapping[str, Any]) -> dict[str, float]:
    """Return the optimiser's learning rate and weight decay as settings, except those that the user overrides.

    They replace the recipe's values, which were chosen for another optimiser.
    """
    rates = read_rates(optimizer)
    for key in ("optimizer.betas", "optimizer.momentum"):
        if key in overrides:
            raise ConfigError(f"{key} is for medvid's optimisers. Give it to your own, with functools.partial.")
    if rates.weight_decay is None and overrides.get("optimizer.weight_decay"):
        raise ConfigError("Your optimiser has no weight_decay. Leave optimizer.weight_decay out.")
    values = rates.lr, rates.weight_decay or 0.0
    return {key: value for key, value in zip(RATES, values, strict=True) if key not in overrides}
