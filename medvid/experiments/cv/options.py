"""The options of a cross-validation, its hyperparameter grid, and the plan and initial weights that all folds share.

Settings with several values, such as ``optimizer.lr=1e-3,1e-4``, span a *grid*, whose *points* are the combinations.
A *plan* holds the settings that medvid chooses from the data and the time budget, such as the clip size. To *compose*
a config is to merge the defaults, the plan and the user's ``key=value`` overrides.
"""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.experiments.cv.folders import find_fold_runs, get_default_cv_folder
from medvid.experiments.cv.folds import DEFAULT_FOLDS
from medvid.experiments.cv.grid import GridPoint, check_points_comparable, expand_grid
from medvid.experiments.train_many import check_resamples
from medvid.settings.composition import resolve_dataset_config
from medvid.settings.config_file import read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid.statistics.bootstrap import RESAMPLES
from medvid.training.planner import Planner
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun


@dataclass(frozen=True, kw_only=True)
class CvOptions:
    """Options of a cross-validation.

    Attributes:
        folds: number of folds; None for the number in the file, else 5.
        max_folds: train only the first of them, up to this number.
        final: train on all cases afterwards, with the chosen settings.
        final_epochs: epochs of that final training; None for the mean best epoch of the folds.
        resamples: number of resamples of patients, for intervals.
    """

    folds: int | None = None
    max_folds: int | None = None
    final: bool = False
    final_epochs: int | None = None
    resamples: int = RESAMPLES

    def __post_init__(self) -> None:
        check_resamples(self.resamples)
        if self.max_folds is not None and self.max_folds < 1:
            raise ConfigError(f"--max-folds {self.max_folds} cannot be used: it must be at least 1.")
        if self.final_epochs is not None and (self.final_epochs < 1 or not self.final):
            raise ConfigError("--final-epochs takes the number of epochs, at least 1, that --final trains; give both.")


@dataclass(frozen=True)
class GridSearch:
    """The hyperparameter grid to cross-validate. Without a search, it has a single point.

    Attributes:
        compose_with: resolves the settings that all points share, with further ``key=value`` overrides.
        points: the combinations of hyperparameters.
        plan_and_weights: the training plan and the initial weights.
        extra_metrics: metrics that are added because other rows of a comparison have them.
    """

    compose_with: Callable[..., ResolvedConfig]
    points: Sequence[GridPoint]
    plan_and_weights: PlanAndWeights
    extra_metrics: Sequence[str] = ()

    def compose(self, point: GridPoint, *overrides: str) -> ResolvedConfig:
        """Return the config of a grid point, with further ``key=value`` overrides."""
        return self.compose_with(*point.overrides, *overrides)


def resolve_grid_search(request: TrainingRequest, options: CvOptions) -> GridSearch:
    """Expand the grid, and make a training plan for its first point. If a fold has started, its plan is kept.

    Raises:
        ConfigError: settings that cannot be used, or points that cannot be compared.
    """
    request = _complete_request(request)
    shared_overrides, points = expand_grid(request.settings)
    if any("preset=auto" in point.overrides for point in points):
        raise ConfigError(
            "preset=auto chooses its own initial weights, so it cannot be part of a grid search. Run it by itself."
        )
    first_point_request = replace(request, settings=[*shared_overrides, *points[0].overrides])
    out = _find_output_folder(first_point_request)
    started_runs = find_fold_runs(out) if out else []
    first_started_run = started_runs[0].path if started_runs else None
    planner = Planner(replace(first_point_request, out=out), first_started_run, options.folds or DEFAULT_FOLDS)
    plan_and_weights = planner.resolve(is_search=len(points) > 1)

    def compose_with(*extra_overrides: str) -> ResolvedConfig:
        point_request = replace(request, settings=[*shared_overrides, *extra_overrides])
        return point_request.compose(weights=plan_and_weights.listed, plan=plan_and_weights.plan)

    search = GridSearch(compose_with, points, plan_and_weights)
    check_points_comparable(points, [search.compose(point) for point in points])
    return search


def _find_output_folder(request: TrainingRequest) -> Path | None:
    """Return ``--out``, or else the default folder; None if that is not known yet, since ``--data`` is not given."""
    if request.out is not None or not request.data:
        return request.out
    model_name = request.model_spec.name
    dataset, *_ = resolve_dataset_config(registry(), request.data, request.settings)
    return get_default_cv_folder(model_name, dataset.name)


def _complete_request(request: TrainingRequest) -> TrainingRequest:
    """Fill in the model from the initial weights, and the data set's layout from the folds that have started."""
    names_model = request.model or _has_override(request, "model=", "model.name=")
    if not names_model:
        model_of_weights = replace(request, settings=()).complete_from_weights().model
        request = replace(request, model=model_of_weights)
    names_data = request.data or request.config or _has_override(request, "dataset")
    if request.weights and not names_data and StoredRun(request.weights).is_run:
        raise ConfigError(
            f"cv does not take the data of the run in {spell_option('weights')}, which has trained on them. "
            f"Add {spell_option('data')}."
        )
    if data_set_name := _find_stored_data_set(request):
        return replace(request, settings=[f"dataset={data_set_name}", *request.settings])
    return request


def _find_stored_data_set(request: TrainingRequest) -> str:
    """Return the name of the data set that read ``--data`` for the folds in ``--out``, unless the user names one."""
    if not request.out or not request.data or _has_override(request, "dataset=", "dataset.name="):
        return ""
    fold_runs = find_fold_runs(request.out)
    config_file = fold_runs[0].config_file if fold_runs else None
    if config_file is None:
        return ""
    stored = read_config_file(config_file)
    has_same_data = stored.get("dataset.root") == os.path.realpath(request.data)
    return str(stored["dataset.name"]) if has_same_data else ""


def _has_override(request: TrainingRequest, *prefixes: str) -> bool:
    return any(override.startswith(prefixes) for override in request.settings)
