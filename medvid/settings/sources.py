"""The settings that medvid and the plugins choose for a run, before the user's own are put on top.

Settings are collected in `Layers`: `Layers.add` overrides earlier values, and `Layers.drop` removes a section. Later
sources therefore win. The sources are added in this order:

    `collect_defaults`       1. the core defaults
                             2. the model's clip shape and recipe (its default training settings)
                             3. the preset (a named size of network and training, such as ``tiny``)
                             4. the model's settings for its built-in data set
                             5. the data set's defaults
                             6. the preset's clip size
                             7. a published method (the settings of a paper), in place of the recipe and the preset
    `add_implied_settings`   8. settings implied by the model's settings, such as the clip size of an encoder
                             9. settings that go with ``--weights``
                            10. the plan of ``preset=auto`` (the settings that the planner chose for these data)
"""

from typing import Any, NamedTuple

from medvid.settings.layers import Layers, UserLayers
from medvid.settings.method import add_method
from medvid.settings.origins import DEFAULT, Origin, OriginKind
from medvid.settings.parsing import expand_short_keys, format_value, quote_setting
from medvid.settings.plan import Plan
from medvid.settings.run import TOP_LEVEL
from medvid_core.caller import spell_option
from medvid_core.config.model import get_implied_settings, get_preset_settings
from medvid_core.errors import ConfigError
from medvid_core.specs import DatasetSpec, ModelSpec, PublishedMethod, Settings, Weights


class RunChoices(NamedTuple):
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


def collect_defaults(choices: RunChoices, preset: str) -> Layers:
    """Return sources 1 to 7. ``preset`` names the preset whose settings apply, and is empty if none does."""
    model = choices.model
    preset_settings = expand_short_keys(get_preset_settings(model, preset)) if preset else {}
    clip_shape = {"clip.frames": model.clip.frames, "clip.size": model.clip.size}
    added_settings = {f"model.{name}": default for name, default in model.added_settings.items()}

    layers = Layers()
    layers.add(TOP_LEVEL, DEFAULT)
    layers.add(clip_shape, Origin(OriginKind.MODEL, (model.name,)))
    layers.add(added_settings, Origin(OriginKind.DERIVED_MODEL, (model.name,)))
    if choices.method:
        _add_published_method(layers, choices, choices.method)
    else:
        _add_recipe_and_preset(layers, choices, preset, preset_settings)
    return layers


def _add_published_method(layers: Layers, choices: RunChoices, method: PublishedMethod) -> None:
    _add_dataset_defaults(layers, choices.original_dataset)
    add_method(layers, method)
    if choices.is_recipe_dataset:
        _add_model_settings_for_dataset(layers, choices)


def _add_recipe_and_preset(layers: Layers, choices: RunChoices, preset: str, preset_settings: Settings) -> None:
    model = choices.model
    preset_origin = Origin(OriginKind.PRESET, (preset,))
    layers.add(expand_short_keys(model.recipe), Origin(OriginKind.RECIPE, (model.name,)))
    layers.add(preset_settings, preset_origin)
    if choices.is_recipe_dataset:
        _add_model_settings_for_dataset(layers, choices)
    else:
        layers.drop("dataset")  # the recipe's settings for its own data set do not apply to others
    _add_dataset_defaults(layers, choices.original_dataset)
    # A preset sizes the network and the clips together, so its clip size wins over that of the data set.
    preset_clip = {key: preset_settings[key] for key in ("clip.frames", "clip.size") if key in preset_settings}
    layers.add(preset_clip, preset_origin)


def _add_dataset_defaults(layers: Layers, dataset: DatasetSpec) -> None:
    layers.add(expand_short_keys(dataset.defaults), Origin(OriginKind.DATASET, (dataset.name,)))


def _add_model_settings_for_dataset(layers: Layers, choices: RunChoices) -> None:
    """Add the model's settings for the data set that its recipe names."""
    origin = Origin(OriginKind.MODEL_ON_DATASET, (choices.model.name, choices.original_dataset.name))
    layers.add(expand_short_keys(choices.model.embedded), origin)


def add_implied_settings(
    layers: Layers, user: UserLayers, choices: RunChoices, weights: Weights | None, plan: Plan | None, command: str
) -> None:
    """Add the settings that follow from the model's settings, the initial weights and the plan (sources 8 to 10)."""
    model = choices.model
    weights_settings = weights.settings if weights else {}
    # Beside the settings, the model's `implies` function gets these facts about the run.
    run_context = {
        "dataset.name": choices.dataset.name,
        "weights": weights is not None,
        "source": weights and weights.source,
        "command": command,
    }
    known_settings = {**layers.to_dict(), **weights_settings, **merge_plan_settings(plan), **user.to_dict()}
    implied_settings = get_implied_settings(model, {**known_settings, **run_context})
    layers.add(implied_settings, Origin(OriginKind.MODEL_SETTINGS, (model.name,)))
    if weights is not None:
        layers.add(weights_settings, Origin(OriginKind.WEIGHTS, (weights.name,)))
    if plan is not None:
        if choices.method is None:  # the plan replaces the recipe's augmentation and the data set's clip settings
            layers.drop("augment")
            layers.drop("clip", Origin(OriginKind.DATASET, (choices.original_dataset.name,)))
        _add_plan(layers, plan)
    required_settings = {**implied_settings, **weights_settings}
    # In a hand-written file every value is intended, so only a stored run's file is checked.
    if user.has_stored_run_config and required_settings:
        _check_file_overrides(model, user, required_settings, has_weights=weights is not None)


def merge_plan_settings(plan: Plan | None) -> dict[str, Any]:
    """Return all settings that a plan has chosen; none without a plan."""
    choices = () if plan is None else plan.choices
    return {key: value for choice in choices for key, value in choice.settings.items()}


def _add_plan(layers: Layers, plan: Plan) -> None:
    for choice in plan.choices:
        settings = expand_short_keys(choice.settings)
        if "loss.name" in settings:
            layers.drop("loss")
        layers.add(settings, Origin(OriginKind.PLAN, (choice.topic,)))


def _check_file_overrides(model: ModelSpec, user: UserLayers, required_settings: Settings, has_weights: bool) -> None:
    """Reject a stored run's config file if it would silently override settings that new weights or overrides imply.

    Such a file holds every setting, and ranks above implied ones. For example, the user reuses a run's file but picks
    another encoder: the file's clip size would then win over the size that the new encoder needs.

    There is no conflict if the file has the required value. There is none either if the stored run had the same
    requirement, because that run overrode it on purpose.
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
