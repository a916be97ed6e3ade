"""What the user has asked of a training, and the settings and weights that follow from it. Imports no torch."""

import copy
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Self

from medvid.own.specs import DISTRIBUTION, find_successor, get_object
from medvid.planning.authors import SpecialCandidate
from medvid.settings.added import list_added_keys
from medvid.settings.composition import can_be_planned, choose_model, compose
from medvid.settings.launcher import check_launcher
from medvid.settings.layers import EXCEPTIONS, UserLayers
from medvid.settings.origins import COMMAND_LINE, Giver, read_origins
from medvid.settings.parsing import as_word, read_config_file
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import AUTO_PRESET
from medvid.training.default_loss import compose_for_outputs
from medvid.training.weights import PlanAndWeights, add_clips
from medvid_core import plugins
from medvid_core.config.model import convert_model_settings
from medvid_core.errors import CheckpointError, ConfigError, quoted
from medvid_core.runs.stored import StoredRun, for_run
from medvid_core.specs import ModelSpec, Settings, Weights

if TYPE_CHECKING:
    from medvid.hub.published import Found

_SAME_NETWORK = ("model.name", "model.scan_backend", "model.inputs")
"""Settings of a model that leave its size and its weights to the plan."""


@dataclass(frozen=True, kw_only=True)
class TrainingRequest:
    """A training as the user asks for it. Each field is the option of ``medvid-run train`` with its name."""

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
    def of(cls, arguments: object) -> Self:
        """Return the request in a command's parsed arguments; options that the command lacks keep their defaults."""
        return cls(
            **{each.name: getattr(arguments, each.name) for each in fields(cls) if hasattr(arguments, each.name)}
        )

    @cached_property
    def user(self) -> UserLayers:
        """The settings of the launcher, the file and the words, with their origins."""
        return UserLayers(self.settings, self.config)

    @property
    def model_spec(self) -> ModelSpec:
        """The model that is named."""
        return choose_model(plugins.registry(), self.model, self.user)

    @property
    def given(self) -> Settings:
        """The settings that a plan must respect: the user's, and the recipe of a derived model.

        The settings that such a model has added are left out. A plan knows them only by what a step costs.
        """
        check_launcher(self.user.plain(), self.user.origin)
        model = self.model_spec
        layers = copy.copy(self.user)
        layers.add_derived_recipe(model)
        added_keys = list_added_keys(model)
        values = {key: value for key, value in layers.plain().items() if key not in added_keys}
        return convert_model_settings(model, values)

    def complete_from_weights(self) -> Self:
        """Return the request with the model of its weights and the data of their run, unless it names others.

        Another model takes nothing from that run's data, which may lack the labels for its task.
        """
        if self.weights is None or self.config is not None:
            return self
        from medvid.own.models import read_model_name

        given = self.user.plain()
        trained = read_model_name(self.weights) or None
        model = self.model or given.get("model.name") or trained
        base = plugins.registry().get(ModelSpec, model).base if model and trained else ""
        is_other = trained != base and str(model).rpartition("/")[2] != str(trained).rpartition("/")[2]
        recipe = plugins.registry().get(ModelSpec, model).overrides if model and base else {}
        kept = [] if is_other else list_data_settings(self.weights, self.data, {**recipe, **given})
        return replace(self, model=model, settings=[*kept, *self.settings])

    def find_weights(self) -> Found | None:
        """Find the weights that are named, and download nothing. Raises a MedvidError if there are no such weights."""
        if self.weights is None:
            if self.source:
                raise ConfigError("--source names the kind of the --weights file; give both.")
            return None
        model = self.model_spec
        from medvid.hub.published import find, find_backbone

        return find_backbone(model, find([model], self.weights, self.source), self.user.plain())

    def describe_weights(self, found: Found | None) -> PlanAndWeights:
        """Describe the weights that were found, whose file may yet have to be fetched."""
        if found is None:
            return PlanAndWeights()
        given = self.given
        if found.trained and found.listed and self.config is None and not given.get("preset"):
            settings = add_clips(found.listed.settings, found.trained, given)
            return PlanAndWeights(found.path, None, replace(found.listed, settings=settings), goes_on=True)
        return PlanAndWeights(found.path, found.source, found.listed)

    def initial_weights(self) -> PlanAndWeights:
        """Find the weights that are named and, unless the settings are only printed, download them; make no plan.

        Raises:
            MedvidError: the weights cannot be found, read or downloaded.
        """
        return self.fetch_found(self.find_weights())

    def fetch_found(self, found: Found | None) -> PlanAndWeights:
        """Describe the weights that were found, and download them unless the settings are only printed."""
        described = self.describe_weights(found)
        return replace(described, weights=found.fetch(self.yes)) if found and not self.print_config else described

    def fetch(self, weights: Weights) -> Path:
        """Return published weights that no model's card lists, after any download. CheckpointError: that has failed."""
        from medvid.hub.published import Found
        from medvid_core.weights import downloads

        return Found(downloads() / weights.file, weights.source, weights, named=True).fetch(self.yes)

    def try_fetching(self, wanted: Iterable[Weights]) -> dict[str, CheckpointError]:
        """Call `fetch` for each of these, and return the errors by name."""
        errors = {}
        for weights in wanted:
            try:
                self.fetch(weights)
            except CheckpointError as error:
                errors[weights.name] = error
        return errors

    def wants_plan(self, chosen: bool = False) -> bool:
        """Whether a plan is asked for, or data are named and no architecture is; ``chosen``: weights or a file are."""
        model = self.model_spec
        given = self.given
        if not can_be_planned(model):
            return False
        if given.get("preset") or given.get("train.method"):
            return bool(given.get("preset", AUTO_PRESET) == AUTO_PRESET)
        switches = {key for each in model.candidates if isinstance(each, SpecialCandidate) for key in each.selected_by}
        typed = given.keys() & self.user.values.keys()  # a derived model is planned like its base
        architecture = any(key.startswith("model.") for key in typed - {*_SAME_NETWORK, *switches})
        # settings of the recipe's loss ask for the recipe, if a plan would take another loss
        losses = [candidate.settings.get("loss") for candidate in model.candidates]
        has_other_loss = any(loss not in (None, model.recipe.get("loss")) for loss in losses)
        recipe = has_other_loss and "loss.name" not in given and any(key.startswith("loss.") for key in given)
        return bool(self.data or given.get("dataset.root")) and not (architecture or recipe or chosen)

    def compose(self, weights: Weights | None, plan: Plan | None, command: str = "") -> ResolvedConfig:
        """Return all settings of a run that has these weights and this plan; see `medvid.settings.composition`."""
        asked = (self.model, self.data, self.settings, self.config)
        return compose_for_outputs(partial(compose, plugins.registry(), *asked, weights, plan, command))

    def compose_resumed(self, run: Path) -> ResolvedConfig:
        """Return the settings of a stopped run, with the few that may change."""
        in_float32 = ("train.precision=no", "train.feature_precision=no")
        free = ("cache=", "train.cache_gb=", "train.workers=", "train.unlabelled_data=", *in_float32)
        others = [word for word in self.settings if not word.startswith(free)]
        if self.model or self.config or others or self.out or self.weights or self.source:
            raise ConfigError(
                "A resumed run uses its own settings. Give --resume alone, or with --data, --device, cache=DIR, "
                "train.cache_gb=N, train.workers=N, train.unlabelled_data=DIR, train.precision=no or "
                "train.feature_precision=no. To train its model longer, start a new run: "
                f"medvid-run --weights {quoted(run)} train.epochs=N"
            )
        if not (config_file := run / StoredRun.CONFIG).is_file():
            raise ConfigError(f"There is no {config_file}. {for_run(run)}")
        name = StoredRun(run).training_record.get("model", {}).get("name", "")
        if name.startswith(DISTRIBUTION) and not find_successor(name):
            get_object("model", name)  # only the full name tells that its code must be brought
        # data that have moved are the same data set, whatever else might read the folder
        moved = [as_word("dataset.root", self.data)] if self.data else []
        return compose(plugins.registry(), overrides=[*self.settings, *moved], config_file=config_file, is_resumed=True)


def list_data_settings(run: Path, data: str | None, given: Settings) -> list[str]:
    """Return, as words, how a run has read and divided its data, and its method, loss, metrics and augmentation.

    Nothing is returned if the user names other data. ``run`` may also be a model file in a run's folder.
    """
    earlier = StoredRun.of_model(run) if run.is_file() else StoredRun(run)
    if (file := earlier.config_file) is None or given.keys() & {"dataset.name", "dataset.root"}:
        return []
    stored = read_config_file(file)
    if data and os.path.realpath(data) != stored.get("dataset.root"):
        return []
    kept = [key for key in stored if key.startswith(("dataset.", "split.", "study.", "outputs")) and key not in given]
    kept += [key for key in ("train.unlabelled_data", "train.partial_classes") if stored.get(key) and key not in given]
    if stored.get("train.method") and not given.keys() & {"preset", "train.method"}:
        kept.append("train.method")
    origins = read_origins(earlier.record)
    chosen = {key.partition(".")[0] for key in given}
    kept = [key for key in kept if key not in EXCEPTIONS or origins.get(key) == COMMAND_LINE]
    asked = {key for key, origin in origins.items() if origin.giver in (Giver.COMMAND_LINE, Giver.DERIVED_MODEL)}
    if "train.lesions" in asked and "train.lesions" not in given:
        kept.append("train.lesions")
    for section in {"loss", "metrics", "augment"} - chosen:
        kept += [key for key in stored if key.partition(".")[0] == section and key in asked]
    return [as_word(key, stored[key]) for key in kept if key != "augment.transform"]  # the call gives that itself
