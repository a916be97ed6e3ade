"""Build the rows of a comparison from model names, a plugin's table and ``--row`` options, and plan their training.

A plan (`Plan`) holds the settings that medvid chooses from the data and the time budget, such as the clip size. For
a fair ablation, the rows of one model share a plan, so that they differ only in the settings that the row names.
"""

import re
from collections.abc import Sequence, Set
from dataclasses import replace
from pathlib import Path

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
    """Name a row after its model. Different networks of one name, such as two lambdas, are numbered."""
    model = _name_model(row.model)
    if (
        not is_custom_name(model) or get_row_folder(out, model).is_dir()
    ):  # up to 0.8.0, the name of a row held the checksum
        return model
    name = shorten_name(model)
    same_name_models = list(dict.fromkeys(other.model for other in rows if shorten_name(other.model) == name))
    return f"{name} {same_name_models.index(row.model) + 1}" if len(same_name_models) > 1 else name


def parse_row(text: str) -> Row:
    """Read ``NAME: key=value key=value``. A value may hold spaces, and ``model=NAME`` chooses another model."""
    name, colon, overrides = text.partition(":")
    if not colon or "=" in name or not re.search(r"\w", name):
        raise ConfigError(f'{text!r} is not a row. Write --row "NAME: key=value key=value", in double quotes.')
    settings = parse_overrides([override for override in re.split(r"\s+(?=\w[\w.-]*=)", overrides.strip()) if override])
    model = str(settings.pop("model.name", ""))
    return Row(name.strip(), settings, model)


def list_contenders(table: Table, models: Sequence[str], settings: Sequence[str]) -> list[TrainingRow]:
    """Return the rows with all their overrides, by increasing priority: the table's, the user's, and the row's."""
    base_models = [_find_base(model) for model in models]
    if "train.method" in parse_overrides(settings):  # a baseline has no method
        base_models = [model for model in base_models if registry().get(ModelSpec, model).methods] or base_models
    shared_overrides = [*_format_overrides(table.settings), *settings]
    general_overrides = [
        override
        for override in shared_overrides
        if not any(key.startswith(_MODEL_SPECIFIC_KEYS) for key in parse_overrides([override]))
    ]
    shared_keys = parse_overrides(shared_overrides).keys()
    specs = [registry().get(ModelSpec, row.model or models[0]) for row in table.rows]
    # Keys that derived models add. They apply only to the models that define them.
    added_keys = {key for spec in specs for key in list_added_keys(spec)}
    contenders = []
    for row, spec in zip(map(_drop_weights, table.rows), specs, strict=True):
        if conflicts := [key for key in row.settings if key.startswith(_SHARED_KEYS)]:
            raise ConfigError(
                f"The row {row.name!r} sets {conflicts[0]}, which all rows share. Give it outside the rows."
            )
        model = _name_model(row.model or models[0])
        if conflicts := [key for key in spec.overrides if key.startswith(_SHARED_KEYS) and key not in shared_keys]:
            raise ConfigError(
                f"The recipe of {model} sets {conflicts[0]}, which all rows share. Give it outside the rows."
            )
        overrides = shared_overrides if _find_base(model) in base_models else general_overrides
        _, overrides = _partition_overrides(overrides, added_keys - list_added_keys(spec))
        contenders.append(TrainingRow(row.name, model, [*overrides, *_format_overrides(row.settings)]))
    return contenders


def _partition_overrides(overrides: Sequence[str], keys: Set[str]) -> tuple[list[str], list[str]]:
    """Split ``key=value`` overrides into those that set one of ``keys``, and the rest."""
    matching = [override for override in overrides if not keys.isdisjoint(parse_overrides([override]))]
    return matching, [override for override in overrides if override not in matching]


def plan_contenders(
    table: Table, models: Sequence[str], request: TrainingRequest, out: Path, folds: int = 0
) -> list[TrainingRow]:
    """Return the rows with their weights and, if the comparison is planned, with plans for the same time budget.

    A model and those derived from it share one plan. Once any of them has started training, its plan is kept.
    """
    base_models = [_find_base(model) for model in models]
    rows = list_contenders(table, models, request.settings)
    request_without_weights = replace(request, weights=None, source=None)
    requests = [
        replace(
            request if _find_base(row.model) in base_models else request_without_weights,
            model=row.model,
            settings=row.settings,
        )
        for row in rows
    ]
    for index, row in enumerate(table.rows):
        if row_weights := row.settings.get(_WEIGHTS_KEY):
            requests[index] = replace(requests[index], weights=Path(str(row_weights)).expanduser(), source=None)
    table = replace(table, rows=tuple(map(_drop_weights, table.rows)))
    pattern = "seed*/fold*" if folds else "seed*"
    started_runs = [
        next((run.path for run in StoredRun.find(get_row_folder(out, row.name), pattern)), None) for row in rows
    ]
    if not _is_planned(table, requests, started_runs):
        if any(item.fixed_settings.get("train.batch_size") == "auto" and item.model_spec.base for item in requests):
            raise ConfigError("train.batch_size=auto would give a derived model another batch. Give a number.")
        return [
            replace(row, plan_and_weights=Planner(row_request).resolve_without_planning())
            for row, row_request in zip(rows, requests, strict=True)
        ]
    planning_requests = list(map(_drop_plan_independent_settings, requests, table.rows, strict=True))
    return _share_plans(rows, planning_requests, started_runs, folds)


def _drop_weights(row: Row) -> Row:
    return replace(row, settings={key: value for key, value in row.settings.items() if key != _WEIGHTS_KEY})


def _share_plans(
    rows: Sequence[TrainingRow], requests: Sequence[TrainingRequest], started_runs: Sequence[Path | None], folds: int
) -> list[TrainingRow]:
    """Plan the rows, with one plan for all that have the same base model, initial weights and requested settings.

    All rows with the same base model and training method (a family) also get the same clips. A row that has started
    training keeps its stored plan, and is handled first, so that the other rows follow it.
    """
    members = [_describe_member(request) for request in requests]
    requests = [_express_as_base_model(request) for request in requests]
    plan_keys = [
        (_find_base(row.model), str(request.weights), *sorted(request.settings))
        for row, request in zip(rows, requests, strict=True)
    ]
    stored_clips = [_list_inherited_overrides(read_plan(run)) if run else [] for run in started_runs]
    clips_by_family: dict[tuple[str, object], list[str]] = {}
    plans: dict[tuple[str, ...], tuple[list[str], PlanAndWeights]] = {}
    planned_rows = list(rows)
    started_first = sorted(range(len(rows)), key=lambda index: (not stored_clips[index], not started_runs[index]))
    for index in started_first:
        row = rows[index]
        plan_key = plan_keys[index]
        request = requests[index]
        family = (_find_base(row.model), request.fixed_settings.get("train.method") or "")
        if started_runs[index] or plan_key not in plans:
            overrides = ["preset=auto"] if request.weights or not request.wants_plan() else []
            overrides += [
                override for override in clips_by_family.get(family, ()) if override not in stored_clips[index]
            ]
            relatives = sorted({member for member, key in zip(members, plan_keys, strict=True) if key == plan_key})
            model = _choose_planned_model(relatives)
            relatives = [relative for relative in relatives if relative != Relative(model)]
            planning_request = replace(request, model=model, settings=[*overrides, *request.settings])
            plan_and_weights = Planner(planning_request, started_runs[index], folds, relatives).resolve(searches=True)
            plans.setdefault(plan_key, (overrides, plan_and_weights))
            clips_by_family.setdefault(family, _list_inherited_overrides(plan_and_weights.plan))
        else:
            overrides, plan_and_weights = plans[plan_key]
        _, overrides = _partition_overrides(overrides, request.model_spec.overrides.keys())
        planned_rows[index] = replace(row, settings=[*overrides, *row.settings], plan_and_weights=plan_and_weights)
    return planned_rows


def _describe_member(request: TrainingRequest) -> Relative:
    """Return the model and the added settings that distinguish a row from the others that share its plan."""
    added_overrides, _ = _partition_overrides(request.settings, list_added_keys(request.model_spec))
    return Relative(str(request.model), tuple(added_overrides))


def _express_as_base_model(request: TrainingRequest) -> TrainingRequest:
    """Return the request with only settings of the base model. A derived model's recipe becomes explicit overrides."""
    added_keys = list_added_keys(request.model_spec)
    recipe = {
        key: value
        for key, value in request.fixed_settings.items()
        if key not in request.user_layers.values and not key.startswith(_PLAN_INDEPENDENT_KEYS)
    }
    _, overrides = _partition_overrides(request.settings, added_keys)
    return replace(request, settings=[*_format_overrides(recipe), *overrides])


def _choose_planned_model(members: Sequence[Relative]) -> str:
    """Return the model for which a shared plan is made. That plan must not rely on the recipe of any one row."""
    first = members[0]
    has_custom_settings = first.settings or registry().get(ModelSpec, first.model).overrides
    return _find_base(first.model) if has_custom_settings else first.model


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
    """Return whether the rows are planned: all are, or none.

    A published method requires a plan, and the settings of a single row never prevent planning.
    """
    records = [StoredRun(run).training_record for run in started_runs if run is not None]
    if "preset" not in requests[0].fixed_settings and any(record and not record.get("plan") for record in records):
        return False
    if any(request.fixed_settings.get("train.method") and request.wants_plan() for request in requests):
        return True
    return all(
        replace(request, settings=_list_shared_settings(request, row)).wants_plan()
        for row, request in zip(table.rows, requests, strict=True)
    )


def _find_base(model: str) -> str:
    """Return the name of a derived model's base model; for any other model, its name."""
    return _name_model(registry().get(ModelSpec, model).base or model)


def _name_model(model: str) -> str:
    return registry().name_of("model", TrainingRequest(model=model).model_spec)


def _format_overrides(settings: Settings) -> list[str]:
    return [format_override(key, value) for key, value in settings.items()]
