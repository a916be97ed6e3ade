"""Settle the settings and the weights of a run: check the data, ask for a plan, and download. Imports no torch.

A *plan* is what `medvid.planning` chooses for ``preset=auto``; the *draft* is the settings without it.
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
from medvid.system.reuse import indexed_once
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import CheckpointError, ConfigError, DataError
from medvid_core.plan import Choice
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import RANDOM

if TYPE_CHECKING:
    from medvid.hub.published import Found
    from medvid_core.data.cases import Case


def settle_run(request: TrainingRequest) -> tuple[ResolvedConfig, PlanAndWeights]:
    """Return all settings of a new or a resumed run, and its initial weights."""
    if request.resume is not None:
        return request.compose_resumed(request.resume), PlanAndWeights()
    request = request.complete_from_weights()
    settled = Planner(request).settle()
    return request.compose(settled.listed, settled.plan, command="" if request.config else "train"), settled


class Planner:
    """Decides whether a run needs a plan, and fetches its weights. It checks the data before all else.

    Attributes:
        options: what the user has asked for.
        earlier: a run that the same command has made before. Its plan stays in force, and so does its lack of one.
        folds: of a cross-validation; 0 for a single run.
        relatives: other models that will follow the same plan. The slowest and the largest of all decide.
        is_random: whether the user has asked for random weights.
        own_weights: those that the user has named.
        chooses_weights: whether the user has left the weights to the plan.
    """

    def __init__(
        self, options: TrainingRequest, earlier: Path | None = None, folds: int = 0, relatives: Sequence[Relative] = ()
    ) -> None:
        self.options = options
        self.earlier = earlier if earlier and StoredRun(earlier).is_run else None
        self.folds = folds
        self.relatives = tuple(relatives)
        self.is_random = options.weights == Path(RANDOM) and not Path(RANDOM).exists()
        self._found = (replace(options, weights=None) if self.is_random else options).find_weights()
        self.own_weights = options.describe_weights(self._found)
        self.chooses_weights = self._found is None and not self.is_random
        self._fetched: dict[str, PlanAndWeights] = {}

    @indexed_once()
    def settle(self, searches: bool = False) -> PlanAndWeights:
        """Return a new plan, that of an earlier run, or none; and the initial weights. See `PlanRequest`."""
        if not self._needs_new_plan():
            return self.settle_without_planning()
        draft = replace(self._compose_draft(), weights_file=self.own_weights.weights)
        request = self._check_data(draft)
        own = self.options.fetch_found(self._found)
        plan = self._make_plan(replace(request, searches=searches))
        return replace(self._fetch_by_name(plan.weights) if plan.weights else own, plan=plan)

    def settle_without_planning(self) -> PlanAndWeights:
        """Return the initial weights, and the plan of an earlier run if that stays in force."""
        plan = self._recall_plan()
        found = self._found
        if self.chooses_weights and plan and plan.weights:
            found = self._find_by_name(plan.weights)
        if found and not found.present and not self.options.print_config:  # otherwise, the run's own check is in time
            self._check_data(self.options.compose(found.listed, plan))
        return replace(self.options.fetch_found(found), plan=plan)

    def _check_data(self, composed: ResolvedConfig) -> PlanRequest:
        """List the cases, and refuse those on which no run could start. Within `indexed_once`, the run reuses them."""
        from medvid.cohort.folds import require_groups
        from medvid.cohort.index import check_processes_have_same_data, index_data, open_data, require_readable
        from medvid.cohort.strata import groups_of
        from medvid.media.fan import check_fans
        from medvid.system.devices import create_accelerator

        accelerator = create_accelerator(composed.config.train.precision)  # a missing device is refused first
        began = time.monotonic()
        index = index_data(composed)
        check_processes_have_same_data(accelerator, index.cases)
        tested: Sequence[Case] = ()
        with suppress(DataError) if self.options.print_config else nullcontext():
            splits = open_data(self._loosen_split(composed), index).splits
            tested = () if self.folds > 1 else splits["test"]  # in a cross-validation, each case is tested in one fold
            require_readable(splits["train"])
            if self._makes_folds(composed):
                require_groups(groups_of(index.cases, composed.config.split), self.folds, composed.config.split)
            check_fans([case for cases in splits.values() for case in cases], composed.config.clip.fan_crop)
        return PlanRequest(
            draft=composed,
            given=self.options.given,
            chooses_weights=self.chooses_weights,
            tested=frozenset(case.case_id for case in tested),
            folds=self.folds,
            relatives=self.relatives,
            is_preview=self.options.print_config,
            indexing_s=time.monotonic() - began,
        )

    def _makes_folds(self, composed: ResolvedConfig) -> bool:
        """Whether the cases are known to need dividing. A file of folds may hold fewer than `folds`."""
        out = self.options.out
        return bool(self.folds > 1 and out and not (composed.config.split.file or StoredRun(out).folds_file.is_file()))

    def _loosen_split(self, composed: ResolvedConfig) -> ResolvedConfig:
        """Leave out the parts that the plan or the folds have yet to decide. Validation does not change the test."""
        split = composed.config.split
        if self.folds > 1:
            split = replace(split, val=0.0, test=0.0)
        elif self._needs_new_plan() and "split.val" not in self.options.given:
            split = replace(split, val=0.0)
        return replace(composed, config=replace(composed.config, split=split))

    def _make_plan(self, request: PlanRequest) -> Plan:
        """Plan until the chosen weights can be had. All processes get the plan of the first."""
        from medvid.planning.planner import assess, make_plan, reassess
        from medvid.system.devices import create_accelerator

        lacking = {} if request.is_preview else self._fetch_before_timing(request)
        situation = assess(replace(request, lacking=lacking), self._time_step)
        while True:
            plan = make_plan(replace(request, lacking=lacking), *situation)
            accelerator = create_accelerator(request.draft.config.train.precision)
            failures = accelerator.gather_objects(self._try_fetching(plan.weights))
            if not any(failures):
                first: Plan = accelerator.gather_objects(plan)[0]
                return first
            for failed in failures:
                lacking |= failed
            situation = reassess(replace(request, lacking=lacking), self._time_step, *situation)

    def _fetch_before_timing(self, request: PlanRequest) -> dict[str, CheckpointError]:
        """Download what any plan would need, and return the errors by name."""
        from medvid.planning.method import list_method_files
        from medvid.planning.options import list_downloads
        from medvid.planning.suitable import list_method_candidates

        draft = request.draft
        if draft.method:
            parts = list_method_files(request, list_method_candidates(request))
            weights = parts.pop("weights", None)
            return self._try_fetching(weights.name if weights else "") | self.options.try_fetching(parts.values())
        if self.is_random:  # that is how users ask for a run without downloads
            return {}
        settings = {**(draft.weights.settings if draft.weights else {}), **request.given}
        return self.options.try_fetching(list_downloads(draft.model.candidates, settings))

    def _needs_new_plan(self) -> bool:
        if self.options.user.repeats_run or not self._wants_plan():
            return False
        return not (self.earlier and (read_plan(self.earlier) or "preset" not in self.options.given))

    def _wants_plan(self) -> bool:
        is_chosen = bool(self.own_weights.weights or self.options.config) and not self.own_weights.goes_on
        return self.options.wants_plan(is_chosen)

    def _recall_plan(self) -> Plan | None:
        options = self.options
        if options.config is not None and options.user.repeats_run:
            was_planned = options.given.get("preset") == AUTO_PRESET and AUTO_PRESET not in options.model_spec.presets
            return _repeat_plan(options.config, self.chooses_weights) if was_planned else None
        return read_plan(self.earlier) if self.earlier and self._wants_plan() else None

    def _compose_draft(self) -> ResolvedConfig:
        """Return the settings from which a plan starts. The user's may be valid only for the network of a candidate."""
        compose = functools.partial(self.options.compose, self.own_weights.listed)
        model = self.options.model_spec
        try:
            return compose(Plan())
        except ConfigError:
            if self.options.given.get("train.method"):  # a method has its own network
                raise
            for candidate in model.candidates:
                network = {key: value for key, value in candidate.settings.items() if key.startswith("model.")}
                if accepts_settings(model, {**network, **self.options.given}):
                    return compose(Plan((Choice("network", candidate.summary, network),)))
            raise

    def _find_by_name(self, name: str) -> Found | None:
        return replace(self.options, weights=Path(name), source=None).find_weights()

    def _fetch_by_name(self, name: str) -> PlanAndWeights:
        if name not in self._fetched:
            self._fetched[name] = self.options.fetch_found(self._find_by_name(name))
        return self._fetched[name]

    def _try_fetching(self, name: str) -> dict[str, CheckpointError]:
        """Download the weights of this name in the model's card, if there is one. Return any error under that name."""
        try:
            if name:
                self._fetch_by_name(name)
        except CheckpointError as error:
            return {name: error}
        return {}

    def _time_step(self, plan: Plan, cases: Sequence[Case], seconds: float) -> dict[str, float]:
        from medvid.training.rehearsal import rehearse

        options = self.options
        card = {each.name: each for each in options.model_spec.card.weights}
        planned = {key: value for choice in plan.choices for key, value in choice.settings.items()}
        if size := planned.get("train.batch_size"):  # it stands in for the user's "auto"
            options = replace(options, settings=[*options.settings, f"train.batch_size={size}"])
        weights = card.get(plan.weights, self.own_weights.listed)
        requests = [options]
        for relative in self.relatives:
            requests.append(replace(options, model=relative.model, settings=[*options.settings, *relative.settings]))
        costs = [rehearse(each.compose(weights, plan), cases, seconds / len(requests)) for each in requests]
        # A network that fails in bfloat16, or runs out of memory, lacks some costs: then no plan may count on them.
        return {name: max(each[name] for each in costs) for name in costs[0] if all(name in each for each in costs)}


def _repeat_plan(config_file: Path, needs_weights: bool) -> Plan:
    """Return the plan that repeats a planned run: its file holds the settings, and its record names the weights."""
    before = read_plan(config_file.parent) if needs_weights else Plan()
    if before is None:
        raise ConfigError(
            f"{config_file} is of a planned run, and the {StoredRun.RECORD} that names its weights is not beside it. "
            "Name the weights to start from with --weights NAME, or --weights random."
        )
    plan = Plan((Choice("settings", f"those of {config_file}"),), before.weights)
    if needs_weights and not before.weights and StoredRun(config_file.parent).training_record.get("begun_from"):
        note = "the earlier run began from weights that you gave, and this one begins from random ones"
        return replace(plan, notes=(f"{note}. To repeat that run, give its --weights again",))
    return plan


def read_plan(run: Path) -> Plan | None:
    """Return the plan that a run has recorded."""
    stored = StoredRun(run).training_record.get("plan")
    try:
        return Plan.from_dict(stored) if stored else None
    except (KeyError, TypeError) as error:
        raise CheckpointError(f"The plan in {run / StoredRun.RECORD} is damaged: {error}. Restore the file.") from error
