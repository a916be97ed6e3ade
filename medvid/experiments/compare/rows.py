"""Turn the rows of a comparison into trainings: the model, settings, initial weights and plan of each row.

A row is one model with its settings. Rows come from ``--models``, from a plugin's ``--table``, and from ``--row``::

    medvid-run compare --models vivim --row "no decay: optimizer.weight_decay=0" train.minutes=30

    row         model    overrides
    vivim       vivim    train.minutes=30
    no decay    vivim    train.minutes=30 optimizer.weight_decay=0

`build_training_rows` merges the overrides in this way, and `plan_training_rows` adds the weights and the plans.

A *plan* holds the settings that medvid chooses from the data and the time budget, such as the clip size. Above, both
rows get the same plan; see `shared_plans`. A *derived model* is a variant of a registered model, its *base model*. It
may add settings, and change the defaults of others.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from medvid.experiments.compare.row_settings import (
    drop_overrides,
    find_base_model,
    format_overrides,
    get_registered_name,
)
from medvid.experiments.compare.shared_plans import PLAN_INDEPENDENT_KEYS, share_plans
from medvid.experiments.train_many import TrainingRow, get_row_folder
from medvid.own.specs import is_custom_name, shorten_name
from medvid.settings.added import list_added_keys
from medvid.settings.parsing import parse_overrides
from medvid.training.planner import Planner
from medvid.training.request import TrainingRequest
from medvid_core.errors import ConfigError, did_you_mean, shell_quote
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import ModelSpec, Row, Table

_MODEL_SPECIFIC_KEYS = ("model.", "loss.", "preprocess.", "train.method")
"""Keys, or key prefixes, that apply only to the rows of the models that the user has named."""

_SHARED_KEYS = (
    *("dataset.", "split.", "preset", "seed", "train.minutes", "outputs"),
    *("evaluate.at", "evaluate.model_labelled", "train.partial_classes"),
)
"""Keys, or key prefixes, in which rows must not differ."""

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
    registered_name = get_registered_name(row.model)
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
    named_base_models = [find_base_model(model) for model in models]
    if "train.method" in parse_overrides(settings):  # a method is not forced on baselines, which define none
        models_with_methods = [model for model in named_base_models if registry().get(ModelSpec, model).methods]
        named_base_models = models_with_methods or named_base_models
    common_overrides = [*format_overrides(table.settings), *settings]
    model_agnostic_overrides = [override for override in common_overrides if not _is_model_specific(override)]
    common_keys = parse_overrides(common_overrides).keys()
    specs = [registry().get(ModelSpec, row.model or models[0]) for row in table.rows]
    keys_of_derived_models = {key for spec in specs for key in list_added_keys(spec)}

    training_rows = []
    for row, spec in zip(map(_drop_weights, table.rows), specs, strict=True):
        _reject_shared_keys(row.settings, f"The row {row.name!r}")
        model = get_registered_name(row.model or models[0])
        _reject_shared_keys([key for key in spec.overrides if key not in common_keys], f"The recipe of {model}")
        overrides = common_overrides if find_base_model(model) in named_base_models else model_agnostic_overrides
        # A setting that a derived model has added applies only to the rows of that model.
        overrides = drop_overrides(overrides, keys_of_derived_models - list_added_keys(spec))
        training_rows.append(TrainingRow(row.name, model, [*overrides, *format_overrides(row.settings)]))
    return training_rows


def _is_model_specific(override: str) -> bool:
    return any(key.startswith(_MODEL_SPECIFIC_KEYS) for key in parse_overrides([override]))


def _reject_shared_keys(keys: Iterable[str], subject: str) -> None:
    """Raise a `ConfigError` if a single row sets one of the `_SHARED_KEYS`. ``subject`` begins the message."""
    for key in keys:
        if key.startswith(_SHARED_KEYS):
            raise ConfigError(f"{subject} sets {key}, which all rows share. Give it outside the rows.")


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
    named_base_models = [find_base_model(model) for model in models]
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
    return share_plans(rows, planning_requests, started_runs, folds)


def _build_row_request(
    request: TrainingRequest, row: TrainingRow, row_weights: object, named_base_models: Sequence[str]
) -> TrainingRequest:
    """Return the training request of one row. The user's ``--weights`` apply only to the models that the user named."""
    row_request = replace(request, model=row.model, settings=row.settings)
    if row_weights:
        return replace(row_request, weights=Path(str(row_weights)).expanduser(), source=None)
    if find_base_model(row.model) not in named_base_models:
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


def _drop_plan_independent_settings(request: TrainingRequest, row: Row) -> TrainingRequest:
    """Return the request from which a row is planned: the shared settings, and those of the row that affect a plan."""
    row_settings = {key: value for key, value in row.settings.items() if not key.startswith(PLAN_INDEPENDENT_KEYS)}
    return replace(request, settings=[*_list_shared_settings(request, row), *format_overrides(row_settings)])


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
