"""Resolve the settings and the initial weights of a run: check the data, plan, and download. Imports no torch.

A *plan* is the settings that `medvid.planning` chooses automatically for ``preset=auto``, to suit the data, the machine
and the time budget. It may also choose pretrained weights. `resolve_run` is the entry point for a single run::

    the run is                          its plan is
    resumed                             not needed: the run's stored settings are used
    repeated from a run's config file   that run's
    repeated by the same command        the earlier run's
    new, with preset=auto               made now
    new, with any other preset          None

To make a plan, `Planner.resolve` takes these steps:

1. Compose the *draft*, the settings without a plan, and check that a run could start on the data (`check_data`).
2. Download the weights that the user has named.
3. Benchmark real training steps, and make the plan (`PlanMaker`).
4. Download the weights that the plan has chosen. If that fails, plan again without them.

Weights are first *located*, which finds their file or address, and then *fetched*, which downloads them if necessary.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from medvid.planning.request import PlanRequest, Relative
from medvid.settings.composition import accepts_settings
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import AUTO_PRESET
from medvid.system.reuse import cache_indexing
from medvid.training.data_check import CheckedData, check_data
from medvid.training.plan_maker import PlanMaker
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core.caller import spell_argument, spell_option
from medvid_core.errors import CheckpointError, ConfigError
from medvid_core.plan import Choice
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import RANDOM


def resolve_run(request: TrainingRequest) -> tuple[ResolvedConfig, PlanAndWeights]:
    """Return all settings of a new or a resumed run, and its initial weights."""
    if request.resume is not None:
        return request.compose_resumed(request.resume), PlanAndWeights()
    request = request.complete_from_weights()
    plan_and_weights = Planner(request).resolve()
    command = "" if request.config else "train"
    return request.compose(plan_and_weights.listed, plan_and_weights.plan, command=command), plan_and_weights


class Planner:
    """Decides whether a run needs a plan, makes it, and downloads the weights. The data are checked before either.

    Attributes:
        options: the user's command line, or the arguments of the Python call.
        earlier: a run that the same command has made before. Its plan is reused; if it had none, none is made.
        folds: the number of cross-validation folds; 0 for a single run.
        relatives: other models that will follow the same plan. It must suit the slowest and the largest of all.
        wants_random_weights: whether the user has requested random initialisation with ``--weights random``.
        user_weights: the description of the weights that the user has named; empty if there are none.
        chooses_weights: whether the user has left the choice of weights to the plan.
    """

    def __init__(
        self, options: TrainingRequest, earlier: Path | None = None, folds: int = 0, relatives: Sequence[Relative] = ()
    ) -> None:
        self.options = options
        self.earlier = earlier if earlier and StoredRun(earlier).is_run else None
        self.folds = folds
        self.relatives = tuple(relatives)
        self.wants_random_weights = options.weights == Path(RANDOM) and not Path(RANDOM).exists()
        weights_request = replace(options, weights=None) if self.wants_random_weights else options
        self._located_weights = weights_request.find_weights()
        self.user_weights = options.describe_weights(self._located_weights)
        self.chooses_weights = self._located_weights is None and not self.wants_random_weights

    @cache_indexing()
    def resolve(self, is_search: bool = False) -> PlanAndWeights:
        """Return the initial weights with a new plan, an earlier run's, or none.

        ``is_search`` is true if the plan is for a search over settings; see `PlanRequest`.
        """
        if not self._needs_new_plan():
            return self.resolve_without_planning()
        draft = replace(self._compose_draft(), weights_file=self.user_weights.weights)
        checked_data = self._check_data(draft)
        plan_request = PlanRequest(
            draft=draft,
            user_settings=self.options.fixed_settings,
            chooses_weights=self.chooses_weights,
            test_ids=checked_data.test_ids,
            folds=self.folds,
            relatives=self.relatives,
            is_preview=self.options.print_config,
            indexing_s=checked_data.seconds,
            is_search=is_search,
        )
        fetched_user_weights = self.options.fetch_located_weights(self._located_weights)
        maker = PlanMaker(self.options, self.relatives, self.user_weights.listed, self.wants_random_weights)
        plan = maker.make(plan_request)
        initial_weights = maker.fetch_by_name(plan.weights) if plan.weights else fetched_user_weights
        return replace(initial_weights, plan=plan)

    def resolve_without_planning(self) -> PlanAndWeights:
        """Return the initial weights, and the plan of an earlier run if that is reused."""
        plan = self._read_earlier_plan()
        located = self._located_weights
        if self.chooses_weights and plan and plan.weights:
            located = self.options.find_weights_by_name(plan.weights)
        # Check the data before a long download. Without a download, the run's own check comes early enough.
        if located and not located.is_available and not self.options.print_config:
            self._check_data(self.options.compose(located.description, plan))
        return replace(self.options.fetch_located_weights(located), plan=plan)

    def _check_data(self, resolved: ResolvedConfig) -> CheckedData:
        is_val_split_planned = self._needs_new_plan() and "split.val" not in self.options.fixed_settings
        return check_data(resolved, self.options, self.folds, is_val_split_planned)

    def _needs_new_plan(self) -> bool:
        """Return whether to plan, as opposed to reusing the settings of a stored config file or of `earlier`."""
        if self.options.user_layers.has_stored_run_config or not self._wants_plan():
            return False
        if not self.earlier:
            return True
        if read_plan(self.earlier):  # it is reused
            return False
        # The earlier run had no plan, so none is made now, unless the user has explicitly set the preset.
        return "preset" in self.options.fixed_settings

    def _wants_plan(self) -> bool:
        """Return whether the preset calls for a plan, be it a new one or an earlier run's."""
        has_weights_or_config = bool(self.user_weights.weights or self.options.config)
        # Either of those turns planning off by default, except when a model that medvid has trained is fine-tuned.
        is_off_by_default = has_weights_or_config and not self.user_weights.continues_training
        return self.options.wants_plan(has_weights_or_config=is_off_by_default)

    def _read_earlier_plan(self) -> Plan | None:
        """Return the plan of a run that is repeated from its config file, or of `earlier`; else None."""
        options = self.options
        if options.config is not None and options.user_layers.has_stored_run_config:
            uses_auto_preset = options.fixed_settings.get("preset") == AUTO_PRESET
            # A model may define a fixed preset with the name "auto", which involves no plan.
            was_planned = uses_auto_preset and AUTO_PRESET not in options.model_spec.presets
            if not was_planned:
                return None
            return _repeat_plan(options.config, needs_weights=self.chooses_weights)
        if self.earlier and self._wants_plan():
            return read_plan(self.earlier)
        return None

    def _compose_draft(self) -> ResolvedConfig:
        """Return the draft, with the model's default network, or else with the first that accepts the settings."""
        try:
            return self.options.compose(self.user_weights.listed, Plan())
        except ConfigError:
            if self.options.fixed_settings.get("train.method"):  # a method has its own network
                raise
            network_choice = self._find_accepting_network()
            if network_choice is None:
                raise
            return self.options.compose(self.user_weights.listed, Plan(choices=(network_choice,)))

    def _find_accepting_network(self) -> Choice | None:
        """Return the first of the networks among which a plan chooses that accepts the user's settings."""
        model = self.options.model_spec
        for candidate in model.candidates:
            network_settings = {key: value for key, value in candidate.settings.items() if key.startswith("model.")}
            if accepts_settings(model, {**network_settings, **self.options.fixed_settings}):
                return Choice("network", candidate.summary, network_settings)
        return None


def _repeat_plan(config_file: Path, needs_weights: bool) -> Plan:
    """Return the plan that repeats a planned run: its file holds the settings, and its record names the weights."""
    earlier_plan = read_plan(config_file.parent) if needs_weights else Plan()
    if earlier_plan is None:
        raise ConfigError(
            f"{config_file} is of a planned run, and the {StoredRun.RECORD} that names its weights is not beside it. "
            f"Name the weights to start from with {spell_option('weights', 'NAME')}, "
            f"or {spell_argument('weights', 'random')}."
        )
    plan = Plan(choices=(Choice("settings", f"those of {config_file}"),), weights=earlier_plan.weights)
    chose_no_weights = needs_weights and not earlier_plan.weights
    if chose_no_weights and StoredRun(config_file.parent).training_record.get("begun_from"):
        note = "The earlier run began from weights that you gave, and this one begins from random ones"
        return replace(plan, notes=(f"{note}. To repeat that run, give its --weights again.",))
    return plan


def read_plan(run: Path) -> Plan | None:
    """Return the plan that a run has recorded."""
    stored = StoredRun(run).training_record.get("plan")
    try:
        return Plan.from_dict(stored) if stored else None
    except (KeyError, TypeError) as error:
        raise CheckpointError(f"The plan in {run / StoredRun.RECORD} is damaged: {error}. Restore the file.") from error
