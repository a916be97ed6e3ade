"""The settings of a published method, in the form in which a run's settings can be compared with them.

A method states only some settings, such as ``{"loss": "focal", "loss.gamma": 2}``. Here they are completed with the
defaults, converted to their types, and given the keys that the run uses. If the run has ``loss=[dice,focal]``, the
paper's ``loss.gamma`` becomes ``loss.focal.gamma``.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from medvid.settings.evaluation import EvaluateConfig
from medvid.settings.layers import Layers
from medvid.settings.loss_choice import inherit_settings
from medvid.settings.loss_terms import LossTerm, find_terms, format_loss_name
from medvid.settings.origins import DEFAULT, Origin, OriginKind
from medvid.settings.parsing import expand_short_keys
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR, TOP_LEVEL
from medvid_core.config.sections import build_typed_section
from medvid_core.config.settings import COMPONENT_SECTIONS, ClipConfig
from medvid_core.plugins import registry
from medvid_core.specs import PublishedMethod, Settings

_SECTIONS = ("model", "preprocess", "clip", "augment", "loss", "optimizer", "schedule", "train")
"""The sections whose settings make up a method."""

_METHOD_TRAIN_FIELDS = (
    *("epochs", "max_steps", "batch_size", "accumulate", "precision", "ema", "patience", "trainable", "calibrate"),
    *("shrink", "partial_classes", "lesion_threshold", "lesion_level", "max_train_cases", "max_clips_per_case"),
    "max_windows",
)
"""The ``train`` settings that change what a network learns or predicts."""

_IGNORED_KEYS = ("model.scan_backend", "model.checkpointing", "augment.preset", "preprocess.joints")
"""Keys that are not compared. The first two affect only time and memory; the others act through compared settings."""


def list_published_values(resolved: ResolvedConfig, method: PublishedMethod) -> dict[str, Any]:
    """Return the paper's value of each setting that the run is compared in, by dotted key."""
    published = _collect_published(resolved, method)
    values: dict[str, Any] = {}
    for section in _SECTIONS:
        if section == "loss":
            values |= _list_loss_values(resolved, method, published)
        elif section in COMPONENT_SECTIONS:
            values |= _list_component_values(resolved, section, published)
        else:
            values |= _list_section_values(section, type(getattr(resolved.config, section)), published.section(section))

    uses_unlabelled_data = resolved.config.train.unlabelled or resolved.config.train.unlabelled_data
    if uses_unlabelled_data:
        values["train.unlabelled"] = published.get("train.unlabelled")
    # The metrics count as a difference only if the first one differs, which selects the best checkpoint.
    metrics = published.get("metrics")
    first_metric = metrics if isinstance(metrics, str) else metrics[0]
    if resolved.config.metrics[0] != first_metric:
        values["metrics"] = metrics
    values["evaluate.at"] = published.get("evaluate.at")
    return values


def _collect_published(resolved: ResolvedConfig, method: PublishedMethod) -> Layers:
    """Return the paper's settings on top of medvid's plain defaults. The model's recipe plays no part."""
    published = Layers()
    published.add({"preprocess.name": NO_PREPROCESSOR, "evaluate.at": EvaluateConfig.at, **TOP_LEVEL}, DEFAULT)
    published.add({"clip.frames": resolved.model.clip.frames, "clip.size": resolved.model.clip.size}, DEFAULT)
    published.add(expand_short_keys(method.settings), Origin(OriginKind.METHOD, (method.name,)))
    return published


def _list_loss_values(resolved: ResolvedConfig, method: PublishedMethod, published: Layers) -> dict[str, Any]:
    """Return the name of the paper's loss, and the paper's settings for the terms that the run's loss has too."""
    published_terms = _find_published_terms(resolved, method)
    values: dict[str, Any] = {"loss.name": format_loss_name(published_terms)}
    inherit_settings(published, published_terms, resolved.loss_terms)  # renames the keys in `published` to the run's
    shared_terms = [term for term in resolved.loss_terms if any(map(term.is_same_as, published_terms))]
    for term in shared_terms:
        stated = published.section(term.section)
        stated.pop("name", None)
        config = build_typed_section(type(term.config), term.section, stated)
        values |= {f"{term.section}.{field}": value for field, value in dataclasses.asdict(config).items()}
    return values


def _list_component_values(resolved: ResolvedConfig, section: str, published: Layers) -> dict[str, Any]:
    """Return the paper's settings of a component that is chosen by name, such as the preprocessor.

    If the run uses another component than the paper, only their names can be compared.
    """
    run_component = getattr(resolved.config, section)
    stated = published.section(section)
    if "name" in stated:
        published_name, _origin = stated.pop("name")
        if published_name != run_component.name:
            return {f"{section}.name": published_name}
    return _list_section_values(section, type(run_component.config), stated)


def _list_section_values(section: str, config_class: type[Any], stated: dict[str, tuple[Any, str]]) -> dict[str, Any]:
    """Return a section's values: those that the paper has ``stated`` (see `Layers.section`), and else the defaults."""
    config = build_typed_section(config_class, section, stated)
    values = {}
    for field, value in dataclasses.asdict(config).items():
        key = f"{section}.{field}"
        belongs_to_method = section != "train" or field in _METHOD_TRAIN_FIELDS or field in stated
        if belongs_to_method and key not in _IGNORED_KEYS:
            values[key] = value
    return values


def build_published_clips(resolved: ResolvedConfig, method: PublishedMethod) -> ClipConfig:
    """Return the clip settings of the paper."""
    return build_typed_section(ClipConfig, "clip", _collect_published(resolved, method).section("clip"))


def list_departures(resolved: ResolvedConfig, method: PublishedMethod) -> dict[str, Settings]:
    """Return the *departures* of a method: the differences from the paper that the method itself declares.

    Each is a sentence, mapped to the settings under which it applies. With no settings, it always applies.
    """
    if not isinstance(method.departures, Mapping):  # a plain list of sentences
        return {sentence: {} for sentence in method.departures}
    run_keys = _map_loss_keys(_find_published_terms(resolved, method), resolved.loss_terms)
    return {
        sentence: {run_keys.get(key, key): value for key, value in conditions.items()}
        for sentence, conditions in method.departures.items()
    }


def _map_loss_keys(published_terms: Sequence[LossTerm], run_terms: Sequence[LossTerm]) -> dict[str, str]:
    """Map the paper's keys of loss settings to the run's, such as ``{"loss.gamma": "loss.focal.gamma"}``."""
    return {
        f"{published_term.section}.{setting}": f"{run_term.section}.{setting}"
        for run_term in run_terms
        for published_term in published_terms
        if run_term.is_same_as(published_term)
        for setting in run_term.settings
    }


def _find_published_terms(resolved: ResolvedConfig, method: PublishedMethod) -> tuple[LossTerm, ...]:
    """Return the terms of the paper's loss. A method that names no loss has the run's default loss."""
    loss_name = expand_short_keys(method.settings).get("loss.name") or resolved.inherited_loss
    return find_terms(registry(), loss_name)
