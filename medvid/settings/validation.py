"""Validate merged settings and build the typed configuration: the last step of `medvid.settings.composition`.

A key names a section and a field. ``train.epochs=20`` sets the field ``epochs`` of the section ``train``, and each
section is a dataclass. For the model, the data set, the loss and the preprocessor, a plugin supplies that class.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from medvid.settings.layers import Layers
from medvid.settings.loss_terms import LossTerm, combine_terms
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import NO_PREPROCESSOR, SECTIONS, TOP_LEVEL, ComponentConfig, RunConfig
from medvid_core import remedies
from medvid_core.caller import spell_origin
from medvid_core.config.sections import build_typed_section
from medvid_core.config.settings import COMPONENT_SECTIONS, check_setting
from medvid_core.config.values import convert_value, flatten
from medvid_core.errors import ConfigError
from medvid_core.specs import DatasetSpec, ModelSpec, resolve


def build_config(
    layers: Layers,
    model: ModelSpec,
    dataset: DatasetSpec,
    loss_terms: Sequence[LossTerm],
    preprocess_config: str,
) -> ResolvedConfig:
    """Validate all keys and values and build the typed configuration."""
    classes = {
        **SECTIONS,
        "model": resolve(model.config),
        "dataset": resolve(dataset.config),
        **{term.section: resolve(term.spec.config) for term in loss_terms},
        "preprocess": resolve(preprocess_config),
    }
    _check_keys(layers, classes)
    sections = _build_sections(layers, classes)
    _reject_fan_crop_with_preprocessor(sections["clip"].fan_crop, layers.get("preprocess.name"))
    metrics = _read_names("metrics", "a metric", layers)
    outputs = _read_names("outputs", "an output", layers)
    check_setting(isinstance(layers.get("cache"), str | None), "cache", layers.get("cache"), "a folder")
    check_setting(len(metrics) > 0, "metrics", list(metrics), "the name of a metric, or a list of names")
    seed = _read_seed(layers)
    # The sections of the components are popped, so that only those that `RunConfig` takes directly remain.
    loss_terms = tuple(dataclasses.replace(term, config=sections.pop(term.section)) for term in loss_terms)
    loss, loss_config = combine_terms(loss_terms)
    config = RunConfig(
        preset=str(layers.get("preset")),
        seed=seed,
        metrics=metrics,
        outputs=outputs,
        data_root=layers.get("dataset.root"),
        model=ComponentConfig(layers.get("model.name"), sections.pop("model")),
        dataset=ComponentConfig(layers.get("dataset.name"), sections.pop("dataset")),
        loss=ComponentConfig(layers.get("loss.name"), loss_config),
        cache=layers.get("cache") or "",
        preprocess=ComponentConfig(layers.get("preprocess.name"), sections.pop("preprocess")),
        **sections,
    )
    origins = {key: layers.origin(key) for key in flatten(config.to_dict())}
    return ResolvedConfig(config, origins, model, dataset, loss, loss_terms)


def _check_keys(layers: Layers, classes: Mapping[str, type]) -> None:
    """Reject any unknown key, and suggest the closest known one."""
    known_keys = set(TOP_LEVEL) | {f"{name}.name" for name in COMPONENT_SECTIONS} | {"dataset.root"}
    for section, config_class in classes.items():
        known_keys |= {f"{section}.{item.name}" for item in dataclasses.fields(config_class)}
    for key, (value, origin) in layers.values.items():
        if key not in known_keys:
            section = key.partition(".")[0]
            component_name = layers.get(f"{section}.name") if section in COMPONENT_SECTIONS else None
            owner = f" with {section}={component_name}" if component_name else ""
            remedy = remedies.advise_on_key(key, value, known_keys)
            raise ConfigError(f"Unknown key {key!r} (value {value!r}, {spell_origin(origin)}){owner}. {remedy}")


def _build_sections(layers: Layers, classes: Mapping[str, type]) -> dict[str, Any]:
    """Return an instance of each section's configuration class, by the section's name."""
    # These keys select a component, and are not fields of its configuration class.
    selector_keys = {"model": ("name",), "dataset": ("name", "root"), "loss": ("name",), "preprocess": ("name",)}
    sections: dict[str, Any] = {}
    for section, config_class in classes.items():
        skipped_keys = selector_keys.get(section, ())
        values = {key: value for key, value in layers.section(section).items() if key not in skipped_keys}
        sections[section] = build_typed_section(config_class, section, values)
    return sections


def _reject_fan_crop_with_preprocessor(fan_crop: str, preprocessor: str) -> None:
    if fan_crop != "none" and preprocessor != NO_PREPROCESSOR:
        raise ConfigError(
            f"clip.fan_crop={fan_crop} crops videos as recorded, but preprocess={preprocessor} changes them. "
            "Set clip.fan_crop=none or preprocess=none."
        )


def _read_seed(layers: Layers) -> int:
    seed = convert_value(layers.get("seed"), int)
    if type(seed) is not int:
        raise ConfigError(
            f"seed={seed!r} ({spell_origin(layers.origin('seed'))}) cannot be used: it must be an integer."
        )
    check_setting(0 <= seed < 2**63, "seed", seed, "from 0 to 2**63 - 1")
    return seed


def _read_names(key: str, description: str, layers: Layers) -> tuple[str, ...]:
    value = layers.get(key)
    names = (value,) if isinstance(value, str) else value
    is_valid = isinstance(names, list | tuple) and all(isinstance(name, str) for name in names)
    check_setting(is_valid, key, value, f"the name of {description}, or a list of names")
    return tuple(names)
