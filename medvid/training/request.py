"""`TrainingRequest`: the options of ``medvid-run train``, and the settings and weights they imply. Imports no torch.

`medvid.training.planner` uses its methods in this order:

1. `complete_from_weights` takes the model and the data settings from the run that ``--weights`` names.
2. `find_weights` locates the initial weights, and `fetch_located_weights` downloads them.
3. `wants_plan` decides whether to make a *plan*: settings chosen automatically for the data and the machine.
4. `compose` merges the defaults, the plan and the user's input into the final settings.

A resumed run needs only `compose_resumed`.

Terms:

- An *override* is a setting that is given as text, such as ``train.epochs=50``.
- A model's *recipe* is its default training settings.
- A *derived model* is an installed model, its *base*, that the user has modified with ``medvid.derive``.
"""

import copy
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Self

from medvid.own.specs import DISTRIBUTION, find_plugin_successor, get_registered_object
from medvid.planning.authors import SpecialCandidate
from medvid.settings.added import list_added_keys
from medvid.settings.composition import can_be_planned, choose_model, resolve_config
from medvid.settings.launcher import check_launcher
from medvid.settings.layers import UserLayers
from medvid.settings.parsing import format_override
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import AUTO_PRESET
from medvid.training.default_loss import compose_for_outputs
from medvid.training.inherited_settings import list_data_settings
from medvid.training.weights import PlanAndWeights, add_clip_settings
from medvid_core import plugins
from medvid_core.caller import spell_option
from medvid_core.config.model import convert_model_settings
from medvid_core.errors import CheckpointError, ConfigError, shell_quote
from medvid_core.runs.stored import StoredRun, advise_on_run_path
from medvid_core.specs import ModelSpec, Settings, Weights

if TYPE_CHECKING:
    from medvid.hub.weights_file import WeightsFile

_NON_ARCHITECTURE_KEYS = ("model.name", "model.scan_backend", "model.inputs")
"""Model settings that a user can give without turning off the planning of the network's size and weights."""

_RESUME_OVERRIDES = (
    "cache=",
    "train.cache_gb=",
    "train.workers=",
    "train.unlabelled_data=",
    "train.precision=no",
    "train.feature_precision=no",
)
"""The beginnings of the only overrides that may be given when a run is resumed."""


@dataclass(frozen=True, kw_only=True)
class TrainingRequest:
    """The user's input for a training run. Each field is the option of ``medvid-run train`` with the same name."""

    model: str | None = None
    data: str | None = None
    settings: Sequence[str] = ()
    config: Path | None = None
    weights: Path | None = None
    source: str | None = None
    yes: bool = False
    out: Path | None = None
    resume: Path | None = None
    expect_processes: int | None = None
    print_config: bool = False

    @classmethod
    def from_arguments(cls, arguments: object) -> Self:
        """Return the request in a command's parsed arguments; options that the command lacks keep their defaults."""
        names = [option.name for option in fields(cls)]
        return cls(**{name: getattr(arguments, name) for name in names if hasattr(arguments, name)})

    @cached_property
    def user_layers(self) -> UserLayers:
        """The settings from the launcher, the config file and the ``key=value`` overrides, with their origins."""
        return UserLayers(self.settings, self.config)

    @property
    def model_spec(self) -> ModelSpec:
        """The spec of the requested model."""
        return choose_model(plugins.registry(), self.model, self.user_layers)

    @property
    def fixed_settings(self) -> Settings:
        """The settings that a plan must respect: the user's, and the recipe of a derived model.

        Settings that a derived model has added are excluded: they affect a plan only through the time of a step.
        """
        check_launcher(self.user_layers.to_dict(), self.user_layers.origin)
        model = self.model_spec
        layers = copy.copy(self.user_layers)
        layers.add_derived_recipe(model)
        added_keys = list_added_keys(model)
        values = {key: value for key, value in layers.to_dict().items() if key not in added_keys}
        return convert_model_settings(model, values)

    def complete_from_weights(self) -> Self:
        """Fill in the model from ``--weights``, and the data settings from their run, unless the user names others.

        A different model inherits no data settings, because that run's data may lack the labels for its task.
        """
        if self.weights is None or self.config is not None:
            return self
        from medvid.own.models import read_model_name

        user_settings = self.user_layers.to_dict()
        model_of_weights = read_model_name(self.weights) or None  # None unless medvid has trained them
        model = self.model or user_settings.get("model.name") or model_of_weights
        spec = plugins.registry().get(ModelSpec, model) if model and model_of_weights else None
        is_derived_from_weights = spec is not None and spec.base == model_of_weights
        is_same_model = _is_same_model_name(str(model), str(model_of_weights))  # also if neither is known
        if not (is_same_model or is_derived_from_weights):
            return replace(self, model=model, settings=[*self.settings])
        # What a derived model sets itself is not inherited, just as what the user sets is not.
        derived_settings = spec.overrides if spec and spec.base else {}
        inherited_overrides = list_data_settings(self.weights, self.data, {**derived_settings, **user_settings})
        return replace(self, model=model, settings=[*inherited_overrides, *self.settings])

    def find_weights(self) -> WeightsFile | None:
        """Locate ``--weights`` without downloading; None if not given. Raises a MedvidError if they do not exist."""
        if self.weights is None:
            if self.source:
                raise ConfigError(
                    f"{spell_option('source')} names the kind of the {spell_option('weights')} file; give both."
                )
            return None
        model = self.model_spec
        from medvid.hub.backbones import find_backbone
        from medvid.hub.published import find_weights

        located = find_weights([model], self.weights, self.source)
        return find_backbone(model, located, self.user_layers.to_dict())

    def find_weights_by_name(self, name: str) -> WeightsFile | None:
        """Locate the weights that the model's card lists under ``name``, as if the user had given that name."""
        return replace(self, weights=Path(name), source=None).find_weights()

    def describe_weights(self, located: WeightsFile | None) -> PlanAndWeights:
        """Describe weights from `find_weights`, whose file may not have been downloaded yet."""
        if located is None:
            return PlanAndWeights()
        fixed_settings = self.fixed_settings
        has_config_or_preset = self.config is not None or fixed_settings.get("preset")
        if located.trained_model and located.description and not has_config_or_preset:
            # The run fine-tunes a complete medvid model, and keeps its clip settings.
            settings = add_clip_settings(located.description.settings, located.trained_model, fixed_settings)
            description = replace(located.description, settings=settings)
            return PlanAndWeights(weights=located.path, listed=description, continues_training=True)
        return PlanAndWeights(weights=located.path, source=located.source, listed=located.description)

    def fetch_initial_weights(self) -> PlanAndWeights:
        """Locate ``--weights`` and, unless the settings are only printed, download them. The result has no plan.

        Raises:
            MedvidError: the weights cannot be found, read or downloaded.
        """
        return self.fetch_located_weights(self.find_weights())

    def fetch_located_weights(self, located: WeightsFile | None) -> PlanAndWeights:
        """Describe weights from `find_weights`, and download them unless the settings are only printed."""
        described = self.describe_weights(located)
        if located and not self.print_config:
            return replace(described, weights=located.fetch(self.yes))
        return described

    def fetch(self, weights: Weights) -> Path:
        """Return the file of published weights that no model card lists, downloading it if necessary.

        Raises:
            CheckpointError: the download has failed.
        """
        from medvid.hub.weights_file import WeightsFile
        from medvid_core.weights import get_download_folder

        return WeightsFile(get_download_folder() / weights.file, weights.source, weights, is_named=True).fetch(self.yes)

    def try_fetching(self, all_weights: Iterable[Weights]) -> dict[str, CheckpointError]:
        """Call `fetch` for each of these, and return the errors by name."""
        errors = {}
        for weights in all_weights:
            try:
                self.fetch(weights)
            except CheckpointError as error:
                errors[weights.name] = error
        return errors

    def wants_plan(self, has_weights_or_config: bool = False) -> bool:
        """Return whether the settings are to be planned automatically. The first rule that applies decides:

        1. Some models cannot be planned.
        2. With a preset, only ``preset=auto`` is planned.
        3. A published method (``train.method``) is planned, unless the preset is explicitly set to nothing.
        4. There is no plan if the user has chosen the architecture, options of the loss, weights or a config file.
        5. Otherwise there is one if data are given.
        """
        model = self.model_spec
        fixed_settings = self.fixed_settings
        if not can_be_planned(model):
            return False
        if fixed_settings.get("preset"):
            return bool(fixed_settings["preset"] == AUTO_PRESET)
        if fixed_settings.get("train.method"):
            return "preset" not in fixed_settings
        sets_architecture = self._sets_architecture(model, fixed_settings)
        configures_recipe_loss = _configures_recipe_loss(model, fixed_settings)
        if sets_architecture or configures_recipe_loss or has_weights_or_config:
            return False
        return bool(self.data or fixed_settings.get("dataset.root"))

    def _sets_architecture(self, model: ModelSpec, fixed_settings: Settings) -> bool:
        """Return whether the user has given a ``model.…`` setting that leaves a plan no choice of network."""
        # The candidates are the networks among which a plan chooses. Some `model.…` keys only narrow that choice.
        selector_keys = {
            key
            for candidate in model.candidates
            if isinstance(candidate, SpecialCandidate)
            for key in candidate.selected_by
        }
        # Only what the user has written counts, not a derived model's recipe, so such a model is planned like its base.
        user_keys = fixed_settings.keys() & self.user_layers.values.keys()
        return any(key.startswith("model.") for key in user_keys - {*_NON_ARCHITECTURE_KEYS, *selector_keys})

    def compose(self, weights: Weights | None, plan: Plan | None, command: str = "") -> ResolvedConfig:
        """Return all settings of a run that has these weights and this plan; see `medvid.settings.composition`."""
        resolve = partial(
            resolve_config,
            plugins.registry(),
            model=self.model,
            data=self.data,
            overrides=self.settings,
            config_file=self.config,
            weights=weights,
            plan=plan,
            command=command,
        )
        return compose_for_outputs(resolve)  # which chooses a default loss that suits the outputs

    def compose_resumed(self, run: Path) -> ResolvedConfig:
        """Return the stored settings of a stopped run, with the few overrides that are allowed when resuming."""
        forbidden_overrides = [override for override in self.settings if not override.startswith(_RESUME_OVERRIDES)]
        if self.model or self.config or forbidden_overrides or self.out or self.weights or self.source:
            raise ConfigError(
                f"A resumed run uses its own settings. Give {spell_option('resume')} alone, or with "
                f"{spell_option('data')}, {spell_option('device')}, cache=DIR, train.cache_gb=N, train.workers=N, "
                "train.unlabelled_data=DIR, train.precision=no or train.feature_precision=no. To train its model "
                f"longer, start a new run: medvid-run --weights {shell_quote(run)} train.epochs=N"
            )
        config_file = run / StoredRun.CONFIG
        if not config_file.is_file():
            raise ConfigError(f"There is no {config_file}. {advise_on_run_path(run)}")
        _require_registered_model(run)
        # `--data` only says where the run's data have moved. It is passed as `dataset.root`, so that the stored kind of
        # data set is kept, and not detected again from the folder.
        root_override = [format_override("dataset.root", self.data)] if self.data else []
        overrides = [*self.settings, *root_override]
        return resolve_config(plugins.registry(), overrides=overrides, config_file=config_file, is_resumed=True)


def _require_registered_model(run: Path) -> None:
    """Raise an error if a user's program has defined the run's model, and has not registered it again."""
    name = StoredRun(run).training_record.get("model", {}).get("name", "")
    is_user_defined = name.startswith(DISTRIBUTION)
    if is_user_defined and not find_plugin_successor(name):  # a plugin may provide it by now
        get_registered_object("model", name)  # raises the error


def _is_same_model_name(name: str, other_name: str) -> bool:
    """Return whether two names agree apart from their package, as ``my-plugin/unet`` and ``unet`` do."""
    return name.rpartition("/")[2] == other_name.rpartition("/")[2]


def _configures_recipe_loss(model: ModelSpec, fixed_settings: Settings) -> bool:
    """Return whether the user has set options of the recipe's loss, which a plan might replace by another loss."""
    candidate_losses = [candidate.settings.get("loss") for candidate in model.candidates]
    may_plan_other_loss = any(loss not in (None, model.recipe.get("loss")) for loss in candidate_losses)
    sets_loss_options = any(key.startswith("loss.") for key in fixed_settings)
    return may_plan_other_loss and sets_loss_options and "loss.name" not in fixed_settings
