"""K-fold cross-validation: train on all folds but one, test on that one, and pool the results.

Every fold is an ordinary run. Its checkpoint is chosen on validation cases taken from the other folds, never on its
test cases. In a grid search, each combination of hyperparameters (a *grid point*) is trained on every fold, and the
best is chosen on those validation cases too. The *final model* is optional: one more run, trained on all cases.

The output folder holds::

    folds.json                    the cases of each fold
    fold0/, fold1/, ...           the runs; in a grid search, grid/POINT/fold0/, ...
    final/                        the final model
    cv.json                       the pooled results, beside their tables and report

Repeating the command resumes it. Stored runs are checked against the current settings and data before anything is
trained, because results with different inputs must not be pooled.
"""

from dataclasses import replace
from pathlib import Path

from medvid.experiments.cv.final_model import reuse_final, train_final
from medvid.experiments.cv.folders import get_default_cv_folder
from medvid.experiments.cv.folds import load_or_create_folds
from medvid.experiments.cv.grid import choose_point, score_point
from medvid.experiments.cv.options import CvOptions, GridSearch, resolve_grid_search
from medvid.experiments.cv.page import log_cv_result, write_cv
from medvid.experiments.cv.pooled import CrossValidation, FinalModel, pool_folds
from medvid.experiments.cv.tracking import track_result
from medvid.experiments.cv.trainer import FoldTrainer, train_folds
from medvid.runs.experiment import group_runs
from medvid.runs.records import require_resumable
from medvid.settings.config_file import read_config_file
from medvid.settings.explanation import explain_settings
from medvid.settings.origins import COMMAND_LINE
from medvid.settings.parsing import format_override
from medvid.settings.resolved import ResolvedConfig
from medvid.system.devices import create_accelerator
from medvid.system.folder import reserve_folder
from medvid.system.progress import Progress
from medvid.training.request import TrainingRequest
from medvid_core.caller import spell_option
from medvid_core.errors import ConfigError
from medvid_core.plugins import registry
from medvid_core.runs.stored import StoredRun
from medvid_core.specs import PoolingSpec

_CASE_ID_KEYS = ("split.keep_ids", "split.keep_folders", "dataset.stills", "dataset.accept_guesses")
"""The settings that determine which cases a data set has, and their ids. The stored folds list these ids."""


def cross_validate(request: TrainingRequest, options: CvOptions) -> Path:
    """Train and test on every fold, or resume where that was stopped; write the results, and return their folder.

    Settings with several values, such as ``optimizer.lr=1e-3,1e-4``, are searched over.

    Raises:
        ConfigError: settings that cannot be used, or existing runs with different settings.
        DataError: the cases cannot be divided into folds, or the file of folds does not match them.
    """
    search = resolve_grid_search(request, options)
    configs = [search.compose(point) for point in search.points]
    check_split(configs[0])
    _check_study_poolings({resolved.config.study.pool for resolved in configs}, options.final)
    accelerator = create_accelerator()
    progress = Progress(accelerator.is_main_process)
    folder = request.out or get_default_cv_folder(configs[0].model.name, configs[0].dataset.name)
    with reserve_folder(accelerator, folder) as out, group_runs(out):
        if result := train_and_pool(search, options, out, progress):
            log_cv_result(progress, result, out)
            track_result(configs[0].config.train.trackers, out, result.pooled, [result.joined])
    return out


def train_and_pool(search: GridSearch, options: CvOptions, out: Path, progress: Progress) -> CrossValidation | None:
    """Train the missing folds in the locked folder ``out``, and write the results. Other ranks than 0 return None."""
    cv_data = load_or_create_folds(out, _resolve_data_config(search, out), options.folds, progress)
    trainer = FoldTrainer(search, options, out, cv_data, progress.say)
    runs_by_point = train_folds(trainer)
    scores_by_point = {point: score_point(point, runs_by_point[point]) for point in search.points}
    best_point = choose_point(scores_by_point)
    if trainer.is_grid_search:
        best_score = scores_by_point[best_point]
        progress.say(f"chosen   {best_point.name}: validation {best_score.metric} {best_score.validation:.4f}")
    best_runs = runs_by_point[best_point]
    final_model: FinalModel | None
    if options.final:
        final_model = train_final(trainer, best_point, best_runs)
    else:
        final_model = reuse_final(trainer, best_point, best_runs)

    if not create_accelerator().is_main_process:
        return None
    progress.say("pooling  the test cases of all folds")
    result = pool_folds(best_runs, cv_data, out, options.resamples)
    grid_scores = list(scores_by_point.values()) if trainer.is_grid_search else []
    result = replace(result, grid=grid_scores, chosen=best_point.name, final=final_model)
    write_cv(result)
    return result


def explain(request: TrainingRequest, options: CvOptions) -> str:
    """Return every setting with its origin, one per line; for a grid, those of each point under its name."""
    search = resolve_grid_search(request, options)
    headings = {point: f"# {point.name}\n" if point.name else "" for point in search.points}
    return "\n".join(heading + explain_settings(search.compose(point)) for point, heading in headings.items())


def check_split(resolved: ResolvedConfig) -> None:
    """Raise a `ConfigError` for split settings that a cross-validation would ignore."""
    if resolved.origins.get("split.test") == COMMAND_LINE:
        raise ConfigError(
            "split.test has no meaning here: every fold is the test split once. "
            f"Say how many with {spell_option('folds')}."
        )
    if resolved.config.split.fold is not None:
        raise ConfigError("split.fold has no meaning here: every fold is tested once. Leave it out.")


def _check_study_poolings(poolings: set[str], has_final: bool) -> None:
    """Check the grid's values of ``study.pool``, the method that combines the predictions for the videos of a study.

    Some methods are fitted on the validation cases. A grid search cannot choose such a method on those same cases, and
    the final model has no validation cases to fit it on.
    """
    fitted_poolings = sorted(name for name in poolings - {"auto", "none"} if registry().get(PoolingSpec, name).fit)
    if fitted_poolings and len(poolings) > 1:
        raise ConfigError(
            f"study.pool={fitted_poolings[0]} is fitted on validation cases, so they cannot choose it. Give one value."
        )
    if fitted_poolings and has_final:
        raise ConfigError(
            f"study.pool={fitted_poolings[0]} needs validation cases, and the final model has none. Leave --final "
            "out, and predict with the folder of the cross-validation."
        )


def _resolve_data_config(search: GridSearch, out: Path) -> ResolvedConfig:
    """Return the config with which the data are read and divided into folds. All grid points have the same data.

    If ``out`` already holds runs, their values of the `_CASE_ID_KEYS` are kept, so that the stored folds still match.

    Raises:
        DataError: the runs are too old to be resumed.
    """
    point = search.points[0]
    settings = search.compose(point).settings
    runs = [require_resumable(run) for run in StoredRun.find(out)]
    stored = read_config_file(runs[-1] / StoredRun.CONFIG) if runs else {}
    overrides = [format_override(key, stored[key]) for key in _CASE_ID_KEYS if key in stored and key in settings]
    return replace(search.compose(point, *overrides), weights_file=search.plan_and_weights.weights)
