"""Create a model by name, and attach its metadata.

A model is an ordinary ``nn.Module`` with its `ModelInfo` in the attribute ``medvid``. `create_model` takes two steps:

    make_model_info   name and settings → `ModelInfo`
    build_model       `ModelInfo` → network with initial weights

The metadata is thus enough to build the network again, which is what `medvid_core.models.loading` does.

A plugin declares each of its architectures in a `ModelSpec`. A user can *derive* a model from one of them, its *base
model* (`ModelSpec.base`), by overriding settings, or by a function that modifies the network (`ModelSpec.change`); see
``medvid.derive``.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn

from medvid_core import plugins
from medvid_core.config.model import get_implied_settings, get_preset_settings, resolve_clip_spec
from medvid_core.config.sections import build_section
from medvid_core.contract import OutputHook, call_reference, require_output_specs, require_type
from medvid_core.errors import (
    CheckpointError,
    ConfigError,
)
from medvid_core.models.edited_layers import snapshot_layers
from medvid_core.models.info import ModelInfo, describe_weights
from medvid_core.models.inputs import InputHook
from medvid_core.specs import ClipSpec, ModelSpec, OutputSpec, Settings, Weights, check_tasks, read_signature, resolve


def list_models() -> list[str]:
    """Return the names of all installed models."""
    registry = plugins.registry()
    return sorted(registry.name_of("model", spec) for spec in registry.specs(ModelSpec))


def get_model_spec(name: str) -> ModelSpec:
    """Return the spec of an installed model.

    Raises:
        PluginError: no plugin offers it, or several do.
    """
    return plugins.registry().get(ModelSpec, name)


def create_model(name: str, *, outputs: Sequence[OutputSpec], preset: str = "full", **config: Any) -> nn.Module:
    """Build an installed model, freshly initialised.

    Args:
        name: as in `list_models`, or ``distribution/name``.
        outputs: what it predicts.
        preset: the model's named partial settings, which override its recipe.
        config: the model's own settings, which override the preset.

    Returns:
        The network: maps a video [B,T,C,H,W], or a batch that holds one under ``video``, to a dict of output tensors.

    Raises:
        PluginError: no such model. ConfigError: no such preset or setting, or a task it cannot do.
    """
    return build_model(make_model_info(name, outputs, preset, config))


def make_model_info(
    name: str, outputs: Sequence[OutputSpec], preset: str, config: Settings, weights: Weights | None = None
) -> ModelInfo:
    """Return the `ModelInfo` of the model that `create_model` builds, with the settings that ``weights`` need."""
    spec = get_model_spec(name)
    # A derived model without a `change` function has the network of its base. It is stored under the base's name, so
    # that its files load without the user's code.
    only_overrides_settings = spec.base and not spec.change
    stored_name = spec.base if only_overrides_settings else name
    entry = plugins.registry().find("model", stored_name)
    outputs = require_output_specs(outputs)
    settings = _resolve_settings(spec, preset, config, weights)
    model_settings = {key.removeprefix("model."): value for key, value in settings.items() if key.startswith("model.")}
    model_config = build_section(spec.config, "model", model_settings)
    return ModelInfo(
        name=entry.full_name,
        version=entry.version,
        config=dataclasses.asdict(model_config),
        outputs=outputs,
        clip=resolve_clip_spec(spec, model_config, settings.get("clip.mean", ()), settings.get("clip.std", ())),
        frames=settings.get("clip.frames", spec.clip.frames),
        size=tuple(settings.get("clip.size", spec.clip.size)),
        stride=settings.get("clip.stride", 1),
        padding=settings.get("clip.padding", "repeat"),
        fan_crop=settings.get("clip.fan_crop", "none"),
        blend=settings.get("clip.blend", "mean"),
        black_out=settings.get("clip.black_out", True),
        windows=settings.get("clip.windows", 0),
        weights=describe_weights(weights),
    )


def _resolve_settings(spec: ModelSpec, preset: str, config: Settings, weights: Weights | None) -> dict[str, Any]:
    """Merge a model's settings from all their sources, by dotted key, such as ``clip.frames``.

    A later source overrides an earlier one:

    1. the model's recipe, and then the preset;
    2. settings that follow from the others, which the function `ModelSpec.implies` returns;
    3. the settings that the pretrained weights need, those of a derived model, and then the caller's ``config``.
    """
    defaults = {**spec.recipe, **get_preset_settings(spec, preset or "full")}
    weights_settings = weights.settings if weights else {}
    caller_settings = {f"model.{key}": value for key, value in config.items()}
    overrides = {**weights_settings, **spec.overrides, **caller_settings}

    # Besides the settings, `ModelSpec.implies` is told how the model is being created.
    context = {"weights": weights is not None, "preset": preset, "source": weights.source if weights else None}
    implied_settings = get_implied_settings(spec, {**defaults, **context, **overrides})
    return {**defaults, **context, **implied_settings, **overrides}


def build_model(info: ModelInfo) -> nn.Module:
    """Build the network that ``info`` describes, freshly initialised, with ``info`` as its ``medvid`` attribute."""
    spec = info.spec
    check_tasks(spec, info.outputs)
    if spec.change:  # a derived model: build its base model, and then change that
        return derive_model(build_model(info.base_info), info)
    config = build_section(spec.config, "model", info.config)
    try:
        module = build_network(spec, config, info.outputs, info.trained_clip)
    except (ValueError, ArithmeticError, RuntimeError, MemoryError) as error:  # for a negative or infinite width
        raise ConfigError(f"Model {spec.name!r} cannot be built with these settings: {error}") from error
    return _attach_info_and_hooks(module, info)


def build_network(spec: ModelSpec, config: Any, outputs: tuple[OutputSpec, ...], clip: ClipSpec) -> nn.Module:
    """Call the function that ``ModelSpec.build`` names, and pass it ``clip`` if it has such a parameter.

    Raises:
        PluginError: it returns no network.
    """
    optional_arguments = {"clip": clip} if "clip" in read_signature(resolve(spec.build)).parameters else {}
    module = call_reference(spec.build, "config, outputs", config, outputs, **optional_arguments)
    network: nn.Module = require_type(module, nn.Module, spec.build, "the network, a torch.nn.Module")
    return network


def derive_model(base_model: nn.Module, info: ModelInfo) -> nn.Module:
    """Apply a derived model's ``change`` function to its base model, which may already have pretrained weights."""
    clip = get_model_info(base_model).clip  # an importer of weights may have set another normalisation
    _detach_info_and_hooks(base_model)  # the change may wrap it, and they belong on the outermost module
    assert info.spec.change is not None
    config = build_section(info.spec.config, "model", info.config)
    change_settings = {name: getattr(config, name) for name in info.spec.added_settings}
    changed = info.spec.change(base_model, **change_settings)
    return _attach_info_and_hooks(changed, dataclasses.replace(info, clip=clip))


def _attach_info_and_hooks(module: nn.Module, info: ModelInfo) -> nn.Module:
    """Attach the `ModelInfo` to a network, and the hooks that check its inputs and outputs."""
    snapshot_layers(module)
    set_model_info(module, info)
    # The input is checked first, because the network's own pre-hooks may convert the video to another layout.
    module.register_forward_pre_hook(InputHook(info), prepend=True)
    module.register_forward_hook(OutputHook(info.name, info.outputs))
    return module


def _detach_info_and_hooks(module: nn.Module) -> None:
    """Remove the `ModelInfo` from a network, and the hooks that check its inputs and outputs."""
    del module.medvid
    for hooks in (module._forward_pre_hooks, module._forward_hooks):
        checking_hook_keys = [key for key, hook in hooks.items() if isinstance(hook, InputHook | OutputHook)]
        for key in checking_hook_keys:
            del hooks[key]


def config_from_upstream(name: str, mapping: Mapping[str, Any]) -> Any:
    """Return the model's configuration for the constructor arguments of the original code.

    Raises:
        ConfigError: the model has no such translation, or an argument is unknown.
    """
    spec = get_model_spec(name)
    if not spec.upstream_config:
        raise ConfigError(f"Model {spec.name!r} has no upstream configuration to translate.")
    return resolve(spec.upstream_config)(mapping)


# -- The metadata of a model -------------------------------------------------------------------------------------------


def get_model_info(model: nn.Module) -> ModelInfo:
    """Return the `ModelInfo` of a model that medvid has built.

    Raises:
        CheckpointError: the module was not made by `create_model` or `load_model`.
    """
    info = getattr(model, "medvid", None)
    if isinstance(info, ModelInfo):
        return info
    if isinstance(model, nn.Module):
        raise CheckpointError(
            "This module was not made by medvid_core.create_model or load_model, so its clips and classes are unknown. "
            "Train it with medvid.train(module, data), or on medvid.clips(data, module); or offer it in a plugin."
        )
    raise CheckpointError(f"A {type(model).__name__} is not a model. Give load_model(run) or predictor.model.")


def set_model_info(model: nn.Module, info: ModelInfo) -> None:
    """Attach a `ModelInfo` to a model, in place of any that it has."""
    model.medvid = info  # type: ignore[assignment]  # plain data on a module


def update_model_info(model: nn.Module, **fields: Any) -> None:
    """Replace fields of a model's `ModelInfo`. Copies of the model keep theirs, even those that share its weights."""
    set_model_info(model, dataclasses.replace(get_model_info(model), **fields))
