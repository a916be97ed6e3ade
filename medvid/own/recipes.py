"""Record the recipe of a derived model with a run, and notice an edit: a resumed run reads only its stored settings."""

from collections.abc import Mapping
from typing import Any

from medvid.own.fingerprints import is_present
from medvid.settings.evaluation import SCORING_KEYS
from medvid.settings.origins import DEFAULT, read_origins
from medvid.settings.parsing import format_value
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec


def record_recipe(model: ModelSpec) -> dict[str, Any]:
    """Return the entry ``derived_model`` of a run's record; empty for a model that is not derived."""
    if not model.base:
        return {}
    provided = registry().find("model", registry().name_of("model", model))
    settings = {f"model.{name}": default for name, default in model.added_settings.items()} | dict(model.overrides)
    recipe = {key: format_value(value) for key, value in settings.items()}
    return {"name": provided.full_name, "version": provided.version, "recipe": recipe}


def describe_changed_recipe(record: Mapping[str, Any]) -> str:
    """Say how a run's derived model has been edited, apart from what the user has overridden; empty if it has not.

    A model that is not there is not compared, and neither is one whose plugin has had a new version.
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
        before = stored["recipe"].get(key)
        now = current["recipe"].get(key)
        if before != now and not origins.get(key, DEFAULT).is_users:
            return f"was trained when {name} had {_spell(key, before)}, and now it has {_spell(key, now)}."
    return ""


def _spell(key: str, value: str | None) -> str:
    return f"no {key}" if value is None else f"{key}={value}"
