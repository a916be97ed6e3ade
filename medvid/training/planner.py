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

1. Compose the *draft*, which is the settings without a plan, and check that a run could start on the data.
2. Download the weights that the user has named.
3. Benchmark real training steps, and make the plan.
4. Download the weights that the plan has chosen. If that fails, plan again without them.

Weights are first *located*, which finds their file or address, and then *fetched*, which downloads them if necessary.
"""

import functools
import time
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from medvid.planning.request import PlanRequest, Relative
from medvid.settings.composition import accepts_settings
from medvid.settings.plan import Plan
from medvid.settings.resolved import ResolvedConfig
from medvid.settings.run import AUTO_PRESET
from medvid.system.reuse import cache_indexing
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core.caller import spell_argument, spell_option
from medvid_core.errors import CheckpointError, ConfigError, DataError
from medvid_core.plan import Choice
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import RANDOM

if TYPE_CHECKING:
    from medvid.hub.published import WeightsFile
    from medvid_core.data.cases import Case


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
        self._fetched: dict[str, PlanAndWeights] = {}  # by the name of the weights

    @cache_indexing()
    def resolve(self, is_search: bool = False) -> PlanAndWeights:
        """Return the initial weights with a new plan, an earlier run's, or none.

        ``is_search`` is true if the plan is for a search over settings; see `PlanRequest`.
        """
        if not self._needs_new_plan():
            return self.resolve_without_planning()
        draft = replace(self._compose_draft(), weights_file=self.user_weights.weights)
        plan_request = self._check_data(draft)
        fetched_user_weights = self.options.fetch_located_weights(self._located_weights)
        plan = self._make_plan(replace(plan_request, is_search=is_search))
        initial_weights = self._fetch_by_name(plan.weights) if plan.weights else fetched_user_weights
        return replace(initial_weights, plan=plan)

    def resolve_without_planning(self) -> PlanAndWeights:
        """Return the initial weights, and the plan of an earlier run if that is reused."""
        plan = self._read_earlier_plan()
        located = self._located_weights
        if self.chooses_weights and plan and plan.weights:
            located = self._find_by_name(plan.weights)
        # Check the data before a long download. Without a download, the run's own check comes early enough.
        if located and not located.is_available and not self.options.print_config:
            self._check_data(self.options.compose(located.description, plan))
        return replace(self.options.fetch_located_weights(located), plan=plan)

    def _check_data(self, resolved: ResolvedConfig) -> PlanRequest:
        """Check that a run could start on the data, and return what `medvid.planning` needs to know about them."""
        from medvid.cohort.folds import require_groups
        from medvid.cohort.index import check_processes_have_same_data, index_data
        from medvid.cohort.splits.checks import require_readable
        from medvid.cohort.splits.groups import list_group_ids
        from medvid.cohort.splits.opening import open_data
        from medvid.media.fan import check_fans
        from medvid.system.devices import create_accelerator

        accelerator = create_accelerator(resolved.config.train.precision)  # a missing device is reported first
        started_at = time.monotonic()
        index = index_data(resolved)
        check_processes_have_same_data(accelerator, index.cases)
        test_cases: Sequence[Case] = ()
        # `--print-config` shows the settings even for data on which a run could not start.
        with suppress(DataError) if self.options.print_config else nullcontext():
            splits = open_data(self._drop_undecided_splits(resolved), index).splits
            # A cross-validation has no fixed test split: each case is tested in one fold.
            test_cases = () if self.folds > 1 else splits["test"]
            require_readable(splits["train"])
            if self._must_create_folds(resolved):
                require_groups(list_group_ids(index.cases, resolved.config.split), self.folds, resolved.config.split)
            check_fans([case for cases in splits.values() for case in cases], resolved.config.clip.fan_crop)
        return PlanRequest(
            draft=resolved,
            user_settings=self.options.fixed_settings,
            chooses_weights=self.chooses_weights,
            test_ids=frozenset(case.case_id for case in test_cases),
            folds=self.folds,
            relatives=self.relatives,
            is_preview=self.options.print_config,
            indexing_s=time.monotonic() - started_at,
        )

    def _must_create_folds(self, resolved: ResolvedConfig) -> bool:
        """Return whether folds are certain to be created. An existing folds file may hold fewer than `folds`."""
        out = self.options.out
        if self.folds <= 1 or not out:
            return False
        has_folds_file = resolved.config.split.file or StoredRun(out).folds_file.is_file()
        return not has_folds_file

    def _drop_undecided_splits(self, resolved: ResolvedConfig) -> ResolvedConfig:
        """Set to 0 the splits that the plan or the folds decide later. ``split.val`` does not affect the test split."""
        split = resolved.config.split
        if self.folds > 1:
            split = replace(split, val=0.0, test=0.0)
        elif self._needs_new_plan() and "split.val" not in self.options.fixed_settings:
            split = replace(split, val=0.0)
        return replace(resolved, config=replace(resolved.config, split=split))

    def _make_plan(self, plan_request: PlanRequest) -> Plan:
        """Plan, and plan again if the chosen weights cannot be downloaded. All processes get the main one's plan."""
        from medvid.planning.planner import assess, make_plan, reassess
        from medvid.system.devices import create_accelerator

        download_errors = {} if plan_request.is_preview else self._fetch_before_timing(plan_request)
        # The assessment holds the benchmark results. The planner avoids the weights that are in `download_errors`.
        assessment = assess(replace(plan_request, download_errors=download_errors), self._benchmark_plan)
        while True:
            plan = make_plan(replace(plan_request, download_errors=download_errors), *assessment)
            accelerator = create_accelerator(plan_request.draft.config.train.precision)
            errors_by_process = accelerator.gather_objects(self._try_fetching(plan.weights))
            if not any(errors_by_process):
                main_plan: Plan = accelerator.gather_objects(plan)[0]
                return main_plan
            for process_errors in errors_by_process:
                download_errors |= process_errors
            assessment = reassess(
                replace(plan_request, download_errors=download_errors), self._benchmark_plan, *assessment
            )

    def _fetch_before_timing(self, plan_request: PlanRequest) -> dict[str, CheckpointError]:
        """Download what any plan would need, and return the errors by name."""
        from medvid.planning.method import list_method_files
        from medvid.planning.options import list_downloads
        from medvid.planning.suitable import list_method_candidates

        draft = plan_request.draft
        if draft.method:  # `train.method` follows a published method, which prescribes its files
            files = list_method_files(plan_request, list_method_candidates(plan_request))
            weights = files.pop("weights", None)
            weights_errors = self._try_fetching(weights.name if weights else "")
            return weights_errors | self.options.try_fetching(files.values())
        if self.wants_random_weights:  # `--weights random` also means: no downloads
            return {}
        settings = {**(draft.weights.settings if draft.weights else {}), **plan_request.user_settings}
        return self.options.try_fetching(list_downloads(draft.model.candidates, settings))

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
        return self.options.wants_plan(is_off_by_default)

    def _read_earlier_plan(self) -> Plan | None:
        """Return the plan of a run that is repeated from its config file, or of `earlier`; else None."""
        options = self.options
        if options.config is not None and options.user_layers.has_stored_run_config:
            uses_auto_preset = options.fixed_settings.get("preset") == AUTO_PRESET
            # A model may define a fixed preset with the name "auto", which involves no plan.
            was_planned = uses_auto_preset and AUTO_PRESET not in options.model_spec.presets
            return _repeat_plan(options.config, needs_weights=self.chooses_weights) if was_planned else None
        return read_plan(self.earlier) if self.earlier and self._wants_plan() else None

    def _compose_draft(self) -> ResolvedConfig:
        """Return the draft, with the model's default network, or else with the first that accepts the settings."""
        compose = functools.partial(self.options.compose, self.user_weights.listed)
        model = self.options.model_spec
        try:
            return compose(Plan())
        except ConfigError:
            if self.options.fixed_settings.get("train.method"):  # a method has its own network
                raise
            for candidate in model.candidates:  # the networks among which a plan chooses
                network_settings = {key: value for key, value in candidate.settings.items() if key.startswith("model.")}
                if accepts_settings(model, {**network_settings, **self.options.fixed_settings}):
                    return compose(Plan((Choice("network", candidate.summary, network_settings),)))
            raise

    def _find_by_name(self, name: str) -> WeightsFile | None:
        return replace(self.options, weights=Path(name), source=None).find_weights()

    def _fetch_by_name(self, name: str) -> PlanAndWeights:
        if name not in self._fetched:
            self._fetched[name] = self.options.fetch_located_weights(self._find_by_name(name))
        return self._fetched[name]

    def _try_fetching(self, name: str) -> dict[str, CheckpointError]:
        """Download the weights that the model card lists under ``name``, if any. Return an error under that name."""
        try:
            if name:
                self._fetch_by_name(name)
        except CheckpointError as error:
            return {name: error}
        return {}

    def _benchmark_plan(self, plan: Plan, cases: Sequence[Case], seconds: float) -> dict[str, float]:
        """Benchmark a plan for about ``seconds``. Return each cost as its maximum over the model and its relatives."""
        from medvid.training.benchmark import benchmark_run

        options = self.options
        weights_by_name = {weights.name: weights for weights in options.model_spec.card.weights}
        planned_settings = {key: value for choice in plan.choices for key, value in choice.settings.items()}
        if batch_size := planned_settings.get("train.batch_size"):  # it replaces the user's "auto"
            options = replace(options, settings=[*options.settings, f"train.batch_size={batch_size}"])
        weights = weights_by_name.get(plan.weights, self.user_weights.listed)
        options_per_model = [options]
        for relative in self.relatives:
            settings = [*options.settings, *relative.settings]
            options_per_model.append(replace(options, model=relative.model, settings=settings))
        seconds_per_model = seconds / len(options_per_model)
        costs = [
            benchmark_run(model_options.compose(weights, plan), cases, seconds_per_model)
            for model_options in options_per_model
        ]
        # A network that fails in bfloat16, or runs out of memory, lacks some costs: then no plan may count on them.
        common_names = [name for name in costs[0] if all(name in model_costs for model_costs in costs)]
        return {name: max(model_costs[name] for model_costs in costs) for name in common_names}


def _repeat_plan(config_file: Path, needs_weights: bool) -> Plan:
    """Return the plan that repeats a planned run: its file holds the settings, and its record names the weights."""
    earlier_plan = read_plan(config_file.parent) if needs_weights else Plan()
    if earlier_plan is None:
        raise ConfigError(
            f"{config_file} is of a planned run, and the {StoredRun.RECORD} that names its weights is not beside it. "
            f"Name the weights to start from with {spell_option('weights', 'NAME')}, "
            f"or {spell_argument('weights', 'random')}."
        )
    plan = Plan((Choice("settings", f"those of {config_file}"),), earlier_plan.weights)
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
