"""Share training plans among the rows of a comparison, so that the rows differ as little as possible.

A plan holds the settings that medvid chooses from the data and the time budget, such as the clip size::

    row                          gets
    vivim                        a new plan
    vivim, other learning rate   the same plan, since the optimizer does not affect a plan
    vivim, wider network         a plan of its own, but with the clips of the first
    unet                         a new plan, since it is another model

A model that is derived from another counts as that base model. Its *recipe* is the defaults that it changes.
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

_INHERITED_KEYS = (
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


class _SharedPlan(NamedTuple):
    """A plan, and the overrides that were added to make it. The rows that use the plan need them too."""

    overrides: list[str]
    plan_and_weights: PlanAndWeights


class _RowToPlan(NamedTuple):
    """A row with all that is needed to plan it.

    Attributes:
        row: the row.
        request: its training request, with only settings of the base model.
        variant: the model and the added settings that distinguish it from other rows with the same plan.
        started_run: the folder of a run that an earlier call has started, if any.
        stored_clip_overrides: the `_INHERITED_KEYS` in the plan of that run.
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
    def clip_key(self) -> tuple[str, object]:
        """The base model and the training method. Rows with equal keys get the same clips."""
        return find_base_model(self.row.model), self.request.fixed_settings.get("train.method") or ""


def share_plans(
    rows: Sequence[TrainingRow], requests: Sequence[TrainingRequest], started_runs: Sequence[Path | None], folds: int
) -> list[TrainingRow]:
    """Return the rows with their plans. The three sequences have one item per row."""
    entries = list(map(_prepare_row, rows, requests, started_runs, strict=True))
    clip_overrides_by_key: dict[tuple[str, object], list[str]] = {}
    plans: dict[_PlanKey, _SharedPlan] = {}
    planned_rows = list(rows)
    for index in _order_for_planning(entries):
        entry = entries[index]
        if entry.plan_key in plans and not entry.started_run:
            plan = plans[entry.plan_key]
        else:
            inherited = clip_overrides_by_key.get(entry.clip_key, [])
            clip_overrides = [override for override in inherited if override not in entry.stored_clip_overrides]
            variants = {other.variant for other in entries if other.plan_key == entry.plan_key}
            plan = _make_shared_plan(entry.request, clip_overrides, sorted(variants), entry.started_run, folds)
            plans.setdefault(entry.plan_key, plan)
            clip_overrides_by_key.setdefault(entry.clip_key, _list_inherited_overrides(plan.plan_and_weights.plan))
        planned_rows[index] = _apply_plan(entry, plan)
    return planned_rows


def _prepare_row(row: TrainingRow, request: TrainingRequest, started_run: Path | None) -> _RowToPlan:
    return _RowToPlan(
        row=row,
        variant=_describe_variant(request),
        request=_express_as_base_model(request),
        started_run=started_run,
        stored_clip_overrides=_list_inherited_overrides(read_plan(started_run)) if started_run else [],
    )


def _order_for_planning(entries: Sequence[_RowToPlan]) -> list[int]:
    """Return the indices of the rows with stored clip settings, then of other started rows, then of the new ones.

    A row that has started training keeps its stored plan, so the others must follow it.
    """
    return sorted(
        range(len(entries)),
        key=lambda index: (not entries[index].stored_clip_overrides, not entries[index].started_run),
    )


def _apply_plan(entry: _RowToPlan, plan: _SharedPlan) -> TrainingRow:
    """Return the row with a plan and its overrides, except those that the recipe of the row's model sets."""
    overrides = drop_overrides(plan.overrides, entry.request.model_spec.overrides.keys())
    return replace(entry.row, settings=[*overrides, *entry.row.settings], plan_and_weights=plan.plan_and_weights)


def _make_shared_plan(
    request: TrainingRequest,
    clip_overrides: Sequence[str],
    variants: Sequence[Relative],
    started_run: Path | None,
    folds: int,
) -> _SharedPlan:
    """Make one plan that leaves enough time and memory for all ``variants``, or take that of a ``started_run``."""
    # Either all rows are planned or none, so "preset=auto" turns planning on for a row that might go without it.
    overrides = ["preset=auto"] if request.weights or not request.wants_plan() else []
    overrides += clip_overrides
    model = _choose_planned_model(variants)
    other_variants = [variant for variant in variants if variant != Relative(model)]
    planning_request = replace(request, model=model, settings=[*overrides, *request.settings])
    return _SharedPlan(overrides, Planner(planning_request, started_run, folds, other_variants).resolve(is_search=True))


def _describe_variant(request: TrainingRequest) -> Relative:
    """Return the model and the added settings that distinguish a row from the others that share its plan."""
    added_overrides = select_overrides(request.settings, list_added_keys(request.model_spec))
    return Relative(str(request.model), tuple(added_overrides))


def _express_as_base_model(request: TrainingRequest) -> TrainingRequest:
    """Return the request with only settings of the base model. A derived model's recipe becomes explicit overrides."""
    added_keys = list_added_keys(request.model_spec)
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


def _list_inherited_overrides(plan: Plan | None) -> list[str]:
    """Return the overrides that pass a plan's `_INHERITED_KEYS` settings on to another row."""
    choices = plan.choices if plan else ()
    return format_overrides(
        {key: value for choice in choices for key, value in choice.settings.items() if key in _INHERITED_KEYS}
    )
