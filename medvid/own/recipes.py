"""Record a derived model's recipe with a run, and detect later edits, which a resumed run would silently ignore."""

from collections.abc import Mapping
from typing import Any

from medvid.own.fingerprints.single import is_present
from medvid.settings.evaluation import SCORING_KEYS
from medvid.settings.origins import DEFAULT, read_origins
from medvid.settings.parsing import format_value
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec


def record_recipe(model: ModelSpec) -> dict[str, Any]:
    """Return the entry ``derived_model`` of a run's record; empty for a model that is not derived."""
    if not model.base:
        return {}
    registration = registry().find("model", registry().name_of("model", model))
    settings = {f"model.{name}": default for name, default in model.added_settings.items()} | dict(model.overrides)
    recipe = {key: format_value(value) for key, value in settings.items()}
    return {"name": registration.full_name, "version": registration.version, "recipe": recipe}


def describe_changed_recipe(record: Mapping[str, Any]) -> str:
    """Describe how the recipe of a run's derived model has changed, or return "". Overridden settings are skipped.

    The model is not compared if it is unavailable, or if the version of its plugin has changed.
    """
    stored = record.get("derived_model")
    if not stored or not is_present("model", stored["name"]):
        return ""
    name = stored["name"].rpartition("/")[2]
    current = record_recipe(registry().get(ModelSpec, stored["name"]))
    if current.get("version") != stored["version"]:
        return ""
    origins = read_origins(record)
    for key in sorted({*stored["recipe"], *current["recipe"]}.difference(SCORING_KEYS)):
        stored_value = stored["recipe"].get(key)
        current_value = current["recipe"].get(key)
        if stored_value != current_value and not origins.get(key, DEFAULT).is_from_user:
            stored_setting = _format_setting(key, stored_value)
            current_setting = _format_setting(key, current_value)
            return f"was trained when {name} had {stored_setting}, and now it has {current_setting}."
    return ""


def _format_setting(key: str, value: str | None) -> str:
    return f"no {key}" if value is None else f"{key}={value}"
