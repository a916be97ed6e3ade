"""Give each row of a comparison its initial weights and, unless the comparison goes without plans, its plan.

A *row* is one model with its settings. Its *common* settings are the ``key=value`` overrides that the user has given to
all rows, and its *own* settings are those of ``--row "NAME: key=value"`` or of a plugin's table.

A *plan* holds the settings that medvid chooses from the data and the time budget, such as the clip size. Either all
rows get a plan, or all train with their models' default settings. `shared_plans` decides which rows get the same plan.
A *derived model* is a variant of a registered model, its *base model*.
"""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from medvid.experiments.compare.row_settings import (
    find_base_model,
    format_overrides,
)
from medvid.experiments.compare.rows import WEIGHTS_KEY, build_training_rows, get_own_settings
from medvid.experiments.compare.shared_plans import PLAN_INDEPENDENT_KEYS, share_plans
from medvid.experiments.train_many import TrainingRow, get_row_folder
from medvid.training.planner import Planner
from medvid.training.request import TrainingRequest
from medvid_core.errors import ConfigError
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import Settings, Table


class _RowRequest(NamedTuple):
    """The training request of one row, whose overrides end with one for each of the row's ``own_settings``."""

    request: TrainingRequest
    own_settings: Settings

    def keep_common_settings(self) -> TrainingRequest:
        """Return the request without the row's own settings."""
        num_common = len(self.request.settings) - len(self.own_settings)
        return replace(self.request, settings=self.request.settings[:num_common])

    def keep_planning_settings(self) -> TrainingRequest:
        """Return the request with the common settings, and only those own settings that can affect a plan."""
        relevant = {key: value for key, value in self.own_settings.items() if not key.startswith(PLAN_INDEPENDENT_KEYS)}
        common_request = self.keep_common_settings()
        return replace(common_request, settings=[*common_request.settings, *format_overrides(relevant)])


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
    row_requests = []
    for row, table_row in zip(rows, table.rows, strict=True):
        own_weights = table_row.settings.get(WEIGHTS_KEY)
        row_request = _build_row_request(request, row, own_weights, named_base_models)
        row_requests.append(_RowRequest(row_request, get_own_settings(table_row)))
    started_runs = [_find_started_run(get_row_folder(out, row.name), folds) for row in rows]
    if not _needs_plans(row_requests, started_runs):
        return _resolve_unplanned_rows(rows, [row.request for row in row_requests])
    planning_requests = [row.keep_planning_settings() for row in row_requests]
    return share_plans(rows, planning_requests, started_runs, folds)


def _build_row_request(
    request: TrainingRequest, row: TrainingRow, own_weights: object, named_base_models: Sequence[str]
) -> TrainingRequest:
    """Return the training request of one row. The user's ``--weights`` apply only to the models that the user named."""
    row_request = replace(request, model=row.model, settings=row.settings)
    if own_weights:
        return replace(row_request, weights=Path(str(own_weights)).expanduser(), source=None)
    if find_base_model(row.model) not in named_base_models:
        return replace(row_request, weights=None, source=None)
    return row_request


def _find_started_run(row_folder: Path, folds: int) -> Path | None:
    """Return the folder of a run of this row that an earlier call has started; None if there is none."""
    runs = StoredRun.find(row_folder, "seed*/fold*" if folds else "seed*")
    return next((run.path for run in runs), None)


def _needs_plans(rows: Sequence[_RowRequest], started_runs: Sequence[Path | None]) -> bool:
    """Return whether the rows are planned: all are, or none. The first of these rules that applies decides.

    1. If an earlier call has started a run without a plan, and no ``preset`` is set, none is planned.
    2. If a row trains a published method and needs a plan for it, all are planned.
    3. Otherwise the common settings decide. A row's own settings never prevent planning.
    """
    requests = [row.request for row in rows]
    records = [StoredRun(run).training_record for run in started_runs if run is not None]
    has_unplanned_run = any(record and not record.get("plan") for record in records)
    if "preset" not in requests[0].fixed_settings and has_unplanned_run:
        return False
    if any(request.fixed_settings.get("train.method") and request.wants_plan() for request in requests):
        return True
    return all(row.keep_common_settings().wants_plan() for row in rows)


def _resolve_unplanned_rows(rows: Sequence[TrainingRow], requests: Sequence[TrainingRequest]) -> list[TrainingRow]:
    """Return the rows with their initial weights and without plans, so that they train with their defaults."""
    for request in requests:
        if request.fixed_settings.get("train.batch_size") == "auto" and request.model_spec.base:
            raise ConfigError("train.batch_size=auto would give a derived model another batch. Give a number.")
    return [
        replace(row, plan_and_weights=Planner(request).resolve_without_planning())
        for row, request in zip(rows, requests, strict=True)
    ]
