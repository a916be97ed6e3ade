"""Look up the model of a comparison's row, and filter its ``key=value`` overrides."""

from collections.abc import Sequence, Set

from medvid.settings.parsing import format_override, parse_overrides
from medvid.training.request import TrainingRequest
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec, Settings


def find_base_model(model: str) -> str:
    """Return the name of a derived model's base model; for any other model, its name."""
    return get_registered_name(registry().get(ModelSpec, model).base or model)


def get_registered_name(model: str) -> str:
    """Return the name under which a model is registered."""
    return registry().name_of("model", TrainingRequest(model=model).model_spec)


def format_overrides(settings: Settings) -> list[str]:
    """Return settings as ``key=value`` overrides."""
    return [format_override(key, value) for key, value in settings.items()]


def select_overrides(overrides: Sequence[str], keys: Set[str]) -> list[str]:
    """Return the ``key=value`` overrides that set one of ``keys``."""
    return [override for override in overrides if not keys.isdisjoint(parse_overrides([override]))]


def drop_overrides(overrides: Sequence[str], keys: Set[str]) -> list[str]:
    """Return the ``key=value`` overrides that set none of ``keys``."""
    return [override for override in overrides if keys.isdisjoint(parse_overrides([override]))]
