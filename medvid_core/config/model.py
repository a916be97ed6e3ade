"""A model's presets and implied settings, and the input specification that follows from its configuration.

A *preset* is a named group of settings that a model offers, such as ``tiny``. *Implied* settings are defaults that the
model derives from other settings (`ModelSpec.implies`), such as the clip size that the chosen encoder needs.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any

from medvid_core.config.settings import PRESETS
from medvid_core.config.values import convert_settings
from medvid_core.errors import ConfigError, did_you_mean
from medvid_core.specs import ClipSpec, ModelSpec, Settings, resolve


def get_preset_settings(spec: ModelSpec, name: str) -> Settings:
    """Return the settings of a model's preset; empty for a standard preset that the model does not define.

    Raises:
        ConfigError: there is no preset of that name.
    """
    preset_names = dict.fromkeys((*spec.presets, *PRESETS))
    if name not in preset_names:
        remedy = did_you_mean(name, preset_names).strip() or f"Choose one of {', '.join(preset_names)}."
        raise ConfigError(f"Model {spec.name!r} has no preset {name!r}. {remedy}")
    return spec.presets.get(name, {})


def get_implied_settings(model: ModelSpec, settings: Settings) -> Settings:
    """Return the defaults that follow from a model's settings."""
    return resolve(model.implies)(convert_model_settings(model, settings)) if model.implies else {}


def convert_model_settings(model: ModelSpec, settings: Settings) -> dict[str, Any]:
    """Return settings with those of the model in their types, so that ``model.frozen=no`` is false."""
    return convert_settings(settings, {"model": resolve(model.config)})


def resolve_clip_spec(spec: ModelSpec, config: Any, mean: Sequence[float] = (), std: Sequence[float] = ()) -> ClipSpec:
    """Return a model's `ClipSpec`, with the channels, streams and normalisation that follow from its configuration.

    Args:
        spec: the model.
        config: its own configuration.
        mean: a mean that replaces the model's, as one number or one per channel; empty to keep the model's.
        std: the standard deviation, likewise.

    Raises:
        ConfigError: ``mean`` has another number of channels than the model.
    """
    clip = spec.clip
    if spec.channels:
        clip = dataclasses.replace(clip, channels=resolve(spec.channels)(config))
    if mean:
        if len(mean) not in (1, clip.channels):
            raise ConfigError(f"clip.mean={list(mean)} must be one number, or {clip.channels}: one per channel.")
        clip = dataclasses.replace(clip, mean=tuple(mean), std=tuple(std))
    if spec.streams:
        clip = dataclasses.replace(clip, streams=tuple(resolve(spec.streams)(config)))
    return clip
