"""Resolve a run's configuration by merging the settings from all sources. Each value keeps a record of its origin.

`resolve_config` is the entry point. The sources, from lowest to highest precedence, are:

1. what medvid and the plugins choose, such as the model's recipe (its default training settings) and the preset (a
   named size, such as ``tiny``); `medvid.settings.sources` lists these
2. the recipe of a derived model (one made with ``medvid.derive``)
3. the options of ``accelerate launch``
4. ``--config file.yaml``
5. ``key=value`` overrides

A *plan* holds the settings that medvid has derived from the data, and a *method* those of a paper (``train.method``).
Both belong to source 1. A *spec*, such as `ModelSpec`, is a plugin's declaration of a component.

A `Layers` object maps dotted keys such as ``train.epochs`` to a value and its origin. Here, ``layers`` holds source 1,
and ``user`` holds the rest. They stay apart until the end, because the user's choices decide which defaults apply. If
the user names another loss, for example, the recipe's settings for its own loss are dropped.

Nothing in a configuration is executed or interpolated. A user who writes ``${`` expects interpolation, so it is
rejected unless it is marked as text or is part of an existing path. In the other sources it is plain text.
"""

import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from medvid.settings.datasets import choose_dataset, parse_location
from medvid.settings.heads import disable_untrained_heads
from medvid.settings.layers import Layers, UserLayers
from medvid.settings.loss_choice import choose_loss
from medvid.settings.loss_terms import format_loss_name
from medvid.settings.method import find_method
from medvid.settings.origins import DEFAULT, Origin, OriginKind
from medvid.settings.parsing import expand_short_keys
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import AUTO_PRESET, NO_PREPROCESSOR
from medvid.settings.sources import RunChoices, add_implied_settings, collect_defaults, merge_plan_settings
from medvid.settings.stored import is_method_name
from medvid.settings.validation import build_config
from medvid_core.caller import spell_option
from medvid_core.config.sections import build_section
from medvid_core.config.settings import DEFAULT_PRESET, FULL_PRESET, PRESETS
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
    choices = _resolve_choices(registry, user, model, data, plan, is_resumed)

    # Collect what medvid and the plugins choose.
    layers = collect_defaults(choices, _choose_base_preset(choices))
    _balance_positions_in_new_runs(layers, user, choices.method)
    task_loss = _get_task_loss(choices)
    if default_loss:
        _replace_loss(layers, default_loss)
    elif plan is not None and layers.get("loss.name") is None:
        # A plan may set class weights, which `choose_loss` would drop if the defaults named no loss.
        _replace_loss(layers, task_loss)
    add_implied_settings(layers, user, choices, weights, plan, command)

    # If the user names another loss or preprocessor, choosing it removes the default one's settings from `layers`.
    inherited_loss = layers.get("loss.name") or task_loss  # the loss if the user had named none
    loss_terms = choose_loss(registry, layers, user, task_loss)
    preprocess_config, preprocess_name = _choose_preprocessor(registry, layers, user)

    # Put the user's settings on top, and store each choice under its canonical name.
    layers.values.update(user.values)
    _record_choices(registry, layers, user, choices, has_model_option=bool(model), has_data_option=bool(data))
    layers.add({"loss.name": format_loss_name(loss_terms)}, layers.origin("loss.name"))
    layers.add({"preprocess.name": preprocess_name}, layers.origin("preprocess.name"))
    _make_unlabelled_path_absolute(layers)

    # Validate the result. Disabling a head that no loss trains changes `layers`, which is then validated again.
    resolved = build_config(layers, choices.model, choices.dataset, loss_terms, preprocess_config)
    has_disabled_heads = disable_untrained_heads(registry, layers, resolved)
    if has_disabled_heads:
        resolved = build_config(layers, choices.model, choices.dataset, loss_terms, preprocess_config)
    return dataclasses.replace(
        resolved,
        weights=weights,
        original=choices.original_dataset.name,
        plan=plan,
        method=choices.method,
        given_data=Path(data) if data else None,
        inherited_loss=inherited_loss,
    )


def _resolve_choices(
    registry: Registry, user: UserLayers, model_name: str | None, data: str | None, plan: Plan | None, is_resumed: bool
) -> RunChoices:
    """Choose the model, the data set, the preset and the method.

    This also changes ``user``: it gains a derived model's recipe, and loses the settings that belong to other data.
    """
    model = choose_model(registry, model_name, user)
    user.add_derived_recipe(model)
    _reject_removed_settings(model, user)

    recipe_dataset = str(expand_short_keys(model.recipe).get("dataset.name", DEFAULT_DATASET))
    dataset, root = choose_dataset(registry, data, user, recipe_dataset)
    _drop_settings_of_other_data(registry, user, dataset, root, is_resumed)

    has_user_data = bool(data or root or user.get("dataset.name"))
    preset = _choose_preset(model, user, plan, has_user_data)
    method = _choose_method(model, user, plan, preset)

    is_installed = normalise_name(recipe_dataset) in registry.names("dataset")
    is_recipe_dataset = is_installed and registry.find("dataset", recipe_dataset).spec is dataset
    return RunChoices(model, dataset, root, _find_original_dataset(dataset, root), is_recipe_dataset, preset, method)


def _drop_settings_of_other_data(
    registry: Registry, user: UserLayers, dataset: DatasetSpec, root: str, is_resumed: bool
) -> None:
    """Remove from ``user`` what a config file has set for other data than the chosen ``dataset`` at ``root``."""
    named_dataset = user.get("dataset.name")
    if named_dataset is not None and registry.find("dataset", str(named_dataset)).spec is not dataset:
        user.drop("dataset", user.file_origin)
    if not is_resumed:
        user.drop_safety_opt_outs(root)


def _find_original_dataset(dataset: DatasetSpec, root: str) -> DatasetSpec:
    """Return the data set from which a converted copy, such as shards, was made; else the data set itself."""
    if not dataset.origin or not root:
        return dataset
    read_original: Callable[[Path | str], DatasetSpec] = resolve(dataset.origin)  # imports a "module:function"
    return read_original(parse_location(root))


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
    # A stored run's file holds all that its plan chose.
    has_planned_values = plan is not None or user.has_stored_run_config
    if needs_plan and not has_planned_values:
        preset_names = ", ".join(dict.fromkeys((*model.presets, *PRESETS)))
        raise ConfigError(f"preset=auto is for the commands train, cv and compare. Choose one of {preset_names}.")
    return preset


def _choose_method(model: ModelSpec, user: UserLayers, plan: Plan | None, preset: str) -> PublishedMethod | None:
    """Return the published method that the user names, or else the plan; None if neither names one."""
    method_name = user.get("train.method") or merge_plan_settings(plan).get("train.method")
    if not method_name:
        return None
    method = find_method(model, method_name)
    has_fixed_preset = user.get("preset") not in (None, AUTO_PRESET)
    if has_fixed_preset:
        raise ConfigError(f"train.method={method.name} does not go with preset={preset}. Leave one of them out.")
    return method


def _choose_base_preset(choices: RunChoices) -> str:
    """Return the preset whose settings go into the defaults; empty if the plan takes the place of a preset."""
    is_planned = choices.preset == AUTO_PRESET and can_be_planned(choices.model)
    if not is_planned:
        return choices.preset
    # The planner chooses among a model's candidate networks. A model without any starts from its full preset.
    return "" if choices.model.candidates else FULL_PRESET


def _balance_positions_in_new_runs(layers: Layers, user: UserLayers, method: PublishedMethod | None) -> None:
    """Turn ``clip.balance_positions`` on by default. A published method and a stored run keep their own sampling."""
    keeps_sampling = method is not None or user.has_stored_run_config
    if not keeps_sampling and layers.get("clip.balance_positions") is None:
        layers.add({"clip.balance_positions": True}, DEFAULT)


def _replace_loss(layers: Layers, name: str) -> None:
    """Make ``name`` the default loss, and drop the settings of the previous one."""
    layers.drop("loss")
    layers.add({"loss.name": name}, DEFAULT)


def _get_task_loss(choices: RunChoices) -> str:
    """Return the default loss of the first task that the model and the data share. Segmentation takes precedence."""
    shared_tasks = [get_task(name) for name in choices.model.tasks if name in choices.original_dataset.tasks]
    if not shared_tasks:
        return Task().loss
    pixel_tasks = [task for task in shared_tasks if task.belongs_to == "pixel"]
    return (pixel_tasks or shared_tasks)[0].loss


def _record_choices(
    registry: Registry,
    layers: Layers,
    user: UserLayers,
    choices: RunChoices,
    has_model_option: bool,
    has_data_option: bool,
) -> None:
    """Add the chosen preset, model and data set. The flags say whether ``--model`` and ``--data`` were given."""
    layers.add({"preset": choices.preset}, user.origin("preset"))
    model_origin = Origin(OriginKind.OPTION, ("model",)) if has_model_option else user.origin("model.name")
    layers.add({"model.name": _get_stored_model_name(registry, choices.model)}, model_origin)
    dataset_name = registry.name_of("dataset", choices.dataset)
    dataset_origin = Origin(OriginKind.OPTION, ("data",)) if has_data_option else layers.origin("dataset.name")
    layers.add({"dataset.name": dataset_name, "dataset.root": choices.root}, dataset_origin)


def _make_unlabelled_path_absolute(layers: Layers) -> None:
    """Make ``train.unlabelled_data`` absolute, since a run may be resumed from another working directory."""
    location = layers.get("train.unlabelled_data")
    is_local_path = isinstance(location, str) and location and "://" not in location
    if is_local_path:
        absolute_path = str(Path(location).expanduser().resolve())
        layers.add({"train.unlabelled_data": absolute_path}, layers.origin("train.unlabelled_data"))


def _get_stored_model_name(registry: Registry, model: ModelSpec) -> str:
    """Return the model name that a run stores. For a model derived by a recipe alone, it is the base model's name."""
    # ``change`` is the user's code that alters the ``base`` network. Without it, a run loads as the base model.
    has_base_network = model.base and not model.change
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
