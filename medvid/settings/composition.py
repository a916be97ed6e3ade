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
from typing import Any, NamedTuple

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
from medvid_core.caller import spell_option, spell_origin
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


class _Selection(NamedTuple):
    """The choices that decide which defaults apply to a run.

    Attributes:
        model: the model.
        dataset: the data set that reads the data.
        root: the path or URL of the data; empty for a built-in data set.
        original_dataset: for a converted copy, such as shards, the data set that it was made from. Otherwise
            ``dataset``. Its defaults apply.
        is_recipe_dataset: whether ``dataset`` is the one that the model's recipe names.
        preset: the name of the preset.
        method: the published method that the run follows, if any.
    """

    model: ModelSpec
    dataset: DatasetSpec
    root: str
    original_dataset: DatasetSpec
    is_recipe_dataset: bool
    preset: str
    method: PublishedMethod | None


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


def choose_model(registry: Registry, model: str | None, user: Layers) -> ModelSpec:
    """Return the model that ``--model`` names, or else the user's settings."""
    name = model or user.get("model.name")
    if not name:
        raise ConfigError(
            f"No model is named. Choose one with {spell_option('model', 'NAME')}; "
            "medvid-run plugins list shows all models."
        )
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
    previously_implied = get_implied_settings(model, {**user.file_settings, "weights": has_weights})
    overridden = []
    for key, value in required_settings.items():
        if user.origin(key) != user.file_origin:
            continue
        accepted_values = (format_value(user.file_settings[key]), format_value(previously_implied.get(key)))
        if format_value(value) not in accepted_values:
            overridden.append(quote_setting(key, value))
    if overridden:
        raise ConfigError(
            f"{user.file_origin} would override settings that go with the weights or settings you gave. "
            f"Leave {spell_option('config')} out, or set them yourself: {' '.join(overridden)}"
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
    user = UserLayers(overrides, config_file)
    selection = _select(registry, user, model, data, plan, is_resumed)

    # Collect what medvid and the plugins choose.
    layers = _collect_defaults(selection)
    _balance_positions_in_new_runs(layers, user, selection.method)
    task_loss = _get_task_loss(selection)
    if default_loss or (plan is not None and layers.get("loss.name") is None):
        # Name the loss explicitly. A plan may set class weights, and `choose_loss` drops all loss settings if the
        # defaults name no loss.
        layers.drop("loss")
        layers.add({"loss.name": default_loss or task_loss}, DEFAULT)
    _add_implied_settings(layers, user, selection, weights, plan, command)

    # If the user names another loss or preprocessor, choosing it removes the default one's settings from `layers`.
    inherited_loss = layers.get("loss.name") or task_loss  # the loss if the user had named none
    loss_terms = choose_loss(registry, layers, user, task_loss)
    preprocess_config, preprocess_name = _choose_preprocessor(registry, layers, user)

    # Put the user's settings on top, and store each choice under its canonical name.
    layers.values.update(user.values)
    _record_selection(registry, layers, user, selection, has_model_option=bool(model), has_data_option=bool(data))
    layers.add({"loss.name": format_loss_name(loss_terms)}, layers.origin("loss.name"))
    layers.add({"preprocess.name": preprocess_name}, layers.origin("preprocess.name"))
    _make_unlabelled_path_absolute(layers)

    resolved = _build_config(layers, selection.model, selection.dataset, loss_terms, preprocess_config)
    has_added_settings = disable_untrained_heads(registry, layers, resolved)
    if has_added_settings:
        resolved = _build_config(layers, selection.model, selection.dataset, loss_terms, preprocess_config)
    return dataclasses.replace(
        resolved,
        weights=weights,
        original=selection.original_dataset.name,
        plan=plan,
        method=selection.method,
        given_data=Path(data) if data else None,
        inherited_loss=inherited_loss,
    )


def _select(
    registry: Registry, user: UserLayers, model_name: str | None, data: str | None, plan: Plan | None, is_resumed: bool
) -> _Selection:
    """Choose the model, the data set, the preset and the method.

    This also changes ``user``: it gains a derived model's recipe, and loses the settings that belong to other data.
    """
    model = choose_model(registry, model_name, user)
    user.add_derived_recipe(model)
    _reject_removed_settings(model, user)

    recipe_dataset = str(expand_short_keys(model.recipe).get("dataset.name", DEFAULT_DATASET))
    dataset, root = choose_dataset(registry, data, user, recipe_dataset)
    named_dataset = user.get("dataset.name")
    if named_dataset is not None and registry.find("dataset", str(named_dataset)).spec is not dataset:
        user.drop("dataset", user.file_origin)  # the file's settings belong to another data set
    if not is_resumed:
        user.drop_safety_opt_outs(root)

    has_user_data = bool(data or root or user.get("dataset.name"))
    preset = _choose_preset(model, user, plan, has_user_data)
    method = _choose_method(model, user, plan, preset)

    is_installed = normalise_name(recipe_dataset) in registry.names("dataset")
    is_recipe_dataset = is_installed and registry.find("dataset", recipe_dataset).spec is dataset
    original_dataset = dataset
    if dataset.origin and root:
        original_dataset = resolve(dataset.origin)(parse_location(root))
    return _Selection(model, dataset, root, original_dataset, is_recipe_dataset, preset, method)


def _choose_preset(model: ModelSpec, user: UserLayers, plan: Plan | None, has_user_data: bool) -> str:
    """Return the name of the user's preset, or else of the default one."""
    if plan is not None:
        default_preset = AUTO_PRESET
    elif has_user_data:
        default_preset = FULL_PRESET
    else:  # the run is on the built-in phantom
        default_preset = DEFAULT_PRESET
    preset = str(user.get("preset") or default_preset)
    needs_plan = preset == AUTO_PRESET and can_be_planned(model)
    has_planned_values = (
        plan is not None or user.has_stored_run_config
    )  # a stored run's file holds all that its plan chose
    if needs_plan and not has_planned_values:
        preset_names = ", ".join(dict.fromkeys((*model.presets, *PRESETS)))
        raise ConfigError(f"preset=auto is for the commands train, cv and compare. Choose one of {preset_names}.")
    return preset


def _choose_method(model: ModelSpec, user: UserLayers, plan: Plan | None, preset: str) -> PublishedMethod | None:
    """Return the published method that the user names, or else the plan; None if neither names one."""
    method_name = user.get("train.method") or _merge_plan_settings(plan).get("train.method")
    if not method_name:
        return None
    method = find_method(model, method_name)
    has_fixed_preset = user.get("preset") not in (None, AUTO_PRESET)
    if has_fixed_preset:
        raise ConfigError(f"train.method={method.name} does not go with preset={preset}. Leave one of them out.")
    return method


def _merge_plan_settings(plan: Plan | None) -> dict[str, Any]:
    choices = () if plan is None else plan.choices
    return {key: value for choice in choices for key, value in choice.settings.items()}


def _balance_positions_in_new_runs(layers: Layers, user: UserLayers, method: PublishedMethod | None) -> None:
    """Turn ``clip.balance_positions`` on by default. A published method and a stored run keep their own sampling."""
    keeps_sampling = method is not None or user.has_stored_run_config
    if not keeps_sampling and layers.get("clip.balance_positions") is None:
        layers.add({"clip.balance_positions": True}, DEFAULT)


def _get_task_loss(selection: _Selection) -> str:
    """Return the default loss of the first task that the model and the data share. Segmentation takes precedence."""
    shared_tasks = [get_task(name) for name in selection.model.tasks if name in selection.original_dataset.tasks]
    tasks = shared_tasks or [Task()]
    return next((task.loss for task in tasks if task.belongs_to == "pixel"), tasks[0].loss)


def _add_implied_settings(
    layers: Layers, user: UserLayers, selection: _Selection, weights: Weights | None, plan: Plan | None, command: str
) -> None:
    """Add the settings that follow from the model's settings, the initial weights and the plan (sources 8 to 10)."""
    model = selection.model
    weights_settings = weights.settings if weights else {}
    # Beside the settings, the model's `implies` function gets these facts about the run.
    run_context = {
        "dataset.name": selection.dataset.name,
        "weights": weights is not None,
        "source": weights and weights.source,
        "command": command,
    }
    known_settings = {**layers.to_dict(), **weights_settings, **_merge_plan_settings(plan), **user.to_dict()}
    implied_settings = get_implied_settings(model, {**known_settings, **run_context})
    layers.add(implied_settings, Origin(OriginKind.MODEL_SETTINGS, (model.name,)))
    if weights is not None:
        layers.add(weights_settings, Origin(OriginKind.WEIGHTS, (weights.name,)))
    if plan is not None:
        if selection.method is None:  # the plan replaces the recipe's augmentation and the data set's clip settings
            layers.drop("augment")
            layers.drop("clip", Origin(OriginKind.DATASET, (selection.original_dataset.name,)))
        _add_plan(layers, plan)
    required_settings = {**implied_settings, **weights_settings}
    # In a hand-written file every value is intended, so only a stored run's file is checked.
    if user.has_stored_run_config and required_settings:
        _check_file_overrides(model, user, required_settings, has_weights=weights is not None)


def _record_selection(
    registry: Registry,
    layers: Layers,
    user: UserLayers,
    selection: _Selection,
    has_model_option: bool,
    has_data_option: bool,
) -> None:
    """Add the chosen preset, model and data set. The flags say whether ``--model`` and ``--data`` were given."""
    layers.add({"preset": selection.preset}, user.origin("preset"))
    model_origin = Origin(OriginKind.OPTION, ("model",)) if has_model_option else user.origin("model.name")
    layers.add({"model.name": _get_stored_model_name(registry, selection.model)}, model_origin)
    dataset_name = registry.name_of("dataset", selection.dataset)
    dataset_origin = Origin(OriginKind.OPTION, ("data",)) if has_data_option else layers.origin("dataset.name")
    layers.add({"dataset.name": dataset_name, "dataset.root": selection.root}, dataset_origin)


def _make_unlabelled_path_absolute(layers: Layers) -> None:
    """Make ``train.unlabelled_data`` absolute, since a run may be resumed from another working directory."""
    location = layers.get("train.unlabelled_data")
    is_local_path = isinstance(location, str) and location and "://" not in location
    if is_local_path:
        absolute_path = str(Path(location).expanduser().resolve())
        layers.add({"train.unlabelled_data": absolute_path}, layers.origin("train.unlabelled_data"))


def _get_stored_model_name(registry: Registry, model: ModelSpec) -> str:
    """Return the model name that a run stores. For a model derived by a recipe alone, it is the base model's name."""
    has_base_network = model.base and not model.change  # it then loads without the user's code
    stored_model = registry.get(ModelSpec, model.base) if has_base_network else model
    return registry.name_of("model", stored_model)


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
    if AUTO_PRESET in model.presets:  # the model defines this preset itself
        return False
    declares_options = bool(model.candidates or model.methods)
    can_plan_from_recipe = not model.needs_weights and "reconstruction" not in model.tasks
    return declares_options or can_plan_from_recipe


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


def _collect_defaults(selection: _Selection) -> Layers:
    """Collect the defaults of medvid, the model, the preset or method, and the data set (sources 1 to 7)."""
    model = selection.model
    dataset = selection.original_dataset
    preset = selection.preset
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
    # `model.embedded` holds the model's settings for the data set that its recipe names.
    model_on_dataset = Origin(OriginKind.MODEL_ON_DATASET, (model.name, dataset.name))
    if selection.method:  # it replaces the recipe and the preset
        layers.add(expand_short_keys(dataset.defaults), Origin(OriginKind.DATASET, (dataset.name,)))
        add_method(layers, selection.method)
        if selection.is_recipe_dataset:
            layers.add(expand_short_keys(model.embedded), model_on_dataset)
        return layers
    layers.add(expand_short_keys(model.recipe), Origin(OriginKind.RECIPE, (model.name,)))
    layers.add(preset_settings, Origin(OriginKind.PRESET, (preset,)))
    if selection.is_recipe_dataset:
        layers.add(expand_short_keys(model.embedded), model_on_dataset)
    else:
        layers.drop("dataset")  # the recipe's settings for its own data set do not apply to others
    layers.add(expand_short_keys(dataset.defaults), Origin(OriginKind.DATASET, (dataset.name,)))
    # A preset sizes the network and the clips together, so its clip size wins over that of the data set.
    preset_clip = {key: preset_settings[key] for key in ("clip.frames", "clip.size") if key in preset_settings}
    layers.add(preset_clip, Origin(OriginKind.PRESET, (preset,)))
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
