"""Turn the rows of a comparison into trainings: the model, settings, initial weights and plan of each row.

A row is one model with its settings. Rows come from ``--models``, from a plugin's ``--table``, and from ``--row``::

    medvid-run compare --models vivim --row "no decay: optimizer.weight_decay=0" train.minutes=30

    row         model    overrides
    vivim       vivim    train.minutes=30
    no decay    vivim    train.minutes=30 optimizer.weight_decay=0

`build_training_rows` merges the overrides in this way, and `plan_training_rows` adds the weights and the plans.

Terms:
    plan: the settings that medvid chooses from the data and the time budget, such as the clip size. For a fair
        ablation, the rows of one model share a plan, so that they differ only in the settings that the row names.
        Above, both rows get the same plan.
    derived model: a variant of a registered model, its *base model*. It may add settings of its own, and may change
        the defaults of others (its *recipe*).
    method: the training protocol of a publication, selected with ``train.method``.
"""

import re
from collections.abc import Iterable, Sequence, Set
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.experiments.train_many import TrainingRow, get_row_folder
from medvid.own.specs import is_custom_name, shorten_name
from medvid.planning.request import Relative
from medvid.settings.added import list_added_keys
from medvid.settings.parsing import format_override, parse_overrides
from medvid.settings.plan import Plan
from medvid.training.planner import Planner, read_plan
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core.errors import ConfigError, did_you_mean, shell_quote
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec, Row, Settings, Table

_MODEL_SPECIFIC_KEYS = ("model.", "loss.", "preprocess.", "train.method")
"""Keys, or key prefixes, that apply only to the rows of the models that the user has named."""

_SHARED_KEYS = (
    *("dataset.", "split.", "preset", "seed", "train.minutes", "outputs"),
    *("evaluate.at", "evaluate.model_labelled", "train.partial_classes"),
)
"""Keys, or key prefixes, in which rows must not differ."""

_INHERITED_KEYS = (
    *("clip.size", "clip.frames", "clip.stride", "clip.rate", "clip.patch"),
    *("model.temporal_stage", "train.short_run"),
)
"""Keys that all rows of one model and method take from the plan of the first of them.

The temporal stage is among them because the planner uses it as a substitute for long clips.
"""

_PLAN_INDEPENDENT_KEYS = ("optimizer.", "schedule.name", "loss.", "augment.", "train.accumulate")
"""Keys that a row may set and still share a plan. Any other key may change the network or the cost of a step."""

_WEIGHTS_KEY = "weights"
"""The key with which a row sets its initial weights, as ``--weights`` does for all rows."""


def tabulate_models(models: Sequence[Row], out: Path) -> Table:
    """Return a table with one row for each model."""
    return Table(summary="", rows=tuple(replace(row, name=row.name or _name_row(row, models, out)) for row in models))


def find_table(models: Sequence[Row], name: str) -> Table:
    """Return the plugin's table of this name. Exactly one model, which defines the table, must be given."""
    if len(models) != 1 or models[0].name:
        raise ConfigError(f"A table belongs to one model. Name it: --models MODEL --table {shell_quote(name)}.")
    model = models[0].model
    tables = registry().get(ModelSpec, model).tables
    if name not in tables:
        available = "; ".join(f"{key} ({table.summary})" for key, table in tables.items())
        advice = f"It has: {available}." if tables else "Give your own rows with --row."
        raise ConfigError(f"{model} has no table {name!r}.{did_you_mean(name, tables)} {advice}")
    return tables[name]


def _name_row(row: Row, rows: Sequence[Row], out: Path) -> str:
    """Name a row after its model. Different networks of one name, such as two lambdas, are numbered.

    The registered name of a user-defined network includes a checksum of its code, which the row's name omits.
    """
    registered_name = _get_registered_name(row.model)
    if not is_custom_name(registered_name):
        return registered_name
    if get_row_folder(out, registered_name).is_dir():  # written by medvid 0.8.0 or earlier, which kept the checksum
        return registered_name
    name = shorten_name(registered_name)
    same_name_models = list(dict.fromkeys(other.model for other in rows if shorten_name(other.model) == name))
    return f"{name} {same_name_models.index(row.model) + 1}" if len(same_name_models) > 1 else name


def parse_row(text: str) -> Row:
    """Read ``NAME: key=value key=value``. A value may hold spaces, and ``model=NAME`` chooses another model."""
    name, colon, overrides_text = text.partition(":")
    if not colon or "=" in name or not re.search(r"\w", name):
        raise ConfigError(f'{text!r} is not a row. Write --row "NAME: key=value key=value", in double quotes.')
    overrides = re.split(r"\s+(?=\w[\w.-]*=)", overrides_text.strip())  # at each space that is followed by "key="
    settings = parse_overrides([override for override in overrides if override])
    model = str(settings.pop("model.name", ""))
    return Row(name.strip(), settings, model)


def build_training_rows(table: Table, models: Sequence[str], settings: Sequence[str]) -> list[TrainingRow]:
    """Return the rows with all their overrides, by increasing priority: the table's, the user's, and the row's.

    Args:
        table: the rows, and the settings that the table gives to all of them.
        models: the models that the user has named. A row that has no model uses the first.
        settings: the user's ``key=value`` overrides. The `_MODEL_SPECIFIC_KEYS` among them, like those of the table,
            reach only rows with the base model of one of ``models``, and not a baseline that the table adds.
    """
    named_base_models = [_find_base_model(model) for model in models]
    if "train.method" in parse_overrides(settings):  # a method is not forced on baselines, which define none
        models_with_methods = [model for model in named_base_models if registry().get(ModelSpec, model).methods]
        named_base_models = models_with_methods or named_base_models
    common_overrides = [*_format_overrides(table.settings), *settings]
    model_agnostic_overrides = [override for override in common_overrides if not _is_model_specific(override)]
    common_keys = parse_overrides(common_overrides).keys()
    specs = [registry().get(ModelSpec, row.model or models[0]) for row in table.rows]
    keys_of_derived_models = {key for spec in specs for key in list_added_keys(spec)}

    training_rows = []
    for row, spec in zip(map(_drop_weights, table.rows), specs, strict=True):
        _reject_shared_keys(row.settings, f"The row {row.name!r}")
        model = _get_registered_name(row.model or models[0])
        _reject_shared_keys([key for key in spec.overrides if key not in common_keys], f"The recipe of {model}")
        overrides = common_overrides if _find_base_model(model) in named_base_models else model_agnostic_overrides
        # A setting that a derived model has added applies only to the rows of that model.
        overrides = _drop_overrides(overrides, keys_of_derived_models - list_added_keys(spec))
        training_rows.append(TrainingRow(row.name, model, [*overrides, *_format_overrides(row.settings)]))
    return training_rows


def _is_model_specific(override: str) -> bool:
    return any(key.startswith(_MODEL_SPECIFIC_KEYS) for key in parse_overrides([override]))


def _reject_shared_keys(keys: Iterable[str], subject: str) -> None:
    """Raise a `ConfigError` if a single row sets one of the `_SHARED_KEYS`. ``subject`` begins the message."""
    for key in keys:
        if key.startswith(_SHARED_KEYS):
            raise ConfigError(f"{subject} sets {key}, which all rows share. Give it outside the rows.")


def _select_overrides(overrides: Sequence[str], keys: Set[str]) -> list[str]:
    """Return the ``key=value`` overrides that set one of ``keys``."""
    return [override for override in overrides if not keys.isdisjoint(parse_overrides([override]))]


def _drop_overrides(overrides: Sequence[str], keys: Set[str]) -> list[str]:
    """Return the ``key=value`` overrides that set none of ``keys``."""
    return [override for override in overrides if keys.isdisjoint(parse_overrides([override]))]


def plan_training_rows(
    table: Table, models: Sequence[str], request: TrainingRequest, out: Path, folds: int = 0
) -> list[TrainingRow]:
    """Return the rows with their weights and, if the comparison is planned, with plans for the same time budget.

    A model and those derived from it share one plan. Once any of them has started training, its plan is kept.

    Args:
        table: the rows.
        models: the models that the user has named.
        request: the user's data, settings and initial weights.
        out: the folder of the comparison, which may hold runs of an earlier call.
        folds: the number of cross-validation folds; 0 for a single split.
    """
    named_base_models = [_find_base_model(model) for model in models]
    rows = build_training_rows(table, models, request.settings)
    requests = [
        _build_row_request(request, row, table_row.settings.get(_WEIGHTS_KEY), named_base_models)
        for row, table_row in zip(rows, table.rows, strict=True)
    ]
    table = replace(table, rows=tuple(map(_drop_weights, table.rows)))
    started_runs = [_find_started_run(get_row_folder(out, row.name), folds) for row in rows]
    if not _is_planned(table, requests, started_runs):
        return _resolve_unplanned_rows(rows, requests)
    planning_requests = list(map(_drop_plan_independent_settings, requests, table.rows, strict=True))
    return _share_plans(rows, planning_requests, started_runs, folds)


def _build_row_request(
    request: TrainingRequest, row: TrainingRow, row_weights: object, named_base_models: Sequence[str]
) -> TrainingRequest:
    """Return the training request of one row. The user's ``--weights`` apply only to the models that the user named."""
    row_request = replace(request, model=row.model, settings=row.settings)
    if row_weights:
        return replace(row_request, weights=Path(str(row_weights)).expanduser(), source=None)
    if _find_base_model(row.model) not in named_base_models:
        return replace(row_request, weights=None, source=None)
    return row_request


def _drop_weights(row: Row) -> Row:
    return replace(row, settings={key: value for key, value in row.settings.items() if key != _WEIGHTS_KEY})


def _find_started_run(row_folder: Path, folds: int) -> Path | None:
    """Return the folder of a run of this row that an earlier call has started; None if there is none."""
    runs = StoredRun.find(row_folder, "seed*/fold*" if folds else "seed*")
    return next((run.path for run in runs), None)


def _resolve_unplanned_rows(rows: Sequence[TrainingRow], requests: Sequence[TrainingRequest]) -> list[TrainingRow]:
    """Return the rows with their initial weights and without plans, so that they train with their recipes."""
    for request in requests:
        if request.fixed_settings.get("train.batch_size") == "auto" and request.model_spec.base:
            raise ConfigError("train.batch_size=auto would give a derived model another batch. Give a number.")
    return [
        replace(row, plan_and_weights=Planner(request).resolve_without_planning())
        for row, request in zip(rows, requests, strict=True)
    ]


class _PlanKey(NamedTuple):
    """What a plan is made from. Rows with equal keys share one plan."""

    base_model: str
    weights: str
    settings: tuple[str, ...]


class _SharedPlan(NamedTuple):
    """A plan, and the overrides that were added to make it. The rows that use the plan need them too."""

    overrides: list[str]
    plan_and_weights: PlanAndWeights


def _share_plans(
    rows: Sequence[TrainingRow], requests: Sequence[TrainingRequest], started_runs: Sequence[Path | None], folds: int
) -> list[TrainingRow]:
    """Plan the rows, so that they differ as little as possible. The three sequences have one item per row.

    There are two levels of sharing:

    - Rows with the same `_PlanKey`, such as two learning rates of one model, get the same plan.
    - Rows with the same base model and training method (a *family*), such as two sizes of one network, may need
      different plans, but get the same clips: they inherit the `_INHERITED_KEYS` from the family's first plan.

    A row that has started training keeps its stored plan. It is handled first, so that the other rows follow it.
    """
    relatives = [_describe_relative(request) for request in requests]
    requests = [_express_as_base_model(request) for request in requests]
    plan_keys = [
        _PlanKey(_find_base_model(row.model), str(request.weights), tuple(sorted(request.settings)))
        for row, request in zip(rows, requests, strict=True)
    ]
    stored_clip_overrides = [_list_inherited_overrides(read_plan(run)) if run else [] for run in started_runs]
    # First the rows with stored clip settings, then the other started rows, then the new ones.
    planning_order = sorted(
        range(len(rows)), key=lambda index: (not stored_clip_overrides[index], not started_runs[index])
    )

    clip_overrides_by_family: dict[tuple[str, object], list[str]] = {}
    plans: dict[_PlanKey, _SharedPlan] = {}
    planned_rows = list(rows)
    for index in planning_order:
        row = rows[index]
        plan_key = plan_keys[index]
        request = requests[index]
        started_run = started_runs[index]
        family = (plan_key.base_model, request.fixed_settings.get("train.method") or "")
        if plan_key in plans and not started_run:
            plan = plans[plan_key]
        else:
            family_overrides = clip_overrides_by_family.get(family, [])
            clip_overrides = [override for override in family_overrides if override not in stored_clip_overrides[index]]
            plan_users = {relative for relative, key in zip(relatives, plan_keys, strict=True) if key == plan_key}
            plan = _make_shared_plan(request, clip_overrides, sorted(plan_users), started_run, folds)
            plans.setdefault(plan_key, plan)
            clip_overrides_by_family.setdefault(family, _list_inherited_overrides(plan.plan_and_weights.plan))
        overrides = _drop_overrides(plan.overrides, request.model_spec.overrides.keys())  # the row's recipe wins
        planned_rows[index] = replace(row, settings=[*overrides, *row.settings], plan_and_weights=plan.plan_and_weights)
    return planned_rows


def _make_shared_plan(
    request: TrainingRequest,
    clip_overrides: Sequence[str],
    plan_users: Sequence[Relative],
    started_run: Path | None,
    folds: int,
) -> _SharedPlan:
    """Make one plan that leaves enough time and memory for all ``plan_users``, or take that of a ``started_run``."""
    # Either all rows are planned or none, so "preset=auto" turns planning on for a row that might go without it.
    overrides = ["preset=auto"] if request.weights or not request.wants_plan() else []
    overrides += clip_overrides
    model = _choose_planned_model(plan_users)
    other_users = [relative for relative in plan_users if relative != Relative(model)]
    planning_request = replace(request, model=model, settings=[*overrides, *request.settings])
    return _SharedPlan(overrides, Planner(planning_request, started_run, folds, other_users).resolve(is_search=True))


def _describe_relative(request: TrainingRequest) -> Relative:
    """Return the model and the added settings that distinguish a row from the others that share its plan."""
    added_overrides = _select_overrides(request.settings, list_added_keys(request.model_spec))
    return Relative(str(request.model), tuple(added_overrides))


def _express_as_base_model(request: TrainingRequest) -> TrainingRequest:
    """Return the request with only settings of the base model. A derived model's recipe becomes explicit overrides."""
    added_keys = list_added_keys(request.model_spec)
    recipe = {
        key: value
        for key, value in request.fixed_settings.items()
        if key not in request.user_layers.values and not key.startswith(_PLAN_INDEPENDENT_KEYS)
    }
    overrides = _drop_overrides(request.settings, added_keys)
    return replace(request, settings=[*_format_overrides(recipe), *overrides])


def _choose_planned_model(plan_users: Sequence[Relative]) -> str:
    """Return the model for which a shared plan is made. That plan must not rely on the recipe of any one row."""
    first = plan_users[0]
    has_custom_settings = first.settings or registry().get(ModelSpec, first.model).overrides
    return _find_base_model(first.model) if has_custom_settings else first.model


def _list_inherited_overrides(plan: Plan | None) -> list[str]:
    """Return the overrides that pass a plan's `_INHERITED_KEYS` settings on to another row."""
    choices = plan.choices if plan else ()
    return _format_overrides(
        {key: value for choice in choices for key, value in choice.settings.items() if key in _INHERITED_KEYS}
    )


def _drop_plan_independent_settings(request: TrainingRequest, row: Row) -> TrainingRequest:
    """Return the request from which a row is planned: the shared settings, and those of the row that affect a plan."""
    row_settings = {key: value for key, value in row.settings.items() if not key.startswith(_PLAN_INDEPENDENT_KEYS)}
    return replace(request, settings=[*_list_shared_settings(request, row), *_format_overrides(row_settings)])


def _list_shared_settings(request: TrainingRequest, row: Row) -> Sequence[str]:
    """Return the settings of a row's request without those of the row itself, which come last."""
    return request.settings[: len(request.settings) - len(row.settings)]


def _is_planned(table: Table, requests: Sequence[TrainingRequest], started_runs: Sequence[Path | None]) -> bool:
    """Return whether the rows are planned: all are, or none. The first of these rules that applies decides.

    1. If an earlier call has started a run without a plan, and no ``preset`` is set, none is planned.
    2. If a row trains a published method and needs a plan for it, all are planned.
    3. Otherwise the shared settings decide. Those of a single row never prevent planning.
    """
    records = [StoredRun(run).training_record for run in started_runs if run is not None]
    has_unplanned_run = any(record and not record.get("plan") for record in records)
    if "preset" not in requests[0].fixed_settings and has_unplanned_run:
        return False
    if any(request.fixed_settings.get("train.method") and request.wants_plan() for request in requests):
        return True
    return all(
        replace(request, settings=_list_shared_settings(request, row)).wants_plan()
        for row, request in zip(table.rows, requests, strict=True)
    )


def _find_base_model(model: str) -> str:
    """Return the name of a derived model's base model; for any other model, its name."""
    return _get_registered_name(registry().get(ModelSpec, model).base or model)


def _get_registered_name(model: str) -> str:
    return registry().name_of("model", TrainingRequest(model=model).model_spec)


def _format_overrides(settings: Settings) -> list[str]:
    return [format_override(key, value) for key, value in settings.items()]
