"""What the user has asked of a cross-validation, and the weights and the plan that all its folds share."""

import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from medvid.experiments.cv.folds import DEFAULT_FOLDS, find_fold_runs
from medvid.experiments.cv.grid import Point, check_alike, points_of
from medvid.experiments.train_many import check_resamples
from medvid.settings.composition import compose_data
from medvid.settings.parsing import read_config_file
from medvid.settings.resolved import ResolvedConfig
from medvid.statistics.intervals import RESAMPLES
from medvid.training.planner import Planner
from medvid.training.request import TrainingRequest
from medvid.training.weights import PlanAndWeights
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
class Search:
    """The settings to cross-validate.

    Attributes:
        compose_with: returns the settings that all points share, with further ``key=value`` words.
        points: of the grid; a single one if no setting has several values.
        settled: the weights and the plan.
        further_metrics: those that other rows of a comparison have.
    """

    compose_with: Callable[..., ResolvedConfig]
    points: Sequence[Point]
    settled: PlanAndWeights
    further_metrics: Sequence[str] = ()

    def compose(self, point: Point, *words: str) -> ResolvedConfig:
        """Return the configuration of a point, with further ``key=value`` words."""
        return self.compose_with(*point.words, *words)


def settle_search(request: TrainingRequest, options: CvOptions) -> Search:
    """Find the points of the grid, and plan for the first of them, or as the folder was begun.

    Raises:
        ConfigError: settings that cannot be used, or points that cannot be compared.
    """
    request = _complete_request(request)
    shared, points = points_of(request.settings)
    if any("preset=auto" in point.words for point in points):
        raise ConfigError("preset=auto brings weights of its own, so it cannot be one of several. Run it by itself.")
    words = [*shared, *points[0].words]
    out = request.out
    if out is None and request.data:
        model = replace(request, settings=words).model_spec
        out = usual_folder(model.name, compose_data(registry(), request.data, words)[0].name)
    begun = next((run.path for run in find_fold_runs(out)), None) if out else None
    planner = Planner(replace(request, settings=words, out=out), begun, options.folds or DEFAULT_FOLDS)
    settled = planner.settle(len(points) > 1)

    def compose_with(*further: str) -> ResolvedConfig:
        return replace(request, settings=[*shared, *further]).compose(settled.listed, settled.plan)

    search = Search(compose_with, points, settled)
    check_alike(points, [search.compose(point) for point in points])
    return search


def usual_folder(model: str, dataset: str) -> Path:
    """Return the folder of a cross-validation that names none."""
    return Path("runs") / f"cv-{model}-{dataset}"


def _complete_request(request: TrainingRequest) -> TrainingRequest:
    """Return a request with the model of its weights, and the layout in which its folds have begun to read the data."""
    if not request.model and not _sets(request, "model=", "model.name="):
        request = replace(request, model=replace(request, settings=()).complete_from_weights().model)
    names_data = request.data or request.config or _sets(request, "dataset")
    if request.weights and not names_data and StoredRun(request.weights).is_run:
        raise ConfigError("cv does not take the data of the run in --weights, which has trained on them. Add --data.")
    if request.out and request.data and not _sets(request, "dataset=", "dataset.name="):
        for fold in find_fold_runs(request.out)[:1]:
            stored = read_config_file(fold.config_file) if fold.config_file else {}
            if stored.get("dataset.root") == os.path.realpath(request.data):
                return replace(request, settings=[f"dataset={stored['dataset.name']}", *request.settings])
    return request


def _sets(request: TrainingRequest, *beginnings: str) -> bool:
    return any(word.startswith(beginnings) for word in request.settings)
