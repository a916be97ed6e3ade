"""Share training plans among the rows of a comparison, so that the rows differ as little as possible.

A plan holds the settings that medvid chooses from the data and the time budget, such as the clip size::

    row                          gets
    vivim                        a new plan
    vivim, other learning rate   the same plan, since the optimizer does not affect a plan
    vivim, wider network         a plan of its own, but with the clips of the first
    unet                         a new plan, since it is another model

So there are two levels of sharing. Rows with the same `_PlanKey` get the same plan. Rows with only the same `_ClipKey`
get separate plans, but the first of these plans dictates the clip settings of the later ones.

A *derived model* is a variant of a registered model, its *base model*, and is planned as that base model. It may add
settings, and its *recipe* changes the defaults of others. An *override* is a setting as text: ``clip.frames=8``.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.experiments.compare.row_settings import drop_overrides, find_base_model, format_overrides, select_overrides
from medvid.experiments.train_many import TrainingRow
from medvid.planning.request import Relative
from medvid.settings.added import list_added_keys
from medvid.settings.plan import Plan
from medvid.training.planner import Planner, read_plan
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core.plugins import registry
from medvid_core.specs import ModelSpec

_CLIP_SETTINGS = (
    *("clip.size", "clip.frames", "clip.stride", "clip.rate", "clip.patch"),
    *("model.temporal_stage", "train.short_run"),
)
"""Keys that all rows of one model and method take from the plan of the first of them.

The temporal stage is among them because the planner uses it as a substitute for long clips.
"""

PLAN_INDEPENDENT_KEYS = ("optimizer.", "schedule.name", "loss.", "augment.", "train.accumulate")
"""Keys that a row may set and still share a plan. Any other key may change the network or the cost of a step."""


class _PlanKey(NamedTuple):
    """What a plan is made from. Rows with equal keys share one plan."""

    base_model: str
    weights: str
    settings: tuple[str, ...]


class _ClipKey(NamedTuple):
    """Rows with equal keys get the same `_CLIP_SETTINGS`. ``method`` is the value of ``train.method``."""

    base_model: str
    method: object


class _SharedPlan(NamedTuple):
    """A plan, and the overrides that were added to make it. The rows that use the plan need them too."""

    overrides: list[str]
    plan_and_weights: PlanAndWeights


class _RowToPlan(NamedTuple):
    """A row with all that is needed to plan it.

    Attributes:
        row: the row.
        request: its training request, with only settings of the base model.
        variant: the model and the added settings that distinguish it from other rows with the same plan. The
            planner calls such a pair a `Relative`.
        started_run: the folder of a run that an earlier call has started, if any.
        stored_clip_overrides: the `_CLIP_SETTINGS` in the plan of that run.
    """

    row: TrainingRow
    request: TrainingRequest
    variant: Relative
    started_run: Path | None
    stored_clip_overrides: list[str]

    @property
    def plan_key(self) -> _PlanKey:
        """Rows with equal keys get the same plan."""
        settings = tuple(sorted(self.request.settings))
        return _PlanKey(find_base_model(self.row.model), str(self.request.weights), settings)

    @property
    def clip_key(self) -> _ClipKey:
        """Rows with equal keys get the same clips."""
        return _ClipKey(find_base_model(self.row.model), self.request.fixed_settings.get("train.method") or "")


def share_plans(
    rows: Sequence[TrainingRow], requests: Sequence[TrainingRequest], started_runs: Sequence[Path | None], folds: int
) -> list[TrainingRow]:
    """Return the rows with their plans.

    Args:
        rows: the rows.
        requests: the training request of each row, with only the settings that can affect a plan.
        started_runs: for each row, the folder of a run that an earlier call has started, or None.
        folds: the number of cross-validation folds; 0 for a single split.
    """
    entries = list(map(_prepare_row, rows, requests, started_runs, strict=True))
    cache = _PlanCache(entries, folds)
    planned_rows = list(rows)
    for index in sorted(range(len(entries)), key=lambda index: _rank_for_planning(entries[index])):
        plan = cache.get_or_make(entries[index])
        planned_rows[index] = _apply_plan(entries[index], plan)
    return planned_rows


class _PlanCache:
    """Makes the plans of all rows, and remembers the first plan for each key, which later rows then follow."""

    def __init__(self, entries: Sequence[_RowToPlan], folds: int) -> None:
        self._entries = entries
        self._folds = folds
        self._first_plans: dict[_PlanKey, _SharedPlan] = {}
        self._first_clip_overrides: dict[_ClipKey, list[str]] = {}

    def get_or_make(self, entry: _RowToPlan) -> _SharedPlan:
        """Return the plan of a row. A row that has started training always gets the plan that its run has stored."""
        if entry.plan_key in self._first_plans and not entry.started_run:
            return self._first_plans[entry.plan_key]
        plan = self._make_plan(entry)
        self._first_plans.setdefault(entry.plan_key, plan)
        self._first_clip_overrides.setdefault(entry.clip_key, _list_clip_overrides(plan.plan_and_weights.plan))
        return plan

    def _make_plan(self, entry: _RowToPlan) -> _SharedPlan:
        """Make a plan that leaves enough time and memory for all rows that share it, or read that of a started run."""
        overrides = self._list_planning_overrides(entry)
        variants = sorted({other.variant for other in self._entries if other.plan_key == entry.plan_key})
        model = _choose_planned_model(variants)
        other_variants = [variant for variant in variants if variant != Relative(model)]
        request = replace(entry.request, model=model, settings=[*overrides, *entry.request.settings])
        planner = Planner(request, entry.started_run, self._folds, other_variants)
        return _SharedPlan(overrides, planner.resolve(is_search=True))

    def _list_planning_overrides(self, entry: _RowToPlan) -> list[str]:
        """Return the overrides that make sure a row is planned, and with the clips of the rows before it."""
        # Either all rows are planned or none, so "preset=auto" turns planning on for a row that might go without it.
        might_go_unplanned = entry.request.weights or not entry.request.wants_plan()
        overrides = ["preset=auto"] if might_go_unplanned else []
        clip_overrides = self._first_clip_overrides.get(entry.clip_key, [])
        return overrides + [override for override in clip_overrides if override not in entry.stored_clip_overrides]


def _prepare_row(row: TrainingRow, request: TrainingRequest, started_run: Path | None) -> _RowToPlan:
    return _RowToPlan(
        row=row,
        variant=_describe_variant(request),
        request=_express_as_base_model(request),
        started_run=started_run,
        stored_clip_overrides=_list_clip_overrides(read_plan(started_run)) if started_run else [],
    )


def _rank_for_planning(entry: _RowToPlan) -> int:
    """Return the turn of a row, lowest first. Started rows keep their stored plans, so new rows must follow them."""
    if entry.stored_clip_overrides:
        return 0
    if entry.started_run:
        return 1
    return 2


def _apply_plan(entry: _RowToPlan, plan: _SharedPlan) -> TrainingRow:
    """Return the row with a plan and its overrides, except those that the recipe of the row's model sets."""
    recipe = entry.request.model_spec.overrides
    overrides = drop_overrides(plan.overrides, recipe.keys())
    return replace(entry.row, settings=[*overrides, *entry.row.settings], plan_and_weights=plan.plan_and_weights)


def _describe_variant(request: TrainingRequest) -> Relative:
    """Return the model and the added settings that distinguish a row from the others that share its plan."""
    added_overrides = select_overrides(request.settings, list_added_keys(request.model_spec))
    return Relative(str(request.model), tuple(added_overrides))


def _express_as_base_model(request: TrainingRequest) -> TrainingRequest:
    """Return the request with only settings of the base model. A derived model's recipe becomes explicit overrides."""
    added_keys = list_added_keys(request.model_spec)
    # `fixed_settings` holds the user's settings and the recipe, and `user_layers` only the user's.
    recipe = {
        key: value
        for key, value in request.fixed_settings.items()
        if key not in request.user_layers.values and not key.startswith(PLAN_INDEPENDENT_KEYS)
    }
    overrides = drop_overrides(request.settings, added_keys)
    return replace(request, settings=[*format_overrides(recipe), *overrides])


def _choose_planned_model(variants: Sequence[Relative]) -> str:
    """Return the model for which a shared plan is made. That plan must not rely on the recipe of any one row."""
    first = variants[0]
    has_custom_settings = first.settings or registry().get(ModelSpec, first.model).overrides
    return find_base_model(first.model) if has_custom_settings else first.model


def _list_clip_overrides(plan: Plan | None) -> list[str]:
    """Return the overrides that pass a plan's `_CLIP_SETTINGS` on to another row."""
    choices = plan.choices if plan else ()
    return format_overrides(
        {key: value for choice in choices for key, value in choice.settings.items() if key in _CLIP_SETTINGS}
    )
