"""Resolve a run's configuration by merging the settings from all sources. Each value keeps a record of its origin.

`resolve_config` is the entry point. It keeps two `Layers`, which map dotted keys such as ``train.epochs`` to a value
and its origin: ``layers`` holds what medvid and the plugins choose (sources 1 to 10), and ``user`` holds the rest. They
stay apart until the end, because the user's choices decide which defaults apply. If the user names another loss, for
example, the recipe's settings for its own loss are dropped.

The sources, from lowest to highest precedence:

1. the core defaults
2. the model's clip shape and recipe (its default training settings)
3. the preset (a named size of network and training, such as ``tiny``)
4. the model's settings for its built-in data set
5. the data set's defaults
6. the preset's clip size
7. a published method (the settings of a paper, ``train.method``), which replaces the recipe and the preset
8. settings implied by the model's settings
9. settings that go with ``--weights``
10. the plan of ``preset=auto`` (the settings that the planner chose for these data)
11. the recipe of a derived model (one made with ``medvid.derive``)
12. the options of ``accelerate launch``
13. ``--config file.yaml``
14. ``key=value`` overrides

Nothing in a configuration is executed or interpolated. A user who writes ``${`` expects interpolation, so it is
rejected unless it is marked as text or is part of an existing path. In the other sources it is plain text.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from medvid.settings.datasets import choose_dataset, parse_location
from medvid.settings.heads import disable_untrained_heads
from medvid.settings.layers import Layers, UserLayers
from medvid.settings.loss_choice import choose_loss
from medvid.settings.loss_terms import LossTerm, combine_terms, format_loss_name
from medvid.settings.method import add_method, find_method
from medvid.settings.origins import DEFAULT, Origin, OriginKind
from medvid.settings.parsing import expand_short_keys, format_value, quote_setting
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import AUTO_PRESET, NO_PREPROCESSOR, SECTIONS, TOP_LEVEL, ComponentConfig, RunConfig
from medvid.settings.stored import is_method_name
from medvid_core import remedies
from medvid_core.config.model import get_implied_settings, get_preset_settings
from medvid_core.config.sections import build_section, build_typed_section
from medvid_core.config.settings import COMPONENT_SECTIONS, DEFAULT_PRESET, FULL_PRESET, PRESETS, check_setting
from medvid_core.config.values import convert_value, flatten
from medvid_core.errors import ConfigError
from medvid_core.plugins import Registry, normalise_name
from medvid_core.specs import (
    NO_SETTINGS,
    DatasetSpec,
    ModelSpec,
    PreprocessorSpec,
    PublishedMethod,
    Settings,
    Weights,
    resolve,
)
from medvid_core.tasks import Task, get_task

DEFAULT_DATASET = "echo-phantom"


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
            raise ConfigError(f"Unknown key {key!r} (value {value!r}, {origin}){owner}. {remedy}")


def choose_model(registry: Registry, model: str | None, user: Layers) -> ModelSpec:
    """Return the model that ``--model`` names, or else the user's settings."""
    name = model or user.get("model.name")
    if not name:
        raise ConfigError("No model is named. Choose one with --model NAME; medvid-run plugins list shows all models.")
    return registry.get(ModelSpec, str(name))


def _reject_removed_settings(model: ModelSpec, user: Layers) -> None:
    """Reject the obsolete ways to select a published method, and point to ``train.method``."""
    if "train.published_network" in user.values:
        if model.methods and str(user.get("train.published_network")).lower() == "true":
            raise ConfigError(f"There is no train.published_network. Set train.method={model.methods[0].name}.")
        raise ConfigError("There is no train.published_network. Leave it out.")
    preset = user.get("preset")
    if is_method_name(model, preset):
        raise ConfigError(
            f"{preset} is a method of {model.name}, and not a preset. Set train.method={preset}. To go on with a "
            f"cv or compare that began with it, set preset={FULL_PRESET}: every row that has begun keeps its settings."
        )


def _check_file_overrides(model: ModelSpec, user: UserLayers, required_settings: Settings, has_weights: bool) -> None:
    """Reject a stored run's config file if it would silently override settings that new weights or overrides imply.

    Such a file holds every setting, and ranks above implied ones. So if the user picks another encoder, the file's clip
    size would win over the size that this encoder needs. A value in ``required_settings`` is no conflict if the file
    has it too, or if the file's own settings already implied it: the earlier run then overrode it on purpose.
    """
    previously_implied = get_implied_settings(model, {**user.stored, "weights": has_weights})
    overridden = [
        quote_setting(key, value)
        for key, value in required_settings.items()
        if user.origin(key) == user.file
        and format_value(value) not in (format_value(user.stored[key]), format_value(previously_implied.get(key)))
    ]
    if overridden:
        raise ConfigError(
            f"{user.file} would override settings that go with the weights or settings you gave. Leave --config out, "
            f"or set them yourself: {' '.join(overridden)}"
        )


def resolve_config(
    registry: Registry,
    model: str | None = None,
    data: str | None = None,
    overrides: Sequence[str] = (),
    config_file: Path | None = None,
    weights: Weights | None = None,
    plan: Plan | None = None,
    command: str = "",
    is_resumed: bool = False,
    default_loss: str = "",
) -> ResolvedConfig:
    """Merge all layers into one validated configuration.

    Args:
        registry: the installed plugins.
        model: the model's name (``--model``); None when the file or an override names it.
        data: a data set's name or a path (``--data``); None for the built-in phantom that the model's recipe names.
        overrides: ``key=value`` overrides.
        config_file: a YAML file, such as another run's ``config.yaml``.
        weights: the published weights that the run starts from.
        plan: the settings that the planner chose from the data. With a plan, the preset is ``auto``.
        command: the command whose specific defaults apply; see ``ModelSpec.implies``.
        is_resumed: whether the run of ``config_file`` is being resumed. Its data then count as the same, even if moved.
        default_loss: the name of a loss that replaces that of the recipe, which cannot train these data.

    Raises:
        ConfigError: an unknown key, a bad value, or a choice that does not exist.
        PluginError: a name that no plugin offers.
    """
    # 1. Choose the model, the data set and the preset.
    user = UserLayers(overrides, config_file)
    model_spec = choose_model(registry, model, user)
    user.add_derived_recipe(model_spec)
    _reject_removed_settings(model_spec, user)
    recipe_dataset = str(expand_short_keys(model_spec.recipe).get("dataset.name", DEFAULT_DATASET))
    dataset_spec, root = choose_dataset(registry, data, user, recipe_dataset)
    named_dataset = user.get("dataset.name")
    if named_dataset is not None and registry.find("dataset", str(named_dataset)).spec is not dataset_spec:
        user.drop("dataset", user.file)  # the file's settings belong to another data set
    if not is_resumed:
        user.drop_safety_opt_outs(root)
    # Without any data from the user, the run is on the built-in phantom, which has its own default preset.
    default_preset = FULL_PRESET if data or root or user.get("dataset.name") else DEFAULT_PRESET
    preset = str(user.get("preset") or (default_preset if plan is None else AUTO_PRESET))
    # preset=auto needs a plan, unless a stored run's file already holds all values that its plan chose.
    if preset == AUTO_PRESET and can_be_planned(model_spec) and plan is None and not user.repeats_run:
        preset_names = ", ".join(dict.fromkeys((*model_spec.presets, *PRESETS)))
        raise ConfigError(f"preset=auto is for the commands train, cv and compare. Choose one of {preset_names}.")
    plan_settings = {key: value for choice in (plan or Plan()).choices for key, value in choice.settings.items()}
    method_name = user.get("train.method") or plan_settings.get("train.method")
    method = find_method(model_spec, method_name) if method_name else None
    if method and user.get("preset") not in (None, AUTO_PRESET):
        raise ConfigError(f"train.method={method.name} does not go with preset={preset}. Leave one of them out.")

    # 2. Collect their defaults.
    is_installed = normalise_name(recipe_dataset) in registry.names("dataset")
    is_recipe_dataset = is_installed and registry.find("dataset", recipe_dataset).spec is dataset_spec
    original_dataset = dataset_spec
    if dataset_spec.origin and root:  # a converted copy, such as shards, takes the defaults of its original
        original_dataset = resolve(dataset_spec.origin)(parse_location(root))
    layers = _collect_defaults(model_spec, original_dataset, preset, is_recipe_dataset, method)
    # New runs turn this on by default. A published method keeps its own sampling, and a stored run keeps its value.
    if not (method or user.repeats_run) and layers.get("clip.balance_positions") is None:
        layers.add({"clip.balance_positions": True}, DEFAULT)
    # The default loss is that of the tasks that model and data share. Segmentation takes precedence.
    tasks = [get_task(name) for name in model_spec.tasks if name in original_dataset.tasks] or [Task()]
    task_loss = next((task.loss for task in tasks if task.belongs_to == "pixel"), tasks[0].loss)
    if default_loss or (plan is not None and layers.get("loss.name") is None):
        # Name the loss explicitly. A plan may set class weights, and `choose_loss` drops all loss settings if the
        # defaults name no loss.
        layers.drop("loss")
        layers.add({"loss.name": default_loss or task_loss}, DEFAULT)

    # 3. Add what follows from the model's settings, from the initial weights and from the plan.
    weights_settings = weights.settings if weights else {}
    # Beside the settings, the model's `implies` function gets these facts about the run.
    run_context = {
        "dataset.name": dataset_spec.name,
        "weights": weights is not None,
        "source": weights and weights.source,
    }
    run_context["command"] = command
    implied_settings = get_implied_settings(
        model_spec, {**layers.to_dict(), **weights_settings, **plan_settings, **user.to_dict(), **run_context}
    )
    layers.add(implied_settings, Origin(OriginKind.MODEL_SETTINGS, (model_spec.name,)))
    if weights is not None:
        layers.add(weights_settings, Origin(OriginKind.WEIGHTS, (weights.name,)))
    if plan is not None:
        if method is None:  # the plan replaces the recipe's augmentation, and the clips that the data set suggests
            layers.drop("augment")
            layers.drop("clip", Origin(OriginKind.DATASET, (original_dataset.name,)))
        _add_plan(layers, plan)
    # In a hand-written file every value is intended, so only a stored run's file is checked.
    if user.repeats_run and (implied_settings or weights_settings):
        _check_file_overrides(model_spec, user, {**implied_settings, **weights_settings}, weights is not None)

    # 4. Choose the loss and the preprocessor.
    inherited_loss = layers.get("loss.name") or task_loss  # the loss if the user had named none
    loss_terms = choose_loss(registry, layers, user, task_loss)
    preprocess_config, preprocess_name = _choose_preprocessor(registry, layers, user)

    # 5. Put the user's settings on top, record what was chosen, and validate the result.
    layers.values.update(user.values)
    layers.add({"preset": preset}, user.origin("preset"))
    layers.add(
        {"model.name": _get_stored_model_name(registry, model_spec)},
        Origin(OriginKind.OPTION, ("model",)) if model else user.origin("model.name"),
    )
    layers.add(
        {"dataset.name": registry.name_of("dataset", dataset_spec), "dataset.root": root},
        Origin(OriginKind.OPTION, ("data",)) if data else layers.origin("dataset.name"),
    )
    layers.add({"loss.name": format_loss_name(loss_terms)}, layers.origin("loss.name"))
    layers.add({"preprocess.name": preprocess_name}, layers.origin("preprocess.name"))
    unlabelled_data = layers.get("train.unlabelled_data")
    if isinstance(unlabelled_data, str) and unlabelled_data and "://" not in unlabelled_data:
        absolute_path = str(Path(unlabelled_data).expanduser().resolve())  # a run may be resumed from another folder
        layers.add({"train.unlabelled_data": absolute_path}, layers.origin("train.unlabelled_data"))
    resolved = _build_config(layers, model_spec, dataset_spec, loss_terms, preprocess_config)
    if disable_untrained_heads(registry, layers, resolved):
        # That has added settings to `layers`, so the configuration is built again.
        resolved = _build_config(layers, model_spec, dataset_spec, loss_terms, preprocess_config)
    data_path = Path(data) if data else None
    return dataclasses.replace(
        resolved,
        weights=weights,
        original=original_dataset.name,
        plan=plan,
        method=method,
        given_data=data_path,
        inherited_loss=inherited_loss,
    )


def _get_stored_model_name(registry: Registry, model: ModelSpec) -> str:
    """Return the model name that a run stores. For a model derived by a recipe alone, it is the base model's name."""
    is_base = model.base and not model.change  # its network is then the base model's, and loads without the user's code
    return registry.name_of("model", registry.get(ModelSpec, model.base) if is_base else model)


def accepts_settings(model: ModelSpec, settings: Settings) -> bool:
    """Return whether the ``model.…`` keys among these settings describe a valid network."""
    model_values = {key.removeprefix("model."): value for key, value in settings.items() if key.startswith("model.")}
    try:
        build_section(model.config, "model", {name: value for name, value in model_values.items() if name != "name"})
    except ConfigError:
        return False
    return True


def can_be_planned(model: ModelSpec) -> bool:
    """Return whether ``preset=auto`` can plan a run of this model.

    A model without candidates or methods qualifies only if it is trained with labels, and needs no pretrained weights.
    """
    suits_recipe = not model.needs_weights and "reconstruction" not in model.tasks
    return AUTO_PRESET not in model.presets and (bool(model.candidates or model.methods) or suits_recipe)


def _add_plan(layers: Layers, plan: Plan) -> None:
    for choice in plan.choices:
        settings = expand_short_keys(choice.settings)
        if "loss.name" in settings:
            layers.drop("loss")
        layers.add(settings, Origin(OriginKind.PLAN, (choice.topic,)))


def resolve_dataset_config(
    registry: Registry, data: str | None, overrides: Sequence[str] = ()
) -> tuple[DatasetSpec, Path | str | None, Any]:
    """Return a data set's spec, root and typed configuration, independently of any model.

    Args:
        registry: the installed plugins.
        data: a data set's name or a path.
        overrides: ``dataset=NAME`` and ``dataset.KEY=VALUE`` overrides.

    Raises:
        ConfigError: no data set reads the path, several do, or a setting does not fit.
    """
    user = UserLayers(overrides, None)
    spec, root = choose_dataset(registry, data, user, DEFAULT_DATASET)
    dataset_values = {key: value for key, (value, _) in user.section("dataset").items() if key not in ("name", "root")}
    return spec, parse_location(root) if root else None, build_section(spec.config, "dataset", dataset_values)


def _collect_defaults(
    model: ModelSpec, dataset: DatasetSpec, preset: str, is_recipe_dataset: bool, method: PublishedMethod | None
) -> Layers:
    """Collect all settings that do not come from the user. Later layers override earlier ones.

    Args:
        model: the model.
        dataset: the data set.
        preset: the name of the preset.
        is_recipe_dataset: whether the data set is the one that the model's recipe names.
        method: the published method that the run follows.
    """
    if preset == AUTO_PRESET and can_be_planned(model):
        # The plan takes the place of a preset. A model without candidates for it starts from its full preset.
        preset = "" if model.candidates else FULL_PRESET
    preset_settings = expand_short_keys(get_preset_settings(model, preset)) if preset else {}
    layers = Layers()
    layers.add(TOP_LEVEL, DEFAULT)
    layers.add(
        {"clip.frames": model.clip.frames, "clip.size": model.clip.size}, Origin(OriginKind.MODEL, (model.name,))
    )
    added_settings = {f"model.{name}": default for name, default in model.added_settings.items()}
    layers.add(added_settings, Origin(OriginKind.DERIVED_MODEL, (model.name,)))
    if method:
        # A method replaces the recipe and the preset. `model.embedded` holds the settings for the built-in data set.
        layers.add(expand_short_keys(dataset.defaults), Origin(OriginKind.DATASET, (dataset.name,)))
        add_method(layers, method)
        layers.add(
            expand_short_keys(model.embedded if is_recipe_dataset else {}),
            Origin(OriginKind.MODEL_ON_DATASET, (model.name, dataset.name)),
        )
        return layers
    layers.add(expand_short_keys(model.recipe), Origin(OriginKind.RECIPE, (model.name,)))
    layers.add(preset_settings, Origin(OriginKind.PRESET, (preset,)))
    if is_recipe_dataset:
        layers.add(expand_short_keys(model.embedded), Origin(OriginKind.MODEL_ON_DATASET, (model.name, dataset.name)))
    else:
        layers.drop("dataset")  # the recipe's settings for its own data set do not apply to others
    layers.add(expand_short_keys(dataset.defaults), Origin(OriginKind.DATASET, (dataset.name,)))
    # A preset sizes the network and the clips together, so its clip size wins over that of the data set.
    layers.add(
        {key: preset_settings[key] for key in ("clip.frames", "clip.size") if key in preset_settings},
        Origin(OriginKind.PRESET, (preset,)),
    )
    return layers


def _choose_preprocessor(registry: Registry, layers: Layers, user: Layers) -> tuple[str, str]:
    """Choose the video preprocessor: the user's, else the recipe's, else none.

    If it is not the recipe's, the recipe's ``preprocess.…`` settings are removed from ``layers``.

    Returns:
        The reference to its configuration class, and its name.

    Raises:
        PluginError: no plugin offers it. ConfigError: it works on clips and cannot be chosen.
    """
    recipe_name = str(layers.get("preprocess.name") or NO_PREPROCESSOR)
    user_name = user.get("preprocess.name")
    name = recipe_name if user_name is None else str(user_name)
    spec = None if name == NO_PREPROCESSOR else registry.get(PreprocessorSpec, name)
    is_recipe_preprocessor = recipe_name != NO_PREPROCESSOR and registry.find("preprocessor", recipe_name).spec is spec
    if not is_recipe_preprocessor:  # the recipe's settings belong to the preprocessor that the recipe names
        layers.drop("preprocess")
    if spec is None:
        return NO_SETTINGS, NO_PREPROCESSOR
    if not spec.prepare:
        raise ConfigError(
            f"preprocess={name}: this preprocessor runs on each clip whenever a model needs what it provides; it "
            "need not be chosen."
        )
    return spec.config, registry.name_of("preprocessor", spec)


def _build_config(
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
    # These keys select a component, and are no fields of its configuration class.
    reserved = {"model": ("name",), "dataset": ("name", "root"), "loss": ("name",), "preprocess": ("name",)}
    sections: dict[str, Any] = {}
    for section, config_class in classes.items():
        values = {key: value for key, value in layers.section(section).items() if key not in reserved.get(section, ())}
        sections[section] = build_typed_section(config_class, section, values)
    if sections["clip"].fan_crop != "none" and layers.get("preprocess.name") != NO_PREPROCESSOR:
        raise ConfigError(
            f"clip.fan_crop={sections['clip'].fan_crop} crops videos as recorded, but "
            f"preprocess={layers.get('preprocess.name')} changes them. Set clip.fan_crop=none "
            "or preprocess=none."
        )
    metrics = _read_names("metrics", "a metric", layers)
    outputs = _read_names("outputs", "an output", layers)
    check_setting(isinstance(layers.get("cache"), str | None), "cache", layers.get("cache"), "a folder")
    check_setting(len(metrics) > 0, "metrics", list(metrics), "the name of a metric, or a list of names")
    seed = convert_value(layers.get("seed"), int)
    if type(seed) is not int:
        raise ConfigError(f"seed={seed!r} ({layers.origin('seed')}) cannot be used: it must be an integer.")
    check_setting(0 <= seed < 2**63, "seed", seed, "from 0 to 2**63 - 1")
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


def _read_names(key: str, description: str, layers: Layers) -> tuple[str, ...]:
    value = layers.get(key)
    names = (value,) if isinstance(value, str) else value
    is_valid = isinstance(names, list | tuple) and all(isinstance(name, str) for name in names)
    check_setting(is_valid, key, value, f"the name of {description}, or a list of names")
    return tuple(names)
