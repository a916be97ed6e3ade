"""From what a user asks for to a run: the weights, the plan of ``preset=auto``, and the settings. Imports no torch."""

from __future__ import annotations

import functools
import os
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.cohort.reuse import indexed_once
from medvid.settings._method import explain_settings
from medvid.settings._words import as_word
from medvid.settings.composition import accepts_settings, can_be_planned, choose_model, compose
from medvid.settings.launcher import check_launcher
from medvid.settings.layers import user_layers
from medvid.settings.parsing import is_complete
from medvid.training.going_on import add_clips, list_data_settings
from medvid_core import plugins
from medvid_core.config.resolved import ResolvedConfig, convert_model_settings
from medvid_core.config.settings import AUTO_PRESET
from medvid_core.errors import CheckpointError, ConfigError, printable, quoted
from medvid_core.plan import Choice, Plan, PlanRequest
from medvid_core.runs.stored import StoredRun, for_run
from medvid_core.runtime.progress import Progress
from medvid_core.specs import RANDOM, ModelSpec, Settings, Weights

if TYPE_CHECKING:
    from medvid_core.data.cases import Case
    from medvid_core.training.session import Session

_SAME_NETWORK = ("model.name", "model.scan_backend", "model.inputs")
"""Settings of a model that leave its size and its weights to the plan."""


@dataclass(frozen=True)
class Outset:
    """What a run starts from.

    Attributes:
        weights: the file of its initial weights; None for random ones.
        source: the importer that reads it; None for a model file of medvid.
        listed: their origin, terms and settings.
        plan: of ``preset=auto``.
        goes_on: whether the weights are a trained model that keeps its clips, while the rest may be planned.
    """

    weights: Path | None = None
    source: str | None = None
    listed: Weights | None = None
    plan: Plan | None = None
    goes_on: bool = False

    def begun_from(self) -> dict[str, str | None] | None:
        """Return the weights as a run records them; None for random ones."""
        from medvid.training.pretrained import start_of

        return start_of(self.weights, self.source)

    def find_learnt(self, cases: Sequence[Case], root: str | None, folds: int = 1) -> set[str]:
        """Return the ids of the cases, of the data at ``root``, that a run from these weights should not test."""
        from medvid.cohort._lineage import Lineage

        return Lineage.of_start(self.weights, root).find_untestable(cases, root, folds)

    def train(
        self,
        composed: ResolvedConfig,
        registry: plugins.Registry,
        out: Path | None = None,
        resume: Path | None = None,
        expect_processes: int | None = None,
    ) -> Path:
        """Train, evaluate and report with settings that are already composed; return the folder of the run."""
        from medvid.training.trainer import train

        return train(composed, registry, out, resume, expect_processes, self.weights, self.source).directory

    def dry_session(self, composed: ResolvedConfig, registry: plugins.Registry) -> Session:
        """Return the data and the network that a training would start with, for work outside any run."""
        from medvid.training.setup import build_session
        from medvid.training.start import Start

        composed = replace(composed, weights_file=self.weights)
        return build_session(
            Start(composed=composed, registry=registry, directory=Path(), weights=self.weights, source=self.source)
        )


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
    def of(cls, arguments: object) -> TrainingRequest:
        """Return the request in a command's parsed arguments; options that the command lacks keep their defaults."""
        return cls(
            **{each.name: getattr(arguments, each.name) for each in fields(cls) if hasattr(arguments, each.name)}
        )

    def run(self) -> None:
        """Do what the command does: train, or only print the settings."""
        if self.print_config:
            print(printable(explain_settings(self._composed()[0])))
        else:
            self.train()

    def train(self) -> Path:
        """Plan, train, evaluate and report; return the folder of the run.

        Raises:
            MedvidError: the data, the settings, the weights or a checkpoint cannot be used.
        """
        with indexed_once():
            composed, outset = self._composed()
            if os.environ.get("RANK", "0") == "0":  # at once: importing PyTorch takes seconds
                chosen = composed.config
                Progress().say(f"training {chosen.model.name} on {chosen.dataset.name}, preset {chosen.preset}")
            return outset.train(composed, plugins.registry(), self.out, self.resume, self.expect_processes)

    def complete_from_weights(self) -> TrainingRequest:
        """Return the request with the model of its weights and the data of their run, unless it names others.

        Another model takes nothing from that run's data, which may lack the labels for its task.
        """
        if self.weights is None or self.config is not None:
            return self
        from medvid.own.models import read_model_name

        given = user_layers(self.settings, None).plain()
        trained = read_model_name(self.weights) or None
        model = self.model or given.get("model.name") or trained
        is_other = str(model).rpartition("/")[2] != str(trained).rpartition("/")[2]
        kept = [] if is_other else list_data_settings(self.weights, self.data, given)
        return replace(self, model=model, settings=[*kept, *self.settings])

    def initial_weights(self) -> Outset:
        """Find the weights that are named and, unless the settings are only printed, download them; make no plan.

        Raises:
            MedvidError: the weights cannot be found, read or downloaded.
        """
        if self.weights is None:
            if self.source:
                raise ConfigError("--source names the kind of the --weights file; give both.")
            return Outset()
        model = self._model()
        from medvid.hub.published import find

        found = find([model], self.weights, self.source)
        given = self.given
        if found.trained and found.listed and self.config is None and not given.get("preset"):
            settings = add_clips(found.listed.settings, found.trained, given)
            return Outset(found.path, None, replace(found.listed, settings=settings), goes_on=True)
        return Outset(found.path if self.print_config else found.fetch(self.yes), found.source, found.listed)

    def fetch(self, weights: Weights) -> Path:
        """Return published weights that no model's card lists, after any download. CheckpointError: that has failed."""
        from medvid.hub.published import Found
        from medvid_core.weights import downloads

        return Found(downloads() / weights.file, weights.source, weights, named=True).fetch(self.yes)

    def outset(self, earlier: Path | None = None, folds: int = 0, searches: bool = False) -> Outset:
        """Get the weights that are named or, with ``preset=auto``, make the plan and get its weights.

        Args:
            earlier: a run that the same command has made before. Its plan stays in force, and so does its lack of one.
            folds: see `PlanRequest`.
            searches: see `PlanRequest`.

        Raises:
            MedvidError: the weights cannot be had, or the data cannot be read.
        """
        registry, given = plugins.registry(), self.given
        random = self.weights == Path(RANDOM) and not Path(RANDOM).exists()
        theirs = replace(self, weights=None if random else self.weights).initial_weights()
        free = theirs.weights is None and not random
        obtain = functools.cache(lambda name: replace(self, weights=Path(name), source=None).initial_weights())

        def following(plan: Plan | None) -> Outset:
            return replace(obtain(plan.weights) if free and plan and plan.weights else theirs, plan=plan)

        if self.config is not None and is_complete(self.config):
            planned = given.get("preset") == AUTO_PRESET and AUTO_PRESET not in self._model().presets
            return following(_repeated(self.config, free) if planned else None)
        if not self.wants_plan(chosen=bool(theirs.weights or self.config) and not theirs.goes_on):
            return theirs
        if earlier is not None and StoredRun(earlier).is_run:
            before = _plan_of(earlier)
            if before is not None or "preset" not in given:
                return following(before)
        draft = self._compose_draft(theirs.listed, given)
        draft.weights_file = theirs.weights
        request = PlanRequest(draft=draft, given=given, obtain=obtain if free else None, folds=folds, searches=searches)
        if not self.print_config:
            request = replace(request, fetch=None if random and not draft.method else self.fetch)
            request = replace(request, rehearse=functools.partial(self._rehearse, theirs.listed))
        with indexed_once():
            plan = registry.manager.hook.medvid_plan(request=request)
        if plan is None:
            raise ConfigError(
                "preset=auto needs a plugin that makes plans. Install medvid-standard, or set preset=full."
            )
        return following(plan)

    def _compose_draft(self, theirs: Weights | None, given: Settings) -> ResolvedConfig:
        """Return the settings from which a plan starts. The user's may be valid only for the network of a candidate."""
        asked = plugins.registry(), self.model, self.data, self.settings, self.config, theirs
        methods = self._model().methods
        if methods and _is_true(given.get("train.published_network")):
            return compose(*asked, Plan((Choice("method", methods[0].source, {"train.method": methods[0].name}),)))
        try:
            return compose(*asked, Plan())
        except ConfigError:
            for candidate in self._model().candidates:
                network = {key: value for key, value in candidate.settings.items() if key.startswith("model.")}
                if accepts_settings(self._model(), {**network, **given}):
                    return compose(*asked, Plan((Choice("network", candidate.summary, network),)))
            raise

    def _rehearse(self, theirs: Weights | None, plan: Plan, cases: Sequence[Case], seconds: float) -> dict[str, float]:
        from medvid.training._rehearsal import rehearse

        weights = next((each for each in self._model().card.weights if each.name == plan.weights), theirs)
        planned = {key: value for choice in plan.choices for key, value in choice.settings.items()}
        size = planned.get("train.batch_size")  # it stands in for the user's "auto"
        settings = [*self.settings, f"train.batch_size={size}"] if size else self.settings
        composed = compose(plugins.registry(), self.model, self.data, settings, self.config, weights, plan)
        return rehearse(composed, cases, seconds)

    def wants_plan(self, chosen: bool = False) -> bool:
        """Whether a plan is asked for, or data are named and no architecture is; ``chosen``: weights or a file are."""
        model, given = self._model(), self.given
        if not can_be_planned(model):
            return False
        if given.get("preset") or given.get("train.method") or _is_true(given.get("train.published_network")):
            return bool(given.get("preset", AUTO_PRESET) == AUTO_PRESET)
        switches = {candidate.switch for candidate in model.candidates}
        architecture = any(key.startswith("model.") for key in given.keys() - _SAME_NETWORK - switches)
        # settings of the recipe's loss ask for the recipe, if a plan would take another loss
        losses = {each.settings.get("loss") for each in model.candidates} - {None, model.recipe.get("loss")}
        recipe = bool(losses) and "loss.name" not in given and any(key.startswith("loss.") for key in given)
        return bool(self.data or given.get("dataset.root")) and not (architecture or recipe or chosen)

    def _model(self) -> ModelSpec:
        return choose_model(plugins.registry(), self.model, self.settings, self.config)

    @property
    def given(self) -> Settings:
        """The user's own settings."""
        user = user_layers(self.settings, self.config)
        check_launcher(user.plain(), user.origin)
        return convert_model_settings(self._model(), user.plain())

    def _composed(self) -> tuple[ResolvedConfig, Outset]:
        """Return all settings of the run, and what it starts from."""
        if self.resume is not None:
            return self._resumed(self.resume), Outset()
        request = self.complete_from_weights()
        outset, command = request.outset(), "" if self.config else "train"
        asked = request.model, request.data, request.settings, request.config
        return compose(plugins.registry(), *asked, outset.listed, outset.plan, command), outset

    def _resumed(self, run: Path) -> ResolvedConfig:
        """Return the settings of a stopped run, with the few that may change."""
        in_float32 = ("train.precision=no", "train.feature_precision=no")
        free = ("cache=", "train.cache_gb=", "train.workers=", "train.unlabelled_data=", *in_float32)
        others = [word for word in self.settings if not word.startswith(free)]
        if self.model or self.config or others or self.out or self.weights or self.source:
            raise ConfigError(
                "Give --resume alone, or with --data, --device, cache=DIR, train.cache_gb=N, train.workers=N, "
                "train.unlabelled_data=DIR, train.precision=no or train.feature_precision=no: it uses the run's own "
                "settings. To train its model longer, start a new run: "
                f"medvid-run --weights {quoted(run)} train.epochs=N"
            )
        if not (config_file := run / StoredRun.CONFIG).is_file():
            raise ConfigError(f"{for_run(run)} There is no {config_file}.")
        # data that have moved are the same data set, whatever else might read the folder
        moved = [as_word("dataset.root", self.data)] if self.data else []
        return compose(plugins.registry(), overrides=[*self.settings, *moved], config_file=config_file)


def _is_true(value: object) -> bool:
    return str(value).lower() == "true"


def _repeated(config_file: Path, needs_weights: bool) -> Plan:
    """Return the plan that repeats a planned run: its file holds the settings, and its record names the weights."""
    before = _plan_of(config_file.parent) if needs_weights else Plan()
    if before is None:
        raise ConfigError(
            f"Name the weights to start from with --weights NAME, or --weights random: {config_file} is of a planned "
            f"run, and the {StoredRun.RECORD} that names its weights is not beside it."
        )
    plan = Plan((Choice("settings", f"those of {config_file}"),), before.weights)
    if needs_weights and not before.weights and StoredRun(config_file.parent).training_record.get("begun_from"):
        note = "the earlier run began from weights that you gave, and this one begins from random ones"
        return replace(plan, notes=(f"{note}. To repeat that run, give its --weights again",))
    return plan


def _plan_of(run: Path) -> Plan | None:
    """Return the plan that a run has recorded."""
    stored = StoredRun(run).training_record.get("plan")
    try:
        return Plan.from_dict(stored) if stored else None
    except (KeyError, TypeError) as error:
        raise CheckpointError(f"The plan in {run / StoredRun.RECORD} is damaged: {error}. Restore the file.") from error
