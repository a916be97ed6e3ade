"""Merge the settings of a run from all their sources.

Precedence, lowest first: core defaults, the model's clip and recipe, preset, the model's settings for its built-in data
set, data set, the preset's clip size, a published method (which replaces the recipe), what the model's settings imply,
``--weights``, the plan of ``preset=auto``, the recipe of a derived model, ``accelerate launch``,
``--config file.yaml``, ``key=value``. Each value remembers which of these it came from.

Nothing in a configuration is ever executed or looked up. Where people write ``${``, they expect an expression, so it is
refused unless it is marked as text or is part of an existing path; from any other source it is plain text.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from medvid.settings.datasets import choose_dataset, located
from medvid.settings.heads import leave_out_untrained_heads
from medvid.settings.layers import Layers, UserLayers
from medvid.settings.loss_choice import choose_loss
from medvid.settings.loss_terms import LossTerm, combine_terms, name_loss
from medvid.settings.method import add_method, find_method
from medvid.settings.origins import DEFAULT, Giver, Origin
from medvid.settings.parsing import expand_short_keys, format_value, quoted_setting
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import AUTO_PRESET, NO_PREPROCESSOR, SECTIONS, TOP_LEVEL, Chosen, RunConfig
from medvid.settings.stored import is_method
from medvid_core import remedies
from medvid_core.config.model import derive_settings, get_preset_settings
from medvid_core.config.sections import build_section, typed_section
from medvid_core.config.settings import CHOSEN, DEFAULT_PRESET, FULL_PRESET, PRESETS, check_setting
from medvid_core.config.values import converted, flatten
from medvid_core.errors import ConfigError
from medvid_core.plugins import Registry, normalise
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
from medvid_core.tasks import Task, task_named

DEFAULT_DATASET = "echo-phantom"


def _check_keys(layers: Layers, classes: Mapping[str, type]) -> None:
    """Refuse every key that no section knows, and suggest the closest."""
    known = set(TOP_LEVEL) | {f"{name}.name" for name in CHOSEN} | {"dataset.root"}
    for section, config_class in classes.items():
        known |= {f"{section}.{item.name}" for item in dataclasses.fields(config_class)}
    for key, (value, origin) in layers.values.items():
        if key not in known:
            section = key.partition(".")[0]
            chosen = layers.get(f"{section}.name") if section in CHOSEN else None
            owner = f" with {section}={chosen}" if chosen else ""
            remedy = remedies.for_key(key, value, known)
            raise ConfigError(f"Unknown key {key!r} (value {value!r}, {origin}){owner}. {remedy}")


def choose_model(registry: Registry, model: str | None, user: Layers) -> ModelSpec:
    """Return the model that ``--model`` names, or else the user's settings."""
    name = model or user.get("model.name")
    if not name:
        raise ConfigError("No model is named. Choose one with --model NAME; medvid-run plugins list shows all models.")
    return registry.get(ModelSpec, str(name))


def _refuse_removed_settings(model: ModelSpec, user: Layers) -> None:
    """Name ``train.method`` to those who ask for a published method in another way."""
    if "train.published_network" in user.values:
        if model.methods and str(user.get("train.published_network")).lower() == "true":
            raise ConfigError(f"There is no train.published_network. Set train.method={model.methods[0].name}.")
        raise ConfigError("There is no train.published_network. Leave it out.")
    if is_method(model, preset := user.get("preset")):
        raise ConfigError(
            f"{preset} is a method of {model.name}, and not a preset. Set train.method={preset}. To go on with a "
            f"cv or compare that began with it, set preset={FULL_PRESET}: every row that has begun keeps its settings."
        )


def _check_file(model: ModelSpec, user: UserLayers, called_for: Settings, weights: bool) -> None:
    """Refuse a run's full configuration if it would silently override what other weights or settings now call for."""
    before = derive_settings(model, {**user.stored, "weights": weights})
    lost = [
        quoted_setting(key, value)
        for key, value in called_for.items()
        if user.origin(key) == user.file
        and format_value(value) not in (format_value(user.stored[key]), format_value(before.get(key)))
    ]
    if lost:
        raise ConfigError(
            f"{user.file} would override settings that go with the weights or settings you gave. Leave --config out, "
            f"or set them yourself: {' '.join(lost)}"
        )


def compose(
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
        overrides: ``key=value`` words.
        config_file: a YAML file, such as another run's ``config.yaml``.
        weights: the published weights that the run starts from.
        plan: what was chosen from the data; with one, the preset is ``auto``.
        command: the command whose own defaults apply, see ``ModelSpec.implies``.
        is_resumed: whether the file's run goes on, so that the data are its own, wherever they lie.
        default_loss: the name of a loss that replaces that of the recipe, which cannot train these data.

    Raises:
        ConfigError: an unknown key, a bad value, or a choice that does not exist.
        PluginError: a name that no plugin offers.
    """
    # 1. Choose the model, the data set and the preset.
    user = UserLayers(overrides, config_file)
    model_spec = choose_model(registry, model, user)
    user.add_derived_recipe(model_spec)
    _refuse_removed_settings(model_spec, user)
    recipe_dataset = str(expand_short_keys(model_spec.recipe).get("dataset.name", DEFAULT_DATASET))
    dataset_spec, root = choose_dataset(registry, data, user, recipe_dataset)
    named_dataset = user.get("dataset.name")
    if named_dataset is not None and registry.find("dataset", str(named_dataset)).spec is not dataset_spec:
        user.drop("dataset", user.file)  # the file's settings belong to another data set
    if not is_resumed:
        user.drop_exceptions(root)
    usual_preset = FULL_PRESET if data or root or user.get("dataset.name") else DEFAULT_PRESET
    preset = str(user.get("preset") or (usual_preset if plan is None else AUTO_PRESET))
    if preset == AUTO_PRESET and can_be_planned(model_spec) and plan is None and not user.repeats_run:
        others = ", ".join(dict.fromkeys((*model_spec.presets, *PRESETS)))
        raise ConfigError(f"preset=auto is for the commands train, cv and compare. Choose one of {others}.")
    planned = {key: value for choice in (plan or Plan()).choices for key, value in choice.settings.items()}
    method_name = user.get("train.method") or planned.get("train.method")
    method = find_method(model_spec, method_name) if method_name else None
    if method and user.get("preset") not in (None, AUTO_PRESET):
        raise ConfigError(f"train.method={method.name} does not go with preset={preset}. Leave one of them out.")

    # 2. Collect their defaults.
    is_installed = normalise(recipe_dataset) in registry.names("dataset")
    is_recipe_dataset = is_installed and registry.find("dataset", recipe_dataset).spec is dataset_spec
    original = resolve(dataset_spec.origin)(located(root)) if dataset_spec.origin and root else dataset_spec
    layers = _collect_defaults(model_spec, original, preset, is_recipe_dataset, method)
    if not (method or user.repeats_run) and layers.get("clip.balance_positions") is None:
        layers.add({"clip.balance_positions": True}, DEFAULT)
    tasks = [task_named(name) for name in model_spec.tasks if name in original.tasks] or [Task()]
    usual_loss = next((task.loss for task in tasks if task.belongs_to == "pixel"), tasks[0].loss)
    if default_loss or (plan is not None and layers.get("loss.name") is None):
        layers.drop("loss")  # a loss without a name would lose the class weights of a plan
        layers.add({"loss.name": default_loss or usual_loss}, DEFAULT)

    # 3. Add what follows from the model's settings, from the initial weights and from the plan.
    of_weights = weights.settings if weights else {}
    facts = {"dataset.name": dataset_spec.name, "weights": weights is not None, "source": weights and weights.source}
    facts["command"] = command
    derived = derive_settings(model_spec, {**layers.plain(), **of_weights, **planned, **user.plain(), **facts})
    layers.add(derived, Origin(Giver.MODEL_SETTINGS, (model_spec.name,)))
    if weights is not None:
        layers.add(of_weights, Origin(Giver.WEIGHTS, (weights.name,)))
    if plan is not None:
        if method is None:  # the plan replaces the recipe's augmentation, and the clips that the data set suggests
            layers.drop("augment")
            layers.drop("clip", Origin(Giver.DATASET, (original.name,)))
        _add_plan(layers, plan)
    if user.repeats_run and (derived or of_weights):  # in a file that was written by hand, every value is meant
        _check_file(model_spec, user, {**derived, **of_weights}, weights is not None)

    # 4. Choose the loss and the preprocessor.
    inherited_loss = layers.get("loss.name") or usual_loss
    loss_terms = choose_loss(registry, layers, user, usual_loss)
    preprocess_config, preprocess_name = _choose_preprocessor(registry, layers, user)

    # 5. Put the user's settings on top, record what was chosen, and validate the result.
    layers.values.update(user.values)
    layers.add({"preset": preset}, user.origin("preset"))
    layers.add(
        {"model.name": _name_network(registry, model_spec)},
        Origin(Giver.OPTION, ("model",)) if model else user.origin("model.name"),
    )
    layers.add(
        {"dataset.name": registry.name_of("dataset", dataset_spec), "dataset.root": root},
        Origin(Giver.OPTION, ("data",)) if data else layers.origin("dataset.name"),
    )
    layers.add({"loss.name": name_loss(loss_terms)}, layers.origin("loss.name"))
    layers.add({"preprocess.name": preprocess_name}, layers.origin("preprocess.name"))
    if isinstance(further := layers.get("train.unlabelled_data"), str) and further and "://" not in further:
        place = str(Path(further).expanduser().resolve())  # a run may be resumed from another folder
        layers.add({"train.unlabelled_data": place}, layers.origin("train.unlabelled_data"))
    composed = _build_config(layers, model_spec, dataset_spec, loss_terms, preprocess_config)
    if leave_out_untrained_heads(registry, layers, composed):
        composed = _build_config(layers, model_spec, dataset_spec, loss_terms, preprocess_config)
    given = Path(data) if data else None
    return dataclasses.replace(
        composed,
        weights=weights,
        original=original.name,
        plan=plan,
        method=method,
        given_data=given,
        inherited_loss=inherited_loss,
    )


def _name_network(registry: Registry, model: ModelSpec) -> str:
    """Return the name under which a run stores its model. One that is derived by a recipe alone is its base model."""
    is_base = model.base and not model.change
    return registry.name_of("model", registry.get(ModelSpec, model.base) if is_base else model)


def accepts_settings(model: ModelSpec, settings: Settings) -> bool:
    """Whether the ``model.…`` keys among these settings describe a valid network."""
    own = {key.removeprefix("model."): value for key, value in settings.items() if key.startswith("model.")}
    try:
        build_section(model.config, "model", {name: value for name, value in own.items() if name != "name"})
    except ConfigError:
        return False
    return True


def can_be_planned(model: ModelSpec) -> bool:
    """Whether ``preset=auto`` makes a plan. Without candidates, a model must learn labels from random weights."""
    suits_recipe = not model.needs_weights and "reconstruction" not in model.tasks
    return AUTO_PRESET not in model.presets and (bool(model.candidates or model.methods) or suits_recipe)


def _add_plan(layers: Layers, plan: Plan) -> None:
    for choice in plan.choices:
        settings = expand_short_keys(choice.settings)
        if "loss.name" in settings:
            layers.drop("loss")
        layers.add(settings, Origin(Giver.PLAN, (choice.topic,)))


def compose_data(
    registry: Registry, data: str | None, overrides: Sequence[str] = ()
) -> tuple[DatasetSpec, Path | str | None, Any]:
    """Return a data set, its root and its own configuration, for no model in particular.

    Args:
        registry: the installed plugins.
        data: a data set's name or a path.
        overrides: ``dataset=NAME`` and ``dataset.KEY=VALUE`` words.

    Raises:
        ConfigError: no data set reads the path, several do, or a setting does not fit.
    """
    user = UserLayers(overrides, None)
    spec, root = choose_dataset(registry, data, user, DEFAULT_DATASET)
    own = {key: value for key, (value, _) in user.section("dataset").items() if key not in ("name", "root")}
    return spec, located(root) if root else None, build_section(spec.config, "dataset", own)


def _collect_defaults(
    model: ModelSpec, dataset: DatasetSpec, preset: str, is_recipe_dataset: bool, method: PublishedMethod | None
) -> Layers:
    """Return all settings that the user need not give; later layers override earlier ones.

    Args:
        model: the model.
        dataset: the data set.
        preset: the name of the preset.
        is_recipe_dataset: whether the data set is the one that the model's recipe names.
        method: the published method that the run follows.
    """
    if preset == AUTO_PRESET and can_be_planned(model):
        preset = "" if model.candidates else FULL_PRESET
    of_preset = expand_short_keys(get_preset_settings(model, preset)) if preset else {}
    layers = Layers()
    layers.add(TOP_LEVEL, DEFAULT)
    layers.add({"clip.frames": model.clip.frames, "clip.size": model.clip.size}, Origin(Giver.MODEL, (model.name,)))
    added_settings = {f"model.{name}": default for name, default in model.added_settings.items()}
    layers.add(added_settings, Origin(Giver.DERIVED_MODEL, (model.name,)))
    if method:
        layers.add(expand_short_keys(dataset.defaults), Origin(Giver.DATASET, (dataset.name,)))
        add_method(layers, method)
        layers.add(
            expand_short_keys(model.embedded if is_recipe_dataset else {}),
            Origin(Giver.MODEL_ON_DATASET, (model.name, dataset.name)),
        )
        return layers
    layers.add(expand_short_keys(model.recipe), Origin(Giver.RECIPE, (model.name,)))
    layers.add(of_preset, Origin(Giver.PRESET, (preset,)))
    if is_recipe_dataset:
        layers.add(expand_short_keys(model.embedded), Origin(Giver.MODEL_ON_DATASET, (model.name, dataset.name)))
    else:
        layers.drop("dataset")  # the recipe's settings for its own data set do not apply to others
    layers.add(expand_short_keys(dataset.defaults), Origin(Giver.DATASET, (dataset.name,)))
    # a preset sizes network and clips together: with a data set's clips, it would be neither small nor full
    layers.add(
        {key: of_preset[key] for key in ("clip.frames", "clip.size") if key in of_preset},
        Origin(Giver.PRESET, (preset,)),
    )
    return layers


def _choose_preprocessor(registry: Registry, layers: Layers, user: Layers) -> tuple[str, str]:
    """Return the configuration class and the name of the user's preprocessor, else the recipe's, else none.

    Raises:
        PluginError: no plugin offers it. ConfigError: it works on clips and cannot be chosen.
    """
    of_recipe = str(layers.get("preprocess.name") or NO_PREPROCESSOR)
    asked = user.get("preprocess.name")
    name = of_recipe if asked is None else str(asked)
    spec = None if name == NO_PREPROCESSOR else registry.get(PreprocessorSpec, name)
    same = of_recipe != NO_PREPROCESSOR and registry.find("preprocessor", of_recipe).spec is spec
    if not same:  # the recipe's settings belong to the preprocessor that the recipe names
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
    reserved = {"model": ("name",), "dataset": ("name", "root"), "loss": ("name",), "preprocess": ("name",)}
    built: dict[str, Any] = {}
    for section, config_class in classes.items():
        values = {k: v for k, v in layers.section(section).items() if k not in reserved.get(section, ())}
        built[section] = typed_section(config_class, section, values)
    if built["clip"].fan_crop != "none" and layers.get("preprocess.name") != NO_PREPROCESSOR:
        raise ConfigError(
            f"clip.fan_crop={built['clip'].fan_crop} crops videos as recorded, but "
            f"preprocess={layers.get('preprocess.name')} changes them. Set clip.fan_crop=none "
            "or preprocess=none."
        )
    metrics, outputs = _read_names("metrics", "a metric", layers), _read_names("outputs", "an output", layers)
    check_setting(isinstance(layers.get("cache"), str | None), "cache", layers.get("cache"), "a folder")
    check_setting(len(metrics) > 0, "metrics", list(metrics), "the name of a metric, or a list of names")
    seed = converted(layers.get("seed"), int)
    if type(seed) is not int:
        raise ConfigError(f"seed={seed!r} ({layers.origin('seed')}) cannot be used: it must be an integer.")
    check_setting(0 <= seed < 2**63, "seed", seed, "from 0 to 2**63 - 1")
    loss_terms = tuple(dataclasses.replace(term, config=built.pop(term.section)) for term in loss_terms)
    loss, loss_config = combine_terms(loss_terms)
    config = RunConfig(
        preset=str(layers.get("preset")),
        seed=seed,
        metrics=metrics,
        outputs=outputs,
        data_root=layers.get("dataset.root"),
        model=Chosen(layers.get("model.name"), built.pop("model")),
        dataset=Chosen(layers.get("dataset.name"), built.pop("dataset")),
        loss=Chosen(layers.get("loss.name"), loss_config),
        cache=layers.get("cache") or "",
        preprocess=Chosen(layers.get("preprocess.name"), built.pop("preprocess")),
        **built,
    )
    origins = {key: layers.origin(key) for key in flatten(config.to_dict())}
    return ResolvedConfig(config, origins, model, dataset, loss, loss_terms)


def _read_names(key: str, what: str, layers: Layers) -> tuple[str, ...]:
    value = layers.get(key)
    names = (value,) if isinstance(value, str) else value
    named = isinstance(names, list | tuple) and all(isinstance(name, str) for name in names)
    check_setting(named, key, value, f"the name of {what}, or a list of names")
    return tuple(names)
